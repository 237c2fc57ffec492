//! Test support: batches, a fake journal, a naive model, and a store with limits so small that
//! tests reach them quickly.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    id::{FieldId, Sequence, ShardId, Version},
    point::{Point, PointBuilder, Value},
    rows::Rows,
};
use tempfile::TempDir;

use super::rules::host;
use crate::{
    Config, ScanFilter, ShardError, ShardStore,
    executor::Executor,
    fault::{Fault, Probe, Step},
};

pub(crate) const SHARD: ShardId = ShardId(7);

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

/// One value of one field of one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell {
    pub(super) series: u16,
    pub(super) time: i64,
    pub(super) field: u8,
    pub(super) value: i64,
}

pub(crate) fn cell(series: u16, time: i64, field: u8, value: i64) -> Cell {
    Cell { series, time, field, value }
}

/// Maps numbers near zero to quarters, and larger numbers to any finite float.
fn float(value: i64) -> f64 {
    let bits = f64::from_bits(value.cast_unsigned());
    match value {
        -2 => -0.0,
        -1_000_000..1_000_000 => value as f64 / 4.0,
        _ if bits.is_finite() => bits,
        _ => value as f64,
    }
}

/// The numbers that stand for long strings. The distance from the first is the length.
pub(super) const LONG_STRINGS: Range<i64> = i64::MIN + 1_000_000..i64::MIN + 1_010_000;

/// Maps numbers to short text, long text, empty text, or bytes that are not UTF-8.
fn string(value: i64) -> Bytes {
    match value {
        -3 => Bytes::new(),
        _ if LONG_STRINGS.contains(&value) => {
            vec![b'x'; (value - LONG_STRINGS.start) as usize].into()
        }
        -1_000_000..1_000_000 => format!("value {value}").into(),
        _ => value.to_le_bytes().repeat((value & 7) as usize).into(),
    }
}

fn value(cell: &Cell) -> Value {
    match cell.field % 5 {
        0 => Value::Integer(cell.value),
        1 => Value::Float(float(cell.value)),
        2 => Value::String(string(cell.value)),
        3 => Value::Boolean(cell.value & 1 == 1),
        _ => Value::Unsigned(cell.value.cast_unsigned()),
    }
}

/// Cells of one row, with ascending fields.
fn point(cells: &[Cell]) -> Point {
    let Cell { series, time, .. } = cells[0];
    let name = if series.is_multiple_of(2) { "cpu" } else { "cpu load" };
    let builder = Point::builder(name).tag("host", host(series));
    let add =
        |builder: PointBuilder, cell: &Cell| builder.field(format!("f{}", cell.field), value(cell));
    cells.iter().fold(builder, add).at(time).unwrap()
}

pub(crate) fn batch(shard: ShardId, version: u64, cells: &[Cell]) -> EncodedBatch {
    let mut batch = Batch::new();
    let one_row =
        |a: &Cell, b: &Cell| (a.series, a.time) == (b.series, b.time) && a.field < b.field;
    for row in cells.chunk_by(one_row) {
        batch.push(&point(row));
    }
    let header = PartHeader { shard, version: Version(version), ..PartHeader::default() };
    let id = |_: &[u8], field: &[u8], _| {
        let number: u32 = std::str::from_utf8(field.strip_prefix(b"f")?).ok()?.parse().ok()?;
        Some(FieldId(number + 1))
    };
    let bytes = encode_part(&batch, &header, Selection::All, &id).unwrap();
    EncodedBatch::parse(bytes).unwrap()
}

/// The content of a shard, value by value.
pub(crate) type Content = BTreeMap<(Bytes, i64, FieldId), (Version, Value)>;

pub(crate) fn add_rows(content: &mut Content, key: &Bytes, rows: &Rows) {
    for column in &rows.columns {
        for row in 0..rows.len() {
            let Some(value) = column.get(row) else {
                continue;
            };
            let new = (rows.versions[row], value.to_value());
            let at = (key.clone(), rows.times[row], column.field);
            let old = content.entry(at).or_insert_with(|| new.clone());
            if (new.0).cmp(&old.0).then_with(|| new.1.canonical_cmp(&old.1)).is_gt() {
                *old = new;
            }
        }
    }
}

/// Adds a batch to the model, which keeps the winning value for each series, time and field.
pub(crate) fn add_batch(content: &mut Content, batch: &EncodedBatch) {
    for (key, _, rows) in batch.decode().unwrap().into_rows() {
        add_rows(content, &key, &rows);
    }
}

/// Compares without printing thousands of cells.
pub(crate) fn assert_content(found: &Content, model: &Content) {
    if found == model {
        return;
    }
    let missing: Vec<_> = model.iter().filter(|(at, _)| !found.contains_key(*at)).collect();
    let invented: Vec<_> = found.iter().filter(|(at, _)| !model.contains_key(*at)).collect();
    let wrong: Vec<_> = model
        .iter()
        .filter_map(|(at, expected)| Some((at, expected, found.get(at)?)))
        .filter(|(_, expected, found)| expected != found)
        .collect();
    panic!(
        "{} of {} cells missing, {} invented, {} wrong; the first: {:?} {:?} {:?}",
        missing.len(),
        model.len(),
        invented.len(),
        wrong.len(),
        missing.first(),
        invented.first(),
        wrong.first()
    );
}

/// Tells other threads to end when it is dropped, also in a panic, because a thread scope waits for
/// all of them.
pub(crate) struct AtEnd<'a>(pub(crate) &'a AtomicBool);

impl Drop for AtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Whether this is a soak run, which repeats tests many times.
pub(crate) fn soak() -> bool {
    std::env::var_os("QUORATE_SOAK").is_some()
}

/// Returns all values of a scan, and checks their order and uniqueness.
pub(crate) fn scan_with(
    store: &ShardStore,
    shard: ShardId,
    filter: ScanFilter,
) -> Result<Content, String> {
    let mut content = Content::new();
    let mut last: Option<(Bytes, i64)> = None;
    let mut values = 0;
    for item in store.scan(shard, filter).map_err(|error| error.to_string())? {
        let item = item.map_err(|error| error.to_string())?;
        let (first_time, last_time) = item.rows.time_range().ok_or("an item without rows")?;
        let first = (item.key.clone(), first_time);
        if last.as_ref().is_some_and(|last| *last >= first) {
            return Err(format!("out of order: {first:?} after {last:?}"));
        }
        last = Some((item.key.clone(), last_time));
        values += item.rows.columns.iter().map(|column| column.present.count()).sum::<usize>();
        add_rows(&mut content, &item.key, &item.rows);
    }
    if values != content.len() {
        return Err(format!("{values} values for {} cells: losers were kept", content.len()));
    }
    Ok(content)
}

pub(crate) fn scan(store: &ShardStore, shard: ShardId) -> Content {
    scan_with(store, shard, ScanFilter::default()).unwrap()
}

/// Returns the result of a future of a store with the inline executor, which is always ready at
/// once.
pub(crate) fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => panic!("the work is not done inline"),
    }
}

pub(crate) fn fold(store: &ShardStore, shard: ShardId) -> Result<(), ShardError> {
    now(store.flush(shard))
}

/// Merges as long as there is something to merge.
pub(crate) fn settle(store: &ShardStore, shard: ShardId) -> Result<(), ShardError> {
    now(store.settle(shard))
}

/// Asserts that the stored data passes a verification.
#[track_caller]
pub(crate) fn assert_whole(store: &ShardStore) {
    let report = store.verify(SHARD).unwrap();
    assert!(report.is_good(), "{:#?}", report.problems);
}

pub(crate) fn runs(store: &ShardStore, shard: ShardId) -> usize {
    let pin = store.inner.open.pin(shard).unwrap();
    pin.map_or(0, |open| open.state().unwrap().runs.len())
}

/// All records ever journaled; a real journal would have released some.
#[derive(Default)]
pub(crate) struct Journal {
    pub(super) records: Vec<(ShardId, EncodedBatch)>,
}

impl Journal {
    /// Journals a batch and hands it on, as the sink does.
    pub(crate) fn append(&mut self, store: &ShardStore, shard: ShardId, batch: EncodedBatch) {
        self.records.push((shard, batch.clone()));
        store.accept(shard, Sequence(self.records.len() as u64), batch).unwrap();
    }

    /// Replays the records after `released`.
    pub(crate) fn replay(&self, store: &ShardStore, released: Sequence) {
        for (sequence, (shard, batch)) in (1..).zip(&self.records) {
            if Sequence(sequence) > released {
                store.accept(*shard, Sequence(sequence), batch.clone()).unwrap();
            }
        }
    }

    /// The content that all records of a shard add up to.
    pub(crate) fn content(&self, shard: ShardId) -> Content {
        let mut content = Content::new();
        for (_, batch) in self.records.iter().filter(|(of, _)| *of == shard) {
            add_batch(&mut content, batch);
        }
        content
    }
}

/// A temporary directory, in memory if possible. These tests never cut the power, so syncs would
/// only cost time.
pub(crate) fn scratch() -> TempDir {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap()
}

pub(crate) fn open(config: Config, dir: &Path) -> ShardStore {
    ShardStore::open(config, dir, Executor::Inline).unwrap()
}

/// Makes the store write new runs in this format. A shard that has a later one keeps that.
pub(crate) fn write_format(store: &ShardStore, format: u32) {
    store.inner.writes_format_1.store(format == 1, Ordering::Relaxed);
}

/// Injects a fault at one step, counted from 0.
#[derive(Default)]
pub(crate) struct Trap {
    pub(super) at: usize,
    pub(super) only: Option<Step>,
    pub(super) fault: Option<Fault>,
    pub(super) seen: AtomicUsize,
    pub(super) steps: Mutex<Vec<Step>>,
}

impl Probe for Trap {
    fn at(&self, step: Step) -> Result<(), Fault> {
        if self.only.is_some_and(|only| only != step) {
            return Ok(());
        }
        self.steps.lock().unwrap().push(step);
        let seen = self.seen.fetch_add(1, Ordering::Relaxed);
        match self.fault {
            Some(fault) if seen == self.at => Err(fault),
            _ => Ok(()),
        }
    }
}

type Visit = Box<dyn Fn(&ShardStore, Step) + Send + Sync>;

/// Calls a function with the store at every step, except for the steps that this function causes.
#[derive(Default)]
pub(crate) struct Visitor {
    store: OnceLock<Mutex<Option<ShardStore>>>,
    visit: OnceLock<Visit>,
    visiting: Mutex<()>,
    pub(super) visits: Mutex<Vec<Step>>,
}

impl Visitor {
    pub(crate) fn open(
        config: Config,
        dir: &Path,
        visit: impl Fn(&ShardStore, Step) + Send + Sync + 'static,
    ) -> (ShardStore, Arc<Self>) {
        let visitor = Arc::new(Self::default());
        assert!(visitor.visit.set(Box::new(visit)).is_ok());
        let probe: Arc<dyn Probe> = Arc::clone(&visitor) as _;
        let store = ShardStore::open_probed(config, dir, Executor::Inline, probe).unwrap();
        assert!(visitor.store.set(Mutex::new(Some(store.clone()))).is_ok());
        (store, visitor)
    }

    /// Lets go of the store, which would otherwise keep itself alive.
    pub(crate) fn detach(&self) {
        self.store.get().unwrap().lock().unwrap().take();
    }
}

impl Probe for Visitor {
    fn at(&self, step: Step) -> Result<(), Fault> {
        let Ok(_visiting) = self.visiting.try_lock() else {
            return Ok(());
        };
        let store = self.store.get().and_then(|store| store.lock().unwrap().clone());
        if let (Some(store), Some(visit)) = (store, self.visit.get()) {
            self.visits.lock().unwrap().push(step);
            visit(&store, step);
        }
        Ok(())
    }
}
