//! Hides a file's new length or number of links until the request that changed it is answered.
//!
//! The kernel applies such a change to its cache when it gets the answer. If a `stat` had shown the
//! change earlier, the kernel would count a removed link twice. It would also keep the length of an
//! `O_DIRECT` write that is then taken back, and append after it. And Linux 7.3 blocks a `stat` that
//! has seen the new length until the write ends, so `rm` could not free space in a full cluster.

use std::{collections::HashMap, sync::Arc};

use crate::{env::sync::Mutex, run::volume::Stat};

/// By inode. The kernel locks the inode until the answer, so each has one such request at most.
#[derive(Debug, Clone, Default)]
pub(in crate::run) struct Unanswered(Arc<Mutex<HashMap<usize, Before>>>);

#[derive(Debug)]
struct Before {
    /// `None` if the request does not change them.
    links: Option<u32>,
    bytes: u64,
}

/// To be dropped just before the answer.
pub(super) struct Hidden(Unanswered, usize);

impl Unanswered {
    pub(super) fn hide(&self, before: Stat) -> Hidden {
        self.insert(before.number, Some(before.links), before.bytes)
    }

    /// For a write, which knows the length and must not cost a `stat`.
    pub(super) fn hide_length(&self, inode: usize, bytes: u64) -> Hidden {
        self.insert(inode, None, bytes)
    }

    fn insert(&self, inode: usize, links: Option<u32>, bytes: u64) -> Hidden {
        self.0.lock().insert(inode, Before { links, bytes });
        Hidden(self.clone(), inode)
    }

    pub(super) fn shown(&self, stat: Stat) -> Stat {
        let hidden = self.0.lock();
        let Some(before) = hidden.get(&stat.number) else {
            return stat;
        };
        Stat {
            links: before.links.unwrap_or(stat.links),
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
