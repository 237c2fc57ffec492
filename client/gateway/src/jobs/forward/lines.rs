//! Renders the queued batches of a subscription as line protocol, for one request to a destination.
//!
//! Invariants: the lines are in the order of their times. Lines with the same time keep the order
//! of their batches, so a later write still replaces an earlier one.

use std::ops::Range;

use bytes::Bytes;
use quorate_client::subscribe::StoredBatch;
use quorate_protocol::point::{ValueRef, text::write_line};

/// How unsigned integers are written. InfluxDB 1.x and Kapacitor do not know them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsignedFormat {
    /// As they are, such as `1u`.
    Unsigned,
    /// As signed integers. Values that do not fit are left out.
    Signed,
    /// As they are, but in a body of their own. This is for UDP, where a receiver drops a whole
    /// datagram and does not say so.
    InSeparateBody,
}

/// The lines of some batches.
#[derive(Default)]
pub(super) struct RenderedBodies {
    /// The bodies to send, of which none is empty.
    pub(super) bodies: Vec<Bytes>,
    pub(super) batches: usize,
    /// The number of those batches in which some values were left out.
    pub(super) incomplete: u64,
    pub(super) has_unsigned: bool,
}

/// A line in the unsorted text.
struct RenderedLine {
    time: i64,
    text: Range<usize>,
    is_apart: bool,
}

impl RenderedBodies {
    /// Takes batches until their lines have `enough` bytes.
    pub(super) fn of(
        batches: impl Iterator<Item = StoredBatch>,
        enough: usize,
        unsigned_format: UnsignedFormat,
    ) -> Self {
        let mut all = Self::default();
        let mut text = Vec::new();
        let mut lines = Vec::new();
        for batch in batches {
            let is_whole = all.write(&batch, unsigned_format, &mut text, &mut lines);
            all.batches += 1;
            all.incomplete += u64::from(!is_whole);
            if text.len() >= enough {
                break;
            }
        }

        lines.sort_by_key(|line| (line.is_apart, line.time));
        for lines in lines.chunk_by(|one, other| one.is_apart == other.is_apart) {
            let mut body = Vec::with_capacity(lines.iter().map(|line| line.text.len()).sum());
            for line in lines {
                body.extend_from_slice(&text[line.text.clone()]);
            }
            all.bodies.push(body.into());
        }
        all
    }

    pub(super) fn bytes(&self) -> usize {
        self.bodies.iter().map(Bytes::len).sum()
    }

    /// Appends the lines of a batch, and returns whether they have all of its values.
    fn write(
        &mut self,
        batch: &StoredBatch,
        unsigned_format: UnsignedFormat,
        text: &mut Vec<u8>,
        lines: &mut Vec<RenderedLine>,
    ) -> bool {
        let Ok(series) = batch.series() else { return false };
        let mut is_whole = true;
        for (key, rows) in series {
            let mut columns: Vec<_> = rows.columns.iter().collect();
            let mut fields = Vec::new();
            columns.sort_by(|one, other| one.name.cmp(&other.name));

            for (row, time) in rows.times.iter().copied().enumerate() {
                let mut has_unsigned = false;
                for column in &columns {
                    let Some(mut value) = column.get(row) else { continue };
                    if let ValueRef::Unsigned(number) = value {
                        has_unsigned = true;
                        if unsigned_format == UnsignedFormat::Signed {
                            let Ok(number) = i64::try_from(number) else {
                                is_whole = false;
                                continue;
                            };
                            value = ValueRef::Integer(number);
                        }
                    }
                    fields.push((&column.name[..], value));
                }

                self.has_unsigned |= has_unsigned;
                if !fields.is_empty() {
                    let start = text.len();
                    write_line(text, &key, fields.drain(..), time);
                    text.push(b'\n');
                    let is_apart =
                        has_unsigned && unsigned_format == UnsignedFormat::InSeparateBody;
                    lines.push(RenderedLine { time, text: start..text.len(), is_apart });
                }
            }
        }
        is_whole
    }
}
