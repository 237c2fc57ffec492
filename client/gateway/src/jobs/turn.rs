//! Acquires, renews and releases the *turn*: the lease that elects one gateway to run the
//! continuous queries and subscriptions.
//!
//! A gateway acquires the turn with a metadata command. It then renews the turn in the memory of a
//! majority of the nodes. It sends another command only if no majority answers, or if it has
//! records to store. Each renewal also tells the nodes how far their writes were forwarded, and the
//! next gateway asks them for those positions.
//!
//! Invariants: a gateway measures its lease from before it sent the request, and assumes a shorter
//! duration than the nodes do. An expired lease is never resumed: the gateway draws a new id, and
//! competes like any other gateway.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::StreamExt;
use quorate_client::{
    Client,
    admin::{Change, Definitions},
    error::Code,
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::{Checkpoint, Progress, Runs},
    map::NodeState,
    message::{KeepTurn, TurnKept},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    MIN_POLL_INTERVAL, POLL_INTERVAL, REQUEST_TIMEOUT,
    clock::ScheduleClock,
    forward::{HandoversByNode, InheritedPositions},
    records::{ChangedJobRecords, StoredJobRecords},
    runner::JobRunner,
    saturating_i64,
};
use crate::shared::SharedGatewayState;

/// How long a turn lasts for the gateway that holds it. The nodes assume a longer lease, which
/// allows for the delay of their answers.
const OWN_LEASE: Duration = Duration::from_secs(12);
/// How long the last command of a turn may take.
const LAST_COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a new subscription may wait for a gateway before that counts as a gap.
const NEW_SUBSCRIPTION_GRACE: Duration = Duration::from_secs(5);

/// The end of one turn, as its gateway counts it.
pub(super) struct LeaseExpiry(Mutex<Instant>);

impl LeaseExpiry {
    pub(super) fn lasts(&self) -> bool {
        Instant::now() < *self.0.locked()
    }

    /// Extends the lease after a renewal that was requested at `asked`. An expired lease stays
    /// expired.
    fn renew(&self, asked: Instant) {
        let mut end = self.0.locked();
        if Instant::now() < *end {
            *end = asked + OWN_LEASE;
        }
    }
}

/// The nodes' answers about the turn.
#[derive(Default)]
struct LeaseAnswers {
    /// The number of members that may vote.
    members: usize,
    /// The answers of those members that have answered.
    all: Vec<TurnKept>,
}

impl LeaseAnswers {
    fn is_renewed(&self) -> bool {
        2 * self.all.iter().filter(|answer| answer.is_renewed).count() > self.members
    }

    /// Whether the previous turn has ended. Half of the members are enough, because any half
    /// overlaps every majority.
    fn has_ended(&self) -> bool {
        2 * self.all.iter().filter(|answer| answer.has_ended).count() >= self.members.max(1)
    }
}

/// The state that exists only while this gateway holds the turn.
struct HeldTurn {
    lease: Arc<LeaseExpiry>,
    runner: JobRunner,
    records: StoredJobRecords,
}

/// This gateway as a candidate in the election for the turn.
pub(super) struct LeaseContender {
    shared: Arc<SharedGatewayState>,
    turn_client: TurnClient,
    clock: Arc<ScheduleClock>,
    held: Option<HeldTurn>,
}

/// Sends this gateway's requests about the turn, under the id and name by which the nodes know it.
struct TurnClient {
    client: Client,
    id: u128,
    name: String,
}

impl LeaseContender {
    pub(super) fn new(
        shared: Arc<SharedGatewayState>,
        name: String,
        clock: Arc<ScheduleClock>,
    ) -> Self {
        let client = shared.store.client().clone();
        let turn_client = TurnClient { id: client.env().next_u128(), client, name };
        Self { shared, turn_client, clock, held: None }
    }

    pub(super) const fn has_turn(&self) -> bool {
        self.held.is_some()
    }

    /// Starts and stops tasks to match these definitions.
    pub(super) async fn follow(&mut self, known: &Definitions) {
        let Some(HeldTurn { runner, .. }) = self.held.as_mut().filter(|held| held.lease.lasts())
        else {
            return self.end();
        };
        let map = self.turn_client.client.map();
        // Creating a query or restoring a backup stores query states during a turn, so fetch them
        // again.
        if runner.has_new_queries(known, &map) {
            let Ok(stored) = timeout(REQUEST_TIMEOUT, self.turn_client.stored(known)).await else {
                return;
            };
            runner.stored = stored;
        }
        runner.follow(known, &map);
    }

    /// Runs one round of the election: renews the turn if this gateway holds it, and otherwise
    /// takes it if it is free. `is_current` says whether the definitions in `known` are up to date.
    pub(super) async fn take_or_renew(&mut self, known: &Definitions, is_current: bool) {
        if self.held.as_ref().is_some_and(|held| held.lease.lasts()) {
            return self.renew().await;
        }
        self.end();
        let answers = self.turn_client.renew_at_nodes(&[], &HandoversByNode::new()).await;
        if is_current && answers.has_ended() {
            self.take(known, &answers).await;
        }
    }

    /// Commits a new turn, fetches the records and forwarding positions of the previous gateway,
    /// and creates the runner.
    async fn take(&mut self, known: &Definitions, answers: &LeaseAnswers) {
        let lease = Arc::new(LeaseExpiry(Mutex::new(Instant::now() + OWN_LEASE)));
        if self
            .turn_client
            .commit(KeepTurn::LEASE_NS, &ChangedJobRecords::default(), REQUEST_TIMEOUT)
            .await
            .is_err()
        {
            return;
        }

        let stored = timeout(REQUEST_TIMEOUT, self.turn_client.stored(known)).await.ok();
        let handovers = self.turn_client.client.admin().handovers(POLL_INTERVAL).collect().await;
        // Without the stored records no job can start, so release the turn with a lease of length
        // 0.
        let Some((runs, checkpoint)) = stored else {
            let _ = self
                .turn_client
                .commit(0, &ChangedJobRecords::default(), LAST_COMMAND_TIMEOUT)
                .await;
            return;
        };
        tracing::info!("this gateway runs the continuous queries and subscriptions");

        let now = self.clock.now();
        // The nodes' answers say how long the previous turn lasted. Without any answer, the end
        // that is stored in the metadata counts.
        let stated = known.runs.turn.as_ref().map_or(0, |turn| turn.until_ns);
        let latest = |of: fn(&TurnKept) -> u64| {
            saturating_i64(answers.all.iter().map(of).max().unwrap_or(stated)).min(now)
        };
        // The first subscription of a cluster always waits a moment for a gateway.
        let heard = latest(|answer| answer.heard_ns);
        let old_until =
            heard.max(now.saturating_sub(saturating_i64(NEW_SUBSCRIPTION_GRACE.as_nanos())));
        report_pause(known, heard, old_until, now);

        let inherited = InheritedPositions::new(handovers, old_until.max(0).unsigned_abs());
        let records = StoredJobRecords::new(&runs, &checkpoint);
        let previous_end = latest(|answer| answer.until_ns);
        let runner = JobRunner::new(
            &self.shared,
            Arc::clone(&self.clock),
            Arc::clone(&lease),
            runs,
            checkpoint,
            previous_end,
            inherited,
        );
        self.held = Some(HeldTurn { lease, runner, records });
    }

    async fn renew(&mut self) {
        let Some(HeldTurn { lease, runner, records }) = &mut self.held else { return };
        let asked = Instant::now();
        let snapshot = runner.snapshot();
        let changes = records.changes(snapshot);

        let is_renewed = self
            .turn_client
            .renew_at_nodes(changes.latest_progress(), &runner.handovers())
            .await
            .is_renewed();
        if is_renewed {
            lease.renew(asked);
        }
        if is_renewed && !records.are_due(&changes) {
            return;
        }

        let asked = Instant::now();
        match self.turn_client.commit(KeepTurn::LEASE_NS, &changes, REQUEST_TIMEOUT).await {
            Ok(()) => {
                lease.renew(asked);
                records.stored(changes);
            }
            // Another gateway holds the turn.
            Err(Code::AlreadyExists) => self.end(),
            Err(code) => {
                tracing::debug!(%code, "the progress of continuous queries was not stored")
            }
        }
    }

    /// Delivers the queues of subscriptions until the deadline, stores all records, and gives the
    /// turn up.
    pub(super) async fn hand_over(&mut self, deadline: Instant) {
        if let Some(HeldTurn { runner, mut records, .. }) = self.held.take() {
            let handovers = runner.handovers();
            let mut finished = pin!(runner.finish(deadline));
            let (snapshot, handovers) = tokio::select! {
                last = &mut finished => last,
                () = self.turn_client.keep_while_stopping(&handovers) => finished.await,
            };

            if !handovers.is_empty() {
                let _ =
                    timeout(LAST_COMMAND_TIMEOUT, self.turn_client.renew_at_nodes(&[], &handovers))
                        .await;
            }
            let _ =
                self.turn_client.commit(0, &records.changes(snapshot), LAST_COMMAND_TIMEOUT).await;
            self.turn_client.draw_new_id();
        }
    }

    /// Stops all jobs at once, without storing their records.
    fn end(&mut self) {
        if self.held.take().is_some() {
            self.turn_client.draw_new_id();
        }
    }
}

impl TurnClient {
    /// Draws a new id, so that the turn which has ended can never be renewed.
    fn draw_new_id(&mut self) {
        self.id = self.client.env().next_u128();
        tracing::info!("this gateway no longer runs continuous queries and subscriptions");
    }

    /// Asks every node to renew the turn in its memory, and returns the answers of the voters. A
    /// gateway without the turn learns from them whether the turn is free.
    async fn renew_at_nodes(
        &mut self,
        progress: &[Progress],
        handovers: &HandoversByNode,
    ) -> LeaseAnswers {
        let map = self.client.map();
        let voters: Vec<_> = map
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active)
            .map(|node| node.id)
            .collect();
        let answers: Vec<_> = self
            .client
            .admin()
            .keep_turn(self.id, progress, handovers, POLL_INTERVAL)
            .collect()
            .await;
        let all =
            answers.into_iter().filter(|(node, _)| voters.contains(node)).map(|(_, kept)| kept);
        LeaseAnswers { members: voters.len(), all: all.collect() }
    }

    /// Renews the turn while the queues of subscriptions drain. Returns only when a renewal has
    /// failed.
    async fn keep_while_stopping(&mut self, handovers: &HandoversByNode) {
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.renew_at_nodes(&[], handovers).await.is_renewed()
                && self
                    .commit(KeepTurn::LEASE_NS, &ChangedJobRecords::default(), REQUEST_TIMEOUT)
                    .await
                    .is_err()
            {
                return;
            }
        }
    }

    /// Stores records, and makes the turn last for `for_ns` nanoseconds from then.
    async fn commit(
        &self,
        for_ns: u64,
        changes: &ChangedJobRecords,
        within: Duration,
    ) -> Result<(), Code> {
        let mut commands = changes.commands().into_iter().peekable();
        while let Some(ChangedJobRecords { progress, queries, cursors }) = commands.next() {
            let runner = self.id;
            let name = self.name.clone();
            let for_ns = if commands.peek().is_some() { KeepTurn::LEASE_NS } else { for_ns };
            let change = Change::Checkpoint { runner, name, for_ns, progress, queries, cursors };
            let done = timeout(within, self.client.admin().change_metadata(change)).await;
            done.map_err(|_| Code::DeadlineExceeded)?.map_err(|error| error.code())?;
        }
        Ok(())
    }

    /// The stored records, from a node that knows of these definitions and of this gateway's turn.
    async fn stored(&self, known: &Definitions) -> (Runs, Checkpoint) {
        let _ = self.client.watch().wait_for(|map| map.index >= known.index).await;
        loop {
            let mut answers = self.client.admin().checkpoints(REQUEST_TIMEOUT);
            while let Some(stored) = answers.next().await {
                if stored.1.runner == self.id {
                    return stored;
                }
            }
            sleep(MIN_POLL_INTERVAL).await;
        }
    }
}

/// Logs and counts the time during which no gateway ran the subscriptions. The nodes last heard
/// from a gateway at `heard`.
fn report_pause(known: &Definitions, heard: i64, old_until: i64, now: i64) {
    let oldest = known.subscriptions().map(|subscription| saturating_i64(subscription.at_ns)).min();
    let Some(oldest) = oldest.filter(|oldest| *oldest <= old_until) else { return };
    let pause = Duration::from_nanos(now.saturating_sub(heard.max(oldest)).max(0).unsigned_abs());
    let seconds = pause.as_millis().div_ceil(1_000).try_into().unwrap_or(u64::MAX);
    metrics::counter!("quorate_gateway_subscription_gap_seconds_total").increment(seconds);
    tracing::info!(
        seconds,
        "forwarding has paused for up to this many seconds, because no gateway was running the subscriptions"
    );
}
