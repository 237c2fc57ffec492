//! Waits until a subscription has received all batches that the owners have stored so far.
//!
//! Invariant: the owners are asked for their journal positions after the call has begun, so the
//! positions cover every write that was acknowledged before. To learn an owner's position, this
//! module sends it a new `Follow` request, because the first answer to that request states the
//! position.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId, Sequence, ShardId},
    message::{Bodies, Follow, FollowShard, Followed, MAX_FOLLOWED},
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{SharedSubscriptionState, assign, refresh};
use crate::error::Error;

/// How often a catch-up checks whether the subscription has received all batches that the owners
/// had stored when the catch-up began.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn run(
    shared: Arc<SharedSubscriptionState>,
    deadline: Instant,
) -> Result<(), Error> {
    let late = |_| {
        Error::refused(
            Code::DeadlineExceeded,
            "the newest batches of the subscription have not arrived in time",
        )
    };
    timeout_at(deadline, Box::pin(wait(&shared, deadline))).await.map_err(late)?
}

async fn wait(shared: &SharedSubscriptionState, deadline: Instant) -> Result<(), Error> {
    shared.core.check_open()?;

    refresh(&shared.core, deadline).await;
    let map = shared.core.topology.map();
    let mut asked = BTreeMap::<_, Vec<_>>::new();
    let mut ends = BTreeMap::new();
    for shard in assign::shards_of(shared, &map)? {
        ends.insert(shard.id, Vec::new());
        let names = FollowShard { shard: shard.id, after: None, bodies: Bodies::None };
        for node in &shard.owners {
            asked.entry(*node).or_default().push(names);
        }
    }

    let mut calls = Vec::new();
    for (node, shards) in &asked {
        for shards in shards.chunks(MAX_FOLLOWED) {
            calls.push(positions(shared, *node, map.index, shards));
        }
    }
    for (shard, end) in join_all(calls).await.into_iter().flatten() {
        ends.entry(shard).or_default().push(end);
    }

    let silent = ends.iter().find(|(_, ends)| ends.is_empty()).map(|(shard, _)| *shard);
    let up = |node| shared.core.is_live(node);
    while !ends.is_empty() {
        sleep(POLL_INTERVAL).await;
        ends.retain(|id, ends| {
            !ends.is_empty() && !shared.shards.locked().has_reached(*id, ends, up)
        });
    }

    match silent {
        Some(id) => {
            Err(Error::refused(Code::Unavailable, format!("no replica of shard {id} answers")))
        }
        None => Ok(()),
    }
}

/// Asks one node how far its journal reaches for each shard, as the sequence number of the last
/// record. Shards for which the node does not answer are left out.
pub(super) async fn positions(
    shared: &SharedSubscriptionState,
    node: NodeId,
    meta_index: MetaIndex,
    shards: &[FollowShard],
) -> Vec<(ShardId, (NodeId, Sequence))> {
    let Some(connection) = shared.core.connection(node) else { return Vec::new() };
    let mut left = shards.len();
    let (found, all) = mpsc::channel();
    // Before it sends any batch, the node answers once for each shard: with its position in the
    // journal, or with a notice that it does not serve the shard.
    let listener = move |(first, _): (Followed, _)| {
        if first.ended.is_none() {
            let _ = found.send((first.shard, (node, first.sequence)));
        }
        left -= 1;
        if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let request = Follow { meta_index, shards: shards.to_vec() };
    // Ignore a failure of this node. The caller can work with the journal positions that the other
    // owners report.
    let _ = connection.listen(&request, listener).await;
    all.try_iter().collect()
}
