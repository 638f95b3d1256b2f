//! Hides a file's new length or number of links until the request that changed it is answered.
//!
//! The kernel applies such a change to its cache when it gets the answer. If a `stat` had shown the
//! change earlier, the kernel would count a removed link twice. It would also keep the length of an
//! `O_DIRECT` write that is then taken back, and append after it.

use std::{collections::HashMap, sync::Arc};

use crate::{env::sync::Mutex, run::volume::Stat};

/// By inode. The kernel locks the inode until the answer, so each has one such request at most.
#[derive(Debug, Clone, Default)]
pub(in crate::run) struct Unanswered(Arc<Mutex<HashMap<usize, Stat>>>);

/// To be dropped just before the answer.
pub(super) struct Hidden(Unanswered, usize);

impl Unanswered {
    pub(super) fn hide(&self, before: Stat) -> Hidden {
        self.0.lock().insert(before.number, before);
        Hidden(self.clone(), before.number)
    }

    pub(super) fn shown(&self, stat: Stat) -> Stat {
        let hidden = self.0.lock();
        let before = hidden.get(&stat.number).unwrap_or(&stat);
        Stat {
            links: before.links,
            bytes: before.bytes,
            ..stat
        }
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
