//! The certificate authority of `dynamo init --tls`. It signs one certificate for all node
//! addresses.
//!
//! Its key stays in the directory, for signing more certificates later. Nodes do not need it.

use super::files::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY};
use crate::common::permissions;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use simpledynamo_actors::settings::address::Host;
use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
};

/// Creates the authority and the node certificate in a new private directory. Fails if the
/// directory exists.
pub fn create(dir: &Path, hosts: &[Host]) -> io::Result<()> {
    let (authority, authority_key, certificate, key) = issue(hosts).map_err(io::Error::other)?;
    DirBuilder::new().mode(0o700).create(dir)?;
    let files = [
        (AUTHORITY, authority),
        (AUTHORITY_KEY, authority_key),
        (CERTIFICATE, certificate),
        (KEY, key),
    ];
    for (name, text) in files {
        fs::write(dir.join(name), text)?;
    }
    permissions::make_private(dir)
}

/// Generates the authority's certificate and key, then the node's certificate and key, as PEM.
fn issue(hosts: &[Host]) -> Result<(String, String, String, String), rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "SimpleDynamo ring");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let authority_key = KeyPair::generate()?;
    let authority = params.self_signed(&authority_key)?;
    let names = hosts.iter().map(Host::to_string).chain(["localhost".to_owned()]);
    let mut node = CertificateParams::new(names.collect::<Vec<_>>())?;
    node.distinguished_name.push(DnType::CommonName, "SimpleDynamo node");
    node.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Required by OpenSSL's strict mode, which Python uses since 3.13.
    node.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let signed = node.signed_by(&key, &Issuer::from_params(&params, &authority_key))?;
    let (authority_key, key) = (authority_key.serialize_pem(), key.serialize_pem());
    Ok((authority.pem(), authority_key, signed.pem(), key))
}
