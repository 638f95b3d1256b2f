//! A local copy is a cache: it is used only if it is known to be sound, and only a host whose disk works holds the lease.

use std::time::{Duration, Instant};

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{Host, MOUNT_DISK, finds, shows, two_hosts};

pub(super) const STORE: &str = "/srv/shop/.dos/store";
/// `EXT4_IOC_SHUTDOWN`: from now on EIO, and what was not written is lost.
pub(super) const CUT_OFF: &str = "python3 -c 'import fcntl, os; fcntl.ioctl(os.open(\"/srv/below\", 0), 0x8004587D, bytes([2, 0, 0, 0]))'";
/// A copy of the image, because the mount namespace of another test may keep the dead file system alive.
pub(super) const UNPLUG: &str = "cd /srv; umount -l below; while umount -l shop 2>/dev/null; do :; done; cp --sparse=always image copy; mv copy image";

fn flip(file: &str, at: i64) -> String {
    format!(
        "python3 -c 'f = open(\"{STORE}/{file}\", \"r+b\", 0); f.seek({at}, 2 * ({at} < 0)); b = f.read(1)[0]; f.seek(-1, 1); f.write(bytes([b ^ 1]))'"
    )
}

/// Thaws a host's disk when the test ends, however that is: its processes could not be killed.
pub(super) struct Frozen<'a>(&'a Host);

impl<'a> Frozen<'a> {
    pub(super) async fn new(host: &'a Host) -> Self {
        host.sh("fsfreeze -f /srv/below").await;
        Self(host)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.sh_blocking("fsfreeze -u /srv/below");
    }
}

#[tokio::test]
async fn a_copy_is_used_only_while_the_kernel_has_kept_its_pages() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.add_disk(200).await;
    a.sh("$RUN -- sh -c 'echo old > /srv/shop/f'").await;
    let write = |word| format!("echo {word} | dd of=f conv=notrunc,fsync status=none");

    phase("a kill costs no restore, in another mount namespace neither");
    drop(a.hold("--lease 2s", &write("mid"), "").await);
    let marked = format!(
        "umount -l /srv/shop; touch {STORE}/mark; unshare -m $RUN -- cat /srv/shop/f; ls {STORE}/mark"
    );
    assert_eq!(a.sh(&marked).await, format!("mid\n{STORE}/mark\n"));

    phase("the disk is cut off, when the journal has reached it and the file has not");
    let holder = a.hold("--lease 2s", &write("new"), "").await;
    a.sh(&format!(
        "sync /srv/below/.dos/store/dos-run.store; {CUT_OFF}"
    ))
    .await;
    holder.exits_with(1, "a write to its disk has failed").await;
    assert_eq!(
        a.sh(&format!("{UNPLUG}; {MOUNT_DISK}; cat {STORE}/data/2"))
            .await,
        "mid\n"
    );
    assert_eq!(a.sh("$RUN -- cat /srv/shop/f").await, "new\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_copy_whose_pages_could_not_be_written_is_restored() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    // A thin volume: its file system has free space that its device lacks.
    a.sh("mount -t tmpfs -o size=40M none /srv").await;
    a.add_disk(400).await;
    // A journal that cannot be written would make the file system read-only, whenever it is next committed.
    a.sh(&format!("umount /srv/below /srv/shop; mkfs.ext4 -qF -O ^has_journal -e continue -E lazy_itable_init=0 /srv/image; {MOUNT_DISK}")).await;
    for (name, is_killed) in [("f", true), ("g", false)] {
        let mut holder = a.hold("--lease 2s", "", "").await;
        a.sh(&format!("yes | head -c 8M > /srv/shop/{name}; sync /srv/shop/{name}; mount -o remount,size=$(($(df -k --output=used /srv | tail -1) + 1024))k /srv")).await;
        // Not `sync`, which would take the news of the failure away.
        a.sh("for f in /srv/below/.dos/store/data/*; do dd if=$f iflag=nocache count=0 status=none; dd if=$f of=/dev/null iflag=direct bs=1M status=none || true; done").await;
        a.sh("mount -o remount,size=400M /srv").await;
        match is_killed {
            true => holder.signal(Signal::KILL),
            false => holder.go_on(),
        }
        holder.exits().await;
        // The repair comes first, while the kernel still has the pages that the disk lacks.
        let read = format!(
            "$RUN -- true; for f in /srv/below/.dos/store/data/*; do dd if=$f iflag=nocache count=0 status=none; done; yes | head -c 8M | $RUN -- cmp - /srv/shop/{name}"
        );
        a.sh(&read).await;
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_standby_whose_disk_has_dropped_a_write_does_not_start_the_program() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    // A thin volume: only blocks that were never written need space in its pool.
    b.sh("cd /srv; mkdir pool shop; mount -t tmpfs -o size=410M none pool; truncate -s 400M pool/image
        mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 pool/image; fallocate -l 400M pool/image
        mount -o loop,dioread_lock pool/image shop; fstrim shop").await;
    let mut holder = a.hold("--standby", "touch f; sync f", "").await;
    let standby = b.stand_by("").await;
    b.sh("sync -f /srv/shop; cat /dev/zero > /srv/pool/others || true")
        .await;
    // After a larger write the standby would trim its journal, and notice the fault before its promotion.
    a.sh("yes | head -c 1M >> /srv/shop/f; sync /srv/shop/f")
        .await;
    b.sh(&format!(
        "until [ $(stat -c %s {STORE}/data/2) = 1048576 ]; do sleep 0.05; done
        while yes | head -c 1M | cmp -s - {STORE}/data/2; do dd if={STORE}/data/2 iflag=nocache count=0; done; rm /srv/pool/others"
    ))
    .await;
    holder.go_on();
    holder.exits_with(0, "").await;
    standby
        .exits_with(1, "a write to its disk has failed")
        .await;
    b.sh("$RUN -- sh -c 'yes | head -c 1M | cmp - /srv/shop/f'")
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_repair_needs_no_space_and_a_restore_gets_that_of_the_stale_copy() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'head -c 40M /dev/urandom > /srv/shop/f'")
        .await;
    b.add_disk(80).await;
    // No repair removes a directory among the files.
    for (damage, said) in [
        ("true", "in place"),
        ("mkdir data/9", "its space is needed"),
    ] {
        drop(b.hold("--lease 2s", "", "").await);
        b.sh(&format!(
            "umount -l /srv/shop; cd {STORE}; sed -i 's/^in-use .*/in-use earlier/' .dos-worker; {damage}"
        ))
        .await;
        b.fails("$RUN --log info -- test -s /srv/shop/f", 0, &[said])
            .await;
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_standby_finds_and_repairs_damage_while_the_holder_writes() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let files =
        "echo one > a; echo two > b; truncate -s 1M sparse; echo end >> sparse; touch empty";
    let busy = "while :; do head -c 50K /dev/urandom > busy; echo more >> busy; mv busy done; sleep 0.01; done &";
    let holder = a
        .hold("--fold-from 200KiB", &format!("{files}; {busy}"), "")
        .await;
    let mut standby = b.stand_by("--verify-every 1s --log info,fuser=error").await;
    standby.says_again("the same as the cluster's", 3).await;
    assert!(!standby.said().contains("corrupt"));
    let damages = [
        (
            flip("data/2", 1),
            "data/2 differs from the cluster's at byte 1",
        ),
        (
            flip("data/4", 5000),
            "data/4 differs from the cluster's at byte 5000",
        ),
        (format!("rm {STORE}/data/3"), "data/3"),
        (format!("echo stray > {STORE}/data/5"), "data/5 differs"),
        (flip("names", 20), "names"),
    ];
    for (nth, (damage, said)) in damages.into_iter().enumerate() {
        phase(said);
        b.sh(&damage).await;
        standby.says_again("was resynced", nth + 1).await;
        shows(&cluster, said, |it| {
            it["last_repair"]["damage"]
                .as_str()
                .is_some_and(|it| it.contains(said))
        })
        .await;
    }
    holder.signal(Signal::TERM);
    standby.says("./a:one\n./b:two\n").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_copy_that_has_lost_a_file_is_checked_after_a_rewind_too() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'echo one > /srv/shop/f'; $BIN worker bookmark shop/db good")
        .await;
    a.sh("$RUN -- sh -c 'echo mistake > /srv/shop/g'").await;
    a.sh(&format!(
        "rm {STORE}/data/2; $BIN worker rewind shop/db --at good --yes"
    ))
    .await;
    assert_eq!(a.sh("$RUN -- cat /srv/shop/f").await, "one\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_damaged_copy_is_restored_when_it_is_promoted() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'echo one > /srv/shop/f'").await;
    for damage in [
        flip("names", 20),
        format!("rm {STORE}/data/2"),
        format!(": > {STORE}/data/2"),
        format!("rm {STORE}/dos-run.store"),
        flip("dos-run.store", -1),
    ] {
        let mut holder = a.hold("", "", "").await;
        let mut standby = b.stand_by("").await;
        b.sh(&damage).await;
        holder.go_on();
        standby.says("./f:one").await;
        standby.go_on();
        standby.exits_with(0, "was resynced").await;
    }

    phase("the holder's program does not append to a file that has lost its end");
    let holder = a.hold("", "", "").await;
    a.sh("mkdir /srv/bare; mount --bind /srv /srv/bare; : > /srv/bare/shop/.dos/store/data/2; echo two >> /srv/shop/g; sync /srv/shop/g; stat --cached=never /srv/shop/f || true").await;
    holder
        .exits_with(1, "data/2 has 0 bytes, and must have 4")
        .await;
    assert_eq!(
        a.sh("$RUN -- sh -c 'cat /srv/shop/f; rm /srv/shop/g'")
            .await,
        "one\n"
    );
    b.sh("$RUN -- touch /srv/shop/f").await;

    phase("what may be more than damage is kept");
    let read = "$RUN -- grep -q one /srv/shop/f";
    for damage in [
        flip(".dos-worker", 0),
        flip("dos-run.store", -1),
        format!("rm {STORE}/.dos-worker"),
    ] {
        b.fails(
            &format!("{damage}; {read}; rm -r {STORE}.damaged"),
            0,
            &["store.damaged"],
        )
        .await;
    }
    b.fails(
        &format!("truncate -s +64 {STORE}/dos-run.store; {read}"),
        0,
        &["its journal is corrupt"],
    )
    .await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_host_whose_disk_hangs_gives_way_and_a_slow_disk_restarts_nothing() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.add_disk(200).await;
    let flags = "--standby --lease 2s --disk-timeout 8s";
    let mut holder = a.hold(flags, "echo one > f; sync f", "").await;
    finds(&cluster, "standby_lost", false).await;
    let mut standby = b.stand_by("--lease 2s").await;

    phase("a write that takes longer than a lease");
    let (frozen, began) = (Frozen::new(&a).await, Instant::now());
    let mut write = a.start("sh -c 'echo two > /srv/shop/g; sync /srv/shop/g'");
    tokio::time::sleep(Duration::from_secs(4).saturating_sub(began.elapsed())).await;
    write.assert_alive();
    drop(frozen);
    assert!(write.exits().await.success());
    assert!(!standby.said().contains("holding") && !holder.said().contains("frozen"));

    phase("the disk hangs");
    let frozen = Frozen::new(&a).await;
    standby.says("./f:one\n./g:two\nholding").await;
    holder.says("the disk has not answered").await;
    finds(&cluster, "standby_lost", true).await;
    let (_, metrics) = cluster.nodes[0].get("/metrics").await.unwrap();
    assert!(
        metrics.contains("dos_job_lost_standbys{job_name=\"shop\"} 1"),
        "{metrics}"
    );
    drop(frozen);
    holder.says("has caught up").await;
    finds(&cluster, "standby_lost", false).await;

    phase("a standby whose disk hangs leaves a free lease to others");
    let frozen = Frozen::new(&a).await;
    standby.go_on();
    standby.exits_with(0, "").await;
    let alone = b.hold("", "", "").await;
    assert_eq!(holder.said().matches("holding").count(), 1);
    holder.signal(Signal::TERM);
    drop(frozen);
    holder.exits_with(0, "").await;

    phase("a holder without --standby expects none");
    drop(alone);
    let _alone = b.hold("", "", "").await;
    finds(&cluster, "standby_lost", false).await;
    cluster.finish().await;
}
