//! A turn without the program, in which `exec --stopped` works on the files of a stopped worker.

use super::{CHECK_EVERY, Supervisor, turn::Ended};
use crate::{
    env::{task, time},
    run::{
        exec::Turn,
        lease::{Handover, Held},
        live::Volume,
        stall::Stall,
    },
};

impl Supervisor<'_> {
    /// Returns when the last command has ended, and its writes are durable.
    pub(super) async fn maintain(
        &mut self,
        volume: Volume,
        held: &Held,
    ) -> Result<Handover, Ended> {
        let (serving, host) = (self.mount(volume, held).await?, self.host);
        let mut stall = Stall::new(host, serving.live.mirror());
        host.note("mounted the files of the stopped worker for `exec --stopped`".into());
        self.commands.admit(Turn {
            guard: None,
            is_maintenance: true,
            gate: serving.gate.clone(),
            tenure: held.tenure.clone(),
        });

        let mut ended = Ok(());
        while ended.is_ok() && self.commands.maintenance().is_wanted() {
            ended = tokio::select! {
                () = time::sleep(CHECK_EVERY) => self.check_turn(held, &serving),
                code = self.signals.stop() => Err(Ended::Stopped(code)),
            };
            stall.check();
        }

        let live = serving.live.clone();
        let ((), volume) = futures::join!(self.commands.end(), task::blocking(move || live.stop()));
        ended?;
        self.drain(&mut volume.expect("only this stops it"), stall)
            .await?;
        Ok(Handover::Stop)
    }
}
