//! Encodes and decodes the records of a spool, which is a writer's queue on disk. A record has the
//! points of one write, as line protocol.
//!
//! Invariants: decoding an entry gives back the same points, version and policy. Each record
//! carries the totals of all earlier records, so the last record alone gives the highest version
//! and the number of points. `docs/spec/spools.md` describes the format. This module does no I/O.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    batch::{Batch, FieldColumn},
    id::Version,
    line::{self, LineError},
    point::text::write_line,
};
use quorate_segment::RecordMeta;

use super::reasons;
use crate::write::route::RowSelection;

/// The size of the fixed fields before the name of the policy, in bytes.
const HEAD_BYTES: usize = 30;

/// Points that were pushed together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpoolEntry {
    /// The version of all points in the entry.
    pub(super) version: Version,
    /// `None` means the database's default policy.
    pub(super) policy: Option<String>,
    pub(super) points: u32,
    /// The encoded note that says why the cluster has refused the points. It is empty if they are
    /// to be sent.
    pub(super) refusal: Bytes,
    /// Canonical lines, each with its newline.
    pub(super) lines: Bytes,
}

/// The *place* of a record: its position in the order in which versions were assigned. Records may
/// be appended in a different order.
pub(super) fn place_of(meta: &RecordMeta) -> u64 {
    // Earlier releases did not store this position and left `stamp` at 0. For their records, use
    // the sequence number instead.
    if meta.stamp == 0 { meta.sequence } else { meta.stamp }
}

/// Running totals over all records of a spool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpoolTotals {
    pub(super) highest: Version,
    pub(super) points: u64,
}

impl SpoolTotals {
    pub(super) fn with(self, entry: &SpoolEntry) -> Self {
        Self {
            highest: self.highest.max(entry.version),
            points: self.points.saturating_add(u64::from(entry.points)),
        }
    }
}

impl SpoolEntry {
    /// Creates an entry from these rows of a batch. Each row must have a field.
    pub(crate) fn new(
        batch: &Batch,
        rows: &RowSelection,
        version: Version,
        policy: Option<&str>,
    ) -> Self {
        let mut lines = Vec::new();
        let points = write_rows(&mut lines, batch, rows);
        let policy = policy.map(str::to_owned);
        Self { version, policy, points, refusal: Bytes::new(), lines: lines.into() }
    }

    /// Marks the points as refused, with one reason for each line. No process sends such an entry.
    pub(crate) fn refused(self, reasons: &[String]) -> Self {
        Self { refusal: reasons::encode(reasons, self.lines.len()).into(), ..self }
    }

    /// The reason for each line, if the points are marked as refused.
    pub(super) fn reasons(&self) -> Option<Vec<Arc<str>>> {
        let (reasons, _) = reasons::decode(&self.refusal)?;
        (!reasons.is_empty()).then_some(reasons)
    }

    /// Parses the lines into a batch. Only a defect can cause parse errors here.
    pub(super) fn batch(&self) -> (Batch, Vec<LineError>) {
        let mut batch = Batch::new();
        let read = line::parse_into(&mut batch, &self.lines, line::Options::default());
        (batch, read.errors)
    }

    /// The length of the encoded entry, in bytes.
    pub(super) fn encoded_len(&self) -> usize {
        let policy = self.policy.as_ref().map_or(0, String::len);
        HEAD_BYTES + policy + self.refusal.len() + self.lines.len()
    }

    /// Encodes the payload of the record. `before` holds the totals of all earlier records.
    pub(super) fn encode(&self, before: SpoolTotals) -> Vec<u8> {
        let policy = self.policy.as_deref().unwrap_or_default().as_bytes();
        let mut out = Vec::with_capacity(self.encoded_len());
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.extend_from_slice(&before.highest.0.to_le_bytes());
        out.extend_from_slice(&before.points.to_le_bytes());
        out.extend_from_slice(&self.points.to_le_bytes());
        // The length is truncated only for a name that is far too long to match any policy.
        let length = u16::try_from(policy.len()).unwrap_or(u16::MAX);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(policy.get(..usize::from(length)).unwrap_or_default());
        out.extend_from_slice(&self.refusal);
        out.extend_from_slice(&self.lines);
        out
    }

    /// Decodes a payload, or returns `None` if it is malformed.
    pub(super) fn decode(payload: &Bytes) -> Option<(Self, SpoolTotals)> {
        let mut rest: &[u8] = payload;
        let version = Version(u64::from_le_bytes(take(&mut rest)?));
        let highest = Version(u64::from_le_bytes(take(&mut rest)?));
        let before = SpoolTotals { highest, points: u64::from_le_bytes(take(&mut rest)?) };
        let points = u32::from_le_bytes(take(&mut rest)?);
        let length = usize::from(u16::from_le_bytes(take(&mut rest)?));
        let (policy, text) = rest.split_at_checked(length)?;
        let policy = (!policy.is_empty()).then(|| str::from_utf8(policy).map(str::to_owned));
        let policy = policy.transpose().ok()?;

        let (reasons, note_bytes) = reasons::decode(text)?;
        if note_bytes > 0 && reasons.len() != points as usize {
            return None;
        }

        let mut lines = payload.slice_ref(text);
        let refusal = lines.split_to(note_bytes);
        Some((Self { version, policy, points, refusal, lines }, before))
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (head, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*head)
}

/// Appends these rows as canonical lines, and returns their number.
fn write_rows(out: &mut Vec<u8>, batch: &Batch, rows: &RowSelection) -> u32 {
    let mut written = 0;
    for (measurement, rows) in batch.measurements().iter().zip(rows) {
        let mut columns: Vec<&FieldColumn> = measurement.columns().iter().collect();
        columns.sort_by(|a, b| a.name().cmp(b.name()));
        let mut wanted = rows.iter().copied().peekable();
        for (row, series, time) in measurement.rows() {
            if wanted.peek().is_none() {
                break;
            }
            if wanted.next_if_eq(&row.index()).is_none() {
                continue;
            }
            let fields = columns.iter().copied();
            let fields = fields.filter_map(|column| Some((&column.name()[..], column.get(row)?)));
            write_line(out, measurement.series_key(series), fields, time);
            out.push(b'\n');
            written += 1;
        }
    }
    written
}

#[cfg(test)]
mod tests {
    use quorate_protocol::point::{Point, Value};

    use super::*;

    fn all(batch: &Batch) -> RowSelection {
        batch.measurements().iter().map(|of| (0..of.len() as u32).collect()).collect()
    }

    fn lines_of(batch: &Batch) -> Vec<u8> {
        let mut out = Vec::new();
        write_rows(&mut out, batch, &all(batch));
        out
    }

    #[test]
    fn points_come_back_as_they_were_whatever_is_in_them() {
        let values = [
            ("a=b", Value::from(-0.0)),
            ("c,d \"", Value::from(i64::MIN)),
            ("e", Value::from(u64::MAX)),
            ("f", Value::from("line\nbreak \"quoted\" \\ and # more")),
            ("é", Value::from(true)),
        ];

        let mut batch = Batch::new();
        for (n, (field, value)) in (0_i64..).zip(&values) {
            let point = Point::builder("m x").tag("t=", "v,w").field(field, value.clone());
            batch.push(&point.field("z", 1.5).at(n - 2).unwrap());
            // The same field with another type, which only the cluster can refuse.
            batch.push(&Point::builder("n").field("z", n).field("s", "").at(n).unwrap());
            batch.push(&Point::builder("n").field("z", 0.5).at(n).unwrap());
        }

        let entry = SpoolEntry::new(&batch, &all(&batch), Version(7), Some("weekly"));
        assert_eq!(entry.points, 15);
        let before = SpoolTotals { highest: Version(9), points: 3 };
        let payload = Bytes::from(entry.encode(before));
        assert_eq!(payload.len(), entry.encoded_len());
        assert_eq!(SpoolEntry::decode(&payload), Some((entry.clone(), before)));

        let (again, errors) = entry.batch();
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(again.rows(), 15);
        assert_eq!(lines_of(&again), entry.lines);
        assert_eq!(before.with(&entry), SpoolTotals { highest: Version(9), points: 18 });

        for length in 0..HEAD_BYTES + "weekly".len() {
            assert_eq!(SpoolEntry::decode(&payload.slice(..length)), None, "{length}");
        }
    }

    #[test]
    fn a_refused_entry_keeps_its_reasons_and_is_no_valid_text_for_an_earlier_release() {
        let mut batch = Batch::new();
        for n in 0..3 {
            batch.push(&Point::builder("refused").field("v", "a\n# b").at(n).unwrap());
        }
        let plain = SpoolEntry::new(&batch, &all(&batch), Version(7), None);
        let (decoded, _) =
            SpoolEntry::decode(&plain.encode(SpoolTotals::default()).into()).unwrap();
        assert_eq!(decoded.reasons(), None);

        let entry = plain.refused(&["one \"\nline", "", "one \"\nline"].map(str::to_owned));
        let payload = Bytes::from(entry.encode(SpoolTotals::default()));
        assert_eq!(payload.len(), entry.encoded_len());
        assert_eq!(entry.refusal, "refused\n# 0 1 0\n# one ' line\n# \n");

        let (decoded, _) = SpoolEntry::decode(&payload).unwrap();
        assert_eq!(decoded, entry);
        assert_eq!(
            decoded.reasons().unwrap(),
            ["one ' line", "", "one ' line"].map(Arc::<str>::from)
        );

        // An earlier release takes everything behind the policy for lines, and sends no record that
        // has an invalid one.
        let misread = SpoolEntry { lines: payload.slice(HEAD_BYTES..), ..entry };
        let (_, errors) = misread.batch();
        assert!(!errors.is_empty());
    }

    #[test]
    fn only_the_named_rows_are_kept() {
        let mut batch = Batch::new();
        for n in 0..6 {
            let name = if n % 2 == 0 { "a" } else { "b" };
            batch.push(&Point::builder(name).field("v", n).at(n).unwrap());
        }
        let entry = SpoolEntry::new(&batch, &vec![vec![1, 2], vec![0]], Version(1), None);
        assert_eq!(entry.lines, "a v=2i 2\na v=4i 4\nb v=1i 1\n");
        assert_eq!(entry.points, 3);
    }
}
