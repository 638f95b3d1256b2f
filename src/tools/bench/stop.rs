//! Stops a measurement at a signal, so that the command can still clean up.

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};

use crate::console::{Failure, signals};

/// Whether a signal has asked to stop.
#[derive(Debug, Clone)]
pub(super) struct Stop {
    asked: Shared<BoxFuture<'static, ()>>,
}

impl Stop {
    /// Takes over the signals from now on.
    pub(super) fn listen() -> Result<Self, Failure> {
        Ok(Self {
            asked: signals::stop_signal()?.boxed().shared(),
        })
    }

    /// Does some work, unless a signal comes first.
    pub(super) async fn or<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            done = work => done,
            () = self.asked.clone() => {
                Err(Failure::error("the benchmark was interrupted by a signal"))
            }
        }
    }
}
