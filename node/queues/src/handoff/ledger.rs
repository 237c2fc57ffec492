//! Stores the accounts of a queue in two preallocated files, the *slots*, which it uses
//! alternately. Each has a snapshot, followed by a log of later changes.
//!
//! Invariant: the slot with the higher number that begins with an intact snapshot is valid. The
//! other slot is overwritten only when that one is full. Both exist from the start, so a full disk
//! does not keep a queue from draining. The committer owns the ledger.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::accounts::{
    ENTRIES_FLAG, EXCEPTIONS_FLAG, EndedHintRange, HintAccounts, SNAPSHOT_FLAG, decode_entries,
    encode_entries,
};
use crate::disk::{Disk, Open};
use crate::segment::header::{self, Header, Kind, Parsed};
use crate::segment::record::RecordMeta;
use crate::segment::writer::{FlushError, capacity_for};
use crate::segment::{Found, Reader, Writer};

pub(super) const SLOT_FILES: [&str; 2] = ["accounts-0", "accounts-1"];
/// The size of a slot in bytes. A slot grows for a larger snapshot.
const SLOT_BYTES: u64 = 256 << 10;

/// Whether a file name is a slot's.
pub fn is_slot(file: &str) -> bool {
    SLOT_FILES.contains(&file)
}

/// The open ledger of one queue.
#[derive(Debug)]
pub(super) struct HintLedger {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The id of the queue's target, which the header of each slot names.
    owner: u64,
    /// A random number of this process, which is mixed into the checksums.
    salt: u64,
    /// The number of the current slot; its parity is the slot's index.
    number: u64,
    /// The current slot. It is `None` when it is full or has failed.
    writer: Option<Writer>,
    /// The sequence of the next record in the current slot.
    next_record: u64,
    /// Entries were written but not synced.
    unsynced: bool,
}

fn slot(directory: &Path, number: u64) -> PathBuf {
    let [even, odd] = SLOT_FILES;
    directory.join(if number.is_multiple_of(2) { even } else { odd })
}

/// The content of an intact slot.
#[derive(Debug)]
pub(super) struct LedgerSlot {
    pub(super) number: u64,
    pub(super) accounts: HintAccounts,
    /// Whether an entry ends a hint that had ended before.
    pub(super) contradictory: bool,
}

/// Reads a slot's snapshot, and replays the entries after it. Returns `None` if the file has no
/// intact snapshot for this target.
fn read_slot(disk: &dyn Disk, path: &Path, owner: u64) -> io::Result<Option<LedgerSlot>> {
    let file = match disk.open(path, Open::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let Parsed::Header(header) = Header::read(&*file)? else {
        return Ok(None);
    };
    if header.kind != Kind::Accounts || header.owner != owner {
        return Ok(None);
    }

    let mut reader = Reader::new(&*file, &header)?;
    let mut accounts: Option<HintAccounts> = None;
    let mut contradictory = false;
    while let Found::Record(record) = reader.next_found()? {
        match (record.meta.flags, &mut accounts) {
            (SNAPSHOT_FLAG, _) => accounts = HintAccounts::from_snapshot(&record.payload),
            (EXCEPTIONS_FLAG, Some(accounts)) => {
                if !accounts.take_exceptions(&record.payload) {
                    tracing::warn!(
                        owner,
                        "cannot read the list of abandoned hints for node {owner}, so only their \
                         number is known"
                    );
                }
            }
            (ENTRIES_FLAG, Some(accounts)) => {
                let Some(entries) = decode_entries(&record.payload) else {
                    break;
                };
                for entry in entries {
                    accounts.accept(entry.first.saturating_add(entry.count));
                    contradictory |= !accounts.end(&entry);
                }
            }
            _ => break,
        }
    }

    Ok(accounts.map(|accounts| LedgerSlot { number: header.number, accounts, contradictory }))
}

/// The valid slot, if one is intact.
pub(super) fn current(
    disk: &dyn Disk,
    directory: &Path,
    owner: u64,
) -> io::Result<Option<LedgerSlot>> {
    let mut best: Option<LedgerSlot> = None;
    for file in SLOT_FILES {
        let found = read_slot(disk, &directory.join(file), owner)?;
        if found.as_ref().map(|slot| slot.number) > best.as_ref().map(|slot| slot.number) {
            best = found;
        }
    }
    Ok(best)
}

impl HintLedger {
    /// Opens the ledger of a queue, and writes nothing yet. It also returns the stored accounts, or
    /// `None` if no slot is intact.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        owner: u64,
        salt: u64,
    ) -> io::Result<(Self, Option<HintAccounts>)> {
        let best = current(&*disk, directory, owner)?;
        let number = best.as_ref().map_or(0, |slot| slot.number);
        let ledger = Self {
            disk,
            directory: directory.to_owned(),
            owner,
            salt,
            number,
            writer: None,
            next_record: 1,
            unsynced: false,
        };
        Ok((ledger, best.map(|slot| slot.accounts)))
    }

    /// Creates both slots, so that switching between them needs no free space later.
    pub(super) fn create(&self) -> io::Result<()> {
        for file in SLOT_FILES {
            self.disk.open(&self.directory.join(file), Open::Create)?.allocate(SLOT_BYTES)?;
        }
        self.disk.sync_directory(&self.directory)
    }

    /// Writes a snapshot of the accounts to the other slot, syncs it, and makes that slot the
    /// current one.
    pub(super) fn switch_slot(&mut self, accounts: &HintAccounts) -> Result<(), FlushError> {
        let number = self.number + 1;
        let snapshot = accounts.snapshot();
        let undelivered = accounts.exceptions();
        let whole = snapshot.len() + undelivered.as_ref().map_or(0, Vec::len);
        let path = slot(&self.directory, number);
        let header = Header {
            kind: Kind::Accounts,
            owner: self.owner,
            number,
            first_sequence: 1,
            capacity: capacity_for(SLOT_BYTES, 2 * whole),
            salt: self.salt,
        };

        let prepared = (|| {
            let file = self.disk.open(&path, Open::Create)?;
            file.allocate(header.capacity)?;
            file.write_at(0, &header.encode())?;
            Ok::<_, io::Error>(file)
        })();
        let file = prepared.map_err(|error| {
            if crate::disk::is_full(&error) { FlushError::Full } else { FlushError::Failed(error) }
        })?;

        let mut writer = Writer::resume(file, header, header::LENGTH);
        writer.push(
            &RecordMeta { sequence: 1, flags: SNAPSHOT_FLAG, ..RecordMeta::default() },
            &snapshot,
        );
        let mut next_record = 2;
        if let Some(undelivered) = undelivered {
            let meta = RecordMeta { sequence: 2, flags: EXCEPTIONS_FLAG, ..RecordMeta::default() };
            writer.push(&meta, &undelivered);
            next_record = 3;
        }
        writer.flush()?;

        self.number = number;
        self.writer = Some(writer);
        self.next_record = next_record;
        self.unsynced = false;
        Ok(())
    }

    /// Stores the ends of hints, which `accounts` do not have yet. With `sync`, they and all
    /// earlier entries become durable.
    pub(super) fn store(
        &mut self,
        accounts: &HintAccounts,
        entries: &[EndedHintRange],
        sync: bool,
    ) -> Result<(), FlushError> {
        let payload = encode_entries(entries);

        // If the entries do not fit, they go into the snapshot that begins the other slot.
        let room = |writer: &&mut Writer| writer.fits(payload.len());
        if self.writer.as_mut().filter(room).is_none() {
            let mut accounts = accounts.clone();
            for entry in entries {
                accounts.end(entry);
            }
            return self.switch_slot(&accounts);
        }

        let Some(writer) = self.writer.as_mut() else {
            return Ok(());
        };
        let meta =
            RecordMeta { sequence: self.next_record, flags: ENTRIES_FLAG, ..RecordMeta::default() };
        writer.push(&meta, &payload);
        match if sync { writer.flush() } else { writer.write() } {
            Ok(()) => {
                self.next_record += 1;
                self.unsynced = !sync;
                Ok(())
            }
            Err(error) => {
                // The content of this slot is unknown now, so the next call switches to the other
                // one.
                self.writer = None;
                Err(error)
            }
        }
    }

    /// Makes everything stored durable.
    pub(super) fn sync(&mut self, accounts: &HintAccounts) -> Result<(), FlushError> {
        match &self.writer {
            _ if !self.unsynced => Ok(()),
            None => self.switch_slot(accounts),
            Some(writer) => match writer.file().sync_data() {
                Ok(()) => {
                    self.unsynced = false;
                    Ok(())
                }
                Err(error) => {
                    self.writer = None;
                    Err(FlushError::Failed(error))
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome::Terminal;
    use super::*;
    use crate::disk::{FaultDisk, Keep, MemoryDisk};

    fn open(disk: Arc<dyn Disk>) -> (HintLedger, HintAccounts) {
        let (ledger, accounts) = HintLedger::open(disk, Path::new("/q"), 3, 5).unwrap();
        (ledger, accounts.unwrap_or_default())
    }

    fn delivered(first: u64) -> EndedHintRange {
        EndedHintRange { first, count: 1, terminal: Terminal::Delivered, shard: 0 }
    }

    fn step(
        ledger: &mut HintLedger,
        accounts: &mut HintAccounts,
        sync: bool,
    ) -> Result<(), FlushError> {
        let entry = delivered(accounts.next());
        accounts.accept(entry.first + 1);
        ledger.store(accounts, &[entry], sync)?;
        assert!(accounts.end(&entry));
        Ok(())
    }

    fn disk() -> MemoryDisk {
        let disk = MemoryDisk::new();
        disk.create_directory(Path::new("/q")).unwrap();
        disk
    }

    #[test]
    fn books_survive_many_turns_and_any_crash() {
        let memory = disk();
        let (mut ledger, mut accounts) = open(Arc::new(memory.clone()));
        ledger.create().unwrap();
        ledger.switch_slot(&accounts).unwrap();
        let mut synced = 0;
        for count in 1..=9000u64 {
            let sync = count % 100 == 0;
            step(&mut ledger, &mut accounts, sync).unwrap();
            if sync {
                synced = count;
            }
            if count % 377 == 0 {
                for keep in [Keep::All, Keep::Synced, Keep::First(77), Keep::Last(77)] {
                    let (_, found) = open(Arc::new(memory.crash(keep)));
                    assert!((synced..=count).contains(&found.accepted()), "{keep:?} at {count}");
                    assert_eq!(found.pending(), 0);
                    assert!(keep != Keep::All || found.accepted() == count);
                }
            }
        }
        assert!(ledger.number > 2, "the slots were never turned");
    }

    #[test]
    fn the_books_never_need_new_room() {
        let memory = disk();
        let (mut ledger, mut accounts) = open(Arc::new(memory.clone()));
        ledger.create().unwrap();
        ledger.switch_slot(&accounts).unwrap();
        let growth = |paths: Vec<PathBuf>| {
            paths.iter().map(|path| memory.content(path).unwrap().len()).sum::<usize>()
        };
        let before = growth(memory.paths());
        for _ in 0..9000 {
            step(&mut ledger, &mut accounts, false).unwrap();
        }
        assert_eq!(growth(memory.paths()), before, "the books needed new room");
    }

    #[test]
    fn a_failed_write_leaves_the_old_state_and_the_next_call_recovers() {
        let memory = disk();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let (mut ledger, mut accounts) = open(Arc::new(disk.clone()));
        ledger.create().unwrap();
        ledger.switch_slot(&accounts).unwrap();
        accounts.accept(3);
        ledger.store(&accounts, &[delivered(1)], true).unwrap();
        assert!(accounts.end(&delivered(1)));
        disk.fail_sync(1);
        assert!(ledger.store(&accounts, &[delivered(2)], true).is_err());
        assert_eq!(disk.injected().syncs, 1);
        ledger.store(&accounts, &[delivered(2)], true).unwrap();
        let (_, found) = open(Arc::new(memory.crash(Keep::Synced)));
        assert_eq!((found.accepted(), found.pending()), (2, 0));
    }
}
