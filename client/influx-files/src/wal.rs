//! The segments of a write-ahead log. An entry is a kind, a length and a Snappy block, and has no
//! checksum.
//!
//! An entry is applied only if all of it parses. After one that does not, the reader searches for
//! the next valid entry. If there is none, the end is torn, which is normal after a power cut. If
//! only zeros lie between, InfluxDB has left a hole. Anything else is damage.

mod content;
mod entry;
pub(crate) mod replay;

use std::sync::atomic::AtomicBool;

use self::{
    content::WalEntryContent,
    entry::{WalEntryKind, WalEntryParser, WalOperation},
    replay::WalReplay,
};
use crate::{
    Error,
    error::fail_if_stopped,
    input::{ByteInput, TOO_SHORT},
    report::DamageReport,
    scratch::ScratchFile,
    series,
    store::{ByteLocation, FileStore, ReadAheadWindow},
};

const HEADER_BYTES: usize = 5;
const READ_AHEAD_BYTES: usize = 128 << 10;

/// Parses a name such as `_00012.wal`.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    name.strip_prefix('_')?.strip_suffix(".wal")?.parse().ok()
}

pub(crate) struct WalSegmentReader<'a> {
    store: &'a mut FileStore,
    place: &'a ByteLocation,
    stop: &'a AtomicBool,
    window: ReadAheadWindow,
    /// The content of the entry that was found last.
    content: WalEntryContent,
}

struct ValidEntry {
    kind: WalEntryKind,
    end: u64,
}

impl<'a> WalSegmentReader<'a> {
    pub(crate) fn new(
        store: &'a mut FileStore,
        place: &'a ByteLocation,
        stop: &'a AtomicBool,
    ) -> Self {
        Self {
            store,
            place,
            stop,
            window: ReadAheadWindow::new(READ_AHEAD_BYTES),
            content: WalEntryContent::default(),
        }
    }

    /// Gives all valid entries to `replay`.
    pub(crate) fn read(
        mut self,
        name: &str,
        replay: &mut WalReplay,
        report: &mut DamageReport,
    ) -> Result<(), Error> {
        let mut valid_end = 0;
        let mut position = 0;
        let mut has_skipped_data = false;

        while position < self.place.len() {
            fail_if_stopped(self.stop)?;

            let Some(entry) = self.check_entry(position, position > valid_end)? else {
                has_skipped_data |= self.window.get(self.store, self.place, position, 1)? != [0];
                position += 1;
                continue;
            };

            if has_skipped_data {
                report.damage(format_args!(
                    "{name} is damaged from byte {valid_end} to byte {position}, so the writes or deletions there are left out"
                ));
            } else if position > valid_end {
                report.remark(format_args!(
                    "{name} has a hole of {} zero bytes, and the entries after it are read",
                    position - valid_end
                ));
            }

            self.content.rewind();
            if !self.parse(entry.kind, |scratch, operation| replay.apply(scratch, operation))? {
                return Err(self.store.changed_error(self.place));
            }

            valid_end = entry.end;
            position = entry.end;
            has_skipped_data = false;
        }

        // A torn first write still begins with the kind of its entry.
        let first_byte = self.window.get(self.store, self.place, 0, 1)?.first().copied();
        if valid_end == 0
            && has_skipped_data
            && first_byte.and_then(WalEntryKind::from_number).is_none()
        {
            report.damage(format_args!(
                "{name} is not a valid WAL segment, so its writes are left out"
            ));
        } else if position > valid_end {
            report.remark(format_args!(
                "{name} ends with {} bytes of an unfinished write, which InfluxDB drops too",
                position - valid_end
            ));
        }
        Ok(())
    }

    /// Returns the entry at `position` if it is valid. `is_guess` means that no entry is known to
    /// begin there.
    fn check_entry(&mut self, position: u64, is_guess: bool) -> Result<Option<ValidEntry>, Error> {
        let mut header =
            ByteInput(self.window.get(self.store, self.place, position, HEADER_BYTES)?);
        let Some(kind) = header.u8().ok().and_then(WalEntryKind::from_number) else {
            return Ok(None);
        };
        let Ok(length) = header.u32() else { return Ok(None) };

        let start = position + HEADER_BYTES as u64;
        let end = start + u64::from(length);
        if end > self.place.len()
            || self.content.begin(&mut self.window, self.store, self.place, start..end)?.is_err()
        {
            return Ok(None);
        }

        // Almost any bytes parse as a deletion, so a guess must also have something that looks like
        // a key.
        let mut is_credible = !is_guess;
        let is_well_formed = self.parse(kind, |_, operation| {
            let (WalOperation::Write { key, .. } | WalOperation::Delete { key, .. }) = operation;
            is_credible = is_credible || series::is_key(key);
            Ok(())
        })?;

        Ok((is_well_formed && is_credible).then_some(ValidEntry { kind, end }))
    }

    /// Gives the operations of the present content to `visit`, and returns whether all of it is
    /// well-formed.
    fn parse(
        &mut self,
        kind: WalEntryKind,
        mut visit: impl FnMut(&mut ScratchFile, WalOperation<'_>) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let mut parser = WalEntryParser::new(kind);

        loop {
            let is_complete = self.content.is_complete();
            let available = self.content.available();
            let mut rest = ByteInput(available);

            while !rest.is_empty() {
                let mut attempt = rest;
                match parser.step(&mut attempt, is_complete) {
                    Ok(Some(operation)) => visit(&mut self.store.scratch, operation)?,
                    Ok(None) => {}
                    Err(reason) if reason == TOO_SHORT && !is_complete => break,
                    Err(_) => return Ok(false),
                }
                rest = attempt;
            }

            if is_complete {
                return Ok(parser.is_at_boundary());
            }

            fail_if_stopped(self.stop)?;
            self.content.consume(available.len() - rest.0.len());
            if self.content.extend(&mut self.window, self.store, self.place)?.is_err() {
                return Ok(false);
            }
        }
    }
}
