//! Rows of another owner give the same shard however they arrive, and a crash leaves all of them or
//! none.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    batch::EncodedBatch,
    id::{Sequence, Version},
    rows::Rows,
};

use super::support::*;
use crate::{
    BucketDigest, Config, DigestFilter, MAX_INGEST_BYTES, ScanFilter, SeriesRows, ShardError,
    ShardStore,
    executor::Executor,
    fault::{Fault, Step},
};

/// The rows of some batches, as an owner that has them would send them.
fn rows_of(batches: &[EncodedBatch]) -> Vec<SeriesRows> {
    let mut by_key: BTreeMap<Bytes, Vec<Rows>> = BTreeMap::new();
    for (key, _, rows) in batches.iter().flat_map(|batch| batch.decode().unwrap().into_rows()) {
        by_key.entry(key).or_default().push(rows);
    }
    let merged = by_key.into_iter().map(|(key, parts)| (key, Rows::merge(parts)));
    merged.map(|(key, rows)| SeriesRows { key, rows }).collect()
}

fn all_of(store: &ShardStore) -> Vec<SeriesRows> {
    store.scan(SHARD, ScanFilter::default()).unwrap().map(Result::unwrap).collect()
}

fn digest(store: &ShardStore) -> Vec<BucketDigest> {
    let buckets = quorate_protocol::aggregate::Windows::new(3);
    store.digest(SHARD, DigestFilter { buckets, ..DigestFilter::default() }).unwrap()
}

/// The last journal record that the shard has folded.
fn applied(store: &ShardStore) -> Sequence {
    store.inner.open.pin(SHARD).unwrap().unwrap().state().unwrap().applied
}

#[derive(Clone, Debug)]
enum Op {
    Write(u64, Vec<Cell>),
    /// Ingests several versions at once, with the rows in this order and in this many ingests.
    Ingest(Vec<(u64, Vec<Cell>)>, bool, usize),
    /// Ingests rows of one series, some of which the shard may already have. They are enough for
    /// blocks of their own, unless blocks are tiny.
    Range(u64, u16, i64),
    /// Ingests all rows of the shard again.
    Again,
    Fold,
    Settle,
    Dense,
    Reopen,
}

fn op() -> impl Strategy<Value = Op> {
    let cells = || {
        let one = (0_u16..12, -9_i64..9, 0_u8..5, -3_i64..4);
        let one = one.prop_map(|(series, time, field, value)| cell(series, time, field, value));
        prop::collection::vec(one, 1..24)
    };
    let writes = prop::collection::vec((1_u64..6, cells()), 1..4);
    prop_oneof![
        4 => (1_u64..6, cells()).prop_map(|(version, cells)| Op::Write(version, cells)),
        5 => (writes, any::<bool>(), 1_usize..4)
            .prop_map(|(writes, turned, pieces)| Op::Ingest(writes, turned, pieces)),
        1 => (1_u64..6, 0_u16..3, -20_i64..20)
            .prop_map(|(version, series, start)| Op::Range(version, series, start)),
        1 => Just(Op::Again),
        2 => Just(Op::Fold),
        2 => Just(Op::Settle),
        1 => Just(Op::Dense),
        1 => Just(Op::Reopen),
    ]
}

/// A shard that gets its data in every possible way, and the content that it must have.
struct World {
    dir: tempfile::TempDir,
    config: Config,
    store: ShardStore,
    journal: Journal,
    all: Vec<EncodedBatch>,
}

impl World {
    fn new(config: Config) -> Self {
        let dir = scratch();
        let store = open(config, dir.path());
        Self { dir, config, store, journal: Journal::default(), all: Vec::new() }
    }

    fn ingest(&self, rows: Vec<SeriesRows>) {
        while let Err(error) = self.store.ingest_now(SHARD, rows.clone()) {
            assert!(matches!(error, ShardError::TooManyRuns(SHARD)), "{error}");
            settle(&self.store, SHARD).unwrap();
        }
    }

    fn run(mut self, op: Op) -> Self {
        match op {
            Op::Write(version, cells) => {
                let batch = batch(SHARD, version, &cells);
                self.all.push(batch.clone());
                self.journal.append(&self.store, SHARD, batch);
            }
            Op::Ingest(writes, turned, pieces) => {
                let batches: Vec<_> =
                    writes.iter().map(|(version, cells)| batch(SHARD, *version, cells)).collect();
                let mut rows = rows_of(&batches);
                if turned {
                    rows.reverse();
                }
                let size = rows.len().div_ceil(pieces);
                rows.chunks(size).for_each(|some| self.ingest(some.to_vec()));
                self.all.extend(batches);
            }
            Op::Range(version, series, start) => {
                let rows = if self.config == tiny() { 40 } else { 700 };
                let cells: Vec<_> =
                    (start..start + rows).map(|time| cell(series, time, 0, time / 3)).collect();
                let batch = batch(SHARD, version, &cells);
                self.ingest(rows_of(std::slice::from_ref(&batch)));
                self.all.push(batch);
            }
            Op::Again => self.ingest(all_of(&self.store)),
            Op::Fold => fold(&self.store, SHARD).unwrap(),
            Op::Settle => settle(&self.store, SHARD).unwrap(),
            Op::Dense => now(self.store.densify(SHARD)).unwrap(),
            Op::Reopen => {
                let released = self.store.applied_through();
                drop(self.store);
                self.store = open(self.config, self.dir.path());
                self.journal.replay(&self.store, released);
            }
        }
        self
    }

    /// Compares the shard with the model, and with a shard that got all data as batches.
    fn check(&self, peer: &ShardStore) {
        let mut model = Content::new();
        for batch in &self.all {
            add_batch(&mut model, batch);
        }
        assert_content(&scan(&self.store, SHARD), &model);
        assert_eq!(digest(&self.store), digest(peer));
        let highest = self.all.iter().map(|batch| batch.header().part.version).max();
        assert_eq!(self.store.highest_version(), highest.unwrap_or(Version(0)));
        assert_whole(&self.store);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: if soak() { 10_000 } else { 32 },
        max_shrink_iters: 2000,
        ..ProptestConfig::default()
    })]
    #[test]
    #[ignore = "slow"]
    fn any_split_of_a_history_over_batches_runs_and_ingests_reads_the_same(
        ops in prop::collection::vec(op(), 1..24), small: bool,
    ) {
        let new = World::new(if small { tiny() } else { Config::default() });
        let mut world = ops.into_iter().fold(new, World::run);
        let dir = scratch();
        let peer = open(Config::default(), dir.path());
        let mut journal = Journal::default();
        for batch in world.all.iter().rev() {
            journal.append(&peer, SHARD, batch.clone());
        }
        world.check(&peer);
        for op in [Op::Fold, Op::Settle, Op::Reopen, Op::Dense, Op::Again, Op::Reopen] {
            world = world.run(op);
            world.check(&peer);
        }
    }
}

fn some(version: u64) -> EncodedBatch {
    let cells: Vec<_> = (0..60_u16)
        .map(|at| cell(at % 20, i64::from(at % 7), (at % 3) as u8, i64::from(at) * 3))
        .collect();
    batch(SHARD, version, &cells)
}

/// The data before the ingest: some is folded, and some is only in the journal.
fn begin(dir: &Path, journal: &mut Journal) {
    let store = open(tiny(), dir);
    journal.append(&store, SHARD, batch(SHARD, 4, &[cell(1, 1, 0, 7), cell(2, 2, 2, 8)]));
    fold(&store, SHARD).unwrap();
}

#[test]
fn a_crash_at_any_step_of_an_ingest_leaves_all_of_it_or_nothing() {
    let rows = rows_of(&[some(3), some(5)]);
    let mut stopped_at = Vec::new();
    for at in 0.. {
        let dir = scratch();
        let mut journal = Journal::default();
        begin(dir.path(), &mut journal);
        let before = journal.content(SHARD);
        let mut after = before.clone();
        for one in &rows {
            add_rows(&mut after, &one.key, &one.rows);
        }

        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let probe = Arc::clone(&trap) as _;
        let store = ShardStore::open_probed(tiny(), dir.path(), Executor::Inline, probe).unwrap();
        let done = store.ingest_now(SHARD, rows.clone());
        drop(store);
        let step = *trap.steps.lock().unwrap().last().unwrap();
        let all = done.is_ok() || step == Step::Flipped;
        let store = open(tiny(), dir.path());
        assert_whole(&store);
        assert_content(&scan(&store, SHARD), if all { &after } else { &before });
        assert_eq!(store.highest_version(), Version(if all { 5 } else { 4 }));
        assert_eq!(applied(&store), Sequence(1));
        store.ingest_now(SHARD, rows.clone()).unwrap();
        assert_content(&scan(&store, SHARD), &after);
        assert_whole(&store);
        assert!(!store.inner.open.pin(SHARD).unwrap().unwrap().has_dead(None).unwrap());
        if done.is_ok() {
            break;
        }
        assert!(matches!(done, Err(ShardError::Interrupted)));
        stopped_at.push(step);
    }
    let count = |step| stopped_at.iter().filter(|stopped| **stopped == step).count();
    assert!(count(Step::Commit) > 2 && count(Step::Committed) > 2, "{stopped_at:?}");
    for step in [Step::IngestBegins, Step::Flip, Step::Flipped] {
        assert_eq!(count(step), 1, "{step:?}");
    }
}

#[test]
fn the_same_rows_again_change_nothing_and_the_journal_keeps_what_is_fresh() {
    let dir = scratch();
    let mut journal = Journal::default();
    begin(dir.path(), &mut journal);

    let store = open(tiny(), dir.path());
    journal.replay(&store, Sequence(1));
    journal.append(&store, SHARD, some(2));

    let rows = rows_of(&[some(1), some(3)]);
    store.ingest_now(SHARD, rows.clone()).unwrap();
    let content = scan(&store, SHARD);
    let digests = digest(&store);

    for _ in 0..3 {
        store.ingest_now(SHARD, rows.clone()).unwrap();
        store.ingest_now(SHARD, all_of(&store)).unwrap();
        assert_content(&scan(&store, SHARD), &content);
        assert_eq!(digest(&store), digests);
    }

    assert_eq!((applied(&store), store.applied_through()), (Sequence(1), Sequence(1)));
    assert!(store.stats().fresh_bytes > 0);
    settle(&store, SHARD).unwrap();
    assert_eq!(digest(&store), digests);

    // The ingested rows do not depend on the journal.
    drop(store);
    let store = open(tiny(), dir.path());

    let mut expected = Content::new();
    for one in &rows {
        add_rows(&mut expected, &one.key, &one.rows);
    }
    add_batch(&mut expected, &journal.records[0].1);
    assert_content(&scan(&store, SHARD), &content);
    assert_content(&content, &expected);
}

#[test]
fn what_a_shard_cannot_take_in_is_refused_by_its_reason() {
    let rows = || rows_of(&[some(3)]);
    let dir = scratch();
    let store = open(Config { max_runs: 2, merge_runs: 2, ..tiny() }, dir.path());
    store.ingest_now(SHARD, Vec::new()).unwrap();
    assert!(!dir.path().join(SHARD.to_string()).exists(), "nothing came");
    let large = SeriesRows { key: vec![b'm'; MAX_INGEST_BYTES + 1].into(), rows: Rows::default() };
    let error = store.ingest_now(SHARD, vec![large]).unwrap_err();
    assert!(matches!(error, ShardError::TooManyRows { .. }) && !error.retryable(), "{error}");
    store.ingest_now(SHARD, rows()).unwrap();
    store.ingest_now(SHARD, rows()).unwrap();
    let error = store.ingest_now(SHARD, rows()).unwrap_err();
    assert!(matches!(error, ShardError::TooManyRuns(SHARD)) && error.retryable(), "{error}");
    settle(&store, SHARD).unwrap();
    store.ingest_now(SHARD, rows()).unwrap();
    // A shard that could not be read at the start is recovered first.
    let slot = store.inner.slot(SHARD).unwrap();
    settle(&store, SHARD).unwrap();
    slot.health.set_unread();
    now(store.ingest(SHARD, rows())).unwrap();
    assert!(!slot.health.is_unread());
    now(store.drop_shard(SHARD)).unwrap();
    let gone = store.ingest_now(SHARD, rows());
    assert!(matches!(gone, Err(ShardError::Gone(SHARD))));
    assert!(!dir.path().join(SHARD.to_string()).exists());
    now(store.close());
    let other = quorate_protocol::id::ShardId(8);
    assert!(matches!(store.ingest_now(other, rows()), Err(ShardError::Closed)));
}

#[test]
fn a_failed_sync_stops_ingests_as_it_stops_folds() {
    let dir = scratch();
    let trap = Trap { only: Some(Step::Flip), fault: Some(Fault::SyncFailed), ..Trap::default() };
    let store =
        ShardStore::open_probed(tiny(), dir.path(), Executor::Inline, Arc::new(trap)).unwrap();
    for _ in 0..2 {
        let error = store.ingest_now(SHARD, rows_of(&[some(3)])).unwrap_err();
        assert!(matches!(error, ShardError::Poisoned { shard: SHARD, .. }), "{error}");
        assert!(scan(&store, SHARD).is_empty());
    }
}
