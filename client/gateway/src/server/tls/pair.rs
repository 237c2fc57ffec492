//! Loads a certificate and its key from files that another program may renew.
//!
//! Invariants: the pair in use is replaced only by a key and a certificate that belong together.
//! Replacing it closes no connection. The two files change one after the other, so a problem is
//! reported only if two checks in a row find it, and then only once. Errors never quote the content
//! of a file. This module has no clock and no task: [`super::TlsTerminator::follow`] does the
//! polling.

use std::{
    fs::File,
    hash::{DefaultHasher, Hash, Hasher},
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use quorate_client::certs::{
    CertificateInfo, SERVER_NAME, UnixTime, describe,
    files::{LEAF_CERT, LEAF_KEY},
};
use rustls::{
    crypto::aws_lc_rs,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};

use crate::error::TlsError;

/// The largest file that is read. A chain with its key takes a few KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

fn unusable(file: &Path, why: impl ToString) -> TlsError {
    TlsError::Unusable { file: file.to_owned(), why: why.to_string() }
}

/// The files of the certificate and the key. They may be the same file.
#[derive(Clone, Debug)]
struct KeyPairPaths {
    cert: PathBuf,
    key: PathBuf,
}

/// The contents of the certificate file and the key file.
type KeyPairPem = [Vec<u8>; 2];

impl KeyPairPaths {
    fn new(cert: &Path, key: Option<&Path>) -> Self {
        let (cert, beside) = if cert.is_dir() {
            (cert.join(LEAF_CERT), cert.join(LEAF_KEY))
        } else {
            (cert.to_owned(), cert.to_owned())
        };
        Self { cert, key: key.map_or(beside, Path::to_owned) }
    }

    fn read(&self) -> Result<KeyPairPem, TlsError> {
        Ok([read(&self.cert)?, read(&self.key)?])
    }

    /// The certificate with its key, if they belong together.
    fn certified_key(&self, texts: &KeyPairPem) -> Result<Arc<CertifiedKey>, TlsError> {
        let [cert, key] = texts;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert).collect();
        let chain = chain.map_err(|error| unusable(&self.cert, describe_pem_error(&error)))?;
        let Some(leaf) = chain.first() else {
            return Err(unusable(&self.cert, "the file contains no PEM certificate"));
        };
        if info(leaf).is_some_and(|info| info.kind == "client") {
            let why = "HTTPS clients reject this certificate, because it was issued for a client of the cluster; 'quorate certs node' makes \
                       one for a host";
            return Err(unusable(&self.cert, why));
        }

        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                unusable(
                    &self.key,
                    "the file contains no unencrypted PEM private key; --tls-key (tls_key) names the file of the key",
                )
            }
            error => unusable(&self.key, describe_pem_error(&error)),
        })?;

        let key = aws_lc_rs::sign::any_supported_type(&key)
            .map_err(|error| unusable(&self.key, error))?;
        let certified = CertifiedKey::new(chain, key);
        match keys_match(&certified) {
            Some(true) => Ok(Arc::new(certified)),
            Some(false) => {
                let cert = self.cert.display();
                Err(unusable(
                    &self.key,
                    format!("the private key does not match the first certificate in {cert}"),
                ))
            }
            None => Err(unusable(&self.cert, "its first certificate is not valid X.509")),
        }
    }
}

/// Whether the first certificate has the public half of the key, or `None` if it is malformed.
fn keys_match(certified: &CertifiedKey) -> Option<bool> {
    if certified.keys_match().is_ok() {
        return Some(true);
    }

    // rustls parses only the certificates that it would accept from a peer. Senders accept others
    // too, such as those of version 1, which `openssl x509 -req` makes.
    let (_, leaf) = x509_parser::parse_x509_certificate(certified.cert.first()?).ok()?;
    Some(certified.key.public_key().is_some_and(|key| key.as_ref() == leaf.public_key().raw))
}

fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read =
        File::open(file).and_then(|opened| opened.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    read.map_err(|source| TlsError::Unreadable { file: file.to_owned(), source })?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(unusable(file, "the file is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Describes a PEM error without quoting the file.
const fn describe_pem_error(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a PEM section has no end line",
        pem::Error::IllegalSectionStart { .. } => "a PEM section has a malformed BEGIN line",
        pem::Error::Base64Decode(_) => "a PEM section is not base64",
        _ => "it is not PEM",
    }
}

fn info(leaf: &CertificateDer<'_>) -> Option<CertificateInfo> {
    describe(leaf, UnixTime::now()).ok()
}

/// A hash of the files' contents, or of the error from reading them, which is used to detect
/// changes.
fn fingerprint(found: &Result<KeyPairPem, TlsError>) -> u64 {
    let mut hasher = DefaultHasher::new();
    match found {
        Ok(texts) => texts.hash(&mut hasher),
        Err(error) => error.to_string().hash(&mut hasher),
    }
    hasher.finish()
}

/// The certificate and key files, and the pair that was last loaded from them.
#[derive(Debug)]
pub(crate) struct ReloadableKeyPair {
    files: KeyPairPaths,
    current: Arc<CertifiedKey>,
    loaded_fingerprint: u64,
    /// The fingerprint of the files if they were unusable at the last check, and whether that was
    /// reported.
    unusable: Option<(u64, bool)>,
}

impl ReloadableKeyPair {
    /// Reads the files for the first time: one for each, one for both, or a directory made by
    /// `quorate certs`.
    pub(crate) fn open(cert: &Path, key: Option<&Path>) -> Result<Self, TlsError> {
        let files = KeyPairPaths::new(cert, key);
        let found = files.read();
        let loaded_fingerprint = fingerprint(&found);
        let current = files.certified_key(&found?)?;
        Ok(Self { files, current, loaded_fingerprint, unusable: None })
    }

    /// The certificate and key that were last loaded.
    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.current)
    }

    /// The file of the certificate.
    pub(super) fn file(&self) -> &Path {
        &self.files.cert
    }

    /// Reads the files again, and returns the new pair if they have changed. It compares contents
    /// instead of modification times, because some tools renew by changing symbolic links. It
    /// blocks for two small reads.
    pub(super) fn changed(&mut self) -> Result<Option<Arc<CertifiedKey>>, TlsError> {
        let found = self.files.read();
        let fingerprint = fingerprint(&found);
        if fingerprint == self.loaded_fingerprint {
            self.unusable = None;
            return Ok(None);
        }

        match found.and_then(|texts| self.files.certified_key(&texts)) {
            Ok(new) => {
                self.loaded_fingerprint = fingerprint;
                self.unusable = None;
                self.current = Arc::clone(&new);
                Ok(Some(new))
            }
            // These unusable contents have been reported already.
            Err(_) if self.unusable == Some((fingerprint, true)) => Ok(None),
            Err(error) => {
                let is_reported = self.in_doubt();
                self.unusable = Some((fingerprint, is_reported));
                if is_reported { Err(error) } else { Ok(None) }
            }
        }
    }

    /// Whether the files were unusable at the last check, but not at the one before. A renewal may
    /// be in progress, so the next check should come soon.
    pub(super) const fn in_doubt(&self) -> bool {
        matches!(self.unusable, Some((_, false)))
    }

    /// Whether the files had the pair in use at the last check.
    pub(super) const fn is_current(&self) -> bool {
        self.unusable.is_none()
    }

    /// The validity period of the certificate, if it can be read.
    pub(super) fn validity(&self) -> Option<(SystemTime, SystemTime)> {
        let info = info(self.current.cert.first()?)?;
        let time = |text: &str| humantime::parse_rfc3339(text).ok();
        time(&info.not_before).zip(time(&info.not_after))
    }

    /// Whether the certificate names no host, like a node's certificate that was made without
    /// `--san`.
    pub(super) fn is_nameless(&self) -> bool {
        let info = self.current.cert.first().and_then(info);
        info.is_some_and(|info| info.sans.iter().all(|name| name == SERVER_NAME))
    }
}
