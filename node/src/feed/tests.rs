//! Feeds over a shard store: what a late feed finds, and how much all of them keep.

use quorate_protocol::{
    batch::{Batch, PartHeader, Selection, encode_part},
    id::{BatchId, FieldId, Version},
    point::Point,
};

use super::*;
use crate::{executor::Executor, shard::Config};

/// A batch of one point.
pub(super) fn batch(shard: u64, version: u64) -> EncodedBatch {
    let mut points = Batch::new();
    points.push(&Point::builder("m").tag("t", "v").field("f", 1.5).at(1).unwrap());
    let header = PartHeader {
        shard: ShardId(shard),
        version: Version(version),
        batch: BatchId(u128::from(version)),
        ..PartHeader::default()
    };
    let bytes = encode_part(&points, &header, Selection::All, &|_, _, _| Some(FieldId(1)));
    EncodedBatch::parse(bytes.unwrap()).unwrap()
}

struct World {
    feeds: Arc<ChangeFeeds>,
    _dir: tempfile::TempDir,
}

impl World {
    fn new(config: FeedConfig) -> Self {
        let dir = tempfile::TempDir::new().unwrap();
        let shards = ShardStore::open(Config::default(), dir.path(), Executor::Inline).unwrap();
        Self { feeds: ChangeFeeds::new(config, shards, Executor::Inline), _dir: dir }
    }

    /// What the sink does with a record that is synced.
    fn store(&self, shard: u64, sequence: u64) {
        self.write(shard, sequence);
        self.feeds.synced(Sequence(sequence));
    }

    fn write(&self, shard: u64, sequence: u64) {
        let id = ShardId(shard);
        let place = Sequence(sequence);
        let batch = batch(shard, sequence);
        self.feeds.shards.accept(id, place, batch.clone()).unwrap();
        self.feeds.push(id, place, || Some(batch));
    }

    fn join(&self, shard: u64, after: Option<u64>) -> FeedMembership {
        let waker =
            Arc::new(FollowerWaker { dirty: vec![false.into()], ..FollowerWaker::default() });
        self.feeds.join(ShardId(shard), after.map(Sequence), &waker, 0)
    }

    fn read(&self, membership: &FeedMembership, cursor: &mut u64) -> Vec<u64> {
        let mut found = Vec::new();
        let inner = membership.feed.inner.locked();
        while let (_, Some(entry)) = inner.ring.next(cursor, self.feeds.durable()) {
            found.push(entry.sequence.0);
        }
        found
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_begins_late_finds_what_is_not_folded_and_says_if_that_is_not_all() {
    let world = World::new(FeedConfig::default());
    world.store(7, 3);
    world.store(8, 4);
    world.store(7, 5);
    let membership = world.join(7, Some(0));
    assert_eq!((membership.start.gap, membership.start.last), (false, Sequence(5)));
    let mut cursor = membership.start.cursor;
    assert_eq!(world.read(&membership, &mut cursor), [3, 5]);
    world.store(7, 6);
    assert_eq!(world.read(&membership, &mut cursor), [6]);
    // Folded: who begins now cannot have it, who was there before still can.
    world.feeds.shards.flush(ShardId(7)).await.unwrap();
    world.feeds.shards.flush(ShardId(8)).await.unwrap();
    assert!(!world.join(7, Some(0)).start.gap);
    assert!(world.join(8, Some(3)).start.gap && !world.join(8, Some(4)).start.gap);
    // A journal with damage: nobody knows what was in it.
    world.feeds.distrust(Sequence(6));
    world.store(9, 7);
    assert!(world.join(9, Some(0)).start.gap && !world.join(9, Some(6)).start.gap);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_told_before_its_sync_and_then_its_followers_are_woken() {
    let world = World::new(FeedConfig::default());
    let membership = world.join(7, None);
    let mut cursor = membership.start.cursor;
    let dirty = &membership.waker.dirty[0];
    world.write(7, 1);
    assert!(world.read(&membership, &mut cursor).is_empty() && !dirty.load(Ordering::Relaxed));
    world.feeds.synced(Sequence(1));
    assert!(dirty.load(Ordering::Relaxed));
    assert_eq!(world.read(&membership, &mut cursor), [1]);
}

#[tokio::test(start_paused = true)]
async fn all_feeds_keep_no_more_than_they_may_and_nothing_when_nobody_follows() {
    let one = batch(1, 1).bytes().len() as u64 + 192;
    let total = 40;
    let config = FeedConfig {
        shard_bytes: one * 20,
        total_bytes: one * total,
        max_followers: 2,
        ..FeedConfig::default()
    };
    let keep = Duration::from_millis(config.keep_ms);
    let world = World::new(config);

    let mut sequence = 0;
    let mut membership = Vec::new();
    for shard in 1..=8 {
        membership.push(world.join(shard, None));
        for _ in 0..30 {
            sequence += 1;
            world.store(shard, sequence);
        }
        assert!(world.feeds.kept_bytes() <= one * total, "{}", world.feeds.kept_bytes());
    }
    assert!(world.feeds.kept_bytes() >= one * total / 8 * 7);
    let kept = |at: usize| membership[at].feed.inner.locked().ring.bytes() / one;
    assert_eq!((kept(0), kept(7)), (0, 20), "the oldest batches make room for the newest");

    drop(membership);
    world.feeds.expire_idle();
    assert!(world.feeds.kept_bytes() > 0);
    tokio::time::advance(keep).await;
    world.feeds.expire_idle();
    assert_eq!(world.feeds.kept_bytes(), 0);
    world.store(1, sequence + 1);
    assert_eq!(world.feeds.kept_bytes(), 0);

    let places = (world.feeds.enter(1, 0), world.feeds.enter(1, 0));
    assert!(places.0.is_ok() && places.1.is_ok() && world.feeds.enter(1, 0).is_err());
    drop(places);
    assert!(world.feeds.enter(1, 0).is_ok());
    assert!(world.feeds.enter(10_000, 0).unwrap_err().contains("no memory"));
    assert!(world.feeds.enter(1, 2 << 20).unwrap_err().contains("no memory"));
}

#[tokio::test(start_paused = true)]
async fn who_follows_a_shard_or_comes_back_to_it_hears_of_rows_without_a_batch() {
    let world = World::new(FeedConfig::default());
    world.store(7, 3);
    world.store(8, 4);
    let membership = world.join(7, None);
    let heard = || {
        let added = membership.feed.inner.locked().added;
        (membership.waker.dirty[0].swap(false, Ordering::Relaxed), added - membership.added)
    };

    world.feeds.added(ShardId(8));
    assert_eq!(heard(), (false, 0), "of another shard");
    world.feeds.added(ShardId(7));
    assert_eq!(heard(), (true, 1));

    // A follower that had everything up to here may have missed the rows. One that begins now gets
    // no gap.
    assert!(world.join(7, Some(3)).start.gap && !world.join(7, None).start.gap);
    world.store(9, 5);

    // Once the journal has advanced, the gap is reported only once.
    let start = world.join(7, Some(3)).start;
    assert_eq!((start.gap, start.sequence), (true, Sequence(5)));
    assert!(!world.join(7, Some(5)).start.gap);

    // The batches that are still to be read arrive despite the gap.
    world.store(7, 6);
    let membership = world.join(7, Some(3));
    assert_eq!((membership.start.gap, membership.start.sequence), (true, Sequence(3)));
    let mut cursor = membership.start.cursor;
    assert_eq!(world.read(&membership, &mut cursor), [6]);

    // The gap is also reported if the shard had no follower at the time.
    assert!(world.join(8, Some(4)).start.gap);
    world.feeds.forget(|shard| shard == ShardId(8));
    assert!(!world.join(8, Some(4)).start.gap);
}
