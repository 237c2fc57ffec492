//! Change feeds: keeps the newest batches of each shard that clients follow, or whose writes are
//! forwarded.
//!
//! Invariants: for a shard without followers, a write costs one lookup in a map. With followers,
//! the cost does not depend on their number and speed, except for waking them. The batches that are
//! kept are bounded in bytes, for each shard and in total. Followers receive only synced batches.
//! They are also told when rows have entered the shard without a batch, as in a repair, even if
//! they reconnect only later. The journal's sink adds batches, and [`answer`] sends them.
//!
//! A *follower* is a client that subscribes to shards. A shard's *feed* is a ring buffer of its
//! batches, with the followers to wake. A *gap* tells a follower that the shard has rows which the
//! feed did not deliver.

mod answer;
mod filter;
mod ring;

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, HashSet},
    sync::{
        Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::{
    batch::EncodedBatch,
    id::{Sequence, ShardId},
};
use tokio::{sync::Notify, time::Instant};

use self::{
    filter::FilterQueue,
    ring::{BatchRing, FeedEntry, FeedStart},
};
use crate::{config::FeedConfig, executor::Executor, shard::ShardStore};

pub(crate) use self::answer::{FeedFlowControl, FeedFollower, FollowerDisconnected};

const FOLLOWERS_METRIC: &str = "quorate_feed_followers";
const BYTES_METRIC: &str = "quorate_feed_kept_bytes";

/// The memory of a follower, and of each of its shards, in bytes.
const FOLLOWER_BYTES: (u64, u64) = (4 << 10, 128);
/// Followers may use this much memory, however small `total_bytes` is.
const MIN_FOLLOWER_MEMORY: u64 = 1 << 20;
/// The bytes of batches that a feed may keep regardless of their age. More would only make a quiet
/// node's memory grow.
const MAX_OLD_BYTES: u64 = 8 << 20;

type ByShard = HashMap<ShardId, Arc<ShardFeed>>;

/// The feeds of a node.
pub(crate) struct ChangeFeeds {
    config: FeedConfig,
    shards: ShardStore,
    filters: FilterQueue,
    by_shard: RwLock<ByShard>,
    /// The shards that have a feed even without followers. This lock is held while feeds are added
    /// or removed.
    pinned_shards: Mutex<HashSet<ShardId>>,
    /// A time, and the last synced record at that time. Records up to that one expire once
    /// `keep_ms` have passed.
    expiry_checkpoint: Mutex<(Instant, Sequence)>,
    /// The feeds that have received a batch since the last sync.
    unsynced: Mutex<Vec<Arc<ShardFeed>>>,
    /// The last synced record of the journal.
    durable: AtomicU64,
    /// Damage may have destroyed records up to this one.
    damaged_through: AtomicU64,
    /// For each shard that has ingested repaired rows since the start: the last synced record at
    /// the latest ingest. Followers that join later learn of the gap from this.
    added: Mutex<HashMap<ShardId, Sequence>>,
    followers: AtomicUsize,
    /// The memory that the followers use, which is not available for batches.
    follower_bytes: AtomicU64,
    /// The bytes in all feeds at the last trim, plus those that were added since.
    estimated_bytes: AtomicU64,
}

/// The feed of one shard.
struct ShardFeed {
    inner: Mutex<ShardFeedState>,
}

struct ShardFeedState {
    ring: BatchRing,
    /// Each follower, with the index of this shard among its `dirty` flags.
    followers: Vec<(Arc<FollowerWaker>, usize)>,
    unsynced: bool,
    /// How often the shard has ingested rows without a batch.
    added: u64,
    /// When the last follower left.
    idle: Instant,
}

/// Wakes one follower.
#[derive(Debug, Default)]
struct FollowerWaker {
    notify: Notify,
    /// For each of the follower's shards, whether it has something new.
    dirty: Vec<AtomicBool>,
}

impl ShardFeedState {
    /// Wakes all followers.
    fn wake(&self) {
        for (waker, index) in &self.followers {
            if let Some(dirty) = waker.dirty.get(*index) {
                dirty.store(true, Ordering::Release);
            }
            waker.notify.notify_one();
        }
    }
}

/// One of the `max_followers` slots of a node, and the follower's bytes, held until it is dropped.
#[derive(Debug)]
pub(crate) struct FollowerSlot(Arc<ChangeFeeds>, u64);

impl Drop for FollowerSlot {
    fn drop(&mut self) {
        self.0.followers.fetch_sub(1, Ordering::Relaxed);
        self.0.follower_bytes.fetch_sub(self.1, Ordering::Relaxed);
        metrics::gauge!(FOLLOWERS_METRIC).decrement(1.0);
    }
}

/// A follower's membership in one feed, which ends when this is dropped.
struct FeedMembership {
    feed: Arc<ShardFeed>,
    waker: Arc<FollowerWaker>,
    start: FeedStart,
    /// See [`ShardFeedState::added`].
    added: u64,
}

impl Drop for FeedMembership {
    fn drop(&mut self) {
        let mut inner = self.feed.inner.locked();
        inner.followers.retain(|(waker, _)| !Arc::ptr_eq(waker, &self.waker));
        if inner.followers.is_empty() {
            inner.idle = Instant::now();
        }
    }
}

impl ChangeFeeds {
    pub(crate) fn new(config: FeedConfig, shards: ShardStore, executor: Executor) -> Arc<Self> {
        Arc::new(Self {
            config,
            shards,
            filters: FilterQueue::new(executor),
            by_shard: RwLock::default(),
            pinned_shards: Mutex::default(),
            expiry_checkpoint: Mutex::new((Instant::now(), Sequence(0))),
            unsynced: Mutex::default(),
            durable: AtomicU64::new(0),
            damaged_through: AtomicU64::new(0),
            added: Mutex::default(),
            followers: AtomicUsize::new(0),
            follower_bytes: AtomicU64::new(0),
            estimated_bytes: AtomicU64::new(0),
        })
    }

    fn by_shard(&self) -> RwLockReadGuard<'_, ByShard> {
        ignore_poison(self.by_shard.read())
    }

    fn by_shard_mut(&self) -> RwLockWriteGuard<'_, ByShard> {
        ignore_poison(self.by_shard.write())
    }

    fn feed(&self, shard: ShardId) -> Option<Arc<ShardFeed>> {
        self.by_shard().get(&shard).cloned()
    }

    /// Adds a batch that the shard store has just accepted; calls come in the order of sequences.
    /// The store gets the batch first, so that a feed that is created in between finds it there.
    pub(crate) fn push(
        &self,
        shard: ShardId,
        sequence: Sequence,
        batch: impl FnOnce() -> Option<EncodedBatch>,
    ) {
        let Some(feed) = self.feed(shard) else { return };
        let Some(batch) = batch() else { return };
        let mut inner = feed.inner.locked();
        let entry = FeedEntry { sequence, batch };
        let bytes = entry.cost();
        inner.ring.push(entry);
        if !std::mem::replace(&mut inner.unsynced, true) {
            self.unsynced.locked().push(Arc::clone(&feed));
        }
        drop(inner);
        self.count(bytes);
    }

    /// Counts bytes that were added to a feed. If all feeds together exceed the limit, the oldest
    /// batches are evicted, so idle shards give up their memory to the shards that get writes.
    fn count(&self, bytes: u64) {
        let estimated_bytes = self.estimated_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let followers = self.follower_bytes.load(Ordering::Relaxed);
        // Followers share the total, but always leave a quarter of it for batches.
        let limit = self.config.total_bytes - followers.min(self.config.total_bytes / 4 * 3);
        if estimated_bytes <= limit {
            return;
        }

        // A min-heap has the first batch of each feed, so the oldest of all is evicted first.
        let mut kept_bytes = self.kept_bytes();
        let by_shard = self.by_shard();
        let first =
            |shard: &ShardId| Some(Reverse((by_shard[shard].inner.locked().ring.first()?, *shard)));
        let mut oldest: BinaryHeap<_> = by_shard.keys().filter_map(first).collect();
        while kept_bytes > bytes_after_trim(limit)
            && let Some(Reverse((_, shard))) = oldest.pop()
        {
            kept_bytes = kept_bytes.saturating_sub(by_shard[&shard].inner.locked().ring.evict());
            oldest.extend(first(&shard));
        }
        // Another thread may have counted more meanwhile.
        let settle = |now: u64| Some(now.saturating_sub(estimated_bytes) + kept_bytes);
        let _ = self.estimated_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, settle);
    }

    /// Records that the journal is synced up to `through`, so that followers may get those batches.
    pub(crate) fn synced(&self, through: Sequence) {
        self.durable.fetch_max(through.0, Ordering::AcqRel);
        let unsynced = std::mem::take(&mut *self.unsynced.locked());
        for feed in unsynced {
            let mut inner = feed.inner.locked();
            inner.unsynced = false;
            inner.wake();
        }
    }

    /// Records that a shard may have ingested rows without a batch. Its followers get a gap, and so
    /// does a later follower that asks for earlier records.
    pub(crate) fn added(&self, shard: ShardId) {
        // The lock is held throughout. A joining follower reads this map last, so it learns of the
        // gap in one way or the other.
        let mut added = self.added.locked();
        if let Some(feed) = self.feed(shard) {
            let mut inner = feed.inner.locked();
            inner.added += 1;
            inner.wake();
        }
        // This comes last, so that a follower which has received a later record has already
        // received the gap.
        added.insert(shard, self.durable());
    }

    /// Forgets shards that are gone; their ids do not come back.
    pub(crate) fn forget(&self, is_gone: impl Fn(ShardId) -> bool) {
        let mut added = self.added.locked();
        added.retain(|shard, _| !is_gone(*shard));
    }

    /// Records that some records up to `through` may have been lost.
    pub(crate) fn distrust(&self, through: Sequence) {
        self.damaged_through.fetch_max(through.0, Ordering::Relaxed);
    }

    /// The last record of the journal that is synced.
    pub(crate) fn durable(&self) -> Sequence {
        Sequence(self.durable.load(Ordering::Acquire))
    }

    /// Takes a slot for a follower of `shards` shards whose condition takes `condition_bytes`, or
    /// returns the reason why there is none.
    pub(crate) fn enter(
        self: &Arc<Self>,
        shards: usize,
        condition_bytes: usize,
    ) -> Result<FollowerSlot, &'static str> {
        let bytes = FOLLOWER_BYTES.0 + FOLLOWER_BYTES.1 * shards as u64 + condition_bytes as u64;
        let count = self.followers.fetch_add(1, Ordering::Relaxed);
        let total = self.follower_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        metrics::gauge!(FOLLOWERS_METRIC).increment(1.0);
        let slot = FollowerSlot(Arc::clone(self), bytes);
        if count >= self.config.max_followers {
            Err("this node has too many subscribers; help: raise its feed.max_followers")
        } else if total > (self.config.total_bytes / 4 * 3).max(MIN_FOLLOWER_MEMORY) {
            Err("this node has no memory for more subscribers; help: raise its `memory`")
        } else {
            Ok(slot)
        }
    }

    /// Adds a follower to a shard's feed. New data in the shard sets the flag at `index` of `wake`.
    fn join(
        &self,
        shard: ShardId,
        after: Option<Sequence>,
        waker: &Arc<FollowerWaker>,
        index: usize,
    ) -> FeedMembership {
        let _guard = self.pinned_shards.locked();
        let durable = self.durable();
        let feed = self.feed(shard).unwrap_or_else(|| self.create_feed(shard));
        let mut inner = feed.inner.locked();
        inner.followers.push((Arc::clone(waker), index));
        let mut start = inner.ring.start(after);
        let added = inner.added;
        drop(inner);

        // The follower gets a gap if rows were ingested at or after the position that it resumes
        // from.
        let known = self.added.locked().get(&shard).copied();
        if let Some(last) = known.filter(|last| after.is_some_and(|after| after <= *last)) {
            start.gap = true;
            // The shard has no record between the two, so the follower can start later and sees no
            // gap next time.
            if start.last <= start.sequence && last < durable {
                start.sequence = start.sequence.max(Sequence(last.0 + 1));
            }
        }
        FeedMembership { feed, waker: Arc::clone(waker), start, added }
    }

    /// Creates a feed, beginning with the batches that the store has not folded yet.
    fn create_feed(&self, shard: ShardId) -> Arc<ShardFeed> {
        let share = self.config.shard_bytes.min(bytes_after_trim(self.config.total_bytes));
        let feed = Arc::new(ShardFeed {
            inner: Mutex::new(ShardFeedState {
                ring: BatchRing::new(Sequence(0), share),
                followers: Vec::new(),
                unsynced: false,
                added: 0,
                idle: Instant::now(),
            }),
        });
        self.by_shard_mut().insert(shard, Arc::clone(&feed));
        // From here on the sink adds to the feed, and earlier batches are in the store. Reading
        // them takes time, so the feed is not locked meanwhile.
        let (begins, batches) = self.shards.unfolded(shard);
        let mut ring = BatchRing::new(begins, share);
        for (sequence, batch) in batches {
            ring.push(FeedEntry { sequence, batch });
        }
        ring.distrust(Sequence(self.damaged_through.load(Ordering::Relaxed)));
        let bytes = ring.bytes();
        feed.inner.locked().ring.begin_with(ring);
        self.count(bytes);
        feed
    }

    /// Removes the feed of a shard that is gone.
    fn remove(&self, shard: ShardId) {
        let _guard = self.pinned_shards.locked();
        let removed = self.by_shard_mut().remove(&shard);
        drop(removed);
    }

    /// Sets the shards that have a feed even without followers.
    pub(crate) fn keep(&self, shards: HashSet<ShardId>) {
        let mut pinned_shards = self.pinned_shards.locked();
        for shard in shards.iter().filter(|shard| self.feed(**shard).is_none()) {
            self.create_feed(*shard);
        }
        *pinned_shards = shards;
    }

    /// Removes the feeds that have had no follower for `keep_ms`, and most batches that are older
    /// than that.
    pub(crate) fn expire_idle(&self) {
        let keep = Duration::from_millis(self.config.keep_ms);
        let pinned_shards = self.pinned_shards.locked();
        let unused = |(shard, feed): (&ShardId, &Arc<ShardFeed>)| {
            let inner = feed.inner.locked();
            let is_unused = inner.followers.is_empty() && !pinned_shards.contains(shard);
            (is_unused && inner.idle.elapsed() >= keep).then_some(*shard)
        };
        let unused: Vec<_> = self.by_shard().iter().filter_map(unused).collect();
        for shard in unused {
            // The batches are freed outside the lock, which writes need.
            let removed = self.by_shard_mut().remove(&shard);
            drop(removed);
        }

        // The records that were synced at least one period ago are old now.
        let mut expiry_checkpoint = self.expiry_checkpoint.locked();
        if expiry_checkpoint.0.elapsed() >= keep {
            let (_, old) =
                std::mem::replace(&mut *expiry_checkpoint, (Instant::now(), self.durable()));
            for feed in self.by_shard().values() {
                feed.inner.locked().ring.expire(old, MAX_OLD_BYTES);
            }
        }
    }

    /// The bytes of batches in all feeds.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.by_shard().values().map(|feed| feed.inner.locked().ring.bytes()).sum()
    }

    /// Sets the gauge of kept bytes, which no event sets.
    pub(crate) fn publish(&self) {
        metrics::gauge!(BYTES_METRIC).set(self.kept_bytes() as f64);
    }
}

/// The bytes that remain after a trim. The distance to the limit makes trims rare.
const fn bytes_after_trim(limit: u64) -> u64 {
    limit - limit / 8
}

impl std::fmt::Debug for ChangeFeeds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feeds").field("durable", &self.durable()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
