//! Workers' files from a backup, without a cluster.

use std::{net::TcpListener, path::Path};

use dos_cluster_tests::{TestCluster, cli, pattern, phase};

use crate::{append, legacy_restore, worker};

const BULK_BYTES: usize = 8 << 20;

/// Adds a peer of `wallaroo/worker2`. Its ops journal is too long to share all its blocks with that worker's.
async fn add_legacy_peer(cluster: &TestCluster) {
    let prefix = legacy_restore::P.replace("worker2", "worker3");
    let write = |suffix: &str, data: &[u8]| {
        legacy_restore::write_to(&format!("/tmp/{prefix}.{suffix}"), 0, data)
    };
    let ops = [
        write("local-topology", &vec![1; 64 << 10]),
        write("workers", b"initializer\nworker2\nworker3\n"),
        write("tcp-control", b"10.0.0.3\n3131\n"),
        write("tcp-data", b"10.0.0.3\n3132\n"),
        write("connection-addresses", b"connections"),
        write("checkpoint_ids", &legacy_restore::ids(1)),
    ];
    let journal = |suffix: &str| format!("wallaroo/worker3/{prefix}.{suffix}");
    legacy_restore::append(cluster, &journal("journal"), "ops", &ops.concat()).await;
    let events = legacy_restore::events(1);
    legacy_restore::append(cluster, &journal("evlog.journal"), "raw", &events).await;
}

/// The backup `good` in `dir` has a small worker, and one that takes most of its bytes.
async fn only_the_wanted_worker_is_read(dir: &Path) {
    let restore = async |worker: &str| {
        let script = format!(
            "$0 backup restore good {worker} --to one --scratch scratch >&2; rm -r one
            sed -n 's/[rw]char: //p' /proc/$$/io"
        );
        let mut command = cli::command_of("sh".as_ref());
        command.args(["-ec", &script]).arg(cli::binary());
        command.current_dir(dir);
        cli::run(command, &[]).await
    };
    let _ = restore("shell/bulk").await.done();

    // Every byte of a chunk has a checksum, even if its file is not read whole.
    let middle = pattern(1, BULK_BYTES as u64 / 2, 16);
    for file in std::fs::read_dir(dir.join("good/image")).unwrap() {
        let path = file.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(middle.len()).position(|it| *it == middle[..]) {
            super::flip_the_byte(&path, at as u64);
        }
    }
    let _ = restore("shell/bulk")
        .await
        .exits_with(6, &["the backup good is corrupt"]);
    assert!(!dir.join("one").exists());

    // A legacy worker's restore reads its peers' journals too.
    for worker in ["shell/w", "wallaroo/worker2"] {
        let counts = restore(worker).await.done().stdout;
        let is_little = |bytes: &str| bytes.parse::<usize>().unwrap() < BULK_BYTES / 4;
        assert!(counts.lines().all(is_little), "read and written: {counts}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_gives_the_files_of_each_kind_of_worker_and_contacts_nobody() {
    let mut cluster = TestCluster::start(1).await;
    let (dir, endpoints) = (cluster.dir().to_owned(), cluster.endpoints());
    std::fs::create_dir_all(dir.join("scratch/dos-cluster-scratch-killed/node")).unwrap();
    let run = async |words: &str| {
        let mut command = cli::command();
        command
            .args(["--endpoints", &endpoints])
            .args(words.split(' '));
        command.current_dir(&dir).env("TMPDIR", "scratch");
        cli::run(command, &[]).await
    };
    let mut lively = worker::spawn(&endpoints, "job/lively", &dir.join("home"));
    lively.acked_at_least(5).await;
    let acked = lively.acked();
    append(&cluster, "shell/w/log", b"one").await;
    let _ = run("checkpoint commit shell/w 1 --epoch 1").await.done();
    append(&cluster, "shell/w/log", b"two").await;
    let old = format!("wallaroo/worker2/{}", legacy_restore::P);
    let ids = legacy_restore::write(0, "checkpoint_ids", &legacy_restore::ids(1));
    for (name, kind, bytes) in [
        ("journal", "ops", [legacy_restore::started(), ids].concat()),
        ("evlog.journal", "raw", legacy_restore::events(1)),
    ] {
        legacy_restore::append(&cluster, &format!("{old}.{name}"), kind, &bytes).await;
    }
    append(&cluster, "shell/bulk/log", &pattern(1, 0, BULK_BYTES)).await;
    add_legacy_peer(&cluster).await;
    let _ = run("backup create good").await.done();

    phase("every worker is restored, and none is fenced");
    let verified = run("backup verify good --restore -o json").await.done();
    assert_eq!(verified.stderr, "");
    assert_eq!(verified.json()["workers"].as_array().unwrap().len(), 5);
    lively.acked_at_least(lively.acked().number + 2).await;
    lively.kill9();

    phase("a worker that cannot be restored fails the check");
    let outside = legacy_restore::write_to("../outside", 0, b"x");
    legacy_restore::append(&cluster, "job/broken/ops", "ops", &outside).await;
    let _ = run("backup create bad").await.done();
    let _ = run("backup verify bad --restore")
        .await
        .exits_with(6, &["1 worker", "job/broken"]);

    phase("without the cluster");
    cluster.nodes[0].terminate().await;
    let addresses = &cluster.nodes[0].addresses;
    let ports = [&addresses.client, &addresses.peer].map(|at| TcpListener::bind(at).unwrap());
    let restore = async |words: &str| run(&format!("backup restore good --job {words}")).await;
    let _ = restore("job --worker lively --to lively").await.done();
    worker::assert_files(&dir.join("lively"), acked.files_bytes);
    for (at, expected) in [("1", "one"), ("latest", "onetwo")] {
        let _ = restore(&format!("shell --worker w --to {at} --at {at}"))
            .await
            .done();
        assert_eq!(
            std::fs::read_to_string(dir.join(at).join("log")).unwrap(),
            expected
        );
    }
    for (words, code, said) in [
        ("shell --worker w --to latest", 4, "not empty"),
        ("shell --worker w --to x --at 7", 4, "it has 0:1 only"),
        ("shell --worker v --to x", 4, "shell/v"),
        ("shell --to x", 2, "--worker"),
        ("shell --worker w --data-dir x", 2, "--data-dir"),
    ] {
        let _ = restore(words).await.exits_with(code, &[said]);
    }
    only_the_wanted_worker_is_read(&dir).await;
    for port in ports {
        port.set_nonblocking(true).unwrap();
        assert!(port.accept().is_err(), "{port:?} was contacted");
    }
    assert_eq!(std::fs::read_dir(dir.join("scratch")).unwrap().count(), 0);
    cluster.finish().await;
}
