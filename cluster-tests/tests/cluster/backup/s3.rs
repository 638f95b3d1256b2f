//! Backups in a real S3 server.

use std::{collections::BTreeSet, process::Command, time::Duration};

use dos_cluster_tests::{
    CliOutput, ClusterOptions, TestCluster, cli, pattern, phase,
    s3::{Fault, S3, URL},
};
use serde_json::Value;

use crate::append;

pub(super) const PUT_PIECE: &str = "PUT /backups/prod/sha256/";
pub(super) const PUT_MANIFEST: &str = "PUT /backups/prod/backups/";
pub(super) const REMOVE: &str = "POST /backups?delete";

pub(super) struct Site {
    pub(super) cluster: TestCluster,
    pub(super) s3: S3,
}

pub(super) const CREATE_PLAIN: &str = "create --no-encryption";

impl Site {
    pub(super) async fn start(options: ClusterOptions) -> Option<Self> {
        let s3 = S3::start().await?;
        let cluster = TestCluster::start_with(options).await;
        Some(Self { cluster, s3 })
    }

    pub(super) fn shell(&self, script: &str) -> Command {
        let mut command = cli::command_of("sh".as_ref());
        self.s3.configure(&mut command);
        command
            .args(["-ec", script])
            .current_dir(self.cluster.dir());
        command.env("BIN", cli::binary()).env("TMPDIR", ".");
        command.env("DOS_CLUSTER_ENDPOINTS", self.cluster.endpoints());
        command
    }

    pub(super) fn command(&self, words: &str) -> Command {
        let words = if words == "create" {
            CREATE_PLAIN
        } else {
            words
        };
        self.shell(&format!("exec \"$BIN\" backup {words} {URL} -o json"))
    }

    pub(super) async fn run(&self, words: &str) -> CliOutput {
        cli::run(self.command(words), &[]).await
    }

    pub(super) async fn done(&self, words: &str) -> Value {
        self.run(words).await.done().json()
    }

    /// One field of each backup, the oldest first.
    pub(super) async fn listed(&self, field: &str) -> Vec<String> {
        let listed = self.done("list").await;
        let rows = listed["backups"].as_array().unwrap().iter();
        rows.map(|row| row[field].as_str().unwrap().to_owned())
            .collect()
    }

    pub(super) async fn put(&self, key: &str, body: &[u8]) {
        let _ = self.s3.request("PUT", key, body).await.done();
    }

    /// The key and the length of the largest piece that was uploaded since the last rule.
    pub(super) fn largest_new_piece(&self) -> (String, usize) {
        let pieces = self.s3.requests(PUT_PIECE).into_iter();
        let (line, bytes) = pieces.max_by_key(|(_, bytes)| *bytes).unwrap();
        let key = format!("sha256/{}", &line[PUT_PIECE.len()..][..64]);
        (key, bytes.try_into().unwrap())
    }
}

/// `DOS_TEST_BACKUP_MIB` sets the size. The default is above the bound on memory.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_backup_uploads_only_what_is_new_in_bounded_memory() {
    let mib: u64 = std::env::var("DOS_TEST_BACKUP_MIB").map_or(256, |mib| mib.parse().unwrap());
    let defaults = ClusterOptions {
        flags: Vec::new(),
        ..ClusterOptions::new(1)
    };
    let Some(site) = Site::start(defaults).await else {
        return;
    };
    let run = async |script: String| {
        let within = Duration::from_secs(60 + mib);
        cli::run_within(within, site.shell(&script), &[])
            .await
            .done()
    };
    let measure = async |words: &str| {
        site.s3.heal();
        let ran = run(format!(
            "env time -o peak -f %M \"$BIN\" backup {words} {URL}"
        ))
        .await;
        let peak = std::fs::read_to_string(site.cluster.dir().join("peak")).unwrap();
        let peak_mib = peak.trim().parse::<u64>().unwrap() >> 10;
        let sent: u64 = site.s3.requests("").iter().map(|(_, bytes)| bytes).sum();
        phase(&format!(
            "{words}: {sent} bytes sent, {peak_mib} MiB of memory, {:?}",
            ran.took
        ));
        assert!(peak_mib < 200);
        sent
    };
    let fill = |bytes: u64, worker: u64| {
        run(format!(
            "head -c {bytes} /dev/urandom | \"$BIN\" --timeout 1m journal append job/w{worker}/log"
        ))
    };
    for worker in 0..8 {
        fill((mib << 20) / 8, worker).await;
    }
    let first = measure(CREATE_PLAIN).await;
    fill((mib << 20) / 100, 0).await;
    let second = measure("create").await;
    assert!(
        first > mib << 20 && second <= first / 10,
        "{first} {second}"
    );
    measure("verify --restore").await;
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_store_or_member_delays_a_backup_and_an_interrupted_one_is_none() {
    let Some(mut site) = Site::start(ClusterOptions::new(3)).await else {
        return;
    };
    let data = pattern(1, 0, 24 << 20);
    append(&site.cluster, "job/w/log", &data).await;

    phase("wrong settings are found before any request");
    for (name, value) in [
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_REGION", "a b"),
        ("AWS_ENDPOINT_URL_S3", "http://"),
    ] {
        let mut command = site.command("create");
        command.env(name, value);
        let _ = cli::run(command, &[]).await.exits_with(2, &[name]);
    }
    assert_eq!(site.s3.requests(""), []);
    let mut command = site.command("create");
    command.env("AWS_SECRET_ACCESS_KEY", "wrong");
    let _ = cli::run(command, &[])
        .await
        .exits_with(4, &["403", "AWS_SECRET_ACCESS_KEY"]);

    phase("a store that keeps failing, and a command that is killed before its last step");
    site.s3.fail(PUT_PIECE, Fault::Status(403));
    let _ = site.run("create").await.exits_with(4, &["cannot write"]);
    for (fault, code) in [
        (Fault::Status(503), 5),
        (Fault::LoseRequest, 3),
        (Fault::Hold, 8),
    ] {
        site.s3.fail("", fault);
        let failed = site.run("list --timeout 1s").await;
        let _ = failed.exits_with(code, &["cannot list"]);
    }
    site.s3.fail(PUT_MANIFEST, Fault::LoseRequest);
    let mut killed = site.command("create").spawn().unwrap();
    site.s3.sees(1, PUT_MANIFEST).await;
    killed.kill().unwrap();
    killed.wait().unwrap();
    assert_eq!(site.listed("name").await, [""; 0]);
    let _ = site.run("verify").await.exits_with(4, &["has no backup"]);

    phase("the next one goes on, and its member stays the source when it leads");
    site.s3.heal();
    assert!(
        site.done("create").await["uploaded_bytes"]
            .as_u64()
            .unwrap()
            < 1 << 20
    );
    let member = site.listed("member").await.remove(0);
    let _ = site
        .cluster
        .cli(&["leader", "transfer", &member])
        .await
        .done();
    assert!(
        site.done("create").await["uploaded_bytes"]
            .as_u64()
            .unwrap()
            < 1 << 20
    );

    phase("that member is lost in the middle, and every other request fails");
    append(&site.cluster, "job/v/log", &pattern(2, 0, 32 << 20)).await;
    site.s3.fail(PUT_PIECE, Fault::Hold);
    let create = tokio::spawn(cli::run(site.command("create"), &[]));
    site.s3.sees(1, PUT_PIECE).await;
    site.cluster.nodes[member[1..].parse::<usize>().unwrap() - 1].kill9();
    let slow = Fault::Slow(Duration::from_millis(200));
    let faults = [
        Fault::Status(500),
        Fault::CutAnswer,
        slow,
        Fault::LoseRequest,
        Fault::Status(429),
    ];
    let (mut faults, mut failed) = (faults.into_iter().cycle(), BTreeSet::new());
    site.s3.set_rule(move |line| {
        if failed.remove(line) {
            return Fault::None;
        }
        failed.insert(line.to_owned());
        faults.next().unwrap()
    });
    let _ = create.await.unwrap().exits_with(0, &["trying again"]);
    site.done("restore --job job --worker w --to w").await;
    assert!(std::fs::read(site.cluster.dir().join("w/log")).unwrap() == data);
    let pieces_read = || BTreeSet::from_iter(site.s3.requests("GET /backups/prod/sha256/")).len();
    let of_worker = pieces_read();

    phase("keys that may only read are enough for a check");
    site.s3.heal();
    let mut command = site.command("verify");
    command.env("AWS_ACCESS_KEY_ID", "reader");
    let _ = cli::run(command, &[]).await.exits_with(0, &["not stored"]);
    // The other worker fills at least three pieces by itself.
    assert!(
        of_worker + 3 <= pieces_read(),
        "{of_worker} pieces were read"
    );
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_keeps_days_and_weeks_the_last_good_backup_and_what_a_running_one_needs() {
    let Some(site) = Site::start(ClusterOptions::new(1)).await else {
        return;
    };
    let write = async |seed| append(&site.cluster, "job/w/log", &pattern(seed, 0, 1 << 20)).await;
    write(1).await;
    let made = site.done("create").await;
    let name = made["name"].as_str().unwrap();

    phase(
        "two backups a day in January 2024, which begins on a Monday, and more unused pieces than one page lists",
    );
    let key = format!("backups/{name}");
    let manifest = site.s3.request("GET", &key, b"").await.done().stdout;
    let (manifest, _) = manifest.rsplit_once("crc32c = ").unwrap();
    let dated = |day: u64, hour: u64| format!("202401{day:02}T{hour:02}0000.000Z-0000");
    for (day, hour) in (1..=31).flat_map(|day| [(day, 0), (day, 23)]) {
        let at = 1_704_067_200_000 + ((day - 1) * 24 + hour) * 3_600_000;
        let text = manifest.replace(&made["made_at_unix_ms"].to_string(), &format!("{at}"));
        let text = format!("{text}crc32c = {:08x}\n", crc32c::crc32c(text.as_bytes()));
        site.put(&format!("backups/{}", dated(day, hour)), text.as_bytes())
            .await;
    }
    site.put(&format!("sha256/{:060}[0001-1010]", 0), b"x")
        .await;
    site.put("sha256/notes", b"not ours").await;
    site.s3.heal();
    let _ = site.run("prune").await.exits_with(2, &["--keep-daily"]);
    let planned = site
        .done("prune --keep-daily 7 --keep-weekly 4 --dry-run")
        .await;
    assert_eq!(site.s3.requests(""), site.s3.requests("GET "));
    assert_ne!(site.s3.requests("continuation-token"), []);
    let pruned = site.done("prune --keep-daily 7 --keep-weekly 4").await;
    assert_eq!(planned["backups"], pruned["backups"]);
    assert_eq!(pruned["freed_bytes"], 1010);
    let mut kept = [21, 26, 27, 28, 29, 30, 31]
        .map(|day| dated(day, 23))
        .to_vec();
    kept.push(name.to_owned());
    assert_eq!(site.listed("name").await, kept);
    let _ = site.s3.request("GET", "sha256/notes", b"").await.done();

    phase("the newest backup has rotted unnoticed: the one before it stays");
    write(2).await;
    site.s3.heal();
    site.done("create").await;
    let (key, bytes) = site.largest_new_piece();
    site.put(&key, &vec![7; bytes]).await;
    site.done("prune --keep-last 0").await;
    assert_eq!(site.listed("condition").await, ["complete", "damaged"]);
    for words in ["verify", "restore --data-dir new"] {
        let _ = site.run(words).await.exits_with(6, &["corrupt", &key]);
    }
    site.done(&format!("verify --backup {name}")).await;

    phase("the next backup uploads that piece again, and a prune beside it removes none");
    write(3).await;
    site.s3.fail(PUT_MANIFEST, Fault::Hold);
    let create = tokio::spawn(cli::run(site.command("create"), &[]));
    site.s3.sees(1, PUT_MANIFEST).await;
    assert_eq!(site.done("prune --keep-last 1").await["deferred"], true);
    site.s3.heal();
    let _ = create.await.unwrap().done();
    site.done("verify --restore").await;
    assert_eq!(
        site.listed("condition").await,
        ["verified", "complete", "restored"]
    );

    phase("a backup waits for a prune that has begun");
    site.s3.fail(REMOVE, Fault::Hold);
    let prune = tokio::spawn(cli::run(site.command("prune --keep-last 1"), &[]));
    site.s3.sees(1, REMOVE).await;
    let create = tokio::spawn(cli::run(site.command("create"), &[]));
    site.s3.sees(2, "PUT /backups/prod/locks/create").await;
    assert_eq!(site.s3.requests(PUT_PIECE), []);
    site.s3.heal();
    let _ = prune.await.unwrap().done();
    let _ = create.await.unwrap().exits_with(0, &["waiting"]);
    assert_eq!(site.listed("condition").await, ["restored", "complete"]);

    phase("a piece that goes during a backup, as after its lock has expired, is uploaded again");
    write(4).await;
    // The second lock is written when all pieces have been seen.
    let mut locks = 0;
    site.s3.set_rule(move |line| {
        locks += usize::from(line.starts_with("PUT /backups/prod/locks/"));
        if locks > 1 { Fault::Hold } else { Fault::None }
    });
    let create = tokio::spawn(cli::run(site.command("create"), &[]));
    site.s3.sees(2, "PUT /backups/prod/locks/").await;
    let _ = site.s3.request("DELETE", &key, b"").await.done();
    site.s3.heal();
    let _ = create.await.unwrap().exits_with(0, &["data disappeared"]);
    site.done("verify").await;

    phase("nothing is removed while a manifest cannot be read");
    site.put(&format!("backups/{}", dated(1, 0)), b"format_version = 9\n")
        .await;
    let refused = site.run("prune --keep-last 1").await;
    let _ = refused.exits_with(6, &["nothing was removed", "newer dos-cluster"]);
    assert_eq!(site.listed("name").await.len(), 3);
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_state_becomes_no_backup_and_an_unchecked_one_replaces_none() {
    let Some(mut site) = Site::start(ClusterOptions::new(1)).await else {
        return;
    };
    append(&site.cluster, "job/w/log", &pattern(1, 0, 2 << 20)).await;

    phase("backups that nobody has checked, as those of release 0.6.0");
    for _ in 0..2 {
        let made = site.done("create").await;
        let check = format!("checks/{}.sound", made["name"].as_str().unwrap());
        let _ = site.s3.request("DELETE", &check, b"").await.done();
    }
    site.done("prune --keep-last 1").await;
    assert_eq!(site.listed("name").await.len(), 2);
    site.done("verify").await;
    site.done("prune --keep-last 1").await;
    let good = site.listed("name").await;
    assert_eq!(good.len(), 1);

    phase("bytes change on the server's disk");
    site.cluster.allow("corrupt");
    let corrupt = "file=$(ls -S $(find node1/state -name '*.blob') | head -n1)
        printf changed | dd of=$file bs=1 seek=1000000 conv=notrunc,fsync";
    let _ = cli::run(site.shell(corrupt), &[]).await.done();
    let refused = site.run("create").await;
    let _ = refused.exits_with(6, &["no backup was made", "corrupt"]);
    site.done("prune --keep-last 1").await;
    assert_eq!(site.listed("name").await, good);
    site.done("verify").await;
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_key_backups_are_compressed_and_encrypted_and_share_pieces() {
    let Some(site) = Site::start(ClusterOptions::new(1)).await else {
        return;
    };
    let sh = async |script: &str| cli::run(site.shell(script), &[]).await;
    let _ = sh("$BIN backup keygen key; $BIN backup keygen other
        { echo a-secret-order; head -c 10M /dev/urandom | od -vAn -tx8; } >data; $BIN journal append job/w/log <data").await.done();
    let first = site.done("create --key-file key").await;
    let (piece, _) = site
        .s3
        .requests("/sha256/")
        .into_iter()
        .max_by_key(|it| it.1)
        .unwrap();
    let second = site.done("create --key-file key").await;
    let [bytes, first, second] = [
        &first["bytes"],
        &first["uploaded_bytes"],
        &second["uploaded_bytes"],
    ]
    .map(|it| it.as_u64().unwrap());
    assert!(
        first < bytes / 4 * 3 && second < first / 2,
        "{bytes} {first} {second}"
    );
    site.s3
        .assert_encrypted(&["a-secret-order", "format_version"])
        .await;
    for verb in ["create", "list", "verify", "prune --keep-last 1"] {
        let _ = site.run(verb).await.exits_with(4, &["no key was given"]);
        let _ = site
            .run(&format!("{verb} --key-file other"))
            .await
            .exits_with(4, &["but key"]);
    }
    let _ = sh("$BIN backup create s3://backups/plain")
        .await
        .exits_with(2, &["new prefix", "backup keygen", "--no-encryption"]);
    let _ = sh("$BIN serve --archive s3://backups/archive")
        .await
        .exits_with(2, &["new prefix", "--archive-key-file"]);
    let _ = sh("$BIN backup create s3://backups/plain --no-encryption; $BIN backup create s3://backups/plain").await.done();
    let _ = sh("$BIN backup create s3://backups/plain --key-file key")
        .await
        .exits_with(4, &["not encrypted"]);
    let name = piece
        .split(' ')
        .nth(1)
        .unwrap()
        .trim_start_matches("/backups/prod/");
    site.put(name, b"truncated").await;
    site.done("create --key-file key").await;
    site.done("verify --key-file key").await;
    site.put(name, b"changed").await;
    let _ = site
        .run("verify --key-file key")
        .await
        .exits_with(6, &[name]);
    for verb in [
        "create",
        "prune --keep-last 1",
        "restore --job job --worker w --to out",
    ] {
        site.done(&format!("{verb} --key-file key")).await;
    }
    let _ = sh("cmp data out/log").await.done();
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_backup_of_format_2_opens() {
    let Some(site) = Site::start(ClusterOptions::new(1)).await else {
        return;
    };
    let unpack = concat!(
        "tar -xf '",
        env!("CARGO_MANIFEST_DIR"),
        "/compat/data/backups-2.tar.xz'; cd prod; find * -type f"
    );
    let read = |name: &str| std::fs::read(site.cluster.dir().join(name)).unwrap();
    for name in cli::run(site.shell(unpack), &[])
        .await
        .done()
        .stdout
        .lines()
    {
        site.put(name, &read(&format!("prod/{name}"))).await;
    }
    site.done("restore --job job --worker w --to out --key-file key")
        .await;
    assert_eq!(read("out/log"), b"stored\n");
    site.cluster.finish().await;
}
