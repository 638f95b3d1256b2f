//! The `sh` blocks of the pages, followed from top to bottom as a reader does, with other ports and directories put in. A `text` block
//! behind one is what it shows: each word of it without a digit, in that order.
//!
//! A new block is run without further ado. What cannot be run has a reason in [`NOT_RUN`]; what does not end by itself is in [`STAYS`].

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use dos_cluster_tests::{
    CliOutput, TestCluster, cli, cluster::SETTLE_WITHIN, eventually, legacy::LegacyClient, needs,
    phase, ports, wait::check,
};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process};

use super::{Block, Page, example, root};
use crate::legacy_restore;

const INSTALL_TEST: &str = "`make install-test` does it, in a clean Debian";
const PYTHON_TEST: &str = "`make python-test` does it";

/// The beginnings of lines that no test runs, and why.
const NOT_RUN: &[(&str, &str)] = &[
    (
        "make demo",
        "it builds what is tested here; `demo.rs` and `demo_legacy.rs` run the same program",
    ),
    ("make test", "it runs this test"),
    (
        "make bench",
        "it takes minutes; `bench.rs` runs each workload for a moment",
    ),
    ("make deb", INSTALL_TEST),
    ("make install", "an optimised build takes many minutes"),
    ("sudo apt install", INSTALL_TEST),
    ("sudo install -D -o dos-cluster", INSTALL_TEST),
    ("scp", "all nodes are on this machine"),
    ("sudoedit", "it waits for somebody who edits"),
    ("sudo systemctl restart", INSTALL_TEST),
    ("cargo bench", "it takes minutes"),
    ("pip install", PYTHON_TEST),
    ("python", PYTHON_TEST),
];

/// Commands that run until they are stopped, and what they say once they are ready.
const STAYS: &[(&str, &str)] = &[
    ("dos-cluster dev", "export DOS_CLUSTER_ENDPOINTS"),
    ("dos-cluster serve", "waiting for `dos-cluster init`"),
    ("dos-cluster gateway", "listening on"),
    ("dos-cluster endpoint watch", "w1 moved"),
];

/// What is done to the server of a node in place of these lines: there is no service manager here.
const STOP_SERVER: &str = "sudo systemctl stop dos-cluster";
const START_SERVER: &str = "sudo systemctl start dos-cluster";

/// The pages with commands, each of which a test below follows.
const FOLLOWED: &[&str] = &[
    "README.md",
    "src/docs/backups.md",
    "src/docs/cluster.md",
    "src/docs/mirrors_and_endpoints.md",
    "src/docs/recovery_line.md",
    "src/docs/security.md",
    "src/docs/run.md",
    "src/docs/wallaroo.md",
    "src/docs/workers.md",
];

/// The pages' first port, of the first node; the next node's are four further.
const FIRST_PORT: u16 = 7420;
const PORTS_PER_NODE: u16 = 4;
const NODES: u16 = 4;

/// The lines of a page that are run, block by block, each with what it shows.
fn scripts(page: &Page) -> Vec<(String, Option<String>)> {
    let is_run = |line: &&str| !NOT_RUN.iter().any(|(begins, _)| line.starts_with(begins));
    let blocks = page.blocks();
    let script = |(place, block): (usize, &Block)| {
        let lines = block.code.lines().filter(is_run);
        let run: String = lines.map(|line| format!("{line}\n")).collect();
        let next = blocks.get(place + 1);
        let shown = next.filter(|next| next.follows && next.language == "text");
        (!run.is_empty()).then(|| (run, shown.map(|shown| shown.code.clone())))
    };
    let commands = blocks.iter().enumerate();
    let commands = commands.filter(|(_, block)| block.language == "sh");
    commands.filter_map(script).collect()
}

/// Somebody who follows a page in a place of their own.
struct Reader {
    dir: PathBuf,
    /// Ports in a row, in place of those from [`FIRST_PORT`] on.
    base: u16,
    /// Where the cluster is, for who names no other.
    endpoints: String,
    /// What was exported so far.
    exports: String,
    /// What runs; first the nodes, where a page starts some.
    terminals: Vec<Terminal>,
    /// How the page starts a node, and what it says then.
    serve: Option<(String, String)>,
}

impl Reader {
    fn new(dir: &Path) -> Self {
        let programs = dir.join("bin");
        std::fs::create_dir(&programs).unwrap();
        std::os::unix::fs::symlink(cli::binary(), programs.join("dos-cluster")).unwrap();
        let base = ports::free_run(NODES * PORTS_PER_NODE);
        Self {
            dir: dir.to_owned(),
            base,
            endpoints: format!("127.0.0.1:{base}"),
            exports: String::new(),
            terminals: Vec::new(),
            serve: None,
        }
    }

    /// What a page says, with the ports and directories that are used here in place of its own. `n1.example` is the first of
    /// several nodes on this machine, and so on; it is read on the one with this number.
    fn put_in(&self, text: &str, node: u16) -> String {
        let dir = self.dir.display();
        let mut text = text
            .replace(
                "$HOME/.cache/dos-cluster/target/debug",
                &format!("{dir}/bin"),
            )
            .replace("--certs ~/", "--certs certs/")
            .replace("/tmp/", &format!("{dir}/"))
            .replace("/backups/", &format!("{dir}/backups/"))
            .replace("/var/lib/", &format!("{dir}/node{node}/"))
            .replace("sudo -u dos-cluster ", "")
            .replace("sudo ", "")
            .replace(
                "dos-cluster dev",
                &format!("dos-cluster dev --base-port {FIRST_PORT}"),
            )
            .replace(
                "dos-cluster gateway",
                "dos-cluster gateway --listen 127.0.0.1:0",
            );
        // First to their places in the row: a port that is used here may look like one of the page.
        for port in 0..PORTS_PER_NODE {
            let written = FIRST_PORT + port;
            for other in 0..NODES {
                let place = other * PORTS_PER_NODE + port;
                let name = format!("n{}.example:{written}", other + 1);
                text = text.replace(&name, &format!("127.0.0.1:<{place}>"));
            }
            let own = format!("127.0.0.1:<{}>", node * PORTS_PER_NODE + port);
            text = text.replace(&format!("0.0.0.0:{written}"), &own);
        }
        for place in 0..NODES * PORTS_PER_NODE {
            text = text.replace(&(FIRST_PORT + place).to_string(), &format!("<{place}>"));
        }
        for place in 0..NODES * PORTS_PER_NODE {
            text = text.replace(&format!("<{place}>"), &(self.base + place).to_string());
        }
        text
    }

    /// The addresses of the nodes of a cluster of three, by their port's place in the node's row.
    fn addresses(&self, place: u16) -> Vec<String> {
        let ports = (0..3).map(|node| self.base + node * PORTS_PER_NODE + place);
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    fn bash(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("DOS_CLUSTER_") {
                bash.env_remove(name);
            }
        }
        let path = std::env::var("PATH").unwrap();
        bash.env("PATH", format!("{}/bin:{path}", self.dir.display()));
        bash.env("DOS_CLUSTER_ENDPOINTS", &self.endpoints);
        let script = format!("{}{script}", self.exports);
        bash.args(["-e", "-o", "pipefail", "-c", &script]);
        bash.current_dir(&self.dir);
        bash
    }

    async fn run(&self, script: &str) -> CliOutput {
        cli::run(self.bash(script), &[]).await
    }

    /// Runs in a terminal of its own what does not end by itself, until it is ready.
    async fn open(&mut self, script: &str, ready: &str) {
        // What `n1.example` does, each node does.
        if script.contains("n1.example") {
            self.serve = Some((script.to_owned(), ready.to_owned()));
            for node in 0..NODES - 1 {
                let terminal = self.start_server(node).await;
                self.terminals.push(terminal);
            }
        } else {
            let bash = self.bash(&self.put_in(script, 0));
            let terminal = self.terminal(bash, ready).await;
            self.terminals.push(terminal);
        }
    }

    async fn terminal(&self, bash: Command, ready: &str) -> Terminal {
        let output = tempfile::NamedTempFile::new_in(&self.dir).unwrap();
        let (_, output) = output.keep().unwrap();
        let mut terminal = Terminal::open(bash, output);
        terminal.shows(ready).await;
        terminal
    }

    /// Starts a node as the page has started all of them.
    async fn start_server(&self, node: u16) -> Terminal {
        let (script, waits) = self.serve.as_ref().unwrap();
        let script = script.replace("n1.example", &format!("n{}.example", node + 1));
        let mut bash = self.bash(&self.put_in(&script, node));
        let address = |place| format!("127.0.0.1:{}", self.base + node * PORTS_PER_NODE + place);
        bash.env("DOS_CLUSTER_HTTP_LISTEN", address(2));
        bash.env("DOS_CLUSTER_LEGACY_LISTEN", address(3));
        let data_dir = self.put_in("/var/lib/dos-cluster", node);
        let is_member = Path::new(&data_dir).join("IDENTITY").exists();
        let ready = if is_member { " running node=" } else { waits };
        self.terminal(bash, ready).await
    }

    /// Runs a block to its end, on the machine that its first line names; answers what it prints.
    async fn run_block(&mut self, script: &str) -> String {
        let is_named = |node: &u16| script.starts_with(&format!("# on n{}.example\n", node + 1));
        let node = (0..NODES).find(is_named).unwrap_or(0);
        let (mut printed, mut commands) = (String::new(), String::new());
        for line in script.lines().map(Some).chain([None]) {
            if let Some(line) = line.filter(|line| ![STOP_SERVER, START_SERVER].contains(line)) {
                commands += &format!("{line}\n");
                continue;
            }
            let run = self.put_in(&std::mem::take(&mut commands), node);
            printed += &self.run(&run).await.done().stdout;
            let place = usize::from(node);
            match line {
                Some(STOP_SERVER) => self.terminals.remove(place).interrupt().await,
                Some(_) => {
                    let server = self.start_server(node).await;
                    self.terminals.insert(place, server);
                }
                None => {}
            }
        }
        printed
    }

    /// Follows a page to its end.
    async fn follow(&mut self, page: &str) {
        for (script, shown) in scripts(&Page::read(page)) {
            phase(&script);
            let stays =
                |(begins, _): &&(&str, &str)| script.lines().any(|line| line.starts_with(begins));
            if let Some((_, ready)) = STAYS.iter().find(stays) {
                self.open(&script, ready).await;
            } else {
                let printed = self.run_block(&script).await;
                if let Some(shown) = shown {
                    assert_shows(&printed, &self.put_in(&shown, 0));
                }
            }
            if script.contains("--role node n4.example") {
                let fourth = self.start_server(NODES - 1).await;
                self.terminals.push(fourth);
            }
            let exports = script.lines().filter(|line| line.starts_with("export "));
            for export in exports {
                self.exports += &format!("{}\n", self.put_in(export, 0));
            }
        }
    }
}

/// Whether the words of `expected` are in `output` in their order. What has a digit in it may differ each time.
fn assert_shows(output: &str, expected: &str) {
    let mut words = output.split_whitespace();
    let wanted = expected.split_whitespace();
    let mut wanted = wanted.filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    let missing = wanted.find(|wanted| !words.any(|word| word == *wanted));
    assert_eq!(
        missing, None,
        "the page shows\n{expected}\nand there is\n{output}"
    );
}

/// A terminal in which something runs until it is stopped; whatever happens, it does not outlive the test.
struct Terminal {
    child: Child,
    output: PathBuf,
}

impl Terminal {
    fn open(mut command: Command, output: PathBuf) -> Self {
        let file = std::fs::File::create(&output).unwrap();
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .process_group(0);
        Self {
            child: command.spawn().unwrap(),
            output,
        }
    }

    fn shown(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    async fn shows(&mut self, words: &str) {
        eventually(&format!("it says {words:?}"), SETTLE_WITHIN, async || {
            let ended = self.child.try_wait().unwrap();
            assert!(ended.is_none(), "it ended ({ended:?}): {}", self.shown());
            check(self.shown().contains(words), || self.shown())
        })
        .await;
    }

    /// Ctrl-C: to everything in the foreground of the terminal.
    async fn interrupt(mut self) {
        kill_process_group(Pid::from_child(&self.child), Signal::INT).unwrap();
        let status = eventually("it ends", Duration::from_secs(30), async || {
            let ended = self.child.try_wait().unwrap();
            ended.ok_or_else(|| self.shown())
        })
        .await;
        assert_eq!(status.code(), Some(0), "{status}: {}", self.shown());
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // What it started it stops when it is asked to; killed it could not.
        kill_process_group(Pid::from_child(&self.child), Signal::TERM).ok();
        self.child.wait().ok();
    }
}

/// The processes of the nodes that `dev` runs in a directory.
fn pids(dir: &Path) -> Vec<Pid> {
    let pid = |number: usize| {
        let text = std::fs::read_to_string(dir.join(format!("n{number}.pid"))).ok()?;
        Pid::from_raw(text.trim().parse().unwrap())
    };
    (1..=9).filter_map(pid).collect()
}

fn assert_gone(pids: &[Pid]) {
    for pid in pids {
        assert!(test_kill_process(*pid).is_err(), "{pid:?} still runs");
    }
}

#[test]
fn every_page_with_commands_is_followed_and_what_is_not_run_is_there() {
    let pages = Page::all();
    let with_commands = pages.iter().filter(|page| !scripts(page).is_empty());
    let with_commands: Vec<_> = with_commands
        .map(|page| page.path.to_str().unwrap())
        .collect();
    let mut followed = FOLLOWED.to_vec();
    followed.sort_unstable();
    assert_eq!(with_commands, followed);

    let lines: Vec<_> = pages.iter().flat_map(|page| page.text.lines()).collect();
    let makefile = std::fs::read_to_string(root().join("Makefile")).unwrap();
    for (begins, why) in NOT_RUN {
        assert!(
            lines.iter().any(|line| line.starts_with(begins)),
            "{begins} is on no page"
        );
        assert!(!why.is_empty());
        if let Some(target) = begins.strip_prefix("make ") {
            assert!(
                makefile.contains(&format!("\n{target}:")),
                "there is no `{begins}`"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_steps_of_the_readme_work_as_they_are_written() {
    if !needs::has_fuse() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut reader = Reader::new(dir.path());
    reader.follow("README.md").await;
    let mut terminal = reader.terminals.pop().unwrap();
    terminal.shows("has ended (signal: 9").await;

    phase("the status page advises no service manager for the killed server");
    let http = &reader.addresses(2)[0];
    let page = eventually("the page misses n3", SETTLE_WITHIN, async || {
        let (_, page) = dos_cluster_tests::http::get(http, "/").await?;
        check(page.contains("start n3"), || page.clone()).map(|()| page)
    })
    .await;
    assert!(page.contains("has printed the command"), "{page}");
    assert!(!page.contains("systemctl"), "{page}");

    phase("Ctrl-C ends it, and all that it started");
    let tour = dir.path().join("tour");
    let nodes = pids(&tour);
    terminal.interrupt().await;
    assert_gone(&nodes);
    assert_eq!(pids(&tour), []);

    phase("the same directory brings the same cluster back");
    let mut again = cli::command();
    again.args(["dev", "-o", "json", "--dir"]).arg(&tour);
    let mut terminal = Terminal::open(again, dir.path().join("again"));
    terminal.shows("\"endpoints\"").await;
    let nodes = pids(&tour);
    assert_eq!(nodes.len(), 3);
    let read = reader
        .run("dos-cluster restore shop/db --to plain >&2; sqlite3 plain/db 'SELECT * FROM orders'")
        .await;
    assert_eq!(read.done().stdout, "tea\n");

    phase("it serves legacy workers where it says");
    let addresses = reader.addresses(3);
    let told = format!("\"legacy_addresses\":{addresses:?}").replace(' ', "");
    let shown: String = terminal.shown().split_whitespace().collect();
    assert!(shown.contains(&told), "{told} in {shown}");
    for (place, address) in addresses.iter().enumerate() {
        let client = LegacyClient::in_dir(address, "w").await;
        let mut stream = client.append("a.journal", 2 * place as u64).await.unwrap();
        stream.send(b"ab").await;
        stream.finish(SETTLE_WITHIN).await;
    }
    terminal.interrupt().await;
    assert_gone(&nodes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_cluster_is_formed_and_changed_as_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut reader = Reader::new(dir.path());
    reader.follow("src/docs/cluster.md").await;
    let _ = reader
        .run("DOS_CLUSTER_IDENTITY= dos-cluster job list")
        .await
        .exits_with(4, &["no TLS"]);
    reader.follow("src/docs/security.md").await;
    reader.follow("src/docs/backups.md").await;
    let listed = reader
        .run(&reader.put_in(
            "dos-cluster --endpoints n1.example:7420 member list -o json",
            0,
        ))
        .await
        .done();
    let members = listed.json()["members"].as_array().unwrap().clone();
    let members: Vec<_> = members
        .iter()
        .map(|member| member["node"].clone())
        .collect();
    assert_eq!(
        members,
        ["n1", "n5"],
        "n1 was recovered, and n2's machine joined it"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_pages_say_of_workers_works_as_it_is_written() {
    let cluster = TestCluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    let mut reader = Reader::new(dir.path());
    reader.endpoints = cluster.endpoints();

    phase("a worker in Rust, which is restored");
    let addresses: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| node.address().to_owned())
        .collect();
    example::work(&addresses, &dir.path().join("w1"))
        .await
        .unwrap();
    reader.follow("src/docs/workers.md").await;
    let restored = std::fs::read(dir.path().join("node0/w1/counts")).unwrap();
    assert_eq!(restored, b"41");
    reader.follow("src/docs/recovery_line.md").await;
    reader.follow("src/docs/mirrors_and_endpoints.md").await;

    phase("a worker of Wallaroo, whose host is gone");
    let ops = [
        legacy_restore::started(),
        legacy_restore::write(0, "checkpoint_ids", &legacy_restore::ids(1)),
    ];
    let journal = format!("wallaroo/worker2/{}", legacy_restore::P);
    legacy_restore::append(
        &cluster,
        &format!("{journal}.journal"),
        "ops",
        &ops.concat(),
    )
    .await;
    legacy_restore::append(
        &cluster,
        &format!("{journal}.evlog.journal"),
        "raw",
        &legacy_restore::events(1),
    )
    .await;
    reader.follow("src/docs/wallaroo.md").await;
    for terminal in reader.terminals.drain(..) {
        terminal.interrupt().await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_manual_says_of_run_works_as_it_is_written() {
    if !needs::has_fuse() {
        return;
    }
    let cluster = TestCluster::start(3).await;
    let mut reader = Reader::new(cluster.dir());
    reader.endpoints = cluster.endpoints();
    reader.follow("src/docs/run.md").await;
    cluster.finish().await;
}
