//! Collects the spooled points that the cluster has refused permanently, for a file that an
//! operator can inspect. The file is line protocol, with the reasons as comments.
//!
//! Invariants:
//!
//! - No text in a reason changes how the following lines parse. So the operator can correct the
//!   file and write it to the cluster.
//! - Lines of one series and time keep the order in which they were pushed.
//! - The file is at most one disk block larger than the spool's records that it replaces. Otherwise
//!   a spool on a full disk could never be emptied.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use quorate_protocol::batch::Batch;
use quorate_segment::record;
use tokio::time::Instant;

use super::send::RecordDelivery;
use crate::{
    error::RowId,
    spool::{entry::SpoolEntry, reasons::comment},
};

/// How long refused lines wait for more lines to share their file.
const FLUSH_DELAY: Duration = Duration::from_secs(1);
/// Above this size, the lines are saved at once.
const MAX_BYTES: usize = 1 << 20;
/// Delay before a failed save is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The disk space that even a small file takes, in bytes.
const DISK_BLOCK_BYTES: usize = 4 << 10;

/// The heading for refused lines that have the same series and time, but different reasons. They
/// must keep their order, so they cannot be listed under their separate reasons.
const MIXED_REASONS_HEADING: &str =
    "for the reasons above, in their order, because they share series and times";

/// A refused line.
struct RefusedSpoolLine {
    reason: Arc<str>,
    /// The hash of the line's series, and its time.
    point: (u64, i64),
    text: Vec<u8>,
}

/// The refused points of a record.
#[derive(Default)]
pub(super) struct RefusedSpoolPoints {
    /// A prefix for the reasons that names the record's policy. It is empty for the default policy.
    policy: String,
    /// The refused lines, in their order in the record.
    lines: Vec<RefusedSpoolLine>,
    pub(super) points: u32,
    /// The size of the record on disk.
    record_bytes: usize,
}

impl RefusedSpoolPoints {
    /// Collects the rows of a record's batch for which `reason_of` returns a reason. It is called
    /// once for each row, in order.
    pub(super) fn rows(
        entry: &SpoolEntry,
        batch: &Batch,
        mut reason_of: impl FnMut(RowId) -> Option<Arc<str>>,
    ) -> Self {
        let mut lines = Vec::new();
        // Every row of a record has a field, so the rows and the points correspond one to one.
        for ((measurement, row, series, time), point) in batch.rows_iter().zip(batch.points()) {
            if let Some(reason) = reason_of(RowId { measurement: measurement as u32, row }) {
                let mut text = point.to_line();
                text.push(b'\n');
                text.shrink_to_fit();
                lines.push(RefusedSpoolLine { reason, point: (series, time), text });
            }
        }
        Self::new(entry, lines.len() as u32, lines)
    }

    /// Refuses all lines of a record that cannot be parsed.
    pub(super) fn whole(entry: &SpoolEntry, reason: &str) -> Self {
        let line =
            RefusedSpoolLine { reason: reason.into(), point: (0, 0), text: entry.lines.to_vec() };
        Self::new(entry, entry.points, vec![line])
    }

    fn new(entry: &SpoolEntry, points: u32, lines: Vec<RefusedSpoolLine>) -> Self {
        let policy = entry.policy.as_ref().map(|policy| format!("in policy {policy}: "));
        let record = record::total(entry.encoded_len() as u64) as usize;
        Self { policy: policy.unwrap_or_default(), lines, points, record_bytes: record }
    }

    /// Estimates the size in bytes: all lines, plus the first reason, which most other lines share.
    fn bytes(&self) -> usize {
        let reason = self.lines.first().map_or(0, |line| line.reason.len());
        reason + self.lines.iter().map(|line| line.text.len()).sum::<usize>()
    }
}

/// Records whose refused points have not been saved in a file yet.
#[derive(Default)]
pub(super) struct UnsavedRefusals {
    records: Vec<RecordDelivery>,
    bytes: usize,
    save_at: Option<Instant>,
}

impl UnsavedRefusals {
    pub(super) fn add(&mut self, sent: RecordDelivery) {
        self.bytes += sent.refused.bytes();
        self.records.push(sent);
        let now = Instant::now();
        let due = *self.save_at.get_or_insert(now + FLUSH_DELAY);
        if self.bytes > MAX_BYTES && due <= now + FLUSH_DELAY {
            self.save_at = Some(now);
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
        self.save_at
    }

    /// The content of the file. Each reason appears once, above its lines. If there are many
    /// different reasons, they are truncated.
    pub(super) fn lines(&self) -> Vec<u8> {
        // Restore the order of the pushes, because records are appended and answered in any order.
        let mut records: Vec<&RecordDelivery> = self.records.iter().collect();
        records.sort_by_key(|sent| (sent.place, sent.sequence));
        let mut lines = Vec::<(&str, &RefusedSpoolLine)>::new();
        let mut room = DISK_BLOCK_BYTES;
        for refused in records.into_iter().map(|sent| &sent.refused) {
            room += refused.record_bytes;
            lines.extend(refused.lines.iter().map(|line| (refused.policy.as_str(), line)));
        }

        // `shared` maps each series and time to the reason of its lines, or to `None` if their
        // reasons differ.
        let mut shared = HashMap::<(&str, (u64, i64)), Option<&str>>::new();
        let mut sections = BTreeMap::<(&str, bool, &str), Vec<&[u8]>>::new();
        for &(policy, line) in &lines {
            let reason: &str = &line.reason;
            let known = shared.entry((policy, line.point)).or_insert(Some(reason));
            *known = known.filter(|known| *known == reason);
            sections.entry((policy, false, reason)).or_default();
        }

        for &(policy, line) in &lines {
            let reason = shared.get(&(policy, line.point)).copied().flatten();
            let section = (policy, reason.is_none(), reason.unwrap_or(MIXED_REASONS_HEADING));
            sections.entry(section).or_default().push(&line.text);
            room = room.saturating_sub(line.text.len());
        }

        let limit = (room / sections.len().max(1)).saturating_sub("# \n".len());
        let mut text = Vec::with_capacity(self.bytes);
        for ((policy, _, reason), lines) in sections {
            text.extend_from_slice(comment(&[policy, reason].concat(), limit).as_bytes());
            for line in &lines {
                text.extend_from_slice(line);
            }
        }
        text
    }

    /// Takes the records whose lines have been saved.
    pub(super) fn take(&mut self) -> Vec<RecordDelivery> {
        std::mem::take(self).records
    }

    /// Schedules another attempt after a failed save.
    pub(super) fn wait(&mut self) {
        self.save_at = Some(Instant::now() + RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::Version, line};

    use super::*;

    /// A record with these lines, which are refused for these reasons.
    fn refused(place: u64, policy: Option<&str>, lines: &str, reasons: &[&str]) -> RecordDelivery {
        let mut batch = Batch::new();
        let mut reasons = reasons.iter().copied().cycle();
        line::parse_into(&mut batch, lines.as_bytes(), line::Options::default());
        let rows = vec![(0..batch.rows() as u32).collect::<Vec<_>>()];
        let entry = SpoolEntry::new(&batch, &rows, Version(1), policy);
        let refused = RefusedSpoolPoints::rows(&entry, &batch, |_| reasons.next().map(Arc::from));
        let points = entry.points;
        let bytes = entry.lines.len();
        RecordDelivery { sequence: 1, place, points, bytes, has_ended: true, refused }
    }

    fn points(text: &[u8]) -> usize {
        let mut again = Batch::new();
        let read = line::parse_into(&mut again, text, line::Options::default());
        assert_eq!(read.errors.len(), 0, "{}", String::from_utf8_lossy(text));
        read.points
    }

    #[test]
    fn reasons_hide_no_lines() {
        let mut refusals = UnsavedRefusals::default();
        let reasons = ["field \"a=\" of \"b,=\\", "two\nlines=\"", "x=1,y=\"\\"];
        refusals.add(refused(1, Some("a policy"), "m v=1 1\nm v=2 2\nm v=3 3", &reasons));
        assert_eq!(points(&refusals.lines()), 3);
    }

    #[test]
    fn lines_of_one_series_and_time_keep_their_order_whatever_their_reasons() {
        let mut refusals = UnsavedRefusals::default();
        refusals.add(refused(2, None, "m v=3 1\nm v=5 2", &["a"]));
        refusals.add(refused(1, None, "m v=1 1\nm v=4 2\nm v=2 1", &["b", "a", "a"]));
        let text = format!(
            "# a\nm v=4 2\nm v=5 2\n# b\n# {MIXED_REASONS_HEADING}\nm v=1 1\nm v=2 1\nm v=3 1\n"
        );
        assert_eq!(String::from_utf8(refusals.lines()).unwrap(), text);
    }

    #[test]
    fn the_file_takes_no_more_room_than_its_records() {
        for different in [false, true] {
            let mut refusals = UnsavedRefusals::default();
            for n in 0..1_000 {
                let reason = format!("{} {}", if different { n } else { 0 }, "é".repeat(99));
                let lines = format!("m,n={n} v=1 1\nm,n={n} v=2 2");
                refusals.add(refused(1, Some("a policy"), &lines, &[&reason]));
            }
            let text = refusals.lines();
            let freed: usize = refusals.records.iter().map(|sent| sent.refused.record_bytes).sum();
            assert!(text.len() <= freed + DISK_BLOCK_BYTES, "{} bytes for {freed}", text.len());
            assert_eq!(points(&text), 2_000);
            let reasons = text.iter().filter(|sign| **sign == b'#').count();
            assert_eq!(reasons, if different { 1_000 } else { 1 });
        }
    }
}
