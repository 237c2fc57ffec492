//! Collects the measurements that have one field and few rows in their batch, as single *samples*
//! in one list for each field.
//!
//! A batch of Prometheus has a measurement for almost every value. Kept as separate measurements,
//! they would take ten times the memory, so folds would be small, and most of their work would go
//! into sorting and joining them.
//!
//! Invariant: a sample is dropped here only if another one with the same series and time is
//! identical, or has a higher version. Other such samples end up in different *spans* (ranges of
//! rows whose times ascend strictly), so that the usual merge decides between them.

use std::cmp::Reverse;

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, Presence, Samples, Values},
    id::{FieldId, Version},
    rows::Rows,
    schema::FieldType,
};

use super::{
    identify::{NumberMap, SeriesNumbers, id_of},
    join::{STEP_ROWS, SeriesRanges},
};
use crate::{build::source::RowSource, format::series::SeriesId};

/// The rows of a measurement in a batch become samples only if there are at most this many.
pub(super) const MAX_SAMPLE_ROWS: usize = 32;
/// The memory of a sample beyond that of any row: an entry in a list whose capacity may have
/// doubled, and a value.
pub(super) const SAMPLE_BYTES: usize = 2 * size_of::<SingleSample>() + 8;

struct SingleSample {
    /// The id or the temporary number of the series.
    series: u64,
    time: i64,
    version: Version,
    /// The value, as the bits of a float or an integer.
    bits: u64,
}

/// The samples of one field.
pub(super) struct SampleList {
    id: FieldId,
    name: Bytes,
    kind: FieldType,
    samples: Vec<SingleSample>,
}

/// The samples of all fields.
#[derive(Default)]
pub(super) struct SampleLists {
    lists: Vec<SampleList>,
    /// The position of the newest list with each field id.
    positions: NumberMap<u32, usize>,
}

impl SampleLists {
    /// Adds the samples of a batch. `names` has the series for each of their fields.
    pub(super) fn add(&mut self, version: Version, samples: &Samples<'_>, names: &[SeriesNumbers]) {
        let mut rows = samples.rows.iter();
        for (field, names) in samples.fields.iter().zip(names) {
            // Start a new list if the field id has none, or if its list has another type or name.
            let at = self.positions.entry(field.id.0).or_insert(usize::MAX);
            if self
                .lists
                .get(*at)
                .is_none_or(|list| list.kind != field.kind || list.name != field.name)
            {
                *at = self.lists.len();
                let name = Bytes::copy_from_slice(field.name);
                self.lists.push(SampleList {
                    id: field.id,
                    name,
                    kind: field.kind,
                    samples: Vec::new(),
                });
            }
            self.lists[*at].samples.extend(rows.by_ref().take(field.rows).map(|row| {
                SingleSample { series: names[row.series], time: row.time, version, bits: row.bits }
            }));
        }
    }

    pub(super) fn into_lists(self) -> impl Iterator<Item = SampleList> + Send {
        self.lists.into_iter()
    }
}

impl SampleList {
    /// Sorts the samples by series and time. `ids` has the id for each temporary number.
    pub(super) fn sort(self, ids: &[SeriesId], pause: &dyn Fn()) -> (RowSource, SeriesRanges) {
        let Self { id, name, kind, mut samples } = self;
        if samples.len() >= STEP_ROWS {
            pause();
        }

        for sample in &mut samples {
            sample.series = id_of(sample.series, ids);
        }
        samples
            .sort_unstable_by_key(|sample| (sample.series, sample.time, Reverse(sample.version)));
        samples.dedup_by(|sample, kept| {
            (sample.series, sample.time) == (kept.series, kept.time)
                && (sample.version < kept.version || sample.bits == kept.bits)
        });

        let mut spans = SeriesRanges::new();
        let mut end = 0;
        for span in samples.chunk_by(|a, b| a.series == b.series && a.time < b.time) {
            // The memory limit of a fold keeps all counts within u32.
            let rows = end..end + span.len() as u32;
            end = rows.end;
            spans.push((span[0].series, rows));
        }

        // Samples are either floats or integers.
        let bits = samples.iter().map(|sample| sample.bits);
        let values = match kind {
            FieldType::Float => Values::Float(bits.map(f64::from_bits).collect()),
            _ => Values::Integer(bits.map(u64::cast_signed).collect()),
        };
        let rows = Rows {
            times: samples.iter().map(|sample| sample.time).collect(),
            versions: samples.iter().map(|sample| sample.version).collect(),
            columns: vec![Column {
                field: id,
                name,
                present: Presence::all(samples.len()),
                values,
            }],
        };
        (RowSource::of_rows(rows), spans)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::MAX_SAMPLE_ROWS;
    use crate::{Config, tests::support::*};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Batches on both sides of the threshold overlap, come late, and overwrite each other in
        /// any order of versions.
        #[test]
        fn short_and_long_measurements_are_folded_to_what_was_written(
            batches in prop::collection::vec(
                (1..4_u16, prop_oneof![3 => 1..3_i64, 1 => 10..MAX_SAMPLE_ROWS as i64 + 3], 0..60_i64, 0..2_u8, 0..9_u64),
                1..120,
            ),
            fold_threads in 1..3_usize,
        ) {
            let dir = scratch();
            let store = open(Config { fold_threads, txn_bytes: 1 << 10, ..Config::default() }, dir.path());
            let mut journal = Journal::default();
            for (now, (series, rows, first, field, era)) in (1..).zip(batches) {
                let of = |series| (first..first + rows).map(move |time| cell(series, time, field, now));
                let cells: Vec<Cell> = (0..series).flat_map(of).collect();
                journal.append(&store, SHARD, batch(SHARD, 1_000 * era + now as u64, &cells));
            }
            fold(&store, SHARD).unwrap();
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
    }
}
