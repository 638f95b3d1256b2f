//! The continuous archive. Its seeded test is in `moments.rs` and `mishaps.rs`.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use dos_cluster::pb;
use dos_cluster_tests::{
    ClusterOptions, TestCluster, eventually, phase,
    s3::{Fault, S3, URL},
    wait::check,
};
use serde_json::Value;

use super::site::{Host, WITHIN, finds, folds, is_folded, is_possible, next_second, noise};
use crate::operator::servers;

/// A cluster that archives into S3, or else into the directory `archive`.
pub(crate) async fn start(options: ClusterOptions, s3: Option<&S3>) -> TestCluster {
    let mut cluster = TestCluster::waiting(options).await;
    add_archive(&mut cluster, s3).await;
    cluster.init().await;
    cluster
}

/// Restarts all servers with an archive.
pub(super) async fn add_archive(cluster: &mut TestCluster, s3: Option<&S3>) {
    cluster.kill9_all();
    let [key, dir] = ["key", "archive"].map(|name| cluster.dir().join(name).display().to_string());
    let _ = cluster.cli(&["backup", "keygen", &key]).await.done();
    std::fs::create_dir(&dir).unwrap();
    let mut settings = Command::new("");
    s3.inspect(|it| it.configure(&mut settings));
    settings.envs([
        ("DOS_CLUSTER_ARCHIVE", s3.map_or(&*dir, |_| URL)),
        ("DOS_CLUSTER_ARCHIVE_KEY_FILE", &key),
        ("DOS_CLUSTER_ARCHIVE_EVERY", "500ms"),
    ]);
    let variables: Vec<_> = settings
        .get_envs()
        .map(|(name, value)| (name.to_owned(), value.map(ToOwned::to_owned)))
        .collect();
    // Hosts run `sh a VERB ...`.
    let exports = variables.iter().map(|(name, value)| {
        format!(
            "export {}={}\n",
            name.display(),
            value.clone().unwrap_or_default().display()
        )
    });
    let script = exports.collect::<String>()
        + "verb=$1; shift; TMPDIR=. exec $BIN backup $verb $DOS_CLUSTER_ARCHIVE --key-file key \"$@\"";
    std::fs::write(cluster.dir().join("a"), script).unwrap();
    for place in 0..cluster.nodes.len() {
        cluster.nodes[place].variables.clone_from(&variables);
        cluster.nodes[place].start();
        cluster.answers(place).await;
    }
    cluster.allow("the archive cannot be written");
}

/// Waits until the archive has all that is committed now.
pub(crate) async fn caught_up(cluster: &TestCluster) -> pb::ArchiveUploadStat {
    let applied = eventually("the leader answers", WITHIN, async || {
        cluster.status(cluster.leader().await).await
    })
    .await
    .applied_index;
    eventually("the archive catches up", WITHIN, async || {
        let uploads = cluster
            .status(cluster.leader().await)
            .await?
            .archive
            .unwrap()
            .uploads
            .unwrap_or_default();
        check(
            uploads.applied_index >= applied && uploads.behind_workers == 0,
            || format!("{uploads:?}"),
        )
        .map(|()| uploads)
    })
    .await
}

/// Loses all servers, and makes a new cluster of the archive.
pub(super) async fn restore_cluster(cluster: &mut TestCluster, host: &Host) -> String {
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    let directory = cluster.nodes[0].data_dir.display();
    let said = host
        .sh(&format!("sh a restore --data-dir {directory} 2>&1"))
        .await;
    servers::grow_from(cluster, 0).await;
    said
}

/// The file `f` in a state, after any warning.
pub(super) async fn restored(host: &Host, at: &str) -> String {
    host.sh(&format!(
        "rm -rf /srv/c; sh a restore shop/db --at {at} --to /srv/c 2>&1 >/dev/null; cat /srv/c/f"
    ))
    .await
}

/// The same for a time that the archive lacks, which is refused until `--nearest` is added.
pub(super) async fn nearest(host: &Host, at: &str) -> String {
    for target in ["shop/db --to", "--data-dir"] {
        let script = format!("sh a restore --at {at} {target} /srv/none");
        host.fails(&script, 4, &["--nearest"]).await;
    }
    host.sh("test ! -e /srv/none").await;
    restored(host, &format!("{at} --nearest")).await
}

/// Writes the file `f` in the mount, and returns a time at which it has that content.
pub(super) async fn write(host: &Host, text: &str) -> String {
    host.sh(&format!("printf {text} >/srv/shop/f; sync /srv/shop"))
        .await;
    next_second().await
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_go_on_in_a_new_cluster_and_a_newer_copy_wins() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    host.sh("$RUN -- sh -c 'printf archived >/srv/shop/f'; $BIN worker bookmark shop/db old
        for it in lost stopped removed; do $BIN run shop/$it --dir /srv/$it -- sh -c \"echo $it >/srv/$it/f\"; done
        $BIN worker stop shop/stopped; rm -r /srv/lost").await;
    caught_up(&cluster).await;
    host.sh("$BIN worker rm shop/removed --now --yes; until ls archive/*/notes/*.removed; do sleep 0.1; done").await;
    host.sh("mv archive away; $RUN -- sh -c 'printf newer >/srv/shop/f'")
        .await;
    finds(&cluster, "archive_behind", true).await;
    cluster.kill9_all();
    host.sh("mv -T away archive").await;
    assert_eq!(restored(&host, "latest").await, "archived");
    let too_early = "sh a restore shop/db --at '1h ago' --to /srv/x";
    host.fails(too_early, 4, &["archive begins at"]).await;

    let said = restore_cluster(&mut cluster, &host).await;
    assert!(
        said.contains("restored as of") && said.contains("shop/removed was removed"),
        "{said}"
    );
    assert_eq!(
        host.sh("$RUN -- cat /srv/shop/f; $BIN run shop/lost --dir /srv/lost -- cat /srv/lost/f")
            .await,
        "newerlost\n"
    );
    assert_eq!(
        host.sh("$BIN worker show shop/stopped -o json | jq -j .program.state")
            .await,
        "stopped"
    );
    host.fails(
        "$BIN restore shop/db --copy --at '1h ago' --to /srv/x",
        4,
        &[
            "backup restore",
            "--key-file FILE --job=shop --worker=db --at 20",
        ],
    )
    .await;
    caught_up(&cluster).await;
    assert_eq!(
        [
            restored(&host, "latest").await,
            restored(&host, "old").await
        ],
        ["newer", "archived"]
    );

    either_clusters_chain_is_enough(&host).await;
    an_empty_cluster_does_not_hide_the_lost_one(&mut cluster, &host).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_keys_and_objects_are_named_and_the_archive_heals() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    // The first rewind leaves `big` out of the newest base, so the second one gets parts that no other state needs.
    host.sh(&format!("$RUN -- true; $BIN worker bookmark shop/db empty; $RUN -- sh -c '{}; cp /srv/shop/big /srv/big'
        $BIN worker bookmark shop/db b; $BIN worker rewind shop/db --at empty --yes; $RUN -- cp /srv/big /srv/shop/big", noise("big", 5, 1))).await;
    caught_up(&cluster).await;
    host.sh("$BIN worker rewind shop/db --at b --yes").await;
    for text in ["1", "2", "3"] {
        host.sh(&format!("$RUN -- sh -c 'printf {text} >/srv/shop/f'"))
            .await;
        caught_up(&cluster).await;
    }
    keys_are_never_ignored(&host).await;
    damage_is_named(&host).await;
    the_nearest_state_is_named_and_taken(&host).await;

    phase("the rehearsal finds damage, and a leader uploads the worker anew");
    cluster.allow("uploaded again");
    cluster.kill9_all();
    host.sh("truncate -s 100 archive/*/*/parts/*").await;
    cluster.nodes[0].add_flags(&["--rehearse-every", "2s"]);
    cluster.start_all();
    cluster.ready().await;
    host.sh("until ls archive/*/notes/*.damaged; do sleep 0.1; done")
        .await;
    cluster.kill9_all();
    cluster.start_all();
    caught_up(&cluster).await;
    assert_eq!(restored(&host, "latest").await, "3");
    host.sh("sh a verify").await;

    phase("the directory is lost, and comes back empty");
    host.sh("rm -r archive; $RUN -- sh -c 'printf 4 >/srv/shop/f'")
        .await;
    finds(&cluster, "archive_unreadable", true).await;
    host.sh("mkdir archive").await;
    caught_up(&cluster).await;
    assert_eq!(restored(&host, "latest").await, "4");
    finds(&cluster, "archive_unreadable", false).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_bucket_costs_a_gap_and_prune_keeps_what_is_needed() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let mut cluster = start(
        ClusterOptions::new(1).with(&["--request-timeout", "3s"]),
        Some(&s3),
    )
    .await;
    cluster.allow("the archive has a gap");
    let host = Host::new(&cluster, 1);
    host.sh("$RUN -- sh -c 'printf marked >/srv/shop/f'; $BIN worker bookmark shop/db kept")
        .await;
    caught_up(&cluster).await;
    host.sh("$RUN -- sh -c 'printf before >/srv/shop/f'").await;
    let before = next_second().await;

    rewind_while_its_base_hangs(&cluster, &s3, &host).await;

    phase("the bucket is full for longer than the servers keep history");
    let run = host.hold("--fold-from 300KiB", "", "").await;
    s3.fail("PUT", Fault::Error(507, "XMinioStorageFull"));
    let lost = write(&host, "lost").await;
    let position = super::site::store(&cluster).await.tail;
    host.sh(&format!(
        "$BIN job set shop --keep-for 1s --yes; printf later >/srv/shop/f; {}",
        noise("big", 1, 4)
    ))
    .await;
    is_folded(&cluster, 1).await;
    // Each restore keeps its records for five more seconds, so the attempts must be further apart.
    host.sh(&format!("until $BIN restore shop/db --copy --at pos:{position} --to /srv/then 2>&1 | grep 'is not kept'; do rm -rf /srv/then; sleep 8; done")).await;
    s3.heal();
    assert_eq!(caught_up(&cluster).await.gap_workers, 1);
    finds(&cluster, "archive_gap", true).await;
    assert!(nearest(&host, &lost).await.contains("has a gap until"));

    phase("folds bring a new base, and no gap");
    let (gaps, count) = (caught_up(&cluster).await.gaps, folds(&cluster).await);
    s3.heal();
    host.sh(&noise("big", 1, 110)).await;
    is_folded(&cluster, count).await;
    s3.sees(1, "/bases/").await;
    write(&host, "last").await;
    drop(run);
    assert_eq!(caught_up(&cluster).await.gaps, gaps);
    let summary: Value =
        serde_json::from_str(&host.sh("sh a restore shop/db --to /srv/x -o json").await).unwrap();
    assert!(summary["downloaded_bytes"].as_u64().unwrap() < 100 << 20);
    s3.fail("list-type", Fault::Reversed);
    assert_eq!(restored(&host, &before).await, "before");
    assert_eq!(restored(&host, "latest").await, "last");
    cluster.kill9_all();
    prune_while_requests_fail(&s3, &host).await;
    assert!(
        nearest(&host, &before)
            .await
            .ends_with("thinned the states of that time\nmarked")
    );
    cluster.start_all();
    cluster.ready().await;
    cluster.finish().await;
}

async fn rewind_while_its_base_hangs(cluster: &TestCluster, s3: &S3, host: &Host) {
    phase("the base of a rewind hangs");
    caught_up(cluster).await;
    s3.fail("/parts/", Fault::Hold);
    host.sh("$BIN worker rewind shop/db --at kept --yes").await;
    finds(cluster, "archive_behind", true).await;
    assert!(
        restored(host, "latest")
            .await
            .ends_with("was not finished\nbefore")
    );
    s3.heal();
    caught_up(cluster).await;
    assert_eq!(restored(host, "latest").await, "marked");
}

async fn prune_while_requests_fail(s3: &S3, host: &Host) {
    assert_eq!(
        host.sh("sh a prune --keep-daily 1 -o json | jq .freed_bytes")
            .await,
        "0\n"
    );
    for passing in 1.. {
        let mut requests = 0..;
        s3.set_rule(move |_| {
            if requests.next() < Some(passing) {
                Fault::None
            } else {
                Fault::Error(403, "AllAccessDisabled")
            }
        });
        let said = host
            .sh("sh a prune --keep-daily 1 --keep-within 0s || echo failed")
            .await;
        let has_removed = !s3.requests("delete").is_empty();
        s3.heal();
        if has_removed {
            assert_eq!(
                [restored(host, "kept").await, restored(host, "latest").await],
                ["marked", "last"]
            );
        }
        if !said.contains("failed") {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_worker_costs_one_request_in_an_interval_and_an_idle_one_none() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let cluster = start(
        ClusterOptions::new(1).with(&["--archive-every", "2s"]),
        Some(&s3),
    )
    .await;
    let host = Host::new(&cluster, 1);
    let idle = host.hold("", "echo >f; sync .", "").await;
    // A job of several workers would add one manifest in each interval.
    let mut busy = host.start("$BIN run other/busy --dir /srv/b -- sh -c 'while :; do date >>/srv/b/f; sync /srv/b; echo wrote; sleep 0.05; done'");
    busy.says("wrote").await;
    // The first check of each chain ends with its parts. After a slow first upload, the next ones follow at once.
    s3.sees(2, "parts%2F").await;
    s3.heal();
    s3.sees(4, "PUT").await;
    s3.heal();
    let began = Instant::now();
    s3.sees(4, "").await;
    assert!((Duration::from_secs(5)..Duration::from_secs(16)).contains(&began.elapsed()));
    let mut chains: Vec<_> = s3
        .requests("")
        .into_iter()
        .map(|(line, _)| line.split_once("/segments/").unwrap().0.to_owned())
        .collect();
    chains.dedup();
    assert_eq!(chains.len(), 1);
    drop((idle, busy));
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_own_damage_keeps_a_worker_out_of_the_archive_or_of_a_new_cluster() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let mut cluster = start(ClusterOptions::new(1), Some(&s3)).await;
    let (host, refused) = (Host::new(&cluster, 1), Fault::Error(403, "AccessDenied"));
    host.sh("$BIN run shop/removed --dir /srv/r -- true").await;
    caught_up(&cluster).await;

    phase("the note of a removal cannot be written");
    s3.fail(".removed", refused);
    host.sh("$BIN worker rm shop/removed --now --yes").await;
    finds(&cluster, "archive_behind", true).await;
    host.sh(
        "$RUN -- sh -c 'printf whole >/srv/shop/f'; $BIN run shop/hurt --dir /srv/h -- true
        $BIN worker bookmark shop/hurt b; $BIN worker rewind shop/hurt --at b --yes",
    )
    .await;
    caught_up(&cluster).await;
    s3.heal();
    finds(&cluster, "archive_behind", false).await;

    phase("a refusal is no damage");
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    let hurt = host
        .sh("sh a list -o json | jq -j '.chains[] | select(.worker == \"shop/hurt\").folder'")
        .await;
    s3.set_rule(move |line| {
        if line.contains(&hurt) {
            refused
        } else {
            Fault::None
        }
    });
    host.fails("sh a restore --data-dir node1", 4, &["AccessDenied"])
        .await;
    cold_objects_are_no_damage(&s3, &host).await;
    s3.fail("/parts/", Fault::Error(404, "NoSuchKey"));
    host.fails(
        "sh a restore --data-dir node1 >&2",
        6,
        &["shop/hurt", "is missing"],
    )
    .await;
    s3.heal();
    servers::grow_from(&mut cluster, 0).await;
    assert_eq!(host.sh("rm -r /srv/shop; $RUN -- cat /srv/shop/f; $BIN worker list -o json | jq -j .workers[].worker").await, "wholeshop/db");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_that_has_restored_nothing_has_not_passed() {
    let Some(s3) = S3::start().await else {
        return;
    };
    let cluster = start(
        ClusterOptions::new(1).with(&["--rehearse-every", "1s"]),
        Some(&s3),
    )
    .await;
    s3.sees(4, "notes").await;
    assert_eq!(
        cluster
            .status(0)
            .await
            .unwrap()
            .archive
            .unwrap()
            .rehearsed_unix_ms,
        None
    );
    cluster.finish().await;
}

async fn keys_are_never_ignored(host: &Host) {
    host.fails("$BIN backup keygen key", 4, &["exists"]).await;
    host.fails("$BIN backup list archive", 4, &["no key was given"])
        .await;
    host.fails(
        "ln -s archive 'a b'; $BIN backup restore 'a b' no/body --key-file key --to none",
        4,
        &["backup --key-file key list 'a b'"],
    )
    .await;
    host.fails(
        "$BIN backup keygen other; $BIN backup verify archive --key-file other",
        4,
        &["but key"],
    )
    .await;
    host.fails("$BIN backup create new --key-file key", 2, &["only in S3"])
        .await;
    host.fails("sh a create", 4, &["holds an archive"]).await;
    host.fails(
        "$BIN serve --archive archive --archive-key-file /dev/null",
        2,
        &["is not a key"],
    )
    .await;
    host.fails(
        "$BIN serve --archive-key-file key",
        2,
        &["nothing would be archived"],
    )
    .await;
}

async fn cold_objects_are_no_damage(s3: &S3, host: &Host) {
    s3.fail("/parts/", Fault::Error(403, "InvalidObjectState"));
    for command in ["restore shop/hurt --to /srv/x", "verify"] {
        let output = host.output(&format!("sh a {command}")).await;
        let said = output
            .exits_with(6, &["cold storage class", "have the store restore"])
            .stderr;
        assert!(!said.contains("corrupt"), "{said}");
    }
    assert!(s3.requests(".damaged").is_empty());
}

/// The worker `shop/stopped` has not changed since its cluster was restored.
async fn either_clusters_chain_is_enough(host: &Host) {
    for nth in [0, 1] {
        let script = format!(
            "rm -rf copy /srv/c; cp -a archive copy
            chain=$(sh a list -o json | jq -r '[.chains[] | select(.worker == \"shop/stopped\")][{nth}].folder')
            truncate -s 0 copy/*/$chain/segments/*
            $BIN backup restore copy shop/stopped --key-file key --to /srv/c >&2; cat /srv/c/f"
        );
        assert_eq!(host.sh(&script).await, "stopped\n");
    }
}

/// The base of the rewind is lost, so only the states before it are left.
async fn the_nearest_state_is_named_and_taken(host: &Host) {
    const RESTORE: &str = "$BIN backup restore copy --key-file key";
    host.sh("rm -rf copy; cp -a archive copy; cd copy/*/*-0; rm $(ls -S parts/piece* | head -1)")
        .await;
    for target in ["shop/db --to /srv/near", "--data-dir /srv/node"] {
        host.fails(
            &format!("{RESTORE} {target}"),
            6,
            &["is missing", "--nearest", "--at pos:"],
        )
        .await;
        let said = host.sh(&format!("{RESTORE} {target} --nearest 2>&1")).await;
        assert!(
            said.contains("may have had later files") && said.contains("restored as of"),
            "{said}"
        );
    }
    host.sh("test ! -e /srv/near/f; $RUN -- cmp /srv/shop/big /srv/near/big")
        .await;
}

async fn damage_is_named(host: &Host) {
    for (harm, folder, why) in [
        ("rm $1", "/parts/", "is missing"),
        ("cp $2 $1", "/parts/", "swapped"),
        (
            "printf xxxx | dd of=$1 seek=9 conv=notrunc",
            "/parts/",
            "was changed",
        ),
        ("rm bases/*", "/bases/", "is missing"),
        (
            "truncate -s 0 $(ls segments/* | cut -d- -f1 | head -1)*",
            "/segments/",
            "was changed",
        ),
        (
            "rm $(ls segments/* | cut -d- -f1 | uniq | sed -n 2p)*",
            "/segments/",
            "is missing",
        ),
    ] {
        let script = format!(
            "rm -rf copy; cp -r archive copy; (cd copy/*/*-0; set -- $(ls -S parts/piece*); {harm})
            $BIN backup restore copy shop/db --key-file key --to /srv/out/x"
        );
        host.fails(&script, 6, &[folder, why]).await;
        host.sh("test ! -e /srv/out").await;
    }
}

async fn an_empty_cluster_does_not_hide_the_lost_one(cluster: &mut TestCluster, host: &Host) {
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    cluster.start_all();
    cluster.answers(0).await;
    cluster.init().await;
    host.sh("rm -r /srv/shop; $RUN -- true").await;
    caught_up(cluster).await;
    host.fails(
        "sh a restore --data-dir /srv/x",
        4,
        &["separate or overlap in time", "--cluster"],
    )
    .await;
    assert_eq!(
        restored(
            host,
            "latest --cluster $(sh a list -o json | jq -r .chains[1].cluster_id)"
        )
        .await,
        "newer"
    );
}
