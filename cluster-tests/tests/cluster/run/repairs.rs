//! A host repairs its copy in place, and receives only what differs.

use dos_cluster_tests::phase;

use super::{
    copies::{CUT_OFF, STORE, UNPLUG},
    site::{Host, MOUNT_DISK, Running, cluster_on_network, has_standby, is_possible, noise, shows},
    sizes::{SUM, change, uploads},
};

/// What `run` logs after a repair, and before one that reads the whole copy.
const REPAIRED: &str = "up to date in place";
const COMPARED: &str = "the cluster's hashes";
const PREFETCHED: &str = "fetched while the program ran";
/// Each step changes 1 MiB. A repair also compares up to 1 MiB of the journal, and follows the last record.
const RECEIVED_BYTES_MAX: u64 = 4 << 20;

fn start(host: &Host) -> Running {
    host.start("$RUN --standby --log info,fuser=error -- sh -c 'echo holding; cat'")
}

async fn sum(host: &Host) -> String {
    host.sh(&format!("cd /srv/shop; {SUM}")).await
}

async fn cut_power(host: &Host, running: Running) {
    host.sh(CUT_OFF).await;
    drop(running);
    host.sh(&format!("{UNPLUG}; {MOUNT_DISK}")).await;
}

async fn has_received_little(host: &Host, before: u64) {
    let bytes = host.received_bytes().await - before;
    assert!(bytes <= RECEIVED_BYTES_MAX, "{bytes} bytes were received");
}

async fn one_file_costs_little(host: &Host) {
    phase("one file, and its changes");
    let before = host.received_bytes().await;
    let script = "$BIN restore shop/db --copy --at good --path upload0001 --to /srv/one >&2; cmp /srv/one/* /srv/shop/upload0001
        $BIN worker changes shop/db upload0001";
    assert!(host.sh(script).await.contains("removed"));
    has_received_little(host, before).await;
}

/// The bounds are the same for each size.
async fn a_host_receives_what_has_changed(uploads_mib: u64) {
    if !is_possible() {
        return;
    }
    let cluster = cluster_on_network().await;
    let a = Host::on_network(&cluster, 1).await;
    let b = Host::on_network(&cluster, 2).await;
    b.add_disk(400).await;
    let files = format!("{}; {}", uploads(uploads_mib), noise("db", 4, 1));
    let good = change(&a, &files).await;
    let mut first = start(&a);
    first.says("holding").await;
    let mut second = start(&b);
    second.says("has caught up").await;

    phase("a rewind");
    let before = [a.received_bytes().await, b.received_bytes().await];
    a.sh(&format!(
        "$BIN worker bookmark shop/db good; rm /srv/shop/upload0001; echo new > /srv/shop/new; {}
        $BIN worker rewind shop/db --at good --yes",
        noise("db", 1, 1)
    ))
    .await;
    first.says_again("holding", 2).await;
    second.says(REPAIRED).await;
    has_received_little(&a, before[0]).await;
    // The standby has also received the changes that were undone.
    has_received_little(&b, before[1] + (1 << 20)).await;
    assert_eq!(sum(&a).await, good);

    one_file_costs_little(&a).await;

    phase("the holder loses its link, with changes that never arrive");
    a.sh("echo sent > /srv/shop/sent; sync /srv/shop/sent")
        .await;
    a.plug(false);
    a.sh("cd /srv/shop; echo lost | dd of=upload0002 conv=notrunc status=none; : > upload0003")
        .await;
    second.says("holding").await;
    b.sh("rm /srv/shop/sent").await;
    assert_eq!(sum(&b).await, good);
    b.sh(&noise("db", 1, 1)).await;
    let newest = sum(&b).await;
    let before = a.received_bytes().await;
    a.plug(true);
    first.says_again(REPAIRED, 2).await;
    has_received_little(&a, before).await;
    shows(&cluster, "the standby has caught up", |it| {
        let mut standbys = it["standbys"].as_array().into_iter().flatten();
        standbys.any(|it| it["caught_up"] == true && it["host"].to_string().contains("host1"))
    })
    .await;
    a.sh("$BIN worker switchover shop/db").await;
    first.says_again("holding", 3).await;
    assert_eq!(sum(&a).await, newest);
    for said in [first.said(), second.said()] {
        assert!(!said.contains(COMPARED), "{said}");
    }

    phase("the other host loses its power");
    b.sh("sync -f /srv/below").await;
    cut_power(&b, second).await;
    let export = "$BIN export --dir /srv/shop --to /srv/torn";
    b.fails(export, 4, &["may be torn", "--allow-torn"]).await;
    b.sh("test ! -e /srv/torn").await;
    b.fails(
        &format!("{export} --allow-torn; rm -r /srv/torn"),
        0,
        &["may be corrupt"],
    )
    .await;
    a.sh(&noise("db", 1, 1)).await;
    let newest = sum(&a).await;
    first.go_on();
    first.exits_with(0, "").await;
    let before = b.received_bytes().await;
    assert_eq!(change(&b, "true").await, newest);
    has_received_little(&b, before).await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_host_receives_what_has_changed_of_8_mib() {
    a_host_receives_what_has_changed(8).await;
}

#[tokio::test]
async fn a_host_receives_what_has_changed_of_80_mib() {
    a_host_receives_what_has_changed(80).await;
}

#[tokio::test]
async fn an_interrupted_repair_leaves_no_copy_that_passes_for_whole() {
    if !is_possible() {
        return;
    }
    let cluster = cluster_on_network().await;
    let a = Host::on_network(&cluster, 1).await;
    a.add_disk(200).await;
    let good = change(&a, &uploads(8)).await;
    for is_power_cut in [false, true] {
        phase(if is_power_cut {
            "a power cut"
        } else {
            "a kill"
        });
        let rewind = "$BIN worker rewind shop/db --at good --yes; $BIN worker bookmark shop/db good --rm --yes";
        a.sh("$BIN worker bookmark shop/db good").await;
        change(&a, &uploads(8)).await;
        a.sh(rewind).await;
        a.receive_at("4mbit");
        let running = start(&a);
        a.sh(&format!("until [ -e {STORE}/repairing ] && grep -q in-use {STORE}/.dos-worker; do sleep 0.02; done; sync {STORE}"))
            .await;
        match is_power_cut {
            true => cut_power(&a, running).await,
            false => drop(running),
        }
        a.receive_at("1gbit");
        a.fails(
            "$BIN export --dir /srv/shop --to /srv/out",
            1,
            &["resync was interrupted"],
        )
        .await;
        assert_eq!(change(&a, "true").await, good);
        let exported = format!(
            "$BIN export --dir /srv/shop --to /srv/out >&2; cd /srv/out; {SUM}; rm -r /srv/out"
        );
        assert_eq!(a.sh(&exported).await, good);
    }
    cluster.finish().await;
}

#[tokio::test]
async fn the_program_runs_while_a_rewind_is_fetched_and_what_is_left_is_shown() {
    if !is_possible() {
        return;
    }
    let cluster = cluster_on_network().await;
    let a = Host::on_network(&cluster, 1).await;
    let good = change(&a, &format!("{}; echo same > kept", uploads(16))).await;
    let mut running = start(&a);
    running.says("holding").await;
    a.sh("$BIN worker bookmark shop/db good; touch /srv/shop/x; sync /srv/shop; $BIN worker bookmark shop/db wrong; rm /srv/shop/upload*; sync /srv/shop")
        .await;
    a.receive_at("4mbit");
    let rewind = async |to| {
        cluster
            .cli(&["worker", "rewind", "shop/db", "--at", to, "--yes"])
            .await
    };
    let is_fetching = || {
        shows(&cluster, "much is left", |it| {
            it["repairs"][0]["left_bytes"].as_u64() > Some(4 << 20)
        })
    };
    let corrected = async {
        is_fetching().await;
        rewind("good").await
    };
    let meanwhile = async {
        let _ = rewind("wrong")
            .await
            .exits_with(4, &["interrupted this one"]);
        a.sh("cd /srv/shop; echo more >> kept; echo new > upload0003; echo new > new; sync .")
            .await;
        a.receive_at("1gbit");
    };
    let (rewound, ()) = tokio::join!(corrected, meanwhile);
    let _ = rewound.done();
    running.says_again("holding", 2).await;
    running.says(PREFETCHED).await;
    assert_eq!(sum(&a).await, good);
    shows(&cluster, "nothing is left", |it| it["repairs"][0].is_null()).await;

    phase("Ctrl-C prints the undo of the rewind that goes on");
    a.sh("rm /srv/shop/upload*; sync /srv/shop").await;
    let replaced = sum(&a).await;
    a.receive_at("4mbit");
    let mut command = a.start("$BIN worker rewind shop/db --at good --yes");
    is_fetching().await;
    command.signal(rustix::process::Signal::INT);
    assert_eq!(command.exits().await.code(), Some(130));
    a.receive_at("1gbit");
    running.says_again("holding", 3).await;
    let said = command.said();
    let undo = said
        .split([' ', ','])
        .find(|it| it.starts_with("undo-"))
        .expect(&said);
    a.sh(&format!("$BIN worker rewind shop/db --at {undo} --yes"))
        .await;
    assert_eq!(sum(&a).await, replaced);
    drop(running);
    cluster.finish().await;
}

#[tokio::test]
async fn the_tables_of_many_files_follow_a_switchover_and_a_rewind_in_memory() {
    const PICTURE: &str =
        "cd /srv/shop; ls many | md5sum; stat -c '%n %a %h %s' * many/1?; cat many/1?";
    let Some((cluster, a, b)) = super::site::two_hosts().await else {
        return;
    };
    a.sh("mkdir -p /srv/shop/many; (cd /srv/shop/many; seq 10100 | xargs touch); $RUN --import -- true").await;
    let mut first = start(&a);
    first.says("holding").await;
    let mut second = start(&b);
    second.says("has caught up").await;
    a.sh("cd /srv/shop/many; echo one > 1; mv 1 10; rm 11 2??; chmod 600 12; ln 13 ../link; mkdir ../new; sync .").await;
    let good = a.sh(PICTURE).await;
    a.sh("$BIN worker switchover shop/db").await;
    second.says("holding").await;
    assert_eq!(b.sh(PICTURE).await, good);
    b.sh("$BIN worker bookmark shop/db good; cd /srv/shop/many; mv 14 10; rm ../link; seq 20000 20200 | xargs touch; cd /
        $BIN worker rewind shop/db --at good --yes").await;
    second.says_again("holding", 2).await;
    assert_eq!(b.sh(PICTURE).await, good);
    // As a standby, it compares its files with the list that the rewind has left.
    has_standby(&cluster).await;
    b.sh("$BIN worker switchover shop/db").await;
    second.says_again("has caught up", 2).await;
    assert!(!second.said().contains("corrupt"), "{}", second.said());
    drop((first, second));
    cluster.finish().await;
}
