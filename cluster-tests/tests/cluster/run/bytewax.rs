//! The recipe for Bytewax, with two processes on three hosts.

use dos_cluster_tests::phase;

use super::{
    archive::{add_archive, caught_up, restore_cluster},
    clients::three_hosts,
    site::{Host, Running, SUBNET, tool},
};

/// The recipe's three blocks: on each host, once, and for each process.
fn recipe(python: &str) -> Vec<String> {
    let page = include_str!("../../../../src/docs/recipes.md");
    let section = page
        .split("\n## ")
        .find(|it| it.starts_with("Bytewax"))
        .unwrap();
    let blocks = section
        .split("```bash\n")
        .skip(1)
        .map(|it| it.split("```").next().unwrap());
    blocks
        .map(|it| {
            it.replace("dos-cluster ", "$BIN ")
                .replace("python ", &format!("{python} "))
                .replace("sums:flow", "bytewax_sums:flow")
        })
        .collect()
}

/// Keeps a process running, as a unit with `Restart=always` would.
fn keep(hosts: &[Host], host: usize, process: usize) -> Running {
    hosts[host].start(&format!(
        "env N={process} ADDRESS={SUBNET}.{} SHARED=$PWD PYTHONPATH=$PROGRAMS \
         unshare --pid --fork --kill-child --mount-proc sh -c 'while :; do sh process; sleep 1; done'",
        host + 1
    ))
}

/// Lets the inputs count up to a limit, and waits until all ten sums are exact.
async fn counts_to(host: &Host, limit: u64) {
    let exact = (0..10).map(|key| {
        format!(
            "sum[{key}] == {}",
            2 * (key..limit).step_by(10).sum::<u64>()
        )
    });
    let exact = Vec::from_iter(exact).join(" && ");
    host.sh(&format!("echo {limit} > limit; until awk '{{ sum[$1] = $2 }} END {{ exit !({exact}) }}' sums; do sleep 0.2; done")).await;
}

/// The least number at which an input has resumed since the last call.
async fn resumed_at(host: &Host) -> u64 {
    host.sh("sort -n resumed | head -n1; : > resumed")
        .await
        .trim()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn its_sums_are_exact_after_a_lost_host_a_rewind_and_the_loss_of_all_machines() {
    let (Some(python), Some((mut cluster, hosts))) =
        (tool("DOS_TEST_PYTHON"), Box::pin(three_hosts()).await)
    else {
        return;
    };
    add_archive(&mut cluster, None).await;
    let (blocks, first) = (recipe(&python), &hosts[0]);
    std::fs::write(cluster.dir().join("process"), &blocks[2]).unwrap();
    for host in &hosts {
        host.sh("touch limit sums; cp /etc/hosts /srv/hosts; mount --bind /srv/hosts /etc/hosts")
            .await;
    }
    first.sh(&blocks[1]).await;
    let mut running: Vec<_> = hosts.iter().map(|it| it.start(&blocks[0])).collect();
    running.push(keep(&hosts, 0, 0));
    let lost = keep(&hosts, 1, 1);
    counts_to(first, 1000).await;
    assert_eq!(resumed_at(first).await, 0);

    phase("a host is lost with the leader, while the inputs count");
    let mut standby = keep(&hosts, 2, 1);
    standby.says("has caught up").await;
    running.push(standby);
    let leader = cluster.leader().await;
    first.sh("$BIN job bookmark sums early; : > sums; echo 2000 > limit; until [ -s sums ]; do sleep 0.1; done").await;
    hosts[1].plug(false);
    cluster.nodes[leader].kill9();
    drop(lost);
    counts_to(first, 2000).await;
    assert!(resumed_at(first).await > 0);
    cluster.nodes[leader].start();

    phase("a rewind");
    first.sh("$BIN job rewind sums --at early --yes").await;
    counts_to(first, 2500).await;
    assert!((1..=1000).contains(&resumed_at(first).await));

    phase("all servers and copies are lost");
    caught_up(&cluster).await;
    running.clear();
    restore_cluster(&mut cluster, first).await;
    for (host, process) in [(0, 1), (2, 0)] {
        hosts[host]
            .sh(&format!("rm -rf /srv/sums/p{process}"))
            .await;
        running.extend([hosts[host].start(&blocks[0]), keep(&hosts, host, process)]);
    }
    counts_to(first, 3000).await;
    assert!(resumed_at(first).await > 1000);
    drop(running);
    cluster.finish().await;
}
