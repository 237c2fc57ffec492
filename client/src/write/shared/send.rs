//! Makes the first attempt of a shared write, and hands each call the results of its own rows.
//!
//! Invariants: nothing but the parts is awaited. If a row needs a connection, metadata or budget
//! first, it stays unsent, and its call waits for that alone. A call is answered as soon as the
//! parts with its own rows have ended.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use quorate_protocol::{id::ShardId, map::ClusterMap};
use tokio::task::coop::unconstrained;

use super::{
    InFlightParts, SharedWrites,
    member::{SharedAttempt, SharedPart, SharedResult, is_refusal},
    open::{JoinedCall, OpenWrite, RowOrigin, SharingKey},
};
use crate::{
    error::PendingRows,
    write::{
        WhenBudgetFull, WriteCoordinator, covered::CoveredPart, outcomes::StartedPart,
        part::PartResult, route::RowSelection,
    },
};

/// A call whose parts have not all ended.
struct WaitingCall {
    call: JoinedCall,
    ended_parts: Vec<SharedPart>,
    open_parts: usize,
}

/// The rows of one part, by the index of their call, and as positions in that call's batch.
type RowsByCall = BTreeMap<usize, RowSelection>;

pub(super) async fn send(
    writes: Arc<SharedWrites>,
    write: OpenWrite,
    mut in_flight: BTreeMap<ShardId, InFlightParts>,
) {
    let OpenWrite { key, ticket, batch, origins, calls, deadline, unsent, .. } = write;
    let ticket = Arc::new(ticket);
    // The database's name serves only a history, which no shared write has.
    let mut coordinator = WriteCoordinator::without_ticket(
        &writes.core,
        "",
        &batch,
        PendingRows::all(None),
        &key.options(),
        WhenBudgetFull::LeaveToCalls,
    );
    coordinator.ticket = Some(Arc::clone(&ticket));
    coordinator.requirements.deadline = deadline;

    let map = writes.core.topology.map();
    unconstrained(coordinator.send_routable(&map, key)).now_or_never();
    let version = coordinator.is_version_fixed.then_some(coordinator.version);
    let started = coordinator.into_started_parts();
    drop((batch, unsent));

    let SharingKey { database, policy, .. } = key;
    let attempt = Arc::new(SharedAttempt { ticket, version, map, database, policy });
    let mut calls = WaitingCalls::new(calls, attempt);
    let mut parts = FuturesUnordered::new();
    for StartedPart { shard, rows, result, .. } in started {
        let rows = calls.expect_part(&rows, &origins);
        parts.push(result.map(move |result| (shard, rows, result)));
    }
    calls.answer_those_without_parts();

    // A part has no result only if the runtime has stopped. The calls report that.
    while let Some((shard, rows, Ok(result))) = parts.next().await {
        if is_refusal(&result) {
            writes.pause(database);
        }
        // The next write leaves first, so that the nodes work while these callers run.
        in_flight.remove(&shard);
        calls.end_part(rows, result);
    }
}

impl WriteCoordinator<'_> {
    /// Starts the parts of the rows for which the map has a shard.
    async fn send_routable(&mut self, map: &ClusterMap, key: SharingKey) {
        if self.core.reached(self.requirements.deadline).await.is_ok() {
            let routed = self.stamp_and_route(map, key.database, key.policy, None).await;
            self.send(map, key.database, key.policy, routed.shards, routed.has_conversions).await;
        }
    }

    fn into_started_parts(self) -> Vec<StartedPart> {
        self.outcomes.started
    }
}

struct WaitingCalls {
    /// A call becomes `None` when it is answered.
    calls: Vec<Option<WaitingCall>>,
    attempt: Arc<SharedAttempt>,
}

impl WaitingCalls {
    fn new(calls: Vec<JoinedCall>, attempt: Arc<SharedAttempt>) -> Self {
        let waiting = |call| Some(WaitingCall { call, ended_parts: Vec::new(), open_parts: 0 });
        Self { calls: calls.into_iter().map(waiting).collect(), attempt }
    }

    /// Divides the rows of a part among their calls, and makes those wait for it.
    fn expect_part(&mut self, rows: &RowSelection, origins: &[Vec<RowOrigin>]) -> RowsByCall {
        let mut by_call = RowsByCall::new();
        for (rows, origins) in rows.iter().zip(origins) {
            for RowOrigin { call, row } in rows.iter().map(|row| origins[*row as usize]) {
                let Some(waiting) = &mut self.calls[call] else { continue };
                let own = by_call.entry(call).or_insert_with(|| {
                    waiting.open_parts += 1;
                    vec![Vec::new(); waiting.call.measurements]
                });
                own[row.measurement as usize].push(row.row);
            }
        }
        by_call
    }

    fn answer_those_without_parts(&mut self) {
        for index in 0..self.calls.len() {
            self.answer_if_complete(index);
        }
    }

    fn end_part(&mut self, rows: RowsByCall, mut result: PartResult) {
        // The part is decoded once for all calls. If that fails, each of them tries alone.
        let covered = result.covered.as_ref().and_then(CoveredPart::places).map(Arc::new);
        if covered.is_some() {
            result.covered = None;
        }

        for (index, rows) in rows {
            if let Some(waiting) = &mut self.calls[index] {
                let part = SharedPart { rows, result: result.clone(), covered: covered.clone() };
                waiting.ended_parts.push(part);
                waiting.open_parts -= 1;
            }
            self.answer_if_complete(index);
        }
    }

    fn answer_if_complete(&mut self, index: usize) {
        if let Some(waiting) = self.calls[index].take_if(|waiting| waiting.open_parts == 0) {
            let attempt = Arc::clone(&self.attempt);
            // The caller may have been dropped.
            let _ = waiting.call.answer.send(SharedResult { attempt, parts: waiting.ended_parts });
        }
    }
}
