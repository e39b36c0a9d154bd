//! TLS: what the nodes show and whom they trust, from the files that `[tls]` names.
//!
//! | module | part |
//! |---|---|
//! | `authority` | the certificates that `dynamo init --tls` makes |
//! | `certificate` | a certificate and its key, read again when their files change |
//! | `link` | a connection that may be encrypted |
//! | `peers` | the encrypted network between nodes |
//! | `verify` | checks of the node's own certificate; why a handshake failed |
//!
//! Nodes show each other their certificates, and both must be of the authority. A client always sees the node's; it must
//! show one of its own where `client_certificates` says so, at the http port as well.

pub mod authority;
mod certificate;
mod link;
mod peers;
mod verify;

pub(crate) use certificate::check_files;
pub use link::MaybeTlsStream;
pub use peers::EncryptedNet;
pub(crate) use verify::log_failed_handshake;

use certificate::{Certificate, provider, read_pair, trusted};
use rustls::{
    ClientConfig, ServerConfig, pki_types::ServerName, server::WebPkiClientVerifier,
    sign::SingleCertAndKey,
};
use simpledynamo_actors::settings::address::{Address, Host};
use std::{
    fmt, io,
    path::{Path, PathBuf},
    ptr,
    sync::Arc,
    time::SystemTime,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The first byte of a TLS connection: no other protocol that is spoken here begins with it.
pub const FIRST_BYTE: u8 = 0x16;

/// Where Linux distributions keep the certificate authorities of the system.
const SYSTEM_AUTHORITIES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// `[tls]`: with it, all connections are encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// What the nodes show.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Whose certificates they trust.
    pub authority: PathBuf,
    /// Clients must show a certificate, too.
    pub client_certificates: bool,
    /// Connections that are not encrypted are taken and made, too, while a ring changes over.
    pub plain: bool,
    /// The hosts of the node that this process runs. A renewed certificate must keep their names.
    pub hosts: Vec<Host>,
}

/// How this process connects to nodes that encrypt.
pub struct Dialer {
    connector: TlsConnector,
    /// Nodes that do not encrypt yet are spoken to as they are.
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
    /// Reads the authority. A certificate of its own is shown where this user may read the key.
    ///
    /// # Errors
    /// What is wrong with a file, and the mend.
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

    /// A dialer for servers outside the cluster. Without an `authority` it trusts those of the
    /// system. `identity`: a client certificate and its key.
    pub(crate) fn for_other_servers(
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

    /// Goes on encrypted, with whoever proves to be this machine.
    async fn encrypt(&self, stream: TcpStream, host: Host) -> io::Result<MaybeTlsStream> {
        self.encrypt_for(stream, &host.to_string()).await
    }

    /// Starts TLS with a server whose certificate must have this name or IP address.
    pub(crate) async fn encrypt_for(
        &self,
        stream: TcpStream,
        name: &str,
    ) -> io::Result<MaybeTlsStream> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let stream = self.connector.connect(name, stream).await?;
        Ok(MaybeTlsStream::encrypted(stream.into()))
    }
}

/// Connects to one of a node's addresses: encrypted with a dialer, plain without one.
///
/// # Errors
/// The network's, or the certificate is not to be trusted.
pub async fn connect(dialer: Option<&Dialer>, address: Address) -> io::Result<MaybeTlsStream> {
    let sockets = address.look_up().await?;
    let stream = TcpStream::connect(&*sockets).await?;
    let Some(dialer) = dialer else { return Ok(MaybeTlsStream::Plain(stream)) };
    match dialer.encrypt(stream, address.host).await {
        Err(_) if dialer.plain => Ok(MaybeTlsStream::Plain(TcpStream::connect(&*sockets).await?)),
        other => other,
    }
}

/// How a port takes connections that are encrypted.
#[derive(Clone)]
pub struct TlsPort {
    /// What the node shows, and whom it wants to see.
    pub config: Arc<ServerConfig>,
    own: Arc<Certificate>,
    /// Whether others are taken, too.
    pub plain: bool,
}

impl fmt::Debug for TlsPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsPort").field("plain", &self.plain).finish_non_exhaustive()
    }
}

impl TlsPort {
    /// When the node's certificate expires, and what is to be said of that, in words: nothing while there is time enough.
    #[must_use]
    pub fn expiry(&self) -> (SystemTime, Option<String>) {
        self.own.expiry()
    }

    /// The connection, which is encrypted from its first byte on.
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

/// How the ports of one node take connections.
pub struct TlsPorts {
    /// Of Redis clients.
    pub clients: TlsPort,
    /// Of the other nodes.
    pub peers: TlsPort,
    /// Of the page.
    pub http: TlsPort,
}

impl TlsPorts {
    /// Reads all files.
    ///
    /// # Errors
    /// What is wrong with one, and the mend.
    pub fn load(files: &TlsFiles) -> Result<TlsPorts, String> {
        let own = Arc::new(Certificate::load(files)?);
        if let Err(why) = own.check(true) {
            log::warn!("other nodes will refuse {why}");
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
