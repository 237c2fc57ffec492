//! Reads and parses the input, on a thread apart from the network.
//!
//! Invariants: memory is bounded: two raw blocks, one batch that is being filled, two batches that wait, and
//! the hashes of [`Repeats`].
//! Lines that have arrived wait at most [`LINGER`], however slow the rest of the input is. A line that an input
//! error has cut off is not parsed as if it were complete.

use std::{
    io::{self, Read},
    sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::Duration,
};

use quorate_protocol::{batch::Batch, line::Options};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::Xxh3;

use super::{
    chunk::{Chunk, Form},
    content::{Content, Sorted, Stop},
    cutter::Cutter,
    input::{self, Input},
    lines::Lines,
    parse::Bad,
    repeats::{REMEMBERED, Repeats},
    state::Mark,
    unit::{Span, span},
    unpack::{BLOCK, Stored},
};

/// How long whole lines wait for others to fill their batch.
const LINGER: Duration = Duration::from_secs(1);
/// Parsed batches that may wait for the network.
const WAITING: usize = 2;

/// Parsed chunks that make one batch.
#[derive(Debug, Default)]
pub(crate) struct Parsed {
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) batch: Batch,
    pub(crate) points: usize,
    /// Lines that could not be read, each with the place of its chunk in `chunks`.
    pub(crate) errors: Vec<(usize, Bad)>,
    /// What people should know of lines that are no points.
    pub(crate) notes: Vec<String>,
    /// The times of the points, where they say one.
    pub(super) times: Option<Span>,
    /// Rows of a table with the tags and the time of another one, which they replace.
    pub(super) repeated: usize,
    /// Where it ends in the input, and how many stored bytes had been read by then; none if it is
    /// made of several inputs.
    pub(crate) end: Option<(Mark, u64)>,
}

impl Parsed {
    /// Parses one more chunk into the batch. A line ends with its chunk, whatever it says.
    pub(crate) fn add(&mut self, chunk: Chunk, options: Options) {
        let found = chunk.read(&mut self.batch, options);
        let at = self.chunks.len();
        self.points += found.points;
        self.errors.extend(found.errors.into_iter().map(|error| (at, error)));
        self.notes.extend(found.notes);
        self.chunks.push(chunk);
    }

    /// Whether each row is a whole point of a table, so that no two should have the same series and time.
    fn has_whole_rows(&self) -> bool {
        self.chunks.iter().any(|chunk| matches!(&chunk.form, Form::Rows(rows) if !rows.is_long()))
    }
}

/// Why reading ended before the input did.
#[derive(Debug)]
pub(crate) enum Broken {
    Source(io::Error),
    /// The lines are not what was asked for, or in doubt.
    Content(String),
}

impl Broken {
    pub(super) fn describe(&self, name: &str) -> String {
        match self {
            Self::Source(error) => format!("cannot read {name}: {error}"),
            Self::Content(reason) => format!("{name}: {reason}"),
        }
    }
}

/// Bytes, and how many stored ones had been read by then.
type Block = io::Result<(Vec<u8>, u64)>;

/// Starts reading; batches of so many lines come out, then an error if reading failed.
pub(crate) fn start(
    input: Input,
    lines: Lines,
    options: Options,
) -> io::Result<mpsc::Receiver<Result<Parsed, Broken>>> {
    let (blocks, received) = sync_channel(2);
    let (parsed, out) = mpsc::channel(WAITING);
    let Input { mut source, stored, mark, hash, mut content, .. } = input;
    content.set_precision(options.precision);
    content.resume(mark.before.as_ref());
    let cutter = content.cutter(mark.line);
    let repeats = Repeats::new(REMEMBERED);
    let mut parser =
        Parser { cutter, content, repeats, mark, hash, read: 0, lines, options, out: parsed };
    // These threads end with the input, or when nobody takes what they have.
    thread::Builder::new()
        .name("read".to_owned())
        .spawn(move || read(&mut *source, &stored, &blocks))?;
    thread::Builder::new().name("parse".to_owned()).spawn(move || {
        loop {
            let taken = match received.recv_timeout(LINGER) {
                Ok(Ok((block, read))) => parser.block(&block, read),
                Ok(Err(error)) => return parser.failed(error),
                Err(RecvTimeoutError::Timeout) => parser.linger(),
                Err(RecvTimeoutError::Disconnected) => {
                    parser.ended();
                    return;
                }
            };
            if taken.is_none() {
                return;
            }
        }
    })?;
    Ok(out)
}

fn read(mut source: &mut (dyn Read + Send), stored: &Stored, blocks: &SyncSender<Block>) {
    loop {
        let mut block = vec![0; BLOCK];
        let next = match input::read(&mut source, &mut block) {
            Ok(0) => return,
            Ok(length) => {
                block.truncate(length);
                Ok((block, stored.bytes()))
            }
            Err(error) => Err(error),
        };
        let failed = next.is_err();
        if blocks.send(next).is_err() || failed {
            return;
        }
    }
}

/// Makes batches of blocks.
struct Parser {
    cutter: Cutter,
    content: Content,
    repeats: Repeats,
    /// Behind what was sent out.
    mark: Mark,
    hash: Xxh3,
    /// Stored bytes that had been read at the last block.
    read: u64,
    lines: Lines,
    options: Options,
    out: mpsc::Sender<Result<Parsed, Broken>>,
}

impl Parser {
    /// None if nobody takes batches any more; so all of these.
    fn block(&mut self, block: &[u8], read: u64) -> Option<()> {
        self.read = read;
        self.cutter.push(block);
        while self.cutter.is_full(self.lines.now()) {
            self.take()?;
        }
        Some(())
    }

    /// Nothing more has come for a while.
    fn linger(&mut self) -> Option<()> {
        if self.cutter.is_full(1) { self.take() } else { Some(()) }
    }

    /// The last line needs no newline, and a string that is never closed costs its line only.
    fn ended(&mut self) -> Option<()> {
        loop {
            while self.cutter.is_full(1) {
                self.take()?;
            }
            if !self.cutter.give_up() {
                break;
            }
        }
        if let Some(chunk) = self.cutter.rest() {
            self.send(chunk, true)?;
        }
        let reason = self.content.missing()?;
        self.out.blocking_send(Err(Broken::Content(reason))).ok()
    }

    fn failed(&mut self, error: io::Error) {
        while self.cutter.is_full(1) {
            if self.take().is_none() {
                return;
            }
        }
        let _ = self.out.blocking_send(Err(Broken::Source(error)));
    }

    fn take(&mut self) -> Option<()> {
        let chunk = self.cutter.take(self.lines.now())?;
        self.send(chunk, false)
    }

    fn send(&mut self, chunk: Chunk, open: bool) -> Option<()> {
        let start = (self.mark.offset, self.hash.clone());
        self.pass(&chunk.text, self.cutter.line(), open);
        if matches!(chunk.form, Form::Begun) {
            return Some(());
        }
        let Sorted { chunks, notes, stop } = self.content.sort(chunk);
        if let Some(Stop { before, line, .. }) = &stop {
            (self.mark.offset, self.hash) = start;
            self.pass(before, *line, false);
        }
        self.mark.before = self.content.before();
        let mut parsed = Parsed { notes, ..Parsed::default() };
        chunks.into_iter().for_each(|chunk| parsed.add(chunk, self.options));
        parsed.times = span(&parsed.batch, self.options);
        if parsed.has_whole_rows() {
            parsed.repeated = self.repeats.count(&parsed.batch);
        }
        // Rows above a header are read again with it, so that a load without any never counts as done.
        let is_headless =
            matches!(&self.content, Content::Rows(tables) if tables.missing().is_some());
        parsed.end = (!is_headless).then(|| (self.mark.clone(), self.read));
        self.out.blocking_send(Ok(parsed)).ok()?;
        let Some(Stop { reason, .. }) = stop else { return Some(()) };
        let _ = self.out.blocking_send(Err(Broken::Content(reason)));
        None
    }

    /// Moves the mark behind a text; a line begins there.
    fn pass(&mut self, text: &[u8], line: usize, open: bool) {
        self.hash.update(text);
        self.mark.offset += text.len() as u64;
        self.mark.line = line;
        self.mark.hash = self.hash.digest();
        self.mark.open = open;
    }
}

/// Parses a chunk into a batch of its own.
pub(crate) fn parse(chunk: Chunk, options: Options) -> Parsed {
    let mut parsed = Parsed::default();
    parsed.add(chunk, options);
    parsed
}

#[cfg(test)]
pub(super) mod tests;
