//! Runs a cluster's background *jobs*, which are its continuous queries and subscriptions. Only one
//! gateway at a time runs them.
//!
//! The gateways choose that gateway by lease-based leader election. The lease is stored in the
//! cluster's metadata, and is called the *turn*.
//!
//! - `turn` acquires and renews the lease, and `clock` tracks the cluster's time.
//! - `runner` starts and stops the tasks, and `records` decides when to store their progress in the
//!   cluster.
//! - `query` is the task of one continuous query, and `backlog` holds the windows that the query
//!   still has to compute. `late` finds the windows that have received late points.
//! - `forward` runs the subscriptions, `queue` buffers their writes, and `destination` sends those
//!   writes to the subscriber.
//!
//! Invariant: if a cluster has no continuous queries and no subscriptions, this module proposes no
//! metadata command.

mod backlog;
mod clock;
mod destination;
mod forward;
mod late;
mod query;
mod queue;
mod records;
mod runner;
mod turn;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use quorate_client::{Client, admin::Definitions};
use quorate_influxql::continuous::Place;
use quorate_protocol::definition::Progress;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

use self::{clock::ScheduleClock, turn::LeaseContender};
use crate::shared::SharedGatewayState;

/// How often a gateway renews its lease, or checks whether another gateway's lease has expired. It
/// is also the timeout of the requests that repeat at this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for fetching the definitions of continuous queries and subscriptions, or for
/// committing a metadata command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time between two requests for the definitions of continuous queries and
/// subscriptions.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the gateway fetches the definitions of continuous queries and subscriptions while it
/// has none to run. Only a gateway with admin rights runs them, so it must poll to notice when its
/// own rights change.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Converts nanoseconds to `i64`. A value that does not fit becomes `i64::MAX`.
fn saturating_i64(ns: impl TryInto<i64>) -> i64 {
    ns.try_into().unwrap_or(i64::MAX)
}

/// Returns the text of an error, truncated to the length that a `Progress` record can store.
fn truncated_error(error: &impl ToString) -> String {
    let mut text = error.to_string();
    text.truncate(text.floor_char_boundary(Progress::MAX_ERROR));
    text
}

/// Competes with the other gateways for the lease to run the continuous queries and subscriptions,
/// and runs them while it holds the lease. When the gateway stops, this releases the lease, so that
/// another gateway can take over at once.
///
/// `stop` signals the shutdown, and carries the deadline for delivering the queued writes of
/// subscriptions.
pub(crate) fn run(
    shared: Arc<SharedGatewayState>,
    addr: SocketAddr,
    stop: oneshot::Receiver<Instant>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let client = shared.store.client().clone();
        let clock = Arc::new(ScheduleClock::default());
        let name = format!("{addr} (process {})", std::process::id());
        let mut contender = LeaseContender::new(shared, name, Arc::clone(&clock));
        let deadline = tokio::select! {
            biased;
            deadline = stop => deadline.unwrap_or_else(|_| Instant::now()),
            () = election_loop(&client, &clock, &mut contender) => return,
        };
        contender.hand_over(deadline).await;
    })
}

/// Polls the definitions of continuous queries and subscriptions, and acquires, renews or releases
/// the lease to run them. It never returns.
async fn election_loop(client: &Client, clock: &ScheduleClock, contender: &mut LeaseContender) {
    let mut definitions = Definitions::default();
    let mut map = client.watch();
    let mut next_round = Instant::now();

    // Wait for the first cluster map. An earlier request would only duplicate the client's own
    // attempts to connect.
    let _ = map.wait_for(|map| map.index.0 > 0).await;

    loop {
        let requested_at = Instant::now();
        let is_up_to_date =
            client.admin().update_definitions(&mut definitions, REQUEST_TIMEOUT).await.is_ok();
        let has_jobs = definitions.is_admin
            && (definitions.queries().next().is_some()
                || definitions.subscriptions().next().is_some());

        let local_ns = saturating_i64(client.env().clock.wall_ns());
        // A jump of the cluster's clock invalidates the schedules of the jobs. Releasing the lease
        // stops the jobs, and the next lease holder schedules them again.
        let clock_jumped = is_up_to_date
            && has_jobs
            && clock.set(saturating_i64(definitions.now_ns), requested_at, local_ns);

        if !has_jobs || clock_jumped || clock.is_wrong() {
            contender.hand_over(Instant::now() + POLL_INTERVAL).await;
        } else if Instant::now() >= next_round {
            next_round = Instant::now() + POLL_INTERVAL;
            clock.read_other_times(client).await;
            contender.take_or_renew(&definitions, is_up_to_date).await;
        }
        contender.follow(&definitions).await;

        sleep(MIN_POLL_INTERVAL).await;
        // With jobs, or after a failed request, wake for the next round of the election. If that
        // round is overdue, only the lease holder goes on at once, because it must renew. An idle
        // gateway polls rarely, and relies on the map to announce new definitions.
        let wake_at = match (has_jobs || !is_up_to_date, next_round > Instant::now()) {
            (true, true) => next_round,
            (true, false) if contender.has_turn() => next_round,
            (true, false) => Instant::now() + POLL_INTERVAL,
            (false, _) => Instant::now() + IDLE_POLL_INTERVAL,
        };

        let map_was_reloaded = || client.admin().map_reloads() != definitions.map_reloads;
        tokio::select! {
            () = sleep_until(wake_at) => {}
            Ok(_) = map.wait_for(|map| map.index > definitions.index || map_was_reloaded()), if is_up_to_date => {}
        }
    }
}
