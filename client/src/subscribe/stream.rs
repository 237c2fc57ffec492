//! Runs a subscription's request to one node. The requests of all subscriptions share one stream to
//! that node.
//!
//! Invariants: the request always matches the shards that [`super::assign`] currently wants from
//! the node. Every answer is verified before it is accepted. Only a gateway's forwarding
//! subscription waits for a slow consumer. It does so by ending its request, and sending it again
//! when its buffer has space.

use std::{
    ops::{ControlFlow, Range},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures_util::future::select_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    id::{NodeId, ShardId},
    message::{Bodies, Follow, FollowMatching, FollowShard, Followed, MAX_FOLLOWED},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{
    SharedSubscriptionState, StoredBatch, catch_up::positions, forwarding, shards::RequestedShards,
};
use quorate_transport::connection::{Connection, RequestError};

/// Follows a node until the subscription ends.
pub(super) async fn run(
    shared: Arc<SharedSubscriptionState>,
    node: NodeId,
    mut requested: watch::Receiver<RequestedShards>,
) {
    let mut checked = shared.core.topology.reloads();
    loop {
        let now = requested.borrow_and_update().clone();
        let following = async {
            if now.is_empty() {
                return std::future::pending().await;
            }
            if now.iter().any(|(_, is_source)| *is_source) {
                forwarding::wait_for_consumer(&shared).await;
            }

            let reloads = shared.core.topology.reloads();
            if reloads != checked && Box::pin(check_journal(&shared, node, &now)).await {
                checked = reloads;
            }
            let Err(why) = follow_node(&shared, node, &now).await else { return };

            tracing::debug!(node = shared.core.name_of(node), %why, "the subscription switches to other replicas for the shards of this node");
            let reason = why.of(&shared.core.name_of(node));
            let until = shared.shards.locked().failed(node, why.code(), reason, Instant::now());
            shared.replan_needed.notify_one();
            shared.progress.notify_one();
            // Back off before asking this node again. Meanwhile the `assign` task, which was just
            // notified, may give this node's shards to other owners.
            sleep_until(until).await;
        };

        tokio::select! {
            biased;
            changed = requested.changed() => if changed.is_err() { return },
            () = following => {}
        }
    }
}

/// Detects shards whose journal position on a node has gone back, as after a restore. Returns
/// whether the node has answered.
async fn check_journal(
    shared: &SharedSubscriptionState,
    node: NodeId,
    requested: &RequestedShards,
) -> bool {
    let core = &shared.core;
    let mut has_answered = false;
    for shards in requested.chunks(MAX_FOLLOWED) {
        let names = |&(shard, _): &(ShardId, bool)| FollowShard {
            shard,
            after: None,
            bodies: Bodies::None,
        };
        let shards: Vec<_> = shards.iter().map(names).collect();
        let index = core.topology.map().index;
        for (shard, (owner, end)) in positions(shared, node, index, &shards).await {
            shared.shards.locked().check_end(shard, owner, end);
            has_answered = true;
        }
    }
    has_answered
}

/// Why a node is not followed any more.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("it is down")]
    Down,
    #[error("it ended the stream of batches")]
    Ended,
    #[error("it sent a batch that is damaged or does not match its announcement")]
    Wrong,
}

impl FollowError {
    /// The error message, for the node with this name.
    fn of(&self, node: &str) -> String {
        format!("node {node}: {self}")
    }

    const fn code(&self) -> Code {
        match self {
            Self::Request(error) => error.code(),
            Self::Down => Code::Unavailable,
            Self::Ended | Self::Wrong => Code::Internal,
        }
    }
}

/// Processes the answers of a node, and returns when the request must be sent again.
async fn follow_node(
    shared: &Arc<SharedSubscriptionState>,
    node: NodeId,
    requested: &RequestedShards,
) -> Result<(), FollowError> {
    let core = &shared.core;
    let connection = core.connection(node).ok_or(FollowError::Down)?;
    let meta_index = core.topology.map().index;
    let shards = shared.shards.locked().request(node, requested);
    let calls = shards.chunks(MAX_FOLLOWED).map(|shards| {
        Box::pin(listen(shared, &connection, node, Follow { meta_index, shards: shards.to_vec() }))
    });
    let calls: Vec<_> = calls.collect();
    drop(shards);
    if calls.is_empty() {
        // The node no longer owns any of the wanted shards, so wait until the `assign` task changes
        // `requested`.
        return std::future::pending().await;
    }
    select_all(calls).await.0
}

async fn listen(
    shared: &Arc<SharedSubscriptionState>,
    connection: &Connection,
    node: NodeId,
    request: Follow,
) -> Result<(), FollowError> {
    let has_bodies = request.shards.iter().any(|shard| shard.bodies != Bodies::None);
    let condition = shared.options.condition.clone().filter(|_| has_bodies);

    // Set when the listener stops: true if the request must be sent again, false if the node has
    // sent a wrong batch.
    let is_again = Arc::new(OnceLock::new());
    let shared = Arc::clone(shared);
    let verdict = Arc::clone(&is_again);
    let listener =
        move |(notice, body): (Followed, Bytes)| match take(&shared, node, &notice, &body) {
            Ok(false) => ControlFlow::Continue(()),
            taken => {
                verdict.get_or_init(|| taken.is_ok());
                ControlFlow::Break(())
            }
        };
    match condition {
        Some(condition) => {
            connection.listen(&FollowMatching { follow: request, condition }, listener).await?;
        }
        None => connection.listen(&request, listener).await?,
    }
    match is_again.get() {
        Some(true) => Ok(()),
        Some(false) => Err(FollowError::Wrong),
        None => Err(FollowError::Ended),
    }
}

/// Processes one answer, and returns whether the request must be sent again.
fn take(
    shared: &SharedSubscriptionState,
    node: NodeId,
    notice: &Followed,
    body: &[u8],
) -> Result<bool, FollowError> {
    let batch = if body.is_empty() {
        None
    } else {
        // Copy the body, so that a buffered batch does not keep the whole receive buffer alive.
        parse(shared, node, notice, Bytes::copy_from_slice(body))?
    };

    let mut shards = shared.shards.locked();
    // Queue the events while `shards` is still locked. Batches from two nodes then reach the
    // consumer in the order in which `shards` has accepted them.
    let mut events = shared.events.locked();
    let is_full = events.bytes() + shards.held_bytes() > shared.options.buffer_bytes;
    if shared.is_forwarding && batch.is_some() && is_full {
        return Ok(true);
    }

    let now = Instant::now();
    let taken = shards.take(node, notice, batch.is_some(), now);
    if let Some(gap) = taken.gap {
        events.gap(gap, times_of(shared, gap.shard));
    }
    let batch = batch.filter(|_| taken.deliver).and_then(|batch| shards.hold(batch, now));
    if let Some(batch) = batch.filter(StoredBatch::is_wanted) {
        events.batch(batch);
    }
    let held = shards.held_bytes();
    drop((events, shards));

    if held > shared.options.buffer_bytes / 2 {
        forwarding::release(shared);
    }
    if taken.deliver {
        shared.batch_held_back.notify_one();
    }
    if taken.gap.is_some() || taken.deliver {
        shared.wake_consumer();
    }
    if notice.length > 0 && body.is_empty() {
        shared.batch_announced.notify_one();
    }
    if taken.begun {
        shared.progress.notify_one();
    }
    Ok(taken.must_resend)
}

/// The time range of a shard's group, or all times if the client's map does not have the shard yet.
pub(super) fn times_of(shared: &SharedSubscriptionState, shard: ShardId) -> Range<i64> {
    let map = shared.core.topology.map();
    map.shard(shard).map_or(i64::MIN..i64::MAX, |place| place.group.start..place.group.end)
}

/// Verifies a batch. Returns its series that meet the subscription's condition, if there are any.
fn parse(
    shared: &SharedSubscriptionState,
    node: NodeId,
    notice: &Followed,
    body: Bytes,
) -> Result<Option<StoredBatch>, FollowError> {
    let encoded = EncodedBatch::parse(body).map_err(|_| FollowError::Wrong)?;
    let part = encoded.header().part;
    if (part.batch, part.shard) != (notice.batch, notice.shard) {
        return Err(FollowError::Wrong);
    }

    let is_whole =
        encoded.bytes().len() == notice.length as usize && encoded.checksum() == notice.checksum;
    let wanted = match &shared.matcher {
        // To bound its work, a node may send series that fail the condition.
        Some(matcher) => encoded
            .with_series(&|key| matcher.decide(key) == Some(true))
            .map_err(|_| FollowError::Wrong)?,
        None if is_whole => Some(encoded),
        None => return Err(FollowError::Wrong),
    };

    let filter = shared.filter.clone();
    Ok(wanted.map(|encoded| StoredBatch { encoded, node, sequence: notice.sequence, filter }))
}
