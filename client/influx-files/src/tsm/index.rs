//! Checks the index of a TSM file once, and cuts it into the spans in which cursors seek.
//!
//! The spans hold only whole records with strictly ascending keys. Damaged records lie between
//! spans, so a cursor never meets one. After damage, the scan tries each following byte until a
//! plausible record begins there.

use std::{ops::Range, sync::atomic::AtomicBool};

use super::{CHECKSUM_BYTES, HEADER};
use crate::{
    Error,
    block::TsmValueType,
    error::fail_if_stopped,
    input::ByteInput,
    report::{DamageReport, KeyName},
    series,
    store::{ByteLocation, FileStore, ReadAheadWindow},
    table::{BlockIndexEntry, ENTRY_BYTES, IndexRecordHead},
};

const FOOTER_BYTES: u64 = 8;
const READ_AHEAD_BYTES: usize = 256 << 10;

/// Where the footer says that the index is, if that is possible.
pub(crate) fn locate(store: &FileStore, place: &ByteLocation) -> Result<Option<Range<u64>>, Error> {
    let Some(end) = place.len().checked_sub(FOOTER_BYTES) else { return Ok(None) };

    let mut footer = [0; FOOTER_BYTES as usize];
    store.read_at(place, end, &mut footer)?;

    let start = u64::from_be_bytes(footer);
    Ok((HEADER.len() as u64..end).contains(&start).then_some(start..end))
}

/// The scan of one file.
pub(crate) struct TsmIndexScan<'a> {
    store: &'a FileStore,
    place: &'a ByteLocation,
    name: &'a str,
    stop: &'a AtomicBool,
    window: ReadAheadWindow,
    /// Where the index ends.
    end: u64,
}

/// A record that is plausible by itself.
#[derive(Default)]
struct PlausibleRecord {
    key: Vec<u8>,
    bytes: Range<u64>,
}

impl<'a> TsmIndexScan<'a> {
    pub(crate) fn new(
        store: &'a FileStore,
        place: &'a ByteLocation,
        name: &'a str,
        stop: &'a AtomicBool,
    ) -> Self {
        Self {
            store,
            place,
            name,
            stop,
            window: ReadAheadWindow::new(READ_AHEAD_BYTES),
            end: place.len(),
        }
    }

    /// Returns spans of about `span_bytes` each. `index` is the result of [`locate`].
    pub(crate) fn run(
        mut self,
        index: Option<Range<u64>>,
        span_bytes: u64,
        report: &mut DamageReport,
    ) -> Result<Vec<Range<u64>>, Error> {
        let mut spans = IndexSpanBuilder { span_bytes, ..IndexSpanBuilder::default() };
        let mut record = PlausibleRecord::default();
        let mut position = self.find_start(index, &mut record, report)?;

        while position < self.end {
            fail_if_stopped(self.stop)?;

            if !self.read_record(position, &mut record)? {
                position = self.find_plausible_record(position + 1, &mut record)?;
                match spans.last_key() {
                    Some(key) => report.damage(format_args!(
                        "the index of {} is damaged after {}, so the values of one or more keys are left out",
                        self.name,
                        KeyName(key)
                    )),
                    None => report.damage(format_args!("the index of {} is damaged, so the values of one or more keys are left out", self.name)),
                }
                continue;
            }

            position = record.bytes.end;
            spans.add(&mut record, &mut |key| {
                report.damage(format_args!(
                    "the index of {} is out of order at {}, whose values are left out",
                    self.name,
                    KeyName(key)
                ));
            });
        }

        Ok(spans.finish())
    }

    /// Returns the position of the first record, and searches the whole file for it if the footer
    /// is wrong.
    fn find_start(
        &mut self,
        index: Option<Range<u64>>,
        record: &mut PlausibleRecord,
        report: &mut DamageReport,
    ) -> Result<u64, Error> {
        if let Some(index) = index {
            self.end = index.end;
            if self.read_record(index.start, record)? {
                return Ok(index.start);
            }
        }

        let start = self.find_plausible_record(HEADER.len() as u64, record)?;
        if start < self.end {
            report.damage(format_args!(
                "the index of {} is damaged or cut off, so the values of some keys may be left out",
                self.name
            ));
        } else {
            report.damage(format_args!(
                "{} is cut off or has no readable index, so all its values are left out",
                self.name
            ));
        }
        Ok(start)
    }

    /// Returns the position of the next plausible record, or the end.
    fn find_plausible_record(
        &mut self,
        from: u64,
        record: &mut PlausibleRecord,
    ) -> Result<u64, Error> {
        for position in from..self.end {
            fail_if_stopped(self.stop)?;

            // A random length often ends where a real key ends. Such a key would include offsets,
            // which have zero bytes.
            if self.read_head(position, true)?.is_some() && self.read_record(position, record)? {
                return Ok(position);
            }
        }

        Ok(self.end)
    }

    /// Reads the record at `position` into `record`, if it is plausible.
    fn read_record(&mut self, position: u64, record: &mut PlausibleRecord) -> Result<bool, Error> {
        let Some(extent) = self.read_head(position, false)? else { return Ok(false) };

        let key = self.window.get(self.store, self.place, position + 2, extent.key_bytes)?;
        record.key.clear();
        record.key.extend_from_slice(key);
        record.bytes = position..extent.end;

        // A wrong count puts the last entry among other bytes. If a record follows, the count is
        // right and only that entry is damaged.
        let last_entry = self.window.get(
            self.store,
            self.place,
            extent.end - ENTRY_BYTES as u64,
            ENTRY_BYTES,
        )?;
        Ok(is_plausible(last_entry, position)
            || extent.end == self.end
            || self.read_head(extent.end, true)?.is_some())
    }

    /// Checks the key, type and count at `position`. `is_strict` is for a position that is only a
    /// guess.
    fn read_head(
        &mut self,
        position: u64,
        is_strict: bool,
    ) -> Result<Option<IndexRecordExtent>, Error> {
        let Ok(key_bytes) = ByteInput(self.window.get(self.store, self.place, position, 2)?).u16()
        else {
            return Ok(None);
        };
        let head_bytes = IndexRecordHead::size(key_bytes);

        let mut input = ByteInput(self.window.get(
            self.store,
            self.place,
            position,
            head_bytes + ENTRY_BYTES,
        )?);
        let Ok(head) = IndexRecordHead::read(&mut input) else { return Ok(None) };

        let end = position + (head_bytes + usize::from(head.count) * ENTRY_BYTES) as u64;
        if TsmValueType::from_number(head.type_number).is_none()
            || head.count == 0
            || end > self.end
        {
            return Ok(None);
        }
        if is_strict && (!is_plausible(input.0, position) || head.key.contains(&0)) {
            return Ok(None);
        }

        Ok(series::is_key(head.key).then_some(IndexRecordExtent { key_bytes: head.key.len(), end }))
    }
}

struct IndexRecordExtent {
    key_bytes: usize,
    end: u64,
}

/// Whether an entry names a block that lies before the record at `position`.
fn is_plausible(entry: &[u8], position: u64) -> bool {
    BlockIndexEntry::read(&mut ByteInput(entry)).is_ok_and(|entry| {
        entry.first <= entry.last
            && entry.size as usize > CHECKSUM_BYTES
            && entry.offset >= HEADER.len() as u64
            && entry.offset.saturating_add(entry.size.into()) <= position
    })
}

/// Joins records into spans. A record waits for the next one, because a damaged key may be too
/// large as well as too small.
#[derive(Default)]
struct IndexSpanBuilder {
    span_bytes: u64,
    spans: Vec<Range<u64>>,
    /// The last key in the spans. No real key is empty.
    accepted_key: Vec<u8>,
    /// Its key is empty if no record waits.
    pending_record: PlausibleRecord,
}

impl IndexSpanBuilder {
    fn last_key(&self) -> Option<&[u8]> {
        [&self.pending_record.key, &self.accepted_key]
            .into_iter()
            .find(|key| !key.is_empty())
            .map(Vec::as_slice)
    }

    /// Takes a record, and leaves any content in its place.
    fn add(&mut self, record: &mut PlausibleRecord, reject: &mut dyn FnMut(&[u8])) {
        if record.key <= self.accepted_key {
            reject(&record.key);
        } else if record.key <= self.pending_record.key {
            // Either key may be the damaged one, and values must not appear under a wrong name.
            reject(&self.pending_record.key);
            reject(&record.key);
            self.pending_record.key.clear();
        } else {
            self.accept_waiting();
            std::mem::swap(&mut self.pending_record, record);
        }
    }

    fn accept_waiting(&mut self) {
        if self.pending_record.key.is_empty() {
            return;
        }

        let bytes = self.pending_record.bytes.clone();
        match self.spans.last_mut() {
            Some(span) if span.end == bytes.start && span.end - span.start < self.span_bytes => {
                span.end = bytes.end
            }
            _ => self.spans.push(bytes),
        }
        std::mem::swap(&mut self.accepted_key, &mut self.pending_record.key);
    }

    fn finish(mut self) -> Vec<Range<u64>> {
        self.accept_waiting();
        self.spans.shrink_to_fit();
        self.spans
    }
}
