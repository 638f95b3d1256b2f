//! Backups in the buckets that careful people use, and behind proxies that give wrong answers.

use dos_cluster_tests::{
    ClusterOptions, cli, phase,
    s3::{Fault, URL},
};

use super::s3::{PUT_MANIFEST, PUT_PIECE, REMOVE, Site};
use crate::append;

const GET_PIECE: &str = "GET /backups/prod/sha256/";
const EMPTY: &str = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>";
const CUT: &str = "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>";

async fn site() -> Option<Site> {
    let site = Site::start(ClusterOptions::new(1)).await?;
    append(&site.cluster, "job/w/log", b"one").await;
    Some(site)
}

/// Runs a command once for each of its requests, with `fault` as the answer to that one. Returns how often it has succeeded.
async fn fail_each(site: &Site, words: &str, fault: Fault, before: impl AsyncFn()) -> usize {
    let mut done = 0;
    for nth in 1.. {
        before().await;
        let mut seen = 0;
        site.s3.set_rule(move |_| {
            seen += 1;
            if seen == nth { fault } else { Fault::None }
        });
        let ran = site.run(words).await;
        assert!(
            ran.code < 9 && !ran.stderr.contains("waiting"),
            "request {nth}: {ran:?}"
        );
        done += usize::from(ran.code == 0);
        if site.s3.requests("").len() < nth {
            site.s3.heal();
            let _ = ran.done();
            break;
        }
    }
    done
}

async fn no_wrong_answer_does_harm(faults: &[Fault]) {
    let Some(site) = site().await else { return };
    for &fault in faults {
        phase(&format!("{fault:?}"));
        let before = site.listed("name").await.len();
        let made = fail_each(&site, "create", fault, async || {}).await;
        let names = site.listed("name").await;
        assert!(
            names.len() >= before + made,
            "a backup was reported and not made"
        );
        assert!(!site.listed("condition").await.contains(&"damaged".into()));
        site.done("prune --keep-last 1").await;

        fail_each(&site, "verify", fault, async || {}).await;
        assert_eq!(site.listed("condition").await.last().unwrap(), "verified");

        let newest = names.last().unwrap();
        let manifest = site
            .s3
            .request("GET", &format!("backups/{newest}"), b"")
            .await
            .done()
            .stdout;
        let add_waste = async || {
            site.put("backups/20240101T000000.000Z-0000", manifest.as_bytes())
                .await;
            site.put(&format!("sha256/{:064}", 0), b"unused").await;
        };
        fail_each(&site, "prune --keep-last 1", fault, add_waste).await;
        assert_eq!(site.done("verify").await["name"], **newest);
    }
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_wrong_error_deletes_or_condemns_a_backup() {
    no_wrong_answer_does_harm(&[
        Fault::Status(404),
        Fault::Error(404, "NoSuchKey"),
        Fault::Error(403, "AccessDenied"),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_wrong_success_deletes_or_condemns_a_backup() {
    let xml = |body| Fault::Answer(200, "application/xml", body);
    no_wrong_answer_does_harm(&[
        Fault::Answer(200, "text/html", "<html>Back soon</html>"),
        xml(CUT),
        xml(EMPTY),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn careful_buckets_work() {
    let Some(site) = site().await else { return };
    for words in ["list", "prune --keep-last 1"] {
        let _ = site.run(words).await.exits_with(0, &["has no backups"]);
    }
    let _ = cli::run(site.shell("$BIN backup create s3:backups/prod"), &[])
        .await
        .exits_with(2, &["s3://BUCKET"]);

    for words in [
        "backup restore s3://backups/prod --data-dir s3:data",
        "backup restore s3://backups/prod --job j --worker w --to host:/srv/w",
        "backup verify s3://backups/prod --scratch gs://scratch",
        "restore --job j --worker w --to s3://backups/w",
        "export --dir . --to s3://backups/w",
    ] {
        let _ = cli::run(site.shell(&format!("$BIN {words}")), &[])
            .await
            .exits_with(2, &["a local directory"]);
    }

    phase("Object Lock, and a store without checksums");
    for is_wanted in [true, false] {
        site.s3.fail("PUT ", Fault::Checksum(is_wanted));
        site.done("create").await;
    }

    phase("keys that may not delete, also for a piece that was damaged");
    append(&site.cluster, "job/w/log", &[2; 1 << 20]).await;
    site.s3.heal();
    site.done("create").await;
    let (key, bytes) = site.largest_new_piece();
    site.put(&key, &vec![7; bytes]).await;
    site.s3.fail(REMOVE, Fault::Error(403, "AccessDenied"));
    let _ = site.run("verify").await.exits_with(6, &["corrupt"]);
    let _ = site
        .run("prune --keep-last 1")
        .await
        .exits_with(4, &["AccessDenied"]);
    assert!(!site.run("create").await.done().stderr.contains("waiting"));
    site.done("verify").await;

    phase("a piece that was wrongly marked as damaged costs no backup");
    append(&site.cluster, "job/w/log", &[3; 1 << 20]).await;
    site.s3.heal();
    let name = site.done("create").await["name"]
        .as_str()
        .unwrap()
        .to_owned();
    let manifest = site
        .s3
        .request("GET", &format!("backups/{name}"), b"")
        .await
        .done()
        .stdout;
    append(&site.cluster, "job/w/log", b"more").await;
    let newer = site.done("create").await["name"]
        .as_str()
        .unwrap()
        .to_owned();
    let newer = site
        .s3
        .request("GET", &format!("backups/{newer}"), b"")
        .await
        .done()
        .stdout;
    let own = manifest.lines().find_map(|line| {
        line.strip_prefix("piece = ")
            .filter(|hash| !newer.contains(hash))
    });
    site.put(&format!("checks/{}.damaged", own.unwrap()), b"")
        .await;
    let _ = site
        .run("prune --keep-last 9")
        .await
        .exits_with(1, &["can be read", &name]);
    site.done(&format!("verify --backup {name}")).await;
    site.done("prune --keep-last 9").await;
    assert!(site.listed("name").await.contains(&name));

    phase("no bulk delete");
    for fault in [
        Fault::Error(400, "InvalidArgument"),
        Fault::Error(501, "NotImplemented"),
    ] {
        site.s3.fail(REMOVE, fault);
        site.done("create").await;
        assert_eq!(site.done("prune --keep-last 1").await["deferred"], false);
        assert_eq!(site.listed("condition").await, ["verified", "complete"]);
    }

    phase("an archive class: for old pieces, and for all");
    site.s3.fail("list-type", Fault::Archived);
    assert_eq!(site.listed("condition").await, ["archived", "archived"]);
    let _ = site.run("create").await.exits_with(6, &["archive class"]);
    let mut written = Vec::new();
    site.s3.set_rule(move |line| {
        written.extend(line.strip_prefix(PUT_PIECE).map(str::to_owned));
        match line.strip_prefix(GET_PIECE) {
            Some(piece) if !written.iter().any(|it| it == piece) => {
                Fault::Error(403, "InvalidObjectState")
            }
            _ => Fault::None,
        }
    });
    let _ = site
        .run("verify")
        .await
        .exits_with(6, &["InvalidObjectState", "archive class"]);
    let _ = site.run("create").await.exits_with(0, &["uploaded again"]);
    site.done("verify").await;
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_its_own_cause_and_a_self_signed_store_is_accepted() {
    let Some(site) = site().await else { return };
    let list = async |variables: &str| {
        cli::run(
            site.shell(&format!("{variables} $BIN backup list --timeout 5s {URL}")),
            &[],
        )
        .await
    };
    let _ = list("AWS_SECRET_ACCESS_KEY=\"'secret'\"")
        .await
        .exits_with(2, &["AWS_SECRET_ACCESS_KEY is in quotes"]);
    for (fault, code, said) in [
        (Fault::Status(404), 4, "AWS_ENDPOINT_URL"),
        (
            Fault::Answer(200, "text/html", "<html>Console</html>"),
            3,
            "not a listing",
        ),
        (
            Fault::Error(400, "AuthorizationHeaderMalformed"),
            4,
            "AWS_REGION",
        ),
        (Fault::Error(400, "ExpiredToken"), 4, "AWS_SESSION_TOKEN"),
        (Fault::Error(409, "Unheard"), 4, "(Unheard)"),
        (Fault::Redirect, 4, "redirects the request to /moved"),
    ] {
        site.s3.fail("", fault);
        assert!(
            !list("")
                .await
                .exits_with(code, &[said])
                .stderr
                .contains("_ACCESS_KEY")
        );
    }
    assert_eq!(site.s3.requests("/moved"), []);

    phase("a proxy's page is neither an upload nor a corrupt object");
    site.s3.fail(PUT_PIECE, Fault::Page("text/plain"));
    let failed = site.run("create --no-encryption --timeout 2s").await;
    let _ = failed.exits_with(3, &["a page of its own"]);
    site.s3.heal();
    site.done("create").await;
    for kind in ["text/html", "text/plain"] {
        site.s3.fail(GET_PIECE, Fault::Page(kind));
        let _ = site
            .run("verify --timeout 2s")
            .await
            .exits_with(3, &["page"]);
    }

    phase("one answer with the status 400 is not final");
    for (words, request) in [("create", PUT_MANIFEST), ("verify", GET_PIECE)] {
        let mut faults = vec![Fault::Error(400, "InvalidRequest")];
        site.s3.set_rule(move |line| {
            faults
                .pop_if(|_| line.starts_with(request))
                .unwrap_or(Fault::None)
        });
        site.done(words).await;
    }
    assert_eq!(site.listed("condition").await, ["complete", "verified"]);

    phase("a machine without CA certificates");
    let _ = list(
        "SSL_CERT_FILE=/dev/null SSL_CERT_DIR= AWS_CA_BUNDLE= AWS_ENDPOINT_URL=https://127.0.0.1:1",
    )
    .await
    .exits_with(
        1,
        &["No CA certificates", "install the package ca-certificates"],
    );

    let new = "openssl req -x509 -newkey rsa:2048 -noenc -keyout tls.key -out tls.crt -subj /CN=localhost";
    for (more, named, other) in [
        ("", "localhost", "127.0.0.1"),
        (
            "-addext subjectAltName=IP:127.0.0.1",
            "127.0.0.1",
            "localhost",
        ),
    ] {
        let _ = cli::run(site.shell(&format!("{new} {more}")), &[])
            .await
            .done();
        let port = site.s3.behind_tls(site.cluster.dir()).await;
        let at =
            |host, bundle| format!("AWS_ENDPOINT_URL=https://{host}:{port} AWS_CA_BUNDLE={bundle}");
        let _ = list(&at(named, "tls.crt")).await.done();
        for refused in [at(other, "tls.crt"), at(named, "")] {
            assert!(
                !list(&refused)
                    .await
                    .exits_with(4, &["CA:TRUE", "AWS_CA_BUNDLE"])
                    .stderr
                    .contains("Other(")
            );
        }
        // Another certificate for the same name.
        let _ = cli::run(site.shell(&format!("{new} {more}")), &[])
            .await
            .done();
        let _ = list(&at(named, "tls.crt"))
            .await
            .exits_with(4, &["certificate is refused"]);
    }
    site.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_renewed_where_no_object_may_be_replaced() {
    let Some(site) = site().await else { return };
    let mut written = std::collections::HashSet::new();
    // The rule sees no answers, so it would take the retry of a piece that the store has failed for a replacement.
    site.s3.set_rule(move |line| {
        match line.starts_with(REMOVE)
            || line.starts_with("PUT ")
                && line.contains("/locks/")
                && !written.insert(line.to_owned())
        {
            true => Fault::Error(403, "RetentionPolicyNotMet"),
            false => Fault::None,
        }
    });
    // It renews its lock before it writes the manifest.
    site.done("create").await;
    site.s3.heal();
    site.done("verify").await;
    site.cluster.finish().await;
}
