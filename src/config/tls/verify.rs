//! Checks of a node's own certificate, as its peers and clients will make them, and the log line
//! for a failed handshake.

use rustls::{
    CertificateError, Error, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{ParsedCertificate, WebPkiClientVerifier},
};
use simpledynamo_actors::{common::log_limit::LogLimiter, settings::address::Host};
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

/// The number of failed handshakes that are logged in a burst before the rate limit applies.
const LOG_BURST: u32 = 5;

/// Checks that a chain is valid now, is signed by the authority, and permits server usage. With
/// `both_ends` it must also permit client usage.
pub(super) fn check_chain(
    chain: &[CertificateDer<'_>],
    roots: &Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    both_ends: bool,
) -> Result<(), String> {
    let (own, rest) = chain.split_first().ok_or("there is no certificate")?;
    let (now, algorithms) = (UnixTime::now(), provider.signature_verification_algorithms.all);
    let as_client = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider).build();
    let as_client = as_client.map_err(|error| error.to_string())?;
    ParsedCertificate::try_from(own)
        .and_then(|own| {
            verify_server_cert_signed_by_trust_anchor(&own, roots, rest, now, algorithms)
        })
        .and_then(|()| {
            if both_ends { as_client.verify_client_cert(own, rest, now).map(drop) } else { Ok(()) }
        })
        .map_err(|error| explain(&error))
}

/// Whether the first certificate of a chain permits its use by a client.
pub(super) fn has_client_usage(chain: &[CertificateDer<'_>]) -> bool {
    let own = chain.first().and_then(|own| x509_parser::parse_x509_certificate(own).ok());
    own.is_none_or(|(_, own)| {
        own.extended_key_usage().ok().flatten().is_none_or(|usage| usage.value.client_auth)
    })
}

/// Whether the first certificate of a chain is valid for this host.
pub(super) fn names(chain: &[CertificateDer<'_>], host: Host) -> bool {
    let own = chain.first().and_then(|own| ParsedCertificate::try_from(own).ok());
    let name = ServerName::try_from(host.to_string()).ok();
    own.zip(name).is_some_and(|(own, name)| verify_server_name(&own, &name).is_ok())
}

fn explain(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the certificate is not signed by the authority in cluster.toml".to_owned()
        }
        // rustls has no variant for this parser error.
        _ if error.to_string().contains("UnsupportedCertVersion") => {
            "the certificate is X.509 version 1: issue it with an extension, which makes it \
             version 3"
                .to_owned()
        }
        Error::InvalidCertificate(why) => why.to_string(),
        _ => error.to_string(),
    }
}

/// Logs why the handshake of an accepted connection failed. A connection that merely ended, such
/// as a port check, is not logged.
pub(crate) fn log_failed_handshake(peer: Option<SocketAddr>, error: &io::Error) {
    static LIMITER: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(LOG_BURST));
    let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return;
    };
    let peer = peer.map_or_else(|| "a peer".to_owned(), |peer| peer.to_string());
    LIMITER.warn(|| format!("the TLS handshake with {peer} failed: {}", explain(error)));
}
