//! Aggregates a shard: computes the count, sum, extremes, and first and last value in each time
//! window, for every wanted field of every wanted series.
//!
//! Invariants: the result is the summary, as [`Partial`]s, of exactly what a scan with the same
//! filter would return. Items come in the order of (series key, field). A series with more windows
//! than fit into memory comes in several rounds. Each round is later in time than the one before
//! and has its fields in order, and no window is in two items of a field. Every item fits into a
//! frame.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial, Windows},
    boxed,
    id::ShardId,
    point::Value,
    rows::{
        Rows,
        cut::{Cutter, Size},
    },
    select::{Content, Evaluator, Grid, Output, Selection},
};

use super::{
    access::Access,
    evaluate::EvaluatorDriver,
    filter::ScanFilter,
    paged::{PagedRead, StepOutput},
    scanner::{ReadStart, ScanConsumer, ScanPiece, ShardScanner},
    scope::ScanScope,
    time_slice::TimeSlice,
};
use crate::{
    ShardStore,
    error::{ScanError, ShardError},
};

/// The values to aggregate, and the windows.
#[derive(Clone, Debug, Default)]
pub struct AggregateFilter {
    /// Selects the values.
    pub scan: ScanFilter,
    /// The windows. A window that reaches beyond the filter's time range has only the values within
    /// that range.
    pub windows: Windows,
}

impl From<AggregateFilter> for ScanScope {
    fn from(filter: AggregateFilter) -> Self {
        Self { grid: Some(filter.windows.into()), needs_versions: false, ..filter.scan.into() }
    }
}

/// An item of an aggregation. After [`ScanError::Damaged`] the aggregation continues without the
/// lost values. Any other error ends it.
pub type AggregateItem = Result<FieldWindows, ScanError>;

/// The aggregates of one shard; see [`ShardStore::aggregate`]. Iterating blocks, so asynchronous
/// callers use [`ShardStore::aggregate_page`].
pub struct Aggregation(PagedRead<ShardScanner<AggregateConsumer>>);

impl Aggregation {
    fn new(start: ReadStart, windows: Windows) -> Self {
        Self(Self::seated(start, windows).0.without_seat())
    }

    /// Begins the aggregation of a query that has passed admission control.
    pub fn begin(access: Access, filter: AggregateFilter) -> Self {
        let windows = filter.windows;
        Self::seated(ReadStart::with(access, filter.into()), windows)
    }

    /// Reads about one page of items, or as many as one time slice finds. This call blocks.
    pub fn page(&mut self, time_slice: TimeSlice) -> Vec<AggregateItem> {
        self.0.page_in(time_slice)
    }

    /// Whether the last page was returned.
    pub fn is_over(&self) -> bool {
        self.0.is_over()
    }

    /// An aggregation whose memory is covered by the caller's seat (reservation of memory).
    fn seated(start: ReadStart, windows: Windows) -> Self {
        let most = start.memory().step_bytes * 4 / size_of::<(i64, Partial)>();
        let limit = start.config().aggregate_partials.min(most);
        let output = Output::Windows(windows.into());
        #[expect(clippy::expect_used, reason = "no part of this selection can be invalid")]
        let evaluator = Evaluator::new(Selection { output, ..Selection::default() })
            .expect("a selection without a condition, series or zone is valid");
        let driver = EvaluatorDriver::new(evaluator.cut_after(usize::MAX));
        Self(start.feed(AggregateConsumer { driver, grid: windows.into(), limit, partials: 0 }))
    }
}

impl Iterator for Aggregation {
    type Item = AggregateItem;

    fn next(&mut self) -> Option<AggregateItem> {
        self.0.next()
    }
}

/// The consumer of an aggregation. Whenever the evaluator holds too many windows, it returns them
/// as a *round*, whereas a selection would truncate its answer.
struct AggregateConsumer {
    driver: EvaluatorDriver,
    grid: Grid,
    /// The number of partial results at which a round is returned.
    limit: usize,
    /// About how many partial results the evaluator holds.
    partials: usize,
}

impl AggregateConsumer {
    /// Adds rows. If they span too many windows for one round, they are split between windows.
    fn add_rows(&mut self, rows: Rows, output: &mut StepOutput<FieldWindows>) {
        let fields = rows.columns.len().max(1);
        let windows: Vec<_> = self.grid.split(&rows.times).map(|(_, rows)| rows).collect();
        if windows.len() * fields <= self.limit {
            return self.add(ScanPiece::Rows(rows), windows.len() * fields, output);
        }
        for round in windows.chunks((self.limit / fields).max(1)) {
            let rows = rows.range(round[0].start..round[round.len() - 1].end);
            self.add(ScanPiece::Rows(rows), round.len() * fields, output);
        }
    }

    fn add(&mut self, piece: ScanPiece, partials: usize, output: &mut StepOutput<FieldWindows>) {
        self.driver.push(piece);
        self.partials += partials;
        if self.partials >= self.limit {
            self.end_round(false, output);
        }
    }

    /// Returns the windows so far. Unless the series has ended, the evaluator keeps the last
    /// window, because the next rows may belong to it.
    fn end_round(&mut self, is_last: bool, output: &mut StepOutput<FieldWindows>) {
        self.partials = 0;
        let Some(series) = self.driver.series() else { return };
        let Content::Windows(mut fields) = series.drain() else { return };

        // `open` is the start of the latest window, which goes back into the evaluator.
        let open = fields.iter().filter_map(|field| Some(field.windows.last()?.0)).max();
        // Long strings divide the round further, at the same times for all fields.
        let mut ends = BTreeSet::from([i64::MAX]);
        for field in &mut fields {
            if let Some((_, partial)) =
                field.windows.pop_if(|(start, _)| !is_last && Some(*start) == open)
            {
                series.push_summary(field.field, &field.name, partial);
            }
            let mut cutter = Cutter::new(Size::FRAME);
            let cuts = field.windows.iter().filter(|window| cutter.cuts_before(size(window)));
            ends.extend(cuts.map(|(start, _)| *start));
        }

        for end in ends {
            for field in &mut fields {
                let count = field.windows.partition_point(|(start, _)| *start < end);
                let windows: Vec<_> = field.windows.drain(..count).collect();
                if !windows.is_empty() {
                    let key = field.key.clone();
                    let name = field.name.clone();
                    let bytes =
                        key.len() + windows.iter().map(|window| size(window).bytes).sum::<usize>();
                    output.push(bytes, Ok(FieldWindows { key, name, windows, ..*field }));
                }
            }
        }
    }
}

/// The approximate size of a window, including its first and last strings.
fn size(window: &(i64, Partial)) -> Size {
    let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
    let (_, Partial { first: (_, first), last: (_, last), .. }) = window;
    let bytes = size_of_val(window) + text(first) + text(last);
    Size { bytes, ..Size::default() }
}

impl ScanConsumer for AggregateConsumer {
    type Item = FieldWindows;

    fn begin(&mut self, key: Bytes) -> bool {
        self.driver.begin(key)
    }

    fn take(&mut self, piece: ScanPiece, output: &mut StepOutput<FieldWindows>) -> bool {
        match piece {
            ScanPiece::Rows(rows) => self.add_rows(rows, output),
            ScanPiece::Summary(fields) => {
                let partials = fields.len();
                self.add(ScanPiece::Summary(fields), partials, output);
            }
        }
        true
    }

    fn end(&mut self, output: &mut StepOutput<FieldWindows>) {
        self.end_round(true, output);
    }
}

impl ShardStore {
    /// Begins to aggregate the rows that a scan would return now. A shard without data has no
    /// windows. Both this call and the iteration block.
    ///
    /// # Errors
    /// The shard was dropped.
    pub fn aggregate(
        &self,
        shard: ShardId,
        filter: AggregateFilter,
    ) -> Result<Aggregation, ShardError> {
        let windows = filter.windows;
        let start = ReadStart::new(&self.inner, shard, filter.into())?.collect()?;
        Ok(Aggregation::new(start, windows))
    }

    /// The asynchronous form of [`Self::aggregate`].
    ///
    /// # Errors
    /// As [`Self::aggregate`].
    #[boxed]
    pub async fn aggregate_begin(
        &self,
        shard: ShardId,
        filter: AggregateFilter,
    ) -> Result<Aggregation, ShardError> {
        let windows = filter.windows;
        let start = ReadStart::new(&self.inner, shard, filter.into())?;
        Ok(Aggregation::new(start, windows))
    }

    /// Reads about one page of items. An empty page means that the aggregation is over.
    ///
    /// # Errors
    /// The runtime is stopping.
    #[boxed]
    pub async fn aggregate_page(
        &self,
        aggregation: Aggregation,
    ) -> Result<(Aggregation, Vec<AggregateItem>), ShardError> {
        let (rest, page) = aggregation.0.page().await?;
        Ok((Aggregation(rest), page))
    }
}

#[cfg(test)]
mod tests;
