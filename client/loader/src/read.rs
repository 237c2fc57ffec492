//! Reads and parses the input on two dedicated threads, so that neither step delays the network.
//!
//! Invariants: memory is bounded by the [`BlockQueue`], one batch that is being filled, two batches
//! that wait, and the hashes of [`RepeatedRowDetector`] and [`LineTimes`]. However slow the input
//! is, lines that have arrived wait at most [`MAX_BATCH_DELAY`] for their batch to fill. A line
//! that an input error has cut off is not parsed as if it were complete.

mod batch_size;
mod queue;
mod repeats;
mod replaced;
mod times;

use std::{
    io,
    sync::mpsc::RecvTimeoutError,
    thread,
    time::{Duration, Instant},
};

use quorate_protocol::{batch::Batch, line::Options};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::Xxh3;

pub(crate) use self::{
    batch_size::BatchSize,
    queue::{BlockQueue, ReadingControl},
    repeats::MAX_REMEMBERED_ROWS,
    times::LineTimes,
};
use self::{queue::InputBlock, repeats::RepeatedRowDetector};
use crate::{
    error::Error,
    input::{InputCheckpoint, OpenInput},
    parse::{
        chunk::{ChunkFormat, LineChunk},
        content::{LineSelector, LoadStop, SelectedLines},
        contexts::ExportContexts,
        cutter::ChunkCutter,
        lines::BadLine,
        precision::{TimestampSpan, span},
    },
};

/// How long a partly filled batch waits for more input.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of parsed batches that wait for the network.
const MAX_WAITING: usize = 2;

/// Parsed chunks that make one batch.
#[derive(Debug, Default)]
pub(crate) struct ParsedBatch {
    pub(crate) chunks: Vec<LineChunk>,
    pub(crate) batch: Batch,
    pub(crate) points: usize,
    /// The policy of the points, if the input decides it.
    pub(crate) policy: Option<String>,
    /// Lines that could not be parsed, each with the index of its chunk in `chunks`.
    pub(crate) errors: Vec<(usize, BadLine)>,
    /// Warnings about lines that give no points.
    pub(crate) notes: Vec<String>,
    /// The range of the times that the lines state.
    pub(crate) times: Option<TimestampSpan>,
    /// Number of CSV rows that are rejected because they would replace values of an earlier row.
    pub(crate) repeated: usize,
    /// The checkpoint after this batch, and the raw bytes read by then. None if the load cannot
    /// resume there.
    pub(crate) end: Option<(InputCheckpoint, u64)>,
}

impl ParsedBatch {
    /// Parses one more chunk into the batch. No line continues into the next chunk, even if its
    /// string is still open.
    pub(crate) fn add(&mut self, chunk: LineChunk, options: Options) {
        let found = chunk.read(&mut self.batch, options);
        let at = self.chunks.len();
        self.points += found.points;
        self.errors.extend(found.errors.into_iter().map(|error| (at, error)));
        self.notes.extend(found.notes);
        self.chunks.push(chunk);
    }

    /// Whether the points come from line protocol, whose integers take the type of their field. CSV
    /// has rules of its own.
    pub(crate) fn is_line_protocol(&self) -> bool {
        !self.chunks.iter().any(|chunk| matches!(chunk.format, ChunkFormat::Rows(_)))
    }
}

/// Starts reading. The channel delivers the batches, and then an error if reading failed.
pub(crate) fn start(
    mut input: OpenInput,
    lines: BatchSize,
    options: Options,
) -> Result<mpsc::Receiver<Result<ParsedBatch, Error>>, Error> {
    let blocks = input.read_ahead.take().map_or_else(|| BlockQueue::start(&mut input), Ok)?;
    let (parsed, out) = mpsc::channel(MAX_WAITING);

    let OpenInput { name, checkpoint, hash, mut selector, times, .. } = input;
    selector.set_precision(options.precision, times.has_precision());
    selector.resume(checkpoint.before.as_ref());
    let cutter = selector.cutter(checkpoint.line);

    let mut parser = BatchParser {
        name,
        cutter,
        selector,
        repeats: RepeatedRowDetector::new(MAX_REMEMBERED_ROWS),
        times,
        flush_at: None,
        checkpoint,
        hash,
        read: 0,
        lines,
        options,
        out: parsed,
    };

    // The thread ends with the input, or when the receiver of its output is dropped.
    thread::Builder::new()
        .name("parse".to_owned())
        .spawn(move || {
            loop {
                let taken = match blocks.take(parser.time_to_flush()) {
                    Ok(Ok(block)) => parser.block(&block),
                    Ok(Err(error)) => return parser.failed(error),
                    Err(RecvTimeoutError::Timeout) => parser.flush_partial_batch(),
                    Err(RecvTimeoutError::Disconnected) => {
                        parser.ended();
                        return;
                    }
                };
                if taken.is_none() {
                    return;
                }
            }
        })
        .map_err(Error::Thread)?;
    Ok(out)
}

/// Turns blocks into batches. Its methods return none when the thread should end.
struct BatchParser {
    /// The name of the input, for errors.
    name: String,
    cutter: ChunkCutter,
    selector: LineSelector,
    repeats: RepeatedRowDetector,
    times: LineTimes,
    /// When the lines in the cutter are sent although their batch is not full.
    flush_at: Option<Instant>,
    /// The checkpoint after the last chunk.
    checkpoint: InputCheckpoint,
    hash: Xxh3,
    /// Raw bytes read up to the last block.
    read: u64,
    lines: BatchSize,
    options: Options,
    out: mpsc::Sender<Result<ParsedBatch, Error>>,
}

impl BatchParser {
    /// Adds a block, and sends the batches that are full.
    fn block(&mut self, block: &InputBlock) -> Option<()> {
        self.read = block.raw_bytes;
        if let Some(time) = block.arrival {
            self.times.arrived(&block.text, time);
        }

        self.cutter.push(&block.text);
        while self.cutter.is_full(self.lines.get()) {
            self.take()?;
        }
        if self.cutter.is_full(1) {
            self.flush_at.get_or_insert_with(|| Instant::now() + MAX_BATCH_DELAY);
        }
        Some(())
    }

    /// How long the parser may wait for the next block.
    fn time_to_flush(&self) -> Duration {
        self.flush_at.map_or(MAX_BATCH_DELAY, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Sends the whole lines that wait, although they do not fill a batch.
    fn flush_partial_batch(&mut self) -> Option<()> {
        while self.cutter.is_full(1) {
            self.take()?;
        }
        Some(())
    }

    /// Handles the end of the input. The last line needs no newline, and an unclosed string loses
    /// only its own line.
    fn ended(&mut self) -> Option<()> {
        loop {
            self.flush_partial_batch()?;
            if !self.cutter.end_unclosed() {
                break;
            }
        }
        if let Some(chunk) = self.cutter.take_unterminated_line() {
            self.send(chunk, true)?;
        }
        let reason = self.selector.missing()?;
        self.refuse(reason)
    }

    /// Ends the load because of the input's content. Returns `None`, which ends the reading.
    fn refuse(&self, reason: String) -> Option<()> {
        let _ = self.out.blocking_send(Err(Error::Content { name: self.name.clone(), reason }));
        None
    }

    /// Sends the whole lines that were read before an input error, and then the error.
    fn failed(&mut self, error: io::Error) {
        if self.flush_partial_batch().is_none() {
            return;
        }
        let _ = self.out.blocking_send(Err(Error::Read { name: self.name.clone(), source: error }));
    }

    fn take(&mut self) -> Option<()> {
        self.flush_at = None;
        let chunk = self.cutter.take(self.lines.get())?;
        self.send(chunk, false)
    }

    /// Sends a chunk as one batch, or as one for each of its policies. `open` says that the chunk
    /// ends the input without a newline.
    fn send(&mut self, mut chunk: LineChunk, open: bool) -> Option<()> {
        while let Some(rest) =
            self.selector.contexts().and_then(|contexts| contexts.split_off(&mut chunk))
        {
            let next_line = rest.first_line;
            self.send_batch(std::mem::replace(&mut chunk, rest), next_line, false)?;
        }
        self.send_batch(chunk, self.cutter.line(), open)
    }

    /// Selects and parses the lines of a chunk, and sends them with the checkpoint after them.
    fn send_batch(&mut self, chunk: LineChunk, next_line: usize, open: bool) -> Option<()> {
        let start = (self.checkpoint.offset, self.hash.clone());
        self.advance(&chunk.text, next_line, open);
        if matches!(chunk.format, ChunkFormat::OverlongPiece) {
            return Some(());
        }

        // If the load must stop within the chunk, the checkpoint moves back to that position.
        let SelectedLines { chunks, notes, stop } = self.selector.select(chunk);
        if let Some(LoadStop { before, line, .. }) = &stop {
            (self.checkpoint.offset, self.hash) = start;
            self.advance(before, *line, false);
        }
        self.checkpoint.before = self.selector.before();

        let policy = self.selector.contexts().and_then(ExportContexts::policy);
        let mut parsed = ParsedBatch { notes, policy, ..ParsedBatch::default() };
        for chunk in chunks {
            parsed.add(chunk, self.options);
        }
        if let Err(reason) = self.repeats.reject_replacing(&mut parsed, self.options) {
            return self.refuse(reason);
        }
        parsed.times = span(&parsed.batch, self.options);
        self.apply_time_rules(&mut parsed)?;

        // No checkpoint is saved before the header, so that a load of CSV without a header never
        // counts as finished.
        let is_headless =
            matches!(&self.selector, LineSelector::Rows(tables) if tables.missing().is_some());
        parsed.end = (!is_headless).then(|| (self.checkpoint.clone(), self.read));
        self.out.blocking_send(Ok(parsed)).ok()?;

        let Some(LoadStop { reason, .. }) = stop else { return Some(()) };
        self.refuse(reason)
    }

    /// Applies the rules for the times of line protocol, which may end the load before this batch.
    fn apply_time_rules(&mut self, parsed: &mut ParsedBatch) -> Option<()> {
        let is_export = self.selector.contexts().is_some_and(|contexts| {
            contexts.format == ChunkFormat::Bytes || contexts.position().is_some()
        });
        if let Err(reason) = self.times.apply(parsed, self.options, is_export) {
            return self.refuse(reason);
        }

        self.times.forget_reads_before(self.checkpoint.line);
        self.checkpoint.uses_default_time = self.times.has_values();
        Some(())
    }

    /// Moves the checkpoint past `text`, to the start of line `line`.
    fn advance(&mut self, text: &[u8], line: usize, open: bool) {
        self.hash.update(text);
        self.checkpoint.offset += text.len() as u64;
        self.checkpoint.line = line;
        self.checkpoint.hash = self.hash.digest();
        self.checkpoint.open = open;
    }
}

/// Parses a chunk into a batch of its own.
pub(crate) fn parse(chunk: LineChunk, options: Options) -> ParsedBatch {
    let mut parsed = ParsedBatch::default();
    parsed.add(chunk, options);
    parsed
}

#[cfg(test)]
mod tests;
