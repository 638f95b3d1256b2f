//! Restores of a worker of `run`: by `run`, and by `restore` into directories that stay and into those of `run` itself.

use std::fs;

use dos_cluster_tests::{eventually, phase, wait::check};

use super::site::{self, Host, WITHIN, noise, two_hosts};

const RESTORE: &str = "$BIN restore --job shop --worker db --to";

#[tokio::test]
async fn a_volume_gets_the_plain_files_and_nothing_else() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'cd /srv/shop; mkdir lost+found; echo one > f; echo two > lost+found/g'")
        .await;
    let from_backup = "$BIN backup restore backup --job shop --worker db --to";
    b.sh("$BIN backup create backup; mkdir volume").await;
    for restore in [RESTORE, from_backup] {
        let script = format!(
            "mount -t tmpfs none volume; mkdir volume/lost+found; {restore} volume >&2; cd volume; ls -A; cat f lost+found/g"
        );
        assert_eq!(b.sh(&script).await, "f\nlost+found\none\ntwo\n");
    }

    cluster.finish().await;
}

#[tokio::test]
async fn a_small_disk_does_not_make_a_restore_ignore_its_member() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'head -c 16M /dev/urandom > /srv/shop/f'")
        .await;
    b.sh("mount -t tmpfs -o size=26m none /srv").await;
    b.fails(
        &format!("{RESTORE} /srv/out --copy --from 1"),
        1,
        &["No space"],
    )
    .await;
    let size = b
        .sh(&format!(
            "{RESTORE} /srv/out --copy | grep >&2 '^DOWNLOADED *16[.]'; wc -c < /srv/out/f"
        ))
        .await;
    assert_eq!(size, format!("{}\n", 16 << 20));
    cluster.finish().await;
}

#[tokio::test]
async fn a_user_who_is_not_root_restores_read_only_directories() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'cd /srv/shop; mkdir -p d/e; echo one > d/e/f; chmod 555 d/e d .'")
        .await;
    b.sh("$BIN backup create /srv/backup; cd /srv; mkdir home volume; chown -R nobody backup home volume
        touch binary; mount --bind $BIN binary")
        .await;
    let user = "cd /srv; setpriv --reuid 65534 --regid 65534 --clear-groups ./binary";
    let restore = format!("{user} restore --job shop --worker db --to");
    let from_backup = format!("{user} backup restore backup --job shop --worker db --to");
    for (line, to) in [
        (format!("{restore} home/new"), "home/new"),
        (format!("{restore} home/new --force"), "home/new"),
        (format!("{restore} volume"), "volume"),
        (format!("{restore} volume --force"), "volume"),
        (format!("{from_backup} home/old"), "home/old"),
    ] {
        let script = format!("{line} >&2; cd {to}; ls -A; stat -c %a d d/e; cat d/e/f");
        assert_eq!(b.sh(&script).await, "d\n555\n555\none\n", "{line}");
    }
    let beside = b.sh("cd /srv/home; stat -c '%n %a' $(ls -A)").await;
    assert_eq!(beside, "new 555\nold 555\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_directory_of_run_is_replaced_only_if_that_costs_nothing() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut holder = a
        .hold("--sync-timeout 1s --lease 10m", "", "echo late > f")
        .await;
    let mut standby = b.start("$RUN --standby -- true");
    standby.says("has caught up").await;
    b.sh("$BIN run --job shop --worker other --dir other -- true; mkdir kept; $BIN backup create kept/b")
        .await;
    let mut third = b.start("$BIN run shop/third --dir /srv/third -- sh -c 'touch /srv/third/f; echo started; exec sleep 1h'");
    third.says("started").await;
    let server = cluster.nodes[0].data_dir.display().to_string();
    for (host, to, why) in [
        (&a, "/srv/shop", "in the mount"),
        (&a, "/srv/shop/new/below", "in the mount"),
        (&b, "/srv/shop", "another process has it open"),
        (&b, "other", "directory of worker shop/other"),
        (&b, "/srv/third", "the mount of worker shop/third"),
        (&b, "kept", "is a backup"),
        (&b, &server, "a server's data directory"),
    ] {
        host.fails(&format!("{RESTORE} {to} --force"), 1, &[why])
            .await;
    }
    drop((standby, third));

    phase("--force is not advised over the only copy of a change");
    cluster.kill9_all();
    holder.go_on();
    holder
        .exits_with(8, "the next `run` in it sends them")
        .await;
    cluster.start_all();
    cluster.ready().await;
    a.fails(&format!("{RESTORE} /srv/shop"), 1, &["the cluster lacks"])
        .await;
    site::free_lease(&cluster).await;
    let way_out = format!("$RUN -- true; {RESTORE} /srv/shop --force >&2; ls -A /srv/shop");
    assert_eq!(a.sh(&way_out).await, "f\n");
    cluster.finish().await;
}

#[tokio::test]
async fn run_goes_on_with_its_restore_after_a_kill_and_after_an_outage() {
    const RANGE_MIB: u64 = 4;
    if !site::is_possible() {
        return;
    }
    let mut cluster = site::cluster_on_network().await;
    let (a, b) = (
        Host::on_network(&cluster, 1).await,
        Host::on_network(&cluster, 2).await,
    );
    let sum = "$RUN -- cksum /srv/shop/f";
    a.sh(&format!("$RUN -- sh -c '{}'", noise("f", 96, 1)))
        .await;
    let expected = a.sh(sum).await;
    b.receive_at("80mbit");
    let home = cluster.dir().join("host2/shop/.dos");
    // The notes have a first line, and then one for each range.
    let noted = || {
        let entries = fs::read_dir(&home).into_iter().flatten().flatten();
        let notes = entries.filter_map(|it| fs::read_to_string(it.path().join("fetched")).ok());
        let ranges = notes.map(|it| it.lines().skip(1).filter(|it| !it.is_empty()).count());
        ranges.sum::<usize>() as u64
    };
    let has_noted = async |ranges| {
        eventually("ranges are noted", WITHIN, async || {
            check(noted() >= ranges, String::new)
        })
        .await;
    };

    phase("`run` is killed");
    let killed = b.start("$RUN --standby -- true");
    has_noted(2).await;
    drop(killed);
    let first = noted();

    phase("the cluster is lost");
    let mut stranded = b.start("$RUN --timeout 2s --take-over -- true");
    has_noted(first + 2).await;
    cluster.kill9_all();
    assert!(!stranded.exits().await.success());
    let second = noted();
    assert!((first + 2..96 / RANGE_MIB).contains(&second), "{second}");

    cluster.start_all();
    cluster.ready().await;
    b.receive_at("10gbit");
    let before = b.received_bytes().await;
    assert_eq!(b.sh(sum).await, expected);
    let (fetched, lacked) = (
        (b.received_bytes().await - before) >> 20,
        96 - second * RANGE_MIB,
    );
    // The packets have headers.
    assert!(
        (lacked..=lacked + lacked / 16 + 1).contains(&fetched),
        "{fetched} MiB for {lacked}"
    );
    assert_eq!(noted(), 0);
    cluster.finish().await;
}
