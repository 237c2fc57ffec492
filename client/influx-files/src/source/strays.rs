//! Finds the *strays* of a source, which are files that may have values under a name or in a place
//! that InfluxDB does not read.
//!
//! Invariant: the temporary files of InfluxDB, and the files that an operating system or a NAS
//! adds, are never strays.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use flate2::read::GzDecoder;

use super::files::{self, DirectoryChild};
use crate::{Error, Reason, Unread, tsm::FileNumber, wal};

/// The search goes this many directories deep beside a backup, which may lie in a large tree of
/// unrelated files. It has no limit in the directories of a server.
const MAX_BACKUP_DEPTH: usize = 2;

const TSM_MAGIC: [u8; 4] = [0x16, 0xd1, 0x16, 0xd1];
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const TAR_HEADER_BYTES: u64 = 512;

/// The names of thumbnails, attributes, snapshots and deleted files on macOS, Windows and a NAS.
const OS_CLUTTER_NAMES: [&str; 26] = [
    "#recycle",
    "#snapshot",
    "$RECYCLE.BIN",
    ".AppleDB",
    ".AppleDesktop",
    ".AppleDouble",
    ".DS_Store",
    ".DocumentRevisions-V100",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".directory",
    ".fseventsd",
    ".localized",
    ".snapshot",
    ".snapshots",
    ".streams",
    ".zfs",
    "@Recently-Snapshot",
    "@Recycle",
    "@eaDir",
    "@tmp",
    "Icon\r",
    "System Volume Information",
    "Thumbs.db",
    "__MACOSX",
    "desktop.ini",
];
const CLUTTER_PREFIXES: [&str; 6] = ["._", ".@", ".Trash", ".fuse_hidden", ".nfs", ".smbdelete"];

/// The indexes and markers that InfluxDB keeps in a shard's directory. They have no values.
const INDEX_FILE_NAMES: [&str; 7] = [
    ".index",
    "digest.manifest",
    "digest.tsd",
    "do_not_compact",
    "fields.idx",
    "fields.idxl",
    "index",
];

/// Whether an operating system or a NAS has added a file or directory of this name.
pub(super) fn is_clutter(name: &str) -> bool {
    OS_CLUTTER_NAMES.contains(&name)
        || CLUTTER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a file or directory of this name has no values of its own, wherever it lies.
fn is_expendable(name: &str) -> bool {
    is_clutter(name) || name.ends_with(".tmp") || name == "_series"
}

/// The strays at or below `child`, which lies in a shard's directory, and is not read. There, every
/// unknown file counts unless it is empty.
pub(super) fn in_shard(child: &DirectoryChild) -> Vec<Unread> {
    let mut strays = Vec::new();
    if !INDEX_FILE_NAMES.contains(&child.name.as_str()) {
        search(child, true, usize::MAX, &mut strays);
    }
    strays
}

/// The strays at or below `child`, which lies outside all shards. There, a file counts only if it
/// is seen to begin like one with values.
pub(super) fn strays_outside_shards(child: &DirectoryChild) -> Vec<Unread> {
    let mut strays = Vec::new();
    search(child, false, usize::MAX, &mut strays);
    strays
}

/// Like [`strays_outside_shards`], for a file or directory beside the archives of a backup.
pub(super) fn beside_backup(child: &DirectoryChild) -> Vec<Unread> {
    let mut strays = Vec::new();
    search(child, false, MAX_BACKUP_DEPTH, &mut strays);
    strays
}

/// The entry for a file or directory that may have values, and cannot be examined.
pub(super) fn unreadable_entry(error: &Error) -> Unread {
    Unread::new(Reason::Remains, error)
}

fn search(child: &DirectoryChild, is_in_shard: bool, depth: usize, strays: &mut Vec<Unread>) {
    // The target of a link does not go when the source is removed, and may lie in a loop.
    let Ok(metadata) = child.path.symlink_metadata() else { return };
    if is_expendable(&child.name) || metadata.is_symlink() {
        return;
    }

    if metadata.is_dir() && depth > 0 {
        match files::children(&child.path) {
            Ok(children) => {
                for inner in children.iter().flatten() {
                    search(inner, is_in_shard, depth - 1, strays);
                }
            }
            Err(error) if is_in_shard => strays.push(unreadable_entry(&error)),
            Err(_) => {}
        }
    }

    // A TSM file is never empty, so an empty one has lost its values.
    let has_tsm_name = child.name.ends_with(".tsm") || child.name.ends_with(".tsm.bad");
    let has_content = metadata.is_file() && (metadata.len() > 0 || has_tsm_name);
    if has_content && (is_in_shard || looks_like_values(child).unwrap_or(false)) {
        strays.push(describe(child));
    }
}

fn describe(child: &DirectoryChild) -> Unread {
    let path = child.path.display();
    let original = child.name.strip_suffix(".bad");

    let text = match original.filter(|name| FileNumber::parse(name, ".tsm").is_some()) {
        Some(name) => format!(
            "{path} is left out, because InfluxDB has set it aside as damaged, which it also does \
             with an intact file when it runs out of memory. To try reading the file, import a \
             copy of the directory in which that file has the name {name}"
        ),
        None => format!(
            "{path} is left out, because InfluxDB keeps no such file there. If it has values, \
             import a copy in which it has its original name and place"
        ),
    };
    Unread::new(Reason::Remains, text)
}

fn looks_like_values(child: &DirectoryChild) -> io::Result<bool> {
    // A segment of a WAL has no header, so only its name tells.
    if wal::segment_number(&child.name).is_some() {
        return Ok(true);
    }

    let head = read_head(&child.path, false)?;
    if head.starts_with(&GZIP_MAGIC) {
        // An archive that is damaged this early may have had anything.
        let Ok(inner) = read_head(&child.path, true) else { return Ok(true) };
        return Ok(inner.starts_with(&TSM_MAGIC) || is_tar_header(&inner));
    }
    Ok(head.starts_with(&TSM_MAGIC) || is_tar_header(&head))
}

fn read_head(path: &Path, is_gzip: bool) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let reader: Box<dyn Read> =
        if is_gzip { Box::new(GzDecoder::new(file)) } else { Box::new(file) };

    let mut head = Vec::new();
    reader.take(TAR_HEADER_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

fn is_tar_header(head: &[u8]) -> bool {
    head.get(257..262) == Some(b"ustar")
}
