//! Loads blocks of line protocol from memory, such as the records of another system's queue.
//!
//! Invariants: one batch is in flight at a time, so the later of two values for a point wins. Each
//! block is cut into lines by itself, so a damaged block does not affect the next block.

use std::fmt;

use quorate_client::Client;
use quorate_protocol::boxed;

use crate::{
    error::Error,
    options::LoadOptions,
    parse::{chunk::LineChunk, cutter::ChunkCutter, precision::span},
    read::{LineTimes, ParsedBatch},
    rejects::RejectsWriter,
    report::Report,
    send::{InFlight, LoadSender},
};

/// A batch is sent when it has this many bytes of text, even if it has few lines.
const BATCH_BYTES: usize = 4 << 20;

/// Gathers small blocks of line protocol into batches, and writes them in order.
///
/// The bytes of a block are taken as they are, and the load cannot resume. So the options for the
/// format, the encoding, the context, CSV and the state file do not apply.
pub struct BlockLoader {
    sender: LoadSender,
    /// The number of lines at which a batch is sent.
    lines: usize,
    /// The batch that is being filled, and the bytes of its text.
    open_batch: (ParsedBatch, usize),
    times: LineTimes,
}

impl BlockLoader {
    /// Opens the rejects file, and starts a load through `client`. Without a client it is a dry
    /// run, in which parsed points count as written.
    ///
    /// # Errors
    /// If the rejects file cannot be created.
    pub fn open(client: Option<&Client>, options: &LoadOptions) -> Result<Self, Error> {
        let mut sender = LoadSender::new(
            options,
            options.parser_options(),
            RejectsWriter::open(options)?,
            InFlight::One,
            None,
        );
        sender.start(client);
        let times = LineTimes::new(options, false);
        Ok(Self { lines: sender.batch_size.get(), sender, open_batch: Default::default(), times })
    }

    /// Adds a block, and sends the batches that it fills. Reports of rejected lines call the block
    /// `name`.
    ///
    /// # Errors
    /// If the rejects file cannot be written, or the first times need a precision.
    #[boxed]
    pub async fn push(&mut self, name: &str, text: &[u8]) -> Result<(), Error> {
        let mut cutter = ChunkCutter::of(name.into());
        cutter.push(text);
        loop {
            while let Some(chunk) = cutter.take(self.lines) {
                self.add(chunk).await?;
            }

            // A string that is never closed ends at its first newline, which frees further lines.
            if !cutter.end_unclosed() {
                break;
            }
        }
        match cutter.take_unterminated_line() {
            Some(chunk) => self.add(chunk).await,
            None => Ok(()),
        }
    }

    /// Sends the last batch, and waits for its answer.
    ///
    /// # Errors
    /// If the rejects file cannot be written, or the first times need a precision.
    #[boxed]
    pub async fn finish(&mut self) -> Result<(), Error> {
        self.flush().await?;
        self.sender.drain().await?;
        self.sender.rejects.finish()
    }

    /// The results so far. They are complete after [`Self::finish`].
    #[must_use]
    pub fn report(&self) -> Report {
        self.sender.report(false)
    }

    async fn add(&mut self, chunk: LineChunk) -> Result<(), Error> {
        let (parsed, bytes) = &mut self.open_batch;
        *bytes += chunk.text.len();
        parsed.add(chunk, self.sender.parser_options);
        if parsed.points + parsed.errors.len() >= self.lines || *bytes >= BATCH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let (mut parsed, _) = std::mem::take(&mut self.open_batch);
        let options = self.sender.parser_options;
        parsed.times = span(&parsed.batch, options);
        if let Err(reason) = self.times.apply(&mut parsed, options, false) {
            let name = parsed.chunks.first().and_then(|chunk| chunk.source.as_deref());
            return Err(Error::Content { name: name.unwrap_or_default().to_owned(), reason });
        }
        self.sender.send(parsed).await
    }
}

impl fmt::Debug for BlockLoader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockLoader").field("report", &self.report()).finish_non_exhaustive()
    }
}
