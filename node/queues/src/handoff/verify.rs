//! Verifies all records and checksums of the hint queues, with their accounts, quarantine and
//! repair marks.
//!
//! Invariant: nothing changes, and no delivery is delayed. Data that a running node writes or
//! removes meanwhile is not reported as a problem. A reader needs only one intact copy of
//! everything, but verification checks every byte that has a meaning. Sessions call it, and so does
//! the command line through [`super::Stopped`].

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use quorate_protocol::{boxed, id::NodeId, message::QueueVerified};

use super::accounts::HintAccounts;
use super::ledger::{self, SLOT_FILES, is_slot};
use super::open::target_of;
use super::quarantine::{self, REPLACEMENT_EXTENSION, hint_of};
use super::queue::{HintQueue, HintSegment};
use super::{Handoff, HandoffError, stopped};
use crate::disk::{Disk, DiskFile, Open};
use crate::marks::{self, Mark};
use crate::segment::header::{self, Header, Kind, Parsed};
use crate::segment::{Found, Reader, Record, name, record, tail, trailer};

/// The most problems that are described, and the longest description in bytes.
const MAX_PROBLEMS: usize = 100;
const MAX_DETAIL: usize = 400;
/// How often the accounts are read again if they change while they are read.
const MAX_READ_ATTEMPTS: u32 = 3;

/// Up to where a queue's last segment is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastSegmentLimit {
    /// Up to the last sync, because the rest is being written.
    Synced,
    /// The whole file, because the node is stopped.
    File,
}

impl Handoff {
    /// Reads and checks all stored queues and repair marks. There is one report for each queue, and
    /// one for target 0, which covers the marks and all other files.
    ///
    /// # Errors
    /// Only if no report can be made. An unreadable file is a problem in its report.
    #[boxed]
    pub async fn verify(&self) -> Result<Vec<QueueVerified>, HandoffError> {
        let disk = Arc::clone(&self.disk);
        let directory = self.directory.clone();
        let rest = move || -> io::Result<(QueueVerified, Vec<NodeId>)> {
            let entries = disk.read_directory(&directory)?;
            let targets = entries.iter().filter(|entry| entry.directory);
            let targets = targets.filter_map(|entry| target_of(&entry.name)).collect();
            Ok((marks(&*disk, &directory), targets))
        };
        let (rest, mut targets) = self.executor.run(rest).await.map_err(io::Error::from)??;
        targets.sort_unstable();
        let mut reports = vec![rest];
        for target in targets {
            let disk = Arc::clone(&self.disk);
            let live = self.shared.queue(target);
            let directory = self.directory.join(target.to_string());
            let work = move || match live {
                Some(live) => queue(&*disk, &live, LastSegmentLimit::Synced),
                None => out_of_service(&*disk, target, &directory),
            };
            reports.push(self.executor.run(work).await.map_err(io::Error::from)?);
        }
        Ok(reports)
    }
}

/// The report on a queue that was found broken at the start.
fn out_of_service(disk: &dyn Disk, target: NodeId, directory: &Path) -> QueueVerified {
    let mut report = match stopped::queue(disk, target, directory.to_owned()) {
        Ok(found) => queue(disk, &found, LastSegmentLimit::File),
        Err(error) => unread(target, &error),
    };
    problem(
        &mut report,
        "the hint queue could not be opened at startup; restart the node".to_owned(),
    );
    report
}

/// The report on a queue that cannot be read at all.
pub(super) fn unread(target: NodeId, error: &io::Error) -> QueueVerified {
    let mut report = QueueVerified { target, ..QueueVerified::default() };
    problem(&mut report, format!("it cannot be read: {error}"));
    report
}

/// Reads and checks a queue.
pub(super) fn queue(disk: &dyn Disk, queue: &HintQueue, limit: LastSegmentLimit) -> QueueVerified {
    let mut report = QueueVerified { target: queue.target, ..QueueVerified::default() };
    let read = files(disk, queue, &mut report)
        .and_then(|()| segments(disk, queue, limit, &mut report))
        .and_then(|()| quarantined(disk, queue, &mut report))
        .and_then(|()| check_ledger(disk, queue, &mut report));
    if let Err(error) = read {
        problem(&mut report, format!("it cannot be read: {error}"));
    }
    report
}

/// Checks the file of repair marks, and counts the unknown files in the directory of the queues.
pub(super) fn marks(disk: &dyn Disk, directory: &Path) -> QueueVerified {
    let mut report = QueueVerified { balanced: true, ..QueueVerified::default() };
    let read = (|| -> io::Result<()> {
        let leftover = format!("{}.{REPLACEMENT_EXTENSION}", marks::FILE);
        let entries = match disk.read_directory(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };

        for entry in entries {
            let ours = if entry.directory {
                target_of(&entry.name).is_some()
            } else {
                entry.name == marks::FILE || entry.name == leftover
            };
            report.unknown += u64::from(!ours);
        }

        let Some(file) = present(disk, &directory.join(marks::FILE))? else { return Ok(()) };
        let Some(header) = header_of(&*file, Kind::Marks, 0, marks::FILE, &mut report)? else {
            return Ok(());
        };
        let mut strange = 0u64;
        let findings =
            walk(&*file, &header, marks::FILE, VerifyExtent::all(&*file, &header)?, &mut report)
                .each(&mut |record| {
                    strange += u64::from(Mark::parse(record.meta.shard, &record.payload).is_none());
                })?;
        report.records = findings.records;
        if strange > 0 {
            problem(
                &mut report,
                format!("{}: {strange} repair marks were written by a newer release", marks::FILE),
            );
        }
        Ok(())
    })();

    if let Err(error) = read {
        problem(&mut report, format!("{} cannot be read: {error}", marks::FILE));
    }
    report
}

/// Counts the unknown files in a queue's directory, and checks the headers of all its segment
/// files.
fn files(disk: &dyn Disk, queue: &HintQueue, report: &mut QueueVerified) -> io::Result<()> {
    for entry in disk.read_directory(&queue.directory)? {
        if entry.name == quarantine::DIRECTORY && entry.directory {
            continue;
        }
        let Some(number) = name::parse(&entry.name).filter(|_| !entry.directory) else {
            report.unknown += u64::from(!is_slot(&entry.name) || entry.directory);
            continue;
        };
        let Some(file) = present(disk, &queue.path(number))? else { continue };
        match Header::read(&*file)? {
            Parsed::Header(header)
                if (header.kind, header.owner, header.number)
                    == (Kind::Hints, queue.target.0, number) => {}
            Parsed::Blank => {}
            Parsed::Newer(_) => report.unknown += 1,
            Parsed::Header(_) | Parsed::Damaged => {
                problem(report, format!("segment {number}: its header is damaged"));
            }
        }
    }
    Ok(())
}

/// Checks the records of a queue's segments, and that every pending hint is in one of them.
fn segments(
    disk: &dyn Disk,
    queue: &HintQueue,
    limit: LastSegmentLimit,
    report: &mut QueueVerified,
) -> io::Result<()> {
    // `at` is the number of the last segment that was checked. The next one is looked up each time,
    // because a running node adds and removes segments meanwhile.
    let mut at = 0;
    let mut expected = queue.state().accounts.floor();
    loop {
        let (segment, until, last) = {
            let state = queue.state();
            let index = state.segments.partition_point(|segment| segment.header.number <= at);
            let Some(segment) = state.segments.get(index) else { break };
            let last = index + 1 == state.segments.len();
            (segment.clone(), state.sequences_end(index), last)
        };

        at = segment.header.number;
        report_missing(queue, expected..segment.header.first_sequence, report);
        expected = until;
        let file = match queue.open(disk, &segment, Open::Read) {
            Err(error) if queue.is_gone(at, &error) => continue,
            other => other?,
        };
        let end = if last && limit == LastSegmentLimit::Synced {
            segment.end
        } else {
            Reader::limit_of(file.length()?, &segment.header)
        };

        let extent = VerifyExtent { end, until };
        let what = format!("segment {at}");
        let mut pending = 0;
        let findings =
            walk(&*file, &segment.header, &what, extent, report).each(&mut |record| {
                pending += u64::from(queue.state().accounts.is_pending(record.meta.sequence));
            })?;

        report.segments += 1;
        report.records += findings.records;
        report.pending += pending;
        report.torn |= findings.torn && last;
        report_missing(queue, findings.next..until, report);
        position(&*file, &segment, &what, report)?;
    }

    let next = queue.state().accounts.next();
    report_missing(queue, expected..next, report);
    Ok(())
}

/// Reports pending hints that no segment holds.
fn report_missing(queue: &HintQueue, sequences: Range<u64>, report: &mut QueueVerified) {
    for range in queue.state().accounts.pending_in(sequences) {
        let count = range.end - range.start;
        report.damaged += count;
        problem(report, format!("hints {}..{}: missing", range.start, range.end));
    }
}

/// Checks the trailer of a segment. The trailer may be missing, but must not be damaged.
fn position(
    file: &dyn DiskFile,
    segment: &HintSegment,
    what: &str,
    report: &mut QueueVerified,
) -> io::Result<()> {
    let Some(place) = segment.header.capacity.checked_sub(trailer::LENGTH) else { return Ok(()) };
    let mut bytes = [0; trailer::LENGTH as usize];
    if file.read_at(place, &mut bytes)? == bytes.len()
        && bytes.iter().any(|byte| *byte != 0)
        && trailer::parse(segment.header.seed(), bytes).is_none()
    {
        problem(report, format!("{what}: its saved read position is damaged"));
    }
    Ok(())
}

/// Checks the quarantine.
fn quarantined(disk: &dyn Disk, queue: &HintQueue, report: &mut QueueVerified) -> io::Result<()> {
    let directory = queue.directory.join(quarantine::DIRECTORY);
    let entries = match disk.read_directory(&directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };

    for entry in entries {
        // `bare` is the name without the prefix of an unreadable segment or the extension of a
        // replacement. Only files without either are read.
        let unread = entry.name.strip_prefix(quarantine::UNREADABLE_PREFIX);
        let bare = unread.unwrap_or(&entry.name);
        let bare = bare.strip_suffix(&format!(".{REPLACEMENT_EXTENSION}")).unwrap_or(bare);
        let Some(number) = name::parse(bare).filter(|_| !entry.directory) else {
            report.unknown += u64::from(tail::number_of_copy(bare).is_none());
            continue;
        };
        if unread.is_some() {
            let advice = format!(
                "'quorate hints drop {} --quarantined' removes it, with all other quarantined hints for that node",
                queue.target
            );
            problem(
                report,
                format!("segment {number} could not be read, and is in quarantine; {advice}"),
            );
        }

        if bare != entry.name {
            continue;
        }

        let Some(file) = present(disk, &directory.join(&entry.name))? else { continue };
        let what = format!("quarantine file {number}");
        let header = header_of(&*file, Kind::Quarantine, queue.target.0, &what, report)?;
        let Some(header) = header else { continue };
        let extent = VerifyExtent::all(&*file, &header)?;
        let mut newer = 0u64;
        let findings = walk(&*file, &header, &what, extent, report).each(&mut |record| {
            newer += u64::from(hint_of(record.meta, &record.payload).is_none());
        })?;
        report.aside += findings.records;
        if newer > 0 {
            problem(report, format!("{what}: {newer} hints were written by a newer release"));
        }
    }
    Ok(())
}

/// Checks the accounts: the valid slot, a damaged slot that should have been valid, and the
/// balance.
fn check_ledger(disk: &dyn Disk, queue: &HintQueue, report: &mut QueueVerified) -> io::Result<()> {
    for attempt in 1.. {
        let Some(current) = ledger::current(disk, &queue.directory, queue.target.0)? else {
            problem(
                report,
                "the delivery statistics cannot be read, so it is unknown which earlier hints \
                 were delivered"
                    .to_owned(),
            );
            break;
        };

        let mut found = QueueVerified::default();
        for what in SLOT_FILES {
            let Some(file) = present(disk, &queue.directory.join(what))? else { continue };
            let header = match Header::read(&*file)? {
                // The bytes after a torn record in an older slot do not matter.
                Parsed::Header(header) if header.number >= current.number => header,
                _ => continue,
            };
            let extent = VerifyExtent::all(&*file, &header)?;
            walk(&*file, &header, what, extent, &mut found).each(&mut |_| {})?;
        }

        // A running node may have switched to the other slot and back.
        let again = ledger::current(disk, &queue.directory, queue.target.0)?;
        if attempt < MAX_READ_ATTEMPTS && again.is_some_and(|again| again.number != current.number)
        {
            continue;
        }

        report.damaged += found.damaged;
        for text in found.problems {
            problem(report, text);
        }
        if current.contradictory {
            problem(report, "the delivery statistics record two outcomes for one hint".to_owned());
        }
        report.balanced = !current.contradictory;
        break;
    }

    let accounts = queue.state().accounts.clone();
    report.accepted = accounts.accepted();
    report.balanced &= balances(&accounts);
    Ok(())
}

fn balances(accounts: &HintAccounts) -> bool {
    let ended: u64 = accounts.tallies().map(|(_, _, count)| count).sum();
    accounts.accepted() == accounts.pending() + ended
}

/// Opens a file for reading. Returns `None` if it does not exist.
fn present(disk: &dyn Disk, path: &Path) -> io::Result<Option<Arc<dyn DiskFile>>> {
    match disk.open(path, Open::Read) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the header of a file that must be of this kind. Returns `None` if it is of another kind,
/// or was never used.
fn header_of(
    file: &dyn DiskFile,
    kind: Kind,
    owner: u64,
    what: &str,
    report: &mut QueueVerified,
) -> io::Result<Option<Header>> {
    match Header::read(file)? {
        Parsed::Header(header) if (header.kind, header.owner) == (kind, owner) => {
            return Ok(Some(header));
        }
        Parsed::Blank => {}
        Parsed::Newer(_) => report.unknown += 1,
        Parsed::Header(_) | Parsed::Damaged => {
            problem(report, format!("{what}: its header is damaged"));
        }
    }
    Ok(None)
}

/// The part of a file to read.
#[derive(Clone, Copy, Debug)]
struct VerifyExtent {
    /// The offset after the last record.
    end: u64,
    /// The sequence after the last one that counts.
    until: u64,
}

impl VerifyExtent {
    fn all(file: &dyn DiskFile, header: &Header) -> io::Result<Self> {
        Ok(Self { end: Reader::limit_of(file.length()?, header), until: u64::MAX })
    }
}

/// A file that is being read to its end.
struct FileVerifier<'a> {
    file: &'a dyn DiskFile,
    header: &'a Header,
    what: &'a str,
    extent: VerifyExtent,
    report: &'a mut QueueVerified,
}

/// The findings of reading a file.
#[derive(Debug, Default)]
struct FileFindings {
    records: u64,
    /// The sequence after the last record.
    next: u64,
    /// Whether the remains of an unfinished write follow the last record.
    torn: bool,
}

fn walk<'a>(
    file: &'a dyn DiskFile,
    header: &'a Header,
    what: &'a str,
    extent: VerifyExtent,
    report: &'a mut QueueVerified,
) -> FileVerifier<'a> {
    FileVerifier { file, header, what, extent, report }
}

impl FileVerifier<'_> {
    /// Reports all damage in the file, and calls `each` with every intact record.
    fn each(self, each: &mut dyn FnMut(&Record)) -> io::Result<FileFindings> {
        let Self { file, header, what, extent, report } = self;
        let mut copies = [0; header::LENGTH as usize];
        file.read_at(0, &mut copies)?;
        if copies != header.encode() {
            problem(report, format!("{what}: a copy of its header is damaged"));
        }

        let mut findings = FileFindings { next: header.first_sequence, ..FileFindings::default() };
        let mut reader = Reader::within(file, header, header::LENGTH, extent.end, findings.next);
        loop {
            match reader.next_found()? {
                Found::Record(record) if record.meta.sequence < extent.until => {
                    findings.records += 1;
                    findings.next = record.meta.sequence + 1;
                    if !ends_well(file, header, &record, reader.position())? {
                        let sequence = record.meta.sequence;
                        problem(report, format!("{what}: the end of record {sequence} is damaged"));
                    }
                    each(&record);
                }
                Found::Damaged(damage) if damage.first_sequence < extent.until => {
                    findings.next = findings.next.max(damage.first_sequence + damage.records);
                    report.damaged += damage.records;
                    let from = damage.range.start;
                    let to = damage.range.end;
                    let records = damage.records;
                    problem(report, format!("{what}: bytes {from}..{to}: {records} records lost"));
                }
                // These are the remains of a failed or unfinished append after the last valid
                // record.
                Found::Record(_) | Found::Damaged(_) => {
                    return Ok(FileFindings { torn: true, ..findings });
                }
                Found::End { torn, blank, .. } => {
                    findings.torn = torn || !blank;
                    return Ok(findings);
                }
            }
        }
    }
}

/// Whether padding and end mark of an intact record are as they were written.
fn ends_well(file: &dyn DiskFile, header: &Header, record: &Record, end: u64) -> io::Result<bool> {
    let mut expected = Vec::new();
    record::encode_tail(header.seed(), record.payload.len(), &mut expected);
    let mut found = vec![0; expected.len()];
    file.read_at(end - expected.len() as u64, &mut found)?;
    Ok(found == expected)
}

/// Counts a problem, and keeps its description within the limits.
fn problem(report: &mut QueueVerified, mut text: String) {
    report.found += 1;
    if report.problems.len() < MAX_PROBLEMS {
        text.truncate(text.floor_char_boundary(MAX_DETAIL));
        report.problems.push(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_counts_all_problems_and_describes_100_in_400_bytes_each() {
        let mut report = QueueVerified::default();
        // The 400th byte is the first of a character.
        for _ in 0..101 {
            problem(&mut report, "€".repeat(200));
        }
        assert_eq!((report.found, report.problems), (101, vec!["€".repeat(133); 100]));
    }
}
