//! Lets a client start while this machine's clock is earlier than the start of its certificates' validity, as on a
//! device without a real-time clock.
//!
//! Invariant: this relaxes only the check of the client's own files. TLS handshakes still check certificates against
//! the clock.

use std::{error::Error, path::Path, time::Duration};

use quorate_certs::{Folder, InvitationError, LoadError, UnixTime};
use rustls::CertificateError::NotValidYetContext;
use tokio::{task::spawn_blocking, time::sleep};

use crate::core::Core;

/// The interval at which the clock is checked.
const POLL: Duration = Duration::from_secs(1);

/// An error that may say that a certificate is not valid yet.
pub(super) trait Early: Error {
    /// The time from which the certificate is valid, if this error says that it is not valid yet.
    fn start(&self) -> Option<UnixTime>;
}

impl Early for LoadError {
    fn start(&self) -> Option<UnixTime> {
        let Self::NotYetValid { not_before, .. } = self else { return None };
        Some(UnixTime::since_unix_epoch(Duration::from_secs(not_before.0.try_into().ok()?)))
    }
}

impl Early for InvitationError {
    fn start(&self) -> Option<UnixTime> {
        match self {
            Self::NotAccepted(rustls::Error::InvalidCertificate(NotValidYetContext {
                not_before,
                ..
            })) => Some(*not_before),
            _ => None,
        }
    }
}

/// Loads credentials as of `now`. If they are not valid yet and `may_wait` is set, loads them as of the start of their
/// validity instead, and returns that time too.
pub(super) fn load<T, E: Early>(
    now: UnixTime,
    may_wait: bool,
    load: impl Fn(UnixTime) -> Result<T, E>,
) -> Result<(T, Option<UnixTime>), E> {
    let mut start = None;
    // Loop, because the certificate and its authority may become valid at different times.
    loop {
        let time = start.unwrap_or(now);
        let error = match load(time) {
            Ok(loaded) => return Ok((loaded, start)),
            Err(error) => error,
        };
        let Some(later) = error.start().filter(|later| may_wait && *later > time) else {
            return Err(error);
        };
        if start.replace(later).is_none() {
            tracing::warn!("the client connects once the clock is right: {error}");
        }
    }
}

/// Waits until the clock has reached `start`, and then reads the certificate directory again. The directory may have
/// another CA certificate that has become valid in the meantime.
pub(super) async fn reopen(core: &Core, directory: &Path, start: UnixTime) -> Option<Folder> {
    while core.env.unix_time() < start {
        sleep(POLL).await;
    }
    let directory = directory.to_owned();
    let now = core.env.unix_time();
    let time = Some(core.env.certificate_time());
    let folder = spawn_blocking(move || Folder::open(&directory, now, time)).await.ok()?.ok()?;
    let dialer = core.pool.dialer();
    // Ignore files that are unusable or belong to another identity. The regular reload reports them.
    (*folder.credentials().identity() == dialer.identity()).then_some(())?;
    dialer.set_credentials(folder.credentials().clone()).ok()?;
    Some(folder)
}
