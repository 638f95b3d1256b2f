//! What years bring to a secured cluster, with SQLite under `run`: a replaced node, full disks, and the loss of all machines.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use dos_cluster_tests::{
    ClusterOptions, TestCluster, cli, mounts, phase,
    s3::{S3, URL},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    sync::watch,
    time::timeout,
};

use crate::disk_full::{allow_full_disks, fill_up_to, on_disks};

const DISK_BYTES: u64 = 512 << 20;
const RUN: &str = "exec dos-cluster --identity certs/writer.pem run --job shop --worker db";

/// SQLite, committing one row after the other.
struct Shop {
    process: tokio::process::Child,
    /// The last row whose commit has returned.
    acknowledged: watch::Receiver<u64>,
}

impl Shop {
    fn start(command: Command) -> Self {
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn().unwrap();
        let mut input = process.stdin.take().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap()).lines();
        let (acknowledge, acknowledged) = watch::channel(0);
        tokio::spawn(async move {
            // A full cluster would take the first MiB after a start.
            let mut sql = "pragma journal_mode = wal; pragma synchronous = full; create table orders (data); create table stock as select randomblob(1100000);\n";
            while input.write_all(sql.as_bytes()).await.is_ok()
                && let Ok(Some(line)) = output.next_line().await
            {
                acknowledge.send_replace(line.parse().unwrap_or(0));
                sql = "insert into orders values (randomblob(500)); select last_insert_rowid();\n";
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        Self {
            process,
            acknowledged,
        }
    }

    /// Waits for twenty more commits; returns the last row.
    async fn advance(&mut self) -> u64 {
        let wanted = *self.acknowledged.borrow() + 20;
        let reached = self.acknowledged.wait_for(|row| *row >= wanted);
        *timeout(Duration::from_secs(60), reached)
            .await
            .unwrap()
            .unwrap()
    }
}

async fn join(cluster: &TestCluster, place: usize) {
    cluster.answers(place).await;
    let _ = cluster
        .cli(&["join", cluster.nodes[place].address()])
        .await
        .done();
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_keeps_its_commits_through_a_replaced_node_full_disks_and_a_restore_from_s3() {
    if !mounts::are_allowed() {
        return;
    }
    let Some(s3) = S3::start().await else { return };
    let options = ClusterOptions::that_purges_soon(3).secured();
    let mut cluster = on_disks(options, [Some(DISK_BYTES); 3]).await;
    allow_full_disks(&mut cluster);
    cluster.allow("refused a peer's message");
    let _ = cluster
        .certs()
        .issue("writer", "writer --job shop --worker db");
    let identity = cluster.certs().issue("backup", "backup");
    let (dir, endpoints) = (cluster.dir().to_owned(), cluster.endpoints());
    // Each command has a machine of its own, whose mounts go with it.
    let shell = |script: &str| {
        let mut command = cli::command_of("unshare".as_ref());
        command.args([
            "--mount",
            "sh",
            "-ec",
            &format!("PATH=${{0%/*}}:$PATH\n{script}"),
        ]);
        command
            .arg(cli::binary())
            .current_dir(&dir)
            .env("TMPDIR", &dir);
        command
            .env("DOS_CLUSTER_ENDPOINTS", &endpoints)
            .env("DOS_CLUSTER_IDENTITY", &identity);
        s3.configure(&mut command);
        command
    };
    let run = async |script: &str| cli::run(shell(script), &[]).await.done();
    let page = include_str!("../../../../src/docs/backups.md");
    let blocks = page.split("```bash\n").skip(1);
    let mut blocks = blocks.map(|block| block.split_once("```").unwrap().0);
    let mut shop = Shop::start(shell(&format!(
        "{RUN} --dir old -- sqlite3 -bail \"$PWD/old/shop.db\""
    )));
    shop.advance().await;
    run(&format!(
        "dos-cluster backup create {URL}-plain --no-encryption"
    ))
    .await;

    phase("the leader's machine is replaced");
    let lost = cluster.leader().await;
    cluster.nodes[lost].kill9();
    shop.advance().await;
    let _ = cluster
        .cli(&["member", "remove", &format!("n{}", lost + 1)])
        .await
        .done();
    mounts::make_disk(&dir.join("new-disk"), DISK_BYTES);
    cluster.nodes[lost].start_with_disk(&dir.join("new-disk"));
    join(&cluster, lost).await;
    shop.advance().await;

    phase("the disks fill up: commits wait, and a backup still works");
    fill_up_to(&cluster, 100 << 20).await;
    let stalled_at = *shop.acknowledged.borrow();
    assert_eq!(
        run(&format!(
            "dos-cluster backup create {URL}-plain --no-encryption"
        ))
        .await
        .stderr,
        ""
    );
    assert!(*shop.acknowledged.borrow() <= stalled_at + 1);
    for node in &cluster.nodes {
        std::fs::remove_file(node.on_disk("FILLER")).unwrap();
    }
    let acknowledged = shop.advance().await;

    phase("the backup of the manual, while commits go on");
    let backed_up = run(blocks.next().unwrap()).await;
    let mut said = backed_up.stderr.lines();
    assert!(said.next().unwrap().starts_with("note: keep a copy"));
    assert_eq!(said.next(), None);
    let status = cluster.cli(&["status", "-o", "json"]).await.json();
    let ages = &status["backups"];
    assert!(
        ages["restored_age_s"].is_u64() && ages["restored_age_s"] == ages["newest_age_s"],
        "{status}"
    );
    shop.advance().await;

    phase("all machines are lost");
    shop.process.kill().await.unwrap();
    cluster.kill9_all();
    let check = format!(
        "'pragma integrity_check' 'select count(*) from orders where rowid <= {acknowledged}' 'insert into orders values (0)'"
    );
    let expected = format!("ok\n{acknowledged}\n");
    run(blocks.next().unwrap()).await;
    assert_eq!(
        run(&format!("sqlite3 db/shop.db {check}")).await.stdout,
        expected
    );

    phase("a new cluster, and the same program on a new machine");
    let restore = format!(
        "dos-cluster backup restore {URL} --key-file backup.key --data-dir node1 --retire-old-cluster"
    );
    let _ = run(&restore)
        .await
        .exits_with(0, &["lacks the revocations", "certs revoke"]);
    cluster.nodes[0].start();
    cluster.ready().await;
    for place in 1..3 {
        cluster.nodes[place].start();
        join(&cluster, place).await;
    }
    let again = format!("{RUN} --dir new -- sqlite3 \"$PWD/new/shop.db\" {check}");
    assert_eq!(run(&again).await.stdout, expected);

    phase("with backups of two clusters, a restore does not guess");
    run(&format!(
        "dos-cluster backup create {URL} --key-file backup.key"
    ))
    .await;
    let refused = cli::run(shell(&restore), &[]).await;
    let _ = refused.exits_with(4, &["2 clusters", "--backup 2"]);
    cluster.converged().await;
    cluster.finish().await;
}
