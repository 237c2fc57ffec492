//! Creates, checks and removes the directory of a shard, with its format marker.
//!
//! The marker is the file `format`. It has a magic string and the format number. Once the shard has
//! rows, a *note* follows, which says so and has a checksum of both.
//!
//! Invariants: a directory whose marker names a newer format is never changed. The marker is
//! durable before any other file is in the directory, and it names a format before any data in that
//! format is written. A directory is renamed before it is removed, so that a half-removed shard is
//! never opened.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_protocol::id::ShardId;

use crate::{
    config::Config,
    disk::{self, Disk, SystemDisk},
    error::ShardError,
};

/// The newest format this release reads and writes.
pub const FORMAT: u32 = 2;
const FORMAT_MARKER_FILE: &str = "format";
const MARKER_DRAFT: &str = "format.new";
const MAGIC: &[u8; 8] = b"QSHARD\r\n";
/// The extension of a directory that is about to be deleted.
const DROPPED_EXTENSION: &str = "dropped";
/// The extension of a directory with a file that is being received.
pub(crate) const INCOMING_EXTENSION: &str = "incoming";
/// The subdirectory of the shard that holds a *draft*, the new file of a dense pass or a purge.
pub(crate) const DRAFT_DIRECTORY: &str = "dense.new";

/// The directory of a shard.
pub(crate) fn path(root: &Path, shard: ShardId) -> PathBuf {
    root.join(shard.to_string())
}

/// Removes the draft in a shard's directory, if there is one.
pub(crate) fn remove_draft(shard: &Path) -> Result<(), ShardError> {
    let draft = shard.join(DRAFT_DIRECTORY);
    if draft.exists() { delete(&draft) } else { Ok(()) }
}

/// Adds the operation and the path to an I/O error.
pub(crate) fn io_error(
    what: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> ShardError + use<> {
    let path = path.to_owned();
    move |source| ShardError::Io { what, path, source }
}

/// Syncs a directory, which makes the creation and removal of its entries durable.
pub(crate) fn sync(path: &Path) -> Result<(), ShardError> {
    SystemDisk.sync_directory(path).map_err(io_error("sync", path))
}

/// The shards that have a directory, ascending. It also deletes the directories that interrupted
/// removals and uploads have left.
pub(crate) fn list(root: &Path) -> Result<Vec<ShardId>, ShardError> {
    fs::create_dir_all(root).map_err(io_error("create", root))?;
    let mut shards = Vec::new();
    for entry in fs::read_dir(root).map_err(io_error("list", root))? {
        let entry = entry.map_err(io_error("list", root))?;
        let name = entry.file_name();
        let path = entry.path();
        if path.extension().is_some_and(|extension| {
            extension == DROPPED_EXTENSION || extension == INCOMING_EXTENSION
        }) {
            delete(&path)?;
        } else if let Some(id) = name.to_str().and_then(|name| name.parse().ok()) {
            shards.push(ShardId(id));
        }
    }
    shards.sort_unstable();
    Ok(shards)
}

/// Whether a directory is known to be missing or empty.
pub(crate) fn is_removed(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Checks the format marker. Returns false if the directory has no shard yet.
pub(crate) fn check(path: &Path) -> Result<bool, ShardError> {
    format(path).map(|format| format.is_some())
}

/// The format that the marker names, or `None` if the directory has no shard yet.
pub(crate) fn format(path: &Path) -> Result<Option<u32>, ShardError> {
    let marker = path.join(FORMAT_MARKER_FILE);

    let bytes = match fs::read(&marker) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if path.join("data.mdb").exists() {
                let why = "its format marker is missing";
                return Err(ShardError::BadDirectory { path: path.to_owned(), why });
            }
            return Ok(None);
        }
        Err(error) => return Err(io_error("read", &marker)(error)),
    };

    let format = bytes
        .strip_prefix(MAGIC)
        .and_then(|rest| rest.first_chunk())
        .map(|format| u32::from_le_bytes(*format));
    let has_known_note =
        || (1..=FORMAT).any(|format| bytes[NOTE_AT..].starts_with(&filled_note(format)));

    match format {
        Some(known @ 1..=FORMAT) => Ok(Some(known)),
        // If the checksum of a known format follows, the different number is a flipped bit and not
        // a newer format.
        Some(found) if found > FORMAT && !has_known_note() => {
            Err(ShardError::NewerFormat { path: path.to_owned(), found, supported: FORMAT })
        }
        _ => {
            let why = "its format marker is damaged";
            Err(ShardError::BadDirectory { path: path.to_owned(), why })
        }
    }
}

/// Durably raises the format in the marker to `wanted`, unless it names a later one. Returns the
/// format that it names afterwards.
///
/// The marker is changed in place, so this works on a full disk. It lies within one sector, so a
/// crash leaves it old or new.
pub(crate) fn raise(path: &Path, wanted: u32) -> Result<u32, ShardError> {
    let format = format(path)?.unwrap_or(1).max(wanted);
    let marker = path.join(FORMAT_MARKER_FILE);
    let write = || {
        let file = File::options().write(true).open(&marker)?;
        // The bytes are written even if they are there, because an earlier write may never have
        // been synced.
        let note = if is_filled(path) { filled_note(format) } else { Vec::new() };
        file.write_all_at(&[&format.to_le_bytes(), &note[..]].concat(), MAGIC.len() as u64)?;
        file.sync_data()
    };
    if format > 1 {
        write().map_err(io_error("write", &marker))?;
    }
    Ok(format)
}

/// This byte follows the format number once `data.mdb` has rows.
const HAS_ROWS_BYTE: u8 = b'+';
/// The offset of the note in the marker.
const NOTE_AT: usize = MAGIC.len() + 4;

/// The end of the marker once the shard has rows: [`HAS_ROWS_BYTE`], and the checksum of the bytes
/// before it.
fn filled_note(format: u32) -> Vec<u8> {
    let checksum = crc32fast::hash(&[&MAGIC[..], &format.to_le_bytes()].concat());
    [&[HAS_ROWS_BYTE][..], &checksum.to_le_bytes()].concat()
}

/// Records in the marker that the shard has rows, so that a missing `data.mdb` counts as a loss
/// from then on. Errors such as a full disk are ignored, because they only make that loss harder to
/// notice.
pub(crate) fn note_filled(path: &Path) {
    let Ok(Some(format)) = format(path) else { return };
    let marker = path.join(FORMAT_MARKER_FILE);
    let note = filled_note(format);
    if fs::read(&marker).is_ok_and(|bytes| bytes.get(NOTE_AT..).is_some_and(|found| found != note))
    {
        let file = File::options().write(true).open(marker);
        let _ = file.and_then(|file| file.write_all_at(&note, NOTE_AT as u64));
    }
}

/// Whether the marker says that the shard has ever had rows.
pub(crate) fn is_filled(path: &Path) -> bool {
    fs::read(path.join(FORMAT_MARKER_FILE))
        .is_ok_and(|marker| marker.get(NOTE_AT) == Some(&HAS_ROWS_BYTE))
}

/// Creates a directory with the marker of format 1, durably.
pub(crate) fn create(root: &Path, path: &Path) -> Result<(), ShardError> {
    fs::create_dir_all(path).map_err(io_error("create", path))?;
    let marker = path.join(FORMAT_MARKER_FILE);
    let bytes = [&MAGIC[..], &1_u32.to_le_bytes()].concat();
    disk::replace(&SystemDisk, &marker, &bytes)
        .map_err(io_error("write", &disk::draft_of(&marker)))?;
    sync(root)
}

/// Whether a directory without a marker has only the file that an interrupted [`create`] leaves.
pub(crate) fn is_unfinished(path: &Path) -> Result<bool, ShardError> {
    for entry in fs::read_dir(path).map_err(io_error("list", path))? {
        if entry.map_err(io_error("list", path))?.file_name() != MARKER_DRAFT {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Renames the directory of a closed shard for removal, and returns the new path. Returns `None` if
/// it does not exist.
pub(crate) fn rename_dropped(path: &Path) -> Result<Option<PathBuf>, ShardError> {
    if !path.exists() {
        return Ok(None);
    }
    let dropped = path.with_extension(DROPPED_EXTENSION);
    disk::rename(&SystemDisk, path, &dropped).map_err(io_error("rename", path))?;
    Ok(Some(dropped))
}

/// Deletes a directory. A missing directory is no error.
pub(crate) fn delete(path: &Path) -> Result<(), ShardError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done.map_err(io_error("remove", path)),
    }
}

/// Deletes a directory whose files may be large, [`Config::delete_piece_bytes`] at a time. A file
/// system that frees a large file at once delays every sync meanwhile. `rest` is called after each
/// piece.
pub(crate) fn delete_gradually(
    path: &Path,
    config: &Config,
    mut rest: impl FnMut(Duration),
) -> Result<(), ShardError> {
    for entry in fs::read_dir(path).into_iter().flatten().filter_map(Result::ok) {
        // If shrinking fails, the file is deleted at once below.
        let _ = shrink(&entry.path(), config, &mut rest);
    }
    delete(path)
}

/// Truncates a file piece by piece, until at most one piece is left.
fn shrink(path: &Path, config: &Config, rest: &mut impl FnMut(Duration)) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let metadata = file.metadata()?;
    // The file is still in use under another name.
    if metadata.nlink() > 1 {
        return Ok(());
    }
    let mut length = metadata.len();
    let piece = config.delete_piece_bytes.max(1);
    while length > piece {
        length -= piece;
        file.set_len(length)?;
        rest(Duration::from_millis(config.delete_pause_ms));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_recognised_and_a_newer_or_damaged_one_refused() {
        let root = tempfile::tempdir().unwrap();
        let path = path(root.path(), ShardId(7));
        assert!(!check(&path).unwrap());
        create(root.path(), &path).unwrap();
        assert!(check(&path).unwrap());
        fs::write(path.join(FORMAT_MARKER_FILE), [MAGIC.as_slice(), &3_u32.to_le_bytes()].concat())
            .unwrap();
        assert!(matches!(check(&path), Err(ShardError::NewerFormat { found: 3, .. })));
        for damaged in [&b""[..], b"QSHARD\r\n\x01", b"QSHARD\r\n\0\0\0\0", b"junkjunk\x01\0\0\0"] {
            fs::write(path.join(FORMAT_MARKER_FILE), damaged).unwrap();
            assert!(matches!(check(&path), Err(ShardError::BadDirectory { .. })));
        }
        fs::remove_file(path.join(FORMAT_MARKER_FILE)).unwrap();
        fs::write(path.join("data.mdb"), "x").unwrap();
        assert!(matches!(check(&path), Err(ShardError::BadDirectory { .. })));
    }

    #[test]
    fn a_raised_marker_keeps_its_note_and_never_falls() {
        let root = tempfile::tempdir().unwrap();
        let path = path(root.path(), ShardId(7));
        create(root.path(), &path).unwrap();
        note_filled(&path);
        assert_eq!([1, 2, 1].map(|wanted| raise(&path, wanted).unwrap()), [1, 2, 2]);
        let mut marker = fs::read(path.join(FORMAT_MARKER_FILE)).unwrap();
        // With the checksum of format 1, earlier releases would take the shard for damaged.
        assert_eq!(marker, [&MAGIC[..], &[2, 0, 0, 0], &filled_note(2)].concat());
        marker[MAGIC.len()] ^= 1;
        fs::write(path.join(FORMAT_MARKER_FILE), marker).unwrap();
        assert!(matches!(check(&path), Err(ShardError::BadDirectory { .. })));
    }

    #[test]
    fn a_file_that_has_another_name_stays_whole() {
        let root = tempfile::tempdir().unwrap();
        let live = root.path().join("live");
        let old = root.path().join("old");
        fs::write(&live, vec![1; 20_000]).unwrap();
        fs::create_dir(&old).unwrap();
        fs::hard_link(&live, old.join("data.mdb")).unwrap();
        let config = Config { delete_piece_bytes: 4096, ..Config::default() };
        delete_gradually(&old, &config, |_| panic!("nothing is freed")).unwrap();
        assert!(!old.exists());
        assert_eq!(fs::read(&live).unwrap(), vec![1; 20_000]);
    }

    #[test]
    fn a_large_file_is_freed_in_pieces() {
        let root = tempfile::tempdir().unwrap();
        let config = Config { delete_piece_bytes: 4096, delete_pause_ms: 3, ..Config::default() };
        let home = path(root.path(), ShardId(7));
        create(root.path(), &home).unwrap();
        let large = home.join("data.mdb");
        fs::write(&large, vec![1; 20_000]).unwrap();
        let mut sizes = Vec::new();
        let rest = |pause| {
            assert_eq!(pause, Duration::from_millis(3));
            sizes.push(fs::metadata(&large).unwrap().len());
        };
        delete_gradually(&home, &config, rest).unwrap();
        assert_eq!(sizes, [15_904, 11_808, 7_712, 3_616]);
        assert!(!home.exists());
    }

    #[test]
    fn removals_that_were_cut_short_are_finished() {
        let root = tempfile::tempdir().unwrap();
        for id in [3, 12, 5] {
            create(root.path(), &path(root.path(), ShardId(id))).unwrap();
        }
        fs::write(root.path().join("notes.txt"), "not ours").unwrap();
        rename_dropped(&path(root.path(), ShardId(12))).unwrap();
        let renamed = rename_dropped(&path(root.path(), ShardId(5))).unwrap().unwrap();
        delete(&renamed).unwrap();
        assert_eq!(rename_dropped(&path(root.path(), ShardId(5))).unwrap(), None);
        assert_eq!(list(root.path()).unwrap(), [ShardId(3)]);
        assert!(!root.path().join("12.dropped").exists());
        assert!(root.path().join("notes.txt").exists());
    }
}
