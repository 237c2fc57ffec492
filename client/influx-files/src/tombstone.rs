//! Tombstone files, which list the deleted ranges of one TSM file. All those of a set are sorted
//! into one table.
//!
//! A file is either understood to its last byte or damaged, because a deletion that is missed
//! brings deleted points back.

use std::{
    cell::RefCell,
    io::{self, BufRead, BufReader, Read},
    sync::atomic::AtomicBool,
};

use flate2::bufread::MultiGzDecoder;

use crate::{
    Error,
    error::fail_if_stopped,
    input::ByteInput,
    scratch::ScratchFile,
    series,
    sort::{KeyTimeSorter, SortLimits, SortedItemSink},
    store::{ByteLocation, FileStore},
    table::{BlockIndexEntry, IndexTable, TableContentKind, writer::TableWriter},
};

const UNCOMPRESSED_HEADER: [u8; 4] = [0, 0, 0x15, 2];
const ONE_GZIP_MEMBER: [u8; 4] = [0, 0, 0x15, 3];
const GZIP_MEMBERS: [u8; 4] = [0, 0, 0x15, 4];

const MAX_KEY_BYTES: usize = u16::MAX as usize;

/// The deletions of a set that are read so far.
pub(crate) struct TombstoneCollector {
    sorter: KeyTimeSorter,
}

impl TombstoneCollector {
    pub(crate) fn new(limits: SortLimits) -> Self {
        Self { sorter: KeyTimeSorter::new(limits) }
    }

    /// Adds the deletions of a file, which apply to the table with the number `table`. Returns
    /// whether the file is sound.
    pub(crate) fn read(
        &mut self,
        store: &mut FileStore,
        place: &ByteLocation,
        table: usize,
        stop: &AtomicBool,
    ) -> Result<bool, Error> {
        let mut header = [0; 4];
        if place.len() >= 4 {
            store.read_at(place, 0, &mut header)?;
        }

        let has_header = matches!(header, UNCOMPRESSED_HEADER | ONE_GZIP_MEMBER | GZIP_MEMBERS);
        if has_header && place.len() == 4 {
            return Ok(true);
        }

        // The decoder reads from the store while the sorter appends to it, so they take turns.
        let store = RefCell::new(store);
        let mut failure = None;
        let file = BufReader::new(PlaceReader {
            store: &store,
            place,
            position: if has_header { 4 } else { 0 },
            failure: &mut failure,
        });

        // Each deletion appends a gzip member of its own.
        let mut content: Box<dyn BufRead> = match header {
            ONE_GZIP_MEMBER | GZIP_MEMBERS => Box::new(BufReader::new(MultiGzDecoder::new(file))),
            _ => Box::new(file),
        };
        let read_next = if has_header { read_record } else { read_line };

        let mut key = Vec::new();
        let is_sound = loop {
            fail_if_stopped(stop)?;

            let (first, last) = match read_next(&mut content, &mut key) {
                Ok(Some(range)) => range,
                Ok(None) => break true,
                Err(_) => break false,
            };

            let payload = [last.to_be_bytes(), (table as u64).to_be_bytes()];
            self.sorter.push(
                &mut store.borrow_mut().scratch,
                &key,
                first,
                payload.as_flattened(),
            )?;
        };

        drop(content);
        failure.map_or(Ok(is_sound), Err)
    }

    pub(crate) fn finish(
        self,
        scratch: &mut ScratchFile,
        stop: &AtomicBool,
    ) -> Result<IndexTable, Error> {
        let mut writer = DeletionWriter(TableWriter::default());
        self.sorter.finish(scratch, &mut writer, stop)?;

        writer.0.finish(scratch, "the tombstones".to_owned(), TableContentKind::Deletions)
    }
}

/// Reads a key, and returns the first and last deleted time.
fn read_record(content: &mut dyn BufRead, key: &mut Vec<u8>) -> io::Result<Option<(i64, i64)>> {
    if content.fill_buf()?.is_empty() {
        return Ok(None);
    }

    let length = u32::from_be_bytes(read_array(content)?) as usize;
    if length > MAX_KEY_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    key.resize(length, 0);
    content.read_exact(key)?;

    let first = i64::from_be_bytes(read_array(content)?);
    let last = i64::from_be_bytes(read_array(content)?);
    Ok(Some((first, last)))
}

/// Reads a key of the oldest format, which has no header and deletes all times.
fn read_line(content: &mut dyn BufRead, key: &mut Vec<u8>) -> io::Result<Option<(i64, i64)>> {
    key.clear();
    while key.is_empty() {
        if content.take(MAX_KEY_BYTES as u64 + 1).read_until(b'\n', key)? == 0 {
            return Ok(None);
        }
        key.pop_if(|byte| *byte == b'\n');
    }

    // A newer file with a damaged header ends up here, and must not pass for a list of keys.
    if key.len() > MAX_KEY_BYTES || key.contains(&0) || !series::is_key(key) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(Some((i64::MIN, i64::MAX)))
}

fn read_array<const N: usize>(content: &mut dyn BufRead) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    content.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads a place as a stream. It keeps a failure of the disk aside, so that it is not taken for
/// damage of the content.
struct PlaceReader<'a, 'b> {
    store: &'a RefCell<&'b mut FileStore>,
    place: &'a ByteLocation,
    position: u64,
    failure: &'a mut Option<Error>,
}

impl Read for PlaceReader<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.place.len() - self.position).min(buffer.len() as u64) as usize;

        if let Err(error) =
            self.store.borrow().read_at(self.place, self.position, &mut buffer[..length])
        {
            *self.failure = Some(error);
            return Err(io::ErrorKind::Other.into());
        }

        self.position += length as u64;
        Ok(length)
    }
}

struct DeletionWriter(TableWriter);

impl SortedItemSink for DeletionWriter {
    fn begin_key(&mut self, scratch: &mut ScratchFile, key: &[u8]) -> Result<(), Error> {
        self.0.begin_key(scratch, key)
    }

    fn item(&mut self, scratch: &mut ScratchFile, first: i64, payload: &[u8]) -> Result<(), Error> {
        let mut input = ByteInput(payload);
        let last = input.i64().map_err(|_| scratch.corruption_error())?;
        let table = input.u64().map_err(|_| scratch.corruption_error())?;

        self.0.add(scratch, 0, BlockIndexEntry { first, last, offset: table, size: 0 })
    }
}
