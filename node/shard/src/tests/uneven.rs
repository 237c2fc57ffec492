//! Whatever is acknowledged, however uneven, is folded, merged, made dense, verified, exported,
//! backed up and repaired. Every block keeps to its limits, and memory and work follow the values.

use std::sync::Arc;

use proptest::{prelude::*, test_runner::RngSeed};
use quorate_protocol::{
    batch::EncodedBatch,
    id::FieldId,
    message::IMAGE_PIECE,
    rows::{Rows, cut::Size},
};
use quorate_test_support::allocator::{allocated, peak_of};

use super::{
    skew::{self, Episode, Shape},
    support::*,
};
use crate::{
    Config, DigestFilter, ImageHome, ScanFilter, SeriesRows, ShardStore,
    build::assemble::RowGroupLimits,
    format::run::{self, BlockKey},
};

/// The memory that any step may take, for buffers of a fixed size and the least that a fold has.
const BASE_BYTES: usize = 6 << 20;

/// The most memory that a step has had at once, and all that the steps have allocated, in bytes.
#[derive(Debug, Default)]
struct Cost {
    peak: usize,
    work: usize,
}

impl Cost {
    fn of<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let before = allocated();
        let mut result = None;
        self.peak = self.peak.max(peak_of(|| result = Some(step())));
        self.work += allocated() - before;
        result.unwrap()
    }
}

/// Asserts that only a block with a single time exceeds the limits.
fn assert_blocks_fit(store: &ShardStore) {
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    for run in shard.state().unwrap().runs {
        let limits =
            if run.dense { RowGroupLimits::dense } else { RowGroupLimits::of }(&shard.config);
        let table = shard.versions(run.id).unwrap();
        let mut after = BlockKey::before_blocks(run.id);

        let next = |after| {
            let env = &shard.env;
            env.read(|txn, tables| {
                run::block_after(txn, &tables.runs, after).map_err(|error| env.wrap(error))
            })
        };

        while let Some((key, bytes)) = next(after).unwrap() {
            after = key;
            let groups = shard.decode(key, &bytes, table.as_ref()).unwrap().unwrap();
            let sizes = groups.iter().map(|group| group.borrowed().size(0..group.times.len()));
            let size = sizes.fold(Size::default(), |sum, size| sum + size);

            let is_point =
                groups.iter().flat_map(|group| &group.times).all(|time| *time == key.start);
            // The empty slot of a string is not known to be four times as large until the group is
            // built.
            let text = groups.iter().flat_map(|group| &group.columns).map(|column| {
                let is_text = column.field.0 > skew::TEXT;
                24 * usize::from(is_text) * (column.present.len() - column.present.count())
            });

            let fits = size.bytes - text.sum::<usize>() <= 2 * limits.bytes
                && 8 * size.cells <= limits.bytes;
            assert!(fits || is_point, "{key:?} has {size:?}, beyond {limits:?}");
        }
    }
}

fn pieces(store: &ShardStore) -> impl Iterator<Item = SeriesRows> {
    let filter = ScanFilter { takes_bundles: true, ..ScanFilter::default() };
    store.scan(SHARD, filter).unwrap().map(Result::unwrap)
}

fn digest(store: &ShardStore) -> Vec<(u64, u128)> {
    let parts = store.digest(SHARD, DigestFilter { parts: 2, ..DigestFilter::default() });
    parts.unwrap().iter().map(|part| (part.cells, part.digest)).collect::<Vec<_>>()
}

/// Verifies and exports the shard, and repairs an empty store from it.
fn check(store: &ShardStore, model: &Content, cost: &mut Cost) {
    cost.of(|| assert_whole(store));
    let config = store.inner.config;

    let dir = scratch();
    let mut exported = Content::new();
    let other = open(Config { max_runs: 10_000, ..config }, dir.path());

    let mut scan = pieces(store);

    let mut page = || {
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < 256 << 10
            && let Some(SeriesRows { key, rows }) = scan.next()
        {
            let size = rows.borrowed().size(0..rows.len());
            let mut block = Vec::new();
            let limit = RowGroupLimits::of(&config);
            let is_point = rows.times.first() == rows.times.last();
            assert!((size.rows <= limit.rows && size.bytes <= limit.bytes) || is_point, "{size:?}");
            rows.encode(&mut block);
            page.push(SeriesRows { key, rows: Rows::decode(&block).unwrap() });
            bytes += page[page.len() - 1].ingest_bytes();
        }
        page
    };

    loop {
        let page = cost.of(&mut page);
        if page.is_empty() {
            break;
        }
        for series in &page {
            add_rows(&mut exported, &series.key, &series.rows);
        }
        cost.of(|| other.ingest_now(SHARD, page).unwrap());
    }

    assert_content(&exported, model);
    assert_eq!(cost.of(|| digest(&other)), cost.of(|| digest(store)));
    assert_blocks_fit(store);
    assert_blocks_fit(&other);
}

/// Copies the file of the finished shard into another store, as a backup and its restore do.
fn restore(store: &ShardStore, model: &Content, cost: &mut Cost) {
    let dir = scratch();
    let other = open(store.inner.config, dir.path());
    let fields = skew::fields(model.keys().map(|(.., field)| *field)).into_iter().collect();
    let home = ImageHome { shards: 1, index: 0, fields, unlisted_below: FieldId(0) };
    cost.of(|| {
        let image = now(store.describe_image(SHARD)).unwrap().unwrap();
        let incoming = now(other.receive_image(SHARD, image.bytes)).unwrap();
        for at in (0..image.bytes).step_by(IMAGE_PIECE as usize) {
            let length = (image.bytes - at).min(IMAGE_PIECE.into()) as u32;
            let piece = now(store.read_image(SHARD, image.stamp, (at, length))).unwrap();
            now(other.write_image(Arc::clone(&incoming), at, piece, false)).unwrap();
        }
        let verified = now(other.verify_image(incoming, image.checksum, home)).unwrap();
        now(other.install_image(verified)).unwrap();
    });
    assert_eq!(digest(&other), digest(store));
}

/// Takes groups of batches the whole way, with a fold after each group.
fn whole_way(config: Config, groups: &[Vec<EncodedBatch>]) -> (Cost, Content) {
    let dir = scratch();
    let mut journal = Journal::default();
    let mut cost = Cost::default();
    let store = open(config, dir.path());
    for group in groups {
        for batch in group {
            journal.append(&store, SHARD, batch.clone());
        }
        cost.of(|| fold(&store, SHARD).unwrap());
        assert_blocks_fit(&store);
    }
    let model = journal.content(SHARD);
    cost.of(|| settle(&store, SHARD).unwrap());
    check(&store, &model, &mut cost);
    cost.of(|| now(store.densify(SHARD)).unwrap());
    check(&store, &model, &mut cost);
    restore(&store, &model, &mut cost);
    (cost, model)
}

proptest! {
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 40,
        rng_seed: if soak() { RngSeed::Random } else { RngSeed::Fixed(1) },
        failure_persistence: None,
        ..ProptestConfig::with_cases(if soak() { 300 } else { 10 })
    })]

    #[test]
    fn whatever_is_acknowledged_goes_the_whole_way_within_memory_and_linear_work(
        (config, groups) in skew::configs().prop_flat_map(|config| {
            let group = prop::collection::vec(skew::episodes(&config), 1..4);
            (Just(config), prop::collection::vec(group, 1..4))
        }),
    ) {
        let batches = |group: &Vec<Episode>| group.iter().flat_map(|episode| episode.batches()).collect();
        let groups: Vec<Vec<EncodedBatch>> = groups.iter().map(batches).collect();
        let written = groups.iter().flatten().flat_map(|batch| batch.decode().unwrap().into_rows());
        let bytes: usize = written.map(|(.., rows)| value_bytes(&rows)).sum();
        let (cost, model) = whole_way(config, &groups);
        // All values of a point are in memory together, each with the head of its field.
        let times: Vec<_> = model.keys().map(|(key, time, _)| (key, time)).collect();
        let widest = times.chunk_by(PartialEq::eq).map(<[_]>::len).max().unwrap();
        prop_assert!(cost.peak <= BASE_BYTES + 64 * config.block_bytes + 2_000 * widest, "{cost:?}");
        prop_assert!(cost.work <= 2 * BASE_BYTES + 2_000 * bytes, "{cost:?} for {bytes} bytes");
    }
}

/// The bytes of the values, without the slots that have none.
fn value_bytes(rows: &Rows) -> usize {
    let empty = |column: &quorate_protocol::batch::Column| rows.len() - column.present.count();
    let slot = |id: FieldId| if id.0 > skew::TEXT { 32 } else { 8 };
    rows.approximate_bytes()
        - rows.columns.iter().map(|column| empty(column) * slot(column.field)).sum::<usize>()
}

fn small() -> Config {
    Config { block_rows: 256, block_bytes: 32 << 10, merge_runs: 2, ..Config::default() }
}

/// Asserts that four times the data takes at most six times the work and the memory.
fn assert_linear(folds: usize, episodes: impl Fn(u32) -> Vec<Episode>) {
    let [little, much] = [1, 4].map(|scale| {
        let batches: Vec<_> = episodes(scale).into_iter().flat_map(Episode::batches).collect();
        let groups = batches.chunks(batches.len().div_ceil(folds)).map(<[_]>::to_vec);
        whole_way(small(), &groups.collect::<Vec<_>>()).0
    });
    assert!(much.work <= 6 * little.work && much.peak <= 6 * little.peak, "{little:?}, {much:?}");
}

#[test]
fn a_burst_in_a_sparse_series_is_spread_over_blocks() {
    assert_linear(1, |scale| {
        let steady = Shape::Steady { rows: 2_000 * scale, step: 100, renamed: 1_900 * scale };
        vec![Episode::of(Shape::Burst { rows: 20 * scale, fields: 200 }), Episode::of(steady)]
    });
}

#[test]
fn huge_strings_among_short_ones_are_spread_over_blocks() {
    for width in [1, 3] {
        assert_linear(1, |scale| {
            let dumps = Shape::Dumps { rows: 600 * scale, huge: 6 * scale, bytes: 20_000 };
            let others = Shape::Drift { rows: 600 * scale, width, drift: width - 1 };
            vec![Episode::of(dumps), Episode { version: 2, ..Episode::of(others) }]
        });
    }
}

#[test]
#[ignore = "slow"]
fn writes_with_fields_of_their_own_cost_what_their_values_cost() {
    for (step, folds) in [(0, 1), (0, 8), (1, 1), (1, 8)] {
        assert_linear(folds, |scale| {
            vec![Episode::of(Shape::Scattered { writes: 125 * scale, width: 4, step })]
        });
    }
}

#[test]
fn a_merge_of_rows_takes_little_memory_beside_its_result() {
    let write = Episode::of(Shape::Scattered { writes: 1_000, width: 4, step: 0 }).batches();
    let parts = write.iter().flat_map(|batch| batch.decode().unwrap().into_rows());
    // With one version, the parts make a single row.
    let parts = parts.map(|(.., rows)| Rows { versions: vec![Default::default()], ..rows });
    let parts: Vec<_> = parts.collect();
    let mut cost = Cost::default();
    let merged = cost.of(|| Rows::merge(parts));
    assert_eq!((merged.len(), merged.columns.len()), (1, 4_000));
    assert!(cost.peak < 4_000 * 600, "{cost:?}");
}

#[test]
fn a_batch_with_a_burst_is_folded_in_slices_that_fit_the_memory() {
    let dir = scratch();
    let mut journal = Journal::default();
    let mut cost = Cost::default();
    let store = open(Config { fold_cells: 1 << 16, ..small() }, dir.path());
    let burst = (0..400).flat_map(|time| (0..100).map(move |field| cell(0, time, field, 1)));
    let rest = (400..8_000).map(|time| cell(0, time, 0, 1));
    journal.append(&store, SHARD, batch(SHARD, 1, &burst.chain(rest).collect::<Vec<_>>()));
    cost.of(|| fold(&store, SHARD).unwrap());
    let state = store.inner.open.pin(SHARD).unwrap().unwrap().state().unwrap();
    assert!(state.runs.iter().filter(|run| run.min_time < 400).count() >= 3, "{state:?}");
    assert_content(&scan(&store, SHARD), &journal.content(SHARD));
}
