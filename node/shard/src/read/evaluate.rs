//! Evaluates a *selection* over a shard. A selection is the query that a client pushes down to a
//! node: a condition, fields and a time range, with limits, selectors or aggregation windows. This
//! module feeds the scanned rows to the protocol's evaluator, and encodes its answers.
//!
//! Invariants: the store decides only which rows need not be read, and the evaluator computes every
//! answer. No row of a series is decoded after its answer is complete or truncated. An answer that
//! follows a report of damage must not be used.

use std::{collections::VecDeque, iter::Peekable, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use quorate_protocol::{
    aggregate::Partial,
    rows::{Rows, RowsRef},
    select::{
        EncodedAnswer, Evaluator, Output, Packer, Recording, Reducer, Selection, Selector,
        SeriesEvaluator,
    },
};

use super::{
    access::Access,
    field_summary::FieldSummary,
    first_pages::{self, FirstPage},
    paged::{PagedRead, ResultPage, StepOutput, SteppedRead},
    scanner::{ReadStart, ScanConsumer, ScanPiece, ShardScanner},
};
use crate::{
    error::ShardError,
    request::{filter::ScanFilter, scope::ScanScope, time_slice::TimeSlice},
};

/// The size of a page. Small pages let the reader work on the first answers while the node computes
/// the next.
const PAGE_BYTES: usize = 64 << 10;

/// The most memory that a grouped answer takes for one field in one window of one group.
const CELL_BYTES: usize = 136;
/// The further memory of such a cell with deviations and an area.
const STATE_BYTES: usize = 104;

/// A selection in progress.
pub struct Selecting(PagedRead<AnswerScanner>);

/// A scanner that passes on all finished answers at the end of each step, so that none waits in a
/// pack while the scan searches for further series.
struct AnswerScanner(ShardScanner<AnswerEncoder>);

impl SteppedRead for AnswerScanner {
    type Item = Bytes;

    fn step(
        &mut self,
        access: &mut Access,
        output: &mut StepOutput<Bytes>,
    ) -> Result<bool, ShardError> {
        let is_last = self.0.step(access, output)?;
        self.0.consumer().flush(output);
        Ok(is_last)
    }
}

impl Selecting {
    /// Begins to evaluate a selection over the rows that a scan would return now, for the series
    /// after the key `after`. `encoded_condition` must be the same only for the same condition.
    pub fn begin(
        access: Access,
        (evaluator, encoded_condition): (Evaluator, Option<Bytes>),
        after: Option<Bytes>,
        page_bytes: usize,
    ) -> Self {
        let page_bytes = Self::page_bytes(page_bytes);
        let scope = scope_of(&evaluator);
        let packer = evaluator.packer(page_bytes);
        let driver = EvaluatorDriver::new(evaluator);
        let reduction = match &driver.mode {
            EvaluationMode::BySeries(_) => None,
            EvaluationMode::Grouped(reducer) => reducer.reduction().map(Arc::new),
        };
        let scope = ScanScope { after, page_bytes, encoded_condition, reduction, ..scope };
        let encoding = AnswerEncoder {
            driver,
            packer,
            scratch: Vec::new(),
            answers: BytesMut::new(),
            backlog: VecDeque::new(),
        };
        Self(ReadStart::with(access, scope).feed(encoding).map_read(AnswerScanner))
    }

    /// The size of the pages of a selection whose reader wants this many bytes.
    pub fn page_bytes(wanted: usize) -> usize {
        wanted.min(PAGE_BYTES)
    }

    /// Whether answers are truncated at the size that the client asks for. A grouped selection has
    /// its own size limit instead, so that all owners of a shard use the same one.
    pub const fn heeds_cut(selection: &Selection) -> bool {
        selection.grouping.is_none()
    }

    /// The most memory that the answer for one series, or one table, takes, collected and encoded,
    /// if it is truncated after `cut` bytes.
    pub fn answer_bytes(selection: &Selection, cut: usize) -> usize {
        let Selection { from, to, fields, output, grouping, .. } = selection;
        // A selection of all fields may meet many.
        let fields = if fields.is_empty() { 256 } else { fields.len() };
        let windows =
            |every: u64| to.abs_diff(*from).checked_div(every).unwrap_or(0).saturating_add(2);

        // The estimate is the number of rows or windows, times the memory that each takes per
        // field. It is capped at `most`, a multiple of the size at which the answer is truncated.
        let (items, item_bytes, most) = match (grouping, output) {
            (Some(grouping), _) => {
                let one_group = grouping.tags.is_empty().then(|| windows(grouping.grid.every()));
                let states = if grouping.grid_by_series().is_none() { STATE_BYTES } else { 0 };
                (
                    one_group.unwrap_or(u64::MAX),
                    5 * (CELL_BYTES + states),
                    5 * cut.min(grouping.bytes as usize),
                )
            }
            (_, Output::Rows { limit: 0, .. } | Output::Versions { limit: 0, .. }) => {
                return 3 * cut;
            }
            (_, Output::Rows { limit, .. } | Output::Versions { limit, .. }) => {
                (*limit, 64, 3 * cut)
            }
            (_, Output::Picked(pick)) => {
                (windows(pick.grid.every()), size_of::<Rows>() * 4, 3 * cut)
            }
            (_, Output::Windows(grid)) => {
                (windows(grid.every()), size_of::<Partial>() * 2, 5 * cut)
            }
        };

        usize::try_from(items).unwrap_or(usize::MAX).saturating_mul(fields * item_bytes).min(most)
    }

    /// Reads about one page of encoded answers, or as many as one time slice finds. This call
    /// blocks.
    pub fn page(&mut self, time_slice: TimeSlice) -> ResultPage<Bytes> {
        self.0.page_in(time_slice)
    }

    /// Reads the first page, if that takes at most `steps` steps. This call blocks.
    pub(super) fn first_page(self, time_slice: TimeSlice, steps: usize) -> Option<FirstPage> {
        first_pages::of(self.0, time_slice, steps)
    }

    /// Whether the last page was returned.
    pub fn is_over(&self) -> bool {
        self.0.is_over()
    }
}

/// The series, fields and times that an evaluator needs from a shard, and their order.
fn scope_of(evaluator: &Evaluator) -> ScanScope {
    let selection = evaluator.selection();
    // `limit` is the number of matching rows after which the scan of a series may stop, or 0 if it
    // must read them all.
    let (limit, grid) = match &selection.output {
        Output::Rows { limit, .. } | Output::Versions { limit, .. } => (*limit, None),
        Output::Picked(pick) => {
            let picks_first_or_last = matches!(pick.selector, Selector::First | Selector::Last);
            (u64::from(picks_first_or_last && pick.grid.every() == 0), None)
        }
        Output::Windows(_) if selection.end().is_some() => (1, None),
        Output::Windows(grid) => (0, Some(grid.clone())),
    };

    // The first row is certain to be enough only for one field and without tests of fields. The
    // evaluator skips a row that such a test rejects, and continues until each named field has a
    // value.
    let is_about_one_field = evaluator.fields_to_read().len() == 1
        && selection.condition.fields().is_empty()
        && !matches!(&selection.output, Output::Picked(pick) if pick.fields.is_empty());
    let takes_newest_rows = matches!(selection.output, Output::Rows { newest_first: true, .. })
        && evaluator.fields_to_read().is_empty()
        && selection.condition.fields().is_empty();

    let filter = ScanFilter {
        measurement: selection.measurement.clone(),
        fields: evaluator.fields_to_read().to_vec(),
        from: selection.from,
        to: selection.to,
        ..ScanFilter::default()
    };
    ScanScope {
        series: selection.series.clone(),
        condition: evaluator.matcher().clone(),
        newest_first: evaluator.reads_newest_first(),
        may_stop: limit > 0,
        wants_one_row: limit == 1,
        takes_first_value: limit == 1 && is_about_one_field,
        newest_rows: usize::try_from(limit).ok().filter(|rows| takes_newest_rows && *rows > 0),
        needs_versions: evaluator.keeps_versions(),
        grid,
        ..filter.into()
    }
}

/// Feeds one series after another to an evaluator.
struct EvaluatorDriver {
    evaluator: Evaluator,
    mode: EvaluationMode,
}

/// Where the rows of a series go.
#[allow(clippy::large_enum_variant, reason = "a box would cost an allocation for each series")]
enum EvaluationMode {
    /// Each series gets its own answer. This holds the evaluator of the current series, if any.
    BySeries(Option<SeriesEvaluator>),
    /// The output is grouped, and one reducer takes all series.
    Grouped(Box<Reducer>),
}

impl EvaluatorDriver {
    fn new(evaluator: Evaluator) -> Self {
        let mode = match Reducer::new(&evaluator) {
            Some(reducer) => EvaluationMode::Grouped(Box::new(reducer)),
            None => EvaluationMode::BySeries(None),
        };
        Self { evaluator, mode }
    }

    /// The reducer, if the output is grouped.
    fn reducer(&mut self) -> Option<&mut Reducer> {
        match &mut self.mode {
            EvaluationMode::BySeries(_) => None,
            EvaluationMode::Grouped(reducer) => Some(reducer.as_mut()),
        }
    }

    /// Begins a series, and returns whether summaries may replace its rows.
    fn begin(&mut self, key: Bytes) -> bool {
        match &mut self.mode {
            EvaluationMode::BySeries(series) => {
                *series = self.evaluator.begin(key);
                series.as_ref().is_some_and(SeriesEvaluator::takes_summaries)
            }
            EvaluationMode::Grouped(reducer) => reducer.begin(key),
        }
    }

    /// Adds a piece to the current series, and returns whether more are wanted.
    fn push(&mut self, piece: ScanPiece) -> bool {
        match &mut self.mode {
            EvaluationMode::BySeries(None) => false,
            EvaluationMode::BySeries(Some(series)) => {
                match piece {
                    ScanPiece::Rows(rows) => series.push(rows),
                    ScanPiece::Summary(fields) => {
                        for FieldSummary { field, name, partial } in fields {
                            series.push_summary(field, &name, partial);
                        }
                    }
                }
                !series.is_done()
            }
            EvaluationMode::Grouped(reducer) => {
                match piece {
                    ScanPiece::Rows(rows) => reducer.push(rows),
                    ScanPiece::Summary(fields) => {
                        for summary in &fields {
                            reducer.push_summary(summary.field, &summary.name, &summary.partial);
                        }
                    }
                }
                reducer.wants_rows()
            }
        }
    }

    /// Like [`Self::push`], for aggregates that an earlier read has computed and cached.
    fn replay(&mut self, recording: &Recording) -> bool {
        self.reducer().is_some_and(|reducer| {
            reducer.replay(recording);
            reducer.wants_rows()
        })
    }
}

/// Input from the scanner that waits, because the time slice ended before it was evaluated.
enum DeferredInput {
    Begin(Bytes),
    /// The rest of a piece whose evaluation was interrupted.
    Portions(Peekable<Box<dyn Iterator<Item = Rows> + Send>>),
    Piece(ScanPiece),
    Recorded(Arc<Recording>),
    End,
}

/// Consumes the scanner's output: evaluates it, and encodes each answer as soon as it is complete,
/// while it is still in the CPU cache. While `backlog` is not empty, new input queues behind it, so
/// that the order is kept.
struct AnswerEncoder {
    driver: EvaluatorDriver,
    /// Joins the answers of short series into one entry, if the reader knows such entries.
    packer: Option<Packer>,
    /// The buffer in which one entry is encoded.
    scratch: Vec<u8>,
    /// The buffer from which finished answers are split off, so that many share one allocation.
    answers: BytesMut,
    /// The input that waits to be evaluated, because a large condition may need several time slices
    /// for one block. The scanner pauses soon after a time slice is over, so this holds at most one
    /// window.
    backlog: VecDeque<DeferredInput>,
}

impl ScanConsumer for AnswerEncoder {
    type Item = Bytes;

    fn begin(&mut self, key: Bytes) -> bool {
        if self.backlog.is_empty() {
            return self.driver.begin(key);
        }
        self.backlog.push_back(DeferredInput::Begin(key));
        false
    }

    fn take(&mut self, piece: ScanPiece, output: &mut StepOutput<Bytes>) -> bool {
        if self.backlog.is_empty() {
            return self.evaluate(piece, &output.time_slice);
        }
        self.backlog.push_back(DeferredInput::Piece(piece));
        true
    }

    fn takes_bundles(&self) -> bool {
        self.backlog.is_empty()
            && match &self.driver.mode {
                EvaluationMode::BySeries(series) => {
                    series.as_ref().is_none_or(SeriesEvaluator::takes_bundles)
                }
                EvaluationMode::Grouped(reducer) => reducer.takes_bundles(),
            }
    }

    fn take_bundles(&mut self, bundles: Vec<Rows>, _: &mut StepOutput<Bytes>) -> bool {
        match &mut self.driver.mode {
            EvaluationMode::BySeries(None) => false,
            EvaluationMode::BySeries(Some(series)) => {
                series.push_bundles(bundles);
                !series.is_done()
            }
            EvaluationMode::Grouped(reducer) => {
                reducer.push_bundles(bundles);
                reducer.wants_rows()
            }
        }
    }

    fn take_in_place(&mut self, rows: RowsRef<'_>, range: Range<usize>) -> Option<bool> {
        match &mut self.driver.mode {
            _ if !self.backlog.is_empty() => None,
            EvaluationMode::BySeries(series) => {
                let series = series.as_mut()?;
                series.push_in_place(rows, range).then(|| !series.is_done())
            }
            EvaluationMode::Grouped(reducer) => {
                // Decoding has checked the times, and gives a block its versions if one repeats.
                reducer.push_ascending(rows, range).then(|| reducer.wants_rows())
            }
        }
    }

    fn reducer(&mut self) -> Option<&mut Reducer> {
        self.driver.reducer()
    }

    fn take_recorded(&mut self, recording: Arc<Recording>) -> bool {
        if self.backlog.is_empty() {
            return self.driver.replay(&recording);
        }
        self.backlog.push_back(DeferredInput::Recorded(recording));
        true
    }

    fn end(&mut self, output: &mut StepOutput<Bytes>) {
        if self.backlog.is_empty() {
            self.encode(output);
        } else {
            self.backlog.push_back(DeferredInput::End);
        }
    }

    fn finish(&mut self, output: &mut StepOutput<Bytes>) {
        if let Some(reducer) = self.driver.reducer() {
            reducer.finish(&mut self.scratch);
            pass_on(&mut self.scratch, &mut self.answers, output);
        }
    }

    fn has_ended(&self) -> bool {
        matches!(&self.driver.mode, EvaluationMode::Grouped(reducer) if reducer.has_ended())
    }

    fn is_behind(&self) -> bool {
        !self.backlog.is_empty()
    }

    fn catch_up(&mut self, output: &mut StepOutput<Bytes>) {
        while let Some(next) = self.backlog.pop_front() {
            match next {
                DeferredInput::Begin(key) => _ = self.driver.begin(key),
                DeferredInput::Portions(mut portions) => {
                    let pushed =
                        portions.next().map(|rows| self.driver.push(ScanPiece::Rows(rows)));
                    if pushed == Some(true) && portions.peek().is_some() {
                        self.backlog.push_front(DeferredInput::Portions(portions));
                    }
                }
                DeferredInput::Piece(piece) => _ = self.evaluate(piece, &output.time_slice),
                DeferredInput::Recorded(recording) => _ = self.driver.replay(&recording),
                DeferredInput::End => self.encode(output),
            }
            if output.time_slice.is_over_now() {
                return;
            }
        }
    }
}

impl AnswerEncoder {
    /// Evaluates a piece for as long as the time slice lasts, and returns whether more pieces may
    /// be wanted.
    fn evaluate(&mut self, piece: ScanPiece, time_slice: &TimeSlice) -> bool {
        let ScanPiece::Rows(rows) = piece else { return self.driver.push(piece) };
        let mut left = rows.len();
        let mut portions = self.driver.evaluator.portions(rows);
        while let Some(portion) = portions.next() {
            left -= portion.len();
            if !self.driver.push(ScanPiece::Rows(portion)) {
                return false;
            }
            if left > 0 && time_slice.is_over_now() {
                let portions: Box<dyn Iterator<Item = Rows> + Send> = Box::new(portions);
                self.backlog.push_front(DeferredInput::Portions(portions.peekable()));
                break;
            }
        }
        true
    }

    /// Ends the current series, and passes on the output that this produces, if any.
    fn encode(&mut self, output: &mut StepOutput<Bytes>) {
        let Self { driver, packer, scratch, answers, .. } = self;
        match &mut driver.mode {
            EvaluationMode::BySeries(series) => {
                let Some(answer) = series.take().and_then(SeriesEvaluator::finish) else { return };
                match packer {
                    Some(packer) => {
                        packer.push(answer, scratch, |entry| pass_on(entry, answers, output));
                    }
                    None => answer.encode(scratch),
                }
            }
            EvaluationMode::Grouped(reducer) => reducer.end(scratch),
        }
        pass_on(scratch, answers, output);
    }

    /// Passes on the answers that wait in the packer.
    fn flush(&mut self, output: &mut StepOutput<Bytes>) {
        let Self { packer: Some(packer), scratch, answers, .. } = self else { return };
        packer.flush(scratch, |entry| pass_on(entry, answers, output));
    }
}

/// Passes on the entry that was encoded, if there is one, as a part of the buffer `answers`.
fn pass_on(entry: &mut Vec<u8>, answers: &mut BytesMut, output: &mut StepOutput<Bytes>) {
    if entry.is_empty() {
        return;
    }
    if answers.capacity() < entry.len() {
        answers.reserve(entry.len().max(PAGE_BYTES / 8));
    }
    answers.extend_from_slice(entry);
    let bytes = entry.len() + EncodedAnswer::surcharge_of(entry);
    output.push(bytes, Ok(answers.split().freeze()));
    entry.clear();
}
