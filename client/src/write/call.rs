//! Coordinates one write, as a coordinator node does in Cassandra. The client looks up the
//! retention policy, takes a version from its hybrid logical clock, splits the rows into one *part*
//! for each shard, and waits until every part has reached the consistency level.
//!
//! [`crate::write::encode`] makes the parts, [`crate::write::quorum`] decides whether one has
//! reached its level, and [`crate::write::retry`] makes further attempts. Small calls may make
//! their first attempt together ([`crate::write::shared`]).
//!
//! Invariants:
//!
//! - The write waits for every part, so its result says which rows are durable on which nodes.
//! - Rows that need a change of metadata wait for it, while the other rows are sent.
//! - Rows that fail before anything is sent fail *definitely*: no node has them.
//! - If no node has a part because its shard group has changed, its rows are routed again by the
//!   newer map until the deadline. They keep their version.

use std::sync::Arc;

use quorate_protocol::{
    batch::Batch,
    code::Code,
    id::{DatabaseId, MetaIndex, PolicyId, Version},
    map::{ClusterMap, Database, Policy},
};
use tokio::{sync::oneshot, time::Instant};
use tracing::Instrument;

use super::{
    dropped_fields::DroppedNames,
    metadata::RowsAwaitingMetadata,
    outcomes::WriteOutcomes,
    part::WriteRequirements,
    quorum::halfway,
    report::WriteTelemetry,
    retry::WriteRetries,
    route::{FieldRules, RoutedRows, RowSelection, route},
    rows::{all_rows, row_ids, selection},
    shared::{Admission, InFlightParts, SharedResult, SharedWrites},
};
use crate::{
    admin::PolicyOptions,
    config::WriteOptions,
    core::{ClientCore, cluster, field_claims::FieldTypeClaim, versions::WriteOrderTicket},
    error::{Advice, Certainty, Error, Explanation, FailedRows, PendingRows, RowId, WriteError},
    history::{HistoryRecorder, Step},
    receipt::{Dropped, Receipt},
};

/// The behaviour of a write when the client's budget is full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenBudgetFull {
    /// Waits for free budget until the deadline.
    Wait,
    /// Fails at once.
    Refuse,
    /// For a shared write: leaves the rows unsent, so that each of its calls waits for itself.
    LeaveToCalls,
}

/// Writes a batch. The write gets its version here.
pub(crate) async fn write(
    shared: &Arc<SharedWrites>,
    database: &str,
    batch: &Batch,
    options: &WriteOptions,
    when_full: WhenBudgetFull,
) -> Result<Receipt, WriteError> {
    let core = &shared.core;
    let admission = match when_full {
        WhenBudgetFull::Wait => shared.admit(database, batch, options),
        WhenBudgetFull::Refuse | WhenBudgetFull::LeaveToCalls => None,
    };

    let pending = PendingRows::all(options.version);
    let mut coordinator =
        WriteCoordinator::without_ticket(core, database, batch, pending, options, when_full);
    match admission {
        Some(Admission::First(ticket, parts)) => {
            coordinator.ticket = Some(Arc::new(ticket));
            coordinator.in_flight = Some(parts);
        }
        Some(Admission::Joined(result)) => coordinator.shared_result = Some(result),
        None => coordinator.take_ticket(database),
    }
    coordinator.reported(database, options).await
}

/// The error of an attempt that was dropped because its client was closed.
pub(crate) fn interrupted(
    core: &ClientCore,
    batch: &Batch,
    mut pending: PendingRows,
    options: &WriteOptions,
    certainty: Certainty,
) -> WriteError {
    let rows = pending.rows.take().unwrap_or_else(|| all_rows(batch));
    let (code, why) = core.closed().into_reason();
    let version = pending.version.unwrap_or(Version(0));
    let receipt = Receipt::unsent(version, MetaIndex(0), options.consistency);
    pending.into_error(receipt, vec![FailedRows::new(rows, None, code, certainty, why)])
}

fn count_rows(batch: &Batch, pending: &PendingRows) -> usize {
    pending.rows.as_ref().map_or_else(|| batch.rows(), Vec::len)
}

pub(super) struct WriteCoordinator<'a> {
    pub(super) core: &'a Arc<ClientCore>,
    pub(super) batch: &'a Batch,
    /// The rows of the next attempt, and what earlier attempts have left of them.
    pub(super) pending: PendingRows,
    /// The consistency level and the deadline of the current attempt.
    pub(super) requirements: WriteRequirements,
    pub(super) retries: WriteRetries,
    pub(super) when_full: WhenBudgetFull,
    /// If set, the write creates a missing database with these settings.
    pub(super) create: Option<&'a PolicyOptions>,
    pub(super) started: Instant,
    pub(super) version: Version,
    /// Whether `version` is fixed, so that all attempts are sent with it.
    pub(super) is_version_fixed: bool,
    /// The time against which the retention of rows is checked: the client's clock, or the time by
    /// which the cluster expires data if that is earlier.
    pub(super) latest_time: u64,
    /// The write's position in the order of the client's writes. It is `None` if the caller
    /// supplied the version.
    pub(super) ticket: Option<Arc<WriteOrderTicket>>,
    /// Whether the write ends with this call, which makes its versions final. It is false for a
    /// `Writer`, which retries a batch with further calls that share one `ticket`.
    pub(super) ends_ticket: bool,
    /// Set if later small calls wait for this call's first attempt.
    in_flight: Option<InFlightParts>,
    /// Set if a shared write makes this call's first attempt.
    shared_result: Option<oneshot::Receiver<SharedResult>>,
    /// The dropped fields whose values this write leaves out.
    pub(super) dropped_fields: DroppedNames,
    convert_integers: bool,
    /// A guard that announces the types that this write wants for its new fields, until the fields
    /// are registered. A later write of this client that wants different types for those fields
    /// waits until the guard is dropped.
    pub(super) claim: Option<FieldTypeClaim<'a>>,
    pub(super) recorder: HistoryRecorder,
    pub(super) outcomes: WriteOutcomes,
}

impl<'a> WriteCoordinator<'a> {
    pub(super) fn new(
        core: &'a Arc<ClientCore>,
        database: &str,
        batch: &'a Batch,
        pending: PendingRows,
        options: &WriteOptions,
        when_full: WhenBudgetFull,
    ) -> Self {
        let mut coordinator =
            Self::without_ticket(core, database, batch, pending, options, when_full);
        coordinator.take_ticket(database);
        coordinator
    }

    /// For a write that has its position among the client's writes from elsewhere.
    pub(super) fn without_ticket(
        core: &'a Arc<ClientCore>,
        database: &str,
        batch: &'a Batch,
        pending: PendingRows,
        options: &WriteOptions,
        when_full: WhenBudgetFull,
    ) -> Self {
        let started = Instant::now();
        let level = options.consistency;
        let retries = WriteRetries::new(options, started, core.pool.dialer().resumed());
        let deadline = retries.deadline(started);

        Self {
            core,
            batch,
            requirements: WriteRequirements {
                level,
                hint_copies: options.effective_hint_copies(),
                deadline,
                least_version: Version(0),
            },
            retries,
            when_full,
            create: None,
            started,
            version: pending.version.unwrap_or(Version(0)),
            is_version_fixed: pending.version.is_some(),
            latest_time: core.env.clock.wall_ns(),
            ticket: None,
            ends_ticket: true,
            in_flight: None,
            shared_result: None,
            dropped_fields: DroppedNames::default(),
            convert_integers: options.convert_integers,
            claim: None,
            recorder: HistoryRecorder::new(options.history_bytes, database, level, || {
                (count_rows(batch, &pending), core.topology.map())
            }),
            outcomes: WriteOutcomes::default(),
            pending,
        }
    }

    /// Whether this is the first attempt of a small call, or a shared write.
    pub(super) fn has_small_calls(&self) -> bool {
        self.in_flight.is_some() || self.when_full == WhenBudgetFull::LeaveToCalls
    }

    fn take_ticket(&mut self, database: &str) {
        if !self.is_version_fixed {
            self.ticket = Some(Arc::new(self.core.versions.begin(Some(database))));
        }
    }

    /// Runs the write in its own tracing span, and records its metrics.
    pub(super) async fn reported(
        self,
        database: &str,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        let telemetry = WriteTelemetry::begin(
            database,
            count_rows(self.batch, &self.pending),
            options.consistency,
        );
        let run = self.run(database, options.retention_policy.as_deref());
        let result = run.instrument(telemetry.span.clone()).await;
        telemetry.end(&result);
        result
    }

    async fn run(mut self, database: &str, policy: Option<&str>) -> Result<Receipt, WriteError> {
        let index = loop {
            let only = self.pending.rows.take().map(|rows| selection(self.batch, rows.iter()));
            let index = self.attempt(database, policy, only.as_ref()).await;
            self.in_flight = None;
            if !self.wait_for_retry().await {
                break index;
            }
        };

        let ticket = self.ticket.as_deref().filter(|_| self.ends_ticket);
        let level = self.requirements.level;
        self.outcomes.finish(self.version, ticket, self.pending, index, level, &self.recorder)
    }

    /// Sends all rows, or the selected rows, and waits for their results. Returns the index of the
    /// last map that was used for routing.
    async fn attempt(
        &mut self,
        database: &str,
        policy: Option<&str>,
        only: Option<&RowSelection>,
    ) -> MetaIndex {
        let started = match self.shared_result.take() {
            Some(result) => self.start_shared(result, database, policy).await,
            None => self.start(database, policy, only).await,
        };
        let Some((mut map, database, policy)) = started else {
            return self.core.topology.map().index;
        };
        // The loop terminates, because another round happens only if one more field was dropped or
        // a part was split.
        loop {
            map = self.collect_all(map, database, policy).await;
            if self.send_pieces(&map, database, policy).await {
                continue;
            }
            let again = self.settle_covered().await;
            if again.is_empty() {
                return map.index;
            }
            map = self.core.topology.map();
            let rows = selection(self.batch, again.iter());
            self.send_again(&map, database, policy, &rows).await;
        }
    }

    /// Routes and sends rows again with a newer map. They keep their version.
    async fn send_again(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        rows: &RowSelection,
    ) {
        metrics::counter!("quorate_client_rerouted_total").increment(1);
        self.recorder.add(|| Step::Rerouted { index: map.index });
        self.send_all(map, database, policy, Some(rows)).await;
    }

    /// Sends all rows, or the selected rows. Returns the map, database and policy that it used. If
    /// they cannot be resolved, fails the rows and returns `None`.
    pub(super) async fn start(
        &mut self,
        database: &str,
        policy: Option<&str>,
        only: Option<&RowSelection>,
    ) -> Option<(Arc<ClusterMap>, DatabaseId, PolicyId)> {
        match self.resolve(database, policy).await {
            Ok((map, database, policy)) => {
                self.send_all(&map, database, policy, only).await;
                Some((map, database, policy))
            }
            Err(error) => {
                self.take_version();
                let rows = only.map_or_else(|| all_rows(self.batch), row_ids);
                let (code, why) = error.into_reason();
                self.fail(rows, code, why);
                None
            }
        }
    }

    /// Returns the newest map with the ids of the database and the policy. Refreshes the map once
    /// if it lacks them. A client that has never reached its cluster waits for it.
    async fn resolve(
        &self,
        database: &str,
        policy: Option<&str>,
    ) -> Result<(Arc<ClusterMap>, DatabaseId, PolicyId), Error> {
        self.core.reached(self.requirements.deadline).await?;
        let map = self.core.topology.map();
        let find_ids = |map: &ClusterMap| {
            find_policy(map, database, policy).map(|(database, policy)| (database.id, policy.id))
        };
        if let Ok((database, policy)) = find_ids(&map) {
            return Ok((map, database, policy));
        }
        self.recorder.add(|| Step::MapAsked);
        cluster::refresh(self.core, self.requirements.deadline).await;
        let map = self.core.topology.map();
        if map.index == MetaIndex(0) {
            let why = self.core.last_failure();
            let why = why.unwrap_or_else(|| "no node has sent the cluster map".into());
            return Err(Error::refused(Code::Unavailable, why));
        }
        let map = self.create_database(map, database).await?;
        let (database, policy) = find_ids(&map)?;
        Ok((map, database, policy))
    }

    /// Sends the rows that are ready. Then creates the fields and groups that the other rows need,
    /// and sends those too.
    pub(super) async fn send_all(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        only: Option<&RowSelection>,
    ) {
        let (awaiting, conflicts) = self.send_ready(map, database, policy, only).await;
        let awaiting = self.check_drops(database, policy, awaiting, conflicts).await;
        if let Some(awaiting) = awaiting.filter(|awaiting| awaiting.count() > 0) {
            // Box this rare path, so that the future of every write stays small.
            Box::pin(self.complete_all(awaiting)).await;
        }
        self.claim = None;
    }

    /// Sends the rows whose fields and shard groups this map has, and fails the rows that are
    /// invalid under this map. Returns the remaining rows, which wait for new metadata.
    pub(super) async fn send_known(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        only: Option<&RowSelection>,
    ) -> RowsAwaitingMetadata {
        let (awaiting, conflicts) = self.send_ready(map, database, policy, only).await;
        if conflicts.is_empty() {
            return awaiting;
        }
        self.refuse(conflicts);
        // A valid row is held back if a refused row has the same series and time. The refused rows
        // have now failed, so route the remaining rows again.
        let (awaiting, conflicts) =
            self.send_ready(map, database, policy, Some(&awaiting.rows)).await;
        self.refuse(conflicts);
        awaiting
    }

    /// Sends the rows whose fields and groups this map has. Returns the rows that lack metadata,
    /// and the rows that are invalid under this map.
    async fn send_ready(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        only: Option<&RowSelection>,
    ) -> (RowsAwaitingMetadata, Vec<FailedRows>) {
        let mut routed = self.stamp_and_route(map, database, policy, only).await;
        if routed.dropped.is_some() {
            // Expired rows are dropped without being sent, so no node would notice if this
            // machine's clock were far ahead. So check their age again, against the time by which
            // the cluster expires data.
            let time = self.core.trusted_time(self.halfway_deadline()).await.unwrap_or(0);
            if time < self.latest_time {
                self.latest_time = time;
                routed = self.stamp_and_route(map, database, policy, only).await;
            }
        }

        let RoutedRows {
            shards,
            has_conversions,
            waiting,
            held,
            new_fields,
            new_times,
            refused,
            dropped,
        } = routed;
        // Rows that waited for metadata can expire too, because the retention may have been
        // shortened meanwhile.
        if let Some(dropped) = dropped {
            Dropped::join(&mut self.outcomes.dropped, dropped);
        }
        self.send(map, database, policy, shards, has_conversions).await;
        (RowsAwaitingMetadata::new(waiting, held, database, policy, new_fields, new_times), refused)
    }

    /// Waits a limited time until the client has tried once to connect to each node. Returns
    /// whether all those attempts have finished.
    async fn first_dials(&self) -> bool {
        let begun = Instant::now();
        let all_tried = self.core.first_dials(self.halfway_deadline()).await;
        let took = begun.elapsed();
        self.recorder.note(None, || (!took.is_zero()).then_some(Step::NodesAwaited { took }));
        all_tried
    }

    /// Assigns the rows to shards, and fixes the write's version before any row is sent. Each node
    /// reports its highest version when the client connects. So a new client first waits until a
    /// quorum of the owners has reported.
    pub(super) async fn stamp_and_route(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        only: Option<&RowSelection>,
    ) -> RoutedRows {
        let all_tried = self.first_dials().await;
        self.core.check_versions(self.halfway_deadline()).await;
        self.take_version();
        if self.is_version_fixed {
            return self.route(map, database, policy, only);
        }
        let routed = self.route(map, database, policy, only);
        if routed.shards.is_empty() {
            return routed;
        }
        self.is_version_fixed = true;
        if !all_tried {
            let owners: Vec<_> = routed.shards.iter().map(|shard| shard.owners.clone()).collect();
            self.core.wait_for_highest_versions(&owners, self.halfway_deadline()).await;
        }
        self.version = self.ticket.as_deref().map_or(self.version, WriteOrderTicket::send);
        routed
    }

    fn take_version(&mut self) {
        if let Some(version) = self.ticket.as_deref().map(WriteOrderTicket::version) {
            // A write that was sent keeps its version, unless a clock correction has replaced it
            // with a lower one.
            self.version = if self.is_version_fixed { version.min(self.version) } else { version };
        }
    }

    /// The deadline for waits before sending: half of the remaining time. An unresponsive node then
    /// leaves enough time to write to the other nodes.
    pub(super) fn halfway_deadline(&self) -> Instant {
        halfway(Instant::now(), self.requirements.deadline)
    }

    fn route(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        only: Option<&RowSelection>,
    ) -> RoutedRows {
        let found = map.database(database).and_then(|db| Some((db, db.policy(policy)?)));
        let Some((database, policy)) = found else {
            return RoutedRows {
                waiting: only.cloned().unwrap_or_default(),
                ..RoutedRows::default()
            };
        };
        let schema = map.schema(database, policy.id);
        let rules =
            FieldRules { drops: &self.dropped_fields, convert_integers: self.convert_integers };
        let routed = route(database, schema, policy, self.batch, self.latest_time, rules, only);
        if !routed.new_fields.is_empty() && self.claim.is_none() {
            self.claim_fields(schema, policy.id);
        }
        routed
    }

    fn refuse(&mut self, refused: Vec<FailedRows>) {
        for FailedRows { rows, code, .. } in &refused {
            self.recorder.add(|| Step::RowsRefused { rows: rows.len(), code: *code });
        }
        self.outcomes.failed.extend(refused);
    }

    pub(super) fn fail(&mut self, rows: Vec<RowId>, code: Code, why: impl Into<Explanation>) {
        if !rows.is_empty() {
            self.refuse(vec![FailedRows::new(rows, None, code, Certainty::Definite, why.into())]);
        }
    }

    /// Waits for every part, and routes the rows of a part again if its group has changed. The loop
    /// terminates because each round uses a newer map. Returns the map of the last round.
    async fn collect_all(
        &mut self,
        mut map: Arc<ClusterMap>,
        database: DatabaseId,
        policy: PolicyId,
    ) -> Arc<ClusterMap> {
        loop {
            let (moved, Some(index)) = self.outcomes.collect().await else { return map };
            let newer = self.core.topology.reach(index, self.requirements.deadline).await;
            let exists = |map: &Arc<ClusterMap>| {
                map.database(database).is_some_and(|database| database.policy(policy).is_some())
            };
            let in_time = Instant::now() < self.requirements.deadline;
            let Some(newer) = newer.filter(|newer| in_time && exists(newer)) else {
                self.outcomes.give_up(moved);
                return map;
            };
            let rows = selection(self.batch, moved.iter().flat_map(|(_, failed)| &failed.rows));
            self.send_again(&newer, database, policy, &rows).await;
            map = newer;
        }
    }
}

pub(super) fn find_policy<'m>(
    map: &'m ClusterMap,
    database: &str,
    policy: Option<&str>,
) -> Result<(&'m Database, &'m Policy), Error> {
    let found: &Database = map.database_named(database).ok_or_else(|| {
        let advice = Advice::CreateDatabase(database.to_owned());
        Error::refused(
            Code::DatabaseNotFound,
            Explanation::new(format!("{database:?}")).advise([advice]),
        )
    })?;
    crate::lookup::check_changeable(found)?;
    let policy: &Policy = found.policy_named(policy).ok_or_else(|| {
        let name = policy.unwrap_or("the default one");
        Error::refused(Code::PolicyNotFound, format!("{name:?} in database {database:?}"))
    })?;
    Ok((found, policy))
}
