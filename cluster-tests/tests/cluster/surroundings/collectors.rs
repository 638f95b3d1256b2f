//! What a collector of logs gets: every line in its format, with its level.

use std::{
    io::Read,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Command,
};

use dos_cluster_tests::{TestNode, cli, cluster::SETTLE_WITHIN};

use super::Running;

/// Commands that fail: after their log has started, before that, and at their command lines.
fn failing(dir: &std::path::Path) -> Vec<Command> {
    let node = TestNode::new(dir, "node", &[]);
    std::fs::write(&node.data_dir, "no directory").unwrap();
    let mut commands = Vec::new();
    for flag in [
        "--log=info",
        "--log=off",
        "--heartbeat=never",
        "--no-such-flag",
    ] {
        let mut serve = node.serve();
        serve.arg(flag);
        commands.push(serve);
    }
    for words in [
        "gateway --listen 127.0.0.1:no",
        "mirror --job j --worker w missing",
        "endpoint watch --job j --format env",
    ] {
        let mut command = cli::command();
        command
            .current_dir(dir)
            .args(words.split(' '))
            .args(["--endpoints", node.address()]);
        commands.push(command);
    }
    commands
}

/// The stderr of a command, which is a socket that `JOURNAL_STREAM` names, as under systemd.
fn journal_of(mut command: Command) -> String {
    let (mut journal, stream) = UnixStream::pair().unwrap();
    let stat = rustix::fs::fstat(&stream).unwrap();
    command
        .env("JOURNAL_STREAM", format!("{}:{}", stat.st_dev, stat.st_ino))
        .stderr(OwnedFd::from(stream));
    let _running = Running::start(&mut command);
    drop(command);
    journal.set_read_timeout(Some(SETTLE_WITHIN)).unwrap();
    let mut text = String::new();
    journal.read_to_string(&mut text).unwrap();
    text
}

#[test]
fn journald_gets_the_priority_of_every_line() {
    let dir = tempfile::tempdir().unwrap();
    let logs: Vec<_> = failing(dir.path()).into_iter().map(journal_of).collect();
    for log in &logs {
        assert!(log.contains("<3>error: "), "{log}");
        for line in log.lines() {
            let wanted = if line.contains(" INFO ") {
                "<6>"
            } else {
                "<3>"
            };
            assert!(line.starts_with(wanted), "{log}");
        }
    }
    assert!(
        logs[0].starts_with("<6>") && logs[2].contains("\n<3>  try: "),
        "{logs:?}"
    );
}

#[tokio::test]
async fn a_log_in_json_has_nothing_else_up_to_its_final_error() {
    let dir = tempfile::tempdir().unwrap();
    for mut command in failing(dir.path()) {
        // The variable is inherited from a service whose stream this is not.
        command
            .args(["--log-format", "json"])
            .env("JOURNAL_STREAM", "1:1");
        let log = cli::run(command, &[]).await.stderr;
        let lines: Vec<serde_json::Value> = log
            .lines()
            .map(|line| serde_json::from_str(line).expect(&log))
            .collect();
        for line in &lines {
            assert!(
                line["timestamp"].is_string() && line["fields"]["message"].is_string(),
                "{log}"
            );
        }
        assert_eq!(lines.last().unwrap()["level"], "ERROR", "{log}");
    }
}
