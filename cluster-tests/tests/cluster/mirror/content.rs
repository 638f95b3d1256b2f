//! Files of which a mirror can make no usable copy.

use std::process::Stdio;

use dos_cluster_tests::{TestCluster, eventually, pattern, phase, wait::check};
use rustix::process::Signal;
use tokio::{io::AsyncWriteExt, process::Command};

use super::{Growing, Mirror, WITHIN, with};
use crate::legacy_restore::write_to;

#[tokio::test(flavor = "multi_thread")]
async fn a_file_named_like_an_ops_journal_is_refused_unless_it_is_one_or_the_kind_is_raw() {
    let cluster = TestCluster::start(1).await;
    let record = write_to("made", 0, b"by an operation");
    let torn = [&record[..], &record[..20]].concat();
    let spoilt = [&record[..], b"and some text"].concat();
    let table: [(&[u8], _); 5] = [
        (b"2027-01-05 tea 4.20\n", 4),
        (b"\nlooks like a length\n", 4),
        (b"4\n", 4),
        (&spoilt, 4),
        (&torn, 0),
    ];
    for (number, (bytes, code)) in table.into_iter().enumerate() {
        let (dir, worker) = (cluster.dir().join("files"), format!("job/w{number}"));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("a.journal"), bytes).unwrap();
        let mirror = ["mirror", &worker, dir.to_str().unwrap(), "--once"];
        let mirrored = cluster.cli(&mirror).await;
        let (name, wanted) = if code == 0 {
            let _ = mirrored.done();
            ("made", &b"by an operation"[..])
        } else {
            let _ = mirrored.exits_with(code, &["--kind raw"]);
            let _ = cluster.cli(&with(&mirror, "--kind=raw")).await.done();
            ("a.journal", bytes)
        };
        let to = cluster.dir().join(format!("copy{number}"));
        let copy = ["restore", &worker, "--copy", "--to", to.to_str().unwrap()];
        let _ = cluster.cli(&copy).await.done();
        assert_eq!(std::fs::read(to.join(name)).unwrap(), wanted);
    }
    cluster.finish().await;
}

/// Makes a page dirty through a mapping, appends a byte, and writes to that page again when it is told to. On no file system does
/// that last write change a timestamp.
const MAPS: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
log = mmap.mmap(file, 4096)
log[:1] = log[:1]
os.pwrite(file, bytes([int(sys.argv[2])]), os.fstat(file).st_size)
input()
log[:6] = b'second'
";

#[tokio::test(flavor = "multi_thread")]
async fn a_write_through_a_mapping_is_noticed_at_the_stop_and_without_one() {
    let cluster = TestCluster::start(1).await;
    let dir = cluster.dir().join("files");
    std::fs::create_dir(&dir).unwrap();
    for (name, is_stopped) in [("a.log", true), ("b.log", false)] {
        phase(name);
        let mut log = Growing::new(&dir, name, 1);
        log.grow(1);
        let next = pattern(1, log.length, 1)[0].to_string();
        log.length += 1;
        let mut writer = Command::new("python3")
            .args(["-c", MAPS, log.path.to_str().unwrap(), &next])
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        eventually("it has mapped the file", WITHIN, async || {
            let length = log.path.metadata().unwrap().len();
            check(length == log.length, || length.to_string())
        })
        .await;
        let mut mirror = Mirror::start(&cluster, &dir, &["--journal", name]);
        log.arrives(&cluster).await;

        writer.stdin.take().unwrap().write_all(b"\n").await.unwrap();
        assert!(writer.wait().await.unwrap().success());
        if is_stopped {
            mirror.signal(Signal::TERM);
        }
        assert_eq!(mirror.ended().await, 4, "{}", mirror.said());
        mirror
            .says(&format!("{name} was removed, replaced or changed in place"))
            .await;
    }
    cluster.finish().await;
}
