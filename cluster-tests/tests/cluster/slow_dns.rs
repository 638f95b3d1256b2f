//! Clients and members connect although each lookup takes longer than an attempt to connect.

use std::time::Duration;

use dos_cluster_tests::{cli, mounts};

/// Runs in namespaces of its own, so its ports are free and its processes end with it.
const SCRIPT: &str = r#"
    ip link set lo up
    echo 'nameserver 127.0.0.1' >resolv.conf; mount --bind resolv.conf /etc/resolv.conf
    echo 'hosts: files dns' >nsswitch.conf; mount --bind nsswitch.conf /etc/nsswitch.conf
    mkfifo up; python3 $1 >up & read _ <up
    for n in 1 2 3; do
        $0 serve --data-dir n$n --insecure --legacy-listen off --listen 0.0.0.0:${n}000 --peer-listen 0.0.0.0:${n}001 --http-listen 0.0.0.0:${n}002 \
            --advertise n$n.test:${n}000 --advertise-peer n$n.test:${n}001 --advertise-http n$n.test:${n}002 2>log$n &
        eval pid$n=$!
    done
    export DOS_CLUSTER_ENDPOINTS=n1.test:1000,n2.test:2000,n3.test:3000 DOS_CLUSTER_TIMEOUT=30s
    $0 init --nodes n1.test:1000,n2.test:2000
    $0 join n3.test:3000
    echo one | $0 journal append job/w/log
    $0 status
    # Nothing listens there, so the refusal shows that the lookup was awaited.
    ! AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_ENDPOINT_URL=http://s3.test:9 $0 --timeout 3s backup list s3://b/p
    kill -9 $pid1
    $0 journal read job/w/log
    ! $0 --endpoints n2.test:2000 --timeout 1s job list
    ! $0 --endpoints nowhere.invalid:1 --timeout 4s status
"#;

#[tokio::test]
async fn a_cluster_forms_and_fails_over_and_the_errors_name_dns() {
    if !mounts::are_allowed() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut command = cli::command_of("unshare".as_ref());
    command
        .args([
            "-mnpf",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            &format!("{SCRIPT} true"),
        ])
        .arg(cli::binary());
    command
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/python/programs/slow_dns.py"
        ))
        .current_dir(dir.path());
    let ran = cli::run_within(Duration::from_secs(180), command, &[]).await;
    let ran = ran.exits_with(
        0,
        &[
            "DNS has not answered for n2.test",
            "DNS has no address for nowhere.invalid",
            "cannot list s3://b/p: Connection refused",
        ],
    );
    assert!(ran.stdout.ends_with("one\n"), "{ran:?}");
}
