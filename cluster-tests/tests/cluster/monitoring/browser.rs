//! Headless Chromium, driven by its DevTools protocol over a pipe. With `DOS_TEST_SCREENSHOTS=DIR` it saves what it shows.

use std::{path::Path, process::Stdio};

use dos_cluster_tests::{TestNode, cli, eventually, wait::check};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdout, Command},
};

use super::{WITHIN, is_installed};

pub(super) const DESKTOP: u64 = 1120;
pub(super) const PHONE: u64 = 360;

/// It resolves no name and uses no proxy, so it reaches nothing but loopback.
const START: &str = r#"exec chromium --headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run \
    --disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage --hide-scrollbars \
    --no-proxy-server --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir="$HOME" "$@" about:blank \
    3<&0 4>&1 </dev/null >/dev/null 2>&1"#;

pub(super) struct Browser {
    child: Child,
    answers: BufReader<ChildStdout>,
    session: Option<Value>,
    /// What the page has fetched.
    pub(super) requests: Vec<String>,
    _home: tempfile::TempDir,
}

impl Browser {
    pub(super) async fn start() -> Option<Self> {
        if !is_installed("chromium") {
            return None;
        }
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command
            .args(["-c", START, "sh"])
            .args(geteuid().is_root().then_some("--no-sandbox"));
        command
            .env("HOME", home.path())
            .env("TMPDIR", home.path())
            .process_group(0);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        let mut browser = Self {
            child,
            answers,
            session: None,
            requests: Vec::new(),
            _home: home,
        };
        let tab = browser
            .call("Target.createTarget", json!({"url": "about:blank"}))
            .await;
        let attach = json!({"targetId": tab["targetId"], "flatten": true});
        browser.session =
            Some(browser.call("Target.attachToTarget", attach).await["sessionId"].take());
        for events in ["Runtime.enable", "Log.enable", "Network.enable"] {
            browser.call(events, json!({})).await;
        }
        browser.set_screen(DESKTOP, "light").await;
        Some(browser)
    }

    /// Fails the test at an exception in the page, and at anything that its content policy forbids.
    async fn exchange(&mut self, method: &str, params: Value) -> Value {
        let mut call = json!({"id": 1, "method": method, "params": params});
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }
        let calls = self.child.stdin.as_mut().unwrap();
        calls
            .write_all(format!("{call}\0").as_bytes())
            .await
            .unwrap();
        loop {
            let mut bytes = Vec::new();
            let read = tokio::time::timeout(WITHIN, self.answers.read_until(0, &mut bytes));
            read.await.expect(method).unwrap();
            bytes.pop().expect("chromium has exited");
            let message: Value = serde_json::from_slice(&bytes).unwrap();
            let params = &message["params"];
            match message["method"].as_str() {
                None => return message,
                Some("Runtime.exceptionThrown") => panic!("{params}"),
                Some("Log.entryAdded") => {
                    assert_ne!(params["entry"]["source"], "security", "{params}")
                }
                Some("Network.requestWillBeSent") => self
                    .requests
                    .push(params["request"]["url"].as_str().unwrap().to_owned()),
                Some(_) => {}
            }
        }
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        let mut answer = self.exchange(method, params).await;
        assert!(answer["error"].is_null(), "{method}: {answer}");
        answer["result"].take()
    }

    /// The value of an expression; `null` if it fails, as while a page loads.
    pub(super) async fn evaluate(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true});
        self.exchange("Runtime.evaluate", params).await["result"]["result"]["value"].take()
    }

    pub(super) async fn holds(&mut self, condition: &str) {
        eventually(condition, WITHIN, async || {
            let value = self.evaluate(condition).await;
            check(value == true, || value.to_string())
        })
        .await;
    }

    pub(super) async fn open(&mut self, node: &TestNode) {
        let url = format!("http://{}/", node.addresses.http);
        self.call("Page.navigate", json!({"url": url})).await;
        self.holds(&format!(
            "location.href == {url:?} && document.readyState == 'complete'"
        ))
        .await;
    }

    /// Waits, without reloading, until an element shows all these words; returns its text.
    pub(super) async fn shows(&mut self, selector: &str, words: &[&str]) -> String {
        eventually(&format!("{selector} shows {words:?}"), WITHIN, async || {
            let text = self
                .evaluate(&format!("document.querySelector({selector:?}).innerText"))
                .await;
            match text.as_str() {
                Some(text) if words.iter().all(|word| text.contains(word)) => Ok(text.to_owned()),
                _ => Err(self.evaluate("document.body.innerText").await.to_string()),
            }
        })
        .await
    }

    pub(super) async fn set_screen(&mut self, width: u64, scheme: &str) {
        let screen = json!({"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": width == PHONE});
        self.call("Emulation.setDeviceMetricsOverride", screen)
            .await;
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", media).await;
    }

    /// Checks that the page fits a phone and a desktop.
    pub(super) async fn look(&mut self, name: &str) {
        for (width, scheme) in [(PHONE, "dark"), (DESKTOP, "light")] {
            self.set_screen(width, scheme).await;
            self.holds(&format!("document.documentElement.scrollWidth == {width}"))
                .await;
            // A heading on two lines shows that its column is too narrow.
            self.holds("[...document.querySelectorAll('th')].every(it => it.offsetHeight < 40)")
                .await;
            if let Some(dir) = std::env::var_os("DOS_TEST_SCREENSHOTS") {
                let shot = self
                    .call(
                        "Page.captureScreenshot",
                        json!({"captureBeyondViewport": true}),
                    )
                    .await;
                let mut decode = std::process::Command::new("sh");
                decode
                    .args(["-c", r#"base64 -d >"$0""#])
                    .arg(Path::new(&dir).join(format!("{name}-{scheme}.png")));
                let _ = cli::run(decode, shot["data"].as_str().unwrap().as_bytes())
                    .await
                    .done();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if let Some(group) = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()))
        {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}
