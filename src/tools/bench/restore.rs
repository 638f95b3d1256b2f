//! R1: measures how fast a journal comes back. It is read from one member and discarded, then restored into a directory as
//! `dos-cluster restore` does, from one member and from all: with warm caches, and, if the servers can be restarted, with cold
//! ones.

use std::path::Path;

use serde::Serialize;

use super::{
    cluster::{Cluster, Meter, Used},
    fill,
    line::{Head, Line, Printed, figure, float, round},
    native,
    payload::Pool,
    record::{Done, ServerUse},
    workload::Name,
};
use crate::{
    client::{
        Client, Floor,
        restore::{RestoreOptions, RestorePhase, RestoreProgress},
    },
    console::{Failure, exit},
    domain::{JournalRef, Offset},
    env::{
        fs,
        sync::Mutex,
        time::{Duration, Instant},
    },
};

/// How the journal is brought back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum How {
    /// Read in order and discarded.
    Read,
    /// Restored into a directory, synced.
    Restore,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum From {
    One,
    All,
}

/// Whether the page cache and the servers' own caches are warm, because the same was done just before, or cold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Cache {
    Warm,
    Cold,
}

/// The runs, in this order.
const RUNS: [(How, From, Cache); 5] = [
    (How::Read, From::One, Cache::Warm),
    (How::Restore, From::One, Cache::Warm),
    (How::Restore, From::All, Cache::Warm),
    (How::Restore, From::One, Cache::Cold),
    (How::Restore, From::All, Cache::Cold),
];

/// The result of one run.
#[derive(Debug, Serialize)]
struct Restored {
    #[serde(flatten)]
    head: Head,
    how: How,
    from: From,
    cache: Cache,
    loaded_mb: f64,
    load_mb_s: f64,
    read_mb: f64,
    secs: f64,
    /// The whole rate; a restore also writes and syncs the file.
    mb_s: f64,
    /// The rate of a restore until everything was fetched and verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    fetch_mb_s: Option<f64>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    servers: Option<ServerUse>,
    errors: u64,
}

/// The journal to bring back.
struct Loaded {
    journal: JournalRef,
    bytes: u64,
    took: Duration,
}

/// The times of one run.
struct Took {
    all: Duration,
    fetch: Option<Duration>,
}

/// Writes a journal of this many bytes, and brings it back in each way.
pub(super) async fn run(
    cluster: &mut Cluster,
    pool: &Pool,
    bytes: u64,
    mut print: impl FnMut(Line) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let client = cluster.client()?;
    let journal = native::journal(&native::fresh_worker()?, 0);
    let took = fill::fill(&client, &journal, pool, bytes).await?;
    let loaded = Loaded {
        journal,
        bytes,
        took,
    };
    for (how, from, cache) in RUNS {
        if cache == Cache::Cold {
            if !cluster.is_ours() {
                // Only this command's own servers may be restarted.
                break;
            }
            cluster.restart_cold().await?;
        }
        let client = cluster.client()?;
        let scratch = cluster.scratch();
        if cache == Cache::Warm {
            // Servers write past the page cache, so read the journal once to fill it.
            bring_back(&client, &loaded, (how, from), &scratch).await?;
        }
        let mut meter = Meter::new(cluster);
        meter.read();
        let took = bring_back(&client, &loaded, (how, from), &scratch).await?;
        meter.read();
        let head = Head::new(Name::R1, cluster);
        let restored = Restored::new(head, (how, from, cache), &loaded, &took, meter.used());
        print(Line::of(&restored)?)?;
    }
    Ok(())
}

async fn bring_back(
    client: &Client,
    loaded: &Loaded,
    (how, from): (How, From),
    scratch: &Path,
) -> Result<Took, Failure> {
    match how {
        How::Read => read(client, loaded).await,
        How::Restore => restore(client, loaded, from, scratch).await,
    }
}

async fn read(client: &Client, loaded: &Loaded) -> Result<Took, Failure> {
    let began = Instant::now();
    let read = client.read(&loaded.journal, Offset::ZERO, None, Floor::Linearizable);
    let mut read = read.await?;
    let mut bytes = 0;
    while let Some((_, data)) = read.next().await? {
        bytes += data.len() as u64;
    }
    check(loaded, bytes)?;
    Ok(Took {
        all: began.elapsed(),
        fetch: None,
    })
}

async fn restore(client: &Client, loaded: &Loaded, from: From, to: &Path) -> Result<Took, Failure> {
    let worker = loaded.journal.owner.clone();
    let options = RestoreOptions {
        from: match from {
            From::One => Some(follower(client).await?),
            From::All => None,
        },
        ..RestoreOptions::new(worker, to, "dos-cluster bench")
    };
    let began = Instant::now();
    let fetched: Mutex<Option<Instant>> = Mutex::default();
    let on_progress = |progress: RestoreProgress| {
        let mut fetched = fetched.lock();
        if progress.phase == RestorePhase::Replaying {
            fetched.get_or_insert_with(Instant::now);
        }
    };
    let report = client.restore(options, &on_progress).await?;
    let all = began.elapsed();
    check(
        loaded,
        report.journals.iter().map(|journal| journal.bytes).sum(),
    )?;
    fs::remove_dir_all(to).map_err(|error| exit::cannot("remove", to, &error))?;
    let fetched = fetched.into_inner();
    Ok(Took {
        all,
        fetch: fetched.map(|at| at.duration_since(began)),
    })
}

fn check(loaded: &Loaded, bytes: u64) -> Result<(), Failure> {
    if bytes == loaded.bytes {
        return Ok(());
    }
    let (journal, wanted) = (&loaded.journal, loaded.bytes);
    let message = format!("got {bytes} bytes of journal {journal}, but expected {wanted}");
    Err(Failure::new(exit::Exit::Verification, message))
}

/// The address of a member that follows; the leader's, if there is no other.
async fn follower(client: &Client) -> Result<String, Failure> {
    let status = client.status().await?;
    let members = || status.members.iter().filter(|member| member.voter);
    let follower = members().find(|member| !member.leader);
    let member = follower.or_else(|| members().next());
    let member = member.and_then(|member| member.member.as_ref());
    member
        .map(|member| member.client_address.clone())
        .ok_or_else(|| {
            Failure::error("the cluster's status lists no voter to restore from")
                .try_next("dos-cluster member list")
        })
}

impl Restored {
    fn new(
        head: Head,
        (how, from, cache): (How, From, Cache),
        loaded: &Loaded,
        took: &Took,
        used: Option<Used>,
    ) -> Self {
        let megabytes = float(loaded.bytes) / 1e6;
        let rate = |took: Duration| round(megabytes / took.as_secs_f64().max(1e-6), 1);
        let done = Done {
            ops: 0,
            bytes: loaded.bytes,
            total_bytes: 0,
        };
        Self {
            head,
            how,
            from,
            cache,
            loaded_mb: round(megabytes, 0),
            load_mb_s: rate(loaded.took),
            read_mb: round(megabytes, 0),
            secs: round(took.all.as_secs_f64(), 2),
            mb_s: rate(took.all),
            fetch_mb_s: took.fetch.map(rate),
            servers: used.map(|used| ServerUse::new(&used, done)),
            errors: 0,
        }
    }
}

impl Printed for Restored {
    fn row(&self) -> Vec<(&'static str, String)> {
        let word = |word: &dyn std::fmt::Debug| format!("{word:?}").to_lowercase();
        let servers = self.servers.as_ref();
        let cpu_per_gb = servers.map(|servers| servers.server_cpu_s_per_gb);
        let read = servers.and_then(|servers| servers.proc_read_per_byte);
        vec![
            ("workload", self.head.name()),
            ("how", word(&self.how)),
            ("from", word(&self.from)),
            ("cache", word(&self.cache)),
            ("MB", format!("{:.0}", self.loaded_mb)),
            ("load MB/s", format!("{:.1}", self.load_mb_s)),
            ("fetch MB/s", figure(self.fetch_mb_s, 1)),
            ("MB/s", format!("{:.1}", self.mb_s)),
            ("CPU s/GB", figure(cpu_per_gb, 1)),
            ("from disk/byte", figure(read, 1)),
        ]
    }
}
