//! Lets a lazy client start while this machine's clock lies outside the validity of its
//! certificates. The clock may be wrong, as on a device without a real-time clock, or the
//! certificate may have expired. Either way, the application must be able to spool its points until
//! the cause is fixed.
//!
//! Invariant: this relaxes only the check of the client's own files. TLS handshakes still check
//! certificates against the clock.

use std::{cmp::Ordering, error::Error, path::Path, time::Duration};

use quorate_certs::{Folder, InvitationError, LoadError, UnixTime, validity::Moment};
use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
use tokio::{task::spawn_blocking, time::sleep};

use crate::core::ClientCore;

/// The interval at which the clock is checked.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An error that may say that a certificate has expired, or is not valid yet.
pub(super) trait OutOfDate: Error {
    /// The nearest time at which the certificate is valid, if this error is about its dates.
    fn valid_at(&self) -> Option<UnixTime>;
}

impl OutOfDate for LoadError {
    fn valid_at(&self) -> Option<UnixTime> {
        match self {
            Self::NotYetValid { not_before: Moment(seconds), .. }
            | Self::Expired { not_after: Moment(seconds), .. } => {
                let seconds = u64::try_from(*seconds).ok()?;
                Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
            }
            // TLS checks the dates of intermediate certificates.
            Self::NotAccepted { source, .. } => source.valid_at(),
            _ => None,
        }
    }
}

impl OutOfDate for InvitationError {
    fn valid_at(&self) -> Option<UnixTime> {
        let Self::NotAccepted(source) = self else { return None };
        source.valid_at()
    }
}

impl OutOfDate for rustls::Error {
    fn valid_at(&self) -> Option<UnixTime> {
        match self {
            Self::InvalidCertificate(NotValidYetContext { not_before, .. }) => Some(*not_before),
            Self::InvalidCertificate(ExpiredContext { not_after, .. }) => Some(*not_after),
            _ => None,
        }
    }
}

/// The time as of which credentials were loaded, because they were not valid at the clock's time.
#[derive(Clone, Copy)]
pub(super) enum LoadedAt {
    /// The start of their validity.
    Start(UnixTime),
    /// The end of their validity.
    End(UnixTime),
}

/// Loads credentials as of `now`. If they are out of date and `may_wait` is set, loads them as of
/// the nearest time at which they are valid instead, and returns that time too.
pub(super) fn load<T, E: OutOfDate>(
    now: UnixTime,
    may_wait: bool,
    load: impl Fn(UnixTime) -> Result<T, E>,
) -> Result<(T, Option<LoadedAt>), E> {
    let out_of_date = match load(now) {
        Ok(loaded) => return Ok((loaded, None)),
        Err(error) => error,
    };
    let Some(mut time) = out_of_date.valid_at().filter(|time| may_wait && *time != now) else {
        return Err(out_of_date);
    };

    // The certificate and its authority may have different dates. The time only moves away from
    // `now`, so the loop ends.
    let direction = time.cmp(&now);
    let loaded = loop {
        let error = match load(time) {
            Ok(loaded) => break loaded,
            Err(error) => error,
        };
        match error.valid_at() {
            Some(further) if further.cmp(&time) == direction => time = further,
            Some(_) => return Err(out_of_date),
            None => return Err(error),
        }
    };

    if direction == Ordering::Greater {
        tracing::warn!("the client connects once the clock is right: {out_of_date}");
        return Ok((loaded, Some(LoadedAt::Start(time))));
    }
    tracing::warn!("the client connects once its certificate is renewed: {out_of_date}");
    Ok((loaded, Some(LoadedAt::End(time))))
}

/// Waits until the clock is within the validity of the credentials, and then reads the certificate
/// directory again. The directory may have another CA certificate, which is valid now but was not
/// when the credentials were loaded. Returns `None` if the credentials are replaced first.
pub(super) async fn reopen(
    core: &ClientCore,
    directory: &Path,
    loaded_at: LoadedAt,
) -> Option<Folder> {
    let dialer = core.pool.dialer();
    let first = dialer.credentials();
    let is_out_of_date = || match loaded_at {
        LoadedAt::Start(start) => core.env.unix_time() < start,
        LoadedAt::End(end) => core.env.unix_time() > end,
    };
    while is_out_of_date() {
        sleep(CLOCK_POLL_INTERVAL).await;
        if dialer.credentials().chain() != first.chain() {
            return None;
        }
    }

    let directory = directory.to_owned();
    let now = core.env.unix_time();
    let time = Some(core.env.certificate_time());
    let folder = spawn_blocking(move || Folder::open(&directory, now, time)).await.ok()?.ok()?;

    // Ignore files that are unusable or belong to another identity. The regular reload reports
    // them.
    (*folder.credentials().identity() == dialer.identity()).then_some(())?;
    dialer.set_credentials(folder.credentials().clone()).ok()?;
    Some(folder)
}
