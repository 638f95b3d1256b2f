//! Jobs whose workers make checkpoints: their rollbacks, and their way back from the archive.

use dos_cluster::client::{Floor, FoldOptions, JournaledDir, JournaledDirOptions};
use dos_cluster_tests::{
    ClusterOptions, TestCluster, eventually, pattern, phase,
    s3::{Fault, S3},
    wait::check,
};

use super::{
    archive::{caught_up, restore_cluster, start},
    site::{Host, WITHIN, is_possible},
};

/// `make ID WORKER...` appends the id to each worker's journal, and makes that checkpoint. `all`
/// restores the job, and prints the last line of each worker.
const SHELL: &str = r#"
make() { id=$1; shift; for w; do
    e=$($BIN worker open j/$w); echo $id | $BIN journal append j/$w/log --epoch $e; $BIN checkpoint commit j/$w $id --epoch $e
done >/dev/null; }
all() { rm -rf out; $BIN restore --job j --all --to out "$@" >/dev/null; echo $(tail -qn1 out/*/log); }
"#;

pub(super) async fn sh(host: &Host, script: &str) -> String {
    host.sh(&format!("{SHELL}{script}")).await.trim().into()
}

pub(super) async fn site() -> Option<(TestCluster, Host)> {
    if !is_possible() {
        return None;
    }
    let cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    host.sh("$BIN worker open j/a; $BIN worker open j/b").await;
    Some((cluster, host))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_rolled_back_as_a_whole_and_no_discarded_checkpoint_is_confirmed() {
    let Some((cluster, host)) = site().await else {
        return;
    };
    phase("a crash before the first complete checkpoint");
    host.fails(&format!("{SHELL}make 1 a; all"), 4, &["--allow-empty"])
        .await;
    assert_eq!(sh(&host, "all --allow-empty").await, "");

    phase("a crash while the job grows, and one while it shrinks");
    assert_eq!(
        sh(&host, "make 1:1 a b; make 1:2 c a; all").await,
        "1:1 1:1"
    );
    assert_eq!(
        sh(
            &host,
            "make 2:2 c b a; $BIN worker rm j/c --yes >&2; all; cat out/c/log"
        )
        .await,
        "2:2 2:2 2:2\n2:2"
    );
    host.sh("$BIN checkpoint await j 1:1").await;
    host.fails("$BIN checkpoint await j 1:2", 4, &["discarded"])
        .await;

    phase("the hosts ask at once");
    let asked = "make 3:3 a; for w in a b c; do { $BIN job rollback j --worker $w -o json | jq -c '[.checkpoint, .rollback_epoch]'
        $BIN restore j/$w --at line --to $w.new 2>&1 >/dev/null; } & done; wait";
    assert_eq!(sh(&host, asked).await, [r#"["2:2",4]"#; 3].join("\n"));

    phase("a worker that has written again cannot go back alone");
    let alone = format!("{SHELL}make 4:3 a; $BIN worker takeover j/a --at line");
    host.fails(&alone, 4, &["would mix two runs"]).await;

    phase("a job that is removed while it is rescaled comes back at its line");
    sh(&host, "make 4:4 a b c; $BIN worker rm j/c --yes; make 4:5 a b; $BIN worker rm j/b --yes; make 4:6 d").await;
    host.fails(
        &format!("{SHELL}all --dry-run"),
        0,
        &["joined after the checkpoint: d"],
    )
    .await;
    assert_eq!(
        sh(
            &host,
            "($BIN job rm j --yes; $BIN worker open j/d --revive; $BIN job rm j --yes) >&2; all"
        )
        .await,
        "4:5 4:5"
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_follows_truncations_compactions_and_removals_and_heals() {
    let Some((mut cluster, host)) = site().await else {
        return;
    };
    cluster.allow("so its bytes are uploaded again");
    sh(&host, "make 1 a b; $BIN job bookmark j saved; $BIN job set j --keep-checkpoints 0 --yes; make 2 a b; make 333 a
        head -c 5M /dev/urandom | $BIN journal append other/w/large; echo kept | $BIN journal append other/w/small
        $BIN worker open gone/w; $BIN worker open scratch/w; $BIN job set scratch --archive run-only").await;
    let (client, name) = (cluster.client(), "files/w".parse().unwrap());
    let files = cluster.dir().join("files");
    let dir = JournaledDir::open(&client, &name, &files, JournaledDirOptions::default())
        .await
        .unwrap();
    dir.write_at("stays", 0, &pattern(0, 0, 1000)).unwrap();
    assert_eq!(caught_up(&cluster).await.workers, 5);
    host.sh("$BIN status 2>&1 | grep 'leaves out 1 worker: job scratch'")
        .await;

    phase("other bytes replace the archived ones");
    sh(
        &host,
        "all; make 1:3 a b; $BIN journal rm other/w/large --yes; $BIN job rm gone --now --yes",
    )
    .await;
    let mut soon = FoldOptions::default();
    soon.bytes_min = 200_000;
    dir.fold_when(soon);
    let mut round = 0;
    eventually("the journal is compacted", WITHIN, async || {
        round += 1;
        dir.write_at("changes", 0, &pattern(round, 0, 30_000))
            .unwrap();
        let stat = client
            .stat(&crate::journal("files/w/w.journal"), Floor::Linearizable)
            .await;
        check(stat.unwrap().stat.unwrap().folded.is_some(), String::new)
    })
    .await;
    dir.close().await.unwrap();
    caught_up(&cluster).await;

    phase("--nearest does without a corrupt manifest");
    let corrupt = "cp -a archive copy; for it in copy/*/job-*/manifests; do
        cd $it; [ $(ls | wc -l) = 1 ] || truncate -s -1 $(ls | head -n1); cd - >&2; done";
    let restore = "$BIN backup restore copy --key-file key --data-dir";
    caught_up(&cluster).await;
    cluster.nodes[0].pause();
    host.sh(corrupt).await;
    cluster.nodes[0].resume();
    host.fails(&format!("{restore} strict"), 6, &[]).await;
    host.fails(
        &format!("{restore} nearest --nearest"),
        0,
        &["job j may have had a later state"],
    )
    .await;

    phase("a prune keeps the latest state");
    host.sh("find archive -ignore_readdir_race -type f -exec touch -c -d '1 hour ago' {} +; echo more | $BIN journal append other/w/small").await;
    caught_up(&cluster).await;
    host.sh("sh a prune --keep-within 1m; sh a verify; test -z \"$(find archive -size +2M)\"")
        .await;

    phase("corrupt objects are uploaded again");
    host.fails(
        "truncate -s -1 archive/*/job-*/parts/*; sh a verify",
        6,
        &["corrupt"],
    )
    .await;
    host.sh("until sh a verify; do sleep 0.5; done").await;

    phase("two disasters in a row");
    assert_eq!(
        sh(
            &host,
            "sh a restore j/a --at saved --to one >&2; cat one/log"
        )
        .await,
        "1"
    );
    let mut line = "1:3".to_owned();
    for number in [4, 5] {
        caught_up(&cluster).await;
        let said = restore_cluster(&mut cluster, &host).await;
        assert!(!said.contains("warning"), "{said}");
        assert_eq!(sh(&host, "all").await, format!("{line} {line}"));
        let rollback_epoch = sh(&host, "$BIN job rollback j -o json | jq .rollback_epoch").await;
        line = format!("{rollback_epoch}:{number}");
        sh(&host, &format!("make {line} a b")).await;
    }
    host.fails("$BIN checkpoint await j 0:333", 4, &["discarded"])
        .await;
    assert_eq!(
        sh(&host, "$BIN job rewind j --at saved --yes >&2; all").await,
        "1 1"
    );
    let jobs = "$BIN job list -o json | jq -c '[.jobs[] | .job, .keep_checkpoints]'";
    assert_eq!(sh(&host, jobs).await, r#"["files",10,"j",0,"other",10]"#);
    host.sh("$BIN restore files/w --to back; cmp files/stays back/stays; cmp files/changes back/changes").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_counts_of_both_demos_are_exact_after_the_loss_of_all_servers() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let mut cluster = start(ClusterOptions::new(1), Some(&s3)).await;
    let host = Host::new(&cluster, 1);
    let count = |share: u64, input: &str| {
        format!(
            "$BIN demo-worker --worker w{share} --dir counts/w{share} --input {input} --share {share} --of 2 --checkpoint-lines 100 --lines-per-second 0"
        )
    };
    let server = cluster.nodes[0].legacy_address().to_owned();
    let crew =
        |last: u64| format!("python3 $PROGRAMS/legacy_crew.py {server} /srv/legacy results {last}");

    phase("the first worker is ahead of the second");
    host.sh("seq 2000 | awk '{ print \"a\" $1 % 7, \"b\" $1 * $1 % 101 }' >text; mkdir counts /srv/legacy
        head -n1200 text | head -c-1 >more; head -n800 text | head -c-1 >less").await;
    host.sh("$BIN worker open wordcount/w0").await;
    host.sh(&format!("{}; {}", count(1, "less"), count(0, "more")))
        .await;
    let mut legacy = host.start(&crew(3));
    legacy.says("counted from 0").await;
    host.sh("until [ $($BIN checkpoint list wallaroo | grep -c ' 0:3 ') = 2 ]; do sleep 0.1; done")
        .await;
    drop(legacy);
    caught_up(&cluster).await;

    phase("all servers and all workers are lost");
    restore_cluster(&mut cluster, &host).await;
    host.sh("rm -r counts /srv/legacy; $BIN restore --job wordcount --all --to counts; $BIN restore --job wallaroo --all --to /srv/legacy").await;
    for share in [0, 1] {
        let said = host.sh(&count(share, "text")).await;
        assert!(
            said.lines().next().unwrap().ends_with("\"line\":400}"),
            "{said}"
        );
    }
    let counted = "for w in counts/*; do od -An -v -tu8 -w8 $w/counts | paste $w/words -; done | awk '{ n[$1] += $2 } END { for (w in n) print w, n[w] }' | sort";
    let expected = "tr ' ' '\\n' <text | sort | uniq -c | awk '{ print $2, $1 }' | sort";
    assert_eq!(host.sh(counted).await, host.sh(expected).await);

    let mut legacy = host.start(&crew(6));
    legacy.says("counted from 3").await;
    host.sh("$BIN checkpoint await wallaroo 1:6 --timeout 1m")
        .await;
    drop(legacy);
    assert_eq!(
        host.sh("awk '$2 == ++count[$1] { exact++ } END { print exact, NR }' results")
            .await,
        "2400 2400\n"
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_waits_for_the_upload_of_a_compacted_journal() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let cluster = start(ClusterOptions::new(1), Some(&s3)).await;
    let (host, client) = (Host::new(&cluster, 1), cluster.client());
    let (name, files) = ("files/w".parse().unwrap(), cluster.dir().join("files"));
    let dir = JournaledDir::open(&client, &name, &files, JournaledDirOptions::default())
        .await
        .unwrap();
    let write = async |round: u64, bytes| {
        dir.write_at("table", (round % 6) << 20, &pattern(round, 0, bytes))
            .unwrap();
        eventually("it is durable", WITHIN, async || {
            check(dir.lag_bytes() == 0, String::new)
        })
        .await;
    };
    for round in 0..30 {
        write(round, 1 << 20).await;
    }
    caught_up(&cluster).await;

    phase("the bucket holds the base back");
    s3.fail("/parts/", Fault::HoldFrom(1 << 20));
    let mut soon = FoldOptions::default();
    soon.bytes_min = 200_000;
    dir.fold_when(soon);
    eventually("the journal is compacted", WITHIN, async || {
        write(30, 100).await;
        let stat = client
            .stat(&crate::journal("files/w/w.journal"), Floor::Linearizable)
            .await;
        check(stat.unwrap().stat.unwrap().folded.is_some(), String::new)
    })
    .await;
    let pruned_and_compared = "sh a prune --keep-within 0s; rm -rf back; sh a restore files/w --to back; cmp files/table back/table";
    for round in [31, 32] {
        write(round, 100).await;
        caught_up(&cluster).await;
    }
    host.sh(pruned_and_compared).await;
    assert!(
        s3.requests("/parts/")
            .iter()
            .any(|(_, bytes)| *bytes >= 1 << 20)
    );

    phase("the new base replaces the old records, although the worker is idle");
    s3.heal();
    host.sh("until sh a verify -o json | jq -e '.workers[0].bytes < 10e6'; do sleep 0.5; done")
        .await;
    host.sh(pruned_and_compared).await;
    dir.close().await.unwrap();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_state_of_a_job_replaces_no_other_and_the_older_ones_are_pruned() {
    let Some((mut cluster, host)) = site().await else {
        return;
    };
    for id in 1..=3 {
        sh(&host, &format!("make {id} a b")).await;
        caught_up(&cluster).await;
    }
    host.sh(
        "head -c1M /dev/urandom | $BIN journal append j/a/table --epoch $($BIN worker open j/a)",
    )
    .await;
    caught_up(&cluster).await;

    // Later uploads must not change the archive while it is being copied.
    cluster.nodes[0].terminate().await;
    let on_copy = |verb| format!("$BIN backup {verb} /srv/copy --key-file key");
    let restored = format!(
        "rm -rf back; {} j/a --nearest --to back >&2; cksum back/*",
        on_copy("restore")
    );
    for object in [
        "$(ls manifests/* | head -n1)",
        "$(ls -S parts/* | head -n1)",
    ] {
        for fault in ["flip", "zero", "truncate"] {
            phase(
                &host
                    .sh(&format!(
                        "rm -rf /srv/copy; cp -a archive /srv/copy; cd /srv/copy/*/job-*
                python3 $PROGRAMS/corrupt.py {fault} 1 /srv/old {object}"
                    ))
                    .await,
            );
            let before = host.sh(&restored).await;

            host.fails(
                &format!("{} --keep-within 0s", on_copy("prune")),
                6,
                &["corrupt"],
            )
            .await;
            assert_eq!(host.sh(&restored).await, before);
            host.sh("count() { ls $1/*/job-*/manifests | wc -l; }; [ $(count /srv/copy) -lt $(count archive) ]").await;
        }
    }
    cluster.finish().await;
}
