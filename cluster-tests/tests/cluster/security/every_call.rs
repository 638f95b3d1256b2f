//! Each certificate against each call that reflection lists, on each port. The client here checks nothing of its own certificate.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use dos_cluster_tests::{TestCluster, certs::Certs, phase};
use hyper_util::rt::TokioIo;
use prost::{Message, encoding};
use prost_types::{DescriptorProto, FileDescriptorProto};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{
    Status,
    codegen::http,
    transport::{Channel, Endpoint},
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};
use tower::ServiceExt;

use super::{admin, files::forge, secured};

// What the manual allows, by a part of the call's path.
const PROBE: &str = "Health/Check";
const ANY_ROLE: &str = "Health/ ServerReflection/ Cluster/Status";
const LISTS: &str = "/List /Scan /Stat /WatchEndpoints WorkerWatches/ /Locate Line Jobs/Events";
const WRITES: &str = "Journals/ Checkpoints/ Workers/Open Workers/Takeover Workers/SetEndpoint Workers/ChangeLease Workers/Report Workers/Bookmark Workers/Control Workers/NoteDeploy Workers/RecordDeploy Jobs/JoinRollback";
const CLIENT_PORT: &str = "Journals/ Checkpoints/ Workers/ WorkerWatches/ Jobs/ Backups/ Cluster/";

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Without a configuration it speaks plaintext.
#[derive(Clone)]
struct Caller(Option<Arc<rustls::ClientConfig>>);

impl Caller {
    fn new(certs: &Certs, identity: Option<&Path>) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(certs.0.join("ca.crt")).unwrap())
            .unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let config = rustls::ClientConfig::builder().with_root_certificates(roots);
        let Some(path) = identity else {
            return Self(Some(config.with_no_client_auth().into()));
        };
        let file = |name| {
            if path.is_dir() {
                path.join(name)
            } else {
                path.to_owned()
            }
        };
        let chain = vec![CertificateDer::from_pem_file(file("tls.crt")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(file("tls.key")).unwrap();
        Self(Some(
            config.with_client_auth_cert(chain, key).unwrap().into(),
        ))
    }

    async fn connect(self, address: String) -> io::Result<Box<dyn Io>> {
        let stream = TcpStream::connect(address).await.expect("the node runs");
        stream.set_nodelay(true)?;
        let Some(config) = self.0 else {
            return Ok(Box::new(stream));
        };
        Ok(Box::new(
            tokio_rustls::TlsConnector::from(config)
                .connect("localhost".try_into().unwrap(), stream)
                .await?,
        ))
    }

    fn channel(&self, address: &str) -> Channel {
        let (caller, address) = (self.clone(), address.to_owned());
        Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(
            move |_| {
                let connecting = caller.clone().connect(address.clone());
                async move { connecting.await.map(TokioIo::new) }
            },
        ))
    }

    /// All that the port answers to these bytes.
    async fn exchange(&self, address: &str, request: &[u8]) -> String {
        let mut answer = Vec::new();
        let mut stream = self.clone().connect(address.to_owned()).await.unwrap();
        let _ = (
            stream.write_all(request).await,
            stream.read_to_end(&mut answer).await,
        );
        String::from_utf8_lossy(&answer).into_owned()
    }
}
/// Whether a call reaches its service, whatever that answers.
async fn reaches(channel: &Channel, path: &str, message: &[u8]) -> bool {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = String::from_utf8([&[0], &length[..], message].concat()).unwrap();
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::new(body)).unwrap();
    let Ok(answer) = channel.clone().oneshot(request).await else {
        return false;
    };
    Status::from_header_map(answer.headers())
        .is_none_or(|status| !status.message().starts_with("permission denied"))
}

async fn reflect(channel: &Channel, request: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    };
    let answers = ServerReflectionClient::new(channel.clone())
        .server_reflection_info(tokio_stream::once(request))
        .await;
    answers
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap()
        .message_response
        .unwrap()
}

/// The path of each call, with a request about the worker `orders/w1`.
async fn all_calls(channel: &Channel) -> BTreeMap<String, Vec<u8>> {
    let MessageResponse::ListServicesResponse(listed) =
        reflect(channel, MessageRequest::ListServices(String::new())).await
    else {
        panic!("no list");
    };
    let mut wanted: Vec<_> = listed
        .service
        .into_iter()
        .map(|service| MessageRequest::FileContainingSymbol(service.name))
        .collect();
    let (mut messages, mut inputs) = (BTreeMap::new(), BTreeMap::new());
    while let Some(request) = wanted.pop() {
        let MessageResponse::FileDescriptorResponse(found) = reflect(channel, request).await else {
            panic!("no file");
        };
        let file = FileDescriptorProto::decode(&*found.file_descriptor_proto[0]).unwrap();
        let package = file.package();
        wanted.extend(
            file.dependency
                .iter()
                .cloned()
                .map(MessageRequest::FileByFilename),
        );
        messages.extend(
            file.message_type
                .iter()
                .map(|message| (format!(".{package}.{}", message.name()), message.clone())),
        );
        for service in &file.service {
            let path = |method: &str| format!("/{package}.{}/{method}", service.name());
            inputs.extend(
                service
                    .method
                    .iter()
                    .map(|method| (path(method.name()), method.input_type().to_owned())),
            );
        }
    }
    inputs
        .into_iter()
        .map(|(path, input)| (path, request(&messages, &input)))
        .collect()
}

fn request(messages: &BTreeMap<String, DescriptorProto>, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in &messages[name].field {
        let value = match (field.name(), field.type_name()) {
            ("job", "") => b"orders".to_vec(),
            ("worker", "") => b"w1".to_vec(),
            ("journal", "") => b"log".to_vec(),
            ("worker" | "journal" | "open", inner) => request(messages, inner),
            _ => continue,
        };
        encoding::bytes::encode(field.number().cast_unsigned(), &value, &mut bytes);
    }
    bytes
}

/// Who calls, what they may call on the client port, and whether they get the metrics on loopback.
async fn callers(cluster: &TestCluster) -> Vec<(&'static str, Caller, Vec<&'static str>, bool)> {
    let (certs, other) = (cluster.certs(), Certs(cluster.dir().join("other")));
    let _ = other.create();
    let with = |path: &Path| Caller::new(&certs, Some(path));
    let issued = |name, role| with(&certs.issue(name, role));
    let forged = |uri, years| with(&forge(&certs, uri, years, &[]));
    let revoked = with(&certs.node("revoked"));
    let _ = admin(cluster, "certs revoke certs/revoked").await.done();
    vec![
        ("plaintext", Caller(None), vec![PROBE], true),
        ("none", Caller::new(&certs, None), vec![], true),
        ("expired", forged("default/node", 2000..2001), vec![], false),
        (
            "not yet valid",
            forged("default/node", 2900..2901),
            vec![],
            false,
        ),
        ("another CA's", with(&other.node("node1")), vec![], false),
        (
            "another cluster's",
            forged("other/node", 2000..2900),
            vec![PROBE],
            false,
        ),
        (
            "no role",
            forged("default/root", 2000..2900),
            vec![PROBE],
            false,
        ),
        ("revoked", revoked, vec![PROBE], false),
        (
            "another job's",
            issued("other", "writer --job orders2"),
            vec![ANY_ROLE],
            false,
        ),
        (
            "a sibling's",
            issued("w10", "writer --job orders --worker w10"),
            vec![ANY_ROLE, LISTS],
            false,
        ),
        (
            "the worker's",
            issued("w1", "writer --job orders --worker w1"),
            vec![ANY_ROLE, LISTS, WRITES],
            false,
        ),
        (
            "the job's",
            issued("job", "writer --job orders"),
            vec![ANY_ROLE, LISTS, WRITES, "Jobs/RollBack Jobs/Change"],
            false,
        ),
        (
            "viewer",
            issued("viewer", "viewer"),
            vec![ANY_ROLE, LISTS],
            true,
        ),
        (
            "backup",
            issued("backup", "backup"),
            vec![ANY_ROLE, "Backups/"],
            false,
        ),
        (
            "admin",
            forged("default/admin", 2000..2900),
            vec![ANY_ROLE, CLIENT_PORT],
            true,
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_has_a_rule_and_every_port_refuses_each_wrong_certificate() {
    /// The first byte of replication, and a hello with an empty header.
    const HELLO: &[u8] = b"\xd0\x02\0\0\0\x0a\0";
    let mut cluster = secured(1).await;
    cluster.allow("refused a peer's message");
    let (certs, at) = (cluster.certs(), &cluster.nodes[0].addresses);
    let node = Caller::new(&certs, Some(&certs.node("node1")));
    let client = node.channel(&at.client);
    let calls = all_calls(&client).await;
    assert!(
        calls.len() > 50 && calls.contains_key("/dos.v1.Raft/Vote"),
        "{calls:?}"
    );
    for (path, request) in &calls {
        assert!(reaches(&client, path, request).await, "{path} has no rule");
    }
    assert!(
        !reaches(&client, "/dos.v1.Journals/New", &[]).await,
        "the default is refusal"
    );
    assert!(reaches(&node.channel(&at.peer), "/dos.v1.Bootstrap/Probe", &[]).await);
    assert_ne!(node.exchange(&at.peer, HELLO).await, "");

    let began = std::time::Instant::now();
    for (name, caller, allowed, sees_metrics) in callers(&cluster).await {
        phase(name);
        let (kept, peer) = (caller.channel(&at.client), caller.channel(&at.peer));
        for (path, request) in &calls {
            let is_allowed = allowed
                .iter()
                .flat_map(|parts| parts.split(' '))
                .any(|part| path.contains(part));
            // A stranger's connection may be at its deadline.
            let client = if path.ends_with(PROBE) {
                &caller.channel(&at.client)
            } else {
                &kept
            };
            assert_eq!(
                reaches(client, path, request).await,
                is_allowed,
                "{name}: {path}"
            );
            assert!(
                !reaches(&peer, path, request).await,
                "{name}: {path} on the peer port"
            );
        }
        assert_eq!(
            caller.exchange(&at.peer, HELLO).await,
            "",
            "{name}: replication"
        );
        let metrics = caller
            .exchange(&at.http, b"GET /metrics HTTP/1.0\r\n\r\n")
            .await;
        assert_eq!(metrics.contains("# EOF"), sees_metrics, "{name}: {metrics}");
    }
    let logged = cluster.nodes[0]
        .log()
        .matches("outcome=\"refused\"")
        .count() as u64;
    assert!(
        (10..=100 * (began.elapsed().as_secs() / 10 + 2)).contains(&logged),
        "{logged} refusals are logged"
    );
    cluster.finish().await;
}
