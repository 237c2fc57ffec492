//! Hedged requests, for calls that any node can answer. A call starts on the best-ranked node, and
//! on one more node whenever the latest attempt fails or is late.
//!
//! Invariants: a node has at most one attempt at a time. The first success cancels the other
//! attempts, and the nodes that were asked earlier but have not answered drop in the ranking. Only
//! calls that are safe to repeat use this module.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::id::NodeId;
use quorate_transport::connection::Connection;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{ClientCore, HealthRank, probes::next_check};

/// The pause after a failure, in a call that tries until its deadline.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// If a connection has received this many bytes since the last check, a large answer is assumed to
/// be downloading. Its lateness is then no reason to ask another node.
const ARRIVING_BYTES: u64 = 1_000;

/// The options of a hedged call: which nodes it may ask, and for how long.
#[derive(Clone, Copy)]
pub(crate) struct HedgeOptions<'a> {
    /// The deadline of the call. Each attempt must enforce it itself.
    pub(crate) deadline: Instant,
    /// Nodes that must not be asked.
    pub(crate) excluded_nodes: &'a [NodeId],
    /// Whether nodes that have failed are asked again until the deadline.
    pub(crate) retries_failed_nodes: bool,
    /// Whether the answer may be so large that two of them would fill the client's link.
    pub(crate) is_large: bool,
    /// Whether the request takes so much CPU time that a late answer is no reason to ask another
    /// node.
    pub(crate) is_heavy: bool,
}

impl HedgeOptions<'_> {
    /// Asks each node at most once for a small answer.
    pub(crate) const fn until(deadline: Instant) -> Self {
        Self {
            deadline,
            excluded_nodes: &[],
            retries_failed_nodes: false,
            is_large: false,
            is_heavy: false,
        }
    }
}

/// How a hedged call proceeds after one of its attempts has ended.
enum HedgeDecision {
    Answered,
    TryAnother,
    GiveUp,
}

/// Begins an attempt on a connection.
type HedgedAttemptFn<'a> = dyn Fn(Arc<Connection>) -> BoxFuture<'a, HedgeDecision> + Sync + 'a;

impl ClientCore {
    /// Runs `attempt` as a hedged request, and returns the first success. `failed` gets each
    /// failure, and returns whether to keep trying.
    pub(crate) async fn first_answer<T: Send, E, F: Future<Output = Result<T, E>> + Send>(
        &self,
        options: HedgeOptions<'_>,
        attempt: impl Fn(Arc<Connection>) -> F + Sync,
        failed: impl FnMut(E) -> bool + Send,
    ) -> Option<T> {
        // Only this task takes the lock. It lets the attempts share the state, and still be `Send`.
        let state = Mutex::new((None, failed));
        let to_verdict = |ended| {
            let (answer, failed) = &mut *state.locked();
            match ended {
                Ok(success) => {
                    *answer = Some(success);
                    HedgeDecision::Answered
                }
                Err(error) => {
                    if failed(error) {
                        HedgeDecision::TryAnother
                    } else {
                        HedgeDecision::GiveUp
                    }
                }
            }
        };
        self.hedge(options, &|connection| attempt(connection).map(&to_verdict).boxed()).await;
        ignore_poison(state.into_inner()).0
    }

    /// Makes attempts until one ends the call, or no node is left. This function is not generic, so
    /// that it is compiled once for all requests.
    async fn hedge(&self, options: HedgeOptions<'_>, attempt: &HedgedAttemptFn<'_>) {
        let mut attempts = FuturesUnordered::new();
        let mut changes = self.pool.changes();
        // `open` has the attempts in progress, oldest first. `tried` has the nodes that failed,
        // most recent last.
        let mut open: Vec<(Arc<Connection>, Instant)> = Vec::new();
        let mut tried: Vec<NodeId> = Vec::new();
        let mut due = Some(Instant::now());

        loop {
            changes.mark_unchanged();
            let is_over = options.retries_failed_nodes
                && !tried.is_empty()
                && Instant::now() >= options.deadline;
            let next = self.next_node(options, &open, &tried).filter(|_| !is_over);
            let has_next = next.is_some();
            if let Some(connection) = next.filter(|_| due.is_some_and(|at| at <= Instant::now())) {
                self.note_request();
                open.push((Arc::clone(&connection), Instant::now()));
                let node = connection.node();
                let answer = attempt(connection);
                attempts.push(async move { (node, answer.await) });
                due = None;
                continue;
            }

            let waits =
                options.retries_failed_nodes && Instant::now() + RETRY_PAUSE < options.deadline;
            if open.is_empty() && !waits {
                return;
            }
            let turn = async {
                match (due, open.last()) {
                    (None, Some((connection, begun))) => {
                        self.overdue(connection, *begun, options, !tried.is_empty()).await
                    }
                    (due, _) => sleep_until(due.unwrap_or(options.deadline)).await,
                }
            };
            let (node, verdict) = tokio::select! {
                biased;
                Some(ended) = attempts.next() => ended,
                () = turn, if has_next => {
                    due = Some(Instant::now());
                    continue;
                }
                Ok(()) = changes.changed(), if !has_next => continue,
                () = sleep_until(options.deadline), if open.is_empty() => return,
            };

            let Some(position) = open.iter().position(|(asked, _)| asked.node() == node) else {
                return;
            };
            match verdict {
                HedgeDecision::Answered => {
                    for (slower, _) in &open[..position] {
                        self.doubt(slower.node());
                    }
                    return;
                }
                HedgeDecision::GiveUp => return,
                HedgeDecision::TryAnother => {}
            }

            open.remove(position);
            tried.retain(|other| *other != node);
            tried.push(node);
            due = Some(
                Instant::now()
                    + if options.retries_failed_nodes { RETRY_PAUSE } else { Duration::ZERO },
            );
        }
    }

    /// Picks the best-ranked node that was not asked yet, or else the node whose failure is oldest.
    fn next_node(
        &self,
        options: HedgeOptions<'_>,
        open: &[(Arc<Connection>, Instant)],
        tried: &[NodeId],
    ) -> Option<Arc<Connection>> {
        let mut able = self.ranked();
        able.retain(|connection| !options.excluded_nodes.contains(&connection.node()));
        able.retain(|connection| open.iter().all(|(asked, _)| asked.node() != connection.node()));
        able.retain(|connection| {
            options.retries_failed_nodes || !tried.contains(&connection.node())
        });
        able.into_iter()
            .min_by_key(|connection| tried.iter().position(|node| *node == connection.node()))
    }

    /// Waits until this attempt is so late that another node should be asked too. Hedges are
    /// rate-limited, unless the node is known to be slow, an attempt has failed, or half of the
    /// time is used up.
    async fn overdue(
        &self,
        connection: &Connection,
        begun: Instant,
        options: HedgeOptions<'_>,
        has_failed: bool,
    ) {
        let received = || if options.is_large { connection.traffic().received_bytes } else { 0 };
        let node = connection.node();
        let mut seen = received();
        let halfway = begun + options.deadline.saturating_duration_since(begun) / 2;
        let mut check_at = begun + self.patience();
        let mut is_arriving = false;

        sleep_until(check_at).await;
        loop {
            let changed = self.probes.changed.notified();
            let now = Instant::now();
            if now >= check_at {
                let before = std::mem::replace(&mut seen, received());
                check_at = next_check(begun);
                is_arriving = seen - before >= ARRIVING_BYTES;
            }

            let is_due = self.probes.with(|ranking| {
                ranking.rank(node) >= HealthRank::Slow
                    || (!is_arriving
                        && (has_failed
                            || now >= halfway
                            || (!options.is_heavy && ranking.try_hedge(node, now))))
            });
            if is_due {
                return metrics::counter!("quorate_client_hedges_total").increment(1);
            }

            self.suspect(node);
            let _ =
                timeout_at(if now < halfway { check_at.min(halfway) } else { check_at }, changed)
                    .await;
        }
    }
}
