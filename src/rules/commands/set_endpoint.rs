//! Replaces a worker's addresses.

use super::Outcome;
use crate::{
    domain::{
        Addresses, Endpoint, Rejected, WorkerId, WorkerRef, limits::NAME_BYTES_MAX, wire::message,
    },
    pb,
    rules::{State, StoreChange},
};

/// Replaces a worker's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetEndpoint {
    /// The worker.
    pub worker: WorkerRef,
    /// The current generation (0: no addresses yet); any other is refused, unless this is a retry: then these addresses are set
    /// already, by the generation after the expected one. `None` replaces any.
    pub expected_generation: Option<u64>,
    /// All addresses of the worker.
    pub addresses: Addresses,
    /// Who sets them, as free text; at most 255 bytes are kept.
    pub by: String,
    /// The proposer's wall clock, in milliseconds since 1970.
    pub at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn set_endpoint(
        &mut self,
        set: &SetEndpoint,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&set.worker)?;
        let current = worker.endpoint_generation();
        if let Some(expected) = set.expected_generation
            && expected != current
        {
            let in_force = worker.endpoint.as_ref();
            let same = in_force.is_some_and(|endpoint| endpoint.addresses == set.addresses);
            if same && expected.checked_add(1) == Some(current) {
                return Ok(Outcome::EndpointSet {
                    generation: current,
                });
            }
            return Err(Rejected::StaleEndpoint {
                worker: set.worker.clone(),
                expected,
                current,
            });
        }
        let id = worker.id;
        self.replace_endpoint(id, &set.addresses, &set.by, set.at_unix_ms);
        changes.push(StoreChange::Worker(id));
        Ok(Outcome::EndpointSet {
            generation: current + 1,
        })
    }

    /// Sets a worker's addresses, as the next generation.
    pub(super) fn replace_endpoint(
        &mut self,
        id: WorkerId,
        addresses: &Addresses,
        by: &str,
        at_unix_ms: u64,
    ) {
        let worker = self.worker_mut(id);
        worker.endpoint = Some(Endpoint {
            generation: worker.endpoint_generation() + 1,
            addresses: addresses.clone(),
            by: bounded(by),
            at_unix_ms,
        });
        let job = worker.name.job.clone();
        if let Some(job) = self.jobs.get_mut(&job) {
            job.endpoint_changes += 1;
        }
    }
}

/// Cuts free text to the length that is kept.
pub(in crate::rules) fn bounded(by: &str) -> String {
    by[..by.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}

message! { SetEndpoint = pb::SetEndpoint { worker, expected_generation, addresses, by, at_unix_ms } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn endpoints_are_refused() {
        let stale = |expected, current| Rejected::StaleEndpoint {
            worker: "j/a".parse().unwrap(),
            expected,
            current,
        };
        check([
            (set_endpoint("nope/a", None, 1), unknown_job()),
            (set_endpoint("j/nope", None, 1), unknown_worker()),
            (set_endpoint("j/a", Some(1), 1), stale(1, 0)),
            (set_endpoint("j/a", Some(u64::MAX), 1), stale(u64::MAX, 0)),
        ]);
        let mut bench = prepared();
        bench.accept(&set_endpoint("j/a", Some(0), 1));
        bench.accept(&set_endpoint("j/a", None, 2));
        // Only what followed the expected generation is a retry.
        assert_eq!(bench.refuse(&set_endpoint("j/a", Some(1), 1)), stale(1, 2));
        assert_eq!(bench.refuse(&set_endpoint("j/a", Some(0), 2)), stale(0, 2));
        let done = Outcome::EndpointSet { generation: 2 };
        assert_eq!(
            bench.apply(&set_endpoint("j/a", Some(1), 2)),
            (Ok(done), vec![])
        );
    }
}
