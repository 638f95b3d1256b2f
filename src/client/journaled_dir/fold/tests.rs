use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    client::replay::Replayer,
    codec::ops::{Op, OpRecord},
};

/// An operation on one of three files.
fn ops() -> impl Strategy<Value = Op> {
    let path = proptest::sample::select(vec!["a", "b", "d/c"]).prop_map(Bytes::from);
    prop_oneof![
        8 => (path.clone(), 0..12u64, vec(any::<u8>(), 0..5)).prop_map(|(path, offset, data)| {
            Op::WriteV { offset, path, data: data.into() }
        }),
        3 => (path.clone(), 0..12u64).prop_map(|(path, length)| Op::SetLength { path, length }),
        1 => path.prop_map(|path| Op::Remove { path }),
    ]
}

#[derive(Debug)]
struct Files {
    dir: tempfile::TempDir,
    replayer: Replayer,
}

impl Files {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let replayer = Replayer::new(PathMap::new(dir.path().to_owned()));
        Self { dir, replayer }
    }

    fn apply(&mut self, op: &Op) {
        let record = OpRecord {
            tag: 0,
            op: op.clone(),
        };
        self.replayer.apply(0, &record).unwrap();
    }

    fn content(&self) -> BTreeMap<&'static str, Vec<u8>> {
        let read = |name| Some((name, std::fs::read(self.dir.path().join(name)).ok()?));
        ["a", "b", "d/c"].into_iter().filter_map(read).collect()
    }
}

/// How a file is copied byte by byte: where the length is told, and then each byte, as far as there is one at that time.
#[derive(Debug, Default)]
struct Copied(Vec<Op>);

impl Copied {
    fn begin(&mut self, files: &Files, name: &'static str) {
        if let Some(content) = files.content().get(name) {
            self.0.push(Op::SetLength {
                path: name.into(),
                length: content.len() as u64,
            });
        }
    }

    fn byte(&mut self, files: &Files, name: &'static str, at: usize) {
        if let Some(byte) = files
            .content()
            .get(name)
            .and_then(|content| content.get(at))
            && *byte != 0
        {
            self.0.push(Op::WriteV {
                offset: at as u64,
                path: name.into(),
                data: vec![*byte].into(),
            });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// What the whole design rests on.
    #[test]
    fn files_copied_while_they_change_are_right_once_the_changes_since_are_replayed(
        before in vec(ops(), 0..20),
        during in vec(ops(), 0..30),
        order in vec((0..3usize, 0..20usize), 0..80),
        pace in 1..6usize,
    ) {
        let mut files = Files::new();
        before.iter().for_each(|op| files.apply(op));
        let mut copied = Copied::default();
        let names = ["a", "b", "d/c"];
        // Each file is copied in order, and changes come at any time in between.
        let mut steps = names.iter().flat_map(|name| (0..18).map(move |at| (*name, at)));
        let mut changes = during.iter();
        for (skipped, changed) in order.iter().map(|(skipped, _)| (*skipped, pace)) {
            for (name, at) in steps.by_ref().take(changed + skipped) {
                if at == 0 {
                    copied.begin(&files, name);
                }
                copied.byte(&files, name, at);
            }
            if let Some(change) = changes.next() {
                files.apply(change);
            }
        }
        for (name, at) in steps {
            if at == 0 {
                copied.begin(&files, name);
            }
            copied.byte(&files, name, at);
        }
        changes.for_each(|change| files.apply(change));

        let mut folded = Files::new();
        copied.0.iter().chain(&during).for_each(|op| folded.apply(op));
        prop_assert_eq!(folded.content(), files.content());
        // A copy that came to nothing changes nothing either, wherever it ends.
        for end in [copied.0.len() / 2, copied.0.len()] {
            let mut unfolded = Files::new();
            let all = copied.0[..end].iter().chain(&before).chain(&during);
            all.for_each(|op| unfolded.apply(op));
            prop_assert_eq!(unfolded.content(), files.content());
        }
    }
}
