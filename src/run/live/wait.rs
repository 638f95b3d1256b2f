//! A request that waits for the cluster, and the ways in which that wait ends.

use std::{sync::Arc, time::Duration};

use rustix::{io::Errno, process::Signal};

use super::LiveVolume;
use crate::{
    domain::Offset,
    env::{task, time},
    run::{processes::Status, volume::Undo},
};

/// How often a waiting request checks whether its process was killed.
const CHECK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(in crate::run) struct Wait {
    /// The journal must be durable up to here.
    pub(in crate::run) end: Offset,
    /// The thread that has made the request.
    pub(in crate::run) caller: u32,
    /// The file or directory that the kernel keeps locked until the answer.
    pub(in crate::run) locked: usize,
    /// What to take back if the wait is given up.
    pub(in crate::run) undo: Option<Undo>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Waited {
    Durable,
    /// The caller was killed, and will never see the answer. Its change stays, so the kernel must be told that it was made.
    Killed,
    /// The request is to fail with this error. Its change was taken back.
    GivenUp(Errno),
}

impl LiveVolume {
    /// Calls `answer` when the wait has ended. Returns at once.
    pub(in crate::run) fn when_durable(
        self: &Arc<Self>,
        wait: Wait,
        answer: impl FnOnce(Waited) + Send + 'static,
    ) {
        if self.mirror.durable() >= wait.end && self.affiliation.is_up_to_date() {
            return answer(Waited::Durable);
        }
        let (live, began) = (self.clone(), time::Instant::now());
        self.runtime.spawn(async move {
            let waited = live.wait(&wait).await;
            if let (Waited::GivenUp(_), Some(undo)) = (waited, wait.undo) {
                let live = live.clone();
                task::blocking(move || live.take_back(&undo)).await;
            }
            answer(waited);
            live.waits.observe(began.elapsed());
        });
    }

    async fn wait(self: &Arc<Self>, wait: &Wait) -> Waited {
        let durable = async {
            if let Err(error) = self.mirror.wait_durable(wait.end).await {
                self.causes.log(&error);
                return Waited::GivenUp(Errno::IO);
            }
            self.affiliation.update().await;
            Waited::Durable
        };
        let killed = async {
            loop {
                time::sleep(CHECK_EVERY).await;
                if is_killed(wait.caller) {
                    return Waited::Killed;
                }
            }
        };
        let deadline = time::deadline(self.sync_timeout.unwrap_or(Duration::MAX));
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            biased;
            waited = durable => waited,
            _ = is_stopped.wait_for(|is_stopped| *is_stopped) => Waited::GivenUp(Errno::IO),
            waited = killed => waited,
            () = time::sleep_until(deadline) => {
                self.causes.log(&"the cluster has not answered within --sync-timeout");
                Waited::GivenUp(Errno::IO)
            }
            () = self.keep_directory_usable(wait) => {
                self.causes.log(&"the cluster is full, and waiting for space would have kept a directory locked");
                Waited::GivenUp(Errno::NOSPC)
            }
        }
    }

    /// A volume that is stopped serves no request any more, so there the kernel may believe what it likes.
    fn take_back(&self, undo: &Undo) {
        if *self.is_stopped.borrow() {
            return;
        }
        let undone = self.lock(|open| {
            open.changed.try_send(()).ok();
            open.volume.undo(undo)
        });
        if let Err(error) = undone {
            self.disagreement
                .get_or_init(|| Errno::from_io_error(&error).unwrap_or(Errno::IO));
        }
        if let Some(kernel) = self.intake.kernel.get() {
            for inode in undo.inodes() {
                kernel.forget_attributes(inode);
            }
        }
    }
}

/// Whether a thread has a fatal signal pending. It cannot exit before its request is answered. Other signals interrupt no `fsync`,
/// as on a disk.
fn is_killed(thread: u32) -> bool {
    Status::of_caller(thread).is_some_and(|it| it.has("SigPnd", Signal::KILL))
}
