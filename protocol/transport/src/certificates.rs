//! Watches a certificate directory, so that renewed certificates apply from the next handshake on.
//!
//! Invariants: files that are unusable in two checks in a row are logged once, and the current
//! certificates stay in use. Nothing in the directory can end the watch. A client watches the
//! directory or the invitation file that its builder was given, and a node watches its own
//! directory.

use std::time::Duration;

use quorate_certs::{Credentials, Folder};
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::{config::CertificatesConfig, env::Env};

/// Minimum time between two checks.
const MIN_POLL: Duration = Duration::from_millis(100);
/// Delay before the next check if a renewal may be in progress. A renewal replaces its files within
/// milliseconds.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// Interval between warnings that a certificate expires soon.
const WARN_EVERY: Duration = Duration::from_hours(24);

/// Checks the directory periodically and whenever `check_now` is notified, and passes new
/// credentials to `apply`. Runs until the future is dropped.
pub async fn follow(
    directory: Folder,
    config: &CertificatesConfig,
    env: &Env,
    check_now: &Notify,
    apply: impl Fn(Credentials) -> Result<(), rustls::Error>,
) {
    let mut directory = Some(directory);
    let mut warned = None;
    loop {
        if let Some(directory) = &directory {
            warn(directory.credentials(), config, env, &mut warned);
        }

        let Some(mut held) = directory.take() else { return };
        let pause = if held.in_doubt() { RECHECK_DELAY } else { config.poll.max(MIN_POLL) };
        // The timeout is the regular poll; a notification ends the wait early.
        let _ = timeout(pause, check_now.notified()).await;

        let now = env.unix_time();
        let checked = spawn_blocking(move || {
            let found = held.changed(now);
            let unusable = found.is_err() || held.in_doubt();
            let revoked = unusable.then(|| held.revoked()).flatten();
            (held, found, revoked)
        });
        // Only a panic in the check ends the watch. The current certificates then stay in use.
        let Ok((held, found, revoked)) = checked.await else { return };

        match found {
            Ok(None) => {}
            Ok(Some(new)) => apply_and_log(&held, new, &apply, &mut warned),
            Err(error) => {
                count("refused");
                tracing::warn!("cannot reload the certificates; keeping the current ones: {error}");
            }
        }
        if let Some(new) = revoked {
            apply_and_log(&held, new, &apply, &mut warned);
        }
        directory = Some(held);
    }
}

fn apply_and_log(
    directory: &Folder,
    new: Credentials,
    apply: &impl Fn(Credentials) -> Result<(), rustls::Error>,
    warned: &mut Option<Instant>,
) {
    let identity = new.identity().clone();
    let not_after = new.not_after();
    let revoked = new.revocations().len();
    match apply(new) {
        Ok(()) => {
            count("taken");
            *warned = None;
            tracing::info!(
                %identity, expires = %not_after, revoked,
                "reloaded the certificates from {}", directory.dir().display()
            );
        }
        Err(error) => {
            count("refused");
            tracing::warn!("cannot reload the certificates; keeping the current ones: {error}");
        }
    }
}

/// Warns once a day if the certificate expires soon.
fn warn(
    credentials: &Credentials,
    config: &CertificatesConfig,
    env: &Env,
    warned: &mut Option<Instant>,
) {
    if warned.is_some_and(|at| at.elapsed() < WARN_EVERY) {
        return;
    }
    if let Some(soon) = credentials.expires_soon(env.unix_time(), config.warn_before) {
        tracing::warn!("{soon}");
        *warned = Some(Instant::now());
    }
}

fn count(outcome: &'static str) {
    metrics::counter!("quorate_tls_reloads_total", "outcome" => outcome).increment(1);
}
