//! What the program, the Python package, the CSI driver and the tests need beyond the manual. All of it may change in any release.

#[cfg(all(feature = "cli", not(without_cli)))]
pub use crate::cli::main;
#[cfg(not(without_client))]
pub use crate::client::{lease::Silences, restore::mounts::MountEntry};
pub use crate::domain::{legacy::CheckpointIds, version::ClusterVersion};

pub mod codec {
    pub use crate::codec::{evlog, legacy, ops};

    pub mod wire {
        pub use crate::domain::wire::names::{
            checkpoint_id_from_pb, checkpoint_id_to_pb, journal_to_pb, worker_from_pb,
        };
    }
}

pub mod env {
    pub use crate::env::{fs, limits, net, rng, task, time};
}

#[cfg(all(feature = "server", not(without_server)))]
pub mod node {
    pub use crate::node::{Node, NodeConfig, config::LegacyListen, recover::Position};
}

#[cfg(feature = "server")]
pub mod rules {
    pub use crate::rules::{
        Append, AppendBatch, Command, OpenJournal, OpenWorker, State, decode_command,
        encode_command,
        legacy::scan::{CheckpointIdsScan, EventLogScan, Finding, Scan},
    };
}

#[cfg(all(feature = "server", not(without_server)))]
pub mod storage {
    pub use crate::storage::{
        StorageError,
        identity::{DataDir, OldData},
        state,
        wal::Vote,
    };
}
