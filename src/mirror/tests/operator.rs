//! A mirror whose job is stopped, or whose cluster is restored to an earlier state.

use super::dir::{append, is_durable, journal, mirrored, once, options, until};
use crate::{
    client::{
        testing::worker,
        tests::{foreign_takeover, newest_cluster, set_stopped},
    },
    mirror::{
        DirMirror, MirrorError, MirrorOptions,
        fault::{MirrorFault, is_stop},
        forget,
        status::FilePhase,
    },
    rules::{Command, FencePast},
};

async fn until_it_waits(mirror: &DirMirror) {
    until(mirror, "waiting for the start", |it| {
        it.job_stop.iter().any(|why| why.contains("an operator"))
    })
    .await;
}

#[tokio::test]
async fn a_mirror_waits_while_its_job_is_stopped_and_then_goes_on() {
    let cluster = newest_cluster().await;
    let client = cluster.client(&[0]);
    let (dir, path) = mirrored(&cluster, b"0").await;
    for is_stopped in [true, false, true] {
        set_stopped(&cluster, is_stopped);
    }
    let refused = DirMirror::start(&client, once(dir.path())).ended().await;
    assert!(
        matches!(&refused, Err(MirrorError::Client(error)) if is_stop(error)),
        "{refused:?}"
    );

    let mut mirror = DirMirror::start(&client, options(dir.path()));
    for bytes in [2, 3] {
        set_stopped(&cluster, true);
        append(&path, b"x");
        until_it_waits(&mirror).await;
        set_stopped(&cluster, false);
        until(&mirror, "going on", |it| is_durable(it, "a.journal", bytes)).await;
    }

    // This stop is over before the mirror notices it.
    set_stopped(&cluster, true);
    set_stopped(&cluster, false);
    append(&path, b"y");
    mirror.stop();
    mirror.ended().await.unwrap();
    assert_eq!(cluster.journal(&journal("a.journal")).0, b"0xxy");
}

#[tokio::test]
async fn a_file_that_goes_during_a_stop_is_reported() {
    let cluster = newest_cluster().await;
    let (dir, path) = mirrored(&cluster, b"0").await;
    let mirror = DirMirror::start(&cluster.client(&[0]), options(dir.path()));
    append(&path, b"1");
    until(&mirror, "mirroring", |it| is_durable(it, "a.journal", 2)).await;
    set_stopped(&cluster, true);
    append(&path, b"x");
    until_it_waits(&mirror).await;
    std::fs::remove_file(&path).unwrap();
    set_stopped(&cluster, false);
    until(&mirror, "reporting the file", |it| {
        let mut phases = it.files.values().map(|it| &it.phase);
        phases.any(|it| matches!(it, FilePhase::Stopped(MirrorFault::Replaced { .. })))
    })
    .await;
}

#[tokio::test]
async fn a_takeover_during_a_stop_ends_even_a_mirror_that_has_adopted_its_directory() {
    let cluster = newest_cluster().await;
    let (dir, path) = mirrored(&cluster, b"0").await;
    set_stopped(&cluster, true);
    append(&path, b"x");
    let adopt = MirrorOptions {
        adopt: true,
        ..options(dir.path())
    };
    let mut mirror = DirMirror::start(&cluster.client(&[0]), adopt);
    until_it_waits(&mirror).await;

    cluster.apply(&foreign_takeover(&worker())).unwrap();
    let error = mirror.ended().await.unwrap_err();
    assert!(
        matches!(error, MirrorError::TakenOverSince { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn only_adopt_undoes_a_chosen_state_even_if_the_record_is_lost() {
    let cluster = newest_cluster().await;
    let client = cluster.client(&[0]);
    let (dir, path) = mirrored(&cluster, b"0").await;
    let restore = Command::FencePast(FencePast {
        at_unix_ms: 0,
        abandons_later: true,
    });
    cluster.apply(&restore).unwrap();
    append(&path, b"x");
    forget(dir.path(), &worker()).unwrap();

    let refused = DirMirror::start(&client, once(dir.path())).ended().await;
    assert!(
        matches!(refused, Err(MirrorError::Abandoned { .. })),
        "{refused:?}"
    );
    let adopt = MirrorOptions {
        adopt: true,
        ..once(dir.path())
    };
    DirMirror::start(&client, adopt).ended().await.unwrap();
    assert_eq!(cluster.journal(&journal("a.journal")).0, b"0x");
}
