//! Keeps the route of a host that does not hold the lease pointed at the holder.

use std::sync::Arc;

use super::{Cut, Ports, Route, Shared};
use crate::{
    client::{Client, lease::WorkerWatch},
    domain::WorkerRef,
    env::task::JoinSet,
    pb,
    run::Host,
};

/// Follows the lease until it is stopped.
pub(in crate::run) struct Following {
    shared: Arc<Shared>,
    task: JoinSet<()>,
}

impl Ports {
    /// Watches the lease on the thread of the renewals, which neither a restore nor a hanging disk holds up.
    pub(in crate::run) fn follow(&self, host: &Host) -> Following {
        let ((client, runtime), mut task) = (host.renewals.clone(), JoinSet::new());
        if !self.shared.ports.is_empty() {
            task.spawn_on(
                follow(self.shared.clone(), client, host.worker.clone()),
                &runtime,
            );
        }
        Following {
            shared: self.shared.clone(),
            task,
        }
    }
}

impl Following {
    /// Makes new connections wait, because this host has the lease now. `was_released` says how the last holder has lost it.
    pub(in crate::run) async fn stop(mut self, was_released: bool) {
        self.task.shutdown().await;
        if let Route::Holder { cut, .. } = self.shared.route.send_replace(Route::Nowhere)
            && !was_released
        {
            cut.now();
        }
    }
}

async fn follow(shared: Arc<Shared>, client: Client, worker: WorkerRef) {
    // The runner that is known to hand over in order.
    let mut leaving = None;
    let mut watch = WorkerWatch::new(&client, &worker);
    loop {
        // In an outage the last holder stays the best guess. If it is none any more, it closes the connections itself.
        if let Ok(heard) = watch.next().await {
            let lease = heard.worker.and_then(|it| it.lease).unwrap_or_default();
            let switchover = lease
                .switchover()
                .filter(|it| it.stage() != pb::SwitchoverStage::Cancelled);
            leaving = switchover
                .map(|it| it.from)
                .or(leaving.filter(|id| lease.holder.as_ref().is_none_or(|it| it.id != *id)));
            shared
                .route
                .send_if_modified(|route| point(route, &lease, leaving));
        }
    }
}

/// Points a route at the holder; returns whether it has changed.
///
/// A host that has handed over in order keeps its connections: it closes those to its program, and passes on those that were waiting.
fn point(route: &mut Route, lease: &pb::Lease, leaving: Option<u64>) -> bool {
    let program = lease.program().filter(|it| !it.addresses.is_empty());
    let serves = program.is_some_and(|it| it.stage() >= pb::ProgramStage::Serving);
    match (&mut *route, program) {
        (Route::Nowhere, None) => return false,
        (
            Route::Holder {
                runner,
                has_served,
                is_stopping,
                ..
            },
            Some(program),
        ) if *runner == program.runner => {
            *has_served |= serves;
            return std::mem::replace(is_stopping, *has_served && !serves) != *is_stopping;
        }
        (Route::Holder { runner, cut, .. }, _)
            if lease.holder.is_some() && leaving != Some(*runner) =>
        {
            cut.now()
        }
        _ => {}
    }
    *route = program.map_or(Route::Nowhere, |it| Route::Holder {
        runner: it.runner,
        addresses: it.addresses.clone(),
        tls: it.tls.clone(),
        has_served: serves,
        is_stopping: false,
        cut: Cut::default(),
    });
    true
}
