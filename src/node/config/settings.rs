//! Every setting of a node, each declared once. From a declaration follow its key in the file, its variable, its flag with the help,
//! its field in [`NodeConfig`] with the default, and its lines in `deploy/dos-cluster.toml`, which `make fix` writes.

use std::{path::PathBuf, time::Duration};

use super::{HttpAuth, LegacyListen, Setting, TlsMode, legacy, value};
use crate::{domain::JobName, node::disk::DiskLimits, storage::wal::SEGMENT_BYTES_MAX};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
pub(super) const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

/// A default as users would write it, or as a value. `unset` is the type's own default.
macro_rules! default {
    (unset) => {
        None
    };
    ($text:literal) => {
        Some($text)
    };
    (unset, $type:ty, $parse:expr) => {
        <$type>::default()
    };
    ($text:literal, $type:ty, $parse:expr) => {
        Ok($text).and_then($parse).expect("a default is allowed")
    };
}

/// A declaration is one line of help, then `CONSTANT = "key" "VALUE NAME" => field: Type = default, "allowed, such as EXAMPLE", parser;`.
macro_rules! settings {
    ($(
        #[doc = $meaning:literal]
        $constant:ident = $key:literal $value_name:literal => $field:ident $(.$part:ident)? $(: $type:ty)? = $default:tt,
        $allowed:literal, $parse:expr;
    )*) => {
        $(pub(super) const $constant: Setting = Setting { key: $key, meaning: $meaning.trim_ascii(), allowed: $allowed };)*
        /// All settings, in the order of the documentation.
        pub(crate) const SETTINGS: &[Setting] = &[$($constant),*];
        /// The same, each with the name of its value and its default.
        #[cfg(feature = "cli")]
        pub(crate) const FLAGS: &[(Setting, &str, Option<&str>)] = &[$(($constant, $value_name, default!($default))),*];

        /// The configuration of a node. Made by [`from_layers`](Self::from_layers), which validates it; the default is valid.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct NodeConfig {
            $($(#[doc = $meaning] pub $field: $type,)?)*
            /// When the disk counts as low or full, and what is set aside on it.
            pub disk: DiskLimits,
        }

        impl Default for NodeConfig {
            fn default() -> Self {
                Self { $($($field: default!($default, $type, $parse),)?)* disk: DiskLimits::default() }
            }
        }

        impl NodeConfig {
            /// Takes one value, or says why not.
            pub(super) fn set(&mut self, setting: Setting, text: &str) -> Result<(), String> {
                match setting.key {
                    $($key => self.$field$(.$part)? = Ok(text).and_then($parse)?,)*
                    key => return Err(format!("{key} is not a setting")),
                }
                Ok(())
            }
        }
    };
}

settings! {
    /// Directory of this node's log, state and identity
    DATA_DIR = "data_dir" "DIR" => data_dir: PathBuf = "./dos-data",
        "a path, such as /var/lib/dos-cluster", value::path;
    /// Address for clients
    LISTEN = "listen" "HOST:PORT" => client_listen: String = "127.0.0.1:7420",
        "HOST:PORT, such as 0.0.0.0:7420", value::address;
    /// Address for the other members
    PEER_LISTEN = "peer_listen" "HOST:PORT" => peer_listen: String = "127.0.0.1:7421",
        "HOST:PORT, such as 0.0.0.0:7421", value::address;
    /// Address for health and metrics
    HTTP_LISTEN = "http_listen" "HOST:PORT" => http_listen: String = "127.0.0.1:7422",
        "HOST:PORT, such as 127.0.0.1:7422", value::address;
    /// Address to give to clients, if it differs from --listen
    ADVERTISE = "advertise" "HOST:PORT" => client_advertise: Option<String> = unset,
        "HOST:PORT that clients can dial, such as n1.example.org:7420", |text| value::dialable(text).map(Some);
    /// Address to give to the other members, if it differs from --peer-listen
    ADVERTISE_PEER = "advertise_peer" "HOST:PORT" => peer_advertise: Option<String> = unset,
        "HOST:PORT that the other members can dial, such as n1.example.org:7421", |text| value::dialable(text).map(Some);
    /// Address of health and metrics to give to others, if it differs from --http-listen
    ADVERTISE_HTTP = "advertise_http" "HOST:PORT" => http_advertise: Option<String> = unset,
        "HOST:PORT that others can dial, such as n1.example.org:7422", |text| value::dialable(text).map(Some);
    /// Folder with this node's tls.crt, tls.key and ca.crt, which are read again when they change; needed to listen beyond loopback
    CERTS = "certs" "DIR" => certs: Option<PathBuf> = unset,
        "a path, such as /etc/dos-cluster/certs", |text| value::path(text).map(Some);
    /// Steps to enable --certs on a running cluster: `accept` TLS beside plaintext, then also `dial` it, then `require` it
    TLS_MODE = "tls_mode" "MODE" => tls_mode: TlsMode = "require",
        "accept, dial or require, such as require", TlsMode::parse;
    /// Let everybody use the ports that have no TLS: other machines, and other users of this one
    INSECURE = "insecure" "BOOL" => insecure: bool = "false",
        "true or false, such as true", is_true;
    /// Role needed to read the status page and metrics from another machine: `viewer`, which needs --certs, or `none`
    HTTP_AUTH = "http_auth" "ROLE" => http_auth: HttpAuth = "viewer",
        "viewer or none, such as viewer", HttpAuth::parse;
    /// More host names under which the status page and metrics answer, such as a proxy's
    HTTP_NAMES = "http_names" "NAMES" => http_names: Vec<String> = unset,
        "names without ports, separated by commas, such as status.example.org", value::host_names;
    /// How often a leader sends a heartbeat to its followers
    HEARTBEAT = "heartbeat" "DURATION" => heartbeat: Duration = "150ms",
        "10ms to 10s, such as 200ms", |text| value::duration(text, 10 * MS..=10 * SECOND);
    /// How long a follower waits for a silent leader before it starts an election, plus up to 20%
    ELECTION_TIMEOUT = "election_timeout" "DURATION" => election_timeout: Duration = "900ms",
        "at least twice the heartbeat and at most 60s, such as 1s", |text| value::duration(text, 20 * MS..=60 * SECOND);
    /// `commits`: the server on whose host most commits are made becomes the leader, if that saves them time; `off`: the leader stays
    LEADER_FOLLOWS = "leader_follows" "WHAT" => leader_follows_commits: bool = "commits",
        "commits or off, such as off", |text| is_second(text, ["off", "commits"]);
    /// How much log is written between two Raft snapshots, at most
    SNAPSHOT_LOG_BYTES = "snapshot_log_bytes" "BYTES" => snapshot_log_bytes: u64 = "256MiB",
        "4MiB to 1TiB, not less than segment_bytes, such as 256MiB", |text| value::bytes(text, 4 * MIB..=TIB);
    /// How many log entries are written between two Raft snapshots, at most: a restart replays them
    SNAPSHOT_LOG_ENTRIES = "snapshot_log_entries" "COUNT" => snapshot_log_entries: u64 = "100000",
        "1000 to 1000000000, such as 100000", |text| value::count(text, 1000..=1_000_000_000);
    /// Size of one file of the log
    SEGMENT_BYTES = "segment_bytes" "BYTES" => segment_bytes: u64 = "64MiB",
        "4MiB to 120MiB, such as 64MiB", |text| value::bytes(text, 4 * MIB..=SEGMENT_BYTES_MAX as u64);
    /// Size of the pieces that compaction keeps or rewrites whole; it needs at least four pieces
    PIECE_BYTES = "piece_bytes" "BYTES" => piece_bytes: u64 = "16MiB",
        "1KiB to 64MiB, such as 16MiB", |text| value::bytes(text, 1024..=64 * MIB);
    /// Memory that the node may use; by default what the machine has, or the container's limit
    MEMORY_BYTES = "memory_bytes" "BYTES" => memory_bytes: Option<u64> = unset,
        "128MiB to 1TiB, such as 1GiB", |text| value::bytes(text, 128 * MIB..=TIB).map(Some);
    /// Memory limit of the state store, capped at a quarter of the node's memory
    STATE_MEMORY_BYTES = "state_memory_bytes" "BYTES" => state_memory_bytes: u64 = "128MiB",
        "8MiB to 64GiB, such as 128MiB", |text| value::bytes(text, 8 * MIB..=64 * 1024 * MIB);
    /// Free disk space below which the node warns; by default three times --disk-full-bytes
    DISK_WARN_BYTES = "disk_warn_bytes" "BYTES" => disk.warn_below = unset,
        "0 to 1024TiB, such as 100GiB", disk_bytes;
    /// Free disk space below which the node takes no new data; by default a twentieth of the disk, 256MiB to 1GiB
    DISK_FULL_BYTES = "disk_full_bytes" "BYTES" => disk.full_below = unset,
        "0 to 1024TiB, such as 10GiB", disk_bytes;
    /// Reserved disk space, which is released when the disk is full; by default at most 64MiB
    DISK_RESERVE_BYTES = "disk_reserve_bytes" "BYTES" => disk.reserve = unset,
        "0 to 1024TiB, such as 64MiB", disk_bytes;
    /// How often each worker gets a restore test, in scratch space in the data directory; `off`: never
    REHEARSE_EVERY = "rehearse_every" "DURATION" => rehearse_every: Option<Duration> = "24h",
        "off, or 1s to 365d, such as 24h", off_or_every;
    /// How often this server scrubs (reads all its data) to find corruption; `off`: never
    SCRUB_EVERY = "scrub_every" "DURATION" => scrub_every: Option<Duration> = "7d",
        "off, or 1s to 365d, such as 30d", off_or_every;
    /// How much a scrub reads in a second, at most
    SCRUB_RATE = "scrub_rate" "BYTES" => scrub_rate: u64 = "16MiB",
        "1MiB to 1TiB, such as 64MiB", |text| value::bytes(text, MIB..=TIB);
    /// Where the changes of all workers are archived: s3://BUCKET/PREFIX with the AWS_* environment variables, or a directory that all servers share
    ARCHIVE = "archive" "TARGET" => archive: Option<PathBuf> = unset,
        "a bucket or a path, such as s3://backups/archive", |text| value::path(text).map(Some);
    /// Key of `backup keygen` that encrypts the archive; the same on all servers
    ARCHIVE_KEY_FILE = "archive_key_file" "FILE" => archive_key_file: Option<PathBuf> = unset,
        "a path, such as /etc/dos-cluster/archive.key", |text| value::path(text).map(Some);
    /// Begin an archive in a bucket without a key, so that whoever reads the bucket reads all data
    NO_ENCRYPTION = "no_encryption" "BOOL" => no_encryption: bool = "false",
        "true or false, such as true", is_true;
    /// How long a change waits at most before it is sent to the archive
    ARCHIVE_EVERY = "archive_every" "DURATION" => archive_every: Duration = "10s",
        "250ms to 1h, such as 1m", |text| value::duration(text, 250 * MS..=3600 * SECOND);
    /// Credentials for the archive's bucket: `keys` in the environment, or without them the role of this `instance` or pod
    ARCHIVE_CREDENTIALS = "archive_credentials" "KIND" => archive_uses_instance: bool = "keys",
        "keys or instance, such as keys", |text| is_second(text, ["keys", "instance"]);
    /// Age at which the newest backup is reported as old; `off`: never
    BACKUP_OLD_AFTER = "backup_old_after" "DURATION" => backup_old_after: Option<Duration> = "26h",
        "off, or 1s to 365d, such as 8d", off_or_every;
    /// How long a worker may lag behind another's checkpoint in its job before it is reported as late; `off`: no limit
    WORKER_LATE_AFTER = "worker_late_after" "DURATION" => worker_late_after: Option<Duration> = "1m",
        "off, or 1s to 365d, such as 10m", off_or_every;
    /// How long a request may take before it fails, with the reason
    REQUEST_TIMEOUT = "request_timeout" "DURATION" => request_timeout: Duration = "10s",
        "100ms to 10m, such as 10s", |text| value::duration(text, 100 * MS..=600 * SECOND);
    /// Address for legacy workers, whose protocol has no authentication; `off`: none; by default 127.0.0.1:9999 where that is free, and off with --certs
    LEGACY_LISTEN = "legacy_listen" "HOST:PORT" => legacy_listen: LegacyListen = unset,
        "off or HOST:PORT, such as 127.0.0.1:9999", legacy::listen;
    /// Job that the legacy workers belong to
    LEGACY_JOB = "legacy_job" "JOB" => legacy_job: JobName = "wallaroo",
        "a job's name, such as wallaroo", |text| JobName::new(text).map_err(|error| error.to_string());
}

fn is_second(text: &str, [first, second]: [&str; 2]) -> Result<bool, String> {
    match text.trim() {
        word if word == first || word == second => Ok(word == second),
        _ => Err(format!("it is neither {first} nor {second}")),
    }
}

fn is_true(text: &str) -> Result<bool, String> {
    is_second(text, ["false", "true"])
}

fn disk_bytes(text: &str) -> Result<Option<u64>, String> {
    value::bytes(text, 0..=1024 * TIB).map(Some)
}

fn off_or_every(text: &str) -> Result<Option<Duration>, String> {
    match text.trim() {
        "off" => Ok(None),
        text => value::duration(text, SECOND..=Duration::from_hours(365 * 24)).map(Some),
    }
}
