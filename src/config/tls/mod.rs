//! TLS for the client, peer and HTTP ports, configured by `[tls]`.
//!
//! | module | contents |
//! |---|---|
//! | `authority` | the certificates that `dynamo init --tls` creates |
//! | `certificate` | the node's certificate and key, reloaded when their files change |
//! | `files` | the settings and file names |
//! | `session` | nonblocking TLS for the client port |
//! | `stream` | a stream that is plain or encrypted |
//! | `peers` | the encrypted network between nodes |
//! | `verify` | checks of the node's own certificate; logging of failed handshakes |
//! | `without_tls` | the replacement for this module in a build without the Cargo feature `tls` |
//!
//! Nodes use mutual TLS, with certificates signed by the authority. Clients, including HTTP
//! clients, must present a certificate only if `client_certificates` is set.

pub mod authority;
mod certificate;
pub mod files;
mod peers;
mod session;
mod stream;
mod verify;

pub use certificate::check_files;
pub use files::TlsFiles;
pub use peers::peer_network;
pub use session::TlsSession;
pub use stream::MaybeTlsStream;

use certificate::{Certificate, provider, read_pair, trusted};
use rustls::{
    ClientConfig, ServerConfig, pki_types::ServerName, server::WebPkiClientVerifier,
    sign::SingleCertAndKey,
};
use simpledynamo_actors::settings::address::{Address, Host};
use std::{fmt, io, path::Path, ptr, sync::Arc, time::SystemTime};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use verify::log_failed_handshake;

/// The first byte of a TLS handshake. No other protocol on these ports starts with it.
pub const FIRST_BYTE: u8 = 0x16;

/// Where Linux distributions keep the certificate authorities of the system.
const SYSTEM_AUTHORITIES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The client side of TLS connections.
pub struct Dialer {
    connector: TlsConnector,
    /// Whether to fall back to plain TCP for nodes that do not use TLS yet.
    plain: bool,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

impl PartialEq for Dialer {
    fn eq(&self, other: &Dialer) -> bool {
        ptr::eq(self, other)
    }
}

impl Eq for Dialer {}

impl Dialer {
    /// Loads the authority. The dialer presents the node certificate if this user can read its key.
    pub fn load(files: &TlsFiles) -> Result<Dialer, String> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(trusted(&files.authority)?);
        let config = match Certificate::load(files) {
            Ok(own) => builder.with_client_cert_resolver(Arc::new(own)),
            Err(_) => builder.with_no_client_auth(),
        };
        Ok(Dialer { connector: Arc::new(config).into(), plain: files.plain })
    }

    /// A dialer for servers outside the cluster. Without `authority` it trusts the system's
    /// authorities. `identity` is a client certificate and its key.
    pub fn for_other_servers(
        authority: Option<&Path>,
        identity: Option<(&Path, &Path)>,
    ) -> Result<Dialer, String> {
        let of_system = || SYSTEM_AUTHORITIES.iter().map(Path::new).find(|file| file.exists());
        let authority = authority.or_else(of_system);
        let authority = authority
            .ok_or("this system has no certificate authorities: name one with --cacert")?;
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(trusted(authority)?);
        let config = match identity {
            Some((certificate, key)) => {
                let own = SingleCertAndKey::from(read_pair(certificate, key)?);
                builder.with_client_cert_resolver(Arc::new(own))
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Dialer { connector: Arc::new(config).into(), plain: false })
    }

    /// Starts TLS with a server whose certificate must cover `host`.
    async fn encrypt(&self, stream: TcpStream, host: Host) -> io::Result<MaybeTlsStream> {
        self.encrypt_for(stream, &host.to_string()).await
    }

    /// Starts TLS with a server whose certificate must have this name or IP address.
    pub async fn encrypt_for(&self, stream: TcpStream, name: &str) -> io::Result<MaybeTlsStream> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let stream = self.connector.connect(name, stream).await?;
        Ok(MaybeTlsStream::encrypted(stream.into()))
    }
}

/// Connects to a node's address, with TLS if there is a dialer.
pub async fn connect(dialer: Option<&Dialer>, address: Address) -> io::Result<MaybeTlsStream> {
    connect_as(dialer, address, address.host).await
}

/// Connects to `address`, where the certificate must cover `host`.
pub async fn connect_as(
    dialer: Option<&Dialer>,
    address: Address,
    host: Host,
) -> io::Result<MaybeTlsStream> {
    let sockets = address.look_up().await?;
    let stream = TcpStream::connect(&*sockets).await?;
    let Some(dialer) = dialer else { return Ok(MaybeTlsStream::Plain(stream)) };
    match dialer.encrypt(stream, host).await {
        Err(_) if dialer.plain => Ok(MaybeTlsStream::Plain(TcpStream::connect(&*sockets).await?)),
        other => other,
    }
}

/// The server side of TLS for one port.
#[derive(Clone)]
pub struct TlsPort {
    pub config: Arc<ServerConfig>,
    own: Arc<Certificate>,
    /// Whether plain connections are also accepted.
    pub plain: bool,
}

impl fmt::Debug for TlsPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsPort").field("plain", &self.plain).finish_non_exhaustive()
    }
}

impl TlsPort {
    /// The certificate's expiry time, and a warning if it is near or a renewal was rejected.
    #[must_use]
    pub fn expiry(&self) -> (SystemTime, Option<String>) {
        self.own.expiry()
    }

    /// Wraps an accepted connection. The handshake runs on first use.
    #[must_use]
    pub fn accept(&self, stream: TcpStream) -> MaybeTlsStream {
        let acceptor = TlsAcceptor::from(self.config.clone());
        if self.plain {
            MaybeTlsStream::either(stream, acceptor)
        } else {
            MaybeTlsStream::accepted(stream, &acceptor)
        }
    }
}

pub struct TlsPorts {
    pub clients: TlsPort,
    pub peers: TlsPort,
    pub http: TlsPort,
}

impl TlsPorts {
    pub fn load(files: &TlsFiles) -> Result<TlsPorts, String> {
        let own = Arc::new(Certificate::load(files)?);
        if let Err(why) = own.check(true) {
            log::warn!("other nodes will refuse the certificate {why}");
        }
        let trusted = Arc::new(trusted(&files.authority)?);
        let acceptor = |wants_certificate: bool| {
            let builder = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .map_err(|error| error.to_string())?;
            let builder = if wants_certificate {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider());
                builder
                    .with_client_cert_verifier(verifier.build().map_err(|error| error.to_string())?)
            } else {
                builder.with_no_client_auth()
            };
            let config = Arc::new(builder.with_cert_resolver(own.clone()));
            Ok::<_, String>(TlsPort { config, own: own.clone(), plain: files.plain })
        };
        Ok(TlsPorts {
            clients: acceptor(files.client_certificates)?,
            peers: acceptor(true)?,
            http: acceptor(files.client_certificates)?,
        })
    }
}
