//! A naive model of a shard, as a map of winning values, and real stores with the same data. Tests
//! of reads compare them.
//!
//! Invariant: the model shares no code with the store, except for the encoding of batches.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    id::{FieldId, Sequence, ShardId, Version},
    point::{Point, Value},
};

use super::rules::{Map, Rule, host, purge, rule};
use crate::{Config, ShardStore, executor::Executor};

pub(crate) const SHARD: ShardId = ShardId(7);

/// The number of cases of a property test: `count`, or 10,000 with `QUORATE_SOAK` set.
pub(crate) fn cases(count: u32) -> ProptestConfig {
    let soak = std::env::var_os("QUORATE_SOAK").is_some();
    ProptestConfig::with_cases(if soak { 10_000 } else { count })
}

/// Settings in which a handful of rows crosses every limit.
pub(crate) fn tiny() -> Config {
    Config {
        max_open_shards: 2,
        map_bytes: 128 << 10,
        txn_bytes: 600,
        fold_limit_bytes: 2000,
        block_rows: 3,
        merge_runs: 2,
        scan_bytes: 300,
        series_cache_bytes: 1 << 10,
        ..Config::default()
    }
}

/// Like [`tiny`], with blocks so small that hardly any series shares one.
pub(crate) fn small_blocks() -> Config {
    Config { block_bytes: 60, ..tiny() }
}

/// One value of one field of one row.
#[derive(Clone, Debug)]
pub(crate) struct Cell {
    pub(crate) series: u16,
    pub(crate) time: i64,
    pub(crate) field: u8,
    pub(crate) value: i64,
}

impl Cell {
    fn value(&self) -> Value {
        match self.field % 5 {
            0 => self.value.into(),
            // Sums of quarters are exact in any order.
            1 => (self.value as f64 / 4.0).into(),
            2 => format!("value {}", self.value).into(),
            3 => (self.value % 2 == 0).into(),
            _ => self.value.unsigned_abs().into(),
        }
    }

    fn point(&self) -> Point {
        let name = if self.series.is_multiple_of(2) { "cpu" } else { "cpu load" };
        let mut builder = Point::builder(name).tag("host", host(self.series));
        if self.series.is_multiple_of(3) {
            builder = builder.tag("rack", format!("r{}", self.series % 4));
        }
        builder.field(format!("f{}", self.field), self.value()).at(self.time).unwrap()
    }
}

pub(crate) fn cells() -> impl Strategy<Value = Vec<Cell>> {
    let cell = (0_u16..12, -9_i64..9, 0_u8..6, -3_i64..3);
    let cell = cell.prop_map(|(series, time, field, value)| Cell { series, time, field, value });
    prop::collection::vec(cell, 1..24)
}

pub(crate) fn batch(version: u64, cells: &[Cell]) -> EncodedBatch {
    let mut batch = Batch::new();
    for cell in cells {
        batch.push(&cell.point());
    }
    let header = PartHeader { shard: SHARD, version: Version(version), ..PartHeader::default() };
    let id = |_: &[u8], field: &[u8], _| {
        let number: u32 = std::str::from_utf8(field.strip_prefix(b"f")?).ok()?.parse().ok()?;
        Some(FieldId(number + 1))
    };
    EncodedBatch::parse(encode_part(&batch, &header, Selection::All, &id).unwrap()).unwrap()
}

/// The winning values, by series key, field and time.
pub(crate) type Winners = BTreeMap<(Bytes, u32, i64), (u64, Value)>;

/// A write: a version and its cells, each (series, time, field) once.
pub(crate) type Write = (u64, Vec<Cell>);

/// Keeps only the last of several cells with the same series, time and field, as a batch does.
pub(crate) fn once(cells: Vec<Cell>) -> Vec<Cell> {
    let place = |cell: &Cell| (cell.series, cell.time, cell.field);
    let by_place: BTreeMap<_, Cell> = cells.into_iter().map(|cell| (place(&cell), cell)).collect();
    by_place.into_values().collect()
}

pub(crate) fn winners(writes: &[Write]) -> Winners {
    let mut winners = Winners::new();
    for (version, cells) in writes {
        for cell in cells {
            let key = Bytes::copy_from_slice(cell.point().key());
            let new = (*version, cell.value());
            let old = winners
                .entry((key, u32::from(cell.field) + 1, cell.time))
                .or_insert_with(|| new.clone());
            if new.0.cmp(&old.0).then_with(|| new.1.canonical_cmp(&old.1)).is_gt() {
                *old = new;
            }
        }
    }
    winners
}

/// Deletions, each with the number of the write that it follows. Half of the cases have none.
pub(crate) fn deletions() -> impl Strategy<Value = Vec<(usize, Rule)>> {
    prop_oneof![Just(Vec::new()), prop::collection::vec((any::<usize>(), rule(12, 9, 5)), 1..4)]
}

/// The writes without the cells that a deletion covers, whenever they arrive.
pub(crate) fn surviving(writes: &[Write], deletions: &[(usize, Rule)]) -> Vec<Write> {
    let mut writes = writes.to_vec();
    for (version, cells) in &mut writes {
        cells.retain(|cell| {
            let point = cell.point();
            !deletions
                .iter()
                .any(|(_, rule)| rule.covers(point.key(), cell.field, cell.time, *version))
        });
    }
    writes.retain(|(_, cells)| !cells.is_empty());
    writes
}

/// What happens to a store between two writes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Nothing,
    Fold,
    Merge,
    Dense,
    Purge,
    /// The store is closed and opened again, and all writes are replayed.
    Reopen,
}

pub(crate) fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::Nothing),
        3 => Just(Event::Fold),
        2 => Just(Event::Merge),
        1 => Just(Event::Dense),
        2 => Just(Event::Purge),
        1 => Just(Event::Reopen),
    ]
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Makes a store that has accepted the writes, with an event after each.
pub(crate) fn store(config: Config, dir: &Path, writes: &[Write], events: &[Event]) -> ShardStore {
    deleting_store(config, dir, writes, events, &[])
}

/// Like [`store`], with deletions between the writes and their events.
pub(crate) fn deleting_store(
    config: Config,
    dir: &Path,
    writes: &[Write],
    events: &[Event],
    deletions: &[(usize, Rule)],
) -> ShardStore {
    let map = Map::default();
    let open = || map.serve(ShardStore::open(config, dir, Executor::Inline).unwrap());
    let mut store = open();
    let accept = |store: &ShardStore, at: usize, (version, cells): &Write| {
        store.accept(SHARD, Sequence(at as u64 + 1), batch(*version, cells)).unwrap();
    };

    for (at, write) in writes.iter().enumerate() {
        accept(&store, at, write);
        for (_, rule) in deletions.iter().filter(|(after, _)| after % writes.len() == at) {
            map.delete(rule);
        }

        match events.get(at % events.len().max(1)) {
            None | Some(Event::Nothing) => {}
            Some(Event::Fold) => block_on(store.flush(SHARD)).unwrap(),
            Some(Event::Merge) => {
                block_on(store.flush(SHARD)).unwrap();
                block_on(store.settle(SHARD)).unwrap();
            }
            Some(Event::Dense) => block_on(store.densify(SHARD)).unwrap(),
            Some(Event::Purge) => {
                purge(&store, SHARD).unwrap();
            }
            Some(Event::Reopen) => {
                drop(store);
                store = open();
                writes[..=at].iter().enumerate().for_each(|(at, w)| accept(&store, at, w));
            }
        }
    }

    store
}
