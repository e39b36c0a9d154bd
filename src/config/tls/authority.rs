//! The certificate authority of `dynamo init --tls`. It signs one certificate for all node
//! addresses.
//!
//! Its key stays in the directory, for signing more certificates later. Nodes do not need it.

use super::{
    certificate::check_files,
    files::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY, TlsFiles},
};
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
    let issue = || {
        let authority_key = KeyPair::generate()?;
        let authority = authority_params().self_signed(&authority_key)?;
        let (certificate, key) = issue(hosts, &authority_key)?;
        Ok::<_, rcgen::Error>([
            (AUTHORITY, authority.pem()),
            (AUTHORITY_KEY, authority_key.serialize_pem()),
            (CERTIFICATE, certificate),
            (KEY, key),
        ])
    };
    write(dir, &issue().map_err(io::Error::other)?)
}

/// Signs one more node certificate with the key beside the file `authority`. The new private
/// directory `dir` gets the files that a node needs.
pub fn sign(authority: &Path, dir: &Path, hosts: &[Host]) -> Result<(), String> {
    let key_file = authority.with_file_name(AUTHORITY_KEY);
    let read = |file: &Path| {
        fs::read_to_string(file).map_err(|error| {
            format!(
                "cannot read {}: {error}; run this command where `dynamo init --tls` ran, or ask \
                 your own authority for a certificate",
                file.display()
            )
        })
    };
    let (authority_text, key_text) = (read(authority)?, read(&key_file)?);
    let invalid = |error| format!("cannot sign with {}: {error}", key_file.display());
    let authority_key = KeyPair::from_pem(&key_text).map_err(invalid)?;
    let local = ["127.0.0.1", "::1"].into_iter().filter_map(Host::read);
    let hosts: Vec<_> =
        local.filter(|it| !hosts.contains(it)).chain(hosts.iter().copied()).collect();
    let (certificate, key) = issue(&hosts, &authority_key).map_err(invalid)?;
    write(dir, &[(AUTHORITY, authority_text), (CERTIFICATE, certificate), (KEY, key)])
        .map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let files = TlsFiles {
        certificate: dir.join(CERTIFICATE),
        key: dir.join(KEY),
        authority: dir.join(AUTHORITY),
        client_certificates: false,
        plain: false,
        hosts: Vec::new(),
    };
    check_files(&files, &[hosts]).map(drop).map_err(|why| {
        // The directory was created above, and its certificate is useless.
        let _ = fs::remove_dir_all(dir);
        format!("{} is not an authority of `dynamo init --tls`: {why}", authority.display())
    })
}

fn write(dir: &Path, files: &[(&str, String)]) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)?;
    for (name, text) in files {
        fs::write(dir.join(name), text)?;
    }
    permissions::make_private(dir)
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "SimpleDynamo ring");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Generates a node's certificate and key, as PEM.
fn issue(hosts: &[Host], authority_key: &KeyPair) -> Result<(String, String), rcgen::Error> {
    let names = hosts.iter().map(Host::to_string).chain(["localhost".to_owned()]);
    let mut node = CertificateParams::new(names.collect::<Vec<_>>())?;
    node.distinguished_name.push(DnType::CommonName, "SimpleDynamo node");
    node.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Required by OpenSSL's strict mode, which Python uses since 3.13.
    node.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let signed = node.signed_by(&key, &Issuer::from_params(&authority_params(), authority_key))?;
    Ok((signed.pem(), key.serialize_pem()))
}
