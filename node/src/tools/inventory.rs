//! Finds out which data the directory of a stopped node holds, and which of its files belong to the
//! node.
//!
//! Invariants: taking an inventory writes nothing, and no node can open the directory while the
//! inventory lives. A file that cannot be read counts as one that has points or hints.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_segment::lock::{Lock, Sharing};

use super::files::{Files, Owner, entries, final_name};
use crate::{
    data::{
        DataError, NodeIdentity, checksummed_json,
        place::{PLACE_FILE, RELEASE_FILE, TWIN_FILE},
    },
    disk::{Disk, Open, SystemDisk},
    handoff::{Stopped, is_slot},
    marks,
    repair::lost_records::LOST_RECORDS_FILE,
    segment::{
        Found, Reader,
        header::{Header, Parsed},
        name,
    },
};

const IDENTITY_FILE: &str = "identity.json";
const LOCK_FILE: &str = "LOCK";
const RESERVE_FILE: &str = "reserve";
const QUARANTINE_DIR: &str = "quarantine";

/// The content of a data directory.
#[derive(Debug)]
pub struct Inventory {
    /// Its entries, without those of `last`.
    pub files: Files,
    /// The identity and the lock. They are deleted last, so that the directory is still recognised
    /// after an interrupted deletion.
    pub last: Vec<PathBuf>,
    /// Whether a node has opened it. The mount point of a missing disk looks as if none had.
    pub was_used: bool,
    /// Whether its journal or a shard may have points.
    pub has_points: bool,
    /// Whether it may have hints that were not delivered.
    pub has_hints: bool,
    /// Whether its node has left its cluster, and so has handed over the data that the others
    /// lacked.
    pub has_left: bool,
    _lock: Option<Lock>,
}

impl Inventory {
    /// Locks and reads a data directory, which need not exist. It is refused while its node runs.
    pub fn take(data: &Path) -> Result<Self, DataError> {
        let failed = |source| DataError::Io { path: data.to_owned(), source };
        let lock = match File::open(data.join(LOCK_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => {
                let lock =
                    file.and_then(|file| Lock::of(file, Sharing::Exclusive)).map_err(failed)?;
                Some(lock.ok_or_else(|| DataError::Locked(data.to_owned()))?)
            }
        };

        // Names such as `version` prove nothing in a directory that no node has opened.
        let was_used =
            [LOCK_FILE, IDENTITY_FILE, "meta/data.mdb"].iter().any(|name| data.join(name).exists());
        let rule = |path: &Path| match owner(path) {
            Owner::Quorate if !was_used => Owner::Other,
            owner => owner,
        };
        let mut files = Files::sort(data, &rule).map_err(failed)?;
        let is_last =
            |path: &mut PathBuf| path.ends_with(LOCK_FILE) || path.ends_with(IDENTITY_FILE);
        let last = files.own.extract_if(.., is_last).collect();

        Ok(Self {
            files,
            last,
            was_used,
            has_points: may_have_points(data),
            has_hints: may_have_hints(data),
            has_left: Self::left(data),
            _lock: lock,
        })
    }

    /// Whether deleting the directory may lose acknowledged writes.
    #[must_use]
    pub const fn may_lose_writes(&self) -> bool {
        (self.has_points || self.has_hints) && !self.has_left
    }

    /// Like [`Self::may_lose_writes`], for a directory whose node may be running.
    #[must_use]
    pub fn may_hold_writes(data: &Path) -> bool {
        (may_have_points(data) || may_have_hints(data)) && !Self::left(data)
    }

    /// Whether the node of a data directory has left its cluster.
    #[must_use]
    pub fn left(data: &Path) -> bool {
        let bytes = fs::read(data.join(IDENTITY_FILE)).unwrap_or_default();
        checksummed_json::decode(&bytes).is_ok_and(|identity: NodeIdentity| identity.left)
    }

    /// Whether a node would use this entry of its data directory.
    #[must_use]
    pub fn is_used(entry: &Path) -> bool {
        !matches!(owner(entry), Owner::Other)
    }
}

/// The owner of an entry at the top of a data directory.
fn owner(path: &Path) -> Owner {
    match final_name(path) {
        LOCK_FILE | IDENTITY_FILE | "version" | "reset.key" | "running" | "restarted"
        | "compared" | "members.json" | "time" | "bounds" | "queues.json" | "handover"
        | PLACE_FILE | RELEASE_FILE | TWIN_FILE | LOST_RECORDS_FILE => Owner::Quorate,
        "meta" | "meta.damaged" | "meta.copy" | "meta.copy.unused" => Owner::Mixed(of_environment),
        "former" => Owner::Mixed(|path| match final_name(path).split_once('-') {
            Some((cluster, _)) if u128::from_str_radix(cluster, 16).is_ok() => {
                Owner::Mixed(of_environment)
            }
            _ => Owner::Other,
        }),
        "journal" => Owner::Mixed(of_segments),
        "handoff" => Owner::Mixed(|path| match final_name(path) {
            target if target.parse::<u64>().is_ok() => Owner::Mixed(of_segments),
            file => Owner::own_if(file == marks::FILE),
        }),
        "shards" => Owner::Mixed(|path| match is_of_a_shard(path) {
            true if path.is_file() => Owner::Quorate,
            true => Owner::Mixed(of_shard),
            false if final_name(path) == RESERVE_FILE => Owner::Mixed(of_reserve),
            false => Owner::Other,
        }),
        "stored" => Owner::Mixed(|entry| match final_name(entry) {
            RESERVE_FILE => Owner::Mixed(of_reserve),
            name => {
                Owner::own_if(entry.is_file() && (is_of_a_shard(entry) || name == "verification"))
            }
        }),
        _ => Owner::Other,
    }
}

/// The owner of an entry in the directory of an LMDB environment.
fn of_environment(path: &Path) -> Owner {
    Owner::own_if(matches!(final_name(path), "data.mdb" | "old.mdb" | "lock.mdb" | "lock"))
}

/// The owner of an entry in the reserve of disk space.
fn of_reserve(path: &Path) -> Owner {
    if final_name(path).parse::<u8>().is_err() {
        return Owner::Other;
    }
    Owner::Mixed(|file| Owner::own_if(matches!(final_name(file), "data" | "lock")))
}

/// The owner of an entry of the journal, of a queue of hints, or of their quarantines.
fn of_segments(path: &Path) -> Owner {
    let file = final_name(path);
    if file == QUARANTINE_DIR {
        return Owner::Mixed(of_segments);
    }
    // A word may stand before the name of a segment, and an offset behind it.
    Owner::own_if(is_slot(file) || file.split('-').any(|part| name::parse(part).is_some()))
}

/// The owner of an entry in the directory of a shard.
fn of_shard(path: &Path) -> Owner {
    match final_name(path) {
        "format" | "summary" => Owner::Quorate,
        "dense" => Owner::Mixed(of_shard),
        // The reason for each copy is written before it.
        QUARANTINE_DIR => Owner::Mixed(|path| {
            let file = final_name(path);
            let is_reason = Path::new(file).extension().is_some_and(|extension| extension == "why");
            Owner::own_if(is_reason || path.with_file_name(format!("{file}.why")).exists())
        }),
        _ => of_environment(path),
    }
}

/// Whether this is the directory of a shard, one of its markers, or a directory that was set aside.
fn is_of_a_shard(path: &Path) -> bool {
    let mut parts = final_name(path).split('.');
    let has_id = parts.next().is_some_and(|id| id.parse::<u64>().is_ok());
    let kinds = ["stored", "lacking", "damaged", "dropped", "incoming"];
    has_id && parts.next_back().is_none_or(|kind| kinds.iter().any(|known| kind.starts_with(known)))
}

fn dangles(path: &Path) -> bool {
    path.is_symlink() && !path.exists()
}

fn may_have_points(data: &Path) -> bool {
    dangles(&data.join("shards"))
        || dangles(&data.join("journal"))
        || names_stored_rows(&data.join("stored")).unwrap_or(true)
        || shards_have_rows(&data.join("shards")).unwrap_or(true)
        || journal_has_records(&data.join("journal")).unwrap_or(true)
}

fn may_have_hints(data: &Path) -> bool {
    dangles(&data.join("handoff")) || has_hints(&data.join("handoff")).unwrap_or(true)
}

/// The markers outlive the shards' directories, which may be on a disk that is missing.
fn names_stored_rows(directory: &Path) -> io::Result<bool> {
    Ok(entries(directory)?.iter().any(|path| is_of_a_shard(path)))
}

fn shards_have_rows(directory: &Path) -> io::Result<bool> {
    for shard in entries(directory)?.iter().filter(|path| is_of_a_shard(path)) {
        let is_dropped = shard.extension().is_some_and(|extension| extension == "dropped");
        if !is_dropped && entries(shard)?.iter().any(|file| final_name(file) != "format") {
            return Ok(true);
        }
    }
    Ok(false)
}

fn journal_has_records(directory: &Path) -> io::Result<bool> {
    for path in entries(directory)?.iter().filter(|path| name::parse(final_name(path)).is_some()) {
        let file = SystemDisk.open(path, Open::Read)?;
        let is_empty = match Header::read(&*file)? {
            Parsed::Header(header) => {
                matches!(Reader::new(&*file, &header)?.next_found()?, Found::End { .. })
            }
            Parsed::Blank => true,
            Parsed::Damaged | Parsed::Newer(_) => false,
        };
        if !is_empty {
            return Ok(true);
        }
    }
    Ok(!entries(&directory.join(QUARANTINE_DIR))?.is_empty())
}

fn has_hints(directory: &Path) -> io::Result<bool> {
    let queues = Stopped::read(directory.to_owned(), Arc::new(SystemDisk))?;
    let mut reports = queues.targets().into_iter().map(|target| queues.verify(target));
    Ok(reports.any(|report| report.pending > 0 || report.aside > 0 || report.found > 0))
}
