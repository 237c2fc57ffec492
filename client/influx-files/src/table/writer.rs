//! Writes a table into the temporary file. Each span is appended when it is full, so blocks may lie
//! between the spans.

use std::ops::Range;

use super::{BlockIndexEntry, ENTRY_BYTES, IndexRecordHead, IndexTable, TableContentKind};
use crate::{Error, scratch::ScratchFile, store::ByteLocation};

const SPAN_BYTES: usize = 16 << 10;

/// A key with more entries gets several records.
const MAX_ENTRIES: usize = 4096;

#[derive(Default)]
pub(crate) struct TableWriter {
    spans: Vec<Range<u64>>,
    span: Vec<u8>,
    key: Vec<u8>,
    type_number: u8,
    entries: Vec<u8>,
}

impl TableWriter {
    /// Begins the entries of a key, which must be larger than the one before.
    pub(crate) fn begin_key(&mut self, scratch: &mut ScratchFile, key: &[u8]) -> Result<(), Error> {
        self.end_record(scratch)?;

        self.key.clear();
        self.key.extend_from_slice(key);
        Ok(())
    }

    pub(crate) fn add(
        &mut self,
        scratch: &mut ScratchFile,
        type_number: u8,
        entry: BlockIndexEntry,
    ) -> Result<(), Error> {
        if type_number != self.type_number || self.entries.len() == MAX_ENTRIES * ENTRY_BYTES {
            self.end_record(scratch)?;
        }

        self.type_number = type_number;
        entry.write(&mut self.entries);
        Ok(())
    }

    pub(crate) fn finish(
        mut self,
        scratch: &mut ScratchFile,
        name: String,
        content: TableContentKind,
    ) -> Result<IndexTable, Error> {
        self.end_record(scratch)?;
        if !self.span.is_empty() {
            self.spans.push(scratch.append(&self.span)?);
        }

        Ok(IndexTable {
            name,
            content,
            place: ByteLocation::Scratch(0..scratch.len()),
            spans: self.spans,
        })
    }

    fn end_record(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        if self.entries.is_empty() {
            return Ok(());
        }

        let count = (self.entries.len() / ENTRY_BYTES) as u16;
        IndexRecordHead { key: &self.key, type_number: self.type_number, count }
            .write(&mut self.span);
        self.span.append(&mut self.entries);

        if self.span.len() >= SPAN_BYTES {
            self.spans.push(scratch.append(&self.span)?);
            self.span.clear();
        }
        Ok(())
    }
}
