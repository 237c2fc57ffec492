//! An external merge sort: it sorts more entries than fit into memory, through an unlinked
//! temporary file.
//!
//! Invariant: every entry is written and read once, with a checksum, because the table that is
//! built from the entries gets a new checksum, which would hide any damage.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Seek, Write},
    ops::Range,
    os::unix::fs::FileExt,
    path::PathBuf,
};

use crate::{error::ShardError, format::directory::io_error};

/// A key and a value, of less than 64 KiB each.
pub(super) type SortEntry = (Vec<u8>, Vec<u8>);

/// Collects sorted sequences of entries, called *stretches*, in a file, and merges them.
pub(super) struct ExternalSorter {
    path: PathBuf,
    file: Option<File>,
    /// The range of bytes that each stretch has in the file.
    stretches: Vec<Range<u64>>,
}

impl ExternalSorter {
    /// `path` names the temporary file, which is created only if it is needed, and unlinked at
    /// once.
    pub(super) const fn new(path: PathBuf) -> Self {
        Self { path, file: None, stretches: Vec::new() }
    }

    /// Writes a stretch of ascending entries to the file.
    pub(super) fn add(
        &mut self,
        entries: impl Iterator<Item = SortEntry>,
    ) -> Result<(), ShardError> {
        let start = self.stretches.last().map_or(0, |last| last.end);
        let write = || {
            let file = match self.file.take() {
                Some(file) => file,
                None => File::create_new(&self.path)
                    .and_then(|file| fs::remove_file(&self.path).map(|()| file))?,
            };
            let mut out = BufWriter::with_capacity(64 << 10, &*self.file.insert(file));
            for (key, value) in entries {
                let lengths = [key.len(), value.len()].map(|len| (len as u16).to_le_bytes());
                let record = [lengths.as_flattened(), &key, &value].concat();
                out.write_all(&record)?;
                out.write_all(&crc32fast::hash(&record).to_le_bytes())?;
            }
            out.stream_position()
        };
        let end = write().map_err(io_error("write", &self.path))?;
        self.stretches.push(start..end);
        Ok(())
    }

    /// Passes all entries to `each` in ascending order, merged with `last`, a final stretch that is
    /// still in memory. The buffers take about `memory` bytes.
    pub(super) fn finish(
        self,
        mut last: impl Iterator<Item = SortEntry>,
        memory: usize,
        mut each: impl FnMut(SortEntry) -> Result<(), ShardError>,
    ) -> Result<(), ShardError> {
        let Some(file) = &self.file else { return last.try_for_each(each) };
        let buffer = (memory / self.stretches.len().max(1)).clamp(512, 64 << 10);
        let reader = |bytes| BufReader::with_capacity(buffer, SpillReader { file, bytes });
        let mut readers: Vec<_> = self.stretches.iter().cloned().map(reader).collect();

        // The inputs are numbered, and the number after the last reader stands for `last`.
        let count = readers.len() + 1;
        let mut next = |at: usize| {
            let entry = readers.get_mut(at).map_or_else(|| Ok(last.next()), read);
            entry
                .map(|found| found.map(|entry| Reverse((entry, at))))
                .map_err(|error| io_error("read", &self.path)(error))
        };

        // A k-way merge: the heap has the next entry of each input.
        let mut firsts = BinaryHeap::new();
        for at in 0..count {
            firsts.extend(next(at)?);
        }
        while let Some(Reverse((entry, at))) = firsts.pop() {
            firsts.extend(next(at)?);
            each(entry)?;
        }
        Ok(())
    }
}

/// Reads one stretch. It keeps its own position, so that all stretches can share the file.
struct SpillReader<'a> {
    file: &'a File,
    bytes: Range<u64>,
}

impl Read for SpillReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = buffer.len().min((self.bytes.end - self.bytes.start) as usize);
        self.file.read_exact_at(&mut buffer[..len], self.bytes.start)?;
        self.bytes.start += len as u64;
        Ok(len)
    }
}

/// Reads the next entry of a stretch: two lengths of 16 bits, the key, the value and a CRC-32.
fn read(reader: &mut BufReader<SpillReader<'_>>) -> io::Result<Option<SortEntry>> {
    if reader.buffer().is_empty() && reader.get_ref().bytes.is_empty() {
        return Ok(None);
    }
    let mut record = vec![0; 4];
    let mut checksum = [0; 4];
    reader.read_exact(&mut record)?;
    let [key, value] =
        [0, 2].map(|at| usize::from(u16::from_le_bytes([record[at], record[at + 1]])));
    record.resize(4 + key + value, 0);
    reader.read_exact(&mut record[4..])?;
    reader.read_exact(&mut checksum)?;
    if crc32fast::hash(&record).to_le_bytes() != checksum {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(Some((record[4..4 + key].to_vec(), record[4 + key..].to_vec())))
}
