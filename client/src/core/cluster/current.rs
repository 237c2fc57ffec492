//! Establishes that the client's map is current, so that a read at quorum misses no group, field or
//! database.
//!
//! Invariant: a map counts as current only if a node has confirmed it with a majority of the voters
//! after the call began.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::MetaIndex,
    map::ClusterMap,
    message::{MetaSync, MetaSynced},
};
use quorate_transport::{
    connection::{Connection, RequestError},
    patience::stretch,
};
use tokio::time::{Instant, sleep};

use super::{confirmations::ConfirmationSender, follow};
use crate::{
    config::FOREVER,
    core::{ClientCore, HedgeOptions},
    error::{Advice, Error, Explanation},
};

/// The longest time that one attempt gives a node to bring its map up to date.
const MAX_ATTEMPT_TIME: Duration = Duration::from_secs(2);
/// How much longer than the node's own time limit the client waits for its answer.
const ANSWER_GRACE: Duration = Duration::from_secs(1);
/// The shortest time that one attempt gives a node to bring its map up to date.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a map could not be confirmed as current.
#[derive(Clone)]
pub(crate) struct UnconfirmedReason {
    /// Whether a majority of the nodes has answered, but has metadata changes that have not reached
    /// the client yet. Delivering those changes needs a Raft leader.
    is_pending: bool,
    reason: Explanation,
}

/// Returns a map that has every change of metadata which was complete before this call.
pub(crate) async fn current_map(
    core: &ClientCore,
    timeout: Duration,
) -> Result<Arc<ClusterMap>, Error> {
    core.pool.wake();
    current_map_idly(core, timeout).await
}

/// Like [`current_map`], but does not count as activity, so an idle connection pool stays idle.
pub(crate) async fn current_map_idly(
    core: &ClientCore,
    timeout: Duration,
) -> Result<Arc<ClusterMap>, Error> {
    let timeout = timeout.min(FOREVER);
    core.reached_idly(Instant::now() + timeout).await?;
    let confirmed = confirm(core, timeout, timeout, |_| false).await;
    confirmed.map_err(|unconfirmed| unconfirmed.error())?;
    Ok(core.topology.map())
}

impl UnconfirmedReason {
    fn new(reason: Explanation) -> Self {
        Self { is_pending: false, reason }
    }

    /// Names the members that do not answer. If none does, the reason says so already.
    fn with_absent_members(mut self, core: &ClientCore) -> Self {
        let members: Vec<_> = core.topology.map().active_nodes().map(|node| node.id).collect();
        if !core.pool.up().is_empty()
            && let Some(absent) = core.absent_among(&members)
        {
            self.reason = self.reason.join(absent);
        }
        self
    }

    fn error(&self) -> Error {
        let out_of_date = |why: &str| format!("the cluster map may be out of date ({why})");
        Error::refused(Code::Unavailable, self.reason.clone().map_facts(out_of_date))
    }

    /// The error of a read that may miss shards of a newer map.
    pub(crate) fn read_error(&self) -> Error {
        let why = &self.reason;
        let facts =
            format!("the cluster map may be out of date ({why}), so the read could miss points");
        let advice = [Advice::ReadOneReplica].into_iter().chain(why.advice.iter().cloned());
        Error::refused(Code::Unavailable, Explanation::new(facts).advise(advice))
    }
}

/// Retries until the map is confirmed as current. If no majority answers, a map for which
/// `suffices` returns true is accepted too. The call waits up to `timeout` for a majority, or up to
/// `election` if the majority must first elect a leader.
pub(crate) async fn confirm(
    core: &ClientCore,
    timeout: Duration,
    election: Duration,
    suffices: impl Fn(&ClusterMap) -> bool,
) -> Result<(), UnconfirmedReason> {
    let begun = Instant::now();
    let mut asked = core.pool.up().len();
    let (mut confirmed, _) =
        tokio::join!(shared_attempt(core, timeout), core.first_dials_idly(begun + timeout));
    while let Err(unconfirmed) = confirmed {
        let end = begun + if unconfirmed.is_pending { election } else { timeout };
        let is_late = Instant::now() >= end || core.cancel.is_cancelled();
        // If a node has connected since the attempt began, the next attempt follows at once.
        if core.pool.up().len() <= asked {
            if (is_late || !unconfirmed.is_pending) && suffices(&core.topology.map()) {
                return Ok(());
            }
            if is_late {
                return Err(unconfirmed.with_absent_members(core));
            }
            sleep(RETRY_PAUSE).await;
        }
        asked = core.pool.up().len();
        confirmed = attempt(core, end.saturating_duration_since(Instant::now())).await;
    }
    Ok(())
}

/// Makes an [`attempt`] that begins after this call, and that concurrent calls may share.
async fn shared_attempt(core: &ClientCore, timeout: Duration) -> Result<(), UnconfirmedReason> {
    let timeout = timeout.min(MAX_ATTEMPT_TIME);
    let spawn = move |next: ConfirmationSender| {
        let Some(owned) = core.weak_self.upgrade() else { return };
        core.spawn_cold(async move {
            let shared = owned.confirmations.run(next, attempt(&owned, timeout));
            owned.cancel.run_until_cancelled(shared).await;
        });
    };
    let shared = core.confirmations.share(timeout, spawn).await;
    match shared {
        Ok(outcome) => outcome,
        Err(_running) => attempt(core, timeout).await,
    }
}

/// Makes one attempt to confirm the map, asking each node at most once.
async fn attempt(core: &ClientCore, timeout: Duration) -> Result<(), UnconfirmedReason> {
    let timeout = timeout.clamp(MIN_ATTEMPT_TIME, MAX_ATTEMPT_TIME);
    let end = Instant::now() + timeout;
    let options = HedgeOptions::until(end + core.scaled_to_round_trip(ANSWER_GRACE));
    let ask = |connection| async move {
        sync(core, &connection, end.saturating_duration_since(Instant::now()).max(MIN_ATTEMPT_TIME))
            .await
    };
    let mut worst: Option<UnconfirmedReason> = None;
    let confirmed = core.first_answer(options, ask, |unconfirmed| {
        worst = worst.take().filter(|earlier| earlier.is_pending).or(Some(unconfirmed));
        true
    });
    if confirmed.await.is_some() {
        return Ok(());
    }
    let nobody = || core.last_failure().unwrap_or_else(|| "no node is up".into());
    Err(worst.unwrap_or_else(|| UnconfirmedReason::new(nobody())))
}

/// Asks one node to confirm its map, and applies that map.
async fn sync(
    core: &ClientCore,
    connection: &Arc<Connection>,
    timeout: Duration,
) -> Result<(), UnconfirmedReason> {
    let deadline = Instant::now() + timeout + stretch(ANSWER_GRACE, connection.rtt());
    let before = core.topology.map().index;
    let (is_pending, reason) = match ask(core, connection, timeout, deadline).await {
        Ok((synced, updates)) => {
            // A confirmed map can be older than the client's map only if the cluster was restored
            // to an earlier state.
            let continues = if synced.index < before {
                Box::pin(core.reload(connection, true)).await
            } else {
                core.continues(connection) || Box::pin(core.verify(connection)).await
            };
            follow::take(core, connection, &updates);
            if continues && core.topology.reach(synced.index, deadline).await.is_some() {
                return Ok(());
            }
            (true, "its cluster map has not arrived in time".into())
        }
        Err(RequestError::Failure(failure)) => {
            // The node could not confirm its map, but that map is newer than the client's, so fetch
            // it anyway. A read may go ahead with an unconfirmed map if that map has all the read's
            // shard groups. The map should then also have every field that the owners know.
            if failure.meta_index > core.topology.map().index {
                follow::fetch(core, connection, Instant::now() + MAX_ATTEMPT_TIME + ANSWER_GRACE)
                    .await;
            }
            (failure.code == Code::DeadlineExceeded, Explanation::from_node(&failure.detail))
        }
        Err(error) => (false, error.to_string().into()),
    };

    core.doubt(connection.node());
    let node = core.name_of(connection.node());
    let reason = reason.map_facts(|facts| format!("node {node}: {facts}"));
    Err(UnconfirmedReason { is_pending, reason })
}

/// Asks a node for the index of the current map, and for the updates only if the client lacks some.
/// The first request goes over a long-lived stream that many requests share. That is cheaper than a
/// new stream, but cannot carry a large map.
async fn ask(
    core: &ClientCore,
    connection: &Arc<Connection>,
    timeout: Duration,
    deadline: Instant,
) -> Result<(MetaSynced, Bytes), RequestError> {
    let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = MetaSync { after: MetaIndex(u64::MAX), deadline_ms };
    let (synced, updates) = connection.request(&request, Bytes::new(), deadline).await?;
    let after = core.topology.map().index;
    let most = core.config.transport.max_message as usize;
    if synced.index <= after {
        return Ok((synced, updates));
    }
    connection.exchange(&MetaSync { after, ..request }, Bytes::new(), deadline, most).await
}
