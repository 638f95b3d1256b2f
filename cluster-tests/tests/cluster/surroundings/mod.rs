//! What surrounds a process: the log that it writes, the signals that it gets, the connections that it may have.

mod collectors;

use std::{
    io::{ErrorKind, Read},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use dos_cluster_tests::{
    ClusterOptions, Need, TestCluster, TestNode, cli, cli_with_stdin, cluster::SETTLE_WITHIN,
    eventually, phase, skip, wait::check,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// A process that is killed when this is dropped.
struct Running(Child);

impl Running {
    fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Its exit code, -1 for a signal.
    async fn ended(&mut self) -> i32 {
        let status = eventually("the process ends", SETTLE_WITHIN, async || {
            let status = self.0.try_wait().unwrap();
            status.ok_or_else(|| "it runs".to_owned())
        });
        status.await.code().unwrap_or(-1)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

async fn first_answer(node: &TestNode) {
    eventually("the node answers", SETTLE_WITHIN, async || {
        node.get("/livez").await.map(|_| ())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_nobody_takes_neither_ends_nor_holds_up_a_node() {
    let (reader, gone) = std::io::pipe().unwrap();
    drop(reader);
    let (mut standing, unread) = std::io::pipe().unwrap();
    let full = std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let logs: [(&str, Stdio); 3] = [
        ("a full disk", full.into()),
        ("a pipe whose reader has gone", gone.into()),
        ("a pipe whose reader stands still", unread.into()),
    ];
    for (what, log) in logs {
        phase(what);
        let dir = tempfile::tempdir().unwrap();
        // More than a pipe and the queue before it hold.
        let node = TestNode::new(dir.path(), "node", &["--log".into(), "trace".into()]);
        let mut serve = node.serve();
        let mut running = Running::start(serve.stdout(Stdio::null()).stderr(log));
        first_answer(&node).await;
        let init = ["init", "--nodes", node.address()];
        let _ = cli(node.address(), &init).await.done();
        let (append, bytes) = (["journal", "append", "j/w/log"], vec![7; 4 << 20]);
        let _ = cli_with_stdin(node.address(), &append, &bytes).await.done();
        running.signal(Signal::TERM);
        assert_eq!(running.ended().await, 0, "it stops in order");
    }
    let mut read = Vec::new();
    standing.read_to_end(&mut read).unwrap();
    assert!(read.len() >= 32 << 10, "it had been full: {}", read.len());
}

#[test]
fn help_and_version_fail_on_a_full_disk_but_not_on_a_closed_pipe() {
    for line in ["--version", "--help", "run --help", "help run"] {
        let print_to = |stdout: Stdio| {
            let mut command = cli::command();
            let output = command.args(line.split(' ')).stdout(stdout).output();
            let output = output.unwrap();
            (output.status, String::from_utf8(output.stderr).unwrap())
        };

        let full = std::fs::File::options().write(true).open("/dev/full");
        let (status, said) = print_to(full.unwrap().into());
        assert_eq!(status.code(), Some(1), "{line}");
        assert!(said.contains("cannot write to stdout"), "{line}: {said}");

        let (reader, closed) = std::io::pipe().unwrap();
        drop(reader);
        let (status, said) = print_to(closed.into());
        assert!(status.success() && said.is_empty(), "{line}: {said}");
    }
}

/// Whether this process was started with SIGHUP ignored, as by nohup. Its programs inherit that.
fn ignores_sighup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = u64::from_str_radix(ignored.unwrap().trim(), 16).unwrap();
    ignored & 1 == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_leaves_a_node_and_a_gateway_at_work() {
    if ignores_sighup() {
        skip(
            Need::Make,
            "these tests run under nohup, and so do their programs, which respect that",
        );
        return;
    }
    let cluster = TestCluster::start(1).await;
    let node = &cluster.nodes[0];
    let pid = Pid::from_raw(i32::try_from(node.pid()).unwrap()).unwrap();
    kill_process(pid, Signal::HUP).unwrap();
    node.logs(&["SIGHUP changes nothing"], SETTLE_WITHIN).await;

    let log = cluster.dir().join("gateway.log");
    let mut gateway = cli::command();
    gateway
        .args(["gateway", "--listen", "127.0.0.1:0", "--endpoints"])
        .arg(node.address())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap());
    let mut gateway = Running::start(&mut gateway);
    let logged = async |words: &str| {
        eventually(words, SETTLE_WITHIN, async || {
            let log = std::fs::read_to_string(&log).unwrap();
            check(log.contains(words), || log.clone())
        })
        .await;
    };
    logged("serving legacy workers").await;
    gateway.signal(Signal::HUP);
    logged("SIGHUP changes nothing").await;
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.ended().await, 0);
    let _ = cluster.cli(&["status"]).await.done();
    cluster.finish().await;
}

/// The system keeps signals from the first process of a container that does not handle them.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_a_containers_first_process_ends_at_ctrl_c() {
    let in_container = ["--pid", "--fork", "--kill-child"];
    let tried = Command::new("unshare")
        .args(in_container)
        .arg("true")
        .output();
    if !tried.as_ref().is_ok_and(|tried| tried.status.success()) {
        skip(
            Need::Root,
            &format!("there can be no process namespace here: {tried:?}"),
        );
        return;
    }
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        // Takes connections and answers nothing. Each command gets its own, because a command may
        // leave a second connection in the queue.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let mut command = Command::new("unshare");
        command
            .args(in_container)
            .arg(cli::binary())
            .args(["journal", "stat", "j/w/log", "--timeout", "10m"])
            .args(["--endpoints", &address]);
        let mut container = Running::start(&mut command);
        let (mut connection, _) = silent.accept().unwrap();
        // Once it has sent something it waits for an answer.
        assert!(connection.read(&mut [0; 1]).unwrap() > 0);
        let parent = container.0.id();
        let children = format!("/proc/{parent}/task/{parent}/children");
        let children = std::fs::read_to_string(children).unwrap();
        let first = Pid::from_raw(children.trim().parse().unwrap()).unwrap();
        kill_process(first, signal).unwrap();
        assert_eq!(container.ended().await, code);
    }
}

/// Connects from an address that nobody else uses, and keeps the connection.
async fn leak(to: &str) -> std::io::Result<TcpStream> {
    let to: SocketAddr = to.parse().unwrap();
    let socket = TcpSocket::new_v4()?;
    socket.bind("127.0.0.2:0".parse().unwrap())?;
    let connected = timeout(Duration::from_secs(5), socket.connect(to)).await;
    connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_leak_connections_end_no_node_and_lock_nobody_out() {
    const DESCRIPTORS: usize = 1024;
    dos_cluster::internals::env::limits::raise_open_files().unwrap(); // this end of them needs as many
    let mut cluster = TestCluster::waiting(ClusterOptions::new(3)).await;
    cluster.allow("connections of");
    for node in &mut cluster.nodes {
        node.terminate().await;
        node.start_after(&format!("ulimit -n {DESCRIPTORS}"));
    }
    for place in 0..3 {
        cluster.answers(place).await;
    }
    cluster.init().await;

    phase("more connections to each port than a process may have");
    let mut leaked = Vec::new();
    for node in &cluster.nodes {
        let addresses = &node.addresses;
        let ports = [
            (&addresses.client, DESCRIPTORS),
            (&addresses.legacy, 100),
            (&addresses.peer, 100),
            (&addresses.http, 100),
        ];
        for (port, connections) in ports {
            for _ in 0..connections {
                leaked.push(leak(port).await.unwrap());
            }
        }
        let words = [
            "connections of clients and workers are refused",
            "127.0.0.2",
        ];
        node.logs(&words, SETTLE_WITHIN).await;
    }

    phase("others are served, and the log gets new files");
    let (append, bytes) = (["journal", "append", "j/w/log"], vec![7; 20 << 20]);
    let appended = cli_with_stdin(&cluster.endpoints(), &append, &bytes).await;
    let _ = appended.done();
    cluster.ready().await;
    drop(leaked);
    cluster.converged().await;
    cluster.finish().await;
}
