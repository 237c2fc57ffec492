//! Collects permanently refused points into a file that an operator can inspect.
//!
//! Invariants: no text in a reason changes how the following lines parse, so the corrected file can be written again.
//! The file is at most one block larger than the records that it frees; otherwise a spool on a full disk could never be
//! emptied.

use std::{collections::BTreeMap, time::Duration};

use quorate_protocol::cold::ColdSort;
use quorate_segment::record;
use tokio::time::Instant;

use super::send::Delivery;
use crate::spool::entry::Entry;

/// How long refused lines wait for more lines to share their file.
const LINGER: Duration = Duration::from_secs(1);
/// Above this size, the lines are saved at once.
const MAX_BYTES: usize = 1 << 20;
/// Delay before a failed save is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Bytes of the disk that even a small file takes.
const BLOCK: usize = 4 << 10;

/// The refused points of a record.
#[derive(Default)]
pub(super) struct Refused {
    /// Each reason, with the lines that were refused for it.
    lines: Vec<(String, Vec<u8>)>,
    pub(super) points: u32,
    /// The size of the record on disk.
    record: usize,
}

impl Refused {
    pub(super) fn add(&mut self, entry: &Entry, reason: &str, lines: &[u8], points: u32) {
        let policy = entry.policy.as_ref().map(|policy| format!("in policy {policy}: "));
        let reason = policy.unwrap_or_default() + reason;
        // An unbalanced quote could turn the following lines into part of a string.
        let reason = reason.replace('"', "'").replace(['\n', '\r', '\\'], " ");
        self.lines.push((reason, lines.to_vec()));
        self.points += points;
        self.record = record::total(entry.encoded_len() as u64) as usize;
    }

    /// Bytes of the lines and their reasons.
    fn bytes(&self) -> usize {
        self.lines.iter().map(|(reason, lines)| reason.len() + lines.len()).sum()
    }
}

/// Truncates a text to at most `limit` bytes, at a character boundary.
fn cut(text: &str, limit: usize) -> &str {
    let end = (0..=limit.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    text.get(..end.unwrap_or(0)).unwrap_or_default()
}

/// Records with refused points that are in no file yet.
#[derive(Default)]
pub(super) struct Refusals {
    records: Vec<Delivery>,
    bytes: usize,
    due: Option<Instant>,
}

impl Refusals {
    pub(super) fn add(&mut self, sent: Delivery) {
        self.bytes += sent.refused.bytes();
        self.records.push(sent);
        let now = Instant::now();
        let due = *self.due.get_or_insert(now + LINGER);
        if self.bytes > MAX_BYTES && due <= now + LINGER {
            self.due = Some(now);
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the collected lines are to be saved, or `None` if there are none.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// The content of the file. Each reason appears once, above its lines. If there are many different reasons, they
    /// are truncated.
    pub(super) fn lines(&self) -> Vec<u8> {
        let mut by_reason: BTreeMap<&str, Vec<&[u8]>> = BTreeMap::new();
        let mut room = BLOCK;
        // Answers come in any order, but the later of two equal points must stay the later one.
        let mut records = Vec::from_iter(&self.records);
        records.cold_sort_by_key(|sent| sent.sequence);
        for refused in records.into_iter().map(|sent| &sent.refused) {
            room += refused.record;
            for (reason, lines) in &refused.lines {
                room = room.saturating_sub(lines.len());
                by_reason.entry(reason).or_default().push(lines);
            }
        }
        let limit = (room / by_reason.len().max(1)).saturating_sub("# \n".len());
        let mut text = Vec::with_capacity(self.bytes);
        for (reason, lines) in by_reason {
            text.extend_from_slice(format!("# {}\n", cut(reason, limit)).as_bytes());
            lines.iter().for_each(|lines| text.extend_from_slice(lines));
        }
        text
    }

    /// Takes the records whose lines have been saved.
    pub(super) fn take(&mut self) -> Vec<Delivery> {
        std::mem::take(self).records
    }

    /// Schedules another attempt after a failed save.
    pub(super) fn wait(&mut self) {
        self.due = Some(Instant::now() + RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{batch::Batch, id::Version, line, point::Point};

    use super::*;

    /// Two points that are refused for these reasons.
    fn refused(reasons: &[&str]) -> Delivery {
        let mut batch = Batch::new();
        batch.push(&Point::builder("m").field("v", 1).at(1).unwrap());
        batch.push(&Point::builder("m").field("v", 2).at(2).unwrap());
        let entry = Entry::new(&batch, &vec![vec![0, 1]], Version(1), Some("a policy"));
        let mut refused = Refused::default();
        for reason in reasons {
            refused.add(&entry, reason, &entry.lines, entry.points);
        }
        let (points, bytes) = (entry.points, entry.lines.len());
        Delivery { sequence: 1, points, bytes, has_ended: true, refused }
    }

    fn points(text: &[u8]) -> usize {
        let mut again = Batch::new();
        let read = line::parse_into(&mut again, text, line::Options::default());
        assert_eq!(read.errors.len(), 0, "{}", String::from_utf8_lossy(text));
        read.points
    }

    #[test]
    fn reasons_hide_no_lines() {
        let mut refusals = Refusals::default();
        refusals.add(refused(&["field \"a=\" of \"b,=\\", "two\nlines=\"", "x=1,y=\"\\"]));
        assert_eq!(points(&refusals.lines()), 6);
    }

    #[test]
    fn lines_keep_the_order_of_their_records() {
        let mut refusals = Refusals::default();
        for sequence in [2, 3, 1] {
            let lines = vec![("why".to_owned(), format!("m v={sequence} 1\n").into_bytes())];
            let refused = Refused { lines, ..Refused::default() };
            refusals.add(Delivery { sequence, points: 1, bytes: 0, has_ended: true, refused });
        }
        assert_eq!(refusals.lines(), b"# why\nm v=1 1\nm v=2 1\nm v=3 1\n");
    }

    #[test]
    fn the_file_takes_no_more_room_than_its_records() {
        for different in [false, true] {
            let mut refusals = Refusals::default();
            for n in 0..1_000 {
                let reason = format!("{} {}", if different { n } else { 0 }, "é".repeat(99));
                refusals.add(refused(&[&reason]));
            }
            let text = refusals.lines();
            let freed: usize = refusals.records.iter().map(|sent| sent.refused.record).sum();
            assert!(text.len() <= freed + BLOCK, "{} bytes for {freed}", text.len());
            assert_eq!(points(&text), 2_000);
            let reasons = text.iter().filter(|sign| **sign == b'#').count();
            assert_eq!(reasons, if different { 1_000 } else { 1 });
        }
    }
}
