//! Two hosts of `run --standby` compete for one lease. Their programs must never be allowed to run at the same time.

use std::{cell::Cell, rc::Rc, time::Duration};

use dos_cluster::domain::WorkerRef;
use dos_jepsen::{
    Event,
    workload::{Load, Phase, Surroundings},
};
use tokio::time::sleep;
use turmoil::Sim;

use crate::{plan::HOSTS, recorder::Shared};

/// The shortest that `run` allows, so that most faults outlast it.
const LEASE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);

/// The host whose program was last allowed to run, the number of its turn, and until when.
type Running = Cell<((&'static str, u64), Duration)>;

/// The hosts end once the run drains and one of them has a valid lease.
pub fn add(sim: &mut Sim<'_>, load: &Load, recorder: &Shared) {
    let running = Rc::<Running>::default();
    for name in HOSTS {
        let (load, recorder, running) = (load.clone(), recorder.clone(), running.clone());
        recorder.workers.update(|count| count + 1);
        sim.client(name, async move {
            load.reaches(Phase::Faults).await;
            let is_over = async {
                while !load.drains() || running.get().1 <= recorder.elapsed() {
                    sleep(PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                () = is_over => {}
                failed = compete(name, &load, &recorder, &running) => failed?,
            }
            recorder.workers.update(|count| count - 1);
            Ok(())
        });
    }
}

async fn compete(
    name: &'static str,
    load: &Load,
    recorder: &Shared,
    running: &Running,
) -> turmoil::Result {
    let (client, worker): (_, WorkerRef) =
        (load.client(&mut load.dice(name)), "leases/program".parse()?);
    for turn in (0..).map(|number| (name, number)) {
        let has_run = Cell::new(false);
        let may_run = |until| {
            let now = recorder.elapsed();
            if until <= now {
                return;
            }
            let ((last, last_until), has_run) =
                (running.replace((turn, until)), has_run.replace(true));
            if last == turn {
                recorder.report.borrow_mut().thaws += u64::from(last_until <= now);
            } else if has_run || last_until > now {
                let what = format!(
                    "the program of {turn:?} runs, although that of {last:?} has had a lease until {last_until:?}"
                );
                recorder.push(Event::Broken { what });
            } else {
                recorder.note(format!("{name} starts the program"));
                recorder.report.borrow_mut().failovers += u64::from(!last_until.is_zero());
            }
        };
        if let Err(error) = client.simulate_turn(&worker, LEASE, may_run).await {
            recorder.note(format!("{name}: {error}"));
            sleep(PAUSE).await;
        }
    }
    Ok(())
}
