//! Anti-entropy: the node checks continually that its replica of each shard has everything that the
//! shard's other owners have. These other owners are called *co-owners*. Dynamo compares replicas
//! with Merkle trees. This module instead compares them incrementally, with a log of recent writes.
//!
//! Every node logs the writes that enter each of its shards ([`crate::arrivals`]). It also keeps a
//! *cursor* for each shard and co-owner: the position in the co-owner's log up to which it has
//! compared. Every few seconds it asks each co-owner what has arrived after the cursors. Usually
//! both nodes have stored the same batches. They find that out by comparing sums of the batches'
//! hashes, without reading a value. If the sums differ, the node compares the values in the time
//! range of those batches, and pulls the missing rows ([`crate::repair`]).
//!
//! Invariant: a replica has everything that entered the co-owner's shard up to the cursor. A cursor
//! is saved only once the data that it covers is folded into the shard's file, and the sums of
//! hashes are never saved. So a node that starts with a truncated journal or a restored directory
//! has older cursors, and compares more.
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
    encoding::{self, EncodingError},
    id::{NodeId, ShardId},
    message::{ArrivalList, Arrivals, Failure},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use self::backlog::ComparisonBacklog;
use crate::{
    arrivals::ArrivalLedger,
    context::NodeContext,
    handoff::Handoff,
    repair::{RepairService, hint_limit::HintBacklog},
    replica::LocalReplicas,
    shard::ShardStore,
};

/// The state of anti-entropy on this node.
pub(crate) struct AntiEntropy {
    cx: Arc<NodeContext>,
    /// The log of what has entered each shard, and this node's cursors into the logs of its
    /// co-owners.
    ledger: Arc<ArrivalLedger>,
    shards: ShardStore,
    /// Compares values and pulls the missing rows.
    repairs: Arc<RepairService>,
    /// The hint queues. When a co-owner asks for this node's recent writes, the answer also reports
    /// the hints that are queued for that co-owner. The co-owner then waits for those hints instead
    /// of pulling the same rows.
    handoff: Arc<Handoff>,
    started: Instant,
    /// The comparisons that are still to be done with each co-owner.
    backlogs: Mutex<BTreeMap<NodeId, ComparisonBacklog>>,
    /// Wakes the task in [`rounds`] when a read is waiting for a comparison.
    wake: Notify,
    /// When this node last told each co-owner that a read is waiting for the two to compare their
    /// replicas.
    hurried_co_owners: Mutex<BTreeMap<NodeId, Instant>>,
    /// The shards for which this module last published a metric. They are remembered so that the
    /// metric can be cleared when the node no longer has the shard.
    published_shards: Mutex<BTreeSet<ShardId>>,
}

impl AntiEntropy {
    pub(crate) fn new(
        replicas: &LocalReplicas,
        repairs: Arc<RepairService>,
        handoff: Arc<Handoff>,
    ) -> Self {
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

/// Whether anti-entropy runs on this node. It is off if `compare_s` is 0.
fn is_enabled(cx: &NodeContext) -> bool {
    cx.config.compare_s > 0
}

/// A report on undelivered hints. It is appended to the answer to [`Arrivals`], the request for a
/// node's recent writes.
#[derive(Debug, Serialize, Deserialize)]
struct HintReport {
    /// The hints that the answering node holds for the asking node.
    held: HintBacklog,
    /// The shards for which the answering node is itself still waiting for rate-limited hints. Only
    /// shards that appear in the same answer are named.
    awaited: BTreeSet<ShardId>,
}

/// Answers an [`Arrivals`] request, in which another owner asks for this node's recent writes. The
/// request says how far the asker has compared each shard's log of writes, and the answer lists the
/// later entries. This works without a Raft majority, and never waits for a newer map.
pub(crate) fn answer(
    anti_entropy: &AntiEntropy,
    asker: NodeId,
    request: Arrivals,
    payload: &[u8],
) -> Result<(ArrivalList, Bytes), Failure> {
    let malformed =
        |error: EncodingError| anti_entropy.cx.failure(Code::Malformed, error.to_string());
    let cursors: Vec<(ShardId, u64)> = encoding::from_bytes(payload).map_err(malformed)?;
    let snapshot = anti_entropy.cx.routing.current();
    let is_behind = snapshot.map.index < request.meta_index;

    // If this node's map cannot tell whether the asker owns a shard, the shard is listed.
    let may_own = |shard| {
        is_behind || snapshot.shard(shard).is_none_or(|place| place.owners.contains(&asker))
    };
    let (position, list) = anti_entropy.ledger.since(&cursors.into_iter().collect(), may_own);

    let limit = &anti_entropy.repairs.hint_limit;
    let (bytes, shards) = anti_entropy.handoff.remaining(asker);
    let listed = list.iter().map(|(shard, _)| *shard);
    let report = HintReport {
        held: HintBacklog { rate_limit: limit.own_limit(), bytes, shards },
        awaited: listed.filter(|shard| limit.pacing(*shard).is_none()).collect(),
    };
    let payload = encoding::to_vec(&(&list, report)).map_err(malformed)?;
    Ok((ArrivalList { position, hints: anti_entropy.handoff.pending(asker) }, payload.into()))
}
