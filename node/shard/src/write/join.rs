//! Joins the measurements of many batches into one *source*, a set of decoded columns, in which the
//! rows of each series are contiguous. This is a step of a fold.
//!
//! A batch of a monitoring system has one or two rows of each series. Sorting such rows one by one
//! would be most of a fold's work. So a counting sort finds the position of every row in the
//! result, and each column is decoded straight into those positions.
//!
//! Invariant: every row is in exactly one *span* of the result, a range of rows of one series whose
//! times ascend strictly. Only measurements with the same columns are joined, so the result is no
//! larger than they are. *Sparse* measurements, which have many fields but few of them in each row,
//! are split by field instead.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, DecodeError, EncodedColumn, LazyMeasurement, Presence, Values},
    id::{FieldId, Version},
    rows::{
        Rows,
        sparse::{self, FEW_FIELDS, Fields},
    },
    schema::FieldType,
};

use super::identify::{NumberMap, SeriesNumbers, id_of};
use crate::{build::source::RowSource, format::series::SeriesId};

/// The number of rows of one column that take about 100 µs to join.
pub(super) const STEP_ROWS: usize = 16 << 10;

/// The memory of a row besides its values: two copies of its time, a version and a position.
pub(super) const ROW_BYTES: usize = 28;
/// The memory of a series in one measurement of a batch: a name, a count, a slot and a span.
pub(super) const SERIES_BYTES: usize = 36;

/// The memory of a value of a sparse measurement, with its time and version.
const SPARSE_VALUE_BYTES: usize = 64;
/// The memory that each field of each series of a sparse measurement takes.
const SPARSE_FIELD_BYTES: usize = 448;

/// The number of values in some columns, if they are sparse.
fn sparse_values(columns: &[EncodedColumn]) -> Option<usize> {
    let counts =
        (columns.len() > FEW_FIELDS).then(|| columns.iter().map(EncodedColumn::values_and_rows))?;
    let (values, rows) = counts.fold((0, 0), |(sum, _), (values, rows)| (sum + values, rows));
    sparse::is_sparse(rows, columns.len(), values).then_some(values)
}

/// The approximate memory that the columns of a measurement take until they are written, in bytes.
pub(super) fn column_bytes<S>(measurement: &LazyMeasurement<S>) -> usize {
    let LazyMeasurement { counts, times, columns, .. } = measurement;
    if let Some(values) = sparse_values(columns) {
        let encoded: usize =
            columns.iter().map(|column| size_of_val(column) + column.encoded_len()).sum();
        let fields = values.min(counts.len() * columns.len());
        return size_of::<BatchMeasurement>()
            + encoded
            + values * SPARSE_VALUE_BYTES
            + fields * SPARSE_FIELD_BYTES;
    }
    let rows = times.len();
    let column = |column: &EncodedColumn| match column.kind() {
        FieldType::String => size_of::<Bytes>() * rows + column.encoded_len(),
        _ => 8 * rows,
    };
    size_of::<BatchMeasurement>()
        + columns.iter().map(|encoded| size_of_val(encoded) + column(encoded)).sum::<usize>()
}

/// Running totals of the memory of a measurement's rows: one entry before each row, and one after
/// the last. A sparse row counts by its own values, and any other by its slots, because strings
/// stay in their batch.
pub(super) fn bytes_before_rows<S>(
    measurement: &LazyMeasurement<S>,
) -> Result<Vec<usize>, DecodeError> {
    let rows = measurement.times.len();
    let values = sparse_values(&measurement.columns);

    // The memory of the columns is divided among the rows in equal units: one for each value if the
    // measurement is sparse, and otherwise one for each row.
    let mut units = vec![usize::from(values.is_none()); rows];
    for column in measurement.columns.iter().filter(|_| values.is_some()) {
        column.decode()?.present.runs().flatten().for_each(|row| units[row] += 1);
    }
    let unit = column_bytes(measurement) / values.unwrap_or(rows).max(1);
    let sums = units.into_iter().scan(0, |sum, units| {
        *sum += ROW_BYTES + units * unit;
        Some(*sum)
    });
    Ok(std::iter::once(0).chain(sums).collect())
}

/// Series, each with a range of rows in a source. A series may have several ranges.
pub(crate) type SeriesRanges = Vec<(SeriesId, Range<u32>)>;

/// One measurement of a batch, with its values still encoded.
pub(crate) struct BatchMeasurement {
    measurement: LazyMeasurement<SeriesNumbers>,
    /// The position of the first row in the columns. They have further rows if this is a fragment
    /// of a measurement.
    first: usize,
    version: Version,
    /// The earliest and the latest time.
    times: (i64, i64),
    /// The number of values, if the measurement is sparse.
    sparse_values: Option<usize>,
}

impl BatchMeasurement {
    pub(crate) fn new(
        measurement: LazyMeasurement<SeriesNumbers>,
        version: Version,
        first: usize,
    ) -> Self {
        let widen = |(first, last): (i64, i64), time: &i64| (first.min(*time), last.max(*time));
        let times = measurement.times.iter().fold((i64::MAX, i64::MIN), widen);
        let sparse_values = sparse_values(&measurement.columns);
        Self { measurement, first, version, times, sparse_values }
    }

    pub(crate) const fn is_sparse(&self) -> bool {
        self.sparse_values.is_some()
    }

    pub(crate) const fn rows(&self) -> usize {
        self.measurement.times.len()
    }

    /// The number of cells that its values take in a fold.
    pub(crate) fn cells(&self) -> usize {
        self.sparse_values.unwrap_or(self.rows() * self.measurement.columns.len())
    }

    /// Decodes the column with the index `at`, and cuts it to the rows of this fragment.
    fn column(&self, at: usize) -> Result<Column, DecodeError> {
        let all = self.measurement.columns[at].decode()?;
        let is_whole = all.values.len() == self.rows();
        Ok(if is_whole { all } else { all.slice(self.first..self.first + self.rows()) })
    }

    fn layout(&self) -> impl Iterator<Item = (FieldId, FieldType, &Bytes)> {
        self.measurement.columns.iter().map(|column| (column.field(), column.kind(), column.name()))
    }

    /// Orders measurements by their columns, and then by time, because batches may arrive out of
    /// order.
    pub(crate) fn order(&self, other: &Self) -> Ordering {
        self.layout().cmp(other.layout()).then(self.times.cmp(&other.times))
    }

    pub(crate) fn can_join(&self, other: &Self) -> bool {
        self.layout().eq(other.layout())
    }
}

/// Joins measurements that have the same columns. A series that was not cached has a temporary
/// number so far, and `ids` has the id for each such number. `pause` is called between small steps
/// of the work.
pub(crate) fn join(
    inputs: &[BatchMeasurement],
    ids: &[SeriesId],
    pause: &dyn Fn(),
) -> Result<(RowSource, SeriesRanges), DecodeError> {
    let mut unpaused = 0;
    let mut done = |input: &BatchMeasurement| {
        unpaused += input.rows();
        if unpaused >= STEP_ROWS {
            unpaused = 0;
            pause();
        }
    };

    let (positions, series) = RowPositions::of(inputs, ids, &mut done);
    let mut rows = Rows {
        times: vec![0; positions.0.len()],
        versions: vec![Version(0); positions.0.len()],
        columns: Vec::new(),
    };

    for (input, positions) in positions.by_input(inputs) {
        scatter(&mut rows.times, positions, input.measurement.times.iter().copied());
        scatter(&mut rows.versions, positions, std::iter::repeat(input.version));
        done(input);
    }

    // All inputs have the same columns, so the first one describes them.
    for (at, head) in
        inputs.iter().take(1).flat_map(|input| input.measurement.columns.iter().enumerate())
    {
        let mut joined = JoinedColumn::new(head.kind(), rows.times.len());
        for (input, positions) in positions.by_input(inputs) {
            joined.put(positions, input.column(at)?);
            done(input);
        }
        rows.columns.push(joined.into_column(head));
    }

    let spans = ascending(series, &rows.times);
    Ok((RowSource::of_rows(rows), spans))
}

/// Splits sparse measurements into a source for each *bundle* of each series: some of its fields,
/// with only the rows that have them. Each source comes with the id or the temporary number of its
/// series.
pub(crate) fn split_by_field(
    inputs: &[BatchMeasurement],
    pause: &dyn Fn(),
) -> Result<Vec<(u64, RowSource)>, DecodeError> {
    let mut all: BTreeMap<u64, Fields> = BTreeMap::new();

    for input @ BatchMeasurement { measurement, version, .. } in inputs {
        let ends = measurement.counts.iter().scan(0, |end, count| {
            *end += count;
            Some(*end)
        });
        let ends: Vec<_> = ends.collect();

        for at in 0..measurement.columns.len() {
            let column = input.column(at)?;

            // Cut each range of rows with values at the borders between series.
            for Range { mut start, end } in column.present.runs() {
                while start < end {
                    let series = ends.partition_point(|end| *end <= start);
                    let rows = start..end.min(ends[series]);
                    let own = measurement.series[series];
                    start = rows.end;
                    let row = |row| (measurement.times[row], *version);
                    all.entry(own).or_default().add_values(&column, rows, row);
                }
            }
        }
        pause();
    }

    let sources = |(name, fields): (u64, Fields)| {
        fields.into_bundles().into_iter().map(move |rows| (name, RowSource::of_rows(rows)))
    };
    Ok(all.into_iter().flat_map(sources).collect())
}

/// The position in the joined source of each row of some measurements. The rows of a series keep
/// their order.
struct RowPositions(Vec<u32>);

impl RowPositions {
    /// Computes the positions. Also returns the range of rows of each series, in the order of their
    /// ids. The memory limit of a fold keeps all counts within u32.
    fn of(
        inputs: &[BatchMeasurement],
        ids: &[SeriesId],
        mut done: impl FnMut(&BatchMeasurement),
    ) -> (Self, SeriesRanges) {
        let mut slots: NumberMap<u64, u32> = NumberMap::default();

        // Each distinct series gets a slot. `series` has the id and the number of rows for each
        // slot, and `slot_of` has the slot of each series of each measurement.
        let mut series: Vec<(SeriesId, u32)> = Vec::new();
        let mut slot_of =
            Vec::with_capacity(inputs.iter().map(|input| input.measurement.counts.len()).sum());
        for input @ BatchMeasurement { measurement, .. } in inputs {
            for (name, count) in measurement.series.iter().zip(&measurement.counts) {
                let slot = *slots.entry(*name).or_insert_with(|| {
                    series.push((id_of(*name, ids), 0));
                    series.len() as u32 - 1
                });
                series[slot as usize].1 += *count as u32;
                slot_of.push(slot);
            }
            done(input);
        }

        // Give each series a contiguous range of rows, in the order of the ids.
        let mut order: Vec<(SeriesId, usize)> = series.iter().map(|&(id, _)| id).zip(0..).collect();
        order.sort_unstable();
        let mut next = vec![0; series.len()];
        let mut spans = SeriesRanges::new();
        let mut end = 0;
        for (id, slot) in order {
            next[slot] = end;
            end += series[slot].1;
            spans.push((id, next[slot]..end));
        }

        // Give each row the next free position in the range of its series.
        let mut positions = Vec::with_capacity(end as usize);
        for (slot, count) in
            slot_of.iter().zip(inputs.iter().flat_map(|input| &input.measurement.counts))
        {
            let next = &mut next[*slot as usize];
            for _ in 0..*count {
                positions.push(*next);
                *next += 1;
            }
        }

        (Self(positions), spans)
    }

    /// Pairs each input with the positions of its rows.
    fn by_input<'a>(
        &'a self,
        inputs: &'a [BatchMeasurement],
    ) -> impl Iterator<Item = (&'a BatchMeasurement, &'a [u32])> {
        let mut end = 0;
        inputs.iter().map(move |input| {
            end += input.rows();
            (input, &self.0[end - input.rows()..end])
        })
    }
}

/// Writes each value to the slot at its position.
fn scatter<T>(slots: &mut [T], positions: &[u32], values: impl IntoIterator<Item = T>) {
    positions.iter().zip(values).for_each(|(position, value)| slots[*position as usize] = value);
}

/// A column that is being joined.
struct JoinedColumn {
    values: Values,
    /// Whether each row has a value. It is `None` as long as all rows have one.
    present: Option<Vec<bool>>,
}

impl JoinedColumn {
    fn new(kind: FieldType, rows: usize) -> Self {
        let values = match kind {
            FieldType::Float => Values::Float(vec![0.0; rows]),
            FieldType::Integer => Values::Integer(vec![0; rows]),
            FieldType::Unsigned => Values::Unsigned(vec![0; rows]),
            FieldType::Boolean => Values::Boolean(vec![false; rows]),
            FieldType::String => Values::String(vec![Bytes::new(); rows]),
        };
        Self { values, present: None }
    }

    fn put(&mut self, positions: &[u32], column: Column) {
        if !column.present.is_all() {
            let present = self.present.get_or_insert_with(|| vec![true; self.values.len()]);
            scatter(present, positions, (0..positions.len()).map(|row| column.present.get(row)));
        }
        match (&mut self.values, column.values) {
            (Values::Float(slots), Values::Float(values)) => scatter(slots, positions, values),
            (Values::Integer(slots), Values::Integer(values)) => scatter(slots, positions, values),
            (Values::Unsigned(slots), Values::Unsigned(values)) => {
                scatter(slots, positions, values)
            }
            (Values::Boolean(slots), Values::Boolean(values)) => scatter(slots, positions, values),
            (Values::String(slots), Values::String(values)) => scatter(slots, positions, values),
            _ => debug_assert!(false, "only columns of one type are joined"),
        }
    }

    fn into_column(self, head: &EncodedColumn) -> Column {
        let mut present = Presence::all(if self.present.is_some() { 0 } else { self.values.len() });
        self.present.into_iter().flatten().for_each(|has| present.push(has));
        Column { field: head.field(), name: head.name().clone(), present, values: self.values }
    }
}

/// Cuts the rows of each series wherever their times do not ascend.
fn ascending(series: SeriesRanges, times: &[i64]) -> SeriesRanges {
    let mut spans = SeriesRanges::with_capacity(series.len());
    for (id, Range { mut start, end }) in series {
        for rows in times[start as usize..end as usize].chunk_by(|a, b| a < b) {
            spans.push((id, start..start + rows.len() as u32));
            start += rows.len() as u32;
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::{Config, tests::support::*};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Lists overlap, scrapes come late or twice, single rows are late, and fields change. The
        /// number of threads does not matter.
        #[test]
        #[ignore = "slow"]
        fn scrapes_are_folded_to_what_was_written(
            scrapes in prop::collection::vec(
                (0..2_u16, prop_oneof![9 => Just(0), 1 => 0..5_i64], 0..200_u16, 0..20_u8),
                1..200,
            ),
            fold_threads in 1..4_usize,
        ) {
            let dir = scratch();
            let store = open(Config { fold_threads, txn_bytes: 4 << 10, ..Config::default() }, dir.path());
            let mut journal = Journal::default();
            for (now, (list, late, odd, field)) in (0..).zip(scrapes) {
                let cell = |series| {
                    let time = now - late - 2 * i64::from(series == odd);
                    cell(series, time, field / 19, now + i64::from(series))
                };
                let cells: Vec<Cell> = (20 * list..20 * list + 80).rev().map(cell).collect();
                journal.append(&store, SHARD, batch(SHARD, now as u64 + 1, &cells));
            }
            fold(&store, SHARD).unwrap();
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
    }

    #[test]
    fn several_threads_fold_and_merge_small_and_large_series() {
        for fold_threads in [1, 3] {
            let dir = scratch();
            let config = Config {
                fold_threads,
                block_bytes: 1 << 10,
                merge_runs: 2,
                txn_bytes: 128,
                ..Config::default()
            };
            let store = open(config, dir.path());
            let mut journal = Journal::default();
            for round in 0..2 {
                // The two runs cut their shared blocks at different series, and one series exceeds
                // a range.
                let rows =
                    |series| if series == 40 { 1_200 } else { 2 + (i64::from(series) + round) % 5 };
                let of = |series| {
                    (0..rows(series))
                        .map(move |time| cell(series, 2 * time + round, 0, time * time))
                };
                let cells: Vec<Cell> = (0..200).flat_map(of).collect();
                journal.append(&store, SHARD, batch(SHARD, round as u64 + 1, &cells));
                fold(&store, SHARD).unwrap();
            }
            assert!(store.inner.merge(&store.inner.slot(SHARD).unwrap()).unwrap());
            assert!(store.verify(SHARD).unwrap().is_good());
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
    }
}
