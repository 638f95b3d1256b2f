//! What a volume costs the archive follows its changes, and not its size.

use dos_cluster_tests::{
    ClusterOptions, phase,
    s3::{Fault, S3},
};

use super::{
    archive::{caught_up, restore_cluster, start},
    site::{Host, is_possible, next_second, noise},
    sizes::{SMALL_PIECES, SUM, change, uploads},
};

const PRUNE: &str = "sh a prune --keep-last 1 --keep-within 0s";

async fn number(host: &Host, script: &str) -> u64 {
    host.sh(script).await.trim().parse().unwrap()
}

async fn archived_mib(host: &Host) -> u64 {
    number(host, "du -sm archive | cut -f1").await
}

async fn restored(host: &Host, at: &str) -> String {
    host.sh(&format!(
        "rm -rf /srv/c; sh a restore shop/db --at {at} --to /srv/c >&2; cd /srv/c; {SUM}"
    ))
    .await
}

/// The bounds are the same for each size.
async fn the_archive_gets_what_has_changed(uploads_mib: u64) {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), None).await;
    let host = Host::new(&cluster, 1);
    let good = change(
        &host,
        &format!("{}; {}", uploads(uploads_mib), noise("db", 1, 1)),
    )
    .await;
    host.sh("$BIN worker bookmark shop/db good").await;
    for source in ["records", "another base"] {
        phase(&format!("a rewind shares the objects of {source}"));
        change(&host, &format!("rm upload0007; {}", noise("db", 1, 1))).await;
        caught_up(&cluster).await;
        let before = archived_mib(&host).await;
        host.sh("$BIN worker rewind shop/db --at good --yes").await;
        caught_up(&cluster).await;
        let added = archived_mib(&host).await - before;
        assert!(added <= 4, "{added} MiB were uploaded");
    }

    phase("only the last base keeps those objects");
    // The retention ends at the newest upload, which is dated in whole seconds.
    next_second().await;
    host.sh("for it in $($BIN worker bookmark shop/db --list -o json | jq -r '.bookmarks[].name'); do $BIN worker bookmark shop/db $it --rm --yes; done").await;
    caught_up(&cluster).await;
    assert_eq!(
        number(&host, &format!("{PRUNE} >&2; ls archive/*/*/bases | wc -l")).await,
        1
    );
    assert_eq!(restored(&host, "latest").await, good);

    phase("one file, with the maps and without them");
    let one = "rm -rf /srv/one; sh a restore shop/db --path upload0007 --to /srv/one -o json | jq .downloaded_bytes; cmp /srv/one/* /srv/c/upload0007";
    let bytes = number(&host, one).await;
    // It may lie in two parts, and short segments have no maps.
    assert!(bytes <= 12 << 20, "{bytes} bytes were downloaded");
    host.sh(&format!("rm archive/*/*/parts/*.map; {one}")).await;

    phase("a new cluster");
    restore_cluster(&mut cluster, &host).await;
    host.sh("rm -r /srv/shop").await;
    assert_eq!(change(&host, "true").await, good);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_gets_what_has_changed_of_6_mib() {
    the_archive_gets_what_has_changed(6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_gets_what_has_changed_of_60_mib() {
    the_archive_gets_what_has_changed(60).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prune_beside_the_upload_of_a_base_takes_nothing_that_it_lists() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), Some(&s3)).await;
    let host = Host::new(&cluster, 1);
    change(&host, &uploads(3)).await;
    for round in 0..3 {
        let sum = change(&host, &noise("db", 2, 1)).await;
        host.sh("$BIN worker bookmark shop/db good").await;
        caught_up(&cluster).await;
        s3.set_rule(|line| {
            if line.contains("PUT") && line.contains("/bases/") {
                Fault::Hold
            } else {
                Fault::None
            }
        });
        host.sh(
            "undo=$($BIN worker rewind shop/db --at good --yes -o json | jq -r .undo)
            for it in good ${undo##* }; do $BIN worker bookmark shop/db $it --rm --yes; done",
        )
        .await;
        s3.sees(1, "notes/lists").await;
        host.sh(PRUNE).await;
        s3.heal();
        assert_eq!(caught_up(&cluster).await.gap_workers, 0);
        assert_eq!(restored(&host, "latest").await, sum, "round {round}");
    }
    cluster.finish().await;
}
