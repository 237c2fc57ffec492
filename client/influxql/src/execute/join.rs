//! Joins the pipelines of one group on time (a full outer merge join), and fills the resulting
//! nulls.
//!
//! Invariants: a row is joined only when every pipeline has reached its time or has ended. Joined
//! frames are small, however many rows the pipelines hold.

use quorate_protocol::{point::Value, schema::FieldType};

use super::{empty_windows::GapFiller, piece::QueryExecution};
use crate::{
    column::{Column, RowFrame},
    operator::FillStrategy,
    plan::tree::{CallPipeline, SeededNode},
};

/// A merge join on time, with one queue for each pipeline.
pub(super) struct TimeMergeJoin {
    queues: Vec<JoinInputQueue>,
    /// The pipelines that are filled here instead of by a step, each with its number.
    gaps: Vec<(usize, GapFiller)>,
    /// The most rows in a joined frame.
    rows: usize,
    /// The total memory of all queues.
    bytes: usize,
    fill: FillStrategy,
    /// The type of each joined column, and its latest value for `fill(previous)`.
    columns: Vec<(Option<FieldType>, Option<Value>)>,
}

/// The buffered rows of one pipeline, which wait for the other pipelines.
#[derive(Default)]
struct JoinInputQueue {
    rows: RowFrame,
    /// How many of the rows have been joined.
    joined_rows: usize,
    bytes: usize,
    /// The number of columns that the pipeline produces.
    width: usize,
    /// Whether the first column is the result of a function call.
    is_call: bool,
    has_ended: bool,
}

impl TimeMergeJoin {
    /// A join whose frames will be turned into `outputs` columns.
    pub(super) fn new(
        pipelines: &[CallPipeline],
        fill: FillStrategy,
        outputs: usize,
        execution: &QueryExecution,
    ) -> Self {
        let queues = pipelines
            .iter()
            .map(|pipeline| JoinInputQueue {
                width: pipeline.kinds.len(),
                is_call: pipeline.is_call,
                ..JoinInputQueue::default()
            })
            .collect();
        let columns: Vec<_> = pipelines
            .iter()
            .flat_map(|pipeline| &pipeline.kinds)
            .map(|kind| (*kind, None))
            .collect();
        let rows = execution.rows_at_once(columns.len().max(outputs));
        let gaps = pipelines.iter().enumerate();
        let gaps = gaps.filter_map(|(number, pipeline)| {
            Some((number, GapFiller::new(*pipeline.gaps.clone()?)))
        });
        Self { queues, gaps: gaps.collect(), rows, bytes: 0, fill, columns }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The most rows in a joined frame.
    pub(super) const fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the maximum number of rows that one pipeline adds to the next joined frame. It is
    /// lower if the pipelines have different times, because each then adds rows of its own.
    fn max_rows_per_step(&self) -> usize {
        let ahead =
            self.queues.iter().map(|queue| queue.times().get(..self.rows).unwrap_or(queue.times()));
        let longest = ahead.clone().max_by_key(|times| times.len()).unwrap_or_default();
        let is_aligned = ahead.clone().all(|times| longest.starts_with(times));
        if is_aligned { self.rows } else { (self.rows / self.queues.len()).max(1) }
    }

    /// Returns how many rows of a pipeline are buffered, or `None` if the pipeline has ended.
    pub(super) fn waiting(&self, pipeline: usize) -> Option<usize> {
        self.queues.get(pipeline).filter(|queue| !queue.has_ended).map(|queue| queue.times().len())
    }

    /// Adds the next rows of a pipeline.
    pub(super) fn push(&mut self, pipeline: usize, frame: RowFrame, is_last: bool) {
        let Some(queue) = self.queues.get_mut(pipeline) else { return };
        queue.has_ended = is_last;
        if frame.is_empty() {
            return;
        }
        self.bytes -= queue.bytes;
        if let Ok(at) = self.gaps.binary_search_by_key(&pipeline, |(number, _)| *number) {
            self.gaps[at].1.note(&frame);
        }

        // Discard the joined rows once they are half of the buffer, so that copying stays cheap.
        if queue.joined_rows > 0 && queue.joined_rows * 2 >= queue.rows.len() {
            queue.rows = queue.rows.slice(queue.joined_rows..queue.rows.len());
            queue.joined_rows = 0;
            queue.bytes = queue.rows.bytes();
        }
        queue.bytes += frame.bytes();
        queue.rows.append(frame);
        self.bytes += queue.bytes;
    }

    /// Forgets all rows, and begins a new group.
    pub(super) fn reset(&mut self) {
        for queue in &mut self.queues {
            *queue = JoinInputQueue {
                width: queue.width,
                is_call: queue.is_call,
                ..JoinInputQueue::default()
            };
        }
        for (_, filler) in &mut self.gaps {
            filler.reset();
        }
        for (_, latest) in &mut self.columns {
            *latest = None;
        }
        self.bytes = 0;
    }

    /// The next rows that can be joined now.
    pub(super) fn next(&mut self, execution: &QueryExecution) -> Option<RowFrame> {
        if self.queues.iter().any(|queue| !queue.has_ended && queue.times().is_empty())
            || self.queues.iter().all(|queue| queue.times().is_empty())
        {
            return None;
        }

        // Join up to the first time at which a queue has given `step` rows or runs out. A queue
        // that has ended cannot run out, because no later row will come.
        let step = self.max_rows_per_step();
        let reached = self.queues.iter().filter_map(|queue| {
            queue.times().get(step - 1).or(queue.times().last().filter(|_| !queue.has_ended))
        });
        let reached = execution.first(reached.copied());

        let frames = self.queues.iter_mut().map(|queue| {
            let rows = reached
                .map_or(queue.times().len(), |time| execution.count_until(queue.times(), time));
            self.bytes -= queue.bytes;
            let frame = queue.take(rows.min(step));
            self.bytes += queue.bytes;
            frame
        });
        let frames: Vec<RowFrame> = frames.collect();

        if !self.gaps.is_empty() {
            return Some(self.join_with_gaps(frames, execution.descending));
        }
        if !matches!(self.fill, FillStrategy::Previous | FillStrategy::Value(_)) {
            return Some(RowFrame::join(frames, execution.descending));
        }

        // A null that a call has computed, such as the deviation of one value, is a result and not
        // a gap.
        let keeps_nulls = self.queues.iter().zip(&frames).flat_map(|(queue, frame)| {
            let columns = frame.columns.iter().enumerate();
            columns.map(|(number, column)| queue.is_call && number == 0 && !column.present.is_all())
        });
        let keeps_nulls: Vec<bool> = keeps_nulls.collect();

        let mut frame = RowFrame::join(frames, execution.descending);
        let columns = frame.columns.iter_mut().zip(&mut self.columns).zip(keeps_nulls);
        for ((column, (kind, latest)), keeps_nulls) in columns {
            match &self.fill {
                _ if keeps_nulls => {}
                FillStrategy::Previous => repeat_previous(column, latest),
                FillStrategy::Value(value) if !column.present.is_all() => {
                    put_number(column, *kind, value)
                }
                _ => {}
            }
        }

        Some(frame)
    }

    /// Joins the next rows of all pipelines, and fills each at the times that only others have.
    fn join_with_gaps(&mut self, mut frames: Vec<RowFrame>, descending: bool) -> RowFrame {
        let times =
            frames.iter().map(|frame| RowFrame { times: frame.times.clone(), columns: Vec::new() });
        let times = RowFrame::join(times.collect(), descending).times;

        for (number, filler) in &mut self.gaps {
            let own = std::mem::take(&mut frames[*number]);
            let has_more = !self.queues[*number].times().is_empty();
            frames[*number] = filler.fill(own, &times, has_more, descending);
        }

        // A seed has only served as a source for filling.
        let joined = RowFrame::join(frames, descending);
        if times.first() == Some(&SeededNode::TIME) {
            joined.slice(1..joined.len())
        } else {
            joined
        }
    }
}

impl JoinInputQueue {
    fn times(&self) -> &[i64] {
        self.rows.times.get(self.joined_rows..).unwrap_or_default()
    }

    /// Removes and returns the next `count` rows.
    fn take(&mut self, count: usize) -> RowFrame {
        if count == 0 {
            return RowFrame {
                times: Vec::new(),
                columns: vec![Column::new(FieldType::Float); self.width],
            };
        }
        let rows = self.joined_rows..self.joined_rows + count;
        if rows.end < self.rows.len() {
            self.joined_rows = rows.end;
            return self.rows.slice(rows);
        }
        self.joined_rows = 0;
        self.bytes = 0;
        let all = std::mem::take(&mut self.rows);
        if rows.start == 0 { all } else { all.slice(rows) }
    }
}

/// Replaces each null with the nearest value before it. `latest` carries that value from frame to
/// frame.
fn repeat_previous(column: &mut Column, latest: &mut Option<Value>) {
    let len = column.len();
    if !column.present.is_all() {
        // Append the carried value as row `len`, so that leading nulls can copy it from there.
        column.push(latest.take());
        let rows = (0..len).scan(len, |nearest, row| {
            *nearest = if column.present.get(row) { row } else { *nearest };
            Some(*nearest)
        });
        *column = column.take(&rows.collect::<Vec<_>>());
    }
    *latest = column.value(len.saturating_sub(1));
}

/// Replaces each null with a number, unless the column holds values that are not numbers.
fn put_number(column: &mut Column, kind: Option<FieldType>, number: &Value) {
    let is_number = |kind: &FieldType| !matches!(kind, FieldType::String | FieldType::Boolean);
    if column.present.any() && !is_number(&column.kind()) {
        return;
    }

    // A whole number takes the column's type, so that `fill(0)` does not change that type.
    let is_whole = number.as_f64().is_some_and(|number| number.fract() == 0.0);
    let kind = kind.filter(|kind| is_whole && is_number(kind)).unwrap_or(number.field_type());
    let len = column.len();
    // Append the number as row `len`, and copy it from there into each null.
    column.extend(&Column::constant(number, 1).cast(kind), 0..1);
    let rows = (0..len).map(|row| if column.present.get(row) { row } else { len });
    *column = column.take(&rows.collect::<Vec<_>>());
}
