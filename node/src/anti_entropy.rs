//! Anti-entropy: the node checks continually that its replicas have everything that the other
//! owners of the same shards, its *co-owners*, have. It compares incrementally, by a log of recent
//! writes, where Dynamo uses Merkle trees.
//!
//! Every node logs what enters each of its shards ([`crate::arrivals`]), and keeps a cursor into
//! each co-owner's log of that shard. Every few seconds it asks each co-owner what has arrived
//! after the cursors. Usually both have stored the same batches, which sums of hashes show without
//! reading a value. Otherwise the node compares the values of those times, and pulls the missing
//! rows ([`crate::repair`]).
//!
//! Invariant: a replica has everything that entered the co-owner's shard up to the cursor. A cursor
//! is saved only once the data that it covers is folded, and sums are never saved. So a node that
//! starts with a truncated journal or a restored directory has older cursors, and compares more.
//!
//! [`backlog`] decides what to compare with one co-owner, [`rounds`] asks and compares, and
//! [`readiness`] tells readers and operators how far a replica was compared.

mod backlog;
mod readiness;
pub(crate) mod rounds;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId},
    message::{ArrivalList, Arrivals, Failure},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use self::backlog::Backlog;
use crate::{
    arrivals::Ledger,
    context::Context,
    handoff::Handoff,
    repair::{
        Repairs,
        hint_limit::{self, Held},
    },
    replica::Replicas,
    shard::ShardStore,
};

/// The state of anti-entropy on this node.
pub(crate) struct AntiEntropy {
    cx: Arc<Context>,
    /// The log of what has entered each shard, and this node's cursors into the logs of its
    /// co-owners.
    ledger: Arc<Ledger>,
    shards: ShardStore,
    /// Compares values and pulls the missing rows.
    repairs: Arc<Repairs>,
    /// The hint queues. Each answer reports the hints that this node holds for the asking node,
    /// which then waits for them instead of pulling the same rows.
    handoff: Arc<Handoff>,
    started: Instant,
    /// The comparisons that are still to be done with each co-owner.
    backlogs: Mutex<BTreeMap<NodeId, Backlog>>,
    /// Wakes the task in [`rounds`] when a read is waiting for a comparison.
    wake: Notify,
    /// When each co-owner was last told that a read waits for a comparison.
    hurried_co_owners: Mutex<BTreeMap<NodeId, Instant>>,
    /// The shards for which a metric was last published, so that it can be cleared when a shard
    /// goes.
    published_shards: Mutex<BTreeSet<ShardId>>,
}

impl AntiEntropy {
    pub(crate) fn new(replicas: &Replicas, repairs: Arc<Repairs>, handoff: Arc<Handoff>) -> Self {
        Self {
            cx: Arc::clone(&replicas.cx),
            ledger: Arc::clone(&replicas.ledger),
            shards: replicas.shards.clone(),
            repairs,
            handoff,
            started: Instant::now(),
            backlogs: Mutex::default(),
            wake: Notify::new(),
            hurried_co_owners: Mutex::default(),
            published_shards: Mutex::default(),
        }
    }
}

/// Whether anti-entropy runs on this node. It is off if `compare_s` is 0, or if a simulation makes
/// the node act as a release without it.
fn is_enabled(cx: &Context) -> bool {
    cx.config.compare_s > 0 && cx.pool.dialer().local().minor >= Arrivals::MINOR
}

/// The part of the answer to [`Arrivals`] that follows the list of arrivals. It is sent since
/// protocol minor version [`hint_limit::MINOR`].
#[derive(Debug, Serialize, Deserialize)]
struct HintReport {
    /// The hints that the answering node holds for the asking node.
    held: Held,
    /// The shards in the list for which the answering node is itself still waiting for rate-limited
    /// hints.
    awaited: BTreeSet<ShardId>,
}

/// Answers an [`Arrivals`] request with the log entries after the asking node's cursors. It works
/// without a Raft majority, and never waits for a newer map.
pub(crate) fn answer(
    anti_entropy: &AntiEntropy,
    asker: NodeId,
    request: Arrivals,
    payload: &[u8],
) -> Result<(ArrivalList, Bytes), Failure> {
    let malformed =
        |error: postcard::Error| anti_entropy.cx.failure(Code::Malformed, error.to_string());
    let cursors: Vec<(ShardId, u64)> = postcard::from_bytes(payload).map_err(malformed)?;
    let snapshot = anti_entropy.cx.routing.current();
    let is_behind = snapshot.map.index < request.meta_index;
    let may_own = |shard| {
        is_behind || snapshot.shard(shard).is_none_or(|place| place.owners.contains(&asker))
    };
    let (position, list) = anti_entropy.ledger.since(&cursors.into_iter().collect(), may_own);
    let mut payload = postcard::to_stdvec(&list).map_err(malformed)?;
    if anti_entropy.cx.pool.dialer().local().minor >= hint_limit::MINOR {
        let limit = &anti_entropy.repairs.hint_limit;
        let (bytes, shards) = anti_entropy.handoff.remaining(asker);
        let listed = list.iter().map(|(shard, _)| *shard);
        let report = HintReport {
            held: Held { rate_limit: limit.own_limit(), bytes, shards },
            awaited: listed.filter(|shard| limit.pacing(*shard).is_none()).collect(),
        };
        payload = postcard::to_extend(&report, payload).map_err(malformed)?;
    }
    Ok((ArrivalList { position, hints: anti_entropy.handoff.pending(asker) }, payload.into()))
}
