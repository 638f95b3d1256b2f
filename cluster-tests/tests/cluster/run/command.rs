//! The command: mistakes, and the places where it runs.

use dos_cluster_tests::{ClusterOptions, TestCluster, phase};

use super::site::{self, Host, two_hosts};

#[tokio::test]
async fn a_program_that_cannot_start_leaves_the_copy_synced() {
    let Some((cluster, a, _b)) = two_hosts().await else {
        return;
    };

    let said = a.sh("! $RUN --workdir /nowhere -- true 2>&1").await;
    assert!(said.contains("--workdir /nowhere"), "{said}");
    assert!(!said.contains("was not synced"), "{said}");

    a.sh("$RUN -- true").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_standby_that_cannot_mount_leaves_the_copy_synced() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut primary = a.hold("--standby", "echo tea > orders", "").await;
    let mut standby = b.stand_by("").await;

    b.sh("mount --bind /dev/null /dev/fuse").await;
    primary.go_on();
    assert!(!standby.exits().await.success());

    let said = standby.said();
    assert!(said.contains("cannot be mounted"), "{said}");
    assert!(!said.contains("was not synced"), "{said}");

    b.sh("umount /dev/fuse; $RUN -- grep tea /srv/shop/orders")
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_mistake_costs_nothing() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.fails(
        "mkdir /srv/shop; echo old > /srv/shop/f; $RUN -- true",
        4,
        &["--import"],
    )
    .await;
    assert_eq!(a.sh("ls -A /srv/shop").await, "f\n");
    let mut first = a
        .hold("--import --lease 2s --address http=a:80", "", "")
        .await;

    phase("nothing of this disturbs the holder");
    a.fails("$RUN -- true", 4, &["host1", "--take-over"]).await;
    a.fails("$BIN export --dir /srv/shop --to out", 1, &["is using it"])
        .await;
    b.fails("$RUN -- true", 4, &["host1", "--take-over"]).await;
    b.fails(
        "$RUN --take-over -- no-such-program",
        1,
        &["no-such-program"],
    )
    .await;
    b.fails(
        "touch text; $RUN --take-over -- ./text",
        1,
        &["Permission denied"],
    )
    .await;
    b.fails(
        "$RUN --take-over --sync-writes '*.{a,b}' -- true",
        2,
        &["repeat the flag"],
    )
    .await;
    b.fails(
        "unshare -m sh -c 'mount -t tmpfs none /dev; $RUN --take-over -- true'",
        1,
        &["modprobe", "Docker", "Kubernetes"],
    )
    .await;
    b.fails(
        "touch /srv/shop/g; $RUN --import --take-over -- true",
        4,
        &["has data already"],
    )
    .await;
    b.sh("rm /srv/shop/g; echo x | $BIN journal append shop/other/log")
        .await;
    b.fails(
        "$BIN run --job shop --worker other --dir /srv/shop -- true",
        4,
        &["not made by `run`"],
    )
    .await;
    b.fails(
        "$BIN checkpoint commit shop/other 1 --epoch 1 log=2; $BIN restore --job shop --all --to all",
        4,
        &["shop/db would be left out", "--skip-run-workers"],
    )
    .await;
    b.fails(
        "$BIN restore --job shop --all --skip-run-workers --to all",
        0,
        &["shop/db is left out"],
    )
    .await;
    a.sh("echo new >> /srv/shop/f; sync /srv/shop/f").await;
    first.assert_alive();

    phase("takeovers: from another host, on the same one, and by a restore");
    let second = b
        .hold("--take-over --lease 2s --address http=b:80", "", "")
        .await;
    first.exits_with(4, "taken over by host2").await;
    assert!(a.sh("$BIN endpoint list").await.contains("b:80"));
    a.fails(
        "$BIN run --job shop --worker typo --dir /srv/shop -- true",
        4,
        &["/srv/shop/.dos", "belongs to worker shop/db"],
    )
    .await;
    let third = b.hold("--take-over", "", "").await;
    second.exits_with(4, "taken over by host2").await;
    for unasked in ["restore shop/db --to plain", "worker takeover shop/db"] {
        a.fails(
            &format!("$BIN {unasked}"),
            4,
            &["is running on", "host2", "--copy"],
        )
        .await;
    }
    a.sh("$BIN restore --job shop --worker db --to plain --yes")
        .await;
    third
        .exits_with(4, "taken over by dos-cluster restore")
        .await;

    phase("a dead mount is cleared");
    drop(a.hold("--lease 2s", "", "").await);
    a.fails("ls /srv/shop", 2, &["not connected"]).await;
    assert_eq!(a.sh("$RUN/ -- cat /srv/shop/f").await, "old\nnew\n");

    phase("a copy that was in use at a reboot is not trusted");
    b.sh("cd /srv/shop/.dos/store; sed -i '$a in-use earlier' .dos-worker; rm data/*")
        .await;
    assert_eq!(b.sh("$RUN -- cat /srv/shop/f").await, "old\nnew\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_user_who_is_not_root_runs_it_with_a_writers_certificate() {
    if !site::is_possible() {
        return;
    }
    let cluster = TestCluster::start_with(ClusterOptions::new(1).secured()).await;
    let identity = cluster.certs().issue("db", "writer --job shop --worker db");
    let host = Host::new(&cluster, 1);
    // The host gets a device of its own, with the mode that udev gives it.
    host.sh(&format!(
        "mount -t tmpfs -o mode=755,uid=65534 none /srv; install -o nobody -m 600 {} /srv/db.pem; cd /srv
        mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse; touch binary; mount --bind $BIN binary", identity.display())).await;
    let line = "env -C /srv setpriv --reuid 65534 --regid 65534 --clear-groups ./binary --identity db.pem run --job shop --worker db --lease 2s --address http=a:80";
    host.sh(&format!(
        "cd /srv; install -d -o nobody a; install -d -o nobody -m 555 a/read-only; {line} --import --dir a -- test -d a/read-only"
    ))
    .await;
    let mut run = host.start(&format!(
        "{line} --dir a -- sh -c 'echo mine > a/f; sync a/f; echo written; exec sleep 1000'"
    ));
    run.says("written").await;
    drop(run);
    assert_eq!(
        host.sh(&format!(
            "{line} --dir a -- cat a/f; {line} --standby --dir b -- cat b/f"
        ))
        .await,
        "mine\nmine\n"
    );
    host.fails("grep ' /srv/[ab] ' /proc/mounts", 1, &[]).await;

    phase("the directory of a standby takes no files of that user");
    let mut holder = host.start(&format!("{line} --dir a -- sh -c 'echo up; cat'"));
    holder.says("up").await;
    let mut standby = host.start(&format!("{line} --standby --dir b -- true"));
    standby.says("has caught up").await;
    host.fails(
        "setpriv --reuid 65534 touch /srv/b/stray",
        1,
        &["Permission denied"],
    )
    .await;
    holder.go_on();
    standby.exits_with(0, "").await;
    host.sh("setpriv --reuid 65534 rm -r /srv/b").await;
    cluster.finish().await;
}

#[tokio::test]
async fn m1_measures_a_mount_and_leaves_nothing() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let printed = a
        .sh("TMPDIR=/srv $BIN bench M1 --bytes 2MiB --warm-up 200ms --measure 1s; ls -A /srv")
        .await;
    assert_eq!(printed.lines().count(), 7, "{printed}");
    for line in printed.lines() {
        let figure: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(figure["mounted"].as_f64() > Some(0.0), "{line}");
    }
    cluster.finish().await;
}

#[tokio::test]
async fn an_interrupted_import_goes_on_unless_its_files_have_changed() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    b.fails("$RUN --import --standby -- true", 4, &["nothing to import"])
        .await;
    a.sh("mkdir /srv/shop; mount -t tmpfs -o size=20M none /srv/shop; cd /srv/shop; head -c 8M /dev/zero > f; ln -s f link").await;
    a.fails("$RUN --import -- true", 1, &["No space"]).await;
    b.fails("$RUN -- true", 4, &["import was interrupted"])
        .await;
    b.fails(
        "$BIN restore --job shop --worker db --to half",
        4,
        &["import was not finished"],
    )
    .await;
    a.sh("mount -o remount,size=80M /srv/shop; cd /srv/shop; touch -d 2020-01-01 f .dos/imported")
        .await;
    a.fails("$RUN --import -- true", 1, &["cannot move"]).await;
    a.fails(
        "cd /srv/shop; rm .dos/imported; touch f; $RUN --import -- true",
        4,
        &["f differs"],
    )
    .await;
    a.sh("touch -d 2020-01-01 /srv/shop/f; $RUN --import -- cmp -n 8M /srv/shop/f /dev/zero")
        .await;
    cluster.finish().await;
}
