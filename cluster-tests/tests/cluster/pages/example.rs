//! The programs on the pages, as they stand there. Rust is compiled and run here, Python by `make python-test`.

use std::{collections::BTreeSet, path::Path};

use dos_cluster::{
    client::{Client, ClientError, ClientOptions, JournaledDir, JournaledDirOptions},
    domain::CheckpointId,
};

use super::Page;

pub(super) async fn work(endpoints: &[String], directory: &Path) -> Result<(), ClientError> {
    let client = Client::new(ClientOptions::new(endpoints))?;
    let worker = "orders/w1".parse().expect("a job and a worker");
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(&client, &worker, directory, options).await?;
    dir.write_at("counts", 0, b"41")?; // here at once, and on its way
    let id = CheckpointId {
        rollback_epoch: 0,
        number: 1,
    };
    dir.checkpoint(id).await?; // a majority has fsynced every change before this line
    dir.close().await
}

#[test]
fn the_python_of_the_pages_is_the_worker_that_is_run() {
    let blocks = Page::all().into_iter().flat_map(|page| page.blocks());
    let python = blocks.filter(|block| block.language == "python");
    let python: BTreeSet<_> = python.map(|block| block.code).collect();
    let run = include_str!("../../../../deploy/python/examples/orders.py");
    assert_eq!(python, [run.to_owned()].into());
}

#[test]
fn the_rust_of_the_pages_is_what_is_compiled_here() {
    let here = include_str!("example.rs");
    for page in Page::all() {
        for block in page.blocks() {
            let is_rust = block.language.starts_with("rust");
            assert!(
                !is_rust || here.contains(&block.code),
                "{} has other Rust than example.rs:\n{}",
                page.path.display(),
                block.code
            );
        }
    }
}

#[path = "../../../../src/docs/example.rs"]
#[allow(
    dead_code,
    clippy::print_stdout,
    reason = "a test has other arguments than `main` takes"
)]
mod front_page;

#[tokio::test(flavor = "multi_thread")]
async fn the_program_on_the_front_page_of_the_library_goes_on_in_another_directory() {
    let cluster = dos_cluster_tests::TestCluster::start(1).await;
    for (directory, starts) in [("a", 1), ("a", 2), ("b", 3)] {
        let directory = cluster.dir().join(directory);
        let counted = front_page::count(cluster.nodes[0].address(), &directory).await;
        assert_eq!(counted.unwrap(), starts);
    }
    cluster.finish().await;
}
