//! Finds out whether the program serves, or could be started, and says what is in the way.

use std::{convert::Infallible, time::Duration};

use rustix::process::Pid;
use tokio::sync::watch;

use super::{
    Host, Ports, Run,
    check::{Checked, pause_while_starting},
    engine,
    gate::Gate,
    kill,
    ports::Ownership,
    processes,
};
use crate::{
    env::{
        task,
        time::{self, Instant},
    },
    pb::ProgramStage,
};

/// How often the ports of a program that serves are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Earlier failures are forgotten only when the program has served for so long.
const STABLE_AFTER: Duration = Duration::from_secs(20);
/// How long something may be in the way before that is said. Every start has such a moment.
pub(super) const SAY_AFTER: Duration = Duration::from_secs(3);
/// The least time between two messages about one obstacle.
const SAY_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Something that is in the way for a while. It is logged when it lasts, and when its reason changes.
#[derive(Debug, Default)]
pub(super) struct Obstacle {
    /// When it may be logged next; `None` while there is none.
    due: Option<Instant>,
    said: Option<String>,
}

impl Obstacle {
    /// Notes the present reason, and logs it once it has lasted for `patience`. Returns true when one that was logged is gone.
    pub(super) fn note(&mut self, why: Option<String>, patience: Duration) -> bool {
        let Some(why) = why else {
            return std::mem::take(self).said.is_some();
        };
        if *self.due.get_or_insert(time::deadline(patience)) <= Instant::now()
            && self.said.as_ref() != Some(&why)
        {
            tracing::warn!("{why}");
            (self.due, self.said) = (Some(time::deadline(SAY_AGAIN_AFTER)), Some(why));
        }
        false
    }
}

/// The watch over a program that was just started.
pub(super) struct Health<'a> {
    pub(super) run: &'a Run,
    pub(super) host: &'a Host,
    pub(super) ports: &'a Ports,
    pub(super) ownership: Ownership,
}

impl Health<'_> {
    /// Lets clients in when the program serves. Returns when it has failed, with the reason. Processes that are not `spared` belong to
    /// a check.
    pub(super) async fn watch(&self, gate: &Gate, spared: &[Pid]) -> String {
        let (results, checked) = watch::channel(match self.run.check {
            Some(_) => Err("the first check has not finished yet".into()),
            None => Ok(ProgramStage::Stable),
        });
        let failed = async {
            match &self.run.check {
                Some(check) => check.watch(gate, spared, &results).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            why = failed => why,
            never = self.follow(checked) => match never {},
        }
    }

    async fn follow(&self, mut checked: watch::Receiver<Checked>) -> Infallible {
        let (status, began) = (&self.host.status, Instant::now());
        let (mut of_check, mut of_ports, mut serves_since) =
            (Obstacle::default(), Obstacle::default(), None);
        loop {
            let result = checked.borrow_and_update().clone();
            let closed = self.ports.prove(&self.ownership, result.is_ok()).await;
            let is_blocked = closed.first().is_some_and(Option::is_some);
            status.set_blocked(is_blocked);
            if let (Ok(stage), false) = (&result, is_blocked) {
                let has_lasted =
                    serves_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_AFTER;
                status.reach(if has_lasted {
                    *stage
                } else {
                    ProgramStage::Serving
                });
            }
            let failing = result.err().map(|why| {
                format!("the program does not serve yet, because its --check has not passed: {why}")
            });
            if of_check.note(failing, SAY_AFTER) {
                self.host.note("the check has passed".into());
            }
            let closed = closed
                .into_iter()
                .flatten()
                .reduce(|all, next| format!("{all}; {next}"));
            if of_ports.note(
                closed.map(|why| format!("{why}, so the program's clients wait")),
                SAY_AFTER,
            ) {
                self.host.note("the program listens at its ports".into());
            }
            tokio::select! {
                () = time::sleep(if is_blocked { pause_while_starting(began) } else { LOOK_EVERY }) => {}
                () = self.ports.doubted() => time::sleep(pause_while_starting(began) / 4).await,
                _ = checked.changed() => {}
            }
        }
    }

    /// Returns if the program has started the client of an engine, in a way that its command line and scripts do not show, and could
    /// therefore run twice. Processes that are not `spared` belong to a check.
    pub(super) async fn find_engine(&self, spared: &[Pid]) -> String {
        if self.run.engine_client().is_none() {
            time::sleep(SAY_AFTER).await;
            let (mut own, checks) = (processes::descendants(&[]), processes::descendants(spared));
            own.retain(|it| !checks.contains(it));
            for pid in own {
                let Some(client) = processes::name(pid).filter(|it| engine::is_client(it)) else {
                    continue;
                };
                let command = task::blocking(move || processes::command_line(pid)).await;
                let has_kill_command = self.run.kill.is_some();
                match engine::objection(&command, has_kill_command, &|_| Vec::new()) {
                    Some(why) => return why,
                    None => kill::warn_of_engine(self.run, &client),
                }
            }
        }
        std::future::pending().await
    }
}
