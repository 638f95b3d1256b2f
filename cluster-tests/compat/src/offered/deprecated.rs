//! What has another name by now.
#![expect(deprecated, reason = "as a program of that release")]

use dos_cluster::{
    domain::{
        self, CheckpointId, State, Worker, recovery_line,
        recovery_line::recovery_line as in_its_module,
        scan::{Found, JournalScan},
        worker::Succession,
    },
    env::net::{Connection, Gathered},
};

fn state(state: &State, worker: Worker, id: CheckpointId, scan: JournalScan) {
    let domain::LineHeld { late: _ }: recovery_line::LineHeld =
        recovery_line::late_for(state.workers(), id);
    let _: [Option<domain::Line>; 2] = [
        recovery_line(state.workers()),
        in_its_module(state.workers()),
    ];
    let _: Option<u64> = recovery_line::Pace::of(state.workers()).behind_since(&worker);
    let _: Option<(domain::JournalId, domain::FencingToken)> = state.open_writers().next();
    let _: (Succession, Vec<Found>) = (worker.succession, scan.waiting);
    let _: fn(Connection) -> Gathered = Connection::gathered;
}
