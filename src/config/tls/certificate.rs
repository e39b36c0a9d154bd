//! The node's certificate and key, reloaded without a restart when their files change.
//!
//! A new certificate replaces the old one only if it passes the checks that peers will make. The
//! authority's file is read only at startup.

use super::{TlsFiles, verify};
use crate::common::plural::plural;
use rustls::{
    RootCertStore, SignatureScheme,
    client::ResolvesClientCert,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use simpledynamo_actors::settings::address::Host;
use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use x509_parser::{parse_x509_certificate, time::ASN1Time};

/// Minimum time between checks for changed files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A certificate that expires within this time causes a warning.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * DAY);
/// For a short-lived certificate, the warning starts only in the last `1 / LIFETIME_DIVISOR` of its
/// validity.
const LIFETIME_DIVISOR: u32 = 3;
const DAY: u64 = 24 * 60 * 60;
const WARN_EVERY: Duration = Duration::from_secs(DAY);

pub(super) fn provider() -> Arc<CryptoProvider> {
    let provider = aws_lc_rs::default_provider();
    // The first use seeds the generator, with about 0.1 s of processor time, which must not count
    // toward a connection's timeout. The handshake reports an error of the generator.
    let _ = provider.secure_random.fill(&mut [0]);
    Arc::new(provider)
}

pub(super) fn trusted(authority: &Path) -> Result<RootCertStore, String> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(authority)? {
        let added = store.add(certificate);
        added.map_err(|error| format!("{}: {error}", authority.display()))?;
    }
    Ok(store)
}

#[derive(Debug)]
pub(super) struct Certificate {
    files: TlsFiles,
    roots: Arc<RootCertStore>,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    validity: Validity,
    warned: Option<Instant>,
    changed: [Option<SystemTime>; 2],
    checked: Instant,
    /// Why the files on disk were rejected.
    refused: Option<String>,
    /// Modification times of the rejected files.
    tried: [Option<SystemTime>; 2],
}

impl Certificate {
    pub(super) fn load(files: &TlsFiles) -> Result<Certificate, String> {
        let (changed, (key, validity)) = (changed(files), read(files)?);
        let key = Arc::new(key);
        let loaded = Loaded {
            key,
            validity,
            warned: None,
            changed,
            checked: Instant::now(),
            refused: None,
            tried: changed,
        };
        let loaded = Mutex::new(loaded);
        Ok(Certificate {
            files: files.clone(),
            roots: Arc::new(trusted(&files.authority)?),
            loaded,
        })
    }

    /// Checks the current certificate, except host names. `both_ends` also requires client usage.
    pub(super) fn check(&self, both_ends: bool) -> Result<(), String> {
        self.check_chain(&self.current(), both_ends)
    }

    fn check_chain(&self, key: &CertifiedKey, both_ends: bool) -> Result<(), String> {
        verify::check_chain(&key.cert, &self.roots, provider(), both_ends)
            .map_err(|why| format!("{}: {why}", self.files.certificate.display()))
    }

    /// Reads the files, and checks that they can replace `old`.
    ///
    /// A configured host is required only if `old` covers it, because a node behind NAT is reached
    /// under other names. Likewise, client usage is required only if `old` permits it, because a
    /// single node does not need it.
    fn read_renewed(&self, old: &CertifiedKey) -> Result<(CertifiedKey, Validity), String> {
        let (new, validity) = read(&self.files)?;
        self.check_chain(&new, verify::has_client_usage(&old.cert))?;
        let is_lost =
            |host: &&Host| verify::names(&old.cert, **host) && !verify::names(&new.cert, **host);
        match self.files.hosts.iter().find(is_lost) {
            Some(host) => Err(format!("{} does not name {host}", self.files.certificate.display())),
            None => Ok((new, validity)),
        }
    }

    /// Switches to the changed files if valid. Rejected files are retried on each call: certificate
    /// and key may be replaced one at a time, or the certificate may become valid later.
    fn reload(&self, loaded: &mut Loaded, changed: [Option<SystemTime>; 2]) {
        match self.read_renewed(&loaded.key) {
            Ok((key, validity)) => {
                log::info!("a new certificate is in use: {}", self.files.certificate.display());
                (loaded.key, loaded.validity, loaded.changed) = (Arc::new(key), validity, changed);
                (loaded.warned, loaded.refused) = (None, None);
            }
            Err(why) => {
                let warning = format!("keeping the current certificate: {why}");
                if loaded.refused.is_none() || loaded.tried != changed {
                    log::warn!("{warning}");
                }
                (loaded.refused, loaded.tried) = (Some(warning), changed);
            }
        }
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.refresh().key.clone()
    }

    /// The expiry time, and a warning if it is near or a renewal was rejected.
    pub(super) fn expiry(&self) -> (SystemTime, Option<String>) {
        let loaded = self.refresh();
        let expires = loaded.validity.warning(SystemTime::now(), &self.files.certificate);
        let warnings = expires.into_iter().chain(loaded.refused.clone());
        (loaded.validity.end, warnings.reduce(|first, second| format!("{first}; {second}")))
    }

    /// Returns the current state, after reloading the files if they have changed.
    fn refresh(&self) -> MutexGuard<'_, Loaded> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.checked.elapsed() >= CHECK_INTERVAL {
            loaded.checked = Instant::now();
            let changed = changed(&self.files);
            if changed != loaded.changed {
                self.reload(&mut loaded, changed);
            } else {
                loaded.refused = None;
            }
            let warning = loaded.validity.warning(SystemTime::now(), &self.files.certificate);
            if let Some(warning) = warning
                && loaded.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY)
            {
                log::warn!("{warning}");
                loaded.warned = Some(Instant::now());
            }
        }
        loaded
    }
}

/// Checks the files as a node would, for `check-config`. `nodes` lists the hosts of each node.
/// Returns warnings, or an error if the certificate is unusable.
pub fn check_files(files: &TlsFiles, nodes: &[Vec<Host>]) -> Result<Vec<String>, String> {
    let name = files.certificate.display();
    // An unreadable certificate or key is only a warning, because a host that only runs the
    // command-line tools needs neither.
    for file in [&files.certificate, &files.key] {
        if let Err(error) = fs::File::open(file) {
            return Ok(vec![format!("{name} was not checked: {}: {error}", file.display())]);
        }
    }
    let own = Certificate::load(files)?;
    own.check(nodes.len() > 1 || files.client_certificates)?;
    let chain = &own.current().cert;
    let fits = |hosts: &Vec<Host>| hosts.iter().all(|host| verify::names(chain, *host));
    let unnamed = (!nodes.iter().any(fits))
        .then(|| format!("{name} does not name all addresses of any node in this file"));
    Ok(unnamed.into_iter().chain(own.expiry().1).collect())
}

#[derive(Clone, Copy, Debug)]
struct Validity {
    start: SystemTime,
    end: SystemTime,
}

impl Validity {
    fn of(certificate: &CertificateDer<'_>) -> Option<Validity> {
        let (_, read) = parse_x509_certificate(certificate).ok()?;
        let time = |at: ASN1Time| {
            let seconds = u64::try_from(at.timestamp()).unwrap_or(0);
            UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
        };
        let validity = read.validity();
        Some(Validity { start: time(validity.not_before)?, end: time(validity.not_after)? })
    }

    fn warning(self, now: SystemTime, file: &Path) -> Option<String> {
        let (file, advice) = (file.display(), "replace it and its key, no restart is needed");
        let Ok(left) = self.end.duration_since(now) else {
            return Some(format!("the certificate {file} has expired: {advice}"));
        };
        let lifetime = self.end.duration_since(self.start).unwrap_or_default();
        let days = plural(left.as_secs() / DAY, "day");
        let is_soon = left < EXPIRY_WARNING.min(lifetime / LIFETIME_DIVISOR);
        is_soon.then(|| format!("the certificate {file} expires in {days}: {advice}"))
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for Certificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn changed(files: &TlsFiles) -> [Option<SystemTime>; 2] {
    [&files.certificate, &files.key]
        .map(|file| fs::metadata(file).and_then(|metadata| metadata.modified()).ok())
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let wrong = |why: String| {
        format!("{}: {why}: name a readable file with certificates in PEM format", file.display())
    };
    let read = CertificateDer::pem_file_iter(file).map_err(|error| wrong(error.to_string()))?;
    let read = read.collect::<Result<Vec<_>, _>>().map_err(|error| wrong(error.to_string()))?;
    if read.is_empty() { Err(wrong("it contains no certificate".to_owned())) } else { Ok(read) }
}

/// Reads a certificate chain and its private key.
pub(super) fn read_pair(certificate: &Path, key: &Path) -> Result<CertifiedKey, String> {
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| {
        format!("{}: {error}: name a readable file with a key in PEM format", key.display())
    })?;
    CertifiedKey::from_der(certificates(certificate)?, private, &provider()).map_err(|error| {
        format!("{} does not match {}: {error}", certificate.display(), key.display())
    })
}

fn read(files: &TlsFiles) -> Result<(CertifiedKey, Validity), String> {
    let key = read_pair(&files.certificate, &files.key)?;
    let validity = key.cert.first().and_then(Validity::of).ok_or_else(|| {
        format!("{}: its first certificate cannot be read", files.certificate.display())
    })?;
    Ok((key, validity))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer,
        ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
        IsCa, KeyPair, date_time_ymd,
    };

    type Edit = fn(&mut CertificateParams);

    fn authority() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn issue(files: &TlsFiles, by: &CertifiedIssuer<'_, KeyPair>, name: &str, edit: Edit) {
        let (mut params, key) =
            (CertificateParams::new([name.to_owned()]).unwrap(), KeyPair::generate().unwrap());
        edit(&mut params);
        fs::write(&files.certificate, params.signed_by(&key, by).unwrap().pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
    }

    #[test]
    fn a_renewal_that_peers_would_refuse_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let [certificate, key, trusted] = ["c", "k", "a"].map(|name| dir.path().join(name));
        let named = Host::read("db-1").unwrap();
        let files = TlsFiles {
            certificate,
            key,
            authority: trusted,
            client_certificates: false,
            plain: false,
            hosts: vec![named, Host::read("10.0.0.1").unwrap()],
        };
        let (ours, theirs) = (authority(), authority());
        fs::write(&files.authority, ours.pem()).unwrap();
        issue(&files, &ours, "db-1", |_| {});
        let own = Certificate::load(&files).unwrap();
        let first = own.current();
        let reload = || own.reload(&mut own.loaded.lock().unwrap(), [None; 2]);
        let faults: [(_, _, Edit); 6] = [
            (&ours, "db-1", |it| it.not_after = date_time_ymd(2001, 1, 1)),
            (&ours, "db-1", |it| it.not_before = date_time_ymd(3001, 1, 1)),
            (&ours, "db-1", |it| it.extended_key_usages = vec![ServerAuth]),
            (&ours, "db-1", |it| it.extended_key_usages = vec![ClientAuth]),
            (&ours, "db-2", |_| {}),
            (&theirs, "db-1", |_| {}),
        ];
        for (at, (by, name, edit)) in faults.into_iter().enumerate() {
            issue(&files, by, name, edit);
            reload();
            assert!(Arc::ptr_eq(&own.current(), &first), "fault {at}");
            assert!(own.expiry().1.unwrap().contains("keeping the current certificate"));
            assert_ne!(
                check_files(&files, &[vec![named], vec![named]]),
                Ok(Vec::new()),
                "fault {at}"
            );
        }
        issue(&files, &ours, "db-1", |_| {});
        reload();
        assert!(!Arc::ptr_eq(&own.current(), &first));
        assert_eq!(own.expiry().1, None);

        // A single node may use and renew a server-only certificate.
        issue(&files, &ours, "db-1", |it| it.extended_key_usages = vec![ServerAuth]);
        let single = Certificate::load(&files).unwrap();
        assert!(single.read_renewed(&single.current()).is_ok());
        assert_eq!(check_files(&files, &[vec![named]]), Ok(Vec::new()));
    }

    #[test]
    fn certificate_that_expires_soon_gets_a_warning() {
        let days = |days: u64| UNIX_EPOCH + Duration::from_secs(days * DAY);
        let warning = |from, to, now| {
            let validity = Validity { start: days(from), end: days(to) };
            validity.warning(days(now), Path::new("node.pem"))
        };
        assert_eq!(warning(0, 365, 334), None);
        let soon = "the certificate node.pem expires in 29 days: replace it and its key, no restart is needed";
        assert_eq!(warning(0, 365, 336).as_deref(), Some(soon));
        assert!(warning(0, 365, 366).unwrap().contains("has expired"));
        // A certificate that is valid for a week gets a warning only near its end.
        assert_eq!(warning(0, 6, 3), None);
        assert!(warning(0, 6, 5).is_some());
    }
}
