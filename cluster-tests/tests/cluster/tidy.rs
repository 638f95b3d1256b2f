//! The house keeps its order: imports go down only, and files stay short.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

/// Modules of `src`, by floor.
const FLOORS: [&[&str]; 8] = [
    &[
        "domain", "codec", "pb", "health", "planted", "quote", "rules",
    ],
    &["env", "storage"],
    &["raft"],
    &["node"],
    &["client", "gateway", "mirror", "run", "volume"],
    &["console"],
    &["backup", "ca", "operations", "ssh", "tools"],
    &["cli"],
];
/// All that a worker links. These use only each other. The client is listed with floor 4 because no floor of the server uses it.
const LIBRARY: &[&str] = &["domain", "codec", "pb", "planted", "quote", "env", "client"];
const LINES_MAX: usize = 800;
/// Tests are lists: a little more is still read with ease.
const TEST_LINES_MAX: usize = 1000;

fn floor(module: &str) -> Option<usize> {
    FLOORS.iter().position(|modules| modules.contains(&module))
}

/// The modules of the crate that a source file names: after `crate::`, also inside braces.
fn modules_used(source: &str) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    let code: String = source
        .lines()
        .map(without_comment)
        .collect::<Vec<_>>()
        .join("\n");
    for (at, _) in code.match_indices("crate::") {
        let before = code[..at].chars().next_back();
        if before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == '$') {
            continue;
        }
        let rest = &code[at + "crate::".len()..];
        match rest.strip_prefix('{') {
            Some(list) => used.extend(heads(list)),
            None => used.extend(identifier(rest)),
        }
    }
    used
}

fn without_comment(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

fn identifier(text: &str) -> Option<String> {
    let text = text.trim_start();
    let end = text
        .find(|c: char| !(c.is_alphanumeric() || c == '_'))
        .unwrap_or(text.len());
    (end > 0).then(|| text[..end].to_owned())
}

/// The first identifier of each item of a `{...}` list whose opening brace was just read.
fn heads(list: &str) -> Vec<String> {
    let (mut depth, mut start, mut found) = (1, 0, Vec::new());
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if (depth == 1 && c == ',') || depth == 0 {
            found.extend(identifier(&list[start..at]));
            start = at + 1;
        }
        if depth == 0 {
            break;
        }
    }
    found
}

/// What is wrong with the imports of one file of `module`.
fn upward(module: &str, source: &str) -> Vec<String> {
    let Some(own) = floor(module) else {
        return Vec::new();
    };
    let used = modules_used(source).into_iter();
    let bad = used.filter(|used| match floor(used) {
        Some(_) if LIBRARY.contains(&module) && !LIBRARY.contains(&used.as_str()) => true,
        _ if module == "domain" && used == "codec" => true,
        Some(floor) => floor > own,
        None => false,
    });
    bad.map(|used| format!("{module} (floor {own}) uses crate::{used}"))
        .collect()
}

/// Lines that belong elsewhere. The `WHOLE` folders ask for no feature, because `lib.rs` does. Only the
/// rules that replay old logs ask for a cluster version that no server has any more.
fn misplaced(module: &str, source: &str) -> Vec<String> {
    const WHOLE: [&str; 6] = ["client", "codec", "domain", "mirror", "rules", "volume"];
    const OLD_VERSIONS: &str = "RETENTION FOLDING PRUNING AGREED_TIME LEASES HISTORY BOOKMARKS CONTROL DATING PIECES DEPLOYS XATTRS JOBS ROLLBACKS \
        DEPLOY_RECORDS JOB_LIMITS CONSENT FORWARDING_TLS HASHED_CHANGES EVENTS";
    let is_misplaced = |line: &&str| {
        let asks_feature = line.contains("feature = ");
        let version = line
            .split_once("ClusterVersion::")
            .and_then(|it| identifier(it.1));
        let asks_old = version.is_some_and(|it| OLD_VERSIONS.split(' ').any(|old| old == it));
        asks_feature && WHOLE.contains(&module) || asks_old && module != "rules"
    };
    let lines = source.lines().map(without_comment).filter(is_misplaced);
    lines
        .map(|it| format!("misplaced: {}", it.trim()))
        .collect()
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Tests of a floor may look down from a floor above: the client's are run against real nodes.
fn is_test(path: &Path) -> bool {
    path.iter()
        .any(|part| part == "tests" || part == "tests.rs" || part == "testing")
}

#[test]
fn imports_go_down_only_and_no_file_is_too_long() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let (mut files, mut faults) = (Vec::new(), Vec::new());
    sources(&root, &mut files);
    assert!(files.len() > 50, "the sources are found: {files:?}");
    let mut floors_seen = BTreeSet::new();
    for path in files {
        let source = std::fs::read_to_string(&path).unwrap();
        let relative = path.strip_prefix(&root).unwrap();
        let first = relative.iter().next().unwrap().to_str().unwrap();
        let module = first.strip_suffix(".rs").unwrap_or(first);
        match floor(module) {
            Some(floor) => drop(floors_seen.insert(floor)),
            None if ["lib", "main", "docs", "internals"].contains(&module) => {}
            None => faults.push(format!(
                "src/{}: {module} is on no floor",
                relative.display()
            )),
        }
        if !is_test(relative) {
            let faulty = upward(module, &source)
                .into_iter()
                .chain(misplaced(module, &source));
            faults.extend(faulty.map(|fault| format!("src/{}: {fault}", relative.display())));
        }
        let (lines, lines_max) = (
            source.lines().count(),
            if is_test(relative) {
                TEST_LINES_MAX
            } else {
                LINES_MAX
            },
        );
        if lines > lines_max {
            faults.push(format!(
                "src/{}: {lines} lines, at most {lines_max}",
                relative.display()
            ));
        }
    }
    assert_eq!(floors_seen.len(), FLOORS.len(), "every floor is there");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn the_parts_of_a_workers_directory_do_not_import_their_users() {
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src/client");
    let order = ["identity", "local_journal", "volume", "journaled_dir"];
    for (at, part) in order.iter().enumerate() {
        let mut files = Vec::new();
        sources(&client.join(part), &mut files);
        for path in files {
            let source = std::fs::read_to_string(&path).unwrap();
            let uses = |user: &&str| {
                source
                    .lines()
                    .any(|line| without_comment(line).contains(&format!("{user}::")))
            };
            assert_eq!(
                order[at + 1..].iter().copied().find(uses),
                None,
                "{}",
                path.display()
            );
        }
    }
}

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    let clean = "use crate::domain::Offset;\n// use crate::node::Node;\nuse crate::{codec::{key, value}, storage::wal};";
    assert_eq!(upward("storage", clean), Vec::<String>::new());
    for planted in [
        "use crate::node::Node;",
        "pub(in crate::node) use crate::{domain, node::{a, b}};",
        "use crate::{\n    codec::{key, value},\n    node,\n};",
        "let x = crate::node::start();",
    ] {
        assert_eq!(upward("storage", planted).len(), 1, "{planted}");
    }
    assert_eq!(
        upward("client", "use crate::{env::fs, storage::wal, raft};").len(),
        2
    );
    assert_eq!(upward("domain", "use crate::codec::wire;").len(), 1);
    assert_eq!(upward("domain", "use crate::env::time;").len(), 1);
    assert_eq!(upward("codec", "use crate::rules::State;").len(), 1);
    assert_eq!(upward("client", "use crate::volume::VolumeCopy;").len(), 1);
}

#[test]
fn a_feature_within_a_folder_and_a_gate_for_an_old_version_are_found() {
    assert_eq!(misplaced("client", "#[cfg(feature = \"cli\")]").len(), 1);
    let gate = "if version >= ClusterVersion::JOBS {";
    assert_eq!(
        [
            misplaced("node", gate).len(),
            misplaced("rules", gate).len()
        ],
        [1, 0]
    );
}
