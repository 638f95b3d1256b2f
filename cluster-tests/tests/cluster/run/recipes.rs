//! The lines of `recipes.md`, as they are written, while hosts are lost. `DOS_TEST_ROUNDS` says how often.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};
use rustix::process::Signal;

use super::{
    clients::three_hosts,
    site::{self, Host, Running, SUBNET, WITHIN},
};
use crate::monitoring::is_installed;

const PAGE: &str = include_str!("../../../../src/docs/recipes.md");

const PODMAN: &str = "podman --url unix:///run/engine";

/// Starts podman's service, with all its state in the host's own mounts. Its containers end with it, because they are in its PID namespace.
async fn start_engine(host: &Host) -> Running {
    host.sh(r#"for dir in /run /var/lib; do mount -t tmpfs none $dir; done; mount --make-shared /srv; mkdir /srv/root; cd /srv/root; ln -s usr/bin usr/lib usr/lib64 .
        printf '[containers]\ndefault_ulimits = []\nlog_driver = "k8s-file"\n[engine]\nevents_logger = "file"\n' > /srv/containers.conf"#).await;
    // crun refuses a host that shows both versions of cgroups, even if it is to use none.
    host.sh("! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified")
        .await;
    let engine = host.start("env CONTAINERS_CONF=/srv/containers.conf unshare --pid --fork --kill-child --mount-proc --propagation slave \
        podman --runtime crun --cgroup-manager cgroupfs --storage-driver vfs system service --time 0 unix:///run/engine");
    host.sh("timeout 60 sh -c 'until [ -S /run/engine ]; do sleep 0.1; done'")
        .await;
    engine
}

/// A recipe on two hosts. The first is the holder at the beginning.
pub(super) struct Kitchen {
    pub(super) runs: Vec<Running>,
    _engines: Vec<Running>,
    pub(super) hosts: [Host; 3],
    pub(super) cluster: TestCluster,
    line: String,
}

impl Kitchen {
    /// Runs all blocks of a section but the last on the first host, and then the last on both.
    pub(super) async fn open(section: &str, edit: fn(&str) -> String) -> Option<Self> {
        let has_program = match section {
            "A container" => is_installed("podman"),
            "etcd" | "Mosquitto" | "nginx" | "Prometheus" => is_installed(&section.to_lowercase()),
            _ => true,
        };
        let (cluster, hosts) = Box::pin(has_program.then(three_hosts)?).await?;
        let text = PAGE.split(&format!("\n## {section}\n")).nth(1).unwrap();
        let blocks = text
            .split("\n## ")
            .next()
            .unwrap()
            .split("```bash\n")
            .skip(1);
        let mut blocks: Vec<_> = blocks
            .map(|block| {
                edit(block.split("```").next().unwrap())
                    .replace("dos-cluster ", "$BIN ")
                    .replace("/etc/shop/", "/srv/etc/")
            })
            .collect();
        for host in &hosts {
            host.sh("mount -t tmpfs none /dev/shm; mkdir /srv/etc; echo secret > password; cp password $PROGRAMS/shop.py /srv/etc
                echo 'requirepass secret' > /srv/etc/redis.conf
                echo 'scrape_configs: [{job_name: own, scrape_interval: 100ms, static_configs: [{targets: [127.0.0.1:19090]}]}]' > /srv/etc/prometheus.yml").await;
        }
        let mut engines = Vec::new();
        for host in &hosts[..2] {
            let configuration = text
                .split("```conf\n")
                .nth(1)
                .unwrap_or_default()
                .split("```")
                .next()
                .unwrap();
            let file = format!(
                "echo '{}' > /srv/etc/{}.conf",
                configuration.replace("/etc/shop/", "/srv/etc/"),
                section.to_lowercase()
            );
            match section {
                "Mosquitto" => drop(host.sh(&format!("{file}; cd /srv/etc; mosquitto_passwd -c -b mosquitto.passwords shop secret; chown mosquitto mosquitto.passwords")).await),
                "nginx" => drop(host.sh(&format!("{file}; mount -t tmpfs none /var/lib; mkdir /var/lib/nginx")).await),
                "A container" => engines.push(start_engine(host).await),
                _ => {}
            }
        }
        // The hosts share their process ids, unlike real ones, so PostgreSQL would find the frozen server of its lock file.
        let mut line = blocks.pop().unwrap();
        if section == "PostgreSQL" && site::setting("DOS_TEST_ROUNDS", 1) > 1 {
            line = line.replace("setpriv", "unshare --pid --fork setpriv");
        }
        for block in blocks {
            hosts[0].sh(&format!("cd /\n{block}")).await;
        }
        let mut kitchen = Self {
            runs: Vec::new(),
            _engines: engines,
            hosts,
            cluster,
            line,
        };
        for host in 0..2 {
            let run = kitchen.start(host);
            kitchen.runs.push(run);
            kitchen.shows(["holder", "standby"][host], host).await;
        }
        Some(kitchen)
    }

    fn start(&self, host: usize) -> Running {
        self.hosts[host].start(&format!("env -C / {}", self.line))
    }

    /// Waits until a host is the holder, or a standby that has caught up.
    async fn shows(&self, role: &str, host: usize) {
        let name = format!("host{} ", host + 1);
        eventually(role, WITHIN, async || {
            let listed = self
                .cluster
                .client()
                .list_workers(None, dos_cluster::client::Floor::Linearizable)
                .await
                .map_err(|e| e.to_string())?;
            let lease = listed
                .workers
                .first()
                .and_then(|it| it.lease.clone())
                .unwrap_or_default();
            let mut runners: Vec<_> = lease.standbys.iter().filter(|it| it.caught_up).collect();
            if role == "holder" {
                runners = lease.holder.iter().collect();
            }
            check(runners.iter().any(|it| it.host.starts_with(&name)), || {
                format!("{lease:?}")
            })
        })
        .await;
    }

    /// Has a client write through the standby, loses the holder, and returns what the client reads then. `$HOST` is that standby.
    async fn survives(mut self, write: &str, read: &str) -> String {
        let client = |script| format!("HOST={SUBNET}.2\n{script}");
        self.hosts[2].sh(&client(write)).await;
        self.runs.remove(0);
        self.shows("holder", 1).await;
        let read = self.hosts[2].sh(&client(read)).await;
        self.runs.clear();
        self.cluster.finish().await;
        read
    }

    /// The times at which clients got an answer through a host.
    fn answers(&self, host: usize) -> Vec<f64> {
        let told = std::fs::read_to_string(self.cluster.dir().join("told")).unwrap_or_default();
        let through = format!(" {SUBNET}.{} ", host + 1);
        told.lines()
            .filter_map(|line| line.split_once(&through)?.1.parse().ok())
            .collect()
    }

    async fn serves(&self, host: usize) {
        let (before, enough) = (
            self.answers(host).len(),
            if self.line.contains("git daemon") {
                5
            } else {
                100
            },
        );
        eventually("clients get answers", WITHIN, async || {
            check(self.answers(host).len() > before + enough, String::new)
        })
        .await;
    }

    /// Returns how many acknowledged ids are missing.
    async fn lose_after_an_answer(&self, customers: &str, holder: usize) -> u64 {
        let (client, standby, pid) = (&self.hosts[2], 1 - holder, self.runs[holder].pid());
        self.shows("standby", standby).await;
        client
            .sh(&format!(
                "HOLDER={pid} {customers} last {SUBNET}.{}",
                holder + 1
            ))
            .await;
        self.shows("holder", standby).await;
        let missing = client
            .sh(&format!(
                "WRITES=1 {customers} verify {SUBNET}.{}",
                standby + 1
            ))
            .await;
        missing.trim().parse().unwrap()
    }

    /// Under load, loses the holder together with the leader in each round, and at last right after an answer. Returns how many
    /// acknowledged ids are missing after the first round that loses any.
    async fn rounds(mut self, kind: &str, faults: impl Iterator<Item = usize>) -> u64 {
        let customers = format!("python3 $PROGRAMS/customers.py {kind}");
        let load = self.hosts[2].start(&format!("{customers} load {SUBNET}.1 {SUBNET}.2"));
        let (mut missing, mut last) = (0, 0);
        for (round, fault) in faults.enumerate() {
            let (holder, standby) = (round % 2, 1 - round % 2);
            last = standby;
            self.shows("standby", standby).await;
            self.serves(standby).await;
            let (leader, before) = (self.cluster.leader().await, self.answers(standby).len());
            let fault = ["kill", "stop", "cut off"][fault % 3];
            match fault {
                "kill" => self.runs[holder].signal(Signal::KILL),
                "stop" => self.runs[holder].signal(Signal::STOP),
                _ => self.hosts[holder].plug(false),
            }
            match fault {
                "kill" => self.cluster.nodes[leader].kill9(),
                _ => self.cluster.nodes[leader].pause(),
            }
            self.shows("holder", standby).await;
            self.serves(standby).await;
            let answers = self.answers(standby);
            let gap = answers[before - 1..]
                .windows(2)
                .map(|pair| pair[1] - pair[0])
                .fold(0.0, f64::max);
            let verified = self.hosts[2]
                .sh(&format!("{customers} verify {SUBNET}.{}", standby + 1))
                .await;
            missing = verified.trim().parse().unwrap();
            phase(&format!(
                "round {round}: {fault}: no answer for {gap:.1} s; {missing} of {} are missing",
                self.answers(0).len() + self.answers(1).len()
            ));
            // Far above the goal, for a busy machine; but less than the clients' timeout.
            assert!(Duration::from_secs_f64(gap) < Duration::from_secs(30));
            if fault == "kill" {
                self.cluster.start_all();
                self.runs[holder] = self.start(holder);
            } else {
                self.cluster.nodes[leader].resume();
                self.runs[holder].signal(Signal::CONT);
                self.hosts[holder].plug(true);
            }
            self.cluster.ready().await;
            if missing > 0 {
                break;
            }
        }
        drop(load);
        if missing == 0 {
            missing = self.lose_after_an_answer(&customers, last).await;
        }
        self.runs.clear();
        self.cluster.finish().await;
        missing
    }
}

/// The programs begin with different faults, so that one round of each has all of them.
async fn loses_nothing(section: &str, first_fault: usize, edit: fn(&str) -> String) {
    let rounds = usize::try_from(site::setting("DOS_TEST_ROUNDS", 1)).unwrap();
    if let Some(kitchen) = Kitchen::open(section, edit).await {
        assert_eq!(
            kitchen
                .rounds(
                    &section.to_lowercase().replace("a container", "sqlite"),
                    (first_fault..).take(rounds)
                )
                .await,
            0
        );
    }
}

#[tokio::test]
async fn sqlite_loses_no_answer() {
    loses_nothing("SQLite", 2, str::to_owned).await;
}

#[tokio::test]
async fn redis_loses_no_answer() {
    loses_nothing("Redis", 1, str::to_owned).await;
}

#[tokio::test]
async fn postgresql_loses_no_answer() {
    loses_nothing("PostgreSQL", 0, str::to_owned).await;
}

#[tokio::test]
async fn postgresql_without_fsync_loses_no_answer_behind_the_gate() {
    loses_nothing("PostgreSQL", 0, |block| {
        block
            .replace(",gate=off", "")
            .replace("-c listen_addresses", "-c fsync=off -c listen_addresses")
    })
    .await;
}

#[tokio::test]
async fn without_the_gate_answers_are_lost() {
    if let Some(kitchen) =
        Kitchen::open("Redis", |block| ungated(block).replace("always", "no")).await
    {
        assert_ne!(kitchen.rounds("redis", [0; 20].into_iter()).await, 0);
    }
}

#[tokio::test]
async fn etcd_passes_its_check_with_authentication() {
    if let Some(kitchen) = Kitchen::open("etcd", str::to_owned).await {
        let etcdctl = "etcdctl --endpoints $HOST:2379 --dial-timeout 30s --command-timeout 30s";
        assert_eq!(
            kitchen
                .survives(
                    &format!("{etcdctl} put order tea; {etcdctl} user add root:secret; {etcdctl} auth enable"),
                    &format!("{etcdctl} --user root:secret get order")
                )
                .await,
            "order\ntea\n"
        );
    }
}

#[tokio::test]
async fn git_takes_a_push_although_the_last_holder_has_left_a_lock() {
    if let Some(kitchen) = Kitchen::open("git", str::to_owned).await {
        kitchen.hosts[0]
            .sh("until touch /srv/git/shop.git/refs/heads/next.lock; do sleep 0.1; done")
            .await;
        let push = "git init -q work; cd work; git -c user.name=a -c user.email=a@b commit -qm tea --allow-empty; git push -q git://$HOST/shop.git HEAD:refs/heads/main";
        let clone = "git clone -qb main git://$HOST/shop.git again; git -C again fsck; git -C again push -q origin main:next; git -C again log --format=%s";
        assert_eq!(kitchen.survives(push, clone).await, "tea\n");
    }
}

#[tokio::test]
async fn prometheus_keeps_the_samples_that_it_has_shown() {
    if let Some(kitchen) = Kitchen::open("Prometheus", str::to_owned).await {
        let samples = "curl -s \"$HOST:9090/api/v1/query?query=up%5B1h%5D\" | jq -c '.data.result[0].values[]'";
        let until_some = |file| {
            format!("until {samples} > {file} && test $(wc -l < {file}) -gt 3; do sleep 0.1; done")
        };
        let missing = format!("{}; grep -vxFf after before || true", until_some("after"));
        assert_eq!(kitchen.survives(&until_some("before"), &missing).await, "");
    }
}

fn ungated(block: &str) -> String {
    let (before, rest) = block.split_once("--publish '").unwrap();
    format!(
        "{before}--publish '{}",
        rest.replacen('\'', ",gate=off'", 1)
    )
}

fn with_remote_write(block: &str) -> String {
    block.replace(
        "--config.file",
        "--web.enable-remote-write-receiver --config.file",
    )
}

/// The image is the host's own `/usr`.
fn with_podman(block: &str) -> String {
    let image = "--cgroups disabled -v /usr:/usr:ro -v /srv/etc:/app:ro --rootfs /srv/root /usr/bin/python3 /app/shop.py /srv/shop/db";
    block.replace("docker", PODMAN).replace("shop-image", image)
}

#[tokio::test]
async fn sqlite_loses_no_answer_without_the_gate() {
    loses_nothing("SQLite", 0, |it| {
        ungated(it).replace("--standby", "--standby --sync-writes '*-wal'")
    })
    .await;
}

#[tokio::test]
async fn redis_with_threads_loses_no_answer_without_the_gate() {
    loses_nothing("Redis", 0, |it| {
        ungated(it).replace("--save", "--io-threads 2 --save")
    })
    .await;
}

#[tokio::test]
async fn etcd_loses_no_answer() {
    loses_nothing("etcd", 1, str::to_owned).await;
}

#[tokio::test]
async fn etcd_loses_no_answer_without_the_gate() {
    loses_nothing("etcd", 0, ungated).await;
}

#[tokio::test]
async fn git_loses_no_answer() {
    loses_nothing("git", 0, str::to_owned).await;
}

#[tokio::test]
async fn git_loses_no_answer_without_the_gate() {
    // The recipe's first block only creates the repository.
    loses_nothing("git", 0, |it| match it.contains("git daemon") {
        true => ungated(it),
        false => it.to_owned(),
    })
    .await;
}

#[tokio::test]
async fn prometheus_loses_no_answer() {
    loses_nothing("Prometheus", 2, with_remote_write).await;
}

#[tokio::test]
async fn prometheus_loses_no_answer_without_the_gate() {
    loses_nothing("Prometheus", 0, |it| {
        ungated(&with_remote_write(it)).replace("--standby", "--standby --sync-writes 'wal/*'")
    })
    .await;
}

#[tokio::test]
async fn mosquitto_loses_no_answer() {
    loses_nothing("Mosquitto", 1, str::to_owned).await;
}

#[tokio::test]
async fn mosquitto_loses_no_answer_without_the_gate() {
    loses_nothing("Mosquitto", 0, ungated).await;
}

#[tokio::test]
async fn nginx_loses_no_answer() {
    loses_nothing("nginx", 2, str::to_owned).await;
}

#[tokio::test]
async fn a_container_loses_no_answer() {
    loses_nothing("A container", 1, with_podman).await;
}

#[tokio::test]
async fn a_container_is_gone_before_the_standby_starts_its_own() {
    let Some(mut kitchen) = Kitchen::open("A container", with_podman).await else {
        return;
    };
    let [a, _, client] = &kitchen.hosts;
    client.sh(&format!("curl -fsS {SUBNET}.1/up")).await;
    a.plug(false);
    kitchen.shows("holder", 1).await;
    a.fails("curl -sS 127.0.0.1:3000/up", 7, &[]).await;
    client.sh(&format!("curl -fsS {SUBNET}.2/up")).await;
    kitchen.runs.clear();
    kitchen.cluster.finish().await;
}

#[tokio::test]
async fn nginx_sees_each_clients_address_and_no_forged_one() {
    let Some(mut kitchen) = Kitchen::open("nginx", str::to_owned).await else {
        return;
    };
    for (number, host) in (1..).zip(&kitchen.hosts) {
        host.sh(&format!("ip addr add fd00::{number}/64 dev eth0 nodad"))
            .await;
    }
    let client = &kitchen.hosts[2];
    for host in [1, 2] {
        assert_eq!(
            client
                .sh(&format!("curl -fsS {SUBNET}.{host}/whoami"))
                .await,
            format!("{SUBNET}.3")
        );
        assert_eq!(
            client.sh(&format!("curl -fsS [fd00::{host}]/whoami")).await,
            "fd00::3"
        );
        client
            .fails(
                &format!("curl -fsS --haproxy-protocol {SUBNET}.{host}/whoami"),
                22,
                &["400"],
            )
            .await;
    }
    kitchen.runs.clear();
    kitchen.cluster.finish().await;
}
