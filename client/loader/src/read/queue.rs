//! Reads the input on a thread of its own, ahead of the parser.
//!
//! Invariant: the blocks that wait are bounded in bytes. Within that bound, each reading of a
//! sensor gets its own time of arrival, also while the load connects or waits for the cluster.

use std::{
    collections::VecDeque,
    io::{self, Read},
    sync::{Arc, Condvar, Mutex, PoisonError, mpsc::RecvTimeoutError},
    thread,
    time::Duration,
};

use quorate_client::Env;
use quorate_memory::MutexExt;

use crate::{
    error::Error,
    input::{self, BLOCK_BYTES, ByteCounter, OpenInput},
    options::now,
};

/// The bytes that may wait for the parser, usually and from the first outage on. The
/// backlog of an outage takes a while to drain, and the input must still be read meanwhile.
const USUAL_BYTES: usize = 1 << 20;
const OUTAGE_BYTES: usize = 64 << 20;
/// The memory of a block in addition to its text.
const BLOCK_OVERHEAD_BYTES: usize = 128;

/// The result of one read.
pub(super) struct InputBlock {
    pub(super) text: Vec<u8>,
    /// The number of raw bytes that have been read so far.
    pub(super) raw_bytes: u64,
    /// The time of the read, if lines without a time get it.
    pub(super) arrival: Option<i64>,
}

impl InputBlock {
    const fn memory(&self) -> usize {
        self.text.len() + BLOCK_OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct QueueState {
    blocks: VecDeque<InputBlock>,
    /// The memory of `blocks`.
    bytes: usize,
    has_met_outage: bool,
    /// Whether no further block is added.
    has_ended: bool,
    /// The error that follows the last block.
    error: Option<io::Error>,
}

impl QueueState {
    const fn is_full(&self) -> bool {
        self.bytes >= if self.has_met_outage { OUTAGE_BYTES } else { USUAL_BYTES }
    }
}

#[derive(Default)]
struct SharedQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

/// Controls the reading of an input from any thread.
#[derive(Clone, Default)]
pub(crate) struct ReadingControl(Arc<SharedQueue>);

impl ReadingControl {
    /// Whether the input may bring further lines.
    pub(crate) fn is_open(&self) -> bool {
        !self.0.state.locked().has_ended
    }

    /// Whether an outage may have left a backlog of lines.
    pub(crate) fn has_met_outage(&self) -> bool {
        self.0.state.locked().has_met_outage
    }

    /// Lets more blocks wait from now on.
    pub(crate) fn note_outage(&self) {
        self.0.state.locked().has_met_outage = true;
        self.0.changed.notify_all();
    }

    /// Stops reading. The parser still gets the blocks that wait, and then an error, so that it
    /// does not take half a line for a whole one.
    pub(crate) fn cut_off(&self) {
        self.end(Some(io::ErrorKind::Interrupted.into()));
    }

    fn end(&self, error: Option<io::Error>) {
        let mut state = self.0.state.locked();
        if !state.has_ended {
            state.has_ended = true;
            state.error = error;
        }
        self.0.changed.notify_all();
    }

    /// Waits for free capacity, and adds a block. Returns false if reading must stop.
    fn push(&self, block: InputBlock) -> bool {
        let must_wait = |state: &mut QueueState| state.is_full() && !state.has_ended;
        let waited = self.0.changed.wait_while(self.0.state.locked(), must_wait);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        if state.has_ended {
            return false;
        }

        state.bytes += block.memory();
        state.blocks.push_back(block);
        self.0.changed.notify_all();
        true
    }
}

/// The blocks that have been read. The thread ends with the input, or when the queue is dropped.
pub(crate) struct BlockQueue(ReadingControl);

impl BlockQueue {
    /// Takes the source from `input`, and starts to read it.
    pub(crate) fn start(input: &mut OpenInput) -> Result<Self, Error> {
        let source = std::mem::replace(&mut input.source, Box::new(io::empty()));
        let raw_bytes = input.raw_bytes.clone();
        let env = input.times.env.clone();
        let queue = Self(ReadingControl::default());
        let control = queue.control();

        thread::Builder::new()
            .name("read".to_owned())
            .spawn(move || control.end(read(source, &raw_bytes, env.as_ref(), &control).err()))
            .map_err(Error::Thread)?;
        Ok(queue)
    }

    pub(crate) fn control(&self) -> ReadingControl {
        self.0.clone()
    }

    pub(super) fn take(
        &self,
        timeout: Duration,
    ) -> Result<io::Result<InputBlock>, RecvTimeoutError> {
        let Self(ReadingControl(shared)) = self;
        let must_wait = |state: &mut QueueState| state.blocks.is_empty() && !state.has_ended;
        let waited = shared.changed.wait_timeout_while(shared.state.locked(), timeout, must_wait);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);

        match state.blocks.pop_front() {
            Some(block) => {
                state.bytes -= block.memory();
                shared.changed.notify_all();
                Ok(Ok(block))
            }
            None if state.has_ended => {
                state.error.take().map(Err).ok_or(RecvTimeoutError::Disconnected)
            }
            None => Err(RecvTimeoutError::Timeout),
        }
    }
}

impl Drop for BlockQueue {
    fn drop(&mut self) {
        self.0.cut_off();
    }
}

fn read(
    mut source: impl Read,
    raw_bytes: &ByteCounter,
    env: Option<&Env>,
    queue: &ReadingControl,
) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK_BYTES];
    loop {
        let length = input::read(&mut source, &mut buffer)?;
        if length == 0 {
            return Ok(());
        }

        let text = buffer[..length].to_vec();
        let block = InputBlock { text, raw_bytes: raw_bytes.bytes(), arrival: env.map(now) };
        if !queue.push(block) {
            return Ok(());
        }
    }
}
