use std::process::Command;

use super::*;

fn sh(dir: &Path, script: &str) {
    let status = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .status();
    assert!(status.unwrap().success(), "{script}");
}

/// Returns the paths that were sent, three bytes at a time.
fn copy(application: &Application, host: &Path) -> anyhow::Result<Vec<String>> {
    let mut incoming = Incoming::begin(
        host.join(application.version()),
        application.entries.clone(),
    )?;
    let lacking = incoming
        .lacking()
        .iter()
        .map(|it| application.entries[*it].path.clone());
    let lacking: Vec<_> = lacking.collect();
    let content = lacking
        .iter()
        .flat_map(|it| fs::read(application.dir.join(it)).unwrap());
    for part in Vec::from_iter(content).chunks(3) {
        incoming.write(part)?;
    }
    incoming.end().map(|()| lacking)
}

#[test]
fn a_version_costs_what_differs_and_has_its_name_only_when_it_is_right() {
    let top = tempfile::tempdir().unwrap();
    let [app, host] = ["app", "host"].map(|it| top.path().join(it));
    sh(
        top.path(),
        "mkdir -p host app/.git app/lib/empty; cd app; echo 1 >serve; chmod 700 serve; echo library >lib/a; : >lib/b; ln -s gone link; echo S=1 >.env",
    );
    let read = || Application::read(&app, Some(&app.join(".env"))).unwrap();
    let first = read();
    assert_eq!(copy(&first, &host).unwrap(), ["serve", "lib/a"]);
    sh(
        &host,
        "cd *; diff -r --no-dereference -x .git -x .env . ../../app; test -x serve -a ! -e .git -a ! -e .env",
    );

    sh(&app, "touch -d 2001-01-01 serve");
    assert_eq!(read().version(), first.version());
    assert!(copy(&read(), &host).unwrap().is_empty());
    sh(&host, "echo damaged >$(echo */lib/a)");
    assert_eq!(copy(&first, &host).unwrap(), ["lib/a"]);

    sh(&app, "echo 2 >serve");
    let second = read();
    sh(&app, "echo 3 >serve");
    assert!(
        copy(&second, &host)
            .unwrap_err()
            .to_string()
            .contains("serve has changed")
    );
    assert_eq!(fs::list_dir(&host).unwrap(), [&*first.version()]);
    assert_eq!(copy(&read(), &host).unwrap(), ["serve"]);

    prune(&host, &[host.join(first.version())], 0).unwrap();
    assert_eq!(fs::list_dir(&host).unwrap(), [&*first.version()]);
}

#[test]
fn what_cannot_be_copied_or_must_not_be_is_named() {
    for (script, word) in [
        ("mkfifo pipe", "pipe"),
        ("touch $(printf '\\377')", "UTF-8"),
        ("mkdir -p c/issued; touch c/ca.key", "CA"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        sh(dir.path(), script);
        assert!(
            Application::read(dir.path(), None)
                .unwrap_err()
                .message
                .contains(word)
        );
    }
}

#[test]
fn a_reverted_file_gets_a_newer_date_and_keeps_it() {
    let host = tempfile::tempdir().unwrap();
    let deploy = |version: &str, page: &str, date: i64, now| {
        sh(
            host.path(),
            &format!(
                "mkdir {version}; cd {version}; echo {page} >page; touch -d @{date} page; touch -d @5 same"
            ),
        );
        redate(&host.path().join(version), now).unwrap();
        ["page", "same"].map(|it| {
            fs::metadata(host.path().join(version).join(it))
                .unwrap()
                .mtime()
        })
    };
    assert_eq!(deploy("1", "good", 10, 100), [10, 5]);
    assert_eq!(deploy("2", "bad", 150, 200), [150, 5]);
    assert_eq!(deploy("3", "good", 10, 300), [300, 5]);
    sh(host.path(), "rm -r 1 2");
    assert_eq!(deploy("4", "good", 10, 400), [300, 5]);
}

#[test]
fn scripts_and_links_that_leave_the_copy_are_named() {
    let app = tempfile::tempdir().unwrap();
    let warnings = || {
        Application::read(app.path(), None)
            .unwrap()
            .warnings("/srv/shop".as_ref())
            .concat()
    };
    sh(
        app.path(),
        "mkdir env; ln -s ../serve env/near; ln -s /srv/shop/uploads .; echo '#!/bin/sh -e' >serve; chmod +x serve",
    );
    assert_eq!(warnings(), "");

    sh(
        app.path(),
        "cd env; touch pyvenv.cfg; ln -s ../../far .; echo '#!/home/ada/python' >tool; chmod +x tool",
    );
    for words in ["2 in all", "env/far", "/home/ada/python", "virtualenv"] {
        assert!(warnings().contains(words), "{}", warnings());
    }
}
