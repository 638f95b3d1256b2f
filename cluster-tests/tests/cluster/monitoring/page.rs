//! The status page, from a server without a cluster to 3,000 workers.

use dos_cluster::pb::{self, change_lease::Action, workers_client::WorkersClient};
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, http::samples, phase, raw,
};
use tokio::task::JoinSet;

use super::{
    browser::{Browser, DESKTOP},
    checkpoint,
};

const MARKUP: &str = r#"<img src=x onerror="alert(1)">&amp;'\"#;

/// Does to the lease of shop/db what `run` does.
async fn change_lease(cluster: &TestCluster, id: u64, host: &str, action: Action) {
    let change = pb::ChangeLease {
        worker: Some(pb::WorkerRef {
            job: "shop".to_owned(),
            worker: "db".to_owned(),
        }),
        runner: Some(pb::Runner {
            id,
            halts: Some(true),
            host: host.to_owned(),
            lease_ms: 1000,
            caught_up: true,
            ..Default::default()
        }),
        action: Some(action),
        epoch: None,
    };
    let mut workers = WorkersClient::new(raw::channel(cluster.nodes[0].address()));
    workers.change_lease(change).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_follows_a_cluster_from_no_worker_to_3000() {
    let mut cluster = TestCluster::waiting(ClusterOptions::new(3)).await;
    let Some(mut browser) = Browser::start().await else {
        return;
    };
    browser.open(&cluster.nodes[1]).await;
    browser
        .shows("#cluster", &["no cluster yet", "dos-cluster init --nodes"])
        .await;
    browser.look("waiting").await;

    phase("no worker, in light and dark");
    cluster.init().await;
    browser
        .shows(
            "main",
            &[
                "All is well",
                "leader",
                "follower",
                "No worker yet",
                "no backup",
            ],
        )
        .await;
    browser.look("empty").await;
    for (scheme, is) in [("dark", "< 50"), ("light", "> 200")] {
        browser.set_screen(DESKTOP, scheme).await;
        browser
            .holds(&format!(
                "parseInt(getComputedStyle(document.body).backgroundColor.slice(4)) {is}"
            ))
            .await;
    }

    phase("three workers, and a program with a standby");
    let client = cluster.client();
    let load = Load::start(&client, "orders/w1/log", LoadOptions::default()).await;
    for worker in ["orders/w1", "orders/w2", "orders/w3"] {
        checkpoint(&client, worker, 41).await;
    }
    checkpoint(&client, "orders/w1", 42).await;
    change_lease(&cluster, 1, "app1.example", Action::Acquire(0)).await;
    change_lease(&cluster, 2, "app2.example", Action::StandBy(true)).await;
    browser
        .shows(
            "#programs",
            &["shop/db", "app1.example", "app2.example caught up"],
        )
        .await;
    browser.shows("#choose", &["orders", "0:41"]).await;
    browser.shows("#workers", &["orders/w3", "0:42"]).await;

    phase("the charts move, and what is being typed stays");
    browser
        .evaluate("document.querySelector('input').value = 'w2999'")
        .await;
    browser
        .holds("parseInt(document.querySelector('#charts b').innerText) > 0")
        .await;
    browser
        .holds("document.querySelector('path.second').getBBox().width > 0")
        .await;
    browser.look("three").await;
    load.stop().await;

    phase("3,000 workers make a short page and few labels, and each can be found");
    // Not by the library: on a busy machine each of its calls would search for the leader.
    let leader = raw::channel(cluster.nodes[cluster.leader().await].address());
    let mut tasks = JoinSet::new();
    for job in 0..150 {
        let mut workers = WorkersClient::new(leader.clone());
        tasks.spawn(async move {
            for worker in job * 20..(job + 1) * 20 {
                let worker = Some(pb::WorkerRef {
                    job: format!("job{job}"),
                    worker: format!("w{worker}"),
                });
                workers
                    .open(pb::OpenWorker {
                        worker,
                        ..Default::default()
                    })
                    .await
                    .unwrap();
            }
        });
    }
    tasks.join_all().await;
    browser.shows("#workers", &["25 of 3,003"]).await;
    browser.look("many").await;
    assert!(cluster.nodes[1].get("/").await.unwrap().1.len() < 40_000);
    let mut workers = samples(&cluster.nodes[1].get("/metrics").await.unwrap().1);
    workers.retain(|name, _| name.starts_with("dos_job_workers{"));
    assert_eq!((workers.len(), workers.values().sum()), (101, 3004.0));
    browser
        .evaluate("document.querySelector('#search').submit()")
        .await;
    browser.shows("#workers", &["job149/w2999"]).await;

    phase("names stay text, however long");
    let worker = format!("{MARKUP}/{}", "w".repeat(255));
    checkpoint(&client, &worker, 1).await;
    browser.open(&cluster.nodes[1]).await;
    browser.shows("#workers", &[&worker]).await;
    browser
        .evaluate("document.querySelector('button[value*=img]').click()")
        .await;
    browser.shows("#jobs", &["Show all", &worker]).await;
    assert_eq!(
        browser
            .evaluate("document.querySelector('input').value")
            .await,
        format!("/{MARKUP}/")
    );
    assert_eq!(browser.evaluate("document.images.length").await, 0);

    phase("nobody has renewed the lease");
    browser
        .shows(
            "#holder_silent",
            &["start its unit", "dos-cluster run --job=shop --worker=db"],
        )
        .await;
    browser.look("names").await;

    phase("the page says when its server is gone, and goes on when it is back");
    cluster.nodes[1].kill9();
    browser
        .shows("body", &["This server does not respond"])
        .await;
    browser.look("offline").await;
    cluster.nodes[1].start();
    browser
        .holds("document.querySelector('#offline').hidden")
        .await;
    let own = format!("http://{}/", cluster.nodes[1].addresses.http);
    assert!(browser.requests.contains(&format!("{own}page.js")));
    for url in &browser.requests {
        assert!(url.starts_with(&own) || url.starts_with("data:"), "{url}");
    }
    drop(browser);
    cluster.ready().await;
    cluster.finish().await;
}
