//! Format 2 holds the same values as format 1 in less room, and a shard goes from one to the other
//! without a loss.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    id::{FieldId, Version},
    rows::{Column, Presence, Rows, Values},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{
    Config, DigestFilter, ScanFilter, SeriesRows, ShardError, ShardStore,
    executor::Executor,
    fault::Fault,
    format::{block::version_page, checksum::TableId, run::BlockKey, tables::ShardTables},
};

fn noise(seed: i64, below: u64) -> i64 {
    (xxh3_64(&seed.to_le_bytes()) % below) as i64
}

fn open_as(format: u32, config: Config, dir: &Path) -> ShardStore {
    let store = open(config, dir);
    write_format(&store, format);
    store
}

/// The bytes of the pages that the shard's file uses for some tables.
fn table_bytes(store: &ShardStore, tables: &[TableId]) -> usize {
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let sum = shard.env.read(|txn, all| {
        let bytes = tables.iter().map(|id| all.get(*id).stat(txn).unwrap().non_free_page_size());
        Ok::<_, ShardError>(bytes.sum())
    });
    sum.unwrap()
}

fn digest(store: &ShardStore) -> Vec<(u64, u128)> {
    // With several parts, the stored digests cannot answer for the values.
    let parts = store.digest(SHARD, DigestFilter { parts: 2, ..DigestFilter::default() });
    parts.unwrap().iter().map(|part| (part.cells, part.digest)).collect::<Vec<_>>()
}

fn scan_bundles(store: &ShardStore) -> Content {
    let mut content = Content::new();
    let filter = ScanFilter { takes_bundles: true, ..ScanFilter::default() };
    for item in store.scan(SHARD, filter).unwrap() {
        let SeriesRows { key, rows } = item.unwrap();
        add_rows(&mut content, &key, &rows);
    }
    content
}

fn series(
    key: String,
    field: u32,
    times: Vec<i64>,
    versions: Vec<Version>,
    values: Values,
) -> SeriesRows {
    let name = format!("f{}", field - 1).into();
    let present = Presence::all(times.len());
    let columns = vec![Column { field: FieldId(field), name, present, values }];
    SeriesRows { key: key.into(), rows: Rows { times, versions, columns } }
}

/// Stores the rows in format 1 and converts them. Returns the bytes of some tables before and
/// after.
fn converted(rows: Vec<SeriesRows>, tables: &[TableId]) -> (usize, usize) {
    let dir = scratch();
    let mut model = Content::new();
    let store = open_as(1, Config::default(), dir.path());
    for series in &rows {
        add_rows(&mut model, &series.key, &series.rows);
    }
    let late = rows[..1].to_vec();
    store.ingest_now(SHARD, rows).unwrap();
    now(store.densify(SHARD)).unwrap();
    let before = table_bytes(&store, tables);
    let old_digest = digest(&store);

    write_format(&store, 2);
    now(store.densify(SHARD)).unwrap();
    assert_eq!(now(store.format(SHARD)), 1, "a finished shard stays as it is");

    // Late rows cause another dense pass, even if they repeat stored ones.
    store.ingest_now(SHARD, late).unwrap();
    now(store.densify(SHARD)).unwrap();
    let state = store.inner.open.pin(SHARD).unwrap().unwrap().state().unwrap();
    assert!(matches!(state.runs[..], [run] if run.dense && run.is_format_2));
    assert_eq!(now(store.format(SHARD)), 2);
    assert_eq!(digest(&store), old_digest);
    assert_content(&scan(&store, SHARD), &model);
    assert_whole(&store);
    (before, table_bytes(&store, tables))
}

/// The times and versions of the scrapes of one host. Each is a little late, and comes in a write
/// of its own.
fn scrapes(host: i64, count: i64) -> (Vec<i64>, Vec<Version>) {
    let time = |at| (15_000 * at + noise(at + count * host, 9)) * 1_000_000;
    let version = |at| Version((time(at) + 1 + noise(at + count * host, 1 << 28)) as u64);
    ((0..count).map(time).collect(), (0..count).map(version).collect())
}

fn scraped(hosts: i64, metrics: i64, count: i64) -> Vec<SeriesRows> {
    let one = |n: i64| {
        let key = format!("m{},host=h{}", n / hosts, n % hosts);
        let zeros = vec![0; count as usize];
        let (times, versions) = scrapes(n % hosts, count);
        series(key, 1, times, versions, Values::Integer(zeros))
    };
    (0..hosts * metrics).map(one).collect()
}

#[test]
#[ignore = "slow"]
fn a_version_is_stored_once_however_many_writes_there_were() {
    let (before, after) = converted(scraped(2, 3, 34_000), &[TableId::Runs]);
    assert!(before > 204_000 * 3 && after < 68_000 * 8, "{before}, {after}");
}

#[test]
fn series_that_are_scraped_together_share_their_times() {
    let (before, after) = converted(scraped(2, 40, 1_000), &[TableId::Runs]);
    assert!(after < before / 2, "{before}, {after}");
}

#[test]
fn text_is_compressed() {
    let line = |n| {
        format!("session opened for user {} from 192.0.2.{} on port 22", noise(n, 999), n % 200)
    };
    let lines = Values::String((0..3_000).map(|n| Bytes::from(line(n))).collect());
    let (before, after) = converted(
        vec![series("log".into(), 3, (0..3_000).collect(), vec![Version(1); 3_000], lines)],
        &[TableId::Runs],
    );
    assert!(after < before / 4, "{before}, {after}");
}

fn container(n: i64) -> SeriesRows {
    let pod = xxh3_64(&(n / 20).to_le_bytes());
    let key = format!(
        "container_resource_{}_total,id=/pods/burstable/{pod:x},image=images.example/service,name={pod:x}",
        n % 20
    );
    series(key, 1, vec![n], vec![Version(1)], Values::Integer(vec![n]))
}

#[test]
fn the_keys_of_a_finished_shard_are_stored_once() {
    let (before, after) = converted(
        (0..2_000).map(container).collect(),
        &[TableId::Ids, TableId::Keys, TableId::Index],
    );
    assert!(after < before / 5, "{before}, {after}");
}

#[test]
fn an_open_shard_has_only_the_beginnings_of_long_keys_in_order() {
    let [whole, short] = [1, 2].map(|format| {
        let dir = scratch();
        let mut model = Content::new();
        let store = open_as(format, Config::default(), dir.path());
        for round in 0..4 {
            let mut rows: Vec<_> = (round..1_200).step_by(4).map(container).collect();
            for series in &mut rows {
                series.key = [&series.key[..], b",path=", &[b'p'; 300]].concat().into();
                add_rows(&mut model, &series.key, &series.rows);
            }
            store.ingest_now(SHARD, rows).unwrap();
        }
        assert_content(&scan(&store, SHARD), &model);
        assert_whole(&store);
        let bytes = table_bytes(&store, &[TableId::Keys]);
        now(store.densify(SHARD)).unwrap();
        assert_content(&scan(&store, SHARD), &model);
        bytes
    });
    assert!(short < whole / 4, "{whole}, {short}");
}

#[test]
fn tables_that_are_sorted_in_stretches_take_late_series() {
    for format in [1, 2] {
        let dir = scratch();
        let mut model = Content::new();
        let config = Config { compaction_bytes: 0, block_bytes: 4 << 10, ..Config::default() };
        let store = open_as(format, config, dir.path());
        for (round, count) in [(0, 600), (1, 1_200)] {
            let rows: Vec<_> = (0..1_200).skip(round).step_by(2).map(container).collect();
            for series in &rows {
                add_rows(&mut model, &series.key, &series.rows);
            }
            store.ingest_now(SHARD, rows).unwrap();
            for _ in 0..2 {
                assert_content(&scan(&store, SHARD), &model);
                assert_whole(&store);
                assert_eq!(store.series(SHARD), count);
                now(store.densify(SHARD)).unwrap();
            }
        }
    }
}

/// Three series with equal times and with text, and a sparse one.
pub(super) fn mixed_cells() -> Vec<Cell> {
    let scrape =
        |at: i64| (0..3).map(move |series| cell(series, 1_000 * at + noise(at, 99), 2, at));
    let signals = (0..600).map(|at| cell(3, at, noise(at, 60) as u8, at));
    (0..520).flat_map(scrape).chain(signals).collect()
}

#[test]
fn a_conversion_keeps_the_old_file_if_the_new_one_reads_back_wrong() {
    let dir = scratch();
    let mut journal = Journal::default();
    let store = open_as(1, Config::default(), dir.path());
    let noise = |time: i64| cell(2, time, 0, xxh3_64(&time.to_le_bytes()).cast_signed());
    let cells: Vec<Cell> = (0..2_000).map(noise).collect();
    journal.append(&store, SHARD, batch(SHARD, 1, &cells));
    fold(&store, SHARD).unwrap();
    drop(store);

    // Only the pages of a large block are used in their middle.
    let draft = dir.path().join("7/dense.new/data.mdb");
    let (store, visitor) = Visitor::open(Config::default(), dir.path(), move |_, step| {
        let Ok(bytes) = std::fs::read(&draft) else { return };
        let is_noise = |at: &usize| !bytes[*at..*at + 16].contains(&0);
        let place = (2 * 4096 + 2048..bytes.len()).step_by(4096).find(is_noise);
        if let Some(at) = place.filter(|_| step == crate::fault::Step::Committed) {
            let file = std::fs::File::options().write(true).open(&draft).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5; 16], at as u64).unwrap();
        }
    });
    let error = now(store.densify(SHARD)).unwrap_err();
    assert!(error.to_string().contains("cannot convert"), "{error}");
    visitor.detach();
    assert_content(&scan(&store, SHARD), &journal.content(SHARD));
}

#[test]
fn a_crash_at_any_step_of_a_conversion_leaves_a_whole_shard() {
    let config = Config { txn_bytes: 1 << 10, ..Config::default() };
    for at in 0.. {
        let dir = scratch();
        let mut journal = Journal::default();
        let store = open_as(1, config, dir.path());
        journal.append(&store, SHARD, batch(SHARD, 1, &mixed_cells()));
        now(store.densify(SHARD)).unwrap();
        journal.append(&store, SHARD, batch(SHARD, 2, &mixed_cells()[..10]));
        fold(&store, SHARD).unwrap();
        drop(store);
        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let store = ShardStore::open_probed(config, dir.path(), Executor::Inline, trap).unwrap();
        let done = now(store.densify(SHARD));
        drop(store);

        let store = open(config, dir.path());
        let state = store.inner.open.pin(SHARD).unwrap().unwrap().state().unwrap();
        assert!(now(store.format(SHARD)) >= state.format(), "step {at}");
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        assert_whole(&store);
        if done.is_ok() {
            assert!(at > 5 && state.format() == 2, "{at} steps");
            break;
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_purge_keeps_the_lists_and_pages_that_other_series_need() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(Config::default(), dir.path()));
    let mut model = Content::new();
    let rows = scraped(2, 2, 33_000);
    for series in &rows {
        add_rows(&mut model, &series.key, &series.rows);
    }
    store.ingest_now(SHARD, rows).unwrap();
    now(store.densify(SHARD)).unwrap();
    for end in [3_000_000_000_000, 4_000_000_000_000] {
        map.delete(&Rule { times: 0..end, ..Rule::up_to(end as u64) });
        assert!(purge(&store, SHARD).unwrap());
        model.retain(|_, (version, _)| version.0 > end as u64);
        assert_content(&scan(&store, SHARD), &model);
        assert_whole(&store);
        // No block needs the first page any more, so nothing notices its damage before the next
        // purge.
        let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
        let key = BlockKey::shared(shard.state().unwrap().runs[0].id, version_page::slot(0));
        let spoil = |txn: &mut heed::RwTxn<'_>, tables: &ShardTables| {
            let length = tables.runs.get(txn, &key.encode())?.map(<[u8]>::len);
            length.map_or(Ok(()), |length| tables.runs.put(txn, &key.encode(), &vec![1; length]))
        };
        shard.write(spoil).unwrap();
    }
}

#[test]
fn a_point_of_thousands_of_writes_costs_what_its_values_cost() {
    for (format, writes) in [(1, 1_100), (2, if soak() { 16_384 } else { 3_000 })] {
        let dir = scratch();
        let mut model = Content::new();
        let store = open_as(format, Config::default(), dir.path());
        let write = |n: u32| {
            series("m".into(), n, vec![5], vec![Version(n.into())], Values::Integer(vec![1]))
        };
        for some in (1..=writes).map(write).collect::<Vec<_>>().chunks(1_100) {
            for series in some {
                add_rows(&mut model, &series.key, &series.rows);
            }
            store.ingest_now(SHARD, some.to_vec()).unwrap();
        }
        write_format(&store, 2);
        for _ in 0..2 {
            assert_content(&scan_bundles(&store), &model);
            assert_eq!(
                digest(&store).iter().map(|&(cells, _)| cells).sum::<u64>(),
                u64::from(writes)
            );
            now(store.densify(SHARD)).unwrap();
        }
        assert!(table_bytes(&store, &[TableId::Runs]) < 60 * writes as usize);
        let whole_rows = scan_with(&store, SHARD, ScanFilter::default());
        assert!(whole_rows.map_or_else(|why| why.contains("too many parts"), |_| writes < 2_900));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if soak() { 200 } else { 6 }))]

    /// Sparse and ordinary writes overlap and overwrite each other, while the format changes and
    /// values are deleted.
    #[test]
    fn sparse_rows_keep_their_values_through_every_compaction(
        writes in prop::collection::vec((1..9_u64, 0..3_000_i64, 1..900_i64, 0..4_u8), 4..10),
        upgrade in 0..4_usize,
        block_rows in prop_oneof![Just(40), Just(8_192)],
    ) {
        let dir = scratch();
        let map = Map::default();
        let mut journal = Journal::default();
        let store = map.serve(open_as(1, Config { block_rows, merge_runs: 2, ..Config::default() }, dir.path()));
        let check = |model: &Content| {
            assert_content(&scan(&store, SHARD), model);
            assert_content(&scan_bundles(&store), model);
            let one = ScanFilter { fields: vec!["f7".into()], from: 500, ..ScanFilter::default() };
            let mut some = model.clone();
            some.retain(|(_, time, field), _| *time >= 500 && *field == FieldId(8));
            assert_content(&scan_with(&store, SHARD, one).unwrap(), &some);
            assert_whole(&store);
        };
        for (number, (version, start, count, kind)) in writes.into_iter().enumerate() {
            write_format(&store, 1 + u32::from(number >= upgrade));
            let field = |at| if kind == 0 { 7 } else { noise(at / i64::from(kind), 80) as u8 };
            let cells = (start..start + count).map(|at| cell((at % 5 / 4) as u16, at, field(at), at * count));
            journal.append(&store, SHARD, batch(SHARD, version, &cells.collect::<Vec<_>>()));
            if kind != 1 {
                fold(&store, SHARD).unwrap();
            }
            if kind == 2 {
                settle(&store, SHARD).unwrap();
            }
        }
        let mut model = journal.content(SHARD);
        check(&model);
        now(store.densify(SHARD)).unwrap();
        check(&model);
        map.delete(&Rule { times: 700..2_000, ..Rule::up_to(5) });
        model.retain(|(_, time, _), (version, _)| !(700..2_000).contains(time) || version.0 > 5);
        check(&model);
        purge(&store, SHARD).unwrap();
        check(&model);
    }
}
