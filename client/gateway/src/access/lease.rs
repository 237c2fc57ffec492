//! Limits how long the gateway trusts its copy of the tokens and users. The technique is a lease: a
//! majority of the nodes renews it by confirming that the copy is current.
//!
//! Invariants:
//!
//! - A lease counts from the moment at which its confirmation began. So nobody is admitted later
//!   than [`LEASE`] after the revocation of their login, or at all after the next start.
//! - A lease ends by the monotonic clock or by the wall clock, whichever is first. The former
//!   stands still while the machine is suspended, and the latter can be set back.
//! - A task renews the lease long before its end, so a request normally only reads the clock.
//! - A renewal needs no leader unless a change is under way, and it outlasts an election.

use std::{mem::replace, sync::Arc, time::Duration};

use futures_util::FutureExt;
use quorate_client::Client;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::token_cache::{REQUEST_TIMEOUT, TokenCache};

/// How long a confirmation counts.
const LEASE: Duration = Duration::from_secs(60);
/// The time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a renewal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The moment at which a confirmation began, by both clocks.
#[derive(Clone, Copy)]
struct LeaseStart {
    instant: Instant,
    wall_ns: u64,
}

impl LeaseStart {
    fn now(client: &Client) -> Self {
        Self { instant: Instant::now(), wall_ns: client.env().clock.wall_ns() }
    }

    /// Whether a lease that began then still lasts.
    fn is_recent(self, client: &Client) -> bool {
        let now = Self::now(client);
        let by_wall_clock = Duration::from_nanos(now.wall_ns.saturating_sub(self.wall_ns));
        now.instant - self.instant < LEASE && by_wall_clock < LEASE
    }
}

/// The gateway's permission to go by its copy of the tokens and users.
pub(super) struct LoginLease {
    client: Client,
    /// The start of the last confirmation that has succeeded.
    start: watch::Receiver<Option<LeaseStart>>,
    /// Ends the pause between two renewals, whose timer does not see a step of the wall clock.
    renew_now: Arc<Notify>,
    _renewal_task: AbortOnDropHandle<()>,
}

impl LoginLease {
    /// Starts a task that acquires the lease for the copy `known`, and renews it until this value
    /// is dropped.
    pub(super) fn start(client: Client, known: watch::Receiver<Option<TokenCache>>) -> Self {
        let (publish, start) = watch::channel(None);
        let renew_now = Arc::new(Notify::new());
        let renewals = keep_renewing(client.clone(), known, publish, Arc::clone(&renew_now));
        let task = tokio::spawn(renewals.boxed());
        Self { client, start, renew_now, _renewal_task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.lasts(*self.start.borrow())
    }

    fn lasts(&self, start: Option<LeaseStart>) -> bool {
        start.is_some_and(|start| start.is_recent(&self.client))
    }

    /// Returns when the lease is valid, or after `limit`.
    pub(super) async fn wait(&self, limit: Duration) {
        self.renew_now.notify_waiters();

        let mut start = self.start.clone();
        let renewed = async {
            // An idle client dials missing nodes seldom, and this call makes it dial them now.
            let _ = self.client.connected(limit).await;
            let _ = start.wait_for(|start| self.lasts(*start)).await;
        };
        let _ = timeout(limit, renewed).await;
    }
}

/// Renews the lease, and logs when it lapses and when it is back.
async fn keep_renewing(
    client: Client,
    mut known: watch::Receiver<Option<TokenCache>>,
    start: watch::Sender<Option<LeaseStart>>,
    renew_now: Arc<Notify>,
) {
    // A cluster that is starting has no majority yet, which is no reason for a warning.
    let mut warn_at = Instant::now() + LEASE;
    let mut has_warned = false;
    let _ = known.wait_for(Option::is_some).await;

    loop {
        let begun = LeaseStart::now(&client);
        match confirm(&client, &mut known).await {
            Ok(()) => {
                start.send_replace(Some(begun));
                warn_at = begun.instant + LEASE;
                if replace(&mut has_warned, false) {
                    tracing::info!("a majority has confirmed the gateway's logins again");
                }
                let woken = renew_now.notified();
                if begun.is_recent(&client) {
                    let _ = timeout_at(begun.instant + RENEWAL_INTERVAL, woken).await;
                }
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
