//! The `[tls]` settings, and the names of the files that `dynamo init --tls` creates.

use simpledynamo_actors::settings::address::Host;
use std::path::PathBuf;

pub const AUTHORITY: &str = "authority.pem";
pub const CERTIFICATE: &str = "node.pem";
pub const KEY: &str = "node.key";
pub const AUTHORITY_KEY: &str = "authority.key";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The trusted certificate authority.
    pub authority: PathBuf,
    /// Whether clients must present a certificate.
    pub client_certificates: bool,
    /// Whether plain connections are also accepted and made, while a cluster migrates to TLS.
    pub plain: bool,
    /// The hosts of this process's node. A renewed certificate must still cover them.
    pub hosts: Vec<Host>,
}
