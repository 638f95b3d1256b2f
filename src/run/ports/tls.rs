//! Mutual TLS between a standby and the primary, at the primary's published port.
//!
//! A host's identity names no machine, and hosts know no revocations. So the primary shows a certificate that it has made for this
//! process and has put into the cluster, and a standby accepts only that one. The standby shows its identity, and proves that it
//! could read the primary's key in the cluster.
//!
//! ```text
//! standby   HELLO, and the handshake             at once
//! standby   length, header, HMAC(header)         the header of the PROXY protocol, whether the program wants it or not
//! primary   one byte                             when it has reached the program; then the client's bytes follow
//! ```

use std::{io, sync::Arc, time::Duration};

use anyhow::Context as _;
use rustix::net::SendFlags;
use rustls::{
    RootCertStore,
    client::WebPkiServerVerifier,
    pki_types::{PrivatePkcs8KeyDer, ServerName},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::io::{AsyncReadExt, BufReader};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{link::Link, proxy::Key};
use crate::{
    domain::WorkerRef,
    env::{
        net::TcpStream,
        rng, time,
        tls::{self, Credentials, Peer, Protocol, Role},
    },
    pb,
};

pub(super) const HELLO: &[u8; 16] = b"\0dos-standby 2\r\n";
const NAME: &str = "primary";
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// One record of TLS. rustls by itself would read 4 KiB at a time.
const READ_BYTES: usize = 17 << 10;

/// What a host with an identity needs for both ends.
pub(crate) struct HostTls {
    credentials: Credentials,
    worker: WorkerRef,
    shown: Arc<SingleCertAndKey>,
    pub(super) offered: pb::ForwardingTls,
}

impl HostTls {
    pub(crate) fn new(credentials: Credentials, worker: WorkerRef) -> anyhow::Result<Self> {
        let made = rcgen::generate_simple_self_signed([NAME.to_owned()])
            .context("cannot make a certificate for standbys")?;
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let shown =
            CertifiedKey::from_der(vec![made.cert.der().clone()], key.into(), &tls::provider())?;
        Ok(Self {
            credentials,
            worker,
            shown: Arc::new(shown.into()),
            offered: pb::ForwardingTls {
                certificate: made.cert.der().to_vec().into(),
                key: format!("{:032x}", rng::u128()),
            },
        })
    }

    /// The standby's part. Returns when the primary has reached its program.
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        primary: &pb::ForwardingTls,
        header: &[u8],
    ) -> io::Result<Link> {
        let mut roots = RootCertStore::empty();
        roots
            .add(primary.certificate.to_vec().into())
            .map_err(io::Error::other)?;
        let only_primary =
            WebPkiServerVerifier::builder_with_provider(roots.into(), tls::provider().into());
        let mut config =
            Arc::unwrap_or_clone(self.credentials.verifier().await.client_config(Vec::new()));
        config
            .dangerous()
            .set_certificate_verifier(only_primary.build().map_err(io::Error::other)?);

        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        // One packet has both. If the handshake arrived without the greeting, the primary would take it for a client's bytes.
        rustix::net::send(&stream, HELLO, SendFlags::MORE | SendFlags::NOSIGNAL)?;
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await?;
        let mut link = Link::Tls(Box::new(stream.into()));
        link.send(&Key::new(&primary.key).sign(&[], header)?)
            .await?;
        link.read_u8().await?;
        Ok(link)
    }

    /// The primary's part, for a connection that begins with [`HELLO`]. Returns the header.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<(Link, Vec<u8>)> {
        let handshake = async {
            let mut stream = BufReader::with_capacity(READ_BYTES, stream);
            stream.read_exact(&mut [0; HELLO.len()]).await?;
            let verifier = self.credentials.verifier().await;
            let mut config = Arc::unwrap_or_clone(verifier.server_config(Protocol::Grpc));
            config.cert_resolver = self.shown.clone();
            let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;

            let chain = stream
                .get_ref()
                .1
                .peer_certificates()
                .unwrap_or_default()
                .to_vec();
            let mut peer = Peer {
                chain,
                ..Peer::default()
            };
            verifier.identify(&mut peer).map_err(io::Error::other)?;
            if !peer.role().is_some_and(|role| self.may_host(role)) {
                return Err(io::Error::other(format!(
                    "its certificate is not one for {}",
                    self.worker
                )));
            }
            let mut link = Link::Tls(Box::new(stream.into()));
            let header = Key::new(&self.offered.key)
                .read_signed(&[], &mut link)
                .await?;
            Ok((link, header))
        };
        time::timeout(HANDSHAKE_WITHIN, handshake).await?
    }

    fn may_host(&self, role: &Role) -> bool {
        match role {
            Role::Node | Role::Admin => true,
            Role::Writer(job, worker) => {
                *job == self.worker.job
                    && worker.as_ref().is_none_or(|it| *it == self.worker.worker)
            }
            Role::Backup | Role::Viewer => false,
        }
    }
}
