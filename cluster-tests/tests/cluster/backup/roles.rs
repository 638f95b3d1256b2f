//! The credentials of a container's role, from a token service on loopback.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use dos_cluster_tests::{CliOutput, ClusterOptions, cli, s3::URL};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::s3::Site;

/// Answers its `nth` request with the `status` of that number. Its credentials are always due for renewal. Returns its address, and the
/// heads of its requests.
async fn token_service(status: fn(usize) -> u16) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, requests) = (
        listener.local_addr().unwrap(),
        Arc::<Mutex<Vec<_>>>::default(),
    );
    let seen = requests.clone();
    tokio::spawn(async move {
        for nth in 0..=usize::MAX {
            let (mut client, mut head) = (
                BufReader::new(listener.accept().await.unwrap().0),
                String::new(),
            );
            while client
                .read_line(&mut head)
                .await
                .is_ok_and(|bytes| bytes > 2)
            {}
            seen.lock().unwrap().push(head);
            let ends =
                humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_mins(4));
            let body = format!(
                r#"{{"AccessKeyId": "test", "SecretAccessKey": "secret", "Token": "", "Expiration": "{ends}"}}"#
            );
            let answer = format!(
                "HTTP/1.1 {} X\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                status(nth),
                body.len()
            );
            client.write_all(answer.as_bytes()).await.ok();
        }
    });
    (format!("http://{address}"), requests)
}

/// The machine's own role would be asked of the same service, under another path.
async fn with_role(site: &Site, service: &str, token: &str, words: &str) -> CliOutput {
    let mut command = site.shell(&format!("$BIN backup {words} {URL} --instance-credentials"));
    command
        .env_remove("AWS_ACCESS_KEY_ID")
        .env_remove("AWS_SECRET_ACCESS_KEY");
    command.env("AWS_METADATA_ENDPOINT", service);
    command.env(
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        format!("{service}/role"),
    );
    command.env("AWS_CONTAINER_AUTHORIZATION_TOKEN", token);
    cli::run(command, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_containers_role_is_used_with_any_token_and_outlasts_a_failing_service() {
    let Some(site) = Site::start(ClusterOptions::new(1)).await else {
        return;
    };
    site.done("create").await;
    for token in ["", "Bearer tea"] {
        let (service, requests) = token_service(|_| 200).await;
        let _ = with_role(&site, &service, token, "list").await.done();
        let requests = requests.lock().unwrap();
        assert!(!requests.is_empty());
        for head in requests.iter() {
            let sent = head
                .lines()
                .find_map(|it| it.strip_prefix("authorization: "));
            assert!(head.starts_with("GET /role "), "{head}");
            assert_eq!(sent, Some(token).filter(|it| !it.is_empty()));
        }
    }

    // The first request fails, and so does every renewal. Slow requests make one due.
    site.s3.fail(
        "",
        dos_cluster_tests::s3::Fault::Slow(Duration::from_millis(120)),
    );
    let (service, requests) = token_service(|nth| if nth == 1 { 200 } else { 403 }).await;
    let _ = with_role(&site, &service, "", "list").await.done();
    assert!(requests.lock().unwrap().len() > 2);

    let (service, _) = token_service(|_| 403).await;
    let failed = with_role(&site, &service, "", "list --timeout 2s").await;
    assert!(
        failed.code != 0
            && failed
                .stderr
                .contains("the token service gives no credentials: it answers 403"),
        "{failed:?}"
    );
    site.cluster.finish().await;
}
