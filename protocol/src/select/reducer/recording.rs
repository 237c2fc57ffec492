//! Lets a node cache the work of an aggregate query. A *recording* holds the aggregates and
//! digests, by time window, that some rows of one series added to the query's result table. A later
//! query can *replay* the recording instead of reading those rows again.
//!
//! Invariant: replaying a recording changes a reducer exactly as pushing its rows would, down to
//! the bits of its sums and the end of its table. This requires that the later query reads the same
//! series, computes the same aggregates ([`Reduction`]), and divides those rows into the same
//! windows.

use bytes::Bytes;

use super::{Reducer, Selector, TotalsByCell, add_to_cells};
use crate::{encoding, rows::RowsRef, select::Condition};

/// Describes which aggregates a query computes from the rows of each window. A node caches such
/// aggregates as a `Recording`, and this is part of the cache key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Reduction {
    /// The fields of the answer; empty for all.
    fields: Vec<Box<[u8]>>,
    /// The encoded [`row_filters`] of the condition.
    filters: Box<[u8]>,
    /// The number of tests in the query's condition, and how many of them are regular expressions.
    /// These numbers decide how many rows are evaluated and summed at once, and so how sums of
    /// floats are rounded.
    tests: (usize, usize),
    sums: bool,
    deviations: bool,
    areas: bool,
    selectors: Vec<Selector>,
    only_digests: bool,
    seed: Option<u64>,
}

impl Reduction {
    /// The memory that this takes, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let names = self.fields.iter().map(|name| size_of::<Box<[u8]>>() + name.len());
        size_of::<Self>() + self.filters.len() + self.selectors.len() + names.sum::<usize>()
    }
}

/// The terms of a condition's top-level AND that test fields. Only these go into the cache key. The
/// other terms test only tags, so they are true for every row of a selected series. Leaving them
/// out keeps a long list of hosts out of each key.
fn row_filters(condition: &Condition) -> Vec<&Condition> {
    match condition {
        Condition::All(parts) => parts.iter().flat_map(row_filters).collect(),
        _ if condition.fields().is_empty() => Vec::new(),
        _ => vec![condition],
    }
}

/// The recorded aggregates and digests of some rows of one series, by window.
#[derive(Debug)]
pub struct Recording {
    rows: usize,
    pieces: Vec<RecordedWindows>,
}

/// The aggregates and digests, by window, of the rows that were pushed in one call. Each list has
/// one item per window, or is empty.
#[derive(Debug)]
struct RecordedWindows {
    /// For each window, the time of one of its rows.
    times: Vec<i64>,
    digests: Vec<u64>,
    fields: Vec<TotalsByCell>,
}

impl Recording {
    /// The memory that the recording takes, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let of = |RecordedWindows { times, digests, fields }: &RecordedWindows| {
            let columns = fields.iter().map(TotalsByCell::bytes).sum::<usize>();
            8 * (times.len() + digests.len())
                + fields.capacity() * size_of::<TotalsByCell>()
                + columns
        };
        self.pieces.capacity() * size_of::<RecordedWindows>()
            + self.pieces.iter().map(of).sum::<usize>()
    }
}

impl Reducer {
    /// Describes what the reducer computes, for use in a cache key. Returns `None` if the results
    /// cannot be cached, which is the case if the query needs only the first or last value of each
    /// series.
    #[doc(hidden)]
    #[must_use]
    pub fn reduction(&self) -> Option<Reduction> {
        if self.end.is_some() {
            return None;
        }
        let filters = row_filters(&self.evaluator.selection().condition);
        let read = self.evaluator.fields_to_read().iter();
        // Copy each name, because a shared `Bytes` would keep the whole request in memory.
        let copy = |name: &Bytes| name[..].into();
        Some(Reduction {
            fields: read.filter(|name| self.evaluator.answers(name)).map(copy).collect(),
            filters: encoding::to_vec(&filters).ok()?.into(),
            tests: self.evaluator.tests(),
            sums: self.grouping.sums,
            deviations: self.grouping.deviations,
            areas: self.grouping.areas,
            selectors: self.grouping.selectors.clone(),
            only_digests: self.grouping.only_digests,
            seed: self.evaluator.seed,
        })
    }

    /// Starts recording the aggregates of the next rows of the current series, so that they can be
    /// cached. Those rows must lie within the selected times. [`Self::reduction`] must not be
    /// `None`.
    #[doc(hidden)]
    pub fn begin_recording(&mut self) {
        let empty = Recording { rows: 0, pieces: Vec::with_capacity(1) };
        self.recording = self.series.as_ref().map(|series| (empty, series.rows));
    }

    /// Ends the recording. Returns `None` if the reducer has ignored some of its rows.
    #[doc(hidden)]
    pub fn end_recording(&mut self) -> Option<Recording> {
        let (recording, before) = self.recording.take().filter(|_| self.wants_rows())?;
        Some(Recording { rows: self.series.as_ref()?.rows - before, ..recording })
    }

    /// Adds cached aggregates to the table. This has the same effect as pushing the rows of the
    /// current series from which they were computed.
    #[doc(hidden)]
    pub fn replay(&mut self, recording: &Recording) {
        if let Some(series) = &mut self.series {
            series.rows += recording.rows;
        }
        for piece in &recording.pieces {
            if self.locate(&piece.times, 0..piece.times.len()) {
                self.add_piece(piece);
            }
        }
    }

    /// If a recording is in progress, aggregates the rows, and adds the result both to the
    /// recording and to the table. Otherwise returns false. `locate` must just have been called for
    /// these rows. `digests` says whether the rows count for the digests, and `reduces` whether
    /// they count for the aggregates.
    pub(super) fn add_recorded(&mut self, rows: RowsRef<'_>, digests: bool, reduces: bool) -> bool {
        let Some((mut recording, before)) = self.recording.take() else { return false };
        let runs: Vec<_> = self.runs.iter().map(|(_, rows)| rows.clone()).enumerate().collect();
        let times = runs.iter().map(|(_, run)| rows.times[run.start]).collect();
        let mut piece = RecordedWindows {
            times,
            digests: Vec::new(),
            fields: Vec::with_capacity(rows.columns.len()),
        };
        if digests && let Some(seed) = self.series_seed() {
            piece.digests.resize(runs.len(), 0);
            add_to_cells(seed, rows, &runs, &mut piece.digests);
        }
        let answered = rows.columns.iter().filter(|column| self.evaluator.answers(&column.name));
        for column in answered.filter(|column| reduces && column.present.any()) {
            let mut totals = TotalsByCell::new(column.field, column.kind(), &self.grouping);
            if !self.grouping.only_digests {
                totals.resize(runs.len());
                totals.add(rows.times, column, &runs);
            }
            piece.fields.push(totals);
        }
        self.add_piece(&piece);
        recording.pieces.push(piece);
        self.recording = Some((recording, before));
        true
    }

    /// Adds the recorded aggregates of some windows to the table. `locate` must just have been
    /// called for `piece.times`.
    fn add_piece(&mut self, piece: &RecordedWindows) {
        debug_assert_eq!(self.runs.len(), piece.times.len());
        if !piece.digests.is_empty() {
            let sums = &mut self.table.digests;
            sums.resize(self.table.cells.len(), 0);
            for ((cell, _), digest) in self.runs.iter().zip(&piece.digests) {
                sums[*cell] = sums[*cell].wrapping_add(*digest);
            }
        }
        for totals in &piece.fields {
            let (field, kind) = totals.id;
            let Some(at) = self.field(field, kind) else { return };
            self.table.fields[at].merge(totals, &self.runs);
            if let Some(series) = &mut self.series {
                series.has_values = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Column, Presence, Values},
        id::FieldId,
        select::{Evaluator, Grid, Grouping, Selection},
    };

    #[test]
    fn tables_end_after_the_same_series_when_their_rows_are_replayed() {
        let times: Vec<i64> = (0..50_000).collect();
        let present = Presence::all(times.len());
        let values = Values::Integer(times.clone());
        let columns = [Column { field: FieldId(1), name: "v".into(), present, values }];
        let rows = RowsRef { times: &times, versions: &[], columns: &columns };
        let selection =
            Selection::default().grouped(Grouping::new(Grid::new(9_000, 0), Vec::new()));
        let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(1));
        let mut reducers = [(); 3].map(|()| Reducer::new(&evaluator).unwrap());
        let mut tables = 0;
        for host in 100..200 {
            for reducer in &mut reducers {
                _ = reducer.begin(format!("m,host={host}").into());
            }
            let [plain, recording, replaying] = &mut reducers;
            recording.begin_recording();
            assert!(
                plain.push_in_place(rows, 0..times.len())
                    && recording.push_in_place(rows, 0..times.len())
            );
            replaying.replay(&recording.end_recording().unwrap());
            let mut ended = [Vec::new(), Vec::new(), Vec::new()];
            reducers.iter_mut().zip(&mut ended).for_each(|(reducer, out)| reducer.end(out));
            assert!(ended[0] == ended[1] && ended[0] == ended[2], "host {host}");
            tables += usize::from(!ended[0].is_empty());
        }
        assert!(tables > 0);
    }
}
