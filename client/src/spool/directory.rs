//! Opens, locks and manages the files of a spool, which is a writer's queue on disk. The directory
//! records which cluster and database it belongs to.
//!
//! Invariants: a spool of another cluster, another database or a newer format is never modified. A
//! directory has one writer at a time. Records found on opening are made as durable as records
//! appended later. A write that a crash left unfinished does not count as damage, and its intact
//! records move to a new segment. Unknown entries are never opened, removed or counted.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_protocol::id::Version;
use quorate_segment::{
    FlushError, Found, Header, Kind, Reader, Record, RecordMeta, Writer,
    disk::{self, Disk, DiskFile, Open, directory_of, is_full},
    executor::Executor,
    header::Parsed,
    lock::{Lock, LockError},
    name, record,
    tail::{self, Quarantine, Tail},
};

use super::{
    SpoolError,
    catalog::SpoolSegment,
    entry::{SpoolEntry, SpoolTotals, place_of},
    renewals::SpoolRenewals,
};

/// The format version of the directory.
const FORMAT: u32 = 1;
/// The start of the `identity` file, which names the spool's cluster and database.
const IDENTITY_HEADER: &str = "quorate spool ";
/// The name prefix of segments that are kept because they are damaged.
const DAMAGED_PREFIX: &str = "damaged-";
/// If a crash interrupted an append, the unfinished end of the file is saved for inspection. These
/// saved copies may take at most 1/`UNFINISHED_PARTS` of a spool's size limit.
const UNFINISHED_PARTS: u64 = 16;
/// The subdirectory in which refused points are saved.
const REFUSED_DIR: &str = "refused";
/// The ending of the files in `refused/`, after their number.
const REFUSED_ENDING: &str = ".lp";
/// The file in `refused/` in which the next one is prepared. An operator corrects files there, and
/// may well save a copy under the usual name of a draft, which ends in `.new`.
const REFUSED_DRAFT: &str = ".quorate-draft";
/// The file that records how the versions of records were replaced after a clock correction.
const RENEWED_FILE: &str = "renewed";
/// The maximum number of bytes read from the `renewed` file. That is enough for half a million
/// clock corrections.
const MAX_RENEWED: usize = 16 << 20;

/// The location of a spool, and the file system that it uses.
#[derive(Clone, Debug)]
pub(super) struct SpoolDirectory {
    pub(super) path: PathBuf,
    /// The database that the spool writes to.
    pub(super) database: String,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) executor: Executor,
    /// False in simulations, whose directories cannot be locked.
    pub(super) is_system_disk: bool,
}

/// The cluster and database that a spool belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpoolOwner {
    /// The cluster's name in the client's certificate.
    pub(crate) cluster: String,
    pub(crate) database: String,
}

/// The contents of a directory at the time of opening.
#[derive(Debug)]
pub(super) struct OpenedSpoolFiles {
    pub(super) lock: Option<Lock>,
    pub(super) segments: Vec<SpoolSegment>,
    pub(super) next_number: u64,
    pub(super) next_sequence: u64,
    /// The running totals over all records that the spool has ever had.
    pub(super) totals: SpoolTotals,
    pub(super) last: LastSpoolRecord,
    pub(super) renewals: SpoolRenewals,
    /// The sequence number of the first record that may still need sending, according to the file
    /// `sent`.
    pub(super) floor: u64,
    /// Bytes of the files that are kept only for inspection: damaged segments, appends that a crash
    /// interrupted, and refused points.
    pub(super) set_aside_bytes: u64,
    pub(super) next_refused: u64,
}

/// The place and version of the last record. A *place* is a record's position in the order of the
/// spool's writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastSpoolRecord {
    pub(super) place: u64,
    pub(super) version: Version,
    /// The highest position of any record in the order of the spool's writes.
    pub(super) highest_place: u64,
}

/// Whether a spool creates an entry of this name in its directory, apart from the lock.
fn is_spool_entry(entry: &str) -> bool {
    let is_segment = name::parse(entry.strip_prefix(DAMAGED_PREFIX).unwrap_or(entry)).is_some();
    let is_unfinished_write = tail::number_of_copy(entry).is_some();
    is_segment
        || is_unfinished_write
        || ["identity", "sent", REFUSED_DIR, RENEWED_FILE].contains(&entry)
}

impl SpoolDirectory {
    /// Locks the directory, checks that it belongs to the cluster and database in `owner`, and
    /// lists its contents. `max_bytes` is the size limit of the spool.
    pub(super) fn open(
        &self,
        owner: &SpoolOwner,
        max_bytes: u64,
    ) -> Result<OpenedSpoolFiles, SpoolError> {
        let failed = |source| SpoolError::Io { folder: self.path.clone(), source };
        self.disk.create_directory(&self.path).map_err(failed)?;
        let lock = self.is_system_disk.then(|| Lock::take(&self.path.join("LOCK")));
        let lock = lock.transpose().map_err(|error| match error {
            LockError::Held(process) => SpoolError::InUse { folder: self.path.clone(), process },
            LockError::Io(source) => failed(source),
        })?;
        // Sync all ancestors, because any of them may be new. An ancestor that cannot be opened
        // existed before, and needs no sync.
        for above in self.path.ancestors().skip(1) {
            let is_here = above.as_os_str().is_empty();
            let _ = self.disk.sync_directory(if is_here { Path::new(".") } else { above });
        }
        self.claim(owner)?;
        if self.is_system_disk {
            disk::make_entries_private(&self.path, is_spool_entry);
        }
        self.list(lock, max_bytes)
    }

    fn list(&self, lock: Option<Lock>, max_bytes: u64) -> Result<OpenedSpoolFiles, SpoolError> {
        let failed = |source| SpoolError::Io { folder: self.path.clone(), source };
        let mut opened = OpenedSpoolFiles {
            lock,
            segments: Vec::new(),
            next_number: 1,
            next_sequence: 1,
            totals: SpoolTotals::default(),
            last: LastSpoolRecord::default(),
            renewals: SpoolRenewals::default(),
            floor: 0,
            set_aside_bytes: 0,
            next_refused: 1,
        };

        for entry in self.disk.read_directory(&self.path).map_err(failed)? {
            let path = self.path.join(&entry.name);
            let kept = entry.name.strip_prefix(DAMAGED_PREFIX);
            let Some(number) = name::parse(kept.unwrap_or(&entry.name)) else { continue };
            opened.next_number = opened.next_number.max(number.saturating_add(1));
            if kept.is_none() && !entry.directory {
                self.add(number, &path, &mut opened)?;
            }
        }
        opened.segments.sort_by_key(|segment| segment.header.number);

        opened.floor = self.floor(&opened.segments);
        self.recover_last_segment(&mut opened, max_bytes / UNFINISHED_PARTS).map_err(failed)?;
        self.find_last(&mut opened).map_err(failed)?;
        opened.next_refused = self.open_refused().map_err(failed)?;
        opened.set_aside_bytes = self.measure_set_aside_bytes().map_err(failed)?;
        opened.renewals = self.renewals(opened.totals.points > 0).map_err(failed)?;
        Ok(opened)
    }

    /// Reads the file `renewed`, which says how the versions of records were replaced after clock
    /// corrections. If the spool has no records, this removes the file instead. The file identifies
    /// records by number, and an empty spool starts its numbering again, so the file would match
    /// the wrong records.
    fn renewals(&self, has_records: bool) -> io::Result<SpoolRenewals> {
        let path = self.path.join(RENEWED_FILE);
        let bytes = match self.disk.open(&path, Open::Read) {
            Ok(file) => read_bytes(&*file, MAX_RENEWED)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(SpoolRenewals::default());
            }
            Err(error) => return Err(error),
        };
        if !has_records {
            // No sync is needed here, because the directory is synced before the next record is
            // acknowledged.
            return self.disk.remove(&path).map(|()| SpoolRenewals::default());
        }
        Ok(SpoolRenewals::decode(&bytes).unwrap_or_else(|| {
            tracing::error!(file = %path.display(), "a file of a spool is damaged; the spooled points may overwrite newer values");
            SpoolRenewals::default()
        }))
    }

    /// Durably replaces the file `renewed`, which says how the versions of records were replaced
    /// after clock corrections.
    pub(super) fn save_renewals(&self, renewals: &SpoolRenewals) -> io::Result<()> {
        disk::replace(&*self.disk, &self.path.join(RENEWED_FILE), &renewals.encode())
    }

    /// The free bytes of the disk. Unknown free space counts as enough.
    pub(super) fn free(&self) -> u64 {
        self.disk.available(&self.path).unwrap_or(u64::MAX)
    }

    /// Measures the current size of damaged segments, unfinished writes and refused points. An
    /// operator may move, replace or protect these files at any time, so a file that cannot be
    /// opened counts as empty.
    pub(super) fn measure_set_aside_bytes(&self) -> io::Result<u64> {
        let mut files = Vec::new();
        for entry in self.disk.read_directory(&self.path)? {
            let is_damaged =
                entry.name.strip_prefix(DAMAGED_PREFIX).and_then(name::parse).is_some();
            let is_unfinished = tail::number_of_copy(&entry.name).is_some();
            if !entry.directory && (is_damaged || is_unfinished) {
                files.push(self.path.join(&entry.name));
            }
        }

        for entry in self.refused_entries()? {
            let is_ours = entry.name.strip_suffix(REFUSED_ENDING).and_then(name::parse).is_some();
            if !entry.directory && is_ours {
                files.push(self.path.join(REFUSED_DIR).join(&entry.name));
            }
        }

        let length = |path: &PathBuf| self.disk.open(path, Open::Read)?.length();
        Ok(files.iter().flat_map(length).sum())
    }

    /// Lists `refused/`, which may be missing, or may be a link to a directory elsewhere.
    fn refused_entries(&self) -> io::Result<Vec<disk::Entry>> {
        use io::ErrorKind::{NotADirectory, NotFound};

        match self.disk.read_directory(&self.path.join(REFUSED_DIR)) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(Vec::new()),
            entries => entries,
        }
    }

    /// Removes the draft that a crash may have left in `refused/`, and returns the number of the
    /// next file there.
    fn open_refused(&self) -> io::Result<u64> {
        let entries = self.refused_entries()?;
        if entries.iter().any(|entry| entry.name == REFUSED_DRAFT) {
            // A draft that stays is overwritten by the next one.
            let _ = self.disk.remove(&self.path.join(REFUSED_DIR).join(REFUSED_DRAFT));
        }

        // A file that an operator has given another ending keeps its number, so that the names stay
        // in order.
        let numbers = entries.iter().filter_map(|entry| name::parse(entry.name.split_once('.')?.0));
        let highest = numbers.filter(|number| *number < u64::MAX / 2).max();
        Ok(highest.unwrap_or(0) + 1)
    }

    /// Adds a segment if its header is valid. Removes a blank segment, and sets a damaged segment
    /// aside.
    fn add(
        &self,
        number: u64,
        path: &Path,
        opened: &mut OpenedSpoolFiles,
    ) -> Result<(), SpoolError> {
        let failed = |source| SpoolError::Io { folder: self.path.clone(), source };
        let file = self.disk.open(path, Open::Read).map_err(failed)?;
        match Header::read(&*file).map_err(failed)? {
            Parsed::Header(header)
                if (header.kind, header.owner, header.number) == (Kind::Journal, 0, number) =>
            {
                let end = file.length().map_err(failed)?;
                opened.segments.push(SpoolSegment { header, end, damaged: false });
            }
            Parsed::Newer(_) => return Err(SpoolError::Newer(self.path.clone())),
            // The previous process ended while it was creating this file.
            Parsed::Blank => self.disk.remove(path).map_err(failed)?,
            Parsed::Header(_) | Parsed::Damaged => self.keep_damaged(number).map_err(failed)?,
        }
        Ok(())
    }

    /// Finds the end of the last segment, makes its records durable, and cleans up a write that a
    /// crash left unfinished.
    fn recover_last_segment(
        &self,
        opened: &mut OpenedSpoolFiles,
        max_bytes: u64,
    ) -> io::Result<()> {
        let Some(last) = opened.segments.last_mut() else { return Ok(()) };
        let disk = &*self.disk;
        let directory = &self.path;
        let file = disk.open(&directory.join(name::of(last.header.number)), Open::Existing)?;
        let tail = Tail::read(&*file, &last.header, opened.floor)?;
        let intact = tail.settle(&*file, Quarantine { disk, directory, max_bytes })?;

        last.end = tail.end;
        opened.next_sequence = tail.next_sequence;
        if intact.is_empty() {
            return Ok(());
        }

        let header = Header {
            number: opened.next_number,
            first_sequence: tail.next_sequence,
            ..last.header
        };
        opened.next_number += 1;
        match self.write_segment(header, &intact) {
            Ok(end) => {
                opened.segments.push(SpoolSegment { header, end, damaged: false });
                opened.next_sequence += intact.len() as u64;
                Ok(())
            }
            // These points were never acknowledged, so they may be dropped. A spool on a full disk
            // must still open, so that it can be emptied.
            Err(error) if is_full(&error) => {
                let _ = disk.remove(&directory.join(name::of(header.number)));
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Durably writes a new segment with these records, under new sequence numbers. Returns the
    /// offset after the last record.
    fn write_segment(&self, header: Header, records: &[Record]) -> io::Result<u64> {
        let path = self.path.join(name::of(header.number));
        let mut writer = Writer::create(&*self.disk, &path, header)?;
        for (record, sequence) in records.iter().zip(header.first_sequence..) {
            writer.push(&RecordMeta { sequence, ..record.meta }, &record.payload);
        }
        writer.flush().map_err(|error| match error {
            FlushError::Full => io::ErrorKind::StorageFull.into(),
            FlushError::Failed(error) => error,
        })?;
        writer.prove();
        self.disk.sync_directory(&self.path).map(|()| writer.position())
    }

    /// Reads segments from the newest backwards until one has a record. That record gives the
    /// totals of the spool.
    fn find_last(&self, opened: &mut OpenedSpoolFiles) -> io::Result<()> {
        for SpoolSegment { header, .. } in opened.segments.iter().rev() {
            let file = self.disk.open(&self.path.join(name::of(header.number)), Open::Read)?;
            if let Some(last) = last_of(&*file, header)? {
                (opened.totals, opened.last) = last;
                break;
            }
        }
        Ok(())
    }

    /// Reads from the file `sent` the sequence number of the first record that may still need
    /// sending. Returns 0 if the file is missing or refers to none of these segments.
    fn floor(&self, segments: &[SpoolSegment]) -> u64 {
        let read = || {
            let mut bytes = [0; SENT_FILE_BYTES];
            let count =
                self.disk.open(&self.path.join("sent"), Open::Read)?.read_at(0, &mut bytes)?;
            Ok::<_, io::Error>((count == SENT_FILE_BYTES).then_some(bytes))
        };
        // The file `sent` is only an optimisation. Without it, records that the cluster already has
        // are sent again, which is harmless.
        let Ok(Some(bytes)) = read() else { return 0 };
        let noted = segments.iter().find_map(|segment| decode_sent_file(&segment.header, &bytes));
        noted.unwrap_or(0)
    }

    /// Writes the `sent` file, which records how far the spool has been sent.
    pub(super) fn note(&self, header: &Header, floor: u64) -> io::Result<()> {
        let file = self.disk.open(&self.path.join("sent"), Open::Create)?;
        file.write_at(0, &note(header, floor))
    }

    /// Renames a damaged segment, so that it is no longer read but can be inspected.
    pub(super) fn keep_damaged(&self, number: u64) -> io::Result<()> {
        let name = name::of(number);
        let kept = self.path.join(format!("{DAMAGED_PREFIX}{name}"));
        self.disk.rename(&self.path.join(name), &kept)?;
        tracing::error!(file = %kept.display(), "kept a damaged file of a spool for inspection; \
            delete it when you no longer need it");
        Ok(())
    }

    /// Saves refused points as a file of line protocol, and returns its path.
    pub(super) fn keep_refused(&self, number: u64, text: &[u8]) -> io::Result<PathBuf> {
        let refused = self.path.join(REFUSED_DIR);
        self.disk.create_directory(&refused)?;
        self.disk.sync_directory(&self.path)?;

        let draft = refused.join(REFUSED_DRAFT);
        let file = self.disk.open(&draft, Open::Create)?;
        let written = file.set_length(0).and_then(|()| file.write_at(0, text));
        // A partial draft would waste space on a disk that may be full.
        written.and_then(|()| file.sync_data()).inspect_err(|_| drop(self.disk.remove(&draft)))?;

        let path = refused.join(format!("{}{REFUSED_ENDING}", name::of(number)));
        disk::install(&*self.disk, &draft, &path)?;
        Ok(path)
    }

    /// Writes the cluster and database in `owner` to a new spool's `identity` file, or checks that
    /// an existing spool has the same ones.
    fn claim(&self, owner: &SpoolOwner) -> Result<(), SpoolError> {
        let failed = |source| SpoolError::Io { folder: self.path.clone(), source };
        let path = self.path.join("identity");
        let text = owner.text();
        let found = match self.disk.open(&path, Open::Read) {
            Ok(file) => read_all(&*file).map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let entries = self.disk.read_directory(&self.path).map_err(failed)?;
                let mut files = entries.iter().filter(|entry| !entry.directory);
                if files.any(|file| name::parse(&file.name).is_some()) {
                    return Err(SpoolError::NoIdentity(self.path.clone()));
                }
                disk::replace(&*self.disk, &path, text.as_bytes()).map_err(failed)?;
                // The spool may just have created its directory, so sync the parent too. A failure
                // is ignored: a parent that this process may not open usually means that somebody
                // else has created the directory.
                let _ = self.disk.sync_directory(directory_of(&self.path));
                return Ok(());
            }
            Err(error) => return Err(failed(error)),
        };
        if found == text {
            return Ok(());
        }

        let mut lines = found.lines();
        let format =
            lines.next().and_then(|line| line.strip_prefix(IDENTITY_HEADER)?.parse::<u32>().ok());
        if format.is_some_and(|format| format > FORMAT) {
            return Err(SpoolError::Newer(self.path.clone()));
        }

        let mut value = |name: &str| lines.next()?.strip_prefix(name).map(str::to_owned);
        let cluster = value("cluster ");
        let database = value("database ");
        let directory = self.path.clone();
        match (format, cluster, database) {
            (Some(_), Some(cluster), Some(database)) => Err(SpoolError::OtherOwner {
                folder: directory,
                found: SpoolOwner { cluster, database }.to_string(),
                expected: owner.escaped().to_string(),
            }),
            _ => Err(SpoolError::NoIdentity(directory)),
        }
    }
}

impl SpoolOwner {
    fn escaped(&self) -> Self {
        let escape = |name: &str| name.escape_debug().to_string();
        Self { cluster: escape(&self.cluster), database: escape(&self.database) }
    }

    fn text(&self) -> String {
        let Self { cluster, database } = self.escaped();
        format!("{IDENTITY_HEADER}{FORMAT}\ncluster {cluster}\ndatabase {database}\n")
    }
}

impl std::fmt::Display for SpoolOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "database {} of cluster {}", self.database, self.cluster)
    }
}

fn read_all(file: &dyn DiskFile) -> io::Result<String> {
    // A valid identity file is short, so the read can be bounded.
    Ok(String::from_utf8_lossy_owned(read_bytes(file, 64 << 10)?))
}

fn read_bytes(file: &dyn DiskFile, most: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.length()?).unwrap_or(0).min(most)];
    let count = file.read_at(0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Reads a segment's last readable record, and returns the running totals including it, with its
/// version and its position in the order of writes. Returns `None` if no record is readable.
fn last_of(
    file: &dyn DiskFile,
    header: &Header,
) -> io::Result<Option<(SpoolTotals, LastSpoolRecord)>> {
    let mut reader = Reader::new(file, header)?;
    let mut last = None;
    loop {
        match reader.next_found()? {
            Found::Record(record) => last = Some(record),
            Found::Damaged(_) => {}
            Found::End { .. } => break,
        }
    }
    Ok(last.and_then(|record| {
        let (entry, before) = SpoolEntry::decode(&record.payload)?;
        let place = place_of(&record.meta);
        let version = entry.version;
        let highest_place = record.meta.shard.max(place);
        Some((before.with(&entry), LastSpoolRecord { place, version, highest_place }))
    }))
}

/// The size of the `sent` file.
const SENT_FILE_BYTES: usize = 20;

/// Encodes the `sent` file: all records before the sequence `floor` in this segment are finished.
pub(super) fn note(header: &Header, floor: u64) -> [u8; SENT_FILE_BYTES] {
    let mut bytes = [0; SENT_FILE_BYTES];
    let (fields, checksum) = bytes.split_at_mut(16);
    let (number, sequence) = fields.split_at_mut(8);
    number.copy_from_slice(&header.number.to_le_bytes());
    sequence.copy_from_slice(&floor.to_le_bytes());
    checksum.copy_from_slice(&record::checksum(header.seed(), fields).to_le_bytes());
    bytes
}

/// Decodes the `sent` file. Returns `None` if it is damaged or refers to another segment.
pub(super) fn decode_sent_file(header: &Header, bytes: &[u8; SENT_FILE_BYTES]) -> Option<u64> {
    let floor = u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
    (note(header, floor) == *bytes).then_some(floor)
}
