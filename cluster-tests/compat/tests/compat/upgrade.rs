//! Nodes, commands and workers of the last release beside those of this build. `make upgrade-test` runs this with that release's program.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use dos_cluster::{
    client::{Client, Floor, FoldOptions, JournaledDir, JournaledDirOptions},
    domain::{CheckpointId, WorkerRef},
    internals::ClusterVersion,
};
use dos_cluster_tests::{
    CliOutput, ClusterOptions, Load, LoadOptions, TestCluster, assert_pattern, cli,
    cluster::SETTLE_WITHIN, eventually, mounts, needs, phase, raw, wait::check,
};

/// What the leader logs when new commands may be written.
const RAISED: &str = "all members know this version of the cluster";

pub(crate) fn released() -> PathBuf {
    std::env::var_os("RELEASED_PROGRAM").unwrap().into()
}

/// Stops a node in order and starts another build on its directory.
async fn replace(cluster: &mut TestCluster, place: usize, program: &PathBuf) {
    cluster.nodes[place].terminate().await;
    cluster.nodes[place].program.clone_from(program);
    cluster.nodes[place].start();
    cluster.ready().await;
}

async fn assert_release_refuses(cluster: &mut TestCluster, place: usize) {
    phase("an old program does not start on this data any more");
    cluster.nodes[place].terminate().await;
    cluster.nodes[place].program = released();
    let refused = cluster.nodes[place].fails_to_start().await;
    let newest = format!("format version {}", ClusterVersion::NEWEST);
    assert!(refused.stderr.contains(&newest), "{refused:?}");
    cluster.nodes[place].program = cli::binary().into();
    cluster.nodes[place].start();
    cluster.ready().await;
}

/// Whether the cluster has the newest version. The release may have raised it to its own before.
pub(crate) fn is_raised(cluster: &TestCluster) -> bool {
    let newest = format!("version={}", ClusterVersion::NEWEST);
    let mut nodes = cluster.nodes.iter();
    nodes.any(|node| node.line_since(0, &[RAISED, &newest]).is_some())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn a_cluster_is_upgraded_node_by_node_under_load_and_goes_back_only_within_its_cluster_version()
 {
    let old = released();
    let options = ClusterOptions {
        program: Some(old.clone()),
        ..ClusterOptions::that_purges_soon(3)
    };
    let mut cluster = TestCluster::start_with(options).await;
    let new = cli::binary().to_owned();
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;

    phase("a new node leads two old ones");
    let first = cluster.leader().await;
    replace(&mut cluster, first, &new).await;
    let name = format!("n{}", cluster.status(first).await.unwrap().node_id);
    let _ = cluster.cli(&["leader", "transfer", &name]).await.done();
    assert_eq!(cluster.leader().await, first);
    load.advance(8 << 20).await;

    phase("an old node leads, and one of them comes back after a crash");
    let second = cluster.follower().await;
    let name = format!("n{}", cluster.status(second).await.unwrap().node_id);
    let _ = cluster.cli(&["leader", "transfer", &name]).await.done();
    cluster.nodes[first].kill9();
    load.advance(8 << 20).await;
    cluster.nodes[first].start();
    cluster.ready().await;

    phase("the others follow");
    for place in (0..3).filter(|place| *place != first) {
        assert!(!is_raised(&cluster));
        replace(&mut cluster, place, &new).await;
        load.advance(1 << 20).await;
    }
    eventually(RAISED, SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    load.advance(8 << 20).await;

    let back = cluster.follower().await;
    assert_release_refuses(&mut cluster, back).await;

    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;
    for node in &cluster.nodes {
        let read = tokio::time::timeout(
            Duration::from_secs(30),
            raw::read(node.address(), &journal, raw::linearizable()),
        );
        let bytes = read.await.unwrap().unwrap();
        assert_eq!(bytes.len() as u64, total);
        assert_pattern(seed, 0, &bytes);
    }
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn jobs_and_mirrors_of_both_programs_go_on_at_each_step_of_an_upgrade() {
    if !mounts::are_allowed() {
        return;
    }
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(3)
    };
    let mut cluster = TestCluster::start_with(options).await;
    // Each round confirms a checkpoint of both workers, and loses the bytes after it in a rollback.
    let round = |number: usize| {
        format!(
            r#"commit() {{
                epoch=$($1 worker open count/$2)
                echo {number} | $1 journal append count/$2/state --epoch $epoch
                $1 checkpoint commit count/$2 {number}:$(({number} + 1)) --epoch $epoch
                echo lost | $1 journal append count/$2/state --epoch $epoch
            }}
            for program in $OLD $NEW; do
                echo {number} >> logs/a.log; $program mirror logs --job logs --worker web --journal '*.log' --once
            done
            commit $OLD old; commit $NEW new
            {program} job rollback count; rm -rf all; {program} restore --job count --all --to all"#,
            program = ["$OLD", "$NEW"][number % 2],
        )
    };
    let begin = "mkdir logs; $OLD worker open count/old; $OLD worker open count/new";
    sh(&cluster, begin).await;
    for place in 0..3 {
        sh(&cluster, &round(place)).await;
        replace(&mut cluster, place, &cli::binary().to_owned()).await;
    }
    eventually(RAISED, SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    for number in [3, 4] {
        sh(&cluster, &round(number)).await;
    }

    let read = "cat all/old/state all/new/state; $OLD journal read logs/web/a.log | uniq";
    assert_eq!(sh(&cluster, read).await, "0\n1\n2\n3\n4\n".repeat(3));
    cluster.finish().await;
}

/// Overwrites a file until the worker's history was folded once more; with checkpoints from `number` on, if there are any yet.
async fn overwrite_until_folded(client: &Client, directory: &Path, mut number: Option<u64>) {
    const PAGE: [u8; 16 << 10] = [7; 16 << 10];
    let worker: WorkerRef = "wordcount/w".parse().unwrap();
    let journal = worker.journal("w.journal".parse().unwrap());
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(client, &worker, directory, options);
    let dir = dir.await.unwrap();
    let mut soon = FoldOptions::default();
    soon.bytes_min = 2 << 20;
    dir.fold_when(soon);
    let folds = async || {
        let stat = client.stat(&journal, Floor::Linearizable).await.unwrap();
        stat.stat.unwrap().folded.map_or(0, |folded| folded.count)
    };
    let before = folds().await;
    while folds().await == before {
        for at in 0..16 {
            dir.write_at("pages", at * PAGE.len() as u64, &PAGE)
                .unwrap();
        }
        if let Some(number) = &mut number {
            *number += 1;
            let id = CheckpointId {
                rollback_epoch: 0,
                number: *number,
            };
            dir.checkpoint(id).await.unwrap();
        }
    }
    dir.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn a_worker_and_a_restore_of_the_release_go_on_in_a_folded_history() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let only_the_line = client.set_retention(None, Some(0), None);
    only_the_line.await.unwrap();
    let run_released = async |arguments: &[&str]| -> CliOutput {
        let mut command = cli::command_of(&released());
        command
            .env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints())
            .args(arguments);
        cli::run(command, &[]).await.done()
    };
    let [here, there] = ["here", "there"].map(|name| cluster.dir().join(name));
    overwrite_until_folded(&client, &here, None).await;

    phase("a worker of the release goes on in the directory");
    let text = cluster.dir().join("text");
    std::fs::write(&text, "one two two three three three\n".repeat(1000)).unwrap();
    let worker = ["demo-worker", "--worker", "w", "--checkpoint-lines", "100"];
    let share = ["--share", "0", "--of", "1", "--lines-per-second", "0"];
    let places = [
        "--dir",
        here.to_str().unwrap(),
        "--input",
        text.to_str().unwrap(),
    ];
    let _ = run_released(&[&worker[..], &share, &places].concat()).await;

    phase("the release restores it, and this build goes on there");
    let restore = ["restore", "--job", "wordcount", "--worker", "w", "--to"];
    let _ = run_released(&[&restore[..], &[there.to_str().unwrap()]].concat()).await;
    let same = |file: &str| {
        let [here, there] = [&here, &there].map(|dir| std::fs::read(dir.join(file)).unwrap());
        assert!(here == there && !here.is_empty(), "{file} differs");
    };
    ["pages", "words", "counts", "position"]
        .iter()
        .for_each(|file| same(file));
    overwrite_until_folded(&client, &there, Some(1000)).await;
    cluster.finish().await;
}

/// Runs a script with `$OLD` and `$NEW` for the two programs, and `$DB` for the flags that name the worker; returns what it prints.
fn sh(cluster: &TestCluster, script: &str) -> impl Future<Output = String> + use<> {
    let mut command = cli::command_of("unshare".as_ref());
    command
        .args(["-m", "sh", "-ec", script])
        .current_dir(cluster.dir())
        .env("OLD", released())
        .env("NEW", cli::binary())
        .env("DB", "--job shop --worker db")
        .env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints());
    async {
        cli::run_within(Duration::from_secs(180), command, &[])
            .await
            .done()
            .stdout
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn the_data_the_backups_and_the_hosts_of_run_go_on_after_an_upgrade() {
    if !mounts::are_allowed() || !needs::has_fuse() {
        return;
    }
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(1)
    };
    let mut cluster = TestCluster::start_with(options).await;
    // The host asks for a fold every 200 KiB.
    let until_folded = |mib| {
        format!(
            r#"folds() {{ $NEW journal stat shop/db/dos-run.store -o json | jq .cuts; }}; before=$(folds)
        while [ $(folds) = $before ]; do dd if=/dev/urandom of=a/scratch bs=1M count={mib} conv=fsync,notrunc status=none; done"#
        )
    };
    let old_run =
        |script: String| format!("$OLD run $DB --dir a --fold-from 200KiB -- sh -ec '{script}'");
    sh(
        &cluster,
        &old_run(format!("echo water > a/orders; sync a; sleep 1; date -u +%FT%TZ > first; sleep 1; echo tea > a/orders; {}", until_folded(1))),
    )
    .await;
    sh(&cluster, "$OLD backup create backup").await;

    phase("the servers are upgraded, and the host is not");
    replace(&mut cluster, 0, &cli::binary().to_owned()).await;
    let newest = format!("version={}", ClusterVersion::NEWEST);
    cluster.nodes[0]
        .logs(&[RAISED, &newest], SETTLE_WITHIN)
        .await;
    let flags = "sleep 1; date -u +%FT%TZ > before; sleep 1; echo coffee > a/orders";
    sh(
        &cluster,
        &old_run(format!("sync a; {flags}; {}", until_folded(4))),
    )
    .await;
    let journal = "shop/db/dos-run.store".parse().unwrap();
    let stat = cluster
        .client()
        .stat(&journal, Floor::Linearizable)
        .await
        .unwrap()
        .stat
        .unwrap();
    let own_from = stat.folded.unwrap().own_from;
    assert!(own_from < 50 << 20, "the servers fold at a host's request");

    phase("both programs read it all");
    let read = "$OLD run $DB --dir b -- cat b/orders; $NEW run $DB --dir a -- cat a/orders
        $NEW backup restore backup $DB --to saved >&2; cat saved/orders
        $NEW worker rewind shop/db --at $(cat before) --yes >&2; $OLD run $DB --dir b -- cat b/orders";
    assert_eq!(sh(&cluster, read).await, "coffee\ncoffee\ntea\ntea\n");

    phase("the release's history is there, and its rewinds can be undone by their time");
    let back = "undo=$($OLD worker rewind shop/db --at $(cat first) --yes -o json | jq -r .undo); $NEW run $DB --dir a -- cat a/orders
            $OLD ${undo#dos-cluster} --yes >&2; $NEW run $DB --dir a -- cat a/orders";
    assert_eq!(sh(&cluster, back).await, "water\ntea\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn each_program_reads_the_extended_attributes_of_the_other() {
    if !mounts::are_allowed() || !needs::has_fuse() {
        return;
    }
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(1)
    };
    let mut cluster = TestCluster::start_with(options).await;
    let write = "$OLD run $DB --dir a -- sh -ec 'touch a/f; setfattr -n user.old -v tea a/f'
        $NEW run $DB --dir a -- setfattr -n user.new -v pot a/f";
    sh(&cluster, write).await;

    replace(&mut cluster, 0, &cli::binary().to_owned()).await;
    let read = "$NEW run $DB --dir b -- getfattr --only-values -n user.old b/f
        $OLD run $DB --dir c -- getfattr --only-values -n user.new c/f";
    assert_eq!(sh(&cluster, read).await, "teapot");

    phase("each program succeeds a lost primary of the other, without consent");
    eventually(RAISED, SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    let succeed = "succeed() {
            $1 run $DB --dir $3 -- sh -c 'touch up; exec sleep 100' >&2 &
            until [ -e up ]; do kill -0 $!; sleep 0.05; done; kill -9 $!; rm up
            $2 run $DB --dir b -- echo started
        }
        succeed $OLD $NEW c; succeed $NEW $OLD d";
    assert_eq!(sh(&cluster, succeed).await, "started\nstarted\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn a_volume_is_upgraded_under_load_and_its_base_is_shared_without_a_copy() {
    if !mounts::are_allowed() || !needs::has_fuse() {
        return;
    }
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(3)
    };
    let mut cluster = TestCluster::start_with(options).await;
    let new = cli::binary().to_owned();
    let churn = "dd if=/dev/urandom of=a/db bs=1M count=2 conv=fsync,notrunc status=none";
    let fold = format!(
        "$OLD run $DB --dir a -- sh -ec 'folds() {{ $NEW journal stat shop/db/dos-run.store -o json | jq .cuts; }}
        before=$(folds); while [ $(folds) = $before ]; do {churn}; done'"
    );
    let import = "head -c 36M /dev/urandom > cold; $OLD run $DB --dir a -- cp cold a; $OLD worker bookmark shop/db first";
    sh(&cluster, &format!("{import}; {fold}")).await;

    phase("a new leader folds for two old members");
    replace(&mut cluster, 0, &new).await;
    let name = format!("n{}", cluster.status(0).await.unwrap().node_id);
    sh(&cluster, &format!("$NEW leader transfer {name}; {fold}")).await;

    phase("the others follow while the program writes");
    let writes = format!(
        "$OLD run $DB --dir a -- sh -ec 'until [ -e upgraded ]; do {churn}; sleep 0.5; done'"
    );
    let writer = tokio::spawn(sh(&cluster, &writes));
    for place in [1, 2] {
        replace(&mut cluster, place, &new).await;
    }
    eventually(RAISED, SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    sh(&cluster, "touch upgraded").await;
    writer.await.unwrap();

    phase(
        "rewinds to an old base and to old records copy neither, and the release reads the result",
    );
    let rewinds = format!(
        "{fold}; $OLD restore $DB --copy --to folded >&2; cmp cold folded/cold
        kept() {{ $NEW worker show shop/db -o json | jq .bytes; }}; before=$(kept); $OLD worker bookmark shop/db last >&2
        for at in first last; do $OLD worker rewind shop/db --at $at --yes >&2; $OLD run $DB --dir b -- cmp cold b/cold; done
        $OLD run $DB --dir b -- cmp folded/db b/db; echo $(($(kept) - before))"
    );
    let added: i64 = sh(&cluster, &rewinds).await.trim().parse().unwrap();
    assert!(added < 8 << 20, "{added}");
    cluster.finish().await;
}

/// Waits until the archive has all that is committed now, without a gap.
pub(crate) async fn is_archived(cluster: &TestCluster) {
    let leader = cluster.leader().await;
    let applied = cluster.status(leader).await.unwrap().applied_index;
    eventually("the archive catches up", SETTLE_WITHIN, async || {
        let uploads = cluster
            .status(leader)
            .await?
            .archive
            .and_then(|it| it.uploads)
            .unwrap_or_default();
        assert_eq!(uploads.gap_workers, 0, "{uploads:?}");
        check(
            uploads.applied_index >= applied && uploads.behind_workers == 0,
            || format!("{uploads:?}"),
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the release, which `make upgrade-test` builds"]
async fn an_archive_of_the_release_opens_and_goes_on() {
    if !mounts::are_allowed() || !needs::has_fuse() {
        return;
    }
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(1)
    };
    let mut cluster = TestCluster::start_with(options).await;
    sh(&cluster, "mkdir archive; $OLD backup keygen key").await;
    let dir = cluster.dir().display().to_string();
    cluster.nodes[0].add_flags(&[
        &format!("--archive={dir}/archive"),
        &format!("--archive-key-file={dir}/key"),
        "--archive-every=500ms",
    ]);
    replace(&mut cluster, 0, &released()).await;
    let history = "$OLD run $DB --dir a -- sh -c 'echo water >a/orders'; $OLD worker bookmark shop/db first
        $OLD worker rewind shop/db --at first --yes; $OLD run $DB --dir a -- sh -c 'echo tea >a/orders'
        sleep 1; date -u +%FT%TZ >before";
    sh(&cluster, history).await;
    is_archived(&cluster).await;

    phase("this build continues the release's chain, and both programs read it");
    replace(&mut cluster, 0, &cli::binary().to_owned()).await;
    sh(
        &cluster,
        "$NEW run $DB --dir a -- sh -c 'echo coffee >a/orders'",
    )
    .await;
    is_archived(&cluster).await;
    let read = "$NEW backup prune archive --key-file key --keep-daily 1 >&2
        for program in $OLD $NEW; do
            $program backup list archive --key-file key -o json | jq '[.chains[].periods[]] | length'
            for at in first $(cat before) latest; do
                rm -rf copy; $program backup restore archive $DB --key-file key --at $at --to copy 2>&1 >/dev/null; cat copy/orders
            done
        done";
    assert_eq!(
        sh(&cluster, read).await,
        "1\nwater\ntea\ncoffee\n".repeat(2)
    );

    phase("a new base shares the release's");
    eventually(RAISED, SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    sh(
        &cluster,
        "$NEW worker bookmark shop/db last; $NEW worker rewind shop/db --at last --yes",
    )
    .await;
    is_archived(&cluster).await;
    let prune = "$OLD backup prune archive --key-file key --keep-last 1 --keep-within 0s";
    sh(&cluster, prune).await;
    let prune = "$NEW backup prune archive --key-file key --keep-last 1 --keep-within 0s >&2
        for at in first latest; do
            rm -rf copy; $NEW backup restore archive $DB --key-file key --at $at --path orders --to copy >&2; cat copy/orders
        done";
    assert_eq!(sh(&cluster, prune).await, "water\ncoffee\n");
    cluster.finish().await;
}
