//! Starts everything that we ship with its defaults, and probes its ports from another machine and as another user.

use dos_cluster_tests::{eventually, phase, wait::check};

use crate::run::site::{Host, Running, SUBNET, WITHIN, cluster_on_network, is_possible};

const COMPOSE: &str = include_str!("../../../../deploy/compose.yaml");
const IMAGE: &str = include_str!("../../../../deploy/Containerfile");
const KUBERNETES: &str = include_str!("../../../../deploy/kubernetes/servers.yaml");
const SETTINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/dos-cluster.toml");

/// The program, where any user can run it, and without the endpoints of the test's own cluster.
const DOS: &str = "env -C /srv -u DOS_CLUSTER_ENDPOINTS /srv/dos-cluster";
const NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";
const DAEMON: &str = "setpriv --reuid 1 --regid 1 --clear-groups";
/// Asks for the worker `w1` and its files in Wallaroo's protocol, and prints all answers that come in so many seconds.
const WALLAROO: &str = r"bash -c 'exec 3<>/dev/tcp/$0/$1; printf \\0\\0\\0\\3uw1\\0\\0\\0\\1l >&3; timeout $2 cat <&3'";
/// How long a probe waits for an answer that must come. On a busy machine, one second is too short.
const ANSWER_SECONDS: u32 = 10;
/// Tells each client its address and its first line.
const ECHO: &str = r#"python3 -c 'if 1:
    import socket
    listener = socket.create_server(("127.0.0.1", 3000))
    print("started", flush=True)
    while True:
        client, (address, _) = listener.accept()
        client.sendall(address.encode() + b" ")
        client.sendall(client.makefile("rb").readline())
        client.close()'"#;

async fn two_machines() -> Option<(dos_cluster_tests::TestCluster, Host, Host)> {
    if !is_possible() {
        return None;
    }
    let cluster = cluster_on_network().await;
    let (near, far) = (
        Host::on_network(&cluster, 1).await,
        Host::on_network(&cluster, 2).await,
    );
    for host in [&near, &far] {
        host.sh("touch /srv/dos-cluster; mount --bind $BIN /srv/dos-cluster")
            .await;
    }
    Some((cluster, near, far))
}

async fn serve(host: &Host, line: &str) -> Running {
    let mut server = host.start(line);
    server.says("waiting for").await;
    server
}

/// Speaks each of our protocols at each port that `near` has open. Returns all that was answered.
async fn probe(near: &Host, from: &Host, user: &str, address: &str, seconds: u32) -> String {
    let ports = near
        .sh("ss -Hltn | awk '{ sub(/.*:/, \"\", $4); print $4 }'")
        .await;
    assert!(!ports.is_empty());
    let ports = ports.replace('\n', " ");
    from.sh(&format!(
        "for port in {ports}; do
            {user} {DOS} --endpoints {address}:$port --timeout {seconds}s journal read wallaroo/w1/cards &
            {user} {DOS} --endpoints {address}:$port --timeout {seconds}s job rm wallaroo --now --yes &
            {user} {WALLAROO} {address} $port 1 | tr -cd '[:print:]' &
            curl -sm 1 --noproxy '*' -H 'Host: evil.example' {address}:$port/ {address}:$port/metrics | tr -cd '[:print:]' &
        done 2>&1; wait"
    ))
    .await
}

/// Stores a secret with `dos`, and checks that neither another machine nor another user gets or removes it.
async fn assert_closed(near: &Host, far: &Host, dos: &str) {
    near.sh(&format!(
        "echo 4111-1111 | {dos} journal append wallaroo/w1/cards"
    ))
    .await;
    let remote = probe(near, far, "", &format!("{SUBNET}.1"), 1).await;
    let local = probe(near, near, NOBODY, "127.0.0.1", 1).await;
    for said in [remote, local] {
        let mut lines = said.lines().filter(|it| !it.contains("error: "));
        assert!(
            !said.contains("4111-1111") && !said.contains("dos_"),
            "{said}"
        );
        assert!(lines.all(|it| !it.contains("cards10")), "{said}");
    }
    assert_eq!(
        near.sh(&format!("{dos} journal read wallaroo/w1/cards"))
            .await,
        "4111-1111\n"
    );
}

#[tokio::test]
async fn with_its_defaults_nothing_admits_another_machine_or_user() {
    let Some((cluster, near, far)) = two_machines().await else {
        return;
    };

    phase("the package's server, and a gateway");
    near.sh(&format!(
        "cp {SETTINGS} /srv; install -d -o 1 -g 1 /srv/package"
    ))
    .await;
    let line = format!("{DAEMON} {DOS} serve --config dos-cluster.toml --data-dir package");
    let mut server = serve(&near, &line).await;
    near.sh(&format!("{DAEMON} {DOS} init")).await;
    let mut gateway = near.start(&format!(
        "{DAEMON} {DOS} gateway --listen 127.0.0.1:9990 --metrics-listen 127.0.0.1:9991"
    ));
    gateway.says("listening on").await;
    assert_closed(&near, &far, DOS).await;
    server.says("a legacy worker is refused").await;
    gateway.says("a legacy worker is refused").await;
    let cure = "usermod -aG daemon nobody";
    near.fails(
        &format!("{NOBODY} {DOS} job list"),
        4,
        &[cure, "--insecure"],
    )
    .await;
    assert!(
        probe(&near, &near, DAEMON, "127.0.0.1", ANSWER_SECONDS)
            .await
            .contains("removed"),
        "the probe finds an open port"
    );

    phase("the cure works");
    near.sh(
        "sed '/^daemon:/s/$/nobody/' /etc/group >/srv/group; mount --bind /srv/group /etc/group",
    )
    .await;
    near.sh(&format!(
        "echo 4111-1111 | {NOBODY} {DOS} journal append wallaroo/w1/cards"
    ))
    .await;
    let listed = near
        .output(&format!(
            "{NOBODY} {WALLAROO} 127.0.0.1 9990 {ANSWER_SECONDS}"
        ))
        .await
        .stdout;
    assert!(listed.contains("cards\t10"), "{listed:?}");
    near.sh("umount /etc/group").await;
    drop((server, gateway));

    phase("dev");
    let mut dev = near.start(&format!("{DOS} dev --nodes 1"));
    dev.says("export DOS_CLUSTER_ENDPOINTS").await;
    assert_closed(&near, &far, DOS).await;
    dev.signal(rustix::process::Signal::TERM);
    dev.exits().await;

    phase("the image and other open addresses are refused");
    let command = IMAGE
        .lines()
        .find_map(|it| it.strip_prefix("CMD "))
        .unwrap();
    let command: Vec<String> = serde_json::from_str(command).unwrap();
    let image = command
        .join(" ")
        .replace("/var/lib/dos-cluster", "image")
        .replace('[', "\\[");
    let advertised = "--advertise n1:7420 --advertise-peer n1:7421 --advertise-http n1:7422";
    for (line, words) in [
        (
            format!("{image} {advertised}"),
            [
                "certs create --dir certs n1",
                "--certs certs/n1",
                "--insecure",
            ],
        ),
        (
            format!("serve --http-listen {SUBNET}.1:7422"),
            ["status page", "--certs", "--http-auth none"],
        ),
        (
            "serve --legacy-listen 0.0.0.0:9999".into(),
            ["no authentication", "gateway", "--insecure"],
        ),
        (
            "gateway --listen 0.0.0.0:9999".into(),
            ["no authentication", "gateway", "--insecure"],
        ),
    ] {
        near.fails(&format!("{DOS} {line}"), 2, &words).await;
    }
    near.sh("test ! -e /srv/image; test ! -e /srv/dos-data")
        .await;

    let compose = COMPOSE
        .lines()
        .find_map(|it| it.trim().strip_prefix("command: "))
        .unwrap();
    let flags = KUBERNETES
        .lines()
        .filter_map(|it| it.trim().strip_prefix("- --"));
    let pod = flags.fold("serve".to_owned(), |line, flag| {
        format!("{line} '--{flag}'")
    });
    near.sh(&format!("{DOS} certs create n1; echo '{SUBNET}.1 n1' >/srv/hosts; mount --bind /srv/hosts /etc/hosts")).await;
    let half = format!("{DOS} {image} {advertised} --certs certs/n1 --tls-mode accept");
    near.fails(&half, 2, &["accepts plaintext", "--insecure"])
        .await;
    for line in [
        compose
            .replace("/certs/", "certs/")
            .replace("/var/lib/dos-cluster", "compose"),
        pod.replace("/run/certs", "certs/n1")
            .replace("/var/lib/dos-cluster", "pod")
            .replace("$(POD).dos.$(NAMESPACE).svc", "n1"),
    ] {
        phase(&line);
        let _server = serve(&near, &format!("{DOS} {line}")).await;
        let admin = format!("{DOS} --identity certs/admin.pem");
        near.sh(&format!("{admin} init")).await;
        assert_closed(&near, &far, &admin).await;
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_remote_client_is_not_local_and_a_standby_forwards_with_tls() {
    let Some((cluster, near, far)) = two_machines().await else {
        return;
    };
    let (address, certs) = (
        format!("{SUBNET}.1"),
        cluster.dir().join("certs").display().to_string(),
    );
    near.sh(&format!(
        "$BIN certs create {address}; $BIN certs issue --role writer shop/db --out certs/db.pem"
    ))
    .await;
    let listen = format!("--listen {address}:7420 --peer-listen {address}:7421");
    let _server = serve(
        &near,
        &format!("{DOS} serve --certs {certs}/{address} {listen}"),
    )
    .await;
    let dos = |identity: &str| {
        format!("{DOS} --endpoints {address}:7420 --identity {certs}/{identity}.pem")
    };
    near.sh(&format!("{} init", dos("admin"))).await;
    // The first program comes after the cluster has its version.
    eventually("the version is raised", WITHIN, async || {
        let done = near
            .output(&format!(
                "{} worker open shop/other; {0} job set shop --independent",
                dos("admin")
            ))
            .await;
        check(done.code == 0, || done.stderr)
    })
    .await;

    let run = format!(
        "{} run shop/db --dir /srv/shop --standby --stateless --publish 80=3000 -- {ECHO}",
        dos("db")
    );
    let mut primary = near.start(&run);
    primary.says("started").await;
    let mut standby = far.start(&run);
    standby.says("has caught up").await;
    let mut link = near.start(
        r#"python3 -uc 'if 1:
        import socket
        link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        link.bind(("eth0", 0))
        print("started")
        while True:
            packet = link.recv(1 << 16)
            print(*(word for word in ["forwarded-secret", "direct-secret"] if word.encode() in packet), end="")'"#,
    );
    link.says("started").await;

    // The program speaks first.
    for (to, word) in [
        ("127.0.0.1", "forwarded-secret"),
        (&address, "direct-secret"),
    ] {
        let ask = format!(
            "bash -c 'exec 3<>/dev/tcp/{to}/80; read -d \" \" seen <&3; echo {word} >&3; echo $seen $(cat <&3)'"
        );
        assert_eq!(far.sh(&ask).await, format!("{address} {word}\n"));
    }
    link.says("direct-secret").await;
    assert!(!link.said().contains("forwarded-secret"));
    assert!(
        !standby.said().contains("without TLS"),
        "{}",
        standby.said()
    );

    phase("a claim without a handshake does not reach the program");
    let claim = format!(
        r"bash -c 'exec 3<>/dev/tcp/{address}/80; printf \\0dos-standby\ 2\\r\\nplaintext\\n >&3; cat <&3'"
    );
    assert!(!far.output(&claim).await.stdout.contains("plaintext"));
    cluster.finish().await;
}
