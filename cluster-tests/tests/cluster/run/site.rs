//! A cluster on a private network, and hosts on it. Each has its own `/srv`, so the same line runs on all of them.

use std::{
    fs::{self, File},
    io::Read,
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dos_cluster::{client::Floor, pb};
use dos_cluster_tests::{
    CliOutput, Need, TestCluster, TestNode, cli, eventually, mounts, needs, skip, wait::check,
};
use rustix::{
    process::{Pid, Signal, kill_process},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

pub(crate) const WITHIN: Duration = Duration::from_secs(120);
/// Mounts the disk of [`Host::add_disk`].
pub(crate) const MOUNT_DISK: &str =
    "mount -o loop /srv/image /srv/shop; mount --bind /srv/shop /srv/below";
/// Exists in the test's namespaces only.
pub(crate) const SUBNET: &str = "10.84.0";

/// Whether this user may mount FUSE in namespaces; says so if not.
pub(crate) fn is_possible() -> bool {
    mounts::are_allowed() && needs::has_fuse()
}

/// The path of a tool that the Makefile installs; skips the test if it is missing.
pub(crate) fn tool(variable: &str) -> Option<String> {
    let path = std::env::var(variable)
        .ok()
        .filter(|path| Path::new(path).exists());
    if path.is_none() {
        skip(
            Need::Make,
            &format!("{variable} names no program; `make programs` installs it"),
        );
    }
    path
}

/// New namespaces, which end with this.
struct Namespaces(Child);

impl Namespaces {
    fn new(kinds: &str, setup: &str) -> Self {
        let mut command = Command::new("unshare");
        command.args([kinds, "sh", "-ec", &format!("{setup}\necho; exec cat")]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        Self(child)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        self.0.wait().ok();
    }
}

/// Moves the test's thread into a new network, and starts a cluster there.
pub(crate) async fn cluster_on_network() -> TestCluster {
    let threads = tokio::runtime::Handle::current().runtime_flavor();
    assert_eq!(
        threads,
        tokio::runtime::RuntimeFlavor::CurrentThread,
        "other threads would dial the machine's real network"
    );

    let switch = format!(
        "ip link set lo up; ip link add switch up address 02:00:00:00:00:01 type bridge; ip addr add {SUBNET}.254/24 dev switch"
    );
    let network = Namespaces::new("-n", &switch);
    let file = File::open(format!("/proc/{}/ns/net", network.0.id())).unwrap();
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let nodes = ["n1", "n2", "n3"].map(|name| {
        let mut node = TestNode::new(dir.path(), name, &[]);
        node.add_flags(&["--insecure"]);
        node.addresses.client = node
            .addresses
            .client
            .replace("127.0.0.1", &format!("{SUBNET}.254"));
        node
    });
    TestCluster::formed(dir, nodes.into()).await
}

/// A machine named `hostN`. In its scripts `$RUN` is the line up to the program's `--`, `$BIN` the program under test, and `$PROGRAMS`
/// the folder of the programs in Python. They start in the cluster's directory, which all hosts share.
pub(crate) struct Host {
    namespaces: Namespaces,
    name: String,
    shared: PathBuf,
    endpoints: String,
}

impl Host {
    /// One that reaches the cluster over loopback.
    pub(crate) fn new(cluster: &TestCluster, number: usize) -> Self {
        Self::with("-mui", cluster, number)
    }

    /// One with a cable to the switch of [`cluster_on_network`].
    pub(crate) async fn on_network(cluster: &TestCluster, number: usize) -> Self {
        let host = Self::with("-muin", cluster, number);
        let (name, pid) = (&host.name, host.namespaces.0.id());
        ip(&format!(
            "link add {name} up master switch type veth peer name eth0 netns {pid}"
        ));
        host.sh(&format!(
            "ip link set lo up; ip addr add {SUBNET}.{number}/24 dev eth0; ip link set eth0 up"
        ))
        .await;
        host
    }

    fn with(kinds: &str, cluster: &TestCluster, number: usize) -> Self {
        let (name, shared) = (format!("host{number}"), cluster.dir().to_owned());
        let disk = shared.join(&name).display().to_string();
        let namespaces = Namespaces::new(
            kinds,
            &format!("hostname {name}; mkdir -m 755 {disk}; mount --bind {disk} /srv"),
        );
        Self {
            namespaces,
            name,
            shared,
            endpoints: cluster.endpoints(),
        }
    }

    /// Without its cable, the host's packets are lost silently.
    pub(crate) fn plug(&self, is_plugged: bool) {
        ip(&format!(
            "link set {} {}",
            self.name,
            if is_plugged {
                "master switch"
            } else {
                "nomaster"
            }
        ));
    }

    /// Slows the cable down towards the host, to a rate such as `80mbit`.
    pub(crate) fn receive_at(&self, rate: &str) {
        let name = &self.name;
        network(
            "tc",
            &format!("qdisc replace dev {name} root tbf rate {rate} burst 256kb latency 300ms"),
        );
    }

    pub(crate) async fn received_bytes(&self) -> u64 {
        let bytes = self
            .sh("ip -s -j link show eth0 | jq .[0].stats64.rx.bytes")
            .await;
        bytes.trim().parse().unwrap()
    }

    fn command(&self, script: &str) -> Command {
        let mut command = cli::command_of("nsenter".as_ref());
        command.args([
            "-t",
            &self.namespaces.0.id().to_string(),
            "-m",
            "-u",
            "-i",
            "-n",
            "sh",
            "-ec",
        ]);
        command.arg(format!("cd $0\n{script}")).arg(&self.shared);
        let line = format!(
            "{} run --job shop --worker db --dir /srv/shop",
            cli::binary().display()
        );
        command
            .env("RUN", line)
            .env("BIN", cli::binary())
            .env("DOS_CLUSTER_ENDPOINTS", &self.endpoints);
        command
            .env(
                "PROGRAMS",
                Path::new(env!("CARGO_MANIFEST_DIR")).join("python/programs"),
            )
            .env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    pub(crate) async fn output(&self, script: &str) -> CliOutput {
        cli::run_within(2 * WITHIN, self.command(script), &[]).await
    }

    /// Runs a script that must succeed; returns what it prints.
    pub(crate) async fn sh(&self, script: &str) -> String {
        self.output(script).await.done().stdout
    }

    /// For destructors.
    pub(crate) fn sh_blocking(&self, script: &str) {
        assert!(
            self.command(script).status().unwrap().success() || std::thread::panicking(),
            "{script}"
        );
    }

    pub(crate) async fn fails(&self, script: &str, code: i32, words: &[&str]) {
        let _ = self.output(script).await.exits_with(code, words);
    }

    /// Gives the host an ext4 of so many MiB at `/srv/shop`. `/srv/below` shows it without the mount of `run`.
    pub(crate) async fn add_disk(&self, mib: u64) {
        self.sh(&format!("cd /srv; truncate -s {mib}M image; mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 image; mkdir shop below\n{MOUNT_DISK}")).await;
    }

    /// Starts `run --standby` with a program that prints its files, and waits until it has caught up.
    pub(crate) async fn stand_by(&self, flags: &str) -> Running {
        let mut running = self.start(&format!(
            "$RUN --standby {flags} -- sh -c 'cd /srv/shop; grep -r . . | sort; echo holding; cat'"
        ));
        running.says("has caught up").await;
        running
    }

    /// Starts one command in the background.
    pub(crate) fn start(&self, line: &str) -> Running {
        let (file, log) = tempfile::NamedTempFile::new_in(&self.shared)
            .unwrap()
            .keep()
            .unwrap();
        let mut command = self.command(&format!("exec {line}"));
        command
            .stdin(Stdio::piped())
            .stdout(file.try_clone().unwrap())
            .stderr(file);
        Running {
            child: command.spawn().unwrap(),
            log,
        }
    }

    /// Starts `run` with a shell that runs `before`, waits for [`Running::go_on`], and runs `after`, in the mount.
    pub(crate) async fn hold(&self, flags: &str, before: &str, after: &str) -> Running {
        let mut running = self.start(&format!(
            "$RUN {flags} -- sh -ec 'cd /srv/shop\n{before}\necho holding; cat\n{after}'"
        ));
        running.says("holding").await;
        running
    }
}

fn ip(words: &str) {
    network("ip", words);
}

pub(crate) fn network(program: &str, words: &str) {
    let status = Command::new(program)
        .args(words.split(' '))
        .status()
        .unwrap();
    assert!(status.success(), "{program} {words}");
}

/// A process that is killed when this is dropped.
pub(crate) struct Running {
    child: Child,
    log: PathBuf,
}

impl Running {
    pub(crate) fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) fn assert_alive(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None);
    }

    pub(crate) async fn says(&mut self, words: &str) {
        self.says_again(words, 1).await;
    }

    /// Waits until it has said something so often.
    pub(crate) async fn says_again(&mut self, words: &str, times: usize) {
        eventually(words, WITHIN, async || {
            check(self.said().matches(words).count() >= times, String::new)
                .inspect_err(|_| self.assert_alive())
        })
        .await;
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The most memory that it has had.
    pub(crate) fn peak_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Closes its input.
    pub(crate) fn go_on(&mut self) {
        self.child.stdin = None;
    }

    pub(crate) async fn exits(&mut self) -> ExitStatus {
        eventually("it exits", WITHIN, async || {
            self.child.try_wait().unwrap().ok_or_else(String::new)
        })
        .await
    }

    pub(crate) async fn exits_with(mut self, code: i32, words: &str) {
        assert_eq!(self.exits().await.code(), Some(code));
        assert!(self.said().contains(words), "{words:?} is missing");
    }
}

impl Drop for Running {
    #[expect(clippy::print_stdout, reason = "shown when the test has failed")]
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            println!(
                "process {} said:\n{}",
                self.child.id(),
                fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}

/// A cluster of one node, and two hosts; `None` where that is not possible.
pub(crate) async fn two_hosts() -> Option<(TestCluster, Host, Host)> {
    if !is_possible() {
        return None;
    }
    let cluster = TestCluster::start_with(dos_cluster_tests::ClusterOptions::for_all_users()).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    Some((cluster, a, b))
}

/// What `worker show` says of the hosts' worker.
pub(crate) async fn shown(cluster: &TestCluster) -> serde_json::Value {
    let shown = cluster.cli(&["worker", "show", "shop/db", "-o", "json"]);
    shown.await.done().json()
}

/// Spares the next `run` the wait for the long lease of one that is gone.
pub(crate) async fn free_lease(cluster: &TestCluster) {
    let (client, worker) = (cluster.client(), "shop/db".parse().unwrap());
    eventually("the lease is freed", WITHIN, async || {
        let listed = client.list_workers(None, Floor::Linearizable).await;
        let revision = listed.unwrap().workers[0].lease.as_ref().unwrap().revision;
        let freed = client.free_lease(&worker, revision, "the test").await;
        check(freed.unwrap(), String::new)
    })
    .await;
}

/// Waits until `worker show` says something.
pub(crate) async fn shows(
    cluster: &TestCluster,
    what: &str,
    holds: impl Fn(&serde_json::Value) -> bool,
) {
    eventually(what, WITHIN, async || {
        let shown = shown(cluster).await;
        check(holds(&shown), || shown.to_string())
    })
    .await;
}

/// Waits until the cluster knows that the standby has caught up. The standby says so earlier.
pub(crate) async fn has_standby(cluster: &TestCluster) {
    shows(cluster, "a standby has caught up", |it| {
        it["standbys"][0]["caught_up"] == true
    })
    .await;
}

/// Waits until `status` has a finding, or has it no more.
pub(crate) async fn finds(cluster: &TestCluster, name: &str, is_found: bool) {
    eventually(name, WITHIN, async || {
        let status = cluster.cli(&["status", "-o", "json"]).await.done().stdout;
        check(status.contains(&format!("\"{name}\"")) == is_found, || {
            status
        })
    })
    .await;
}

/// The store of the hosts' worker, as the cluster has it.
pub(crate) async fn store(cluster: &TestCluster) -> pb::JournalStat {
    let (client, journal) = (cluster.client(), crate::journal("shop/db/dos-run.store"));
    let stat = client.stat(&journal, Floor::Linearizable).await;
    stat.unwrap().stat.unwrap()
}

pub(crate) async fn folds(cluster: &TestCluster) -> u64 {
    store(cluster).await.folded.map_or(0, |folded| folded.count)
}

/// Waits until there were more folds than `before`, and none is under way.
pub(crate) async fn is_folded(cluster: &TestCluster, before: u64) {
    eventually("the history is folded", WITHIN, async || {
        let stat = store(cluster).await;
        let is_folded = stat.folded.is_some_and(|folded| folded.count > before);
        check(is_folded && stat.folding.is_none(), || format!("{stat:?}"))
    })
    .await;
}

/// Waits for the next whole second, and returns it as `--at` takes it. It means the files that are durable now.
pub(crate) async fn next_second() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let next = Duration::from_secs(now.as_secs() + 1);
    tokio::time::sleep(next - now + Duration::from_millis(5)).await;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + next).to_string()
}

/// A script that overwrites a file with so many MiB of noise, so many times.
pub(crate) fn noise(file: &str, mib: u64, times: u64) -> String {
    format!(
        "for _ in $(seq {times}); do dd if=/dev/urandom of=/srv/shop/{file} bs=1M count={mib} iflag=fullblock conv=fsync,notrunc status=none; done"
    )
}

/// A number that the environment may give.
pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}
