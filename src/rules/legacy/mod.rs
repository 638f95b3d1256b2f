//! Legacy workers, which never tell their store of checkpoints: these are recognised in the bytes of their journals.
//!
//! | module | owns |
//! | --- | --- |
//! | [`scan`] | reads event logs and `.checkpoint_ids` as the bytes come, in bounded memory |
//! | `journals` | the journals of one application and worker, and where they may be cut |
//! | `checkpoints` | joins what both journals say to durable checkpoints |
//! | `membership` | workers that leave their job, or join it again |
//! | `passed_parts` | parts of a rotated event log that no checkpoint needs any more |

mod checkpoints;
mod journals;
mod membership;
mod passed_parts;
pub(crate) mod scan;

pub(super) use membership::DEPARTURE;
