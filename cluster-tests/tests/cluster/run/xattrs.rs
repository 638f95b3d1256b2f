//! Extended attributes, ACLs and `RENAME_EXCHANGE`.

use dos_cluster_tests::{ClusterOptions, phase};

use super::{
    archive,
    site::{Host, folds, is_folded, is_possible, noise, setting, two_hosts},
};

const ATTRIBUTES: &str = "python3 $PROGRAMS/attributes.py";

#[tokio::test(flavor = "multi_thread")]
async fn random_calls_of_several_users_do_what_they_do_in_a_plain_directory_and_all_of_it_survives()
{
    if !is_possible() {
        return;
    }
    let cluster = archive::start(ClusterOptions::new(1), None).await;
    let [a, b, c] = [1, 2, 3].map(|it| Host::new(&cluster, it));
    let holder = a.hold("--standby --lease 2s", "", "").await;
    let mut standby = b.start("$RUN --standby --fold-from 1MiB -- sh -c 'echo holding; cat'");
    standby.says("has caught up").await;
    let seed = setting("PROPTEST_RNG_SEED", 1);
    a.sh(&format!(
        "cd /srv; mkdir -m 777 plain shop/d; {ATTRIBUTES} compare /srv/plain /srv/shop/d {seed}
        for it in plain shop/d; do touch $it/ping; setfattr -n security.capability -v 0sAQAAAgAgAAAAAAAAAAAAAAAAAAA= $it/ping; done; sync shop"
    )).await;
    let show = format!("{ATTRIBUTES} show");
    let whole = a.sh(&format!("{show} /srv/plain")).await;
    let exported = a.sh(&format!("{show} /srv/plain exported")).await;
    assert!(
        exported.contains("posix_acl") && exported.contains("user.a"),
        "{exported}"
    );

    phase("a failover, a fold and a rewind");
    drop(holder);
    standby.says("holding").await;
    assert_eq!(b.sh(&format!("{show} /srv/shop/d")).await, whole);
    let before = folds(&cluster).await;
    b.sh(&noise("scratch", 1, 8)).await;
    is_folded(&cluster, before).await;
    b.sh(&format!("$BIN worker bookmark shop/db good; setfacl -Rb /srv/shop; {ATTRIBUTES} exchange /srv/shop/d /srv/shop/scratch
        rm -r /srv/shop/scratch; sync /srv/shop; $BIN worker rewind shop/db --at good --yes")).await;
    standby.says_again("holding", 2).await;
    assert_eq!(b.sh(&format!("{show} /srv/shop/d")).await, whole);
    standby.go_on();
    standby.exits_with(0, "").await;
    assert_eq!(c.sh(&format!("$RUN -- {show} /srv/shop/d")).await, whole);

    phase("plain files get all but the privileges");
    archive::caught_up(&cluster).await;
    for way in [
        "$BIN export --dir /srv/shop",
        "$BIN restore shop/db --copy",
        "$BIN restore shop/db --copy --path d",
        "sh a restore shop/db",
        "sh a restore shop/db --path d",
    ] {
        c.fails(
            &format!("rm -rf /srv/out; {way} --to /srv/out"),
            0,
            &["not kept: the extended attribute security.capability of ./d"],
        )
        .await;
        assert_eq!(c.sh(&format!("{show} /srv/out/d")).await, exported, "{way}");
    }

    phase("an import");
    a.sh("mkdir /srv/in; mv /srv/plain /srv/in").await;
    let import = format!("$BIN run shop/imported --import --dir /srv/in -- {show} /srv/in/plain");
    for host in [&a, &b] {
        assert_eq!(host.sh(&import).await, whole);
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_restore_gives_a_mount_point_its_acl_and_widens_no_access_where_there_are_no_acls() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -ec 'cd /srv/shop; install -m 600 /dev/null secret; setfacl -m u:1000:rw secret; install -m 640 -g 34 /dev/null key; setfacl -m d:u:1000:r .'").await;
    b.add_disk(64).await;
    b.sh("$BIN restore shop/db --copy --to /srv/shop; getfacl -n /srv/shop | grep default:user:1000:r--; test $(stat -c %a /srv/shop/secret) = 660").await;
    phase(
        "that default ACL reaches no file of the next restore, and root's files keep their group",
    );
    b.sh("$BIN restore shop/db --copy --force --to /srv/shop; cd /srv/shop; test $(stat -c %a:%g key) = 640:34; test -z \"$(getfacl -s key)\"").await;

    phase("a copy of another kind of worker leaves the mount point's ACLs as they are");
    b.sh("echo x | $BIN journal append job/w/log; setfacl -m u:77:rx /srv/shop; getfacl /srv/shop >before
        $BIN restore job/w --copy --force --to /srv/shop; getfacl /srv/shop | diff before -").await;

    phase("a file system without ACLs, and damaged attributes");
    let bare = "mkdir /srv/bare; mount -t ramfs none /srv/bare; $BIN export --dir /srv/shop --to /srv/bare; test $(stat -c %a /srv/bare/secret) = 600";
    a.fails(
        bare,
        0,
        &["not kept: the ACL", "./secret", "not kept: the default ACL"],
    )
    .await;
    let damaged =
        "truncate -s 9 /srv/shop/.dos/store/data/*; $BIN export --dir /srv/shop --to /srv/out";
    a.fails(damaged, 4, &["are corrupt", "--allow-torn"]).await;
    let allowed = format!("{damaged} --allow-torn; test $(stat -c %a /srv/out/secret) = 600");
    a.fails(&allowed, 0, &["./secret", "are corrupt"]).await;
    cluster.finish().await;
}

#[tokio::test]
async fn an_exchange_is_listed_as_two_renames() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let changes = a.sh(&format!(
        r#"$RUN -- sh -ec 'cd /srv/shop; mkdir a b; {ATTRIBUTES} exchange a b; touch a/f; rm -r a b'
        $BIN worker changes shop/db -o json | jq -j '.changes[] | "\(.change[:3]) \(.path)\(.new_path // ""), "'"#
    )).await;
    assert_eq!(
        changes,
        "cre a, cre b, ren ab, ren ba, cre a/f, rem a/f, rem a, rem b, "
    );
    cluster.finish().await;
}

#[tokio::test]
async fn the_kernel_asks_for_capabilities_only_before_the_first_of_many_writes() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let script = "cd /srv/shop; touch f; setfattr -n user.a f; setfacl -m u:1000:r f; dd if=/dev/urandom of=f bs=512 count=200 conv=notrunc";
    let log = a
        .sh(&format!("$RUN --log fuser=debug -- sh -ec '{script}' 2>&1"))
        .await;
    let count = |request| log.matches(request).count();
    assert_eq!(
        (count(" WRITE "), count("security.capability")),
        (200, 1),
        "{log}"
    );
    cluster.finish().await;
}

#[tokio::test]
async fn nobody_gains_or_loses_rights_at_the_edges_of_a_volume() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let as_user = |id| format!("setpriv --reuid {id} --regid {id} --clear-groups");
    let (owner, stranger) = (as_user(2001), as_user(2002));
    phase("the first call on the top directory, and a chown that names nobody");
    a.sh(&format!(r#"install -d -o 2001 -g 2001 /srv/shop; $RUN -- {owner} perl -e 'chmod 0755, "/srv/shop" or die $!'"#)).await;
    let mut holder = a
        .hold(
            "",
            "touch db db-wal; chmod 640 db; install -m 6777 /dev/null tool; sync .",
            "",
        )
        .await;
    let modes = format!(
        r#"cd /srv/shop; {stranger} perl -e 'chown -1, -1, "tool"'; stat -c %a tool; {stranger} fallocate -l 9 tool; stat -c %a tool"#
    );
    assert_eq!(a.sh(&modes).await, "6777\n777\n");
    holder.go_on();
    holder.exits_with(0, "").await;

    phase("an export into a private directory, and a restore by a user outside the files' group");
    assert_eq!(a.sh("mkdir -m 700 /srv/out; $BIN export --dir /srv/shop --to /srv/out >&2; stat -c %a /srv/out").await, "700\n");
    let foreign = format!(
        "install -d -o 2002 /srv/own; cp $BIN /srv/own/dos; cd /; {stranger} /srv/own/dos restore shop/db --copy --to /srv/own/out"
    );
    b.fails(
        &format!("{foreign}; test $(stat -c %a /srv/own/out/db) = 600"),
        0,
        &["the group's rights of ./db"],
    )
    .await;

    phase("a restore into a directory with an ACL");
    let copy = "$BIN restore shop/db --copy --path db --to /srv/out";
    let script = format!(
        "install -d -m 700 -g 3000 /srv/out; setfacl -m u:7:rwx /srv/out; {copy} >&2; ls /srv/out"
    );
    assert_eq!(
        b.sh(&script).await,
        "db\ndb-wal\n",
        "a database comes with its log"
    );
    let rights = b
        .sh("getfacl -n /srv/out | grep -e group -e :7: | xargs")
        .await;
    assert_eq!(rights, "# group: 3000 user:7:rwx group::---\n");
    b.fails(copy, 1, &["choose an empty directory"]).await;

    phase("an import in a user namespace");
    let import = "mkdir /srv/in; touch /srv/in/f; setfacl -m u:2001:r /srv/in/f; unshare -Urm $BIN run shop/in --dir /srv/in --import -- getfacl /srv/in/f";
    b.fails(import, 0, &["no id in this user namespace"]).await;
    cluster.finish().await;
}
