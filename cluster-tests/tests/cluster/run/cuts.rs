//! Money moves between three workers of one job. Every restore that succeeds has the right total.

use dos_cluster_tests::{ClusterOptions, eventually, load::scramble, phase, wait::check};

use super::{
    archive::{caught_up, restore_cluster, start},
    site::{Host, WITHIN, is_possible, next_second, setting},
};

const HISTORY: &str = "$BIN restore --copy";
const ARCHIVE: &str = "sh a restore";
const CHECK_MOUNTS: &str = "python3 $PROGRAMS/bank.py check /srv/a /srv/b /srv/c";

fn entries(checked: &str) -> u64 {
    let (total, entries) = checked.trim().split_once(' ').unwrap();
    assert_eq!(total, "3000");
    entries.parse().unwrap()
}

/// The number of entries in the restored ledgers; `None` after a refusal.
async fn restored(host: &Host, restore: &str, at: &str) -> Option<u64> {
    let script = format!(
        "rm -rf out; mkdir out; for w in a b c; do {restore} bank/$w --at {at} --to out/$w; done"
    );
    let output = host.output(&script).await;
    if output.code == 4 {
        return None;
    }
    let _ = output.done();
    Some(entries(
        &host.sh("python3 $PROGRAMS/bank.py check out/*").await,
    ))
}

/// Waits until each of the three ledgers has so many archived segments that end after now.
async fn await_segments(host: &Host, count: usize) {
    let now = host.sh("date +%s%3N").await;
    // A segment's name ends with the time of its last change.
    let script = format!(
        "for it in archive/*/*/segments/*; do [ $((0x${{it##*-}})) -le {} ] || echo ${{it%/*}}; done |
        uniq -c | awk '$1 >= {count}'",
        now.trim()
    );
    eventually("new transfers are archived", WITHIN, async || {
        let chains = host.sh(&script).await;
        check(chains.lines().count() >= 3, || chains)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_total_is_right_in_every_restore_that_succeeds() {
    if !is_possible() {
        return;
    }
    let seed = setting("DOS_TEST_SEED", 1);
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    let mut programs = Vec::new();
    for name in ["a", "b", "c", "idle"] {
        let mut program = host.start(&format!("$BIN run bank/{name} --dir /srv/{name} -- sh -c 'touch /srv/{name}/ledger; sync /srv/{name}; echo holding; exec cat'"));
        program.says("holding").await;
        programs.push(program);
    }
    let mut bank = host.start(&format!(
        "python3 $PROGRAMS/bank.py move {seed} /srv/a /srv/b /srv/c"
    ));
    bank.says("moving").await;
    // These segments reach beyond a whole second at which all workers have a state.
    next_second().await;
    await_segments(&host, 1).await;
    host.sh("ls archive/*/*/segments >early").await;

    let mut times = Vec::new();
    for nth in 0..4 {
        let millis = 950 + scramble(seed + nth) % 50;
        times.push(next_second().await.replace('Z', &format!(".{millis}Z")));
    }
    await_segments(&host, 1).await;
    host.sh("$BIN job bookmark bank saved").await;
    next_second().await;
    next_second().await;
    // One worker will lose two of these.
    await_segments(&host, 3).await;

    // This copy is the archive of a disaster in the middle of the transfers.
    cluster.nodes[0].pause();
    host.sh(&format!("until grep -q stopped /proc/{}/status; do :; done; mkdir lost; tar -C archive --exclude='*.tmp' -c . | tar -C lost -x", cluster.nodes[0].pid())).await;
    cluster.nodes[0].resume();
    bank.go_on();
    bank.exits_with(0, "").await;
    let last = entries(&host.sh(CHECK_MOUNTS).await);
    caught_up(&cluster).await;

    phase("the history and the archive");
    let saved = restored(&host, HISTORY, "saved").await.unwrap();
    assert!(0 < saved && saved < last);
    for source in [HISTORY, ARCHIVE] {
        let mut quiet = 0;
        for at in &times {
            quiet += usize::from(restored(&host, source, at).await.is_some());
        }
        assert!(quiet > 0, "only the exact time of a state is refused");
    }

    phase("a rewind to the savepoint, and back");
    let undo = host
        .sh("$BIN job rewind bank --at saved --yes -o json >rewound; jq -j .undo rewound")
        .await;
    for program in &mut programs {
        program.says_again("holding", 2).await;
    }
    assert_eq!(entries(&host.sh(CHECK_MOUNTS).await), saved);
    host.sh(&format!("{} --yes", undo.replace("dos-cluster", "$BIN")))
        .await;
    for program in &mut programs {
        program.says_again("holding", 3).await;
    }
    assert_eq!(entries(&host.sh(CHECK_MOUNTS).await), last);
    drop(programs);

    phase("a pruned archive");
    caught_up(&cluster).await;
    host.sh("sh a prune --keep-within 1s").await;
    assert_eq!(restored(&host, ARCHIVE, "saved").await, Some(saved));
    restored(&host, ARCHIVE, &times[3]).await;
    let said = restore_cluster(&mut cluster, &host).await;
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(restored(&host, HISTORY, "latest").await, Some(last));

    phase("a disaster, in which one worker's newest uploads are lost too");
    cluster.kill9_all();
    host.sh("busy=$(du -s lost/*/*/segments | sort -n | tail -n1 | cut -f2); cd $busy; rm $(ls | head -n2)").await;
    for (flags, most) in [
        ("--consistent", last),
        (&format!("--at {}", times[0]), saved),
    ] {
        cluster.kill9_all();
        cluster.nodes[0].wipe();
        let said = host
            .sh(&format!(
                "rm -r archive; cp -a lost archive; sh a restore --data-dir node1 {flags} 2>&1"
            ))
            .await;
        assert!(!said.contains("warning"), "{said}");
        crate::operator::servers::grow_from(&mut cluster, 0).await;
        assert!((40..most).contains(&restored(&host, HISTORY, "latest").await.unwrap()));
    }

    phase("a worker that lags by more than an interval, and times that were uploaded late");
    let restore = "$BIN backup restore lost --key-file key --data-dir";
    host.sh("cp -a lost whole").await;
    host.sh("for it in $(du -s lost/*/*/segments | sort -n | tail -n1 | cut -f2); do late=$(ls $it | grep -vxFf early); cd $it; rm $late; done").await;
    let flags = ["s behind", "--nearest", "--independent"];
    for at in ["", "--at latest"] {
        host.fails(&format!("{restore} lagging {at}"), 4, &flags)
            .await;
    }
    host.sh(&format!(
        "test ! -e lagging; {restore} lagging --independent"
    ))
    .await;
    for at in ["latest", &times[3]] {
        cluster.kill9_all();
        cluster.nodes[0].wipe();
        host.sh(&format!(
            "rm -r archive; cp -a lost archive; sh a restore --data-dir node1 --at {at} --nearest"
        ))
        .await;
        crate::operator::servers::grow_from(&mut cluster, 0).await;
        assert!(restored(&host, HISTORY, "latest").await.unwrap() < saved);
    }
    cluster.kill9_all();
    host.sh("rm -r archive; cp -a whole archive").await;
    host.sh("touch -d '2 hours' archive/*/*/segments/*").await;
    // Thinning affects a time only if a transfer follows in the same minute.
    let at = times.iter().min_by_key(|it| it.rsplit(':').next()).unwrap();
    assert_eq!(restored(&host, ARCHIVE, at).await, None);
    cluster.finish().await;
}
