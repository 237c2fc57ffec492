//! Limits how long the gateway trusts its copy of the tokens and users. The technique is a lease: a
//! majority of the nodes renews it by confirming that the copy is current.
//!
//! Invariants:
//!
//! - A lease counts from the moment at which its confirmation began. So nobody is admitted later
//!   than [`LEASE`] after the revocation of their login, or at all after the next start.
//! - A task renews the lease long before its end, so a request normally only reads the clock.
//! - A renewal needs no leader unless a change is under way, and it outlasts an election.

use std::{mem::replace, time::Duration};

use futures_util::FutureExt;
use quorate_client::Client;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::token_cache::{REQUEST_TIMEOUT, TokenCache};

/// How long a confirmation counts.
const LEASE: Duration = Duration::from_secs(60);
/// The time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a renewal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The gateway's permission to go by its copy of the tokens and users.
pub(super) struct LoginLease {
    client: Client,
    /// The end of the lease.
    end: watch::Receiver<Instant>,
    _renewal_task: AbortOnDropHandle<()>,
}

impl LoginLease {
    /// Starts a task that acquires the lease for the copy `known`, and renews it until this value
    /// is dropped.
    pub(super) fn start(client: Client, known: watch::Receiver<Option<TokenCache>>) -> Self {
        let (publish, end) = watch::channel(Instant::now());
        let task = tokio::spawn(keep_renewing(client.clone(), known, publish).boxed());
        Self { client, end, _renewal_task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn is_valid(&self) -> bool {
        Instant::now() < *self.end.borrow()
    }

    /// Returns when the lease is valid, or after `limit`.
    pub(super) async fn wait(&self, limit: Duration) {
        let mut end = self.end.clone();
        let renewed = async {
            // An idle client dials missing nodes seldom, and this call makes it dial them now.
            let _ = self.client.connected(limit).await;
            let _ = end.wait_for(|end| Instant::now() < *end).await;
        };
        let _ = timeout(limit, renewed).await;
    }
}

/// Renews the lease, and logs when it lapses and when it is back.
async fn keep_renewing(
    client: Client,
    mut known: watch::Receiver<Option<TokenCache>>,
    end: watch::Sender<Instant>,
) {
    // A cluster that is starting has no majority yet, which is no reason for a warning.
    let mut warn_at = Instant::now() + LEASE;
    let mut has_warned = false;
    let _ = known.wait_for(Option::is_some).await;

    loop {
        let begun = Instant::now();
        match confirm(&client, &mut known).await {
            Ok(()) => {
                end.send_replace(begun + LEASE);
                warn_at = begun + LEASE;
                if replace(&mut has_warned, false) {
                    tracing::info!("a majority has confirmed the gateway's logins again");
                }
                sleep_until(begun + RENEWAL_INTERVAL).await;
            }
            Err(error) => {
                if Instant::now() >= warn_at && !replace(&mut has_warned, true) {
                    tracing::warn!(
                        %error,
                        "no majority confirms the gateway's logins, so it answers them with 503"
                    );
                }
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Succeeds when the copy has every change that was complete before the call.
async fn confirm(
    client: &Client,
    known: &mut watch::Receiver<Option<TokenCache>>,
) -> Result<(), String> {
    let confirmed = client.admin().poll_current_index(REQUEST_TIMEOUT).await;
    let index = confirmed.map_err(|error| format!("{error:#}"))?;

    let arrival = known.wait_for(|known| known.as_ref().is_some_and(|copy| copy.index >= index));
    match timeout(RENEWAL_INTERVAL, arrival).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err("no node has sent the newest tokens and users".to_owned()),
    }
}
