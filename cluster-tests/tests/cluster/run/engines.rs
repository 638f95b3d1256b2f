//! What `run` does for applications in containers. The stories on machines play them with Docker itself.

use dos_cluster_tests::phase;

use super::site::{Host, cluster_on_network, finds, is_possible, two_hosts};

#[tokio::test]
async fn a_program_that_answers_without_using_a_file_is_a_warning_and_a_finding() {
    const WARNING: &str = "uses none of the files";
    if !is_possible() {
        return;
    }
    let cluster = cluster_on_network().await;
    let mut started = Vec::new();
    // The one that is warned of comes last, so the others have had their time by then.
    for (number, flags, database, asks) in [
        (1, "", "/srv/shop/db", true),
        (2, "--stateless", "/srv/db", true),
        (3, "", "/srv/db", false),
        (4, "", "/srv/db", true),
    ] {
        let host = Host::on_network(&cluster, number).await;
        host.sh("mkdir /srv/shop; touch /srv/shop/compose.yaml; cp /bin/cat /srv/docker-compose")
            .await;
        let mut run = host.start(&format!(
            "$BIN run shop/w{number} --dir /srv/shop --import --publish 80=3000 {flags} -- \
             sh -ec '/srv/docker-compose /srv/shop/compose.yaml; echo started; exec python3 $PROGRAMS/shop.py {database}'"
        ));
        run.says("started\n").await;
        host.sh("cat /srv/shop/compose.yaml").await;
        if asks {
            host.sh("curl -fsS --noproxy '*' -X POST 127.0.0.1/1").await;
        }
        started.push((run, host));
    }
    let (mut run, host) = started.pop().unwrap();
    run.says(WARNING).await;
    finds(&cluster, "files_unused", true).await;
    let status = host.sh("$BIN status").await;
    assert!(status.contains("shop/w4: the program on host4"), "{status}");
    assert!(started.iter().all(|(run, _)| !run.said().contains(WARNING)));

    phase("the first use ends it");
    host.sh("touch /srv/shop/f").await;
    run.says("in use now").await;
    finds(&cluster, "files_unused", false).await;
    drop((run, started));
    cluster.finish().await;
}

#[tokio::test]
async fn a_program_that_could_run_twice_or_write_outside_the_mount_is_refused() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("mkdir /srv/app; cd /srv/app; ln -s /bin/true docker; printf '#!/bin/sh\n/srv/app/docker run shop\n' >start; chmod +x start")
        .await;
    let deploy = "unshare -n $BIN deploy --ssh 127.0.0.1 --dry-run --timeout 1s --user shop shop/db --dir /srv/shop";
    for (line, code) in [
        ("$RUN --standby -- /srv/app/docker run shop", 4),
        ("$RUN -- env A=1 sh -c 'cd /; /srv/app/start'", 4),
        (&format!("{deploy} -- sudo docker compose up"), 2),
        (&format!("{deploy} --copy /srv/app -- {{app}}/start"), 2),
    ] {
        a.fails(line, code, &["add --kill-command"]).await;
    }
    a.sh("test ! -e /srv/shop").await;

    phase("a link to another disk");
    a.sh("mkdir /srv/shop /srv/fast; cp /srv/app/start /srv/shop; ln -s ../fast /srv/shop/log")
        .await;
    let words = ["/srv/shop/log -> /srv/fast", "--allow-outside-links"];
    a.fails("$RUN --import -- true", 4, &words).await;
    assert_eq!(a.sh("ls -A /srv/shop").await, "log\nstart\n");
    a.sh("$RUN --import --allow-outside-links -- test -L /srv/shop/log")
        .await;

    let waldir = "$RUN -- sh -c 'mkdir -p /srv/shop/data; ln -s ../../fast /srv/shop/data/wal'";
    a.fails(waldir, 1, &["not permitted", "--allow-outside-links"])
        .await;
    a.sh("$RUN -- ln -s /srv/shop/data /bin/sh /srv/missing /srv/shop/data")
        .await;
    a.sh("$RUN --allow-outside-links -- ln -s /srv/fast /srv/shop/data")
        .await;

    phase("a script in the mount");
    a.fails("$RUN -- /srv/shop/start", 4, &["add --kill-command"])
        .await;
    a.sh("$RUN --kill-command true -- /srv/shop/start").await;

    phase("a client that only the list of processes shows");
    let hidden = r#"printf '#!/bin/sh\ncat\n' >/srv/podman; chmod +x /srv/podman
        mkfifo /srv/open; ENGINE=/srv/podman $RUN -- sh -c '$ENGINE run shop' <>/srv/open"#;
    a.fails(hidden, 4, &["add --kill-command"]).await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_users_mount_is_open_to_others_only_on_request_and_as_far_as_the_modes_allow() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("mount -t tmpfs -o mode=755,uid=65534 none /srv; cd /srv; mknod -m 666 fuse c 10 229; touch binary conf
        mount --bind fuse /dev/fuse; mount --bind $BIN binary; mount --bind conf /etc/fuse.conf").await;
    let user = |id| format!("env -C /srv HOME=/ setpriv --reuid {id} --regid {id} --clear-groups");
    let line = |flag| {
        format!(
            "{} /srv/binary run shop/db --dir /srv/shop --kill-command ': docker rm' {flag} -- sh -c 'echo started; cat'",
            user(65534)
        )
    };
    a.fails(
        &line("--allow-other"),
        1,
        &["a line `user_allow_other` in /etc/fuse.conf"],
    )
    .await;

    a.sh("echo user_allow_other >/etc/fuse.conf").await;
    let mut run = a.start(&line(""));
    run.says("started\n").await;
    a.fails("touch /srv/shop/f", 1, &["denied"]).await;
    run.go_on();
    run.exits_with(0, "add --allow-other").await;

    let mut run = a.start(&line("--allow-other"));
    run.says("started\n").await;
    a.sh(&format!(
        "chmod 755 /srv/shop; install -d -o 999 -m 700 /srv/shop/db; {} touch shop/db/f",
        user(999)
    ))
    .await;
    a.fails(&format!("{} cat shop/db/f", user(1000)), 1, &["denied"])
        .await;
    assert!(!run.said().contains("--allow-other"));
    drop(run);
    cluster.finish().await;
}
