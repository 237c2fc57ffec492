//! Invitations (join tokens): one line of text with a certificate, its key, and the addresses of
//! its cluster.
//!
//! Invariants: errors and `Debug` output never contain any part of an invitation. A line that was
//! corrupted in transit fails its checksum and is refused. `SPEC.md`, section 2, describes the
//! format.

use std::{
    fmt, fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::{
    CertificateError::{ExpiredContext, NotValidYetContext},
    Error::InvalidCertificate,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject};

use crate::{
    Credentials, Identity,
    advised::Advised,
    identity::parse_der,
    load::MAX_FILE,
    validity::{Moment, Validity},
};

/// The environment variable that may hold an invitation.
pub const VARIABLE: &str = "QUORATE_INVITE";
/// The environment variable that may name the file of an invitation.
pub const FILE_VARIABLE: &str = "QUORATE_INVITE_FILE";

const PREFIX: &str = "quorate-invite-1.";
const CHECKSUM_BYTES: usize = 8;
/// The most lines of an invitation that other text follows. It bounds the work for a file that has
/// none.
const MAX_LINES: usize = 256;

/// Everything that a node or a client needs to reach a cluster. It is a secret, because it has the
/// private key.
#[derive(Clone)]
pub struct Invitation {
    /// The addresses of nodes, as `HOST:PORT`.
    pub seeds: Vec<String>,
    /// For a node, the address at which the others will dial it.
    pub advertise: Option<String>,
    // These are the texts of `ca.crt`, `tls.crt` and `tls.key`.
    pub(crate) ca: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
    /// The file that it was read from, if that can be read again.
    pub(crate) file: Option<PathBuf>,
}

impl Invitation {
    /// Reads the output of `quorate invite`. Line breaks, spaces, the encodings of Windows, and
    /// other lines before and after it do no harm.
    ///
    /// # Errors
    /// If the text is no invitation, or not all of one.
    pub fn parse(text: &[u8]) -> Result<Self, InvitationError> {
        let mut visible = String::new();
        let mut ends = Vec::new();
        for line in text.split(|byte| *byte == b'\n') {
            visible.extend(line.iter().copied().filter(u8::is_ascii_graphic).map(char::from));
            ends.push(visible.len());
        }
        ends.dedup();
        let start = visible.find(PREFIX).ok_or(InvitationError::Foreign)? + PREFIX.len();
        // The invitation may be wrapped, so only the checksum says with which line it ends.
        let ends = ends.into_iter().filter(|end| *end > start).take(MAX_LINES);
        let mut texts = ends.chain([visible.len()]).filter_map(|end| visible.get(start..end));
        let decode = |encoded: &str| {
            let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
            let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            digest(&SHA256, body).as_ref().starts_with(checksum).then_some(())?;
            postcard::from_bytes(body).ok()
        };
        // Of two invitations, either may be meant.
        let found = texts.find_map(decode).filter(|_| visible.matches(PREFIX).count() == 1);
        let (seeds, advertise, ca, certificate, key) = found.ok_or(InvitationError::Damaged)?;
        Ok(Self { seeds, advertise, ca, certificate, key, file: None })
    }

    /// Reads an invitation from a file, which may be a pipe.
    ///
    /// # Errors
    /// If the file cannot be read, or as [`Self::parse`].
    pub fn read(file: &Path) -> Result<Self, InvitationError> {
        if file.to_string_lossy().contains(PREFIX) {
            return Err(InvitationError::InPlaceOfFile);
        }
        let mut text = Vec::new();
        let read =
            fs::File::open(file).and_then(|opened| opened.take(MAX_FILE).read_to_end(&mut text));
        read.map_err(|source| InvitationError::Unreadable { file: file.to_owned(), source })?;
        let file = std::path::absolute(file).ok().filter(|file| file.is_file());
        Ok(Self { file, ..Self::parse(&text)? })
    }

    /// The file that this invitation was read from, unless that was a pipe. A client watches it for
    /// a replacement.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// The invitation in `QUORATE_INVITE`, or else in the file that `QUORATE_INVITE_FILE` names.
    /// `None` if neither is set.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn from_env() -> Result<Option<Self>, InvitationError> {
        let get = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let given = get(VARIABLE).map(|text| Self::parse(text.as_encoded_bytes()));
        given.or_else(|| Some(Self::read(get(FILE_VARIABLE)?.as_ref()))).transpose()
    }

    /// The invitation as one line. Whoever reads it can act under its name.
    #[must_use]
    pub fn reveal(&self) -> String {
        let Self { seeds, advertise, ca, certificate, key, file: _ } = self;
        // Encoding strings into a vector cannot fail.
        let mut bytes =
            postcard::to_vec(&(seeds, advertise, ca, certificate, key)).unwrap_or_default();
        bytes.extend(digest(&SHA256, &bytes).as_ref().iter().take(CHECKSUM_BYTES));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// The credentials of the invited node or client.
    ///
    /// # Errors
    /// If peers would refuse them at this time.
    pub fn credentials(&self, now: UnixTime) -> Result<Credentials, InvitationError> {
        let chain = certificates(&self.certificate);
        let parts = || {
            let leaf = chain.first()?;
            let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).ok()?;
            Some((
                Identity::from_certificate(leaf).ok()?,
                Validity::of(&parse_der(leaf).ok()?),
                key,
            ))
        };
        let (identity, validity, key) = parts().ok_or(InvitationError::Damaged)?;
        let credentials =
            Credentials::new(identity, validity.not_after, chain, key, &certificates(&self.ca))?;
        credentials.verify_own(now)?;
        Ok(credentials)
    }
}

pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect()
}

/// The text of an error, with dates where rustls prints seconds.
fn with_dates(error: &rustls::Error) -> String {
    let (what, limit, now) = match error {
        InvalidCertificate(NotValidYetContext { time, not_before }) => {
            ("is valid from", not_before, time)
        }
        InvalidCertificate(ExpiredContext { time, not_after }) => {
            ("has expired at", not_after, time)
        }
        other => return other.to_string(),
    };
    format!("it {what} {}, and the time here is {}", Moment::from(*limit), Moment::from(*now))
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

/// Why an invitation cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.message())]
pub enum InvitationError {
    /// Its file cannot be read.
    Unreadable {
        /// The path of the file.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// An invitation was given as the name of a file.
    InPlaceOfFile,
    /// The text is something else.
    Foreign,
    /// The text was cut or changed.
    Damaged,
    /// Peers would refuse its certificate.
    NotAccepted(#[from] rustls::Error),
}

impl Advised for InvitationError {
    fn facts(&self) -> String {
        match self {
            Self::Unreadable { file, source } => {
                format!("cannot read the invitation {}: {source}", file.display())
            }
            Self::InPlaceOfFile => {
                "an invitation is a secret, and other users can read a command line".to_owned()
            }
            Self::Foreign => "this is not an invitation".to_owned(),
            Self::Damaged => "the invitation was truncated or modified".to_owned(),
            Self::NotAccepted(error) => {
                format!("the invitation cannot be used ({})", with_dates(error))
            }
        }
    }

    fn remedy(&self) -> Option<String> {
        let remedy = match self {
            Self::Unreadable { .. } => return None,
            Self::InPlaceOfFile => "save it in a file, and give the name of that file",
            Self::Foreign => &format!(
                "save the output of 'quorate invite', which is one line that begins with '{PREFIX}'"
            ),
            Self::Damaged => "copy all of it again",
            Self::NotAccepted(_) => {
                "check this machine's clock, or make another with 'quorate invite'"
            }
        };
        Some(remedy.to_owned())
    }
}
