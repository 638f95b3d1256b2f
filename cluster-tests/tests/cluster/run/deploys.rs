//! What `run` does for `deploy`: the variables of a file, and hosts that are outdated. The stories on machines play `deploy` itself.

use dos_cluster_tests::phase;

use super::site::{finds, has_standby, shows, two_hosts};

#[tokio::test]
async fn the_program_its_check_its_kill_command_and_exec_get_the_variables_of_a_file() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let flags = r#"--env-file /srv/env --check 'printenv KEY >/srv/check' --kill-command 'printenv KEY >/srv/kill'"#;
    let line =
        format!("$RUN {flags} -- sh -c 'printenv KEY >/srv/program; echo up; exec sleep 1000'");
    a.fails(
        &format!("printf 'A=1\\nKEY=pa$word' >/srv/env; {line}"),
        2,
        &["/srv/env", "line 2", "single quotes"],
    )
    .await;
    a.sh(r#"printf "\357\273\277export KEY='1%%40 \$x \"\r\n2'\r\nLONG=%0100000d" 0 >/srv/env; chmod 600 /srv/env"#).await;
    let mut run = a.start(&line);
    run.says("up\n").await;
    let seen = "until cmp -s /srv/check /srv/program; do sleep 0.1; done; cat /srv/program; KEY=mine $BIN exec --dir /srv/shop -- sh -c 'printenv KEY; echo ${#LONG}'";
    let value = "1%40 $x \"\n2\n";
    assert_eq!(a.sh(seen).await, format!("{value}{value}100000\n"));

    phase("a restart reads the file again, and a file that is wrong by then changes nothing");
    for file in ["KEY=new", "KEY=$x"] {
        let restart = format!(
            "echo '{file}' >/srv/env; rm /srv/program; $BIN worker restart shop/db >&2; cat /srv/program"
        );
        assert_eq!(a.sh(&restart).await, "new\n");
    }
    run.says("the values that were read last").await;
    assert_eq!(
        a.sh("$BIN worker stop shop/db >&2; cat /srv/kill").await,
        "new\n"
    );
    assert!(!run.said().contains("%40"));
    drop(run);
    cluster.finish().await;
}

#[tokio::test]
async fn a_host_that_has_missed_a_deploy_takes_over_only_when_it_is_told_to() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let line = |deploy| {
        format!(
            "$RUN --standby --lease 2s --deploy {deploy} -- sh -c 'echo started; exec sleep 1000'"
        )
    };
    let mut old = a.start(&line("1-a"));
    old.says("started\n").await;
    let mut new = b.start(&line("2-b"));
    has_standby(&cluster).await;
    a.sh("$BIN worker switchover shop/db").await;
    new.says("started\n").await;
    old.says("has missed a deploy").await;
    shows(&cluster, "an outdated standby", |it| {
        it["standbys"][0]["outdated"] == true && it["standbys"][0]["caught_up"] == false
    })
    .await;
    finds(&cluster, "hosts_differ", true).await;
    a.fails(
        "$BIN worker switchover shop/db",
        4,
        &["has missed a deploy"],
    )
    .await;

    drop(new);
    shows(&cluster, "a silent holder", |it| {
        it["program"]["state"] == "silent"
    })
    .await;
    a.fails(
        "$BIN worker start shop/db",
        1,
        &["missed a deploy", "--outdated"],
    )
    .await;
    assert_eq!(old.said().matches("started\n").count(), 1);
    a.sh("$BIN worker start --outdated shop/db | grep host1")
        .await;
    finds(&cluster, "hosts_differ", false).await;
    drop(old);
    cluster.finish().await;
}
