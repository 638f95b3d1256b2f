//! The client's half of a worker's lease.
//!
//! ```text
//! calls       the calls about a lease           watch     follows a lease, and the journal's end
//! renewal     keeps a lease that is held        silence   measures how long a holder has been silent
//! simulated   a host of `run` without files, for the simulation
//! ```

mod calls;
mod renewal;
mod silence;
#[cfg(sim)]
mod simulated;
mod watch;

pub(crate) use renewal::{Claim, DescribesHost, LEASE_MIN, RENEW_EVERY, RenewalFailure, Tenure};
pub(crate) use silence::HolderSilence;
pub use silence::Silences;
pub(crate) use watch::WorkerWatch;
