//! Workers that have written much more than their files hold, and directories that earlier releases have left.

use std::{os::unix::fs::FileExt, path::Path, process::Command};

use dos_cluster::client::{FoldOptions, WorkerIdentity};
use dos_cluster_tests::{cli, cluster::SETTLE_WITHIN, eventually, phase, raw, wait::check};

use super::site::{Site, assert_files, text};
use crate::{legacy_restore, restore_places::files};

const SEGMENT_BYTES: u64 = 64 << 20;

/// Writes more history than one segment holds.
async fn age(site: &mut Site) {
    let page = vec![7; 1 << 20];
    for _ in 0..66 {
        site.dir().write_at("pages", 0, &page).unwrap();
    }
    site.work().await;
}

fn assert_no_long_file(directory: &Path) {
    let files = files(directory);
    assert!(
        files.values().all(|bytes| *bytes <= SEGMENT_BYTES),
        "{files:?}"
    );
}

/// Folds, and waits until the journal's first file is given up.
async fn fold_away_the_first_file(site: &mut Site) {
    site.fold().await;
    eventually("the first file is empty", SETTLE_WITHIN, async || {
        let bytes = site.home.join("w.journal").metadata().unwrap().len();
        check(bytes == 0, || format!("{bytes} bytes"))
    })
    .await;
}

async fn moves_with_limited_files(site: &mut Site) {
    site.dir = None;
    assert_no_long_file(&site.home);
    site.home = site.new_path();
    let mut restore = Command::new("prlimit");
    restore
        .arg(format!("--fsize={SEGMENT_BYTES}"))
        .arg(cli::binary())
        .args([
            "restore",
            "--job",
            "job",
            "--worker",
            "w",
            "--to",
            text(&site.home),
        ])
        .env("DOS_CLUSTER_ENDPOINTS", site.cluster.endpoints());
    let _ = cli::run(restore, &[]).await.done();
    assert_files(&site.home, &site.files);
    site.open().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_grows_with_the_age_of_a_worker() {
    let mut site = Site::at_work(1).await;
    site.write("written once", 10);

    phase("while kept checkpoints block the first fold");
    site.keep_checkpoints(1000).await;
    age(&mut site).await;
    site.open().await;
    eventually("the fold waits", SETTLE_WITHIN, async || {
        site.is_folding().await
    })
    .await;
    moves_with_limited_files(&mut site).await;

    phase("a fold removes whole segments");
    site.keep_checkpoints(1).await;
    age(&mut site).await;
    site.fold().await;
    site.dir.take().unwrap().close().await.unwrap();
    assert_eq!(files(&site.home.join(".dos-worker.segments")).len(), 1);
    site.open().await;
    site.work().await;
    moves_with_limited_files(&mut site).await;
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn journals_that_are_never_folded_are_restored_in_segments() {
    let mut site = Site::at_work(1).await;
    let mut never = FoldOptions::default();
    never.times = 0;
    site.dir().fold_when(never);
    age(&mut site).await;

    phase("a second journal, which begins with a removal");
    site.journal = crate::journal("job/w/x.journal");
    site.open().await;
    site.remove("pages");
    age(&mut site).await;
    for _ in 0..2 {
        moves_with_limited_files(&mut site).await;
        assert_eq!(files(&site.home.join(".dos-worker.segments")).len(), 2);
        site.work().await;
    }

    phase("another program's journal is its own file, and stays one");
    let theirs = legacy_restore::write(0, "pages", &vec![7; 1 << 20]).repeat(65);
    legacy_restore::append(&site.cluster, "job/other/other.journal", "ops", &theirs).await;
    let to = site.new_path();
    site.run(&[
        "restore",
        "--job=job",
        "--worker=other",
        "--map=/tmp=state",
        "--to",
        text(&to),
    ])
    .await;
    assert_eq!(files(&to)["other.journal"], theirs.len() as u64);
    site.finish().await;
}

/// Gives a directory the form that releases without segments and provenance leave: one journal file with all offsets.
fn make_it_old(directory: &Path) {
    let identity = WorkerIdentity::read(directory).unwrap().unwrap();
    identity.write(directory).unwrap();
    let segments = directory.join(".dos-worker.segments");
    if !segments.exists() {
        return;
    }
    let journal = std::fs::File::options()
        .write(true)
        .open(directory.join("w.journal"))
        .unwrap();
    for name in files(&segments).keys() {
        let at = name.strip_prefix("w.journal/").unwrap().parse().unwrap();
        journal
            .write_all_at(&std::fs::read(segments.join(name)).unwrap(), at)
            .unwrap();
    }
    std::fs::remove_dir_all(segments).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_with_one_long_journal_file_open_and_give_it_up() {
    let mut site = Site::at_work(1).await;
    site.write("written once", 10);
    let backup = site.backup().await;
    age(&mut site).await;
    for is_folded in [false, true] {
        site.home = site.restored("latest", &site.files.clone()).await;
        if !is_folded {
            as_restored_by_55a07e0(&site).await;
        }
        make_it_old(&site.home);
        assert!(files(&site.home)["w.journal"] > SEGMENT_BYTES);
        site.open().await;
        site.work().await;
        site.open().await;
        fold_away_the_first_file(&mut site).await;
    }

    phase("one whose journal has the padding of a fold meets a cluster from before that fold");
    site.moves().await;
    site.dir = None;
    as_restored_by_55a07e0(&site).await;
    make_it_old(&site.home);
    site.restore_backup(&backup).await;
    site.open().await;
    site.moves().await;
    site.finish().await;
}

/// That release knows no folds: it copies the whole journal.
async fn as_restored_by_55a07e0(site: &Site) {
    let whole = raw::read(
        site.cluster.nodes[0].address(),
        &site.journal,
        raw::linearizable(),
    )
    .await;
    std::fs::write(site.home.join("w.journal"), whole.unwrap()).unwrap();
    std::fs::remove_file(site.home.join(".dos-worker.folded")).ok();
    std::fs::remove_dir_all(site.home.join(".dos-worker.segments")).ok();
}
