//! Workers' files from a backup, without a cluster.

use std::net::TcpListener;

use dos_cluster_tests::{TestCluster, cli, phase};

use crate::{append, legacy_restore, worker};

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
    let _ = run("backup create good").await.done();

    phase("every worker is restored, and none is fenced");
    let verified = run("backup verify good --restore -o json").await.done();
    assert_eq!(verified.stderr, "");
    assert_eq!(verified.json()["workers"].as_array().unwrap().len(), 3);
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
    for port in ports {
        port.set_nonblocking(true).unwrap();
        assert!(port.accept().is_err(), "{port:?} was contacted");
    }
    assert_eq!(std::fs::read_dir(dir.join("scratch")).unwrap().count(), 0);
    cluster.finish().await;
}
