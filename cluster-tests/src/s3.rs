//! A real S3 server on loopback, behind a proxy that can fail.

use std::{
    fmt, io,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{CliOutput, cli, cluster::SETTLE_WITHIN, eventually, ports, wait::check};

/// The prefix that tests use.
pub const URL: &str = "s3://backups/prod";

/// What the proxy does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Passes it on.
    None,
    /// Answers with this status.
    Status(u16),
    /// Answers with this status, type and body.
    Answer(u16, &'static str, &'static str),
    /// Answers as a file server does, with a page of this type and an `ETag`.
    Page(&'static str),
    /// Redirects it to `/moved` at the proxy itself.
    Redirect,
    /// Answers with this status and error code of S3.
    Error(u16, &'static str),
    /// Refuses it unless it has a checksum, or with `false` if it has one.
    Checksum(bool),
    /// Passes it on, and says that all listed objects are in an archive.
    Archived,
    /// Passes it on, and lists the objects in the opposite order.
    Reversed,
    /// Passes it on after a while.
    Slow(Duration),
    /// Keeps it until the rule says something else.
    Hold,
    /// The same, but only for an upload of at least so many bytes.
    HoldFrom(usize),
    /// Closes the connection without passing it on.
    LoseRequest,
    /// Passes it on, and closes the connection before the end of the answer.
    CutAnswer,
}

struct Proxy {
    rule: Box<dyn FnMut(&str) -> Fault + Send>,
    /// The first line and the length of each request.
    requests: Vec<(String, u64)>,
    /// The first line and the first bytes of every upload, whatever the rule.
    written: Vec<(String, Vec<u8>)>,
}

/// The server, which is killed when this is dropped.
pub struct S3 {
    server: Child,
    port: u16,
    endpoint: String,
    proxy: Arc<Mutex<Proxy>>,
    dir: TempDir,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.endpoint)
    }
}

impl S3 {
    /// Starts one with the bucket of [`URL`]; says so and returns `None` if it is not installed.
    pub async fn start() -> Option<Self> {
        if !crate::needs::has_server("weed") {
            return None;
        }
        let (dir, port) = (TempDir::with_prefix("dos-s3-").unwrap(), ports::free_run(8));
        let log = dir.path().join("log");
        let mut server = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/s3-server"));
        server
            .arg(dir.path())
            .args(["127.0.0.1", &port.to_string()]);
        server
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Arc::new(Mutex::new(Proxy {
            rule: Box::new(|_| Fault::None),
            requests: Vec::new(),
            written: Vec::new(),
        }));
        let s3 = Self {
            server: server.spawn().unwrap(),
            port,
            endpoint: format!("http://{}", listener.local_addr().unwrap()),
            proxy: proxy.clone(),
            dir,
        };
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, port, proxy.clone()));
            }
        });
        eventually("the S3 server stores", 3 * SETTLE_WITHIN, async || {
            let said = || std::fs::read_to_string(&log).unwrap();
            TcpStream::connect(("127.0.0.1", port))
                .await
                .map_err(|_| said())?;
            // The first write makes the bucket.
            check(s3.request("PUT", "first", b"x").await.code == 0, said)
        })
        .await;
        Some(s3)
    }

    /// Starts a port that ends TLS with the files `tls.crt` and `tls.key` in `dir`, and leads to this server.
    pub async fn behind_tls(&self, dir: &std::path::Path) -> u16 {
        use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
        let chain = vec![CertificateDer::from_pem_file(dir.join("tls.crt")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap();
        #[allow(deprecated, reason = "a test needs no post-quantum key exchange")]
        let config = rustls::ServerConfig::builder_with_provider(
            rustls::crypto::ring::default_provider().into(),
        );
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key);
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
        let (listener, to) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), self.port);
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let accepted = acceptor.accept(client);
                tokio::spawn(async move {
                    let mut server = TcpStream::connect(("127.0.0.1", to)).await?;
                    tokio::io::copy_bidirectional(&mut accepted.await?, &mut server).await
                });
            }
        });
        port
    }

    /// Gives a command static keys for this server, and no way to any other.
    pub fn configure(&self, command: &mut Command) {
        for (name, _) in std::env::vars_os() {
            let upper = name.to_string_lossy().to_uppercase();
            if upper.starts_with("AWS_") || upper.ends_with("_PROXY") {
                command.env_remove(name);
            }
        }
        command.envs([
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_METADATA_ENDPOINT", &self.endpoint),
        ]);
    }

    /// A request for a key below [`URL`], past the proxy. The key may have a range, such as `[1-9]`.
    pub async fn request(&self, method: &str, key: &str, body: &[u8]) -> CliOutput {
        let mut curl = Command::new("curl");
        curl.args([
            "-q",
            "-fsS",
            "--noproxy",
            "*",
            "-u",
            "test:secret",
            "-X",
            method,
        ]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--data-binary", "@-"]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl.args(["-H", "content-type: application/octet-stream"]);
        curl.arg(format!("http://127.0.0.1:{}/backups/prod/{key}", self.port));
        cli::run(curl, body).await
    }

    /// Checks that no object that was ever sent has one of these words in its name or content, or begins like compressed data.
    pub async fn assert_encrypted(&self, words: &[&str]) {
        let written = self.proxy.lock().unwrap().written.clone();
        assert!(!written.is_empty());
        for (line, start) in written {
            assert!(
                !start.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]),
                "{line} is plain zstd"
            );
            let text = line.clone() + &String::from_utf8_lossy(&start);
            assert!(
                words.iter().all(|word| !text.contains(word)),
                "{line} has plain text"
            );
        }
        for word in words {
            let mut grep = Command::new("grep");
            grep.args(["-rlF", word]).arg(self.dir.path());
            assert_eq!(
                cli::run(grep, &[]).await.stdout,
                "",
                "{word} is in the server's files"
            );
        }
    }

    /// From now on `rule` decides about each request, by its first line. Forgets the requests so far.
    pub fn set_rule(&self, rule: impl FnMut(&str) -> Fault + Send + 'static) {
        let mut proxy = self.proxy.lock().unwrap();
        proxy.rule = Box::new(rule);
        proxy.requests.clear();
    }

    /// From now on requests pass, except those with `words` in their first line.
    pub fn fail(&self, words: &'static str, fault: Fault) {
        self.set_rule(move |line| {
            if line.contains(words) {
                fault
            } else {
                Fault::None
            }
        });
    }

    /// From now on all requests pass.
    pub fn heal(&self) {
        self.set_rule(|_| Fault::None);
    }

    /// The first line and the length of the requests with `words` since the last rule.
    #[must_use]
    pub fn requests(&self, words: &str) -> Vec<(String, u64)> {
        let mut requests = self.proxy.lock().unwrap().requests.clone();
        requests.retain(|(line, _)| line.contains(words));
        requests
    }

    /// Waits for so many of them.
    pub async fn sees(&self, count: usize, words: &str) {
        eventually(words, 2 * SETTLE_WITHIN, async || {
            check(self.requests(words).len() >= count, || {
                format!("{:?}", self.requests(""))
            })
        })
        .await;
    }
}

impl Proxy {
    fn note(&mut self, line: &str, body: &[u8]) {
        self.requests.push((line.to_owned(), body.len() as u64));
        if line.starts_with("PUT") {
            let head = body[..body.len().min(4096)].to_vec();
            self.written.push((line.to_owned(), head));
        }
    }
}

/// Handles one request, and closes the connection.
async fn relay(client: TcpStream, port: u16, proxy: Arc<Mutex<Proxy>>) -> io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let line = head.lines().next().unwrap_or_default();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    client.read_exact(&mut body).await?;
    proxy.lock().unwrap().note(line, &body);
    let mut change = Fault::None;
    let cut = loop {
        let fault = (proxy.lock().unwrap().rule)(line);
        match fault {
            Fault::None => break 0,
            Fault::CutAnswer => break 10,
            Fault::LoseRequest => return Ok(()),
            Fault::HoldFrom(bytes) if body.len() < bytes => break 0,
            Fault::Hold | Fault::HoldFrom(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Fault::Slow(wait) => {
                tokio::time::sleep(wait).await;
                break 0;
            }
            Fault::Archived | Fault::Reversed => {
                change = fault;
                break 0;
            }
            Fault::Checksum(is_wanted) if head.contains("x-amz-checksum-sha256:") == is_wanted => {
                break 0;
            }
            Fault::Checksum(_) => {
                return refuse(
                    client,
                    400,
                    "InvalidRequest",
                    "the header x-amz-checksum-sha256",
                )
                .await;
            }
            Fault::Error(status, code) => return refuse(client, status, code, "no").await,
            Fault::Answer(status, kind, body) => return answer(client, status, kind, body).await,
            Fault::Page(kind) => {
                let kind = format!(
                    "{kind}\r\netag: \"5f-9\"\r\nlast-modified: Thu, 01 Jan 1970 00:00:00 GMT"
                );
                return answer(client, 200, &kind, "Back soon").await;
            }
            Fault::Redirect => {
                return answer(client, 307, "text/plain\r\nlocation: /moved", "").await;
            }
            Fault::Status(status) => return answer(client, status, "text/plain", "").await,
        }
    };
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let head = format!("{}\r\nconnection: close\r\n\r\n", head.trim_end());
    server.write_all(&[head.as_bytes(), &body].concat()).await?;
    let mut answer = Vec::new();
    server.read_to_end(&mut answer).await?;
    let answer = changed(answer, change);
    client
        .write_all(&answer[..answer.len().saturating_sub(cut)])
        .await
}

/// Changes a listing. Its length stays the same.
fn changed(answer: Vec<u8>, fault: Fault) -> Vec<u8> {
    if fault == Fault::None {
        return answer;
    }
    let mut text = String::from_utf8_lossy(&answer).into_owned();
    if fault == Fault::Archived {
        text = text.replace("STANDARD</StorageClass>", "GLACIER</StorageClass> ");
    } else if let Some((from, to)) = text.find("<Key>").zip(text.rfind("</Contents>")) {
        const BETWEEN: &str = "</Contents><Contents>";
        let reversed = text[from..to]
            .rsplit(BETWEEN)
            .collect::<Vec<_>>()
            .join(BETWEEN);
        text.replace_range(from..to, &reversed);
    }
    text.into()
}

async fn refuse(
    client: BufReader<TcpStream>,
    status: u16,
    code: &str,
    message: &str,
) -> io::Result<()> {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    answer(client, status, "application/xml", &body).await
}

async fn answer(
    mut client: BufReader<TcpStream>,
    status: u16,
    kind: &str,
    body: &str,
) -> io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status} No\r\nconnection: close\r\ncontent-type: {kind}\r\ncontent-length: {}",
        body.len()
    );
    client
        .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
        .await
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.server.kill().ok();
        self.server.wait().ok();
        // SeaweedFS has no setting for where these go.
        for (part, offset) in [("s3", 1), ("master", 3), ("volume", 5), ("filer", 7)] {
            let port = self.port + offset;
            std::fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{port}.sock")).ok();
        }
    }
}
