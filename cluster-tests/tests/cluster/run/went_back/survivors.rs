//! Workers that outlive their cluster, whichever way the new cluster is made.

use std::collections::BTreeSet;

use dos_cluster::client::{Job, JournaledDir, JournaledDirOptions};
use dos_cluster_tests::{ClusterOptions, TestCluster, phase};

use crate::{
    operator::servers,
    run::{
        archive::{caught_up, start},
        site::{Host, is_possible, next_second},
    },
};

/// `enter` opens the worker and keeps its epoch, with which `make ID` writes and commits.
const SHELL: &str = r#"
enter() { $BIN worker open j/w >epoch; }
write() { echo $1 | $BIN journal append j/w/log --epoch $(cat epoch); }
commit() { $BIN checkpoint commit j/w $1 --epoch $(cat epoch); }
make() { for id; do write $id; commit $id; done >/dev/null; }
"#;

struct Site {
    cluster: TestCluster,
    host: Host,
}

impl Site {
    /// A job with the checkpoints 1 and 2.
    async fn start() -> Option<Self> {
        if !is_possible() {
            return None;
        }
        let mut cluster = start(ClusterOptions::new(1), None).await;
        // A new cluster looks for the members of the lost one, at an address that is its own.
        cluster.allow("refused a peer's message");
        let host = Host::new(&cluster, 1);
        let site = Self { cluster, host };
        site.sh("enter; make 1 2").await;
        caught_up(&site.cluster).await;
        Some(site)
    }

    async fn sh(&self, script: &str) -> String {
        let said = self.host.sh(&format!("{SHELL}{script}")).await;
        said.trim().into()
    }

    async fn exits(&self, script: &str, code: i32, words: &[&str]) {
        let script = format!("{SHELL}{script}");
        self.host.fails(&script, code, words).await;
    }

    /// Loses the server, and has a script make `node1` again.
    async fn disaster(&mut self, script: &str) {
        phase(script);
        self.cluster.kill9_all();
        self.cluster.nodes[0].wipe();
        self.sh(script).await;
        servers::grow_from(&mut self.cluster, 0).await;
    }

    /// Returns the new rollback epoch.
    async fn roll_back(&self) -> String {
        self.sh("$BIN job rollback j -o json | jq .rollback_epoch; enter")
            .await
    }
}

const FROM_BACKUP: &str = "$BIN backup restore backup --data-dir node1";

#[tokio::test(flavor = "multi_thread")]
async fn no_way_to_a_new_cluster_lets_a_survivor_confirm_lost_checkpoints() {
    let Some(mut site) = Site::start().await else {
        return;
    };
    site.sh("$BIN backup create backup; cp epoch first").await;
    site.cluster.kill9_all();
    site.sh("cp -a node1 disk; cp -a archive early").await;
    servers::grow_from(&mut site.cluster, 0).await;
    site.sh("make 3 4").await;

    for way in [
        "$BIN backup restore early --key-file key --data-dir node1",
        FROM_BACKUP,
        "rm -rf node1; cp -a disk node1; $BIN recover --data-dir node1 --yes",
    ] {
        site.disaster(way).await;
        for step in ["cp first epoch; write 5", "commit 5"] {
            site.exits(step, 4, &["fenced", "restored or recovered"])
                .await;
        }
        let gap = ["after checkpoint 0:2", "job rollback j", "--complete"];
        site.exits("enter; make 5", 4, &gap).await;
        site.sh("commit '5 --complete'").await;
        site.exits("$BIN checkpoint await j 4", 4, &["does not know"])
            .await;
        site.sh("$BIN checkpoint await j 2").await;
    }
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_disasters_issue_no_epoch_twice_and_leave_one_history() {
    let Some(mut site) = Site::start().await else {
        return;
    };
    // A time is given in whole seconds.
    let early = site
        .sh("$BIN backup create backup >&2; sleep 1; date -u +%FT%TZ")
        .await;
    let earlier = format!("sh a restore --data-dir node1 --at {early} --nearest");
    let latest = "sh a restore --data-dir node1";

    let (mut epochs, mut rollback_epochs) = (BTreeSet::new(), BTreeSet::new());
    for way in [latest, &earlier, FROM_BACKUP, FROM_BACKUP, latest] {
        site.disaster(way).await;
        if way == earlier {
            let cure = ["on purpose", "worker takeover j/w"];
            site.exits("enter; write 3", 4, &cure).await;
            site.sh("$BIN worker takeover j/w").await;
        }
        let rollback_epoch = site.roll_back().await;
        site.sh(&format!("make {rollback_epoch}:7")).await;
        assert!(epochs.insert(site.sh("cat epoch").await), "{epochs:?}");
        assert!(
            rollback_epochs.insert(rollback_epoch),
            "{rollback_epochs:?}"
        );
        caught_up(&site.cluster).await;
    }
    site.sh("sh a verify").await;
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_uploads_its_journal_even_after_its_start_script_has_opened_the_worker() {
    let Some(mut site) = Site::start().await else {
        return;
    };
    let (worker, home) = ("files/w".parse().unwrap(), site.cluster.dir().join("home"));
    let work = async |site: &Site, checkpoint: &str| {
        let (client, options) = (site.cluster.client(), JournaledDirOptions::default());
        let dir = JournaledDir::open(&client, &worker, &home, options).await;
        let dir = dir.unwrap();
        dir.write_at(checkpoint, 0, b"x").unwrap();
        dir.checkpoint(checkpoint.parse().unwrap()).await.unwrap();
        dir.close().await.unwrap();
    };
    work(&site, "1").await;
    site.sh("$BIN backup create backup").await;
    work(&site, "2").await;

    // The second time, the directory has an epoch that the backup does not know.
    for (next, files) in [("3", "1 2 3"), ("4", "1 2 3 4")] {
        site.disaster(FROM_BACKUP).await;
        site.sh("$BIN worker open files/w").await;
        work(&site, next).await;
        let restored = "rm -rf out; $BIN backup create now >&2
            $BIN backup restore now files/w --to out >&2; rm -r now; echo $(ls out | grep -v journal)";
        assert_eq!(site.sh(restored).await, files);
    }
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_survivor_undoes_a_restore_to_an_earlier_time() {
    let Some(mut site) = Site::start().await else {
        return;
    };
    let (worker, home) = ("files/w".parse().unwrap(), site.cluster.dir().join("home"));
    let work = async |site: &Site, file: &str| {
        let (client, options) = (site.cluster.client(), JournaledDirOptions::default());
        let dir = JournaledDir::open(&client, &worker, &home, options).await?;
        dir.write_at(file, 0, b"x").unwrap();
        dir.close().await.map(drop)
    };
    let run = |name: &str, script: &str| {
        format!("$BIN run {name}/db --dir /srv/{name} -- sh -c 'cd /srv/{name}; {script}'")
    };
    work(&site, "good").await.unwrap();
    for name in ["shop", "idle", "gone"] {
        site.sh(&run(name, "echo good >f")).await;
    }
    caught_up(&site.cluster).await;
    let before = next_second().await;
    work(&site, "bad").await.unwrap();
    site.sh(&run("shop", "echo bad >f")).await;
    site.sh("$BIN worker rm gone/db --now --yes; until ls archive/*/notes/*.removed; do sleep 0.1; done").await;
    caught_up(&site.cluster).await;
    site.cluster.kill9_all();
    site.sh(&format!(
        "sh a restore --data-dir new --at {before} 2>&1 | grep -- --nearest"
    ))
    .await;
    site.disaster(&format!(
        "sh a restore --data-dir node1 --at {before} --nearest"
    ))
    .await;

    phase("newer copies are kept, and not uploaded");
    site.exits(&run("shop", "true"), 4, &["on purpose", "export"])
        .await;
    for start_script in ["true", "$BIN worker open files/w"] {
        site.sh(start_script).await;
        let refusal = work(&site, "later").await.unwrap_err().to_string();
        assert!(refusal.contains("on purpose"), "{refusal}");
    }
    let copy = |name: &str| format!("rm -rf out; $BIN restore {name} --copy --to out >&2; cd out");
    for name in ["shop/db", "gone/db"] {
        assert_eq!(site.sh(&(copy(name) + "; cat f")).await, "good");
    }
    site.sh(&(copy("files/w") + "; test -e good -a ! -e bad"))
        .await;
    assert_eq!(site.sh(&run("idle", "cat f")).await, "good");

    phase("the operator wants them after all");
    site.sh("touch /srv/shop/.dos/store/.dos-worker.adopt home/.dos-worker.adopt")
        .await;
    assert_eq!(site.sh(&run("shop", "cat f")).await, "bad");
    work(&site, "later").await.unwrap();
    site.sh(&(copy("files/w") + "; test -e bad")).await;
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_the_backup_lacks_makes_no_checkpoint_id_again() {
    let Some(mut site) = Site::start().await else {
        return;
    };
    let first_checkpoint = async |site: &Site, home: &str| {
        let (name, workers) = ("new".parse().unwrap(), ["w".parse().unwrap()]);
        let job = Job::new(&site.cluster.client(), name, workers);
        let home = site.cluster.dir().join(home);
        let worker = job.resume("w".parse().unwrap(), &home).await.unwrap();
        worker.checkpoint().await.unwrap()
    };
    site.sh("$BIN backup create backup").await;
    let lost = first_checkpoint(&site, "lost").await;

    site.disaster(FROM_BACKUP).await;
    assert_ne!(first_checkpoint(&site, "new").await, lost);
    site.exits(&format!("$BIN checkpoint await new {lost}"), 4, &[])
        .await;
    site.cluster.finish().await;
}
