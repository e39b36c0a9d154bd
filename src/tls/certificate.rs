//! A certificate with its key. The files are read again when they have changed, so a new certificate needs no restart.
//!
//! Caveat: the authority's file is read at the start only.

use super::TlsFiles;
use rustls::{
    RootCertStore, SignatureScheme,
    client::ResolvesClientCert,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use x509_parser::{parse_x509_certificate, time::ASN1Time};

/// How often it is looked whether the files have changed, at most.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// A certificate that expires within this is worth a warning …
const SOON: Duration = Duration::from_secs(30 * DAY);
/// … unless it is made for a short time: then so long as this part of it is left, it is renewed in time.
const PART: u32 = 3;
const DAY: u64 = 24 * 60 * 60;
/// How often the log warns.
const WARN_EVERY: Duration = Duration::from_secs(DAY);

/// What encrypts.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Whose certificates are trusted.
pub(super) fn trusted(authority: &Path) -> Result<RootCertStore, String> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(authority)? {
        let added = store.add(certificate);
        added.map_err(|error| format!("{}: {error}", authority.display()))?;
    }
    Ok(store)
}

/// The node's own certificate.
#[derive(Debug)]
pub(super) struct Certificate {
    files: TlsFiles,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    lasts: Validity,
    warned: Option<Instant>,
    changed: [Option<SystemTime>; 2],
    looked: Instant,
}

impl Certificate {
    pub(super) fn load(files: &TlsFiles) -> Result<Certificate, String> {
        let (changed, (key, lasts)) = (changed(files), read(files)?);
        let key = Arc::new(key);
        let loaded = Loaded { key, lasts, warned: None, changed, looked: Instant::now() };
        let loaded = Mutex::new(loaded);
        Ok(Certificate { files: files.clone(), loaded })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.look().key.clone()
    }

    /// When it expires, and what is to be said of that, in words.
    pub(super) fn expiry(&self) -> (SystemTime, Option<String>) {
        let lasts = self.look().lasts;
        (lasts.end, lasts.warning(SystemTime::now(), &self.files.certificate))
    }

    /// What is in the files.
    fn look(&self) -> MutexGuard<'_, Loaded> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.looked.elapsed() >= LOOK_EVERY {
            loaded.looked = Instant::now();
            let changed = changed(&self.files);
            if changed != loaded.changed {
                match read(&self.files) {
                    Ok((key, lasts)) => {
                        log::info!(
                            "a new certificate is in use: {}",
                            self.files.certificate.display()
                        );
                        (loaded.key, loaded.lasts, loaded.warned) = (Arc::new(key), lasts, None);
                        loaded.changed = changed;
                    }
                    // One of the two files may be replaced a moment after the other.
                    Err(why) => log::warn!("the certificate in use stays: {why}"),
                }
            }
            let warning = loaded.lasts.warning(SystemTime::now(), &self.files.certificate);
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

/// From when to when a certificate is valid.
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

    /// None while there is time enough.
    fn warning(self, now: SystemTime, file: &Path) -> Option<String> {
        let (file, mend) = (file.display(), "replace it and its key, no restart is needed");
        let Ok(left) = self.end.duration_since(now) else {
            return Some(format!("the certificate {file} has expired: {mend}"));
        };
        let whole = self.end.duration_since(self.start).unwrap_or_default();
        let days = left.as_secs() / DAY;
        let is_soon = left < SOON.min(whole / PART);
        is_soon.then(|| format!("the certificate {file} expires in {days} days: {mend}"))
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
        .map(|file| fs::metadata(file).and_then(|known| known.modified()).ok())
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let wrong = |why: String| {
        format!("{}: {why}: name a readable file with certificates in PEM form", file.display())
    };
    let read = CertificateDer::pem_file_iter(file).map_err(|error| wrong(error.to_string()))?;
    let read = read.collect::<Result<Vec<_>, _>>().map_err(|error| wrong(error.to_string()))?;
    if read.is_empty() { Err(wrong("there is no certificate in it".to_owned())) } else { Ok(read) }
}

/// A certificate chain with its private key.
pub(super) fn read_pair(certificate: &Path, key: &Path) -> Result<CertifiedKey, String> {
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| {
        format!("{}: {error}: name a readable file with a key in PEM form", key.display())
    })?;
    CertifiedKey::from_der(certificates(certificate)?, private, &provider()).map_err(|error| {
        format!("{} does not go with {}: {error}", certificate.display(), key.display())
    })
}

fn read(files: &TlsFiles) -> Result<(CertifiedKey, Validity), String> {
    let key = read_pair(&files.certificate, &files.key)?;
    let lasts = key.cert.first().and_then(Validity::of).ok_or_else(|| {
        format!("{}: its first certificate cannot be read", files.certificate.display())
    })?;
    Ok((key, lasts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_expires_soon_is_told() {
        let days = |days: u64| UNIX_EPOCH + Duration::from_secs(days * DAY);
        let told = |from, to, now| {
            let lasts = Validity { start: days(from), end: days(to) };
            lasts.warning(days(now), Path::new("node.pem"))
        };
        assert_eq!(told(0, 365, 334), None);
        let soon = "the certificate node.pem expires in 29 days: replace it and its key, no restart is needed";
        assert_eq!(told(0, 365, 336).as_deref(), Some(soon));
        assert!(told(0, 365, 366).unwrap().contains("has expired"));
        // One of a week is renewed every few days.
        assert_eq!(told(0, 6, 3), None);
        assert!(told(0, 6, 5).is_some());
    }
}
