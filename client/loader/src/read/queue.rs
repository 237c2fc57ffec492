//! Reads the input on a thread of its own, ahead of the parser.
//!
//! Invariant: memory is bounded by [`MAX_BLOCKS`] small blocks and a few large ones. So each
//! reading of a sensor gets its own time of arrival, also while the load connects or waits.

use std::{
    io::{self, Read},
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::Duration,
};

use quorate_client::Env;

use crate::{
    error::Error,
    input::{self, BLOCK_BYTES, ByteCounter, OpenInput},
    options::now,
};

/// Maximum number of blocks that wait for the parser, and of the large ones among them.
const MAX_BLOCKS: usize = 4096;
const MAX_LARGE_BLOCKS: usize = 2;
const MAX_SMALL_BLOCK_BYTES: usize = 1024;

/// The result of one read.
pub(super) struct InputBlock {
    pub(super) text: Vec<u8>,
    /// The number of raw bytes that have been read so far.
    pub(super) raw_bytes: u64,
    /// The time of the read, if lines without a time get it.
    pub(super) arrival: Option<i64>,
}

/// The blocks that have been read. The thread ends with the input, or when the queue is dropped.
pub(crate) struct BlockQueue {
    blocks: Receiver<io::Result<InputBlock>>,
    /// Has one entry for each large block that waits.
    large: Receiver<()>,
}

impl BlockQueue {
    /// Takes the source from `input`, and starts to read it.
    pub(crate) fn start(input: &mut OpenInput) -> Result<Self, Error> {
        let (block_sender, blocks) = sync_channel(MAX_BLOCKS);
        let (large_sender, large) = sync_channel(MAX_LARGE_BLOCKS);
        let source = std::mem::replace(&mut input.source, Box::new(io::empty()));
        let raw_bytes = input.raw_bytes.clone();
        let env = input.times.env.clone();

        thread::Builder::new()
            .name("read".to_owned())
            .spawn(move || read(source, &raw_bytes, env.as_ref(), &block_sender, &large_sender))
            .map_err(Error::Thread)?;
        Ok(Self { blocks, large })
    }

    pub(super) fn take(
        &self,
        timeout: Duration,
    ) -> Result<io::Result<InputBlock>, RecvTimeoutError> {
        let next = self.blocks.recv_timeout(timeout)?;
        if next.as_ref().is_ok_and(|block| block.text.len() > MAX_SMALL_BLOCK_BYTES) {
            let _ = self.large.try_recv();
        }
        Ok(next)
    }
}

fn read(
    mut source: impl Read,
    raw_bytes: &ByteCounter,
    env: Option<&Env>,
    blocks: &SyncSender<io::Result<InputBlock>>,
    large: &SyncSender<()>,
) {
    let mut buffer = vec![0; BLOCK_BYTES];
    loop {
        let text = match input::read(&mut source, &mut buffer) {
            Ok(0) => return,
            Ok(length) => buffer[..length].to_vec(),
            Err(error) => {
                let _ = blocks.send(Err(error));
                return;
            }
        };

        let is_large = text.len() > MAX_SMALL_BLOCK_BYTES;
        let block = InputBlock { text, raw_bytes: raw_bytes.bytes(), arrival: env.map(now) };
        if (is_large && large.send(()).is_err()) || blocks.send(Ok(block)).is_err() {
            return;
        }
    }
}
