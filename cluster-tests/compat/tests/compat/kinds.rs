//! Workers of every kind, alone and mixed in one job, as the stored data has them from 0.7.0 on.

use bytes::BytesMut;
use dos_cluster::{
    client::Job,
    internals::codec::{
        evlog::{self, Event},
        ops::{self, Op, OpRecord},
    },
};
use dos_cluster_tests::{
    TestCluster, cluster::SETTLE_WITHIN, eventually, legacy::LegacyClient, phase, wait::check,
};

use crate::data::sh;

const WALLAROO_WORKERS: [&str; 2] = ["initializer", "worker2"];

/// `logs` has only a mirror, and `feed` only a plain writer. The member of `mixed` has bytes after
/// its confirmed checkpoint, and then that job gets a mirror and a plain writer too.
const SHELL_JOBS: &str = r#"
    mirror() { mkdir mirrored-$1; echo "$3" > mirrored-$1/access.log; $BIN mirror mirrored-$1 --job $1 --worker $2 --journal '*.log' --once; }
    mirror logs web 'GET /'
    echo event | $BIN journal append feed/p1/events

    epoch=$($BIN worker open mixed/w1)
    echo confirmed | $BIN journal append mixed/w1/state --epoch $epoch
    $BIN checkpoint commit mixed/w1 1 --epoch $epoch; $BIN checkpoint await mixed 0:1
    echo later | $BIN journal append mixed/w1/state --epoch $epoch
    mirror mixed logs 'GET /mixed'
    echo order | $BIN journal append mixed/producer/events
"#;

/// Adds the jobs `logs`, `feed`, `mixed`, `library` and `wallaroo`.
pub(crate) async fn write(cluster: &TestCluster) {
    sh(cluster, SHELL_JOBS).await;
    write_library_job(cluster).await;
    write_wallaroo_job(cluster).await;
}

/// `w1` resumes through the library and makes two checkpoints. Then the job gets a plain writer.
async fn write_library_job(cluster: &TestCluster) {
    let name = || "w1".parse().unwrap();
    let job = Job::new(&cluster.client(), "library".parse().unwrap(), [name()]);
    let directory = cluster.dir().join("library-w1");
    let worker = job.resume(name(), &directory).await.unwrap();
    let output = worker.open_journal("output".parse().unwrap());
    let mut output = output.await.unwrap();
    for batch in ["first\n", "second\n"] {
        worker.files().replace("state", batch.as_bytes()).unwrap();
        output.append(batch.into()).await.unwrap();
        job.wait(worker.checkpoint().await.unwrap()).await.unwrap();
    }
    output.close().await.unwrap();
    worker.finish().await.unwrap();
    let produce = "echo input | $BIN journal append library/producer/events";
    sh(cluster, produce).await;
}

/// Two workers make the checkpoints 1 to 5. After the third, the benchmark leaves a worker in their job.
async fn write_wallaroo_job(cluster: &TestCluster) {
    let address = &cluster.nodes[0].addresses.legacy;
    for number in 1..=5 {
        for worker in WALLAROO_WORKERS {
            checkpoint_as_wallaroo(address, worker, number).await;
        }
        if number == 3 {
            let bench = format!(
                "$BIN bench W6 --legacy-endpoints {address} --writers 1 --window 1 --warm-up 100ms --measure 200ms"
            );
            sh(cluster, &bench).await;
        }
    }
}

async fn checkpoint_as_wallaroo(address: &str, worker: &str, number: u64) {
    let mut events = BytesMut::new();
    let state = Event::Data {
        last: true,
        resilient_id: 7,
        payload: format!("state {number}").into(),
    };
    for event in [state, Event::CheckpointId(number)] {
        evlog::encode(&event, &mut events).unwrap();
    }
    append_as_wallaroo(address, worker, "evlog.journal", &events).await;

    let mut records = BytesMut::new();
    let mut write = |suffix: &str, offset, data: Vec<u8>| {
        let path = format!("/state/app-{worker}.{suffix}").into();
        let data = data.into();
        let op = Op::WriteV { offset, path, data };
        ops::encode(&OpRecord { tag: 1, op }, &mut records).unwrap();
    };
    if number == 1 {
        for suffix in ["local-topology", "connection-addresses"] {
            write(suffix, 0, "serialised objects".into());
        }
        for suffix in ["tcp-control", "tcp-data"] {
            write(suffix, 0, "127.0.0.1\n3131\n".into());
        }
        write("workers", 0, (WALLAROO_WORKERS.join("\n") + "\n").into());
    }
    let ids = [number, number, 0].map(u64::to_be_bytes).concat();
    write("checkpoint_ids", (number - 1) * 24, ids);
    append_as_wallaroo(address, worker, "journal", &records).await;
}

async fn append_as_wallaroo(address: &str, worker: &str, suffix: &str, bytes: &[u8]) {
    let name = format!("app-{worker}.{suffix}");
    let mut client = LegacyClient::in_dir(address, worker).await;
    let size = eventually("the journal is free", SETTLE_WITHIN, async || {
        let line = client.find(&name).await;
        let (is_locked, size) = line.map_or((false, 0), |line| (line.appending, line.size));
        check(!is_locked, String::new).map(|()| size)
    })
    .await;
    let mut stream = client.append(&name, size).await.unwrap();
    stream.send(bytes).await;
    stream.finish(SETTLE_WITHIN).await;
}

/// Checks that each of these workers can be copied, with all that it has written.
pub(crate) async fn assert_readable(cluster: &TestCluster) {
    for (worker, file, expected) in [
        ("logs/web", "access.log", "GET /\n"),
        ("feed/p1", "events", "event\n"),
        ("mixed/w1", "state", "confirmed\nlater\n"),
        ("mixed/logs", "access.log", "GET /mixed\n"),
        ("mixed/producer", "events", "order\n"),
        ("library/w1", "state", "second\n"),
        ("library/producer", "events", "input\n"),
    ] {
        phase(worker);
        let script =
            format!("$BIN restore {worker} --copy --to copy >&2; cat copy/{file}; rm -r copy");
        assert_eq!(sh(cluster, &script).await, expected);
    }
}

/// Checks the kinds that the upgrade has derived, and that no rollback costs another kind a byte.
pub(crate) async fn assert_derived(cluster: &TestCluster) {
    let kinds = async |jobs: &str| {
        let list = r#"$BIN worker list $job -o json | jq -r '.workers[] | "\(.worker | sub("-.*"; ""))=\(.kind)"'"#;
        sh(
            cluster,
            &format!("for job in {jobs}; do {list}; done | xargs"),
        )
        .await
    };
    eventually("the cluster has version 19", SETTLE_WITHIN, async || {
        let found = kinds("feed").await;
        check(found == "feed/p1=writer\n", || found.clone())
    })
    .await;
    assert_eq!(
        kinds("feed library wallaroo").await,
        "feed/p1=writer library/producer=writer library/w1=member wallaroo/bench=writer \
         wallaroo/initializer=wallaroo wallaroo/worker2=wallaroo\n"
    );
    assert!(kinds("shop").await.starts_with("shop/w1=program"));

    phase("the benchmark's worker no longer holds the line back");
    let line = "$BIN checkpoint line wallaroo -o json | jq -r .line";
    assert_eq!(sh(cluster, line).await, "0:5\n");

    phase("a rollback cuts only the member, and each mirror says what it is");
    let go_on = "$BIN job rollback mixed >&2
        mirror() { mkdir again-$1; echo \"$3\" > again-$1/access.log; $BIN mirror $1/$2 again-$1 --journal '*.log' --once >&2; }
        mirror logs web 'GET /'; mirror mixed logs 'GET /mixed'
        $BIN journal read mixed/w1/state --unconfirmed; $BIN journal read mixed/producer/events";
    assert_eq!(sh(cluster, go_on).await, "confirmed\norder\n");
    assert_eq!(
        kinds("logs mixed").await,
        "logs/web=mirror mixed/logs=mirror mixed/producer=writer mixed/w1=member\n"
    );
}
