//! Stands in for the answer of a co-owner that speaks protocol 1.1 or 1.2, and so keeps no log.
//!
//! Invariant: each shard is compared as a whole once for every process of the co-owner, and again if it changes there while
//! nothing arrives here. Otherwise this node's own log says which times are being written, and these are compared by
//! values, with everything that lies later. The cursors are positions in that log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    id::ShardId,
    message::{ArrivalList, ShardState, Shards},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::time::Instant;

use super::{
    AntiEntropy,
    rounds::{MAX_ANSWER, malformed},
};
use crate::arrivals::{Extent, ShardArrivals};

pub(super) async fn arrivals(
    anti_entropy: &AntiEntropy,
    connection: &Arc<Connection>,
    deadline: Instant,
) -> Result<(ArrivalList, ShardArrivals), RequestError> {
    let (_, states) = connection.exchange(&Shards {}, Bytes::new(), deadline, MAX_ANSWER).await?;
    let states: Vec<ShardState> =
        postcard::from_bytes(&states).map_err(|it| malformed(&anti_entropy.cx, &it))?;
    let sizes: BTreeMap<ShardId, (u64, u64)> =
        states.iter().map(|state| (state.shard, (state.bytes, state.fresh_bytes))).collect();

    let (owner, mut backlogs) = (connection.node(), anti_entropy.backlogs());
    let backlog = backlogs.entry(owner).or_default();
    let (cursors, before) = (&mut backlog.cursors, &backlog.sizes);
    cursors.retain(|_, cursor| *cursor > 0);
    let (position, mut list) = anti_entropy.ledger.since(cursors, |it| cursors.contains_key(&it));
    for arrival in list.iter_mut().flat_map(|(_, arrivals)| arrivals) {
        (arrival.to, arrival.sum) = (i64::MAX, 0);
    }
    let is_written = |shard| list.binary_search_by_key(shard, |(id, _)| *id).is_ok();
    let unexplained =
        sizes.iter().filter(|(id, size)| before.get(*id) != Some(*size) && !is_written(*id));
    for (shard, _) in unexplained {
        cursors.remove(shard);
    }
    let map = &anti_entropy.cx.routing.current().map;
    let shared = map.shards().filter(|place| place.shard.owners.contains(&owner));
    // The co-owner may have shards that this node's map does not have yet.
    let all: BTreeSet<ShardId> =
        shared.map(|it| it.shard.id).chain(sizes.keys().copied()).collect();
    let whole = all.into_iter().filter(|shard| !cursors.contains_key(shard));
    list.extend(whole.map(|shard| (shard, vec![Extent::ALL.at(position)])));
    backlog.sizes = sizes;
    Ok((ArrivalList { position, hints: anti_entropy.intake.has_hints().into() }, list))
}
