//! What the last release offered: gRPC, HTTP, metrics, and the flags in its help.

use std::{collections::BTreeSet, process::Stdio, time::Duration};

use dos_cluster_tests::{
    TestCluster, cli, eventually, http, mounts, needs, ports, raw, wait::check,
};
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorProto,
    field_descriptor_proto::{Label, Type},
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::{data::sh, data_file, is_recording};

/// What a node answers to one question about its own interface.
async fn reflect(address: &str, question: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let mut client = ServerReflectionClient::new(raw::channel(address));
    let answers = client
        .server_reflection_info(tokio_stream::once(request))
        .await;
    let answer = answers.unwrap().into_inner().message().await.unwrap();
    answer.unwrap().message_response.unwrap()
}

/// Everything that a program can use of a message: a line for each field.
fn message(package: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{package}.{}", message.name());
    for field in &message.field {
        let what = match field.r#type() {
            Type::Message | Type::Enum => field.type_name().to_owned(),
            plain => format!("{plain:?}").to_lowercase(),
        };
        let how = match field.oneof_index {
            Some(_) if field.proto3_optional() => "optional ".to_owned(),
            Some(index) => format!(
                "{} ",
                message.oneof_decl[usize::try_from(index).unwrap()].name()
            ),
            None if field.label() == Label::Repeated => "repeated ".to_owned(),
            None => String::new(),
        };
        lines.insert(format!(
            "{name} {} = {how}{what} {}",
            field.number(),
            field.name()
        ));
    }
    for nested in &message.nested_type {
        self::message(&name, nested, lines);
    }
    for nested in &message.enum_type {
        values(&name, nested, lines);
    }
    lines.insert(name);
}

fn values(package: &str, of: &EnumDescriptorProto, lines: &mut BTreeSet<String>) {
    for value in &of.value {
        lines.insert(format!(
            "{package}.{} {} = {}",
            of.name(),
            value.number(),
            value.name()
        ));
    }
}

/// Everything that a program can use of a file: a line each.
fn interface(file: &FileDescriptorProto, lines: &mut BTreeSet<String>) {
    let package = format!(".{}", file.package());
    file.message_type
        .iter()
        .for_each(|one| message(&package, one, lines));
    file.enum_type
        .iter()
        .for_each(|one| values(&package, one, lines));
    for service in &file.service {
        for method in &service.method {
            let stream = |is: bool| if is { "stream " } else { "" };
            lines.insert(format!(
                "{package}.{}/{} {}{} -> {}{}",
                service.name(),
                method.name(),
                stream(method.client_streaming()),
                method.input_type(),
                stream(method.server_streaming()),
                method.output_type(),
            ));
        }
    }
}

/// Everything that a node says it offers over gRPC.
async fn offered(address: &str) -> BTreeSet<String> {
    let services = reflect(address, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(services) = services else {
        panic!("{services:?}")
    };
    let services = services.service.into_iter();
    let mut questions: Vec<_> = services
        .map(|service| MessageRequest::FileContainingSymbol(service.name))
        .collect();
    let (mut seen, mut lines) = (BTreeSet::new(), BTreeSet::new());
    while let Some(question) = questions.pop() {
        let answer = reflect(address, question).await;
        let MessageResponse::FileDescriptorResponse(files) = answer else {
            panic!("{answer:?}")
        };
        for file in files.file_descriptor_proto {
            let file = FileDescriptorProto::decode(&*file).unwrap();
            if seen.insert(file.name().to_owned()) {
                interface(&file, &mut lines);
                questions.extend(
                    file.dependency
                        .into_iter()
                        .map(MessageRequest::FileByFilename),
                );
            }
        }
    }
    lines
}

/// The names and labels of metrics, with their types. Which buckets a histogram has is left open.
async fn metrics(address: &str) -> BTreeSet<String> {
    let text = eventually("metrics are served", Duration::from_secs(30), async || {
        http::get(address, "/metrics").await
    })
    .await
    .1;
    let types = text
        .lines()
        .filter(|line| line.starts_with("# TYPE"))
        .map(str::to_owned);
    let samples = http::samples(&text).into_keys();
    let without_bucket = |name: String| {
        let bucket = name.find("{le=").or(name.find(",le="));
        name[..bucket.unwrap_or(name.len())].to_owned()
    };
    let samples = samples.map(without_bucket);
    types.chain(samples).collect()
}

/// Starts a command that serves metrics, and reads them.
async fn metrics_of(cluster: &TestCluster, arguments: &[&str]) -> BTreeSet<String> {
    let address = ports::free_address();
    let mut command = cli::command();
    command.args(arguments).args([
        "--metrics-listen",
        &address,
        "--endpoints",
        &cluster.endpoints(),
    ]);
    let mut command = tokio::process::Command::from(command);
    let mut process = command
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let found = eventually("it has begun", Duration::from_secs(30), async || {
        let found = metrics(&address).await;
        if arguments[0] == "mirror" && !found.iter().any(|line| line.contains("journal=")) {
            return Err(format!("{found:?}"));
        }
        Ok(found)
    })
    .await;
    assert_eq!(http::get(&address, "/livez").await.unwrap().0, 200);
    process.kill().await.unwrap();
    found
}

/// The metrics of a `run` whose program has started.
async fn run_metrics(cluster: &TestCluster) -> BTreeSet<String> {
    let address = ports::free_address();
    let script = format!(
        "unshare -m $BIN run shop/db --dir host --http-listen {address} -- \
         sh -c 'touch started; until [ -e measured ]; do sleep 0.1; done'"
    );
    let measure = async {
        eventually("the program starts", Duration::from_secs(60), async || {
            check(cluster.dir().join("started").exists(), String::new)
        })
        .await;
        let found = metrics(&address).await;
        std::fs::write(cluster.dir().join("measured"), "").unwrap();
        found
    };
    tokio::join!(sh(cluster, &script), measure).1
}

/// The lines of a file in `data` that were not `found`.
fn lost(file: &str, found: &BTreeSet<String>) -> Vec<String> {
    if is_recording() {
        let lines: String = found.iter().flat_map(|line| [line, "\n"]).collect();
        std::fs::write(data_file(file), lines).unwrap();
    }
    let kept = std::fs::read_to_string(data_file(file)).unwrap();
    let gone = kept.lines().filter(|line| !found.contains(*line));
    gone.map(|line| format!("{file}: {line}")).collect()
}

/// Adds a line for each flag in a command's help, and for each of its variables and named values. Returns the subcommands.
fn read_help(command: &str, help: &str, lines: &mut BTreeSet<String>) -> Vec<String> {
    let (mut subcommands, mut flag, mut heading) = (Vec::new(), "", "");
    let mut add = |flag: &str, detail: &str| {
        lines.insert(format!("{command} {flag} {detail}").trim().to_owned());
    };
    for line in help.lines() {
        let text = line.trim_start();
        let mut words = text.split([' ', ',']);
        match line.len() - text.len() {
            0 if text.ends_with(':') => heading = text,
            0 => {}
            _ if heading.starts_with("Example") || heading == "Exit codes:" => break,
            2 | 6 if text.starts_with('-') => {
                for name in words.filter(|it| it.starts_with('-')) {
                    flag = name;
                    add(flag, "");
                }
            }
            2 if help.contains("<COMMAND>\n") && !heading.starts_with("Arguments") => {
                subcommands.extend(words.next().map(|it| format!("{command} {it}")));
            }
            2 => flag = words.next().unwrap(),
            10 if text.starts_with("[env: ") => add(flag, text),
            10 if text.starts_with("- ") => add(flag, text[2..].split(':').next().unwrap()),
            _ => {
                let values = text.strip_prefix("[possible values: ");
                for value in values.iter().flat_map(|it| it.split([' ', ',', ']'])) {
                    add(flag, value);
                }
            }
        }
    }
    subcommands
}

#[tokio::test]
async fn the_help_has_every_command_and_flag_of_the_last_release() {
    let (mut commands, mut found) = (vec![String::new()], BTreeSet::new());
    while let Some(command) = commands.pop() {
        let mut help = cli::command();
        help.args(command.split_whitespace()).arg("--help");
        let help = cli::run(help, &[]).await.done().stdout;
        commands.extend(read_help(&command, &help, &mut found));
        commands.retain(|it| !it.ends_with(" help"));
    }
    let lost = lost("flags.txt", &found);
    assert!(lost.is_empty(), "lost:\n{}", lost.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_the_last_release_served_is_lost() {
    let cluster = TestCluster::start(1).await;
    let node = &cluster.nodes[0];
    let directory = cluster.dir().join("mirrored");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("a.log"), "some bytes").unwrap();
    let directory = directory.to_str().unwrap();
    let mirror = [
        "mirror",
        directory,
        "--job",
        "job",
        "--worker",
        "w1",
        "--journal",
        "*.log",
    ];
    let (gateway, mirror) = (
        metrics_of(&cluster, &["gateway", "--listen", "127.0.0.1:0"]).await,
        metrics_of(&cluster, &mirror).await,
    );
    let mut lost = [
        lost("grpc.txt", &offered(node.address()).await),
        lost("node-metrics.txt", &metrics(&node.addresses.http).await),
        lost("gateway-metrics.txt", &gateway),
        lost("mirror-metrics.txt", &mirror),
    ]
    .concat();
    if mounts::are_allowed() && needs::has_fuse() {
        lost.extend(self::lost("run-metrics.txt", &run_metrics(&cluster).await));
    }
    for (path, word) in [
        ("/livez", "ok"),
        ("/readyz", "ok"),
        ("/readyz?verbose", "[+]"),
        ("/version", "."),
        ("/", "<!doctype html>"),
    ] {
        let (code, text) = node.get(path).await.unwrap();
        if code != 200 || !text.contains(word) {
            lost.push(format!("HTTP: {path}, which answers {code} {text}"));
        }
    }
    assert!(lost.is_empty(), "lost, or changed:\n{}", lost.join("\n"));
    cluster.finish().await;
}
