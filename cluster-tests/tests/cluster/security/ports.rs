//! What the ports give to other machines, and to strangers.

use std::process::Command;

use dos_cluster_tests::{
    Need,
    certs::Certs,
    cli::{self, binary},
    cluster::SETTLE_WITHIN,
    eventually, phase, skip,
    wait::check,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
};

use super::{admin, secured};

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_finish_no_handshake_keep_nobody_out() {
    let mut cluster = secured(2).await;
    cluster.kill9_all();
    // It has 16 places for members, and 160 for clients.
    cluster.nodes[0].start_after("ulimit -n 256");
    cluster.answers(0).await;
    let (at, mut idle) = (cluster.nodes[0].addresses.clone(), Vec::new());
    for (address, count) in [(&at.client, 200), (&at.peer, 40), (&at.http, 40)] {
        for number in 0..count {
            let socket = TcpSocket::new_v4().unwrap();
            socket
                .bind(([127, 0, 0, 1 + number % 2], 0).into())
                .unwrap();
            let mut stream = socket.connect(address.parse().unwrap()).await.unwrap();
            stream
                .write_all(&[0x16, 3][..usize::from(number % 3)])
                .await
                .unwrap();
            idle.push(stream);
        }
    }
    cluster.nodes[1].start();
    cluster.ready().await;
    let _ = admin(
        &cluster,
        &format!("--endpoints {} journal append j/w/log", at.client),
    )
    .await
    .done();
    for mut stream in idle {
        let closed = tokio::time::timeout(SETTLE_WITHIN, stream.read(&mut [0])).await;
        assert_eq!(closed.expect("a handshake has a deadline").unwrap_or(0), 0);
    }
    cluster.finish().await;
}

/// A node in namespaces of its own, where `n1.example`, `all.example` and `other.example` mean an address beyond loopback.
struct Remote(tokio::process::Child);

impl Remote {
    async fn start(certs: &Certs, flags: &str) -> Self {
        let script = format!(
            "ip link set lo up; ip address add 192.0.2.1/32 dev lo
            echo '192.0.2.1 n1.example all.example other.example' >hosts; mount --bind hosts /etc/hosts
            exec \"$0\" serve --listen 192.0.2.1:7420 --advertise n1.example:7420 --http-listen 0.0.0.0:7422 \
                --advertise-http n1.example:7422 {flags} 2>log"
        );
        let log = certs.0.join("log");
        std::fs::write(&log, "").unwrap();
        let mut command = tokio::process::Command::from(cli::command_of("unshare".as_ref()));
        command
            .args(["-mn", "sh", "-ec", &script])
            .arg(binary())
            .current_dir(&certs.0);
        let node = Self(command.kill_on_drop(true).spawn().unwrap());
        eventually("it runs", SETTLE_WITHIN, async || {
            let said = std::fs::read_to_string(&log).unwrap();
            check(
                said.contains("waiting for") || said.contains(" running "),
                || said.clone(),
            )
        })
        .await;
        node
    }

    /// What a command prints there, on stdout and stderr.
    async fn says(&self, line: &str) -> String {
        let mut command = cli::command_of("nsenter".as_ref());
        let line = format!(
            "{} 2>&1",
            line.replace("dos-cluster", "\"$0\"")
                .replace("curl", "curl -s --noproxy '*' -w '%{http_code}'")
        );
        command
            .args([
                "-t",
                &self.0.id().unwrap().to_string(),
                "-m",
                "-n",
                "-w",
                "sh",
                "-c",
                &line,
            ])
            .arg(binary());
        cli::run(command, &[]).await.stdout
    }

    async fn expect(&self, line: &str, words: &str) {
        let said = self.says(line).await;
        assert!(said.contains(words), "{line}: no {words:?} in {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn beyond_loopback_names_are_checked_and_pages_need_a_viewer() {
    if !Command::new("unshare")
        .args(["-mn", "true"])
        .output()
        .unwrap()
        .status
        .success()
    {
        return skip(Need::Root, "cannot make a network namespace");
    }
    let dir = tempfile::tempdir().unwrap();
    let certs = Certs(dir.path().to_owned());
    certs.run(&["create", "n0.example", "--also", "all.example"]);
    let _ = (certs.node("n1.example"), certs.issue("viewer", "viewer"));
    let log = || std::fs::read_to_string(dir.path().join("log")).unwrap();
    let mut node = Remote::start(
        &certs,
        "--certs n1.example --rehearse-every 1s --http-names proxy.example",
    )
    .await;
    assert_eq!(node.says("curl n1.example:7422/livez").await, "ok\n200");
    assert_eq!(
        node.says("curl n1.example:7422/readyz?verbose").await,
        "not ready\n503"
    );
    node.expect("curl 127.0.0.1:7422/readyz?verbose", "init")
        .await;
    for path in ["/", "/metrics", "/version", "/nothing"] {
        node.expect(&format!("curl n1.example:7422{path}"), "403")
            .await;
        node.expect(
            &format!("curl --cacert ca.crt https://n1.example:7422{path}"),
            "role viewer is needed",
        )
        .await;
    }
    node.expect(
        "curl --cacert ca.crt --cert viewer.pem https://all.example:7422/metrics",
        "# EOF\n200",
    )
    .await;

    phase("names");
    let admin = "dos-cluster --identity admin.pem";
    node.expect(&format!("{admin} init --nodes n1.example:7420"), "voter")
        .await;
    node.expect(
        &format!("echo hello | {admin} --endpoints all.example journal append j/w/log"),
        "\n6\n",
    )
    .await;
    node.expect(
        &format!("{admin} --endpoints other.example job list"),
        "not for \"other.example\"",
    )
    .await;
    for command in [
        "gateway --metrics-listen 0.0.0.0:7460",
        "run --job j --worker w --dir d --http-listen 0.0.0.0:7460 -- true",
    ] {
        node.expect(&format!("{admin} {command}"), "--http-auth none")
            .await;
    }
    eventually(
        "the node is its own client, at an address that its certificate lacks",
        SETTLE_WITHIN,
        async || {
            let said = node
                .says(&format!("{admin} --endpoints n1.example status -o json"))
                .await;
            check(said.contains("\"verified_workers\": 1"), || said.clone())
        },
    )
    .await;
    assert!(
        !log().contains("legacy workers") && !log().contains("without TLS"),
        "{}",
        log()
    );

    phase("only the server's own names are answered");
    let page = |name: &str| format!("curl -H 'Host: {name}' 127.0.0.1:7422/version");
    for (name, code) in [
        ("all.example", "200"),
        ("proxy.example:80", "200"),
        ("other.example", "403"),
    ] {
        node.expect(&page(name), code).await;
    }
    node.expect("curl -H 'Host: other.example' 127.0.0.1:7422/livez", "200")
        .await;

    for flags in ["--certs n1.example --http-auth none", "--insecure"] {
        node.0.kill().await.unwrap();
        node = Remote::start(&certs, flags).await;
        node.expect("curl n1.example:7422/metrics", "# EOF\n200")
            .await;
        node.expect(
            "curl all.example.org:7422/metrics --resolve all.example.org:7422:192.0.2.1",
            "--http-names",
        )
        .await;
    }
}
