//! The bounds file, which records the range of sequences that the journal must have. The segments
//! alone cannot show that the first or the last records are missing.
//!
//! Invariants: the file never claims too much. A sequence is written to it only after its record is
//! synced, so that write needs no sync of its own. A release is durable in the file before a
//! segment is removed. A file that is missing, torn or from another data directory proves nothing.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use crate::disk::{Disk, Open, directory_of};

const MAGIC: [u8; 4] = *b"QBND";
const FILE_BYTES: usize = 49;
/// The pause between two writes of the file. It is just under a minute, so that for a sender with
/// that interval the file system stores the file and the record in one commit.
const SAVE_INTERVAL: Duration = Duration::from_secs(55);

/// The content of the file: the last known extent of the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct JournalBounds {
    /// The records up to this sequence may have been deleted. The journal must have all later ones.
    pub(super) released: u64,
    /// The journal reaches at least this record.
    pub(super) synced: u64,
    /// The salt, a random number in the segment headers, of the process that wrote the file. If the
    /// newest segment has another one, an earlier version of the program may have run since, and
    /// only `synced` still holds.
    pub(super) salt: u64,
    /// Whether that process passed records to the shards before their sync.
    pub(super) is_buffered: bool,
}

/// The handle of the bounds file.
#[derive(Debug)]
pub struct BoundsFile {
    path: PathBuf,
    /// The random number that identifies the data directory.
    instance: u128,
    /// The bounds that this process has last tried to write, and when.
    written: Option<(JournalBounds, Instant)>,
}

impl BoundsFile {
    /// The file at `path`, in the data directory that has this instance.
    #[must_use]
    pub const fn new(path: PathBuf, instance: u128) -> Self {
        Self { path, instance, written: None }
    }

    fn encode(&self, bounds: JournalBounds) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(self.instance.to_le_bytes());
        bytes.extend([bounds.released, bounds.synced, bounds.salt].map(u64::to_le_bytes).concat());
        bytes.push(bounds.is_buffered.into());
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Reads the bounds. Returns `None` if the file is missing, damaged or from another data
    /// directory.
    pub(super) fn read(&self, disk: &dyn Disk) -> Option<JournalBounds> {
        let mut bytes = [0; FILE_BYTES];
        disk.open(&self.path, Open::Read).ok()?.read_at(0, &mut bytes).ok()?;
        let word = |at: usize| bytes[at..].first_chunk().copied().map(u64::from_le_bytes);
        let released = word(20)?;
        let synced = word(28)?;
        let salt = word(36)?;
        let bounds = JournalBounds { released, synced, salt, is_buffered: bytes[44] != 0 };

        // Encoding the bounds again checks the magic, the instance and the checksum at once.
        (self.encode(bounds) == bytes).then_some(bounds)
    }

    /// The last record that the file covers.
    pub(super) fn synced(&self) -> u64 {
        self.written.map_or(0, |(bounds, _)| bounds.synced)
    }

    /// Overwrites the file without a sync, about once a minute while records arrive. `begins` is
    /// the first sequence of the newest segment. The file is written as soon as that record is
    /// synced, so that the loss of the whole segment always shows.
    pub(super) fn save_periodically(
        &mut self,
        disk: &dyn Disk,
        bounds: JournalBounds,
        begins: u64,
    ) {
        let is_due = |(written, at): (JournalBounds, Instant)| {
            written.synced < bounds.synced
                && (written.synced < begins || at.elapsed() >= SAVE_INTERVAL)
        };
        if self.written.is_some_and(is_due)
            && let Err(error) = self.write(disk, bounds, false)
        {
            tracing::debug!(%error, "cannot save the journal's sync position");
        }
    }

    /// Overwrites the file durably.
    pub(super) fn save(&mut self, disk: &dyn Disk, bounds: JournalBounds) -> io::Result<()> {
        let may_be_new = self.written.is_none();
        self.write(disk, bounds, true)?;
        if may_be_new { disk.sync_directory(directory_of(&self.path)) } else { Ok(()) }
    }

    /// Removes the file durably.
    pub(super) fn remove(&self, disk: &dyn Disk) -> io::Result<()> {
        match disk.remove(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => disk.sync_directory(directory_of(&self.path)),
        }
    }

    fn write(&mut self, disk: &dyn Disk, bounds: JournalBounds, sync: bool) -> io::Result<()> {
        self.written = Some((bounds, Instant::now()));
        let file = disk.open(&self.path, Open::Create)?;
        file.write_at(0, &self.encode(bounds))?;
        if sync { file.sync_data() } else { Ok(()) }
    }
}
