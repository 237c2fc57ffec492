//! Reads the certificates that a process starts with, and reports problems before any peer
//! connects.
//!
//! Invariant: if credentials load, every peer with the same CA accepts them at that time. Otherwise
//! the error names the file and says what to do. The size of a file is checked before it is read.
//! The `quorate` command calls this module when it starts, and the module `authority` calls it to
//! open a CA.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustls::{CertificateError, InconsistentKeys};
use rustls_pki_types::pem::{self, PemObject, SectionKind};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use crate::advised::Advised;
use crate::credentials::Credentials;
use crate::files::{CA_CERT, CA_KEY, LEAF_CERT, LEAF_KEY};
use crate::identity::{Identity, IdentityError, Kind, cluster_of, parse_der};
use crate::revocation::Revocations;
use crate::validity::{Moment, Standing, Validity};

/// The largest certificate or key file, in bytes. One certificate takes about 800.
pub const MAX_FILE: u64 = 1024 * 1024;
/// The most certificates in one file.
pub const MAX_CERTIFICATES: usize = 16;

const NO_DIRECTORY: &str = "check the path, because there is no such directory";

impl Credentials {
    /// Reads and checks `dir/{ca.crt,tls.crt,tls.key}`, and `dir/ca.crl` if it is there.
    ///
    /// # Errors
    /// The first problem that is found. A file may be missing, not a regular file, too large or
    /// damaged. The key may belong to another certificate. The certificate may be expired or
    /// revoked, come from another CA or cluster, name no identity, or lack a key usage that its
    /// identity needs.
    pub fn load(dir: &Path, now: UnixTime) -> Result<Self, LoadError> {
        let files = [CA_CERT, LEAF_CERT, LEAF_KEY].map(|name| dir.join(name));
        let missing = || leaf_hint(dir, &files);
        let [ca, cert, key] = &files;
        let (roots, _) = read_certificates(ca, &missing)?;
        let (chain, _) = read_certificates(cert, &missing)?;
        let key_der = read_key(key, &missing)?;

        let leaf = chain.first().ok_or_else(|| damaged(cert, "it is empty"))?;
        let parsed = parse_der(leaf).map_err(|e| damaged(cert, &e.to_string()))?;
        let identity = Identity::from_certificate(leaf)
            .map_err(|source| LoadError::Identity { file: cert.clone(), source })?;
        let remake = || remake_hint(dir, &identity);
        let validity = Validity::of(&parsed);
        in_time(cert, validity, now, &remake)?;
        let (trusted, ca_end) = trusted_roots(ca, &roots, &identity, now)?;

        let not_after = validity.not_after.min(ca_end);
        let credentials = Self::new(identity.clone(), not_after, chain, key_der, &trusted)
            .map_err(|e| match e {
                rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    LoadError::KeyMismatch { key: key.clone(), cert: cert.clone(), hint: remake() }
                }
                rustls::Error::InvalidCertificate(e) => damaged(cert, &e.to_string()),
                e => damaged(key, &e.to_string()),
            })?;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let credentials = credentials.revoking(&Revocations::load(dir, &trusted, &provider)?);
        credentials.verify_own(now).map_err(|e| match e {
            rustls::Error::InvalidCertificate(CertificateError::Revoked) => {
                LoadError::Revoked { file: cert.clone(), hint: remake() }
            }
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => LoadError::OtherAuthority { cert: cert.clone(), ca: ca.clone() },
            source => LoadError::NotAccepted { file: cert.clone(), source, hint: remake() },
        })?;
        Ok(credentials)
    }
}

/// The root certificates that are valid at `now`, and the time at which the last of them expires.
fn trusted_roots(
    file: &Path,
    roots: &[CertificateDer<'static>],
    identity: &Identity,
    now: UnixTime,
) -> Result<(Vec<CertificateDer<'static>>, Moment), LoadError> {
    let mut trusted = Vec::with_capacity(roots.len());
    let mut end = None;
    let mut out_of_time = Ok(());

    for root in roots {
        let parsed = parse_der(root).map_err(|e| damaged(file, &e.to_string()))?;
        let cluster = ca_cluster(file, &parsed)?;
        if let Some(cluster) = cluster.filter(|c| *c != identity.cluster) {
            return Err(LoadError::OtherCluster {
                file: file.to_owned(),
                cluster,
                identity: identity.clone(),
            });
        }

        let validity = Validity::of(&parsed);
        let hint =
            || "make a new CA with 'quorate certs ca', and all certificates again".to_owned();
        // After the CA was replaced, the file may hold an expired old root beside the new one. TLS
        // itself never checks the dates of a root, so an expired root is left out here.
        match in_time(file, validity, now, &hint) {
            Ok(()) => {
                trusted.push(root.clone());
                end = end.max(Some(validity.not_after));
            }
            Err(e) => out_of_time = Err(e),
        }
    }

    match end {
        Some(end) => Ok((trusted, end)),
        None => Err(out_of_time.err().unwrap_or_else(|| damaged(file, "it is empty"))),
    }
}

/// The files of a CA, checked against each other.
#[cfg(feature = "authority")]
pub(crate) struct CaFiles {
    pub(crate) cluster: String,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) validity: Validity,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) roots: Vec<CertificateDer<'static>>,
    pub(crate) pem: String,
}

/// Reads and checks `dir/{ca.crt,ca.key}`. If `ca.crt` holds several certificates, the one that
/// matches the private key in `ca.key` is used as the CA's certificate.
#[cfg(feature = "authority")]
pub(crate) fn authority(dir: &Path) -> Result<CaFiles, LoadError> {
    let [cert_file, key_file] = [CA_CERT, CA_KEY].map(|name| dir.join(name));
    let missing = || match (cert_file.exists(), key_file.exists()) {
        (false, false) => format!("run 'quorate certs ca {}'", option("--dir", dir.display())),
        (true, _) => "run this command on the machine that has the CA's key".to_owned(),
        (false, true) => "restore it: any node's ca.crt is a copy".to_owned(),
    };
    let (roots, pem) = read_certificates(&cert_file, &missing)?;
    let key = read_key(&key_file, &missing)?;

    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let mut own = None;
    for root in &roots {
        let pair = (vec![root.clone()], key.clone_key());
        match rustls::sign::CertifiedKey::from_der(pair.0, pair.1, &provider) {
            Ok(_) => own = Some(root),
            Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {}
            Err(rustls::Error::InvalidCertificate(e)) => {
                return Err(damaged(&cert_file, &e.to_string()));
            }
            Err(e) => return Err(damaged(&key_file, &e.to_string())),
        }
    }
    let Some(certificate) = own.cloned() else {
        return Err(LoadError::KeyMismatch {
            key: key_file,
            cert: cert_file,
            hint: "restore the two files that were made together".to_owned(),
        });
    };

    let parsed = parse_der(&certificate).map_err(|e| damaged(&cert_file, &e.to_string()))?;
    let Some(cluster) = ca_cluster(&cert_file, &parsed)? else {
        return Err(LoadError::Identity { file: cert_file, source: IdentityError::UriCount(0) });
    };
    let validity = Validity::of(&parsed);
    drop(parsed);
    Ok(CaFiles { cluster, validity, certificate, key, roots, pem })
}

fn ca_cluster(
    file: &Path,
    ca: &x509_parser::certificate::X509Certificate<'_>,
) -> Result<Option<String>, LoadError> {
    if !ca.is_ca() {
        return Err(LoadError::NotAnAuthority { file: file.to_owned() });
    }
    cluster_of(ca).map_err(|source| LoadError::Identity { file: file.to_owned(), source })
}

fn in_time(
    file: &Path,
    validity: Validity,
    now: UnixTime,
    hint: &dyn Fn() -> String,
) -> Result<(), LoadError> {
    match validity.at(now) {
        Standing::Valid => Ok(()),
        Standing::Expired => Err(LoadError::Expired {
            file: file.to_owned(),
            not_after: validity.not_after,
            hint: hint(),
        }),
        Standing::NotYetValid => Err(LoadError::NotYetValid {
            file: file.to_owned(),
            not_before: validity.not_before,
            now: now.into(),
        }),
    }
}

/// Reads a regular file of at most `MAX_FILE` bytes. Other kinds of files, such as pipes, are
/// refused, because reading them could block or never end.
pub(crate) fn read(file: &Path, missing: &dyn Fn() -> String) -> Result<Vec<u8>, LoadError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => LoadError::Missing { file: file.to_owned(), hint: missing() },
        _ => LoadError::Unreadable { file: file.to_owned(), source },
    };
    if !fs::metadata(file).map_err(failed)?.is_file() {
        return Err(damaged(file, "it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(file).and_then(|f| f.take(MAX_FILE + 1).read_to_end(&mut bytes)).map_err(failed)?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(damaged(file, "it is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Reads a PEM file, and returns its certificates and its text. The file must hold at least one
/// certificate, and no other kind of section. The text of a `ca.crt` is copied to every node and
/// client, so a private key in it would leak.
pub(crate) fn read_certificates(
    file: &Path,
    missing: &dyn Fn() -> String,
) -> Result<(Vec<CertificateDer<'static>>, String), LoadError> {
    let text =
        String::from_utf8(read(file, missing)?).map_err(|_| damaged(file, "it is not PEM text"))?;
    let mut certificates = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes()) {
        match section {
            Ok((SectionKind::Certificate, der)) => certificates.push(der.into()),
            Ok(_) => return Err(damaged(file, "it contains something other than certificates")),
            Err(e) => return Err(damaged(file, &pem_fault(&e))),
        }
        if certificates.len() > MAX_CERTIFICATES {
            return Err(damaged(file, "it contains more than 16 certificates"));
        }
    }
    if certificates.is_empty() {
        return Err(damaged(file, "it contains no PEM certificate"));
    }
    Ok((certificates, text))
}

fn read_key(
    file: &Path,
    missing: &dyn Fn() -> String,
) -> Result<PrivateKeyDer<'static>, LoadError> {
    PrivateKeyDer::from_pem_slice(&read(file, missing)?).map_err(|e| match e {
        pem::Error::NoItemsFound => damaged(file, "it contains no PEM private key"),
        e => damaged(file, &pem_fault(&e)),
    })
}

/// Describes a PEM error without quoting the file, which may hold a private key.
pub(crate) fn pem_fault(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a PEM section has no end line",
        pem::Error::IllegalSectionStart { .. } => "a PEM section begins with a broken line",
        pem::Error::Base64Decode(_) => "a PEM section is not base64",
        _ => "it is not PEM",
    }
    .to_owned()
}

pub(crate) fn damaged(file: &Path, why: &str) -> LoadError {
    LoadError::Damaged { file: file.to_owned(), why: why.to_owned() }
}

/// The options of `quorate certs` that create the directory `dir`. For example, `pki/n1` gives
/// `--dir pki --name n1`.
fn dir_and_name(dir: &Path) -> String {
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    match dir.file_name() {
        Some(name) => {
            format!("{} {}", option("--dir", parent.display()), option("--name", name.display()))
        }
        None => "--dir DIR --name NAME".to_owned(),
    }
}

/// An option of a suggested command, in the form that a shell passes on unchanged.
fn option(flag: &str, value: impl ToString) -> String {
    let value = value.to_string();
    let is_plain = |c: char| c.is_alphanumeric() || "._-/@+:,".contains(c);
    if value.chars().all(is_plain) && !value.starts_with('-') {
        format!("{flag} {value}")
    } else {
        format!("{flag}='{}'", value.replace('\'', r"'\''"))
    }
}

fn leaf_hint(dir: &Path, files: &[PathBuf; 3]) -> String {
    if !dir.exists() {
        return format!("{NO_DIRECTORY}; 'quorate certs --help' shows how to make one");
    }
    hint_for_other_files(dir).unwrap_or_else(|| {
        let force = if files.iter().any(|file| file.exists()) { " --force" } else { "" };
        format!("run 'quorate certs node {}{force}' (or 'certs client')", dir_and_name(dir))
    })
}

/// The remedy for a missing file, if the other files in `dir` show that no new certificate is
/// needed.
fn hint_for_other_files(dir: &Path) -> Option<String> {
    let has = |name: &str| dir.join(name).exists();
    let name = dir.file_name().unwrap_or_default().display();
    let dir = dir.display();

    if has(CA_KEY) {
        return Some(format!(
            "{dir} is the CA's own directory: use the directory of a node or client, {dir}/NAME"
        ));
    }
    if has(LEAF_KEY) && has("tls.csr") {
        return Some(format!(
            "sign {dir}/tls.csr with 'quorate certs sign', and copy {name}/tls.crt and {name}/ca.crt from the CA's directory into {dir}"
        ));
    }
    (has(LEAF_CERT) && !has(CA_CERT))
        .then(|| "copy ca.crt from the CA's directory, or from any node".to_owned())
}

fn remake_hint(dir: &Path, identity: &Identity) -> String {
    let place = dir_and_name(dir);
    let name = identity.name();
    // The CA names each directory after the holder of the certificate. A directory with another
    // name is a copy, so the command cannot make the certificate again in place.
    if !dir.ends_with(name) {
        return format!(
            "get a new one from the CA, with 'quorate invite' or 'quorate certs renew --dir DIR {}'",
            option("--name", name)
        );
    }
    match &identity.kind {
        Kind::Node { .. } => format!("run 'quorate certs node {place} --force'"),
        Kind::Client { roles, .. } => {
            let roles: String = roles.iter().map(|role| format!(" --role {role}")).collect();
            format!("run 'quorate certs client {place}{roles} --force'")
        }
    }
}

/// Why certificates cannot be used. Each message is one line, with its remedy after `help:`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.message())]
pub enum LoadError {
    /// A file is not there.
    Missing {
        /// The path of the file.
        file: PathBuf,
        /// Advice on how to create the file.
        hint: String,
    },
    /// A file cannot be read.
    Unreadable {
        /// The path of the file.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A file does not have the expected content.
    Damaged {
        /// The path of the file.
        file: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// Key and certificate were not made together.
    KeyMismatch {
        /// The key.
        key: PathBuf,
        /// The certificate.
        cert: PathBuf,
        /// Advice on how to fix the problem.
        hint: String,
    },
    /// The certificate was signed by a different CA.
    OtherAuthority {
        /// The certificate.
        cert: PathBuf,
        /// The CA.
        ca: PathBuf,
    },
    /// The CA and the certificate belong to different clusters.
    OtherCluster {
        /// The CA's file.
        file: PathBuf,
        /// The CA's cluster.
        cluster: String,
        /// Who the certificate is for.
        identity: Identity,
    },
    /// The CA's file holds a certificate that is not allowed to sign other certificates.
    NotAnAuthority {
        /// The path of the file.
        file: PathBuf,
    },
    /// The certificate has expired.
    Expired {
        /// The path of the file.
        file: PathBuf,
        /// The end of the certificate's validity.
        not_after: Moment,
        /// How to renew it.
        hint: String,
    },
    /// The certificate was revoked.
    Revoked {
        /// The path of the file.
        file: PathBuf,
        /// Advice on how to get a new certificate.
        hint: String,
    },
    /// The file of an invitation was replaced by one that cannot be used.
    Invitation {
        /// The path of the file.
        file: PathBuf,
        /// What is wrong.
        source: Box<crate::InvitationError>,
    },
    /// The certificate in use was replaced by that of another holder.
    OtherHolder {
        /// The path of the file.
        file: PathBuf,
        /// The identity in the certificate that the process uses.
        was: Box<Identity>,
        /// The identity in the new certificate.
        is: Box<Identity>,
    },
    /// The invitation in use was replaced by a new one, which trusts none of the CAs of the old
    /// one.
    OtherInviter {
        /// The path of the file.
        file: PathBuf,
    },
    /// The certificate is not valid yet, which more likely means a wrong clock than a wrong
    /// certificate.
    NotYetValid {
        /// The path of the file.
        file: PathBuf,
        /// The start of the certificate's validity.
        not_before: Moment,
        /// The time of the check.
        now: Moment,
    },
    /// The certificate does not name a valid identity.
    Identity {
        /// The path of the file.
        file: PathBuf,
        /// What is wrong.
        source: IdentityError,
    },
    /// Peers would refuse the certificate for a reason that no other variant covers, such as a
    /// missing key usage.
    NotAccepted {
        /// The path of the file.
        file: PathBuf,
        /// The error that peers would report.
        source: rustls::Error,
        /// Advice on how to fix the problem.
        hint: String,
    },
}

impl Advised for LoadError {
    fn facts(&self) -> String {
        match self {
            Self::Missing { file, .. } => format!("missing {}", file.display()),
            Self::Unreadable { file, source } => {
                format!("cannot read {}: {source}", file.display())
            }
            Self::Damaged { file, why } => format!("{} cannot be used: {why}", file.display()),
            Self::KeyMismatch { key, cert, .. } => {
                format!("{} is not the key of {}", key.display(), cert.display())
            }
            Self::OtherAuthority { cert, ca } => {
                format!("{} was not signed by the CA in {}", cert.display(), ca.display())
            }
            Self::OtherCluster { file, cluster, identity } => format!(
                "{} is the CA of cluster '{cluster}', but the certificate beside it is {identity}",
                file.display()
            ),
            Self::NotAnAuthority { file } => format!("{} is not a CA certificate", file.display()),
            Self::Expired { file, not_after, .. } => {
                format!("{} expired on {not_after}", file.display())
            }
            Self::Revoked { file, .. } => format!("{} was revoked", file.display()),
            Self::Invitation { file, source } => format!("{}: {}", file.display(), source.facts()),
            Self::OtherHolder { file, was, is } => {
                format!("{} is for {is}, but this process is {was}", file.display())
            }
            Self::OtherInviter { file } => format!(
                "{} is from another CA than the invitation in use, and may be for another cluster",
                file.display()
            ),
            Self::NotYetValid { file, not_before, now } => format!(
                "{} is valid only from {not_before}, but this machine's clock says {now}",
                file.display()
            ),
            Self::Identity { file, source } => format!("{}: {source}", file.display()),
            Self::NotAccepted { file, source, .. } => {
                format!("peers would not accept {}: {source}", file.display())
            }
        }
    }

    fn remedy(&self) -> Option<String> {
        let remedy = match self {
            Self::Unreadable { .. } => return None,
            Self::Invitation { source, .. } => return source.remedy(),
            Self::Missing { hint, .. }
            | Self::KeyMismatch { hint, .. }
            | Self::Revoked { hint, .. }
            | Self::NotAccepted { hint, .. } => hint.as_str(),
            Self::Expired { hint, .. } => &format!("check this machine's clock, or {hint}"),
            Self::Damaged { .. } => "restore it or make it again with 'quorate certs'",
            Self::OtherAuthority { .. } | Self::OtherCluster { .. } => {
                "take both from the same 'quorate certs' directory"
            }
            Self::NotAnAuthority { .. } => "copy ca.crt from the CA's directory",
            Self::OtherHolder { .. } => "restart it to use the new identity",
            Self::OtherInviter { .. } => "restart this process to use it",
            Self::NotYetValid { .. } => "set this machine's clock",
            Self::Identity { .. } => "make it with 'quorate certs'",
        };
        Some(remedy.to_owned())
    }
}

impl LoadError {
    /// Replaces the advice to make the certificate of a node by that for a client.
    #[doc(hidden)]
    #[must_use]
    pub fn for_client(mut self) -> Self {
        if let Self::Missing { file, hint } = &mut self
            && let Some(dir) = file.parent()
            && hint_for_other_files(dir).is_none()
        {
            *hint = if dir.exists() {
                "give the directory that 'quorate certs client' makes".to_owned()
            } else {
                format!("{NO_DIRECTORY}; 'quorate certs client --help' shows how to make one")
            };
        }
        self
    }
}

#[cfg(test)]
#[cfg(feature = "authority")]
mod tests;
