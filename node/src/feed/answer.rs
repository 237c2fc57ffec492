//! Streams the newly stored batches of some shards to a follower.
//!
//! Invariants: for each shard, the stream first states its starting position, and then has every
//! batch in order. If the follower was too slow and missed batches, the next answer counts them.
//! Rows that entered without a batch are reported as a gap before the next batch. The bytes in
//! flight on one stream are bounded, however many followers share it, because they stay in memory
//! even after the ring has dropped them. The follower's grants are checked for as long as the
//! stream lasts.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    id::{BatchId, DatabaseId, NodeId, Sequence, ShardId, Version},
    map::ClusterMap,
    message::{Bodies, Failure, Follow, FollowShard, Followed, MAX_FOLLOWED},
    select::Condition,
};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::{ChangeFeeds, FeedMembership, FollowerWaker, filter::SeriesFilter, ring::FeedEntry};
use crate::{context::NodeContext, executor::Stopped, routing::RoutingSnapshot};

/// The most batches of one shard that are sent before other shards get their turn.
const BATCHES_IN_A_ROW: usize = 16;

const SENT_BATCHES: &str = "quorate_feed_told_batches_total";
const SENT_BYTES: &str = "quorate_feed_sent_bytes_total";
const MISSED_METRIC: &str = "quorate_feed_missed_batches_total";

/// One shard of a follower.
struct FollowedShard {
    wanted: FollowShard,
    /// `None` once the shard can no longer be followed.
    membership: Option<FeedMembership>,
    cursor: u64,
    /// The number of missed batches that the follower has not been told of yet.
    missed: u64,
    /// The shard's count of ingests without a batch, as far as the follower knows of them.
    added: u64,
}

/// A batch in flight, and its share of `send_bytes`.
struct InFlightFeedBatch {
    batch: Bytes,
    _share: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for InFlightFeedBatch {
    fn as_ref(&self) -> &[u8] {
        &self.batch
    }
}

/// The state that the followers on one stream share. The lock gives them turns to send, and the
/// semaphore holds the free share of `send_bytes`.
#[derive(Default)]
pub(crate) struct FeedFlowControl(Mutex<Option<Arc<Semaphore>>>);

/// The connection to a follower has ended.
pub(crate) struct FollowerDisconnected;

impl From<Stopped> for FollowerDisconnected {
    fn from(Stopped: Stopped) -> Self {
        Self
    }
}

/// The receiver of a feed.
pub(crate) trait FeedFollower: Send + Sync {
    /// Whether the follower may read a database, by the grants in this map.
    fn may_read(&self, map: &ClusterMap, database: DatabaseId) -> bool;

    /// Sends one frame, and waits while the follower does not read.
    fn send(
        &mut self,
        frame: &Followed,
        body: Bytes,
    ) -> impl Future<Output = Result<(), FollowerDisconnected>> + Send;
}

impl ChangeFeeds {
    /// Sends the batches of the wanted shards as they are synced. Returns the failure that ends the
    /// answer.
    pub(crate) async fn serve(
        &self,
        cx: &NodeContext,
        request: Follow,
        condition: Option<Condition>,
        flow_control: &FeedFlowControl,
        follower: &mut impl FeedFollower,
    ) -> Result<Failure, FollowerDisconnected> {
        let unique =
            request.shards.iter().map(|position| position.shard).collect::<HashSet<_>>().len();
        if unique != request.shards.len() || unique == 0 {
            return Ok(cx.failure(
                Code::Malformed,
                "the list of shards to follow is empty or names a shard twice",
            ));
        }
        if unique > MAX_FOLLOWED {
            return Ok(cx.failure(
                Code::LimitExceeded,
                "the subscription names too many shards; help: split it",
            ));
        }

        let filter = match condition {
            Some(condition) => {
                match SeriesFilter::compile(condition, self.filters.clone()).await? {
                    Ok(filter) => Some(filter),
                    Err(error) => return Ok(cx.failure(Code::Invalid, error.to_string())),
                }
            }
            None => None,
        };

        let mut changes = cx.routing.changes();
        let Ok(snapshot) = cx.snapshot_for(request.meta_index).await else {
            return Ok(cx.failure(Code::StaleMeta, ""));
        };

        // Join each feed, and send its starting position. All shards begin dirty, so that each is
        // read once.
        let dirty = request.shards.iter().map(|_| true.into()).collect();
        let waker = Arc::new(FollowerWaker { dirty, ..FollowerWaker::default() });
        let mut shards = Vec::with_capacity(request.shards.len());
        for (index, wanted) in request.shards.into_iter().enumerate() {
            let membership = may_follow(cx.node, &snapshot, follower, wanted.shard)
                .is_ok()
                .then(|| self.join(wanted.shard, wanted.after, &waker, index));
            if let Some(FeedMembership { start, .. }) = &membership {
                let beginning = Followed {
                    sequence: start.sequence,
                    gap: start.gap,
                    ..empty_frame(wanted.shard)
                };
                follower.send(&beginning, Bytes::new()).await?;
            }
            let cursor = membership.as_ref().map_or(0, |membership| membership.start.cursor);
            let added = membership.as_ref().map_or(0, |membership| membership.added);
            shards.push(FollowedShard { wanted, membership, cursor, missed: 0, added });
        }
        drop(snapshot);

        let mut ended_shards: HashSet<ShardId> = HashSet::new();
        loop {
            // End the shards that the present map no longer allows. The answer ends with the last
            // of them.
            changes.mark_unchanged();
            let snapshot = cx.routing.current();
            let mut last = None;
            for shard in &mut shards {
                let id = shard.wanted.shard;
                let Err(code) = may_follow(cx.node, &snapshot, follower, id) else { continue };
                last = Some(code);
                if ended_shards.insert(id) {
                    shard.membership = None;
                    if code == Code::ShardGone {
                        self.remove(id);
                    }
                    follower
                        .send(&Followed { ended: Some(code), ..empty_frame(id) }, Bytes::new())
                        .await?;
                }
            }
            if let (Some(code), true) = (last, ended_shards.len() == shards.len()) {
                return Ok(cx.failure(code, "this node no longer has these shards"));
            }
            drop(snapshot);

            // This loop runs until the map changes.
            while !changes.has_changed().unwrap_or(true) {
                for (shard, dirty) in shards.iter_mut().zip(&waker.dirty) {
                    if dirty.swap(false, Ordering::AcqRel) {
                        let more =
                            self.send_shard(shard, filter.as_ref(), flow_control, follower).await?;
                        dirty.fetch_or(more, Ordering::AcqRel);
                    }
                }
                if waker.dirty.iter().any(|dirty| dirty.load(Ordering::Acquire)) {
                    continue;
                }
                tokio::select! {
                    biased;
                    changed = changes.changed() => {
                        // The channel closes only when the node stops.
                        changed.map_err(|_| FollowerDisconnected)?;
                        break;
                    }
                    () = waker.notify.notified() => {}
                }
            }
        }
    }

    /// Sends some batches of one shard. Returns whether there may be more.
    async fn send_shard(
        &self,
        shard: &mut FollowedShard,
        filter: Option<&SeriesFilter>,
        flow_control: &FeedFlowControl,
        follower: &mut impl FeedFollower,
    ) -> Result<bool, FollowerDisconnected> {
        // A follower that waits for its turn holds no batch.
        let mut permits = flow_control.0.lock().await;
        let budget =
            &*permits.get_or_insert_with(|| Arc::new(Semaphore::new(self.send_bytes() as usize)));

        for _ in 0..BATCHES_IN_A_ROW {
            let Some(membership) = &shard.membership else { return Ok(false) };
            let durable = self.durable();
            // `None` means that the shard has ingested rows since the follower was last told.
            let next = {
                let inner = membership.feed.inner.locked();
                let is_unchanged = std::mem::replace(&mut shard.added, inner.added) == inner.added;
                is_unchanged.then(|| {
                    let (missed, entry) = inner.ring.next(&mut shard.cursor, durable);
                    (missed, entry.cloned())
                })
            };
            let Some((missed, entry)) = next else {
                // Ingested rows have no batch, and so no sequence.
                let gap = Followed { gap: true, ..empty_frame(shard.wanted.shard) };
                follower.send(&gap, Bytes::new()).await?;
                continue;
            };

            shard.missed += missed;
            metrics::counter!(MISSED_METRIC).increment(missed);
            let Some(FeedEntry { sequence, batch }) = entry else { return Ok(false) };

            let has_body = match shard.wanted.bodies {
                Bodies::None => false,
                Bodies::All => true,
                Bodies::New => sequence > membership.start.last,
            };
            let missed = std::mem::take(&mut shard.missed);
            let frame = Followed { missed, ..batch_frame(sequence, &batch) };
            let body = if has_body {
                let bytes = match filter {
                    // The future is boxed, so that it does not enlarge every follower.
                    Some(filter) => Box::pin(filter.apply(batch)).await?,
                    None => batch.bytes().clone(),
                };
                share(budget, self.send_bytes(), bytes).await?
            } else {
                Bytes::new()
            };

            metrics::counter!(SENT_BATCHES).increment(1);
            metrics::counter!(SENT_BYTES).increment(body.len() as u64);
            follower.send(&frame, body).await?;
        }
        Ok(true)
    }

    fn send_bytes(&self) -> u32 {
        // Some platforms allow no more semaphore permits than this.
        self.config.send_bytes.clamp(1, 1 << 28)
    }
}

/// Wraps a batch so that it holds its share of `send_bytes` until its last reference is dropped.
async fn share(
    budget: &Arc<Semaphore>,
    all: u32,
    batch: Bytes,
) -> Result<Bytes, FollowerDisconnected> {
    // A batch that is larger than the limit waits until it is alone.
    let wanted = u32::try_from(batch.len()).unwrap_or(u32::MAX).min(all);
    let share =
        Arc::clone(budget).acquire_many_owned(wanted).await.map_err(|_| FollowerDisconnected)?;
    Ok(Bytes::from_owner(InFlightFeedBatch { batch, _share: share }))
}

fn empty_frame(shard: ShardId) -> Followed {
    Followed {
        shard,
        sequence: Sequence(0),
        batch: BatchId(0),
        version: Version(0),
        checksum: 0,
        length: 0,
        missed: 0,
        gap: false,
        ended: None,
    }
}

fn batch_frame(sequence: Sequence, batch: &EncodedBatch) -> Followed {
    let part = batch.header().part;
    Followed {
        sequence,
        batch: part.batch,
        version: part.version,
        checksum: batch.checksum(),
        // A batch fits into a frame.
        length: u32::try_from(batch.bytes().len()).unwrap_or(u32::MAX),
        ..empty_frame(part.shard)
    }
}

/// Checks that a follower may follow a shard on this node.
fn may_follow(
    node: NodeId,
    snapshot: &RoutingSnapshot,
    follower: &impl FeedFollower,
    shard: ShardId,
) -> Result<(), Code> {
    let place = snapshot.shard(shard).ok_or(Code::ShardGone)?;
    // A grant may be revoked while the shard is followed.
    if !follower.may_read(&snapshot.map, place.database) {
        return Err(Code::Unauthorised);
    }
    if place.owners.contains(&node) { Ok(()) } else { Err(Code::NotOwner) }
}
