//! No command discards a confirmed checkpoint unasked: not when it names an old checkpoint, not when
//! it is late or repeated, and not after a removal.

use dos_cluster::client::{Job, JobError};
use dos_cluster_tests::{CliOutput, TestCluster, phase};

use crate::shell::pipeline;

/// `make ID WORKER...` appends the id to each worker's journal, and makes that checkpoint. `all`
/// restores the job, and prints each worker's journal.
const SHELL: &str = r#"
set -e
make() { id=$1; shift; for w; do
    e=$($dos worker open j/$w); echo $id | $dos journal append j/$w/log --epoch $e; $dos checkpoint commit j/$w $id --epoch $e
done >/dev/null; }
all() { rm -rf out; $dos restore --job j --all --to out "$@" >/dev/null; for w in $(ls out); do echo -n "$w=$(xargs <out/$w/log);"; done; }
"#;

async fn sh(cluster: &TestCluster, script: &str) -> CliOutput {
    let dir = cluster.dir().display();
    pipeline(cluster, &format!("{SHELL}cd '{dir}'; {script}")).await
}

/// The output of a script that must succeed without a warning.
async fn exact(cluster: &TestCluster, script: &str) -> String {
    let output = sh(cluster, script).await.done();
    assert!(!output.stderr.contains("warning"), "{output:?}");
    output.stdout
}

async fn job_of(workers: &str) -> TestCluster {
    let cluster = TestCluster::start(1).await;
    let open = format!("for w in {workers}; do $dos worker open j/$w; done");
    exact(&cluster, &format!("{open}; make 1 {workers}")).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_restore_is_refused_and_other_commands_discard_only_on_request() {
    let cluster = job_of("a b").await;
    let asked = sh(&cluster, "make 2 a; $dos job rollback j --worker b").await;
    let _ = asked.exits_with(0, &["--rollback 1 --to DIR"]);

    phase("a restore may be repeated until the worker writes");
    let restore = |worker, to| format!("$dos restore j/{worker} --rollback 1 --to {to}");
    for (worker, to) in [("a", "a"), ("b", "failed"), ("b", "b")] {
        exact(&cluster, &restore(worker, to)).await;
    }
    assert_eq!(exact(&cluster, "cat a/log b/log").await, "1\n1\n");

    phase("a stalled host wakes up before, and after, the next checkpoint is complete");
    for made in ["make 1:2 b", "make 1:2 a; make 1:3 a b"] {
        exact(&cluster, made).await;
        let before = exact(&cluster, "$dos worker list j").await;
        let late = sh(&cluster, &restore("b", "late")).await;
        let _ = late.exits_with(4, &["is over", "job rollback j --worker b"]);
        assert_eq!(exact(&cluster, "$dos worker list j").await, before);
    }
    assert_eq!(exact(&cluster, "all").await, "a=1 1:2 1:3;b=1 1:2 1:3;");
    let _ = sh(&cluster, &restore("b", "late"))
        .await
        .exits_with(4, &["last rollback is number 2"]);

    phase("commands that are told to go back name what that discards, and need --yes");
    exact(&cluster, "$dos job set j --independent").await;
    let mut epoch = 2;
    for command in [
        "$dos restore j/b --at 1:2 --to alone",
        "$dos worker takeover j/a --at 1:2",
        "$dos job rollback j --at 1:2",
        "all --at 1:2",
    ] {
        epoch += 10;
        exact(&cluster, &format!("make {epoch}:3 a b")).await;
        let discarded = format!("the confirmed checkpoints after 1:2, up to {epoch}:3");
        let before = exact(&cluster, "$dos worker list j").await;
        let _ = sh(&cluster, command)
            .await
            .exits_with(4, &[&discarded, "--copy", "--yes"]);
        assert_eq!(exact(&cluster, "$dos worker list j").await, before);

        let _ = sh(&cluster, &format!("{command} --yes")).await.done();
        let line = exact(&cluster, "$dos checkpoint line j -o json | jq -r .line").await;
        assert_eq!(line, "1:2\n");
    }

    phase("a terminal is asked");
    exact(&cluster, "make 60:3 a b").await;
    for (typed, code) in [("y", 4), ("j", 0)] {
        let asked =
            format!("echo {typed} | script -qec \"$dos job rollback j --at 1:2\" /dev/null >&2");
        let _ = sh(&cluster, &asked)
            .await
            .exits_with(code, &["up to 60:3, for good? Type j"]);
    }

    phase("a discarded id stays discarded");
    for again in ["$dos checkpoint await j 60:3", "make 60:3 b"] {
        let _ = sh(&cluster, again).await.exits_with(4, &["discarded"]);
    }
    let deleted = sh(&cluster, "$dos worker rm j/b --now --yes").await;
    let _ = deleted.exits_with(0, &["warning: the recovery line 1:2 includes j/b"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_job_keeps_its_line_and_then_goes_on_as_any_other() {
    let cluster = job_of("a b c").await;
    let shrunk = "$dos job bookmark j three; $dos worker rm j/c --yes; make 2 a b";
    exact(&cluster, &format!("{shrunk}; $dos job rm j --yes")).await;
    assert_eq!(exact(&cluster, "all").await, "a=1 2;b=1 2;");

    phase("the next restore has the checkpoints that were confirmed since");
    assert_eq!(
        exact(&cluster, "make 1:3 a b; all").await,
        "a=1 2 1:3;b=1 2 1:3;"
    );

    phase("a worker that outlives the removal completes nothing alone");
    exact(
        &cluster,
        "$dos job rm j --yes; $dos worker open j/a --revive; make 2:4 a",
    )
    .await;
    let waited = sh(&cluster, "$dos checkpoint await j 2:4 --timeout 4s").await;
    let _ = waited.exits_with(8, &["these workers lack it: b"]);
    assert_eq!(exact(&cluster, "all").await, "a=1 2 1:3;b=1 2 1:3;");

    phase("a savepoint has its own workers");
    exact(&cluster, "$dos job bookmark j two").await;
    let other = sh(&cluster, "$dos restore j/c --copy --at two --to c").await;
    let _ = other.exits_with(4, &["does not include j/c"]);
    exact(&cluster, "$dos job bookmark j --rm two").await;
    let saved = sh(&cluster, "$dos job rm j --yes >&2; all --at three --yes").await;
    assert_eq!(saved.exits_with(0, &["up to 1:3"]).stdout, "a=1;b=1;c=1;");

    phase("a new job of the same name has another line");
    exact(&cluster, "make 9:2 a b c; $dos job rm j --yes; make 1 d").await;
    let copied = exact(
        &cluster,
        "$dos restore j/a --copy --at line --to old >&2; xargs <old/log",
    )
    .await;
    assert_eq!(copied, "1 9:2\n");
    for returns in [
        "$dos restore j/a --at line --to back",
        "$dos worker open j/a",
    ] {
        let _ = sh(&cluster, returns)
            .await
            .exits_with(4, &["belongs to a removed job"]);
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_restart_is_a_rollback_even_after_another_job_was_deleted() {
    let cluster = TestCluster::start(1).await;
    let names = || ["a", "b"].map(|it| it.parse().unwrap());
    let resume = async |worker: &str, directory: &str| {
        let job = Job::new(&cluster.client(), "j".parse().unwrap(), names());
        let directory = cluster.dir().join(directory);
        let resumed = job.resume(worker.parse().unwrap(), &directory).await;
        resumed.map(|it| (job, it))
    };
    let ((job, a), (_, b)) = (
        resume("a", "a").await.unwrap(),
        resume("b", "b").await.unwrap(),
    );
    a.checkpoint().await.unwrap();
    b.checkpoint().await.unwrap();

    phase("the deletion raises the epochs that the cluster gives out");
    let other = "$dos worker open other/w; for n in 1 2 3 4; do $dos worker takeover other/w; done";
    exact(&cluster, &format!("{other}; $dos job rm other --now --yes")).await;
    let awaited = a.checkpoint().await.unwrap();
    let _second = resume("b", "second").await.unwrap();
    let _third = resume("b", "third").await.unwrap();
    assert!(matches!(
        job.wait(awaited).await,
        Err(JobError::RolledBack(_))
    ));
    assert!(matches!(a.check().await, Err(JobError::RolledBack(_))));
    assert!(matches!(b.check().await, Err(JobError::Client(_))));

    phase("a worker with a successor must not resume, and nor must one of a removed job");
    let _successor = resume("a", "successor").await.unwrap();
    assert!(matches!(a.check().await, Err(JobError::Client(_))));
    exact(&cluster, "$dos job rm j --yes").await;
    let refused = resume("a", "last").await.unwrap_err().to_string();
    assert!(
        refused.contains("job rollback j` brings it back"),
        "{refused}"
    );
    cluster.finish().await;
}
