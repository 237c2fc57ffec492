//! Lets commands find out whether a data directory is a copy of another one, and lets an operator
//! allow a copy to take over.
//!
//! Invariant: nothing here locks a directory or opens its stores for writing, so its node may be
//! running. A file that cannot be read is no evidence.

use std::{fs, io, path::Path};

use quorate_protocol::id::NodeId;

use crate::{
    data::{
        NodeIdentity, checksummed_json,
        place::{self, DirectoryLocation, DuplicateProcess},
    },
    disk::{Disk, Open, SystemDisk},
    segment::{
        Found, Reader,
        header::{Header, Parsed},
        name,
    },
};

fn identity(data: &Path) -> Option<NodeIdentity> {
    checksummed_json::decode(&fs::read(data.join("identity.json")).ok()?).ok()
}

/// The last process that has started with a data directory.
#[derive(Clone, Copy, Debug)]
pub struct LastProcess {
    /// The id of its node.
    pub node: NodeId,
    /// The start id in its introduction.
    pub start: u128,
}

/// The last process of a member's directory, if that is known.
#[must_use]
pub fn last_process(data: &Path) -> Option<LastProcess> {
    let node = identity(data)?.node;
    let start = place::last_start(data)?;
    (node != NodeId(0)).then_some(LastProcess { node, start })
}

/// The path of the directory from which this one was copied, unless its node has served here since.
#[must_use]
pub fn copied_from(data: &Path) -> Option<String> {
    let recorded = DirectoryLocation::recorded(data).filter(|_| identity(data).is_some())?;
    let is_copy = !DirectoryLocation::of(data).ok()?.is_same_directory(&recorded);
    is_copy.then_some(recorded.path)
}

/// Records the original of a copy, if the release that wrote the copy recorded no location.
pub fn note_original(data: &Path, original: &Path) -> io::Result<()> {
    if identity(data).is_none() || DirectoryLocation::recorded(data).is_some() {
        return Ok(());
    }
    DirectoryLocation::named(original).save(data)
}

/// If the directory has recorded another process of its node (a twin), the message that says why it
/// serves nothing and what to do.
#[must_use]
pub fn held_back(data: &Path) -> Option<String> {
    DuplicateProcess::remembered(data).map(|duplicate| duplicate.advice(data))
}

/// Deletes the directory's record of its twin, and lets a process that waits there start again.
/// Returns whether there was a record.
pub fn forget_twin(data: &Path) -> io::Result<bool> {
    DuplicateProcess::release(data)
}

/// Whether `other` is a directory of the same node whose journal has gone further than that of
/// `data`.
#[must_use]
pub fn has_later_writes(other: &Path, data: &Path) -> bool {
    let instance = |data| identity(data).map(|identity| identity.instance());
    let is_same_node = instance(data).is_some_and(|own| Some(own) == instance(other));
    is_same_node
        && matches!((journal_end(data), journal_end(other)), (Ok(own), Ok(theirs)) if own < theirs)
}

/// The sequence that follows the last record of the journal.
fn journal_end(data: &Path) -> io::Result<u64> {
    let directory = data.join("journal");
    let entries = SystemDisk.read_directory(&directory)?;
    // The names are sorted, and have the same length.
    for entry in entries.iter().rev().filter(|entry| name::parse(&entry.name).is_some()) {
        let file = SystemDisk.open(&directory.join(&entry.name), Open::Read)?;
        if let Parsed::Header(header) = Header::read(&*file)? {
            let mut reader = Reader::new(&*file, &header)?;
            while !matches!(reader.next_found()?, Found::End { .. }) {}
            return Ok(reader.next_sequence());
        }
    }
    Ok(0)
}
