//! Certificates that cannot work, and those of other issuers.

use std::{fs, ops::Range, os::unix::fs::PermissionsExt, path::PathBuf};

use dos_cluster_tests::{
    ClusterOptions, TestCluster, TestNode, certs::Certs, cli, cluster::SETTLE_WITHIN, phase,
};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType, date_time_ymd};

use super::{admin, run_as, secured};

/// A folder with a certificate that the command line would not issue, signed by its CA. Without `usages` it has all.
pub(super) fn forge(
    certs: &Certs,
    uri: &str,
    years: Range<i32>,
    usages: &[ExtendedKeyUsagePurpose],
) -> PathBuf {
    let read = |name| fs::read_to_string(certs.0.join(name)).unwrap();
    let issuer =
        Issuer::from_ca_cert_pem(&read("ca.crt"), KeyPair::from_pem(&read("ca.key")).unwrap())
            .unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(
        format!("dos-cluster://{uri}").try_into().unwrap(),
    )];
    (params.not_before, params.not_after) = (
        date_time_ymd(years.start, 1, 1),
        date_time_ymd(years.end, 1, 1),
    );
    params.extended_key_usages = usages.to_vec();
    let (key, dir) = (
        KeyPair::generate().unwrap(),
        tempfile::tempdir_in(certs.0.parent().unwrap())
            .unwrap()
            .keep(),
    );
    fs::write(
        dir.join("tls.crt"),
        params.signed_by(&key, &issuer).unwrap().pem(),
    )
    .unwrap();
    fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
    fs::write(dir.join("ca.crt"), read("ca.crt")).unwrap();
    dir
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_cannot_work_is_explained_at_the_start() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let dir = tempfile::tempdir().unwrap();
    let (certs, other) = (
        Certs(dir.path().join("certs")),
        Certs(dir.path().join("other")),
    );
    let _ = (certs.create(), other.create());
    for key in ["ca.key", "admin.pem", "node1/tls.key"] {
        assert_eq!(
            certs.0.join(key).metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    let key = fs::read_to_string(other.0.join("node1/tls.key")).unwrap();
    let changed = |name, file, text: &str| {
        fs::write(certs.node(name).join(file), text).unwrap();
        certs.node(name)
    };
    let cases: [(PathBuf, &[&str]); 11] = [
        (
            certs.node("node1"),
            &["\"node1\"", "not for \"n9.example\""],
        ),
        (
            changed(
                "a",
                "ca.crt",
                &fs::read_to_string(other.0.join("ca.crt")).unwrap(),
            ),
            &["signed by the CA", "trusted one"],
        ),
        (
            changed("b", "tls.key", &key),
            &["key belongs to another certificate"],
        ),
        (
            changed("c", "tls.crt", &key.replace('\n', " ")),
            &["tls.crt is corrupt"],
        ),
        (
            forge(&certs, "default/node", 2000..2900, &[ServerAuth]),
            &["allows server authentication", "clientAuth"],
        ),
        (
            forge(&certs, "default/node", 2000..2900, &[ClientAuth]),
            &["allows client authentication", "serverAuth"],
        ),
        (
            forge(&certs, "default/node", 2000..2001, &[]),
            &["expired at 2001-01-01", "certs renew"],
        ),
        (
            forge(&certs, "default/node", 2900..2901, &[]),
            &["only from 2900-01-01"],
        ),
        (
            forge(&certs, "default/root", 2000..2900, &[]),
            &["default/root", "CLUSTER/ROLE"],
        ),
        (
            certs.0.join("admin.pem"),
            &["has the role admin", "needs the role node"],
        ),
        (certs.0.clone(), &["needs tls.crt, tls.key and ca.crt"]),
    ];
    let secret = key.lines().nth(2).unwrap();
    for (folder, words) in cases {
        let mut node = TestNode::new(dir.path(), "node", &[]);
        node.add_flags(&[
            "--certs",
            folder.to_str().unwrap(),
            "--advertise-peer",
            "n9.example:7421",
        ]);
        let said = node.fails_to_start().await.exits_with(2, words).stderr;
        assert!(!said.contains(secret) && !node.data_dir.exists(), "{said}");
    }
    let node = TestNode::new(dir.path(), "node", &["--tls-mode=require".to_owned()]);
    let _ = node
        .fails_to_start()
        .await
        .exits_with(2, &["it needs certs"]);
    let pasted = cli(node.address(), &["--identity", &key, "status"])
        .await
        .exits_with(2, &["not its content"]);
    assert!(!pasted.stderr.contains(secret));
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_with_files_are_named_and_cost_nothing() {
    let mut cluster = secured(1).await;
    let (certs, other) = (cluster.certs(), Certs(cluster.dir().join("other")));
    let read = |path: PathBuf| fs::read_to_string(path).unwrap();
    let foreign = read(other.create());
    let _ = admin(&cluster, "certs create n2")
        .await
        .exits_with(4, &["already"]);
    let _ = admin(&cluster, "certs issue --role viewer --out certs/ca.key")
        .await
        .exits_with(4, &["exists already"]);
    let _ = admin(&cluster, "certs issue --role admin --job j --out j.pem")
        .await
        .exits_with(2, &["only to --role writer"]);
    let _ = admin(&cluster, "certs renew other/admin.pem")
        .await
        .exits_with(4, &["not issued by the CA in certs"]);
    for line in ["certs replace-ca switch", "certs replace-ca drop"] {
        let _ = admin(&cluster, line).await.exits_with(4, &["`add` first"]);
    }
    let _ = admin(&cluster, "certs revoke other/admin.pem")
        .await
        .exits_with(4, &["not valid in this cluster"]);
    let _ = admin(&cluster, "certs revoke certs/node1")
        .await
        .exits_with(4, &["in use by n1"]);
    let _ = admin(&cluster, "certs revoke certs/admin.pem")
        .await
        .exits_with(4, &["that this command uses"]);

    phase("whichever side does not trust the other");
    let _ = run_as(&cluster, "other/admin.pem", "job list")
        .await
        .exits_with(4, &["the server's certificate is refused"]);
    let file = cluster.dir().join("copied.pem");
    fs::write(&file, foreign + &read(certs.0.join("ca.crt"))).unwrap();
    let _ = run_as(&cluster, &file, "job list")
        .await
        .exits_with(4, &["the server refuses this certificate"]);

    phase("saved on Windows, and readable by all");
    fs::write(
        &file,
        format!(
            "\u{feff}{}",
            read(certs.0.join("admin.pem")).replace('\n', "\r\n")
        ),
    )
    .unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let _ = run_as(&cluster, &file, "job list")
        .await
        .exits_with(0, &["world-readable"]);

    phase("a node keeps its certificate while its files do not fit");
    cluster.allow("keeps the one in use");
    fs::copy(other.0.join("node1/tls.crt"), certs.0.join("node1/tls.crt")).unwrap();
    cluster.nodes[0]
        .logs(&["keeps the one in use"], SETTLE_WITHIN)
        .await;
    let _ = admin(&cluster, "job list").await.done();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openssl_issues_them_too_with_an_intermediate_ca_and_any_kind_of_key() {
    const SCRIPT: &str = r#"
        new() { name=$1 key=$2; shift 2; openssl req -x509 -config /dev/null -noenc -days 90 -subj "/CN=$name" -newkey "$key" -keyout "$name.key" -out "$name.crt" "$@"; }
        new root ed25519 -addext basicConstraints=critical,CA:TRUE
        new middle rsa:2048 -CA root.crt -CAkey root.key -addext basicConstraints=critical,CA:TRUE
        for role in node admin viewer; do
            new $role rsa:2048 -CA middle.crt -CAkey middle.key -set_serial 0x0${#role}AB -addext subjectAltName=URI:dos-cluster://prod/$role
            cat root.crt $role.key $role.crt middle.crt >$role.pem
        done
        mkdir node; cat node.crt middle.crt >node/tls.crt; cp root.crt node/ca.crt
        openssl rsa -traditional -in node.key -out node/tls.key"#;
    let mut cluster = TestCluster::waiting(ClusterOptions::new(0)).await;
    cluster.allow("audit");
    let mut script = std::process::Command::new("sh");
    script.args(["-ec", SCRIPT]).current_dir(cluster.dir());
    let _ = cli::run(script, &[]).await.done();
    cluster.identity = Some(cluster.dir().join("admin.pem"));
    for place in 0..2 {
        let flags = [format!("--certs={}/node", cluster.dir().display())];
        cluster
            .nodes
            .push(TestNode::new(cluster.dir(), &format!("n{place}"), &flags));
        cluster.start_all();
        cluster.answers(place).await;
    }
    cluster.init().await;
    let _ = run_as(&cluster, "viewer.pem", "job list").await.done();
    let _ = cluster
        .cli(&["certs", "revoke", "--serial", "06:AB"])
        .await
        .done();
    cluster.converged().await;
    let _ = run_as(&cluster, "viewer.pem", "job list")
        .await
        .exits_with(4, &["revoked"]);
    cluster.finish().await;
}

#[tokio::test]
async fn a_certificate_that_cannot_work_says_what_it_has_and_what_is_supported() {
    let dir = tempfile::tempdir().unwrap();
    let (p256, leaf) = (
        "-newkey ec -pkeyopt ec_paramgen_curve:P-256",
        "-addext basicConstraints=CA:FALSE",
    );
    for (ca, own, said) in [
        (
            p256,
            format!("{p256} -addext basicConstraints=CA:TRUE"),
            ["CA:TRUE", "CA:FALSE"],
        ),
        (
            p256,
            format!("-newkey rsa:1024 {leaf}"),
            ["it has an RSA key of 1024 bits", "supported are"],
        ),
        (
            p256,
            format!("-newkey ec -pkeyopt ec_paramgen_curve:P-521 {leaf}"),
            ["secp521r1", "P-384"],
        ),
        (p256, format!("-newkey ed448 {leaf}"), ["ed448", "Ed25519"]),
        (
            "-newkey rsa:1024",
            format!("{p256} {leaf}"),
            ["the CA \"CN=ca\" has an RSA key of 1024 bits", "2048"],
        ),
        (
            "-newkey rsa:2048",
            format!("{p256} {leaf} -sha1"),
            ["signed with sha1WithRSA", "SHA-256"],
        ),
    ] {
        let new = "openssl req -x509 -config /dev/null -noenc";
        let script = format!(
            "{new} {ca} -subj /CN=ca -addext basicConstraints=CA:TRUE -keyout ca.key -out ca.crt 2>log
            {new} {own} -subj /CN=own -CA ca.crt -CAkey ca.key -addext subjectAltName=URI:dos-cluster://default/admin -keyout own.pem -out own.crt 2>log
            cat own.crt ca.crt >>own.pem; $0 --identity own.pem --endpoints 127.0.0.1:1 job list"
        );
        let mut command = cli::command_of("sh".as_ref());
        command
            .args(["-ec", &script])
            .arg(cli::binary())
            .current_dir(dir.path());
        let _ = cli::run(command, &[]).await.exits_with(2, &said);
    }
}
