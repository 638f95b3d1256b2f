//! Slow syncs and a wrong clock for one node, by `preload.c`.

use std::{
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use crate::{ClusterOptions, TestCluster, TestNode, link::Link};

impl TestNode {
    pub(crate) fn faults_dir(&self) -> PathBuf {
        self.data_dir.with_extension("faults")
    }

    /// Starts it so that [`TestNode::slow_syncs`] and [`TestNode::shift_clock`] have an effect, also after later starts.
    pub fn start_preloaded(&mut self) {
        let dir = self.faults_dir();
        let library = dir.join("preload.so");
        if !library.exists() {
            std::fs::create_dir_all(&dir).unwrap();
            let mut compiler = Command::new("cc");
            compiler
                .args(["-shared", "-fPIC", "-xc", "-", "-o"])
                .arg(&library);
            let mut compiler = compiler.stdin(Stdio::piped()).spawn().unwrap();
            let source = include_bytes!("preload.c");
            compiler.stdin.take().unwrap().write_all(source).unwrap();
            assert!(compiler.wait().unwrap().success());
        }
        self.start_after(&format!(
            "export LD_PRELOAD={library:?} DOS_TEST_FAULTS={dir:?}"
        ));
    }

    /// How many syncs it has begun since the first call of this.
    #[must_use]
    pub fn counted_syncs(&self) -> u64 {
        let file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(self.faults_dir().join("syncs"));
        file.unwrap().metadata().unwrap().len()
    }

    /// From now on each of its syncs takes this much longer.
    pub fn slow_syncs(&self, by: Duration) {
        std::fs::write(
            self.faults_dir().join("sync_ms"),
            by.as_millis().to_string(),
        )
        .unwrap();
    }

    /// Has the syncs of its state hang, or go on. Those of its log are not affected.
    pub fn hang_state(&self, hangs: bool) {
        let setting = u8::from(hangs).to_string();
        std::fs::write(self.faults_dir().join("state_hangs"), setting).unwrap();
    }

    /// Has its reads of one file hang; with `None`, they go on.
    pub fn hang_reads(&self, file: Option<&std::path::Path>) {
        let found = file.map(|it| it.metadata().unwrap());
        let inode = found.map_or(0, |it| std::os::unix::fs::MetadataExt::ino(&it));
        std::fs::write(self.faults_dir().join("held_inode"), inode.to_string()).unwrap();
    }

    /// From now on its reads of one byte of a file fail, under any of the file's names. Keep the
    /// result, so that no new file gets the same inode.
    #[must_use]
    pub fn fail_reads(&self, file: &std::path::Path, at: u64) -> std::fs::File {
        let file = std::fs::File::open(file).unwrap();
        let inode = std::os::unix::fs::MetadataExt::ino(&file.metadata().unwrap());
        std::fs::create_dir_all(self.faults_dir()).unwrap();
        std::fs::write(self.faults_dir().join("bad_offset"), at.to_string()).unwrap();
        std::fs::write(self.faults_dir().join("bad_inode"), inode.to_string()).unwrap();
        file
    }

    /// From now on its wall clock is so many seconds ahead. A node that is not running starts with that clock.
    pub fn shift_clock(&self, seconds: i64) {
        std::fs::create_dir_all(self.faults_dir()).unwrap();
        std::fs::write(self.faults_dir().join("clock_s"), seconds.to_string()).unwrap();
    }
}

impl TestCluster {
    /// Preloaded nodes with default settings that wait for `init`, and the link in front of each one's peer port.
    pub async fn preloaded(nodes: usize) -> (Self, Vec<Link>) {
        let mut cluster = Self::waiting(ClusterOptions::new(0)).await;
        let mut links = Vec::new();
        for place in 0..nodes {
            let mut node = TestNode::new(cluster.dir(), &format!("node{}", place + 1), &[]);
            let link = Link::open(&node.addresses.peer, 1 << 40).await;
            node.add_flags(&["--advertise-peer", link.address()]);
            node.start_preloaded();
            cluster.nodes.push(node);
            cluster.answers(place).await;
            links.push(link);
        }
        (cluster, links)
    }
}
