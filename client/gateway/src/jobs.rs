//! Runs the continuous queries and the subscriptions of a cluster, on one gateway at a time. The
//! gateways elect that one by a lease in the cluster's metadata, which is called the *turn*.
//!
//! - `turn` takes and renews the lease, and `clock` tells the cluster's time.
//! - `runner` keeps the tasks, and `records` knows which of their records the cluster lacks.
//! - `query` is the task of a continuous query, `backlog` holds the windows that it still has to
//!   compute, and `late` finds the windows that have got late points.
//! - `forward` has the subscriptions, `queue` holds their writes, and `destination` sends them.
//!
//! Invariant: this module proposes no command to a cluster without queries and subscriptions.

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

use self::{clock::Clock, turn::Contender};
use crate::shared::Shared;

/// The time between two renewals of the turn, and between two looks at another gateway's.
const ROUND: Duration = Duration::from_secs(2);
/// How long a request for the definitions, or a command, may take.
const REQUEST: Duration = Duration::from_secs(3);
/// The least time between two looks at the definitions.
const PAUSE: Duration = Duration::from_millis(200);
/// The time between two looks while there is nothing to run. They are needed because the gateway's own rights may change.
const REFRESH: Duration = Duration::from_secs(60);

fn signed(ns: impl TryInto<i64>) -> i64 {
    ns.try_into().unwrap_or(i64::MAX)
}

/// An error as a record of progress can hold it.
fn brief(error: &impl ToString) -> String {
    let mut text = error.to_string();
    text.truncate(
        (0..=Progress::MAX_ERROR).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0),
    );
    text
}

/// Competes for the turn until the gateway stops, and then gives it up, so that another gateway goes on at once. `stop`
/// gives the time by which the queues of subscriptions must be delivered.
pub(crate) fn run(
    shared: Arc<Shared>,
    addr: SocketAddr,
    stop: oneshot::Receiver<Instant>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let client = shared.store.client().clone();
        let clock = Arc::new(Clock::default());
        let name = format!("{addr} (process {})", std::process::id());
        let mut contender = Contender::new(shared, name, Arc::clone(&clock));
        let deadline = tokio::select! {
            biased;
            deadline = stop => deadline.unwrap_or_else(|_| Instant::now()),
            () = compete(&client, &clock, &mut contender) => return,
        };
        contender.hand_over(deadline).await;
    })
}

async fn compete(client: &Client, clock: &Clock, contender: &mut Contender) {
    let mut known = Definitions::default();
    let mut map = client.watch();
    let mut round = Instant::now();
    // Asking before the first map would only repeat the client's own attempts to connect.
    let _ = map.wait_for(|map| map.index.0 > 0).await;
    loop {
        let asked = Instant::now();
        let is_current = client.admin().update_definitions(&mut known, REQUEST).await.is_ok();
        let has_jobs = known.is_admin
            && (known.queries().next().is_some() || known.subscriptions().next().is_some());
        let own_ns = signed(client.env().clock.wall_ns());
        // Whatever was planned by a clock that has jumped is planned again in a new turn.
        let has_jumped = is_current && has_jobs && clock.set(signed(known.now_ns), asked, own_ns);
        if !has_jobs || has_jumped || clock.is_wrong() {
            contender.hand_over(Instant::now() + ROUND).await;
        } else if Instant::now() >= round {
            round = Instant::now() + ROUND;
            clock.read_other_times(client).await;
            contender.take_or_renew(&known, is_current).await;
        }
        contender.follow(&known).await;
        sleep(PAUSE).await;
        let next = match (has_jobs || !is_current, round > Instant::now()) {
            (true, true) => round,
            (true, false) if contender.has_turn() => round,
            (true, false) => Instant::now() + ROUND,
            (false, _) => Instant::now() + REFRESH,
        };
        let is_reloaded = || client.admin().map_reloads() != known.map_reloads;
        tokio::select! {
            () = sleep_until(next) => {}
            Ok(_) = map.wait_for(|map| map.index > known.index || is_reloaded()), if is_current => {}
        }
    }
}
