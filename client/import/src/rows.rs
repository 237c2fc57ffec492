//! Turns the values in InfluxDB's files into batches of rows. The files store each field of a
//! series as a separate *column*, so this module merges the columns of each series by time.
//!
//! Invariant: memory holds one block for each of at most [`MAX_JOINED_FIELDS`] fields. The further
//! fields of a wider series come as further rows with the same times.

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;
use quorate_influx_files::{Block, Column, Error as FileError, Values};
use quorate_protocol::point::Value;

use crate::{
    columns::KeyRangeColumns,
    error::Error,
    extent::ShardSetExtent,
    files::check_stop,
    filling::{ConvertedCell, ImportBatchBuilder},
    plan::PlannedTable,
    portions::files::CopyStep,
    span::TimeSpan,
};

/// The maximum number of fields that are joined into one row.
const MAX_JOINED_FIELDS: usize = 128;

/// The rows of one step of a copy.
pub(crate) struct CopyStepRows {
    extent: Arc<ShardSetExtent>,
    table: Arc<PlannedTable>,
    /// The position of the step's piece.
    piece: usize,
    span: TimeSpan,
    fix_names: bool,
    /// The columns that have not been read yet. It is `None` before the first read.
    columns: Option<KeyRangeColumns>,
    /// The tags of the current series.
    tags: Vec<(Vec<u8>, Vec<u8>)>,
    /// The columns of the current series that have values left.
    cursors: Vec<ColumnCursor>,
    /// Blocks whose memory can be used again.
    spare_blocks: Vec<Block>,
}

/// A cursor on the next value of a column.
struct ColumnCursor {
    /// The position of the field in the table.
    field: usize,
    column: Column,
    block: Block,
    index: usize,
}

impl CopyStepRows {
    /// The rows that a step has within a span. Nothing is read yet.
    pub(crate) fn new(
        extent: &Arc<ShardSetExtent>,
        table: &Arc<PlannedTable>,
        step: CopyStep,
        within: TimeSpan,
        fix_names: bool,
    ) -> Self {
        Self {
            extent: Arc::clone(extent),
            table: Arc::clone(table),
            piece: step.piece,
            span: step.span.clip(within.first, within.last).unwrap_or(step.span),
            fix_names,
            columns: None,
            tags: Vec::new(),
            cursors: Vec::new(),
            spare_blocks: Vec::new(),
        }
    }

    /// Fills a batch. Returns it, with the remaining rows if there may be any.
    pub(crate) async fn fill(mut self) -> Result<(ImportBatchBuilder, Option<Self>), Error> {
        let files = Arc::clone(&self.extent.files);
        let work = move |stop: &AtomicBool| {
            let mut builder = ImportBatchBuilder::default();
            let has_more = self.add_to(&mut builder, stop)?;
            Ok((builder, has_more.then_some(self)))
        };
        files.read(work).await
    }

    /// Adds rows to a batch until it is full, and returns whether there may be more. This blocks.
    pub(crate) fn add_to(
        &mut self,
        builder: &mut ImportBatchBuilder,
        stop: &AtomicBool,
    ) -> Result<bool, Error> {
        while !builder.is_full() {
            if self.cursors.is_empty() {
                if !self.begin_columns(stop)? {
                    return Ok(false);
                }
                builder.end_series();
            }
            self.push_row(builder)?;
        }
        Ok(true)
    }

    /// Takes the next columns of one series that have values. Returns false if there are none.
    fn begin_columns(&mut self, stop: &AtomicBool) -> Result<bool, Error> {
        let mut columns = match self.columns.take() {
            Some(columns) => columns,
            None => self.extent.open(&self.extent.pieces[self.piece], stop)?,
        };

        while self.cursors.is_empty() {
            check_stop(stop)?;
            let Some((column, name)) = columns.next()? else { return Ok(false) };
            if let Some(name) = name {
                self.tags = name.tags;
            }
            self.begin_column(column)?;

            while self.cursors.len() < MAX_JOINED_FIELDS {
                let Some(column) = columns.next_of_series()? else { break };
                self.begin_column(column)?;
            }
        }

        self.columns = Some(columns);
        Ok(true)
    }

    fn begin_column(&mut self, mut column: Column) -> Result<(), FileError> {
        let Some(field) = self.table.position_of(column.field()) else { return Ok(()) };
        column.restrict(self.span.first..=self.span.last);

        let mut block = self.spare_blocks.pop().unwrap_or_default();
        if column.next_block(&mut block)? {
            self.cursors.push(ColumnCursor { field, column, block, index: 0 });
        } else {
            self.spare_blocks.push(block);
        }
        Ok(())
    }

    /// Adds the earliest row of the current columns to a batch, and moves past it.
    fn push_row(&mut self, builder: &mut ImportBatchBuilder) -> Result<(), Error> {
        let Some(time) = self.cursors.iter().map(ColumnCursor::time).min() else { return Ok(()) };
        let fields = &self.table.fields;
        let cursors = self.cursors.iter().filter(|cursor| cursor.time() == time);
        let cells = cursors.map(|cursor| ConvertedCell {
            field_index: cursor.field,
            target_and_value: fields[cursor.field].targets.place(cursor.value()),
        });
        builder.push(&self.table, &self.tags, time, cells, self.fix_names)?;

        // Advance the cursors of this row, and remove those that have reached their end.
        let mut position = 0;
        while let Some(cursor) = self.cursors.get_mut(position) {
            if cursor.time() != time || cursor.advance()? {
                position += 1;
            } else {
                self.spare_blocks.push(self.cursors.swap_remove(position).block);
            }
        }
        Ok(())
    }
}

impl ColumnCursor {
    fn time(&self) -> i64 {
        self.block.times[self.index]
    }

    fn value(&self) -> Value {
        let index = self.index;
        match &self.block.values {
            Values::Float(numbers) => Value::Float(numbers[index]),
            Values::Integer(numbers) => Value::Integer(numbers[index]),
            Values::Unsigned(numbers) => Value::Unsigned(numbers[index]),
            Values::Boolean(truths) => Value::Boolean(truths[index]),
            Values::String(texts) => Value::String(Bytes::copy_from_slice(texts.get(index))),
        }
    }

    /// Moves to the next value, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, FileError> {
        self.index += 1;
        if self.index < self.block.times.len() {
            return Ok(true);
        }
        self.index = 0;
        self.column.next_block(&mut self.block)
    }
}
