//! Durable repair marks, which are dirty ranges: each says which owner may lack points of which
//! shard, in which range of time.
//!
//! Invariants: [`Marks::add`] answers only when the mark is synced. Each (shard, owner, reason) has
//! one range that covers all its additions, so memory and file are bounded by the number of shards
//! and owners. A mark ends only if nothing was added to it since the check of its owner began
//! (`Marks::end`). The public paths of these types are in `handoff`.

use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
};
use serde::Serialize;
use tokio::sync::Notify;

use crate::{
    disk::{self, Disk, Open},
    executor::Executor,
    handoff_error::{HandoffError, refused},
    segment::{
        Found, Reader, Writer,
        commit::{Committer, Limits, Log, SubmitError},
        header::{self, Header, Kind, Parsed},
        proof,
        record::RecordMeta,
        renew::renew,
        tail::Tail,
        writer::FlushError,
    },
};

/// The usual file name, inside the directory of the hint queues.
pub const FILE: &str = "marks";

/// The bytes of a stored mark: its owner, reason, first time and last time.
const PAYLOAD_BYTES: usize = 32;
/// A rewrite numbers its records so that the last one has this sequence. A file that ends earlier
/// was therefore truncated. Earlier releases number their records from 1, so the truncation of
/// their files cannot be detected.
const LAST_REWRITTEN: u64 = 1 << 32;
/// Each widening of a mark appends a record. After this many, or as many as there are marks, the
/// file is rewritten.
const MAX_APPENDED: u64 = 4096;
const LIMITS: Limits = Limits { group_bytes: 1 << 20, queue_bytes: 1 << 20 };

/// Why an owner may lack data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MarkReason {
    /// The owner's hint reached the age limit, or its disk space was needed.
    HintExpired,
    /// The owner's hint was refused, because a queue or a disk was full.
    HintRefused,
    /// A client gave up the owner's copy, because the owner was slow.
    CopyDropped,
    /// Data that was stored for the owner was damaged.
    Damaged,
    /// An operator or a node has asked for a repair.
    Asked,
    /// A read found rows on other owners that this owner lacks. Only nodes of protocol 1.1 and 1.2
    /// make such marks.
    Read,
}

impl MarkReason {
    /// The stored form.
    #[must_use]
    pub const fn code(self) -> u64 {
        match self {
            Self::HintExpired => 1,
            Self::HintRefused => 2,
            Self::CopyDropped => 3,
            Self::Damaged => 4,
            Self::Asked => 5,
            Self::Read => 6,
        }
    }

    /// Reads the stored form; `None` for a reason of a later version.
    #[must_use]
    pub const fn from_code(code: u64) -> Option<Self> {
        Some(match code {
            1 => Self::HintExpired,
            2 => Self::HintRefused,
            3 => Self::CopyDropped,
            4 => Self::Damaged,
            5 => Self::Asked,
            6 => Self::Read,
            _ => return None,
        })
    }
}

impl fmt::Display for MarkReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HintExpired => "hint expired",
            Self::HintRefused => "hint refused",
            Self::CopyDropped => "copy given up",
            Self::Damaged => "damaged",
            Self::Asked => "asked for",
            Self::Read => "missed by a read",
        })
    }
}

/// A range of times in which one owner of a shard may lack points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Mark {
    /// The shard.
    pub shard: ShardId,
    /// The owner that may lack data.
    pub owner: NodeId,
    /// Why the owner may lack data.
    pub reason: MarkReason,
    /// The earliest point time, nanoseconds since the Unix epoch.
    pub from: i64,
    /// The latest point time, inclusive.
    pub to: i64,
}

pub(crate) type MarkKey = (ShardId, NodeId, MarkReason);

impl Mark {
    pub fn key(&self) -> MarkKey {
        (self.shard, self.owner, self.reason)
    }

    fn payload(&self) -> [u8; PAYLOAD_BYTES] {
        let words =
            [self.owner.0, self.reason.code(), self.from.cast_unsigned(), self.to.cast_unsigned()];
        let mut bytes = [0; PAYLOAD_BYTES];
        let (places, _) = bytes.as_chunks_mut::<8>();
        places.iter_mut().zip(words).for_each(|(place, word)| *place = word.to_le_bytes());
        bytes
    }

    /// Reads the stored form. Returns `None` for a mark of a later version.
    pub(crate) fn parse(shard: u64, payload: &Bytes) -> Option<Self> {
        let ([owner, reason, from, to], []) = payload.as_chunks::<8>() else {
            return None;
        };
        Some(Self {
            shard: ShardId(shard),
            owner: NodeId(u64::from_le_bytes(*owner)),
            reason: MarkReason::from_code(u64::from_le_bytes(*reason))?,
            from: i64::from_le_bytes(*from),
            to: i64::from_le_bytes(*to),
        })
    }
}

/// The present marks.
#[derive(Debug, Default)]
struct MarkTable {
    marks: BTreeMap<MarkKey, Mark>,
    /// The number of additions to each mark, including ranges that it covered already.
    added: BTreeMap<MarkKey, u64>,
    /// Whether the file may lack some marks, because its replacement has failed half-way.
    file_may_be_stale: bool,
}

impl MarkTable {
    fn add(&mut self, mark: Mark) {
        widen(&mut self.marks, mark);
        *self.added.entry(mark.key()).or_default() += 1;
    }

    /// Whether a durable mark includes the range of `mark` already.
    fn covers(&self, mark: &Mark) -> bool {
        let known = self.marks.get(&mark.key()).filter(|_| !self.file_may_be_stale);
        known.is_some_and(|known| known.from <= mark.from && mark.to <= known.to)
    }
}

type SharedMarkTable = Arc<Mutex<MarkTable>>;

/// A mark as it was at some moment.
#[derive(Clone, Copy, Debug)]
pub struct SeenMark {
    pub mark: Mark,
    /// The mark's count of additions at that moment.
    pub added: u64,
}

/// An operation on the file.
enum MarkRequest {
    Add(Mark),
    End(SeenMark),
}

/// The repair marks of a node.
#[derive(Debug)]
pub struct Marks {
    committer: Committer<MarksLog>,
    table: SharedMarkTable,
    /// Wakes the task that waits in `added`.
    mark_added: Notify,
    was_damaged: bool,
}

/// The state of the committer, which writes the file with group commit.
struct MarksLog {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    salt: u64,
    table: SharedMarkTable,
    /// `None` after a failed write. The next group then rewrites the file.
    writer: Option<Writer>,
    /// The number in the file's header, which grows with each rewrite.
    number: u64,
    next_record: u64,
}

impl Marks {
    /// Opens or creates the file at `path`. Blocks on the disk.
    ///
    /// # Errors
    /// Any I/O error; damaged marks are skipped.
    pub fn open(
        path: PathBuf,
        salt: u64,
        disk: Arc<dyn Disk>,
        executor: Executor,
    ) -> Result<Self, HandoffError> {
        if let Some(directory) = path.parent() {
            disk.create_directory(directory)?;
        }
        let (number, marks, was_damaged) = read(&*disk, &path)?;
        let table: SharedMarkTable =
            Arc::new(Mutex::new(MarkTable { marks, ..MarkTable::default() }));
        let mut log = MarksLog {
            disk,
            path,
            salt,
            table: Arc::clone(&table),
            writer: None,
            number,
            next_record: 1,
        };
        match log.rewrite(&[]) {
            Ok(()) => {}
            // On a full disk the old file serves until the next mark.
            Err(FlushError::Full) => log.renew()?,
            Err(FlushError::Failed(error)) => return Err(error.into()),
        }
        let committer = Committer::start(log, executor, "marks", LIMITS)?;
        Ok(Self { committer, table, mark_added: Notify::new(), was_damaged })
    }

    /// Whether the file was damaged when it was opened, so that marks may be missing.
    pub const fn was_damaged(&self) -> bool {
        self.was_damaged
    }

    /// Adds a mark; answers when it is durable. A range that is marked already costs nothing.
    ///
    /// # Errors
    /// Disk full, I/O, or closed.
    #[boxed]
    pub async fn add(&self, mark: Mark) -> Result<(), HandoffError> {
        {
            let mut table = self.table.locked();
            if table.covers(&mark) {
                table.add(mark);
                self.mark_added.notify_one();
                return Ok(());
            }
        }
        self.submit(MarkRequest::Add(mark)).await?;
        self.mark_added.notify_one();
        Ok(())
    }

    /// A snapshot of all marks, for [`Self::end`].
    pub fn seen(&self) -> Vec<SeenMark> {
        let table = self.table.locked();
        let added = |mark: &Mark| table.added.get(&mark.key()).copied().unwrap_or_default();
        let marks = table.marks.values();
        marks.map(|mark| SeenMark { mark: *mark, added: added(mark) }).collect()
    }

    /// Waits until something was added since the last call.
    pub async fn added(&self) {
        self.mark_added.notified().await;
    }

    /// Ends a mark, durably, unless something was added to it since it was seen.
    #[boxed]
    pub async fn end(&self, seen: SeenMark) -> Result<(), HandoffError> {
        self.submit(MarkRequest::End(seen)).await
    }

    async fn submit(&self, item: MarkRequest) -> Result<(), HandoffError> {
        match self.committer.submit(item, PAYLOAD_BYTES).await {
            Ok(output) => output,
            Err(SubmitError::Closed) => Err(HandoffError::Closed),
            Err(SubmitError::Died) => Err(io::Error::other(SubmitError::Died).into()),
        }
    }

    /// All marks, by shard, owner and reason.
    #[must_use]
    pub fn list(&self) -> Vec<Mark> {
        let table = self.table.locked();
        table.marks.values().copied().collect()
    }

    /// One mark, if it exists.
    pub fn get(&self, key: MarkKey) -> Option<Mark> {
        self.table.locked().marks.get(&key).copied()
    }

    /// Commits what was submitted and stops.
    #[boxed]
    pub async fn close(&self) {
        self.committer.close().await;
    }
}

/// Adds a mark, or widens the one with the same key to cover it. Returns the resulting mark.
fn widen(marks: &mut BTreeMap<MarkKey, Mark>, mark: Mark) -> Mark {
    let known = marks.entry(mark.key()).or_insert(mark);
    known.from = known.from.min(mark.from);
    known.to = known.to.max(mark.to);
    *known
}

/// The number of the file, its intact marks, and whether it is damaged.
fn read(disk: &dyn Disk, path: &Path) -> io::Result<(u64, BTreeMap<MarkKey, Mark>, bool)> {
    let mut marks = BTreeMap::new();
    let mut is_damaged = false;
    let file = match disk.open(path, Open::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((0, marks, false)),
        other => other?,
    };

    let header = match Header::read(&*file)? {
        Parsed::Header(header) if header.kind == Kind::Marks => header,
        // The file gets its name only when its header is synced, so any other header is damage.
        Parsed::Blank | Parsed::Damaged | Parsed::Header(_) => return Ok((0, marks, true)),
        Parsed::Newer(format) => {
            let path = path.display();
            let text = format!(
                "{path} has format {format}, which only a newer release can read; \
                run that release"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
    };

    // The records of the rewrite were synced before the file got its name.
    let unfinished = Tail::read(&*file, &header, LAST_REWRITTEN + 1)?.unfinished;
    let mut reader = Reader::new(&*file, &header)?;
    let mut next = header.first_sequence;
    loop {
        match reader.next_found()? {
            Found::Record(record) => {
                next = record.meta.sequence + 1;
                if let Some(mark) = Mark::parse(record.meta.shard, &record.payload) {
                    widen(&mut marks, mark);
                }
            }
            Found::Damaged(damage) if unfinished.contains(&damage.range.start) => {}
            Found::Damaged(damage) => {
                tracing::warn!(
                    records = damage.records,
                    help = "check the disk",
                    "skipped damaged repair marks"
                );
                is_damaged = true;
            }
            Found::End { .. } => {
                let is_cut = header.first_sequence > 1 && next <= LAST_REWRITTEN;
                if is_cut {
                    tracing::warn!(
                        help = "check the disk",
                        "the file of repair marks is truncated, so some marks are lost"
                    );
                }
                return Ok((header.number, marks, is_damaged || is_cut));
            }
        }
    }
}

impl MarksLog {
    /// Makes the file durable as it is, if there is one.
    fn renew(&self) -> io::Result<()> {
        match self.disk.open(&self.path, Open::Existing) {
            Ok(file) => renew(&*file, file.length()?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Writes a new file with all marks, and those of a group, in the place of the old one.
    fn rewrite(&mut self, group: &[Mark]) -> Result<(), FlushError> {
        let mut marks = self.table.locked().marks.clone();
        for mark in group {
            widen(&mut marks, *mark);
        }
        let written = self.write_new(&marks);
        let (writer, next_record) = written.map_err(|error| {
            if disk::is_full(&error) { FlushError::Full } else { FlushError::Failed(error) }
        })?;
        self.number += 1;
        self.writer = Some(writer);
        self.next_record = next_record;
        self.set_unsure(false);
        Ok(())
    }

    fn set_unsure(&self, unsure: bool) {
        self.table.locked().file_may_be_stale = unsure;
    }

    /// Writes the marks to a temporary file, and renames it over the old one. Returns its writer
    /// and the sequence of its next record.
    fn write_new(&mut self, marks: &BTreeMap<MarkKey, Mark>) -> io::Result<(Writer, u64)> {
        let new = self.path.with_extension("new");
        match self.disk.remove(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut next_record = LAST_REWRITTEN + 1 - marks.len() as u64;
        let header = Header {
            kind: Kind::Marks,
            owner: 0,
            number: self.number + 1,
            first_sequence: next_record,
            capacity: 0,
            salt: proof::salt(self.salt),
        };
        let mut writer = Writer::create(&*self.disk, &new, header)?;

        for mark in marks.values() {
            push(&mut writer, &mut next_record, mark);
        }
        match writer.flush() {
            Ok(()) => {}
            Err(FlushError::Full) => return Err(io::ErrorKind::StorageFull.into()),
            Err(FlushError::Failed(error)) => return Err(error),
        }
        // If this fails, it is unknown which of the two files has the name, so the next group
        // writes another one.
        self.writer = None;
        self.set_unsure(true);
        disk::rename(&*self.disk, &new, &self.path)?;
        debug_assert!(writer.position() >= header::LENGTH);
        Ok((writer, next_record))
    }

    /// Removes a mark by rewriting the file, unless something was added to it since it was seen.
    fn end(&mut self, seen: SeenMark) -> Result<(), HandoffError> {
        let key = seen.mark.key();
        {
            let mut table = self.table.locked();
            if table.added.get(&key).copied().unwrap_or_default() != seen.added {
                return Ok(());
            }
            // From here on, an addition to this mark is written again.
            table.marks.remove(&key);
        }
        self.rewrite(&[]).map_err(|error| {
            self.table.locked().add(seen.mark);
            refused(error)
        })
    }

    /// Makes the marks of a group durable, by appending them or by rewriting the file.
    fn store(&mut self, group: &[Mark]) -> Result<(), FlushError> {
        // If appended records are truncated away, that looks like a crash before their sync, and
        // goes unnoticed. Anti-entropy still finds the missed writes that such marks stood for, but
        // it does not find damage. So a mark of damage goes into a rewrite, whose truncation shows.
        let has_damage = group.iter().any(|mark| mark.reason == MarkReason::Damaged);
        let appended = self.next_record.saturating_sub(LAST_REWRITTEN);
        let is_long = appended > MAX_APPENDED.max(self.table.locked().marks.len() as u64);
        let Some(writer) = self.writer.as_mut().filter(|_| !has_damage && !is_long) else {
            return self.rewrite(group);
        };

        let mut next_record = self.next_record;
        for mark in group {
            push(writer, &mut next_record, mark);
        }
        match writer.flush() {
            Ok(()) => {
                writer.prove();
                self.next_record = next_record;
                Ok(())
            }
            Err(FlushError::Full) => Err(FlushError::Full),
            Err(error) => {
                self.writer = None;
                Err(error)
            }
        }
    }
}

fn push(writer: &mut Writer, next_record: &mut u64, mark: &Mark) {
    let sequence = *next_record;
    *next_record += 1;
    let meta = RecordMeta { sequence, shard: mark.shard.0, ..RecordMeta::default() };
    writer.push(&meta, &mark.payload());
}

impl Log for MarksLog {
    type Item = MarkRequest;
    type Output = Result<(), HandoffError>;

    fn commit(&mut self, group: Vec<MarkRequest>) -> Vec<Self::Output> {
        let is_new = |item: &MarkRequest| match item {
            MarkRequest::Add(mark) => Some(*mark),
            MarkRequest::End(_) => None,
        };
        let new: Vec<Mark> = group.iter().filter_map(is_new).collect();
        let stored = if new.is_empty() { Ok(()) } else { self.store(&new).map_err(refused) };
        if stored.is_ok() {
            let mut table = self.table.locked();
            for mark in new {
                table.add(mark);
            }
        }
        let done = |item: MarkRequest| match item {
            MarkRequest::Add(_) => stored.clone(),
            MarkRequest::End(seen) => self.end(seen),
        };
        group.into_iter().map(done).collect()
    }
}

#[cfg(test)]
mod tests;
