//! What each release has stored opens whole, and stays so when a later release has written in its own way.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dos_cluster::{
    client::{JournaledDir, JournaledDirOptions},
    domain::{CheckpointId, WorkerRef},
};
use dos_cluster_tests::{
    TestCluster, TestNode, cli, eventually, node::Addresses, pattern, phase, raw, wait::check,
};
use serde_json::Value;
use tempfile::TempDir;

/// An age beyond every default retention.
const TEN_YEARS: Duration = Duration::from_hours(10 * 365 * 24);
/// The identity of a worker's directory.
const WORKER: &str = "\
# Whose directory this is. Written by dos-cluster; do not edit, and do not copy the directory.
format 1
worker shop/w1
epoch 1
journal raw notes
journal raw räksmörgås 1
journal ops w1.journal
";
/// What a mirror keeps in the directory that it follows, but for the epoch.
const MIRROR: &str = "\
# As what the worker's files here are mirrored. Written by dos-cluster mirror; do not edit, and do not copy.
format 1
cluster aa8007bd82e70ef5972bacaa9ada7ada
worker shop/w2
";

/// Node `number` below `dir`, at the addresses that stored nodes have.
pub(crate) fn node(dir: &Path, number: u16) -> TestNode {
    let flags = ["--segment-bytes", "4MiB", "--snapshot-log-bytes", "8MiB"].map(str::to_owned);
    let mut node = TestNode::new(dir, &format!("n{number}"), &flags);
    node.addresses = Addresses::stored(number);
    node
}

/// Sets the nodes' clocks to the time at which the archive in `dir` has this age.
fn set_age(dir: &Path, nodes: &[TestNode], age: Duration) {
    let made = dir
        .join("expected.json")
        .metadata()
        .unwrap()
        .modified()
        .unwrap();
    let seconds = |time: SystemTime| {
        time.duration_since(UNIX_EPOCH)
            .unwrap()
            .as_secs()
            .cast_signed()
    };
    for node in nodes {
        node.shift_clock(seconds(made + age) - seconds(SystemTime::now()));
    }
}

fn unpack(archive: &str) -> TempDir {
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("data");
    let dir = TempDir::with_prefix("dos-cluster-compat-").unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(archives.join(archive));
    let unpacked = tar.arg("-C").arg(dir.path()).output().unwrap();
    assert!(
        unpacked.status.success(),
        "{unpacked:?} (`.ci/packages` installs xz)"
    );
    dir
}

/// Unpacks an archive and starts its nodes. What they keep depends on the archive's `age`; with `None` they have today's date.
pub(crate) async fn open(archive: &str, age: Option<Duration>) -> TestCluster {
    let dir = unpack(archive);
    let nodes = (1..=3).map(|number| node(dir.path(), number));
    let nodes: Vec<_> = nodes.filter(|node| node.data_dir.exists()).collect();
    if let Some(age) = age {
        set_age(dir.path(), &nodes, age);
    }
    TestCluster::stored(dir, nodes).await
}

/// Runs a script in the cluster's directory, with `$BIN` for the program; returns what it prints.
pub(crate) async fn sh(cluster: &TestCluster, script: &str) -> String {
    let mut command = cli::command_of("sh".as_ref());
    command
        .args(["-ec", script])
        .current_dir(cluster.dir())
        .env("BIN", cli::binary())
        .env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints());
    cli::run(command, &[]).await.done().stdout
}

/// Whether `found` has everything of `expected`: it may have more keys, and more rows. The error names what is missing.
pub(crate) fn has(found: &Value, expected: &Value, at: &str) -> Result<(), String> {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            for (key, value) in expected {
                let at = format!("{at}.{key}");
                let found = found.get(key).ok_or_else(|| format!("{at} is missing"))?;
                // It grows with every command.
                if key != "applied_index" {
                    has(found, value, &at)?;
                }
            }
            Ok(())
        }
        (Value::Array(found), Value::Array(expected)) => {
            let is_there = |row: &&Value| found.iter().any(|found| has(found, row, at).is_ok());
            let missing = expected.iter().find(|row| !is_there(row));
            check(missing.is_none(), || {
                format!(
                    "{at} lacks {}: {}",
                    missing.unwrap(),
                    Value::from(found.clone())
                )
            })
        }
        _ => check(found == expected, || {
            format!("{at} is {found}, it was {expected}")
        }),
    }
}

/// SHA-256 in hexadecimal digits.
pub(crate) async fn digest(bytes: &[u8]) -> String {
    let output = cli::run(Command::new("sha256sum"), bytes).await.done();
    output.stdout.split(' ').next().unwrap().to_owned()
}

/// Compares everything that the archive says of itself with what the nodes say.
async fn assert_whole(cluster: &TestCluster, expected: &Value) {
    for (job, lists) in expected["listed"].as_object().unwrap() {
        let commands: BTreeMap<&str, Vec<&str>> = match job.as_str() {
            "journals" => [("journals", vec!["journal", "list"])].into(),
            "jobs" => [("jobs", vec!["job", "list"])].into(),
            job => [
                ("workers", vec!["worker", "list", job]),
                ("checkpoints", vec!["checkpoint", "list", job]),
                ("line", vec!["checkpoint", "line", job]),
                ("endpoints", vec!["endpoint", "list", "--job", job]),
            ]
            .into(),
        };
        for (what, command) in commands {
            let listed = cluster.cli(&[&command[..], &["-o", "json"]].concat()).await;
            let expected = if job == what { lists } else { &lists[what] };
            let whole = has(&listed.done().json(), expected, &format!("{job} {what}"));
            whole.unwrap_or_else(|missing| panic!("{missing}"));
        }
    }
    for (journal, expected) in expected["hashes"].as_object().unwrap() {
        let (name, node) = journal.rsplit_once(" at ").unwrap();
        let bytes = raw::read(node, &name.parse().unwrap(), raw::linearizable()).await;
        assert_eq!(digest(&bytes.unwrap()).await, *expected, "{journal}");
    }
}

/// What 55a07e0 wrote into the directory of a worker, and of a mirror, is understood: who may go on there does, and who was taken over
/// stays out.
async fn go_on_in_their_directories(cluster: &TestCluster) {
    phase("a worker goes on in its directory");
    let worker: WorkerRef = "shop/w1".parse().unwrap();
    let directory = cluster.dir().join("w1");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join(".dos-worker"), WORKER).unwrap();
    let journal = worker.journal("w1.journal".parse().unwrap());
    let journal = raw::read(cluster.nodes[0].address(), &journal, raw::linearizable()).await;
    std::fs::write(directory.join("w1.journal"), journal.unwrap()).unwrap();
    let client = cluster.client();
    let files = JournaledDir::open(&client, &worker, &directory, JournaledDirOptions::default());
    let files = files.await.unwrap();
    files.write_at("later", 0, b"more").unwrap();
    let id = CheckpointId {
        rollback_epoch: 0,
        number: 4,
    };
    files.checkpoint(id).await.unwrap();
    files.close().await.unwrap();

    phase("a mirror goes on in its directory, unless its worker was taken over");
    let directory = cluster.dir().join("w2");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("more.log"), "more").unwrap();
    let shown = directory.to_str().unwrap();
    let mirror = [
        "mirror",
        shown,
        "--job",
        "shop",
        "--worker",
        "w2",
        "--journal",
        "*.log",
        "--once",
    ];
    for (epoch, code) in [("1", 4), ("2", 0)] {
        let claim = format!("{MIRROR}epoch {epoch}\n");
        std::fs::write(directory.join(".dos-mirror-w2@shop"), claim).unwrap();
        let _ = cluster.cli(&mirror).await.exits_with(code, &[]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_55a07e0_has_stored_opens_whole_and_stays_so() {
    phase("open it");
    let mut cluster = open("format-1.tar.xz", Some(TEN_YEARS)).await;
    let expected = std::fs::read(cluster.dir().join("expected.json")).unwrap();
    let expected: Value = serde_json::from_slice(&expected).unwrap();
    assert_whole(&cluster, &expected).await;

    phase("write, until every node has an image of its own making");
    let stored = cluster.status(0).await.unwrap().last_log_index;
    let file = cluster.dir().join("more");
    std::fs::write(&file, pattern(1, 0, 12 << 20)).unwrap();
    let more = ["journal", "append", "later/w1/more", file.to_str().unwrap()];
    assert_eq!(
        cluster.cli(&more).await.done().stdout,
        format!("{}\n", 12 << 20)
    );
    eventually(
        "the nodes make images",
        Duration::from_secs(60),
        async || {
            for place in 0..3 {
                let image = cluster.status(place).await?.snapshot_index;
                check(image > stored, || {
                    format!("node {place}: {image}, not above {stored}")
                })?;
            }
            Ok(())
        },
    )
    .await;

    phase("start the nodes again");
    for node in &mut cluster.nodes {
        node.terminate().await;
    }
    cluster.start_all();
    cluster.ready().await;
    assert_whole(&cluster, &expected).await;

    go_on_in_their_directories(&cluster).await;

    phase("a journal of then goes on where it ended");
    let old = &expected["listed"]["journals"]["journals"][0];
    let (name, tail) = (
        old["journal"].as_str().unwrap(),
        old["tail"].as_u64().unwrap(),
    );
    let more = ["journal", "append", name, file.to_str().unwrap()];
    assert_eq!(
        cluster.cli(&more).await.done().stdout,
        format!("{}\n", tail + (12 << 20))
    );
    for node in &cluster.nodes {
        let bytes = raw::read(node.address(), &name.parse().unwrap(), raw::linearizable()).await;
        let (before, behind) = bytes
            .as_ref()
            .unwrap()
            .split_at(usize::try_from(tail).unwrap());
        let key = format!("{name} at {}", node.address());
        assert_eq!(digest(before).await, expected["hashes"][&key], "{key}");
        assert!(behind == pattern(1, 0, 12 << 20), "{key}");
    }
    cluster.finish().await;
}

/// Checks an archive before and after a crash of its nodes; returns the cluster, and what the archive says of itself.
async fn open_whole(archive: &str, age: Duration) -> (TestCluster, Value) {
    let mut cluster = open(archive, Some(age)).await;
    let expected = std::fs::read(cluster.dir().join("expected.json")).unwrap();
    let mut expected: Value = serde_json::from_slice(&expected).unwrap();
    // The upgrade moves this line on, which `kinds::assert_derived` checks.
    let jobs = expected.pointer_mut("/listed/jobs/jobs");
    for job in jobs.and_then(Value::as_array_mut).into_iter().flatten() {
        if job["job"] == "wallaroo" {
            job.as_object_mut().unwrap().remove("line");
        }
    }
    assert_whole(&cluster, &expected).await;

    phase("start the nodes again");
    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    assert_whole(&cluster, &expected).await;
    (cluster, expected)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_bd01f1e_has_stored_opens_whole_and_stays_so() {
    let (cluster, expected) = open_whole("version-5.tar.xz", TEN_YEARS).await;

    phase("the worker whose history was folded has its files");
    let to = cluster.dir().join("restored");
    let to = to.to_str().unwrap();
    let restore = ["restore", "--job", "shop", "--worker", "w1", "--to", to];
    let _ = cluster.cli(&restore).await.done();
    let pages = std::fs::read(cluster.dir().join("restored/pages")).unwrap();
    assert_eq!(digest(&pages).await, expected["pages"]);
    cluster.finish().await;
}

/// Checks that the servers, the backup and the host's copy each have the files of the worker of `run`.
async fn assert_volume(cluster: &TestCluster) {
    for command in [
        "restore --job shop --worker w1",
        "backup restore backup --job shop --worker w1",
        "export --dir host",
    ] {
        phase(command);
        let script = format!(
            "$BIN {command} --to out >&2; diff -r --no-dereference files out; [ out/hard -ef out/soft ]; cat out/soft; rm -r out"
        );
        assert_eq!(sh(cluster, &script).await, "tea\ncoffee\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_5b6b70a_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-7.tar.xz", TEN_YEARS).await;
    assert_volume(&cluster).await;
    cluster.finish().await;
}

/// The size of the old history of the worker of `run`.
async fn old_bytes(cluster: &TestCluster) -> u64 {
    let shown = cluster
        .cli(&["worker", "show", "shop/w1", "-o", "json"])
        .await;
    shown.done().json()["history"]["old_bytes"]
        .as_u64()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_bb3fed0_has_stored_opens_whole_and_stays_so() {
    // After an hour a history keeps one state for each minute, so the stored sizes hold only until then.
    let (mut cluster, _) = open_whole("version-8.tar.xz", Duration::ZERO).await;
    assert_volume(&cluster).await;

    phase("its history still has the state before the rewind");
    let script = "$BIN restore --job shop --worker w1 --copy --at $(cat undo) --to out >&2; [ ! -e out/pages ]; cat out/soft; rm -r out";
    assert_eq!(sh(&cluster, script).await, "tea\n");

    phase("ten years later the history is thinned, and has both states");
    let whole = old_bytes(&cluster).await;
    cluster.kill9_all();
    set_age(cluster.dir(), &cluster.nodes, TEN_YEARS);
    cluster.start_all();
    cluster.ready().await;
    eventually(
        "the history is thinned",
        Duration::from_secs(90),
        async || {
            check(old_bytes(&cluster).await < whole, || {
                format!("it still has {whole} bytes")
            })
        },
    )
    .await;
    assert_volume(&cluster).await;
    assert_eq!(sh(&cluster, script).await, "tea\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_1d9bdee_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-10.tar.xz", Duration::ZERO).await;
    assert_volume_with_undo(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_56d3448_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-14.tar.xz", Duration::ZERO).await;
    assert_volume_with_undo(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_4bb2010_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-15.tar.xz", Duration::ZERO).await;
    assert_volume_with_undo(&cluster).await;
    assert_savepoint_in(&cluster, "backup").await;
    assert_jobs(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_0e49346_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-17.tar.xz", Duration::ZERO).await;
    assert_volume_with_undo(&cluster).await;
    assert_savepoint_in(&cluster, "backup").await;
    let script = "$BIN backup restore archive --key-file key shop/w1 --to archived >&2; diff -r --no-dereference files archived";
    sh(&cluster, script).await;
    assert_jobs(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_ed78fdf_has_stored_opens_whole_and_stays_so() {
    let (cluster, _) = open_whole("version-18.tar.xz", Duration::ZERO).await;
    assert_volume_with_undo(&cluster).await;
    assert_savepoint_in(&cluster, "backup").await;
    let script = "$BIN backup restore archive --key-file key shop/w1 --to archived >&2; diff -r --no-dereference files archived";
    sh(&cluster, script).await;
    assert_jobs(&cluster).await;
    crate::kinds::assert_readable(&cluster).await;
    crate::kinds::assert_derived(&cluster).await;
    cluster.finish().await;
}

/// Checks that a backup or an archive has the savepoint of the job `count`.
async fn assert_savepoint_in(cluster: &TestCluster, source: &str) {
    let script = format!(
        "$BIN backup restore {source} count/w1 --at saved --to saved >&2; cat saved/state; rm -r saved"
    );
    assert_eq!(sh(cluster, &script).await, "0:1\n0:2\n");
}

/// Checks the jobs that [`archive`](super::archive) makes, and rolls them back.
async fn assert_jobs(cluster: &TestCluster) {
    phase("the rollback is remembered");
    for (id, code) in [("0:3", 0), ("0:4", 4), ("1:4", 0)] {
        let awaited = cluster.cli(&["checkpoint", "await", "count", id]).await;
        let _ = awaited.exits_with(code, &[]);
    }

    for (flags, batches) in [
        ("--job count", "0:1 0:2 0:3 1:4"),
        ("--job count --at saved --yes", "0:1 0:2"),
        ("--job gone", "0:1 0:2"),
    ] {
        phase(flags);
        let script = format!(
            "$BIN restore {flags} --all --to all >&2; for worker in $(ls all); do echo $worker $(cat all/$worker/state); done; rm -r all"
        );
        let restored = sh(cluster, &script).await;
        assert_eq!(restored, format!("w1 {batches}\nw2 {batches}\n"));
    }
}

async fn assert_volume_with_undo(cluster: &TestCluster) {
    assert_volume(cluster).await;

    phase("the undo of its rewind is a bookmark");
    let script = "grep -q undo- undo; $BIN restore shop/w1 --copy --at $(cat undo) --to out >&2; [ ! -e out/pages ]; cat out/soft";
    assert_eq!(sh(cluster, script).await, "tea\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_jobs_in_a_continuous_archive_of_4bb2010_are_restored() {
    restore_jobs("archive-jobs.tar.xz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_jobs_in_a_continuous_archive_of_0e49346_are_restored() {
    restore_jobs("version-17.tar.xz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_jobs_in_a_continuous_archive_of_ed78fdf_are_restored() {
    restore_jobs("version-18.tar.xz").await;
}

async fn restore_jobs(name: &str) {
    let dir = unpack(name);
    let node = TestNode::new(dir.path(), "new", &[]);
    let mut restore = cli::command();
    restore.current_dir(dir.path());
    restore.args("backup restore archive --key-file key --data-dir new".split(' '));
    let _ = cli::run(restore, &[]).await.done();

    let cluster = TestCluster::stored(dir, vec![node]).await;
    assert_savepoint_in(&cluster, "archive --key-file key").await;
    assert_jobs(&cluster).await;
    cluster.finish().await;
}

#[tokio::test]
async fn format_1_of_the_continuous_archive_is_restored() {
    restore_archive("archive-1.tar.xz", "undo-4").await;
}

#[tokio::test]
async fn format_2_of_the_continuous_archive_is_restored() {
    restore_archive("archive-2.tar.xz", "second").await;
}

/// `second` is the bookmark of the state that the rewind has left.
async fn restore_archive(name: &str, second: &str) {
    use dos_cluster_tests::cli;
    let (dir, mut shell) = (tempfile::tempdir().unwrap(), cli::command_of("sh".as_ref()));
    let script = "tar -xf \"$1\"; for archive in plain 'sealed --key-file key'; do for at in first $2 latest; do
        \"$0\" backup restore $archive shop/db --at $at --to out >&2; cat out/f; echo
        [ ! -e out/sums ] || (cd out; md5sum -c sums >&2); rm -r out; done; done";
    shell
        .current_dir(dir.path())
        .args(["-ec", script])
        .arg(cli::binary());
    shell.arg(format!("{}/data/{name}", env!("CARGO_MANIFEST_DIR")));
    shell.arg(second);
    assert_eq!(
        cli::run(shell, &[]).await.done().stdout,
        "first\nsecond\nfirst and last\n".repeat(2)
    );
}
