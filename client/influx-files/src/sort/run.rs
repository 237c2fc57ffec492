//! Sorted runs in the temporary file, and their merge. Of equal items, the one from the earlier run
//! comes first.
//!
//! A run is a sequence of Snappy pages, each after its length. A page has whole records. A record
//! is either a 0 and a key, or the length of a payload plus one, the step from the previous time,
//! and that payload.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
    ops::Range,
    sync::atomic::AtomicBool,
};

use super::SortedItemSink;
use crate::{
    Error,
    error::fail_if_stopped,
    input::{self, ByteInput, MalformedBytes, put_counted_bytes, put_varint, unzigzag, zigzag},
    scratch::ScratchFile,
};

const PAGE_BYTES: usize = 16 << 10;

/// Writes one run. Nothing else may be appended to the temporary file meanwhile.
pub(super) struct RunWriter {
    start: u64,
    page: Vec<u8>,
    compressed: Vec<u8>,
    encoder: snap::raw::Encoder,
    time: i64,
}

impl RunWriter {
    pub(super) fn new(scratch: &ScratchFile) -> Self {
        Self {
            start: scratch.len(),
            page: Vec::new(),
            compressed: Vec::new(),
            encoder: snap::raw::Encoder::new(),
            time: 0,
        }
    }

    pub(super) fn finish(mut self, scratch: &mut ScratchFile) -> Result<Range<u64>, Error> {
        if !self.page.is_empty() {
            self.write_page(scratch)?;
        }
        Ok(self.start..scratch.len())
    }

    fn write_page(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        self.compressed.resize(snap::raw::max_compress_len(self.page.len()), 0);
        let length = self
            .encoder
            .compress(&self.page, &mut self.compressed)
            .map_err(|_| scratch.corruption_error())?;

        scratch.append(&(length as u32).to_be_bytes())?;
        scratch.append(&self.compressed[..length])?;
        self.page.clear();
        Ok(())
    }
}

impl SortedItemSink for RunWriter {
    fn begin_key(&mut self, _scratch: &mut ScratchFile, key: &[u8]) -> Result<(), Error> {
        self.page.push(0);
        put_counted_bytes(&mut self.page, key);
        Ok(())
    }

    fn item(&mut self, scratch: &mut ScratchFile, time: i64, payload: &[u8]) -> Result<(), Error> {
        put_varint(&mut self.page, payload.len() as u64 + 1);
        put_varint(&mut self.page, zigzag(time.wrapping_sub(self.time)));
        self.page.extend_from_slice(payload);
        self.time = time;

        if self.page.len() >= PAGE_BYTES { self.write_page(scratch) } else { Ok(()) }
    }
}

enum RunRecordKind {
    /// The key is the reader's `content`.
    Key,
    /// The payload is the reader's `content`.
    Item,
    End,
}

#[derive(Default)]
struct SortedRunReader {
    unread: Range<u64>,
    page: Vec<u8>,
    /// The key or payload of the present record. The next record follows it.
    content: Range<usize>,
    time: i64,
}

impl SortedRunReader {
    fn content(&self) -> &[u8] {
        &self.page[self.content.clone()]
    }

    /// Moves to the next record. All readers share the buffer `compressed`.
    fn advance(
        &mut self,
        scratch: &ScratchFile,
        compressed: &mut Vec<u8>,
    ) -> Result<RunRecordKind, Error> {
        if self.content.end == self.page.len() {
            if self.unread.is_empty() {
                return Ok(RunRecordKind::End);
            }
            self.read_page(scratch, compressed)?;
        }

        self.parse_record().map_err(|_| scratch.corruption_error())
    }

    fn read_page(&mut self, scratch: &ScratchFile, compressed: &mut Vec<u8>) -> Result<(), Error> {
        let mut length = [0; 4];
        scratch.read_at(self.unread.start, &mut length)?;
        let length = u32::from_be_bytes(length);

        let start = self.unread.start + 4;
        self.unread.start = start + u64::from(length);
        if self.unread.start > self.unread.end {
            return Err(scratch.corruption_error());
        }

        compressed.resize(length as usize, 0);
        scratch.read_at(start, compressed)?;
        self.content = 0..0;
        input::decompress(compressed, &mut self.page).map_err(|_| scratch.corruption_error())
    }

    fn parse_record(&mut self) -> Result<RunRecordKind, MalformedBytes> {
        let mut input = ByteInput(&self.page[self.content.end..]);

        let (record, content) = match input.varint()? {
            0 => (RunRecordKind::Key, input.counted_bytes()?),
            length => {
                self.time = self.time.wrapping_add(unzigzag(input.varint()?));
                (RunRecordKind::Item, input.bytes(length - 1)?)
            }
        };

        let end = self.page.len() - input.0.len();
        self.content = end - content.len()..end;
        Ok(record)
    }
}

/// Gives the items of all `runs` to `sink`.
pub(super) fn merge(
    scratch: &mut ScratchFile,
    runs: &[Range<u64>],
    sink: &mut dyn SortedItemSink,
    stop: &AtomicBool,
) -> Result<(), Error> {
    let mut readers: Vec<_> = runs
        .iter()
        .map(|run| SortedRunReader { unread: run.clone(), ..SortedRunReader::default() })
        .collect();
    let mut compressed = Vec::new();

    // A run waits in the first heap for its key's turn, and then in the second one until it has no
    // more items of that key.
    let mut by_key = BinaryHeap::new();
    let mut by_time = BinaryHeap::new();
    let mut key_buffers = vec![Vec::new(); runs.len()];

    for (number, reader) in readers.iter_mut().enumerate() {
        if let RunRecordKind::Key = reader.advance(scratch, &mut compressed)? {
            by_key.push(Reverse((reader.content().to_vec(), number)));
        }
    }

    while let Some(Reverse((key, number))) = by_key.pop() {
        let is_last_run_of_key = by_key.peek().is_none_or(|Reverse((next, _))| *next != key);
        if is_last_run_of_key {
            sink.begin_key(scratch, &key)?;
        }

        key_buffers[number] = key;
        readers[number].advance(scratch, &mut compressed)?;
        by_time.push(Reverse((readers[number].time, number)));
        if !is_last_run_of_key {
            continue;
        }

        while let Some(mut earliest) = by_time.peek_mut() {
            fail_if_stopped(stop)?;

            let Reverse((time, number)) = *earliest;
            let reader = &mut readers[number];
            sink.item(scratch, time, reader.content())?;

            match reader.advance(scratch, &mut compressed)? {
                RunRecordKind::Item => *earliest = Reverse((reader.time, number)),
                RunRecordKind::End => drop(PeekMut::pop(earliest)),
                RunRecordKind::Key => {
                    PeekMut::pop(earliest);

                    let mut key = std::mem::take(&mut key_buffers[number]);
                    reader.content().clone_into(&mut key);
                    by_key.push(Reverse((key, number)));
                }
            }
        }
    }

    Ok(())
}
