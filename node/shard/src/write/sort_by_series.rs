//! Sorts the rows of a new run by series. The rows come from fresh batches, in a fold, or from
//! another owner, in an ingest. A series whose id is not cached has a *temporary number* until the
//! sort.
//!
//! This takes three steps. [`UnsortedRows`] collects the rows, most of them still encoded.
//! [`UnsortedRows::sort`] decodes them into *sources*, which hold rows in columns.
//! [`SortedRows::assemble`] then passes them to the assembler, series by series.
//!
//! A *piece* is a range of rows of one series in a source. Only pieces are sorted, so the sort
//! copies no value.
//!
//! Invariant: times ascend strictly within a piece that comes from batches. The pieces of a series
//! may overlap in time. Conflicts between them are resolved only when they are passed to the
//! assembler.

use std::{ops::Range, sync::OnceLock};

use quorate_protocol::{
    batch::{DecodeError, EncodedBatch, EncodedSeries, LazyMeasurement, Samples},
    deletion::{Deletions, StripError},
    id::Version,
    rows::Rows,
};

use super::{
    identify::{SeriesIdResolver, SeriesNumbers, id_of},
    join::{
        BatchMeasurement, ROW_BYTES, SERIES_BYTES, SeriesRanges, column_bytes, join, split_by_field,
    },
    samples::{self, SAMPLE_BYTES, SampleList, SampleLists},
};
use crate::{
    build::{
        assemble::{RowGroupAssembler, RowGroupSink},
        source::{RowSource, RowSourceTable},
        threads,
    },
    error::ShardError,
    format::series::SeriesId,
};

/// Overlapping pieces of up to this many rows are sorted row by row, which is cheaper than merging
/// them.
const MAX_SHORT_PIECE_ROWS: usize = 64;
/// A range of series, which one thread assembles, ends after the series that brings it to this many
/// rows, at the latest. Each range ends with a block that is not full, so ranges should not be
/// small.
const RANGE_ROWS: usize = 64 << 10;

/// The rows of a new run before they are sorted.
#[derive(Default)]
pub(crate) struct UnsortedRows {
    measurements: Vec<BatchMeasurement>,
    /// The rows of measurements that have one field and few rows, in one list for each field.
    samples: SampleLists,
    /// The rows of an ingest: a source for each series, with the series' id or temporary number.
    ingested: Vec<(u64, RowSource)>,
    versions: Vec<Version>,
}

/// The rows of one batch, each of whose series has an id or a temporary number.
pub(crate) struct RowsWithSeriesIds<'a> {
    measurements: Vec<BatchMeasurement>,
    samples: Samples<'a>,
    /// The ids or temporary numbers of the series, for each field in `samples`.
    names: Vec<SeriesNumbers>,
}

impl RowsWithSeriesIds<'_> {
    /// The number of cells that the values take in a fold.
    pub(crate) fn cells(&self) -> usize {
        self.measurements.iter().map(BatchMeasurement::cells).sum::<usize>()
            + self.samples.rows.len()
    }
}

/// Validates a batch and splits it into measurements and samples, as
/// [`EncodedBatch::decode_samples`] does with `most_rows`. If deletions may cover some of its
/// values, a copy of the batch without those values is stored in `stripped`, and the result refers
/// to that copy.
pub(super) fn measurements<'a>(
    batch: &'a EncodedBatch,
    deletions: Option<&Deletions>,
    stripped: &'a OnceLock<EncodedBatch>,
    most_rows: usize,
) -> Result<(Vec<LazyMeasurement<EncodedSeries<'a>>>, Samples<'a>), StripError> {
    let header = batch.header().part;
    let (measurements, samples) = batch.decode_samples(most_rows)?;
    let Some(deletions) = deletions else { return Ok((measurements, samples)) };

    let scope = |series: EncodedSeries<'a>| (header.policy, series.measurement());
    let may_cover = measurements.iter().any(|measurement| {
        let fields = measurement.columns.iter().map(|column| (column.field(), &column.name()[..]));
        deletions.may_cover_in(scope(measurement.series), header.version, fields)
    }) || samples.fields.iter().any(|field| {
        deletions.may_cover_in(
            scope(field.series),
            header.version,
            std::iter::once((field.id, field.name)),
        )
    });
    if !may_cover {
        return Ok((measurements, samples));
    }

    let Some(kept) = deletions.strip(batch.clone())?.kept else { return Ok(Default::default()) };
    Ok(stripped.get_or_init(|| kept).decode_samples(most_rows)?)
}

/// Validates a batch as [`measurements`] does, and gives each of its series an id or a temporary
/// number. Returns `None` if the batch does not fit into the memory that the resolver has left.
pub(crate) fn read<'a>(
    batch: &'a EncodedBatch,
    deletions: Option<&Deletions>,
    stripped: &'a OnceLock<EncodedBatch>,
    resolver: &SeriesIdResolver<'a>,
) -> Result<Option<RowsWithSeriesIds<'a>>, StripError> {
    let header = batch.header();
    if !resolver.spend(ROW_BYTES * header.rows as usize) {
        return Ok(None);
    }

    let (measurements, samples) =
        measurements(batch, deletions, stripped, samples::MAX_SAMPLE_ROWS)?;
    let bytes = measurements
        .iter()
        .map(|measurement| column_bytes(measurement) + SERIES_BYTES * measurement.counts.len());
    if !resolver.spend(bytes.sum::<usize>() + SAMPLE_BYTES * samples.rows.len()) {
        return Ok(None);
    }

    // The series of the samples come first, so the names of the measurements' series follow them.
    let lists = samples.fields.iter().map(|field| field.series);
    let lists = lists.chain(measurements.iter().map(|measurement| measurement.series));
    let Some(mut names) = resolver.lists(lists)? else { return Ok(None) };

    let with_names = |(measurement, series): (LazyMeasurement<_>, _)| {
        let LazyMeasurement { counts, times, columns, .. } = measurement;
        BatchMeasurement::new(
            LazyMeasurement { series, counts, times, columns },
            header.part.version,
            0,
        )
    };
    let measurements =
        measurements.into_iter().zip(names.drain(samples.fields.len()..)).map(with_names).collect();
    Ok(Some(RowsWithSeriesIds { measurements, samples, names }))
}

impl UnsortedRows {
    /// The versions of all rows, possibly with duplicates.
    pub(crate) fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// The highest version, or `None` if there are no rows.
    pub(crate) fn highest(&self) -> Option<Version> {
        self.versions.iter().max().copied()
    }

    fn note_version(&mut self, version: Version) {
        if self.versions.last() != Some(&version) {
            self.versions.push(version);
        }
    }

    /// Adds the rows of a batch, as [`read`] has returned them.
    pub(crate) fn add_batch(&mut self, version: Version, rows: RowsWithSeriesIds<'_>) {
        self.samples.add(version, &rows.samples, &rows.names);
        self.add(version, rows.measurements);
    }

    /// Adds some measurements of a batch.
    pub(crate) fn add(&mut self, version: Version, measurements: Vec<BatchMeasurement>) {
        self.note_version(version);
        self.measurements.extend(measurements);
    }

    /// Adds rows of one series. They may repeat rows that were added before.
    pub(crate) fn add_rows(&mut self, key: &[u8], rows: Rows, resolver: &SeriesIdResolver<'_>) {
        // The sender may have kept values that a newer version has replaced.
        let rows = Rows::merge(vec![rows]);
        if !rows.is_empty() {
            for version in &rows.versions {
                self.note_version(*version);
            }
            self.ingested.push((resolver.key(key), RowSource::of_rows(rows)));
        }
    }

    /// Decodes the rows and sorts them by series. `ids` has the id for each temporary number.
    /// `pause` is called between small steps of the work.
    pub(crate) fn sort(
        mut self,
        ids: &[SeriesId],
        threads: usize,
        pause: &(dyn Fn() + Sync),
    ) -> Result<SortedRows, DecodeError> {
        let mut sorted = SortedRows::default();

        // Ingested rows and sparse measurements become sources with one series each.
        let sparse: Vec<_> =
            self.measurements.extract_if(.., |measurement| measurement.is_sparse()).collect();
        for (name, source) in self.ingested.into_iter().chain(split_by_field(&sparse, pause)?) {
            // The rows of one ingest or fold are limited in size, so their number fits into u32.
            let rows = 0..source.times.len() as u32;
            sorted.add(source, vec![(id_of(name, ids), rows)]);
        }

        // The samples of each field become one source.
        let sort = |list: SampleList| list.sort(ids, pause);
        threads::in_order(threads, self.samples.into_lists(), sort, |(source, spans)| {
            sorted.add(source, spans);
            Ok::<_, DecodeError>(())
        })?;

        // Measurements with the same columns are joined. Each thread joins a range of time, so that
        // the pieces of a series seldom overlap.
        self.measurements.sort_by(BatchMeasurement::order);
        let share =
            self.measurements.iter().map(BatchMeasurement::rows).sum::<usize>().div_ceil(threads);
        let alike = self.measurements.chunk_by(BatchMeasurement::can_join);
        let groups: Vec<_> = alike
            .flat_map(|alike| split_evenly(alike, share, BatchMeasurement::rows, |_, _| false))
            .collect();
        let take = |joined: Result<_, _>| joined.map(|(source, spans)| sorted.add(source, spans));
        threads::in_order(threads, groups.into_iter(), |group| join(group, ids, pause), take)?;

        // The stable sort is fast, because the pieces of each source ascend already.
        sorted.pieces.sort_by_key(|piece| piece.series);
        Ok(sorted)
    }
}

/// Splits a list into consecutive groups that have at least `rows` rows each, except for the last.
/// Two neighbours for which `together` returns true stay in the same group.
fn split_evenly<T>(
    mut rest: &[T],
    rows: usize,
    rows_of: impl Fn(&T) -> usize,
    together: impl Fn(&T, &T) -> bool,
) -> Vec<&[T]> {
    let mut groups = Vec::new();
    while !rest.is_empty() {
        let mut sum = 0;
        let last = rest.windows(2).position(|two| {
            sum += rows_of(&two[0]);
            sum >= rows && !together(&two[0], &two[1])
        });
        let (group, later) = rest.split_at(last.map_or(rest.len(), |last| last + 1));
        groups.push(group);
        rest = later;
    }
    groups
}

/// A range of rows of one series in a source.
#[derive(Clone)]
pub(crate) struct SourcePiece {
    series: SeriesId,
    source: u32,
    rows: Range<u32>,
}

/// The decoded rows of a new run, as pieces in the order of their series.
#[derive(Default)]
pub(crate) struct SortedRows {
    sources: RowSourceTable,
    pieces: Vec<SourcePiece>,
}

impl SortedRows {
    fn add(&mut self, source: RowSource, spans: SeriesRanges) {
        let source = self.sources.add(source);
        self.pieces.extend(spans.into_iter().map(|(series, rows)| SourcePiece {
            series,
            source,
            rows,
        }));
    }

    /// Cuts the pieces into ranges of series, which `threads` threads can assemble independently.
    pub(crate) fn ranges(&self, threads: usize) -> Vec<&[SourcePiece]> {
        let rows = |piece: &SourcePiece| piece.rows.len();
        let share = self.pieces.iter().map(rows).sum::<usize>().div_ceil(threads);
        split_evenly(&self.pieces, share.min(RANGE_ROWS), rows, |a, b| a.series == b.series)
    }

    /// Passes the rows of a range to the assembler in the order of (series, time), with conflicts
    /// resolved.
    pub(crate) fn assemble<S: RowGroupSink>(
        &self,
        range: &[SourcePiece],
        mut assembler: RowGroupAssembler<S>,
    ) -> Result<S, ShardError> {
        let mut sources = self.sources.clone();
        for of_series in range.to_vec().chunk_by_mut(|a, b| a.series == b.series) {
            if let Some(first) = of_series.first() {
                assembler.begin(&mut sources, first.series)?;
            }
            add_series(&mut sources, &mut assembler, of_series)?;
        }
        assembler.finish(&mut sources)
    }
}

/// Passes the pieces of one series to the assembler in the order of time.
fn add_series<S: RowGroupSink>(
    sources: &mut RowSourceTable,
    assembler: &mut RowGroupAssembler<S>,
    pieces: &mut [SourcePiece],
) -> Result<(), ShardError> {
    let times = |sources: &RowSourceTable, piece: &SourcePiece| {
        sources.get(piece.source).time_range(&piece.rows)
    };
    let is_before_next =
        |two: &[SourcePiece]| times(sources, &two[0]).1 < times(sources, &two[1]).0;
    if !pieces.windows(2).all(is_before_next) {
        pieces.sort_by_key(|piece| times(sources, piece));
    }

    // Pass each group of overlapping pieces to the assembler. Only such groups need merging.
    let mut at = 0;
    while let Some(first) = pieces.get(at) {
        // Take all pieces whose time ranges form a chain of overlaps.
        let mut end = at + 1;
        if end < pieces.len() {
            let mut last = times(sources, first).1;
            while let Some(next) = pieces.get(end)
                && times(sources, next).0 <= last
            {
                last = last.max(times(sources, next).1);
                end += 1;
            }
        }

        if let [piece] = &pieces[at..end] {
            assembler.add(sources, piece.source, piece.rows.clone())?;
        } else if let Some(rows) = sort_short_pieces(sources, &pieces[at..end]) {
            for (_, source, row) in rows {
                assembler.add(sources, source, row..row + 1)?;
            }
        } else {
            let rows = |piece: &SourcePiece| sources.get(piece.source).rows(piece.rows.clone());
            let row_sets = pieces[at..end].iter().map(rows).collect();
            assembler.add_merged(sources, row_sets)?;
        }

        at = end;
    }

    Ok(())
}

/// Sorts the rows of overlapping pieces by time, and returns the time, source and index of each.
/// Returns `None` if a piece is long or a time occurs twice, so that the pieces must be merged
/// instead.
///
/// Pieces often overlap without sharing a time. Batches with other columns are joined into another
/// source, and their rows lie between those of this one.
fn sort_short_pieces(
    sources: &RowSourceTable,
    pieces: &[SourcePiece],
) -> Option<Vec<(i64, u32, u32)>> {
    let mut rows = Vec::new();
    for SourcePiece { source, rows: range, .. } in pieces {
        if range.len() > MAX_SHORT_PIECE_ROWS {
            return None;
        }
        let times = &sources.get(*source).times;
        rows.extend(range.clone().map(|row| (times[row as usize], *source, row)));
    }
    rows.sort_unstable();
    rows.is_sorted_by(|a, b| a.0 < b.0).then_some(rows)
}
