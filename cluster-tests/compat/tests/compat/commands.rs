//! The command line of the releases: its flags, its exit codes, and what it prints for programs.

use std::{
    collections::BTreeMap, fs, net::TcpListener, path::Path, process::Stdio, time::Duration,
};

use bytes::{Bytes, BytesMut};
use dos_cluster::internals::codec::ops::{Op, OpRecord, encode};
use dos_cluster_tests::{CliOutput, TestCluster, cli, wait::check};
use serde_json::{Deserializer, Value};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{data, data_file, is_recording};

#[tokio::test]
async fn every_flag_of_55a07e0_is_still_taken() {
    let lines = include_str!("../../data/commands.txt").lines();
    let mut refused = String::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let mut command = cli::command();
        command.args(line.split(' ')).arg("--help");
        let output = cli::run(command, &[]).await;
        if output.code != 0 {
            refused += &format!("\ndos-cluster {line}\n{}", output.stderr);
        }
    }
    assert!(refused.is_empty(), "{refused}");
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Adds the keys of `found` that `kept` lacks. One sample does not show whether a value may be `null`, so each may.
fn learn(found: &Value, kept: &mut Value) {
    match found {
        _ if kept.is_string() || kept.get("*").is_some() => {}
        Value::Null => *kept = "any".into(),
        Value::Object(found) => {
            if kept.is_null() {
                *kept = serde_json::json!({});
            }
            for (key, found) in found {
                learn(found, &mut kept[key]);
            }
        }
        Value::Array(rows) => {
            if kept.is_null() {
                *kept = serde_json::json!([rows.is_empty().then_some("any")]);
            }
            rows.iter().for_each(|row| learn(row, &mut kept[0]));
        }
        _ => *kept = format!("{}|null", type_of(found)).into(),
    }
}

/// Whether `found` has every key of `kept`, with a value of the same type. Types are words, `any` among them. `*` stands for any
/// key, and an array has one kind of rows.
fn keeps(found: &Value, kept: &Value, at: &str) -> Result<(), String> {
    match (kept, found) {
        (Value::Object(kept), Value::Object(found)) => kept.iter().try_for_each(|(key, kept)| {
            if key == "*" {
                return found
                    .iter()
                    .try_for_each(|(key, found)| keeps(found, kept, &format!("{at}.{key}")));
            }
            let at = format!("{at}.{key}");
            let found = found.get(key).ok_or_else(|| format!("{at} is missing"))?;
            keeps(found, kept, &at)
        }),
        (Value::Array(kept), Value::Array(found)) => {
            let mut rows = found.iter();
            rows.try_for_each(|row| keeps(row, &kept[0], &format!("{at}[]")))
        }
        (kept, found) => {
            let is = type_of(found);
            let types = kept.as_str().unwrap_or("another type");
            check(
                types.split('|').any(|one| one == is || one == "any"),
                || format!("{at} is {found}, not {types}"),
            )
        }
    }
}

/// Holds one command to its exit code and to the shape of what it printed then.
fn check_answer(output: &CliOutput, command: &Value, shapes: &Value) -> Result<(), String> {
    check(command["code"] == output.code, || {
        format!("exit code {}, it was {}", output.code, command["code"])
    })?;
    if let Some(document) = command["prints"].as_str() {
        let found = serde_json::from_str(&output.stdout).map_err(|error| error.to_string())?;
        keeps(&found, &shapes[document], document)?;
    }
    let lines = Deserializer::from_str(&output.stderr).into_iter::<BTreeMap<String, Value>>();
    let talk: Result<Vec<_>, _> = lines.collect();
    let talk = talk.map_err(|error| format!("stderr is no JSON: {error}"))?;
    let error = talk.iter().find_map(|line| line.get("error"));
    let kind = error.map_or(&Value::Null, |error| &error["kind"]);
    check(*kind == command["kind"], || {
        format!("an error of kind {kind}, not {}", command["kind"])
    })?;
    error.map_or(Ok(()), |error| keeps(error, &shapes["error"], "error"))
}

/// Files that the commands name: plain bytes, and a worker's journal that leaves its directory and ends in the middle of a record.
fn make_files(dir: &Path) {
    let write = |path: &'static str| OpRecord {
        tag: 1,
        op: Op::WriteV {
            offset: 0,
            path: Bytes::from_static(path.as_bytes()),
            data: Bytes::from_static(b"some bytes"),
        },
    };
    let mut journal = BytesMut::new();
    for path in ["../escaped", "kept", "torn"] {
        encode(&write(path), &mut journal).unwrap();
    }
    for (name, bytes) in [
        ("file", &b"some bytes\n"[..]),
        ("odd/w1.journal", &journal[..journal.len() - 1]),
        ("other/w1.journal", b"some bytes\n"),
    ] {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn read_json(file: &str) -> Value {
    serde_json::from_slice(&fs::read(data_file(file)).unwrap()).unwrap()
}

/// Runs the commands that `answers.json` has for an archive, and holds them to `documents.json`.
async fn assert_answers(cluster: &TestCluster, endpoints: &str, archive: &str) {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let (mut shapes, mut broken) = (read_json("documents.json"), String::new());
    for command in read_json("answers.json")[archive].as_array().unwrap() {
        let line = command["run"].as_str().unwrap();
        let filled = line
            .replace("{dir}", cluster.dir().to_str().unwrap())
            .replace("{silent}", &silent);
        let words: Vec<_> = filled.split(' ').chain(["-o", "json"]).collect();
        let output = cli(endpoints, &words).await;
        if let Some(document) = command["prints"].as_str().filter(|_| is_recording())
            && let Ok(found) = serde_json::from_str(&output.stdout)
        {
            learn(&found, &mut shapes[document]);
        }
        if let Err(why) = check_answer(&output, command, &shapes) {
            broken += &format!("\ndos-cluster {line}: {why}\n{output:?}\n");
        }
    }
    if is_recording() {
        let documents = shapes.as_object().unwrap().iter();
        let lines = Vec::from_iter(documents.map(|(name, it)| format!("  {name:?}: {it}")));
        let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
        fs::write(data_file("documents.json"), text).unwrap();
    }
    assert!(broken.is_empty(), "{broken}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_jobs_run_and_backups_answer_as_in_the_last_release() {
    let cluster = data::open("version-18.tar.xz", Some(Duration::ZERO)).await;
    assert_answers(&cluster, &cluster.endpoints(), "version-18").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_servers_and_journals_answer_as_in_the_last_release() {
    let mut cluster = data::open("format-1.tar.xz", None).await;
    cluster.allow("was removed from cluster"); // a script removes a member that runs
    let dir = cluster.dir().to_owned();
    make_files(&dir);
    for number in [4, 5] {
        let mut node = data::node(&dir, number);
        node.start();
        cluster.nodes.push(node);
        cluster.answers(cluster.nodes.len() - 1).await;
    }
    let endpoints = cluster.nodes[..3]
        .iter()
        .map(|node| node.address())
        .collect::<Vec<_>>()
        .join(",");
    assert_answers(&cluster, &endpoints, "format-1").await;

    let mut watch = cli::command();
    watch.args([
        "endpoint",
        "watch",
        "--job",
        "shop",
        "-o",
        "json",
        "--endpoints",
        &endpoints,
    ]);
    let mut watch = tokio::process::Command::from(watch);
    let mut watch = watch
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(Duration::from_secs(30), lines.next_line()).await;
    let told = serde_json::from_str(&line.unwrap().unwrap().unwrap()).unwrap();
    let shapes = read_json("documents.json");
    keeps(&told, &shapes["endpoint get"], "endpoint watch").unwrap();
    watch.kill().await.unwrap();
    cluster.finish().await;
}
