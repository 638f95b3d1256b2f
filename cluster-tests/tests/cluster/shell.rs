//! Workers made of shell commands: they hold an epoch, append, make checkpoints, and follow a journal.

use std::path::Path;

use dos_cluster_tests::{
    CliOutput, TestCluster,
    cli::{self, cli_with_stdin},
    phase,
};

use crate::endpoint::Watcher;

/// Runs a pipeline in which `$dos` is the program.
pub(crate) async fn pipeline(cluster: &TestCluster, script: &str) -> CliOutput {
    let mut bash = cli::command_of(Path::new("bash"));
    bash.env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints())
        .env("dos", cli::binary())
        .args(["-o", "pipefail", "-c", script]);
    cli::run(bash, &[]).await
}

async fn append(cluster: &TestCluster, journal: &str, line: &str) {
    let words = ["journal", "append", journal];
    let output = cli_with_stdin(&cluster.endpoints(), &words, line.as_bytes()).await;
    let _ = output.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_was_taken_over_neither_appends_nor_makes_checkpoints() {
    let cluster = TestCluster::start(1).await;
    let opened = cluster.cli(&["worker", "open", "job/w"]).await.done();
    assert_eq!(opened.stdout, "1\n");
    assert!(opened.stderr.contains("worker job/w is new"), "{opened:?}");
    append(&cluster, "job/w/a", "12345").await;
    append(&cluster, "job/w/b", "123").await;

    phase("a checkpoint covers all journals up to their ends, but for those that are named");
    let commit = ["checkpoint", "commit", "job/w"];
    let first = [&commit[..], &["1", "--epoch", "1"]].concat();
    for _ in 0..2 {
        let committed = cluster.cli(&first).await.done();
        assert_eq!(
            committed.stdout,
            "worker job/w has checkpoint 0:1: a=5 b=3\n"
        );
    }
    let second = [&commit[..], &["2", "a=4", "--epoch", "1"]].concat();
    let committed = cluster.cli(&second).await.done();
    assert_eq!(
        committed.stdout,
        "worker job/w has checkpoint 0:2: a=4 b=3\n"
    );

    phase("what cannot be covered is refused, with the cause");
    for (arguments, code, words) in [
        (
            &["3", "a=6"][..],
            4,
            "journal job/w/a up to offset 6, but the journal ends at offset 5",
        ),
        (&["3", "c=1"], 4, "journal job/w/c is not known"),
        (
            &["1", "a=1"],
            4,
            "checkpoint 0:1 of worker job/w is not newer than its last, 0:2",
        ),
        (&["3", "a=1", "a=2"], 2, "journal a is given twice"),
        (&["3", "a"], 2, "expected JOURNAL=OFFSET"),
    ] {
        let arguments = [&commit[..], arguments, &["--epoch", "1"]].concat();
        let _ = cluster.cli(&arguments).await.exits_with(code, &[words]);
    }

    phase("once another incarnation has taken over, the first one is refused");
    let _ = cluster.cli(&["worker", "takeover", "job/w"]).await.done();
    let third = [&commit[..], &["3", "--epoch", "1"]].concat();
    let append = ["journal", "append", "job/w/a", "--epoch", "1"];
    for words in [&third[..], &append] {
        let output = cluster.cli(words).await;
        let _ = output.exits_with(
            4,
            &["worker job/w is fenced: this instance has epoch 1, but epoch 2"],
        );
    }
    cluster.finish().await;
}

async fn dos(cluster: &TestCluster, words: &str) -> CliOutput {
    cluster.cli(&words.split(' ').collect::<Vec<_>>()).await
}

/// A cluster in which `job/w1` and `job/w2` each have checkpoint 1, which covers the journal `old`.
async fn job_of_two() -> TestCluster {
    let cluster = TestCluster::start(1).await;
    for worker in ["job/w1", "job/w2"] {
        append(&cluster, &format!("{worker}/old"), "one").await;
        let commit = format!("checkpoint commit {worker} 1 --epoch 1");
        let _ = dos(&cluster, &commit).await.done();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_with_prune_keeps_the_recovery_line_and_one_with_rm_warns() {
    let cluster = job_of_two().await;
    let begun = pipeline(
        &cluster,
        "printf two | $dos journal append job/w1/new --epoch 1",
    )
    .await;
    let _ = begun.done();
    let _ = dos(&cluster, "checkpoint commit job/w1 2 old=0 --epoch 1")
        .await
        .done();

    phase("the line still needs the old journal");
    let early = dos(&cluster, "journal prune job/w1/old --epoch 1").await;
    let _ = early.exits_with(4, &["checkpoint 0:1 needs it", "old=0"]);

    phase("the line has passed it");
    let _ = dos(&cluster, "checkpoint commit job/w2 2 --epoch 1")
        .await
        .done();
    let fenced = dos(&cluster, "journal prune job/w1/old --epoch 7").await;
    let _ = fenced.exits_with(4, &["is at epoch 1, not 7"]);
    let pruned = dos(&cluster, "journal prune job/w1/old --epoch 1 -o json").await;
    let wanted = serde_json::json!({ "journal": "job/w1/old", "checkpoints": ["0:1"] });
    assert_eq!(pruned.done().json(), wanted);
    let to = cluster.dir().join("restored");
    let restore = format!("restore --job job --all --to {}", to.display());
    let _ = dos(&cluster, &restore).await.done();
    assert_eq!(std::fs::read(to.join("w1/new")).unwrap(), b"two");
    assert!(!to.join("w1/old").exists());

    phase("rm needs consent, and then is not refused");
    let unasked = dos(&cluster, "journal rm job/w2/old").await;
    let _ = unasked.exits_with(4, &["nothing was changed", "--yes"]);
    let as_of_an_older_client = dos_cluster::pb::DeleteJournal {
        journal: Some(dos_cluster::internals::codec::wire::journal_to_pb(
            &"job/w2/old".parse().unwrap(),
        )),
        consent: None,
    };
    let channel = dos_cluster_tests::raw::channel(cluster.nodes[0].address());
    let mut journals = dos_cluster::pb::journals_client::JournalsClient::new(channel);
    let refused = journals.delete(as_of_an_older_client).await.unwrap_err();
    assert!(refused.message().contains("would lose"), "{refused:?}");
    let said = dos(&cluster, "journal rm job/w2/old --yes")
        .await
        .done()
        .stderr;
    assert!(
        said.contains("warning: job job loses its recovery line, checkpoint 0:2"),
        "{said}"
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_goes_back_without_the_others_only_if_they_are_independent() {
    let cluster = job_of_two().await;
    let to = cluster.dir().display();
    let alone = [
        &format!("restore job/w1 --at line --to {to}/a"),
        "worker takeover job/w1 --at line --yes",
        "worker takeover job/w2 --at 0:1",
    ];
    let before = dos(&cluster, "worker list job").await.done().stdout;
    for command in alone {
        let refused = dos(&cluster, command).await;
        let _ = refused.exits_with(4, &["job rollback job", "job set job --independent"]);
    }
    assert_eq!(dos(&cluster, "worker list job").await.done().stdout, before);
    let copy = format!("restore job/w1 --at line --copy --to {to}/b");
    let _ = dos(&cluster, &copy).await.done();

    phase("nor does a worker join with a checkpoint that the job has passed");
    let late = "checkpoint commit job/w3 0 --epoch 1";
    append(&cluster, "job/w3/old", "one").await;
    let refused = dos(&cluster, late).await;
    let _ = refused.exits_with(4, &["older than the job's recovery line 0:1"]);

    let _ = dos(&cluster, "job set job --independent").await.done();
    let shown = dos(&cluster, "job show job -o json").await.done().json();
    assert_eq!(shown["independent"], true);
    for command in alone {
        let _ = dos(&cluster, command).await.done();
    }
    let line = dos(&cluster, "checkpoint line job -o json").await.done();
    assert_eq!(line.json()["line"], "0:1");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_job_does_not_confirm_a_checkpoint_that_nobody_has_made() {
    let cluster = job_of_two().await;
    let _ = dos(&cluster, "job rm job --yes").await.done();
    let awaited = dos(&cluster, "checkpoint await job 2 --timeout 2s").await;
    let _ = awaited.exits_with(8, &["no worker that makes checkpoints"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_an_end_ends_when_nobody_reads_it_any_more() {
    let cluster = TestCluster::start(1).await;
    append(&cluster, "job/w/log", "first\n").await;
    let first = pipeline(
        &cluster,
        r#""$dos" journal read job/w/log --follow | head -n 1"#,
    );
    assert_eq!(first.await.done().stdout, "first\n");

    phase("a line that is not there yet");
    let second = r#""$dos" journal read job/w/log --follow | grep -m1 second"#;
    let (second, ()) = tokio::join!(
        pipeline(&cluster, second),
        append(&cluster, "job/w/log", "second\n")
    );
    assert_eq!(second.done().stdout, "second\n");

    phase("a watch of endpoints, none of which changes again");
    let set = ["endpoint", "set", "job/w", "control=a:1"];
    let _ = cluster.cli(&set).await.done();
    let watched = pipeline(&cluster, r#""$dos" endpoint watch --job job | head -n 1"#);
    assert_eq!(watched.await.done().stdout, "job/w 1 control=a:1\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journal_is_followed_through_outages_until_its_end_is_cut_off() {
    let mut cluster = TestCluster::start(3).await;
    let follow = [
        "journal",
        "read",
        "job/w/log",
        "--follow",
        "--unconfirmed",
        "--timeout",
        "4s",
    ];
    let leader = cluster.leader().await;
    let mut follower = Watcher::run(&cluster, leader, "followed", &follow);
    let followed = follower.stdout.clone();
    follower
        .talked(&["there is no journal job/w/log yet: waiting for it"])
        .await;
    append(&cluster, "job/w/log", "a\n").await;
    follower.wrote(&followed, "a\n").await;

    phase("its node, which leads, is lost");
    cluster.nodes[leader].kill9();
    append(&cluster, "job/w/log", "b\n").await;
    follower.wrote(&followed, "a\nb\n").await;

    phase("so are all others, for longer than a call may take");
    let later = follow.map(|it| if it == "job/w/log" { "other/w/log" } else { it });
    let mut early = Watcher::run(&cluster, (leader + 1) % 3, "early", &later);
    early.talked(&["there is no journal"]).await;
    cluster.kill9_all();
    follower.talked(&["waiting for the cluster"]).await;
    early.talked(&["waiting for the cluster"]).await;
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.ready().await;
    let commit = ["checkpoint", "commit", "job/w", "1", "--epoch", "1"];
    let _ = cluster.cli(&commit).await.done();
    append(&cluster, "job/w/log", "c\n").await;
    follower.wrote(&followed, "a\nb\nc\n").await;
    append(&cluster, "other/w/log", "first\n").await;
    early.wrote(&early.stdout.clone(), "first\n").await;
    drop(early);

    phase("a takeover that cuts nothing off, and one that does");
    let _ = cluster.cli(&["worker", "takeover", "job/w"]).await.done();
    append(&cluster, "job/w/log", "d\n").await;
    follower.wrote(&followed, "a\nb\nc\nd\n").await;
    let back = ["worker", "takeover", "job/w", "--at", "line"];
    let _ = cluster.cli(&back).await.done();
    let (code, said) = follower.ended().await;
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("journal job/w/log was shortened"), "{said}");
    cluster.finish().await;
}
