//! Restore: what is replayed, what is refused, and that a directory appears whole or not at all.

use std::{
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use dos_cluster::{
    client::{
        AppendOptions, AppendStream, Job, JobWorker, ResumeOptions,
        restore::{JobRestoreOptions, RestoreOptions, RestoreProgress},
    },
    domain::{Epoch, JournalKind, Offset},
    internals::codec::ops::{Op, OpRecord, encode},
};
use dos_cluster_tests::{
    CliOutput, TestCluster, cli, eventually, pattern, phase, raw, wait::check,
};

use crate::journal;

fn record(op: Op) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode(&OpRecord { tag: 3, op }, &mut bytes).unwrap();
    bytes.to_vec()
}

pub(crate) fn write(path: &str, offset: u64, data: &[u8]) -> Vec<u8> {
    let (path, data) = (
        Bytes::copy_from_slice(path.as_bytes()),
        Bytes::copy_from_slice(data),
    );
    record(Op::WriteV { offset, path, data })
}

fn set_length(path: &str, length: u64) -> Vec<u8> {
    let path = Bytes::copy_from_slice(path.as_bytes());
    record(Op::SetLength { path, length })
}

/// Appends an `ops` journal through the command line.
pub(crate) async fn append(cluster: &TestCluster, journal: &str, bytes: &[u8]) {
    let file = cluster.dir().join("to-append");
    std::fs::write(&file, bytes).unwrap();
    let file = file.to_str().unwrap();
    let output = cluster
        .cli(&["journal", "append", journal, file, "--kind", "ops"])
        .await;
    assert_eq!(output.done().stdout, format!("{}\n", bytes.len()));
}

async fn restore(cluster: &TestCluster, worker: &str, to: &Path, more: &[&str]) -> CliOutput {
    let to = to.to_str().unwrap();
    let arguments = [
        "restore", "--job", "job", "--worker", worker, "--to", to, "-o", "json",
    ];
    cluster.cli(&[&arguments[..], more].concat()).await
}

pub(crate) async fn epoch(cluster: &TestCluster, worker: &str) -> u64 {
    let listed = cluster
        .cli(&["worker", "list", "job", "-o", "json"])
        .await
        .done()
        .json();
    let rows = listed["workers"].as_array().unwrap().clone();
    let row = rows
        .into_iter()
        .find(|row| row["worker"] == format!("job/{worker}"));
    row.unwrap()["epoch"].as_u64().unwrap()
}

/// What lies beside a directory because of a restore into it.
fn beside(dir: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.", dir.file_name().unwrap().to_str().unwrap());
    let entries = std::fs::read_dir(dir.parent().unwrap()).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| {
            path.file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .starts_with(&prefix)
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ops_are_replayed_inside_the_directory_only_and_a_torn_record_is_cut() {
    let cluster = TestCluster::start(3).await;
    let data = pattern(5, 0, 300_000);
    let outside = cluster.dir().join("outside/f");
    let outside = outside.to_str().unwrap();
    let whole = [
        set_length("state/grows", 10),
        write("state/data", 7, &data),
        write("gone", 0, b"x"),
        record(Op::Remove {
            path: Bytes::from_static(b"gone"),
        }),
        write(outside, 3, b"rebased"),
    ]
    .concat();
    let torn = &write("state/data", 0, b"never whole")[..20];
    append(&cluster, "job/w1/w1.journal", &whole).await;

    phase("the command line appends whole records only; a worker that dies leaves a part of one");
    let half = cluster.dir().join("half");
    std::fs::write(&half, torn).unwrap();
    let half = half.to_str().unwrap();
    let arguments = ["journal", "append", "job/w1/w1.journal", half];
    let of_ops = [&arguments[..], &["--kind", "ops"]].concat();
    let refused = cluster.cli(&of_ops).await;
    let _ = refused.exits_with(4, &["complete records", "20 of"]);
    let _ = cluster
        .cli(&arguments)
        .await
        .exits_with(4, &["ops journal"]);
    let (client, log) = (cluster.client(), journal("job/w1/w1.journal"));
    let options = AppendOptions::of(&client);
    let stream = AppendStream::open(&client, &log, JournalKind::Ops, Epoch(1), None, options);
    let mut stream = stream.await.unwrap();
    stream.append(Bytes::copy_from_slice(torn)).await.unwrap();
    let written = stream.close().await.unwrap();
    assert_eq!(written.durable.0, whole.len() as u64 + 20);
    let escape = [
        write("../escaped", 0, b"x"),
        write("a/../../escaped", 0, b"x"),
        write("kept", 0, b"y"),
    ];
    append(&cluster, "job/w2/w2.journal", &escape.concat()).await;

    phase("a directory that is not empty is refused before anybody is fenced");
    let to = cluster.dir().join("restored");
    std::fs::create_dir(&to).unwrap();
    std::fs::write(to.join("mine"), "mine").unwrap();
    let refused = restore(&cluster, "w1", &to, &[]).await;
    let refused = refused.exits_with(1, &[to.to_str().unwrap(), "it is not empty", "--force"]);
    assert_eq!(refused.stdout, "");
    assert_eq!(epoch(&cluster, "w1").await, 1);
    assert_eq!(std::fs::read(to.join("mine")).unwrap(), b"mine");

    phase(
        "with --force its content is replaced; a path outside is refused by name, the torn record cut",
    );
    let forced = restore(&cluster, "w1", &to, &["--force"]).await;
    let forced = forced.exits_with(1, &["1 of its paths was refused", outside, "--map OLD=NEW"]);
    let report = forced.json();
    assert_eq!(report["refused"][0]["path"], outside, "{report}");
    let at = whole.len() as u64;
    let cut = serde_json::json!([{"journal": "w1.journal", "at": at, "bytes": 20, "cut": true}]);
    assert_eq!(report["torn"], cut, "{report}");
    let note = "the last record of journal w1.journal, 20 bytes at";
    assert!(forced.stderr.contains(note), "{forced:?}");
    assert!(!to.join("mine").exists());
    assert!(!Path::new(outside).exists());

    phase("with --map the same path leads into the directory");
    let mapped = cluster.dir().join("mapped");
    let rule = format!("{}=old", Path::new(outside).parent().unwrap().display());
    let report = restore(&cluster, "w1", &mapped, &["--map", &rule])
        .await
        .done()
        .json();
    assert_eq!(
        (&report["refused"], &report["torn"]),
        (&serde_json::json!([]), &serde_json::json!([]))
    );
    assert_eq!(
        (&report["files"], &report["journals"][0]["records"]),
        (&3.into(), &5.into()),
        "{report}"
    );
    assert_eq!(
        std::fs::read(mapped.join("old/f")).unwrap(),
        b"\0\0\0rebased"
    );
    assert_eq!(std::fs::read(mapped.join("state/grows")).unwrap(), [0; 10]);
    let found = std::fs::read(mapped.join("state/data")).unwrap();
    assert!(
        found[..7] == [0; 7] && found[7..] == data,
        "state/data is not what was written"
    );
    assert!(!mapped.join("gone").exists());

    phase("the journal's own file is byte for byte what every node holds");
    let file = std::fs::read(mapped.join("w1.journal")).unwrap();
    assert!(
        file == whole,
        "{} bytes, {} were whole",
        file.len(),
        whole.len()
    );
    let name = journal("job/w1/w1.journal");
    for node in &cluster.nodes {
        let held = raw::read(node.address(), &name, raw::linearizable()).await;
        assert!(held.unwrap() == file, "{}", node.name);
    }

    phase("no path climbs out of the directory");
    let inside = cluster.dir().join("deep/inside");
    let climbed = restore(&cluster, "w2", &inside, &[]).await;
    let report = climbed
        .exits_with(1, &["2 of its paths were refused", "../escaped"])
        .json();
    assert_eq!(report["refused"].as_array().unwrap().len(), 2, "{report}");
    assert_eq!(std::fs::read(inside.join("kept")).unwrap(), b"y");
    for parent in [inside.parent().unwrap(), cluster.dir()] {
        assert!(!parent.join("escaped").exists(), "{}", parent.display());
    }
    for dir in [&to, &mapped, &inside] {
        assert_eq!(
            beside(dir),
            [""; 0].map(PathBuf::from),
            "left beside {}",
            dir.display()
        );
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_is_killed_leaves_no_directory_and_can_be_repeated() {
    let cluster = TestCluster::start(3).await;
    let data = pattern(6, 0, 1 << 20);
    let whole: Vec<u8> = (0..24)
        .flat_map(|part| write("state/data", part << 20, &data))
        .collect();
    append(&cluster, "job/w/w.journal", &whole).await;

    phase("kill -9 of the restore while its staging directory is there");
    let to = cluster.dir().join("restored");
    let staging = cluster.dir().join("restored.restoring-2");
    let mut command = cli::command();
    command
        .env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints())
        .args(["restore", "--job", "job", "--worker", "w", "--to"])
        .arg(&to)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    let began = Instant::now();
    while !staging.exists() {
        assert!(began.elapsed() < Duration::from_secs(30), "it begins");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert_eq!(
        status.code(),
        None,
        "it was killed before its end: {status}"
    );
    assert!(!to.exists());
    assert_eq!(beside(&to), [staging]);

    phase("the same again succeeds, and clears up behind the first");
    let report = restore(&cluster, "w", &to, &[]).await.done().json();
    assert_eq!(
        (&report["epoch"], &report["files"]),
        (&3.into(), &1.into()),
        "{report}"
    );
    assert_eq!(beside(&to), [""; 0].map(PathBuf::from));
    let found = std::fs::read(to.join("state/data")).unwrap();
    assert!(found == data.repeat(24), "{} bytes", found.len());
    assert!(std::fs::read(to.join("w.journal")).unwrap() == whole);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_fetches_only_what_it_lacks_or_cannot_trust() {
    const MIB: u64 = 1 << 20;
    let cluster = TestCluster::start(1).await;
    let (client, to) = (cluster.client(), cluster.dir().join("restored"));
    let fill = async |seed| {
        let data = pattern(seed, 0, 1 << 20);
        let whole: Vec<u8> = (0..33)
            .flat_map(|part| write("data", part * MIB, &data))
            .collect();
        append(&cluster, "job/w/w.journal", &whole).await;
        data.repeat(33)
    };
    // Leaves six ranges of 4 MiB; returns the staging directory.
    let interrupt = async || {
        let mut options = RestoreOptions::new("job/w".parse().unwrap(), &to, "test");
        options.ranges_at_once = 1;
        let stop = tokio::sync::Notify::new();
        let on_progress = |progress: RestoreProgress| {
            if progress.bytes_done > 24 * MIB {
                stop.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = stop.notified() => {}
            ended = Box::pin(client.restore(options, &on_progress)) => panic!("{ended:?}"),
        }
        let [staging] = beside(&to).try_into().unwrap();
        staging
    };
    // Returns the MiB that were fetched.
    let finish = async |data: &[u8]| {
        let options = RestoreOptions::new("job/w".parse().unwrap(), &to, "test");
        let report = Box::pin(client.restore(options, &|_| {})).await.unwrap();
        assert!(std::fs::read(to.join("data")).unwrap() == data);
        assert_eq!(beside(&to), [""; 0].map(PathBuf::from));
        std::fs::remove_dir_all(&to).unwrap();
        report.journals[0].members.values().sum::<u64>() / MIB
    };
    let data = fill(1).await;

    phase("a range has lost a page");
    let fetched = interrupt().await.join("journals/w.journal");
    let fetched = std::fs::File::options().write(true).open(fetched).unwrap();
    fetched.write_all_at(&[0; 4096], 5 * MIB).unwrap();
    assert_eq!(finish(&data).await, 33 - 24 + 4);

    phase("another user has made the directory");
    let staging = interrupt().await;
    let is_given = std::os::unix::fs::chown(staging.join("journals"), Some(12_345), None).is_ok();
    assert_eq!(finish(&data).await, if is_given { 33 } else { 33 - 24 });

    phase("the journal has other bytes at the same offsets");
    interrupt().await;
    let epoch = Epoch(epoch(&cluster, "w").await);
    client
        .truncate(&journal("job/w/w.journal"), epoch, Offset::ZERO)
        .await
        .unwrap();
    assert_eq!(finish(&fill(2).await).await, 33);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_of_a_removed_job_is_finished_by_the_next() {
    let cluster = TestCluster::start(1).await;
    let done = async |arguments: &[&str]| cluster.cli(arguments).await.done();
    let workers = [("job/a", 3), ("job/b", 3), ("job/b-typo", 0), ("job/c", 2)];
    for (worker, _) in workers {
        done(&["worker", "open", worker]).await;
    }
    for (worker, checkpoints) in workers {
        append(&cluster, &format!("{worker}/j"), &write("f", 0, b"f")).await;
        for number in 1..=checkpoints {
            done(&[
                "checkpoint",
                "commit",
                worker,
                &number.to_string(),
                "--epoch",
                "1",
            ])
            .await;
        }
    }
    done(&["job", "rm", "job", "--yes"]).await;
    let to = cluster.dir().join("job");
    for takeovers in [1, 2] {
        phase("a restore ends before its next takeover");
        let client = cluster.client();
        let options = JobRestoreOptions::new("job".parse().unwrap(), &to, "test");
        let interrupted = tokio::spawn(async move {
            let begun = AtomicU32::new(0);
            let interrupt = |_| {
                assert!(
                    begun.fetch_add(1, Ordering::Relaxed) < takeovers,
                    "interrupted"
                )
            };
            client.restore_job(options, &interrupt).await
        });
        assert!(interrupted.await.unwrap_err().is_panic());
    }
    let restored = async || {
        let all = [
            "restore",
            "--job",
            "job",
            "--all",
            "--force",
            "-o",
            "json",
            "--to",
            to.to_str().unwrap(),
        ];
        let restored = done(&all).await.json();
        let workers = restored["workers"].as_array().unwrap().iter();
        let workers = workers.map(|row| format!("{} {}", row["worker"], row["checkpoint"]));
        workers.collect::<Vec<_>>().join(", ").replace('"', "")
    };
    assert_eq!(restored().await, "job/a 0:2, job/b 0:2, job/c 0:2");

    phase(
        "a worker that is retired afterwards stays out, once a checkpoint is complete without it",
    );
    done(&["worker", "rm", "job/c", "--yes"]).await;
    for worker in ["job/a", "job/b"] {
        let epoch = done(&["worker", "open", worker]).await.stdout;
        done(&[
            "checkpoint",
            "commit",
            worker,
            "9:3",
            "--epoch",
            epoch.trim(),
        ])
        .await;
    }
    assert_eq!(restored().await, "job/a 9:3, job/b 9:3");
    cluster.finish().await;
}

/// After a checkpoint, the journal of a scanned directory may have only some of the changes.
#[tokio::test(flavor = "multi_thread")]
async fn the_latest_state_of_a_scanned_worker_is_its_newest_checkpoint() {
    let cluster = TestCluster::start(1).await;
    let sh = async |script: &str| {
        let dir = cluster.dir().display();
        let script = format!("set -e; cd '{dir}'; rm -rf out; {script}");
        crate::shell::pipeline(&cluster, &script).await
    };
    let coins = async |command: &str| {
        let script = format!("$dos {command} --to out >&2; echo $(cat out/left out/right)");
        sh(&script).await.done().stdout
    };
    let resume = async |name: &str, scan| {
        let job = Job::new(
            &cluster.client(),
            name.parse().unwrap(),
            ["w".parse().unwrap()],
        );
        let mut options = ResumeOptions::default();
        options.scan = scan;
        let directory = cluster.dir().join(name);
        let worker = job.resume_with("w".parse().unwrap(), &directory, options);
        Box::pin(worker).await.unwrap()
    };
    let write = async |worker: &JobWorker, name, coins: &str| {
        let files = worker.files();
        files.replace(name, coins.as_bytes()).unwrap();
        let is_durable = async || check(files.lag_bytes() == 0, || "it lags".into());
        eventually("the write is durable", Duration::from_secs(60), is_durable).await;
    };

    phase("there is no state before the first checkpoint");
    let (scanned, plain) = (resume("scanned", true).await, resume("plain", false).await);
    for worker in [&scanned, &plain] {
        write(worker, "left", "50\n").await;
        write(worker, "right", "50\n").await;
    }
    let early = sh("$dos restore scanned/w --copy --to out").await;
    let _ = early.exits_with(4, &["no recovery line"]);
    let _ = sh("$dos backup create early; $dos backup verify early --restore")
        .await
        .done();

    phase("the cluster gets one half of a transfer");
    for worker in [&scanned, &plain] {
        worker.checkpoint().await.unwrap();
        std::fs::write(worker.files().path().join("right"), "80\n").unwrap();
        write(worker, "left", "20\n").await;
    }
    assert_eq!(coins("restore plain/w --copy").await, "20 50\n");
    assert_eq!(coins("restore scanned/w --copy").await, "50 50\n");
    let _ = sh("$dos backup create full").await.done();
    assert_eq!(coins("backup restore full scanned/w").await, "50 50\n");

    phase("after a takeover, only the records show that the directory was scanned");
    let _ = sh("$dos worker takeover scanned/w --yes").await.done();
    assert_eq!(coins("restore scanned/w --copy").await, "50 50\n");
    assert_eq!(coins("restore scanned/w").await, "50 50\n");
    cluster.finish().await;
}
