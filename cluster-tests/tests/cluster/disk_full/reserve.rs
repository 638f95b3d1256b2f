//! The reserve takes real space, also on file systems that cannot allocate any in advance.

use std::{fs::File, process::Command};

use dos_cluster_tests::{ClusterOptions, TestCluster, eventually, phase, wait::check};

use super::{MIB, WITHIN};

#[tokio::test]
async fn the_reserve_is_written_and_incompressible_where_fallocate_reserves_nothing() {
    let options = ClusterOptions::new(1).with(&["--disk-reserve-bytes", "3MiB"]);
    let mut cluster = TestCluster::start_with(options).await;
    let reserve = cluster.nodes[0].data_dir.join("RESERVE");

    // ZFS gives the first answer. Earlier releases have left a sparse reserve there.
    for answer in ["retval=0", "error=EOPNOTSUPP"] {
        phase(answer);
        cluster.nodes[0].kill9();
        File::create(&reserve).unwrap().set_len(3 * MIB).unwrap();
        cluster.nodes[0].start_after(&format!(
            "set -- strace -Dfo /dev/null -e trace=fallocate -e inject=fallocate:{answer} \"$@\""
        ));
        cluster.ready().await;

        eventually("the reserve is written", WITHIN, async || {
            let packed = Command::new("gzip").arg("-1c").arg(&reserve).output();
            let bytes = packed.unwrap().stdout.len() as u64;
            check(bytes >= 3 * MIB, || {
                format!("it compresses to {bytes} bytes")
            })
        })
        .await;
    }
    cluster.finish().await;
}
