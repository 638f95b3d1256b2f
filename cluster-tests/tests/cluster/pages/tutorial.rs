//! Pastes the tutorial unchanged into one shell, which has its own ports, mounts and processes.

use std::{process::Command, time::Duration};

use dos_cluster_tests::cli;

use super::{Page, root};

#[tokio::test]
async fn the_tutorial_works_as_pasted() {
    if !crate::run::site::is_possible() {
        return;
    }
    let (mut script, mut expected) = ("ip link set lo up\n".to_owned(), Vec::new());
    for block in Page::read("src/docs/tutorial.md").blocks() {
        match block.language.as_str() {
            "bash" => script += &block.code,
            _ => expected.push(block.code),
        }
    }

    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(cli::binary(), dir.path().join("dos-cluster")).unwrap();
    let path = format!(
        "{}:{}",
        dir.path().display(),
        std::env::var("PATH").unwrap()
    );
    let mut shell = Command::new("unshare");
    shell.args([
        "--net",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "bash",
        "-c",
        &script,
    ]);
    shell
        .current_dir(root().join("deploy"))
        .env_clear()
        .env("PATH", path)
        .env("TMPDIR", dir.path());
    // The script has many commands, so the limit for one command is too short on a busy machine.
    let printed = cli::run_within(Duration::from_mins(6), shell, &[]).await;
    let printed = printed.done().stdout;

    let mut rest = printed.as_str();
    for shown in expected {
        (_, rest) = rest
            .split_once(&shown)
            .unwrap_or_else(|| panic!("{shown:?} is missing in\n{printed}"));
    }
}
