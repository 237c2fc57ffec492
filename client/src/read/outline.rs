//! Lets a read skip shards or replicas, by first asking the owners for an *outline* of each shard.
//! An outline has a lower bound for the query's series keys in the shard, and may have a stored
//! digest of the shard. An owner reads no values to make it.
//!
//! Outlines cost a round trip, so they are fetched only in two cases:
//!
//! - A read with a limit returns only the series with the smallest keys. The lower bounds show
//!   which shards have them.
//! - A read of whole measurements may cover shards whose time range is over. If the asked owners
//!   have stored the same digest of such a shard, reading one of them is enough.
//!
//! Invariant: an outline is used only if as many owners as the level requires have sent one, after
//! the read began. It therefore covers every write that the read must return.

use bytes::Bytes;
use quorate_protocol::{id::NodeId, message::Question};

use super::{
    gather::{MIN_GATHERED_SHARDS, ShardRequestBatcher, ShardSection},
    owners::pages::piece,
    plan::ShardReadPlan,
    query::Query,
};

/// Returns a request for an *outline* of each shard: a lower bound for the query's series keys, and
/// perhaps a digest of the shard. Outlines let a read skip shards or replicas. Returns `None` if
/// they are not worth a round trip.
pub(super) fn question(query: &Query, shards: &[ShardReadPlan]) -> Option<Question> {
    let reads_all = query.limit.is_none() && query.tags.is_empty() && query.condition.is_none();
    let digest = reads_all && shards.iter().any(|shard| shard.has_ended && shard.required() > 1);
    let may_end_early = query.limit.is_some() && shards.len() >= MIN_GATHERED_SHARDS;
    let measurement = query.measurement.clone();
    let from = query.from;
    let to = query.to;
    (digest || may_end_early).then_some(Question::Outline { measurement, from, to, digest })
}

/// Asks the owners of each shard for a lower bound of the query's series keys, and perhaps for a
/// digest of the shard. Returns the shards with those answers recorded in them. Shards that have no
/// rows for the query are left out.
pub(super) async fn refine(shards: Vec<ShardReadPlan>, question: Question) -> Vec<ShardReadPlan> {
    let Some(first) = shards.first() else { return shards };
    let mut batcher = ShardRequestBatcher::new(first, question);
    let mut asked = Vec::with_capacity(shards.len());
    for shard in &shards {
        let mut owners = shard.owners.clone();
        shard.order.sort(&mut owners, |node| shard.core.rank(node));
        owners.truncate(shard.required());
        let sections: Vec<_> = owners.iter().map(|node| batcher.enlist(shard, *node)).collect();
        asked.push((owners, sections));
    }
    batcher.send();
    let mut refined = Vec::with_capacity(shards.len());
    for (shard, (owners, sections)) in shards.into_iter().zip(asked) {
        let mut outlines = Vec::with_capacity(sections.len());
        for section in sections {
            outlines.extend(section.await.ok().and_then(ReplicaOutline::read));
        }
        let is_known = !outlines.is_empty() && outlines.len() == shard.required();
        refined.extend(if is_known { with_outline(shard, owners, &outlines) } else { Some(shard) });
    }
    refined
}

/// One owner's summary of a shard, which lets a read skip the shard or some of its replicas.
struct ReplicaOutline {
    /// No series of the query sorts before this key. `None` if the owner has no rows for the query.
    floor: Option<Bytes>,
    digest: Option<Bytes>,
}

impl ReplicaOutline {
    fn read(ShardSection { mut entries, is_complete }: ShardSection) -> Option<Self> {
        let floor = piece(&mut entries);
        let digest = piece(&mut entries);
        (is_complete && entries.is_empty()).then_some(Self { floor, digest })
    }
}

/// Returns the shard, updated with what its owners have reported: a lower bound for its series
/// keys, and whether their copies are equal. If no owner has rows for the query, gives the shard's
/// share of the memory to the other shards and returns `None`.
fn with_outline(
    shard: ShardReadPlan,
    owners: Vec<NodeId>,
    outlines: &[ReplicaOutline],
) -> Option<ShardReadPlan> {
    let Some(floor) = outlines.iter().filter_map(|outline| outline.floor.clone()).min() else {
        shard.budget.release(shard.required());
        return None;
    };
    let digest = &outlines.first()?.digest;
    Some(if digest.is_some() && outlines.iter().all(|other| other.digest == *digest) {
        ShardReadPlan { floor, owners, has_equal_copies: true, ..shard }
    } else {
        ShardReadPlan { floor, ..shard }
    })
}
