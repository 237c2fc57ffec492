//! Removes old snapshots, and the files that no other snapshot uses.
//!
//! Invariants: nothing is removed unless the snapshots that stay have all of their files. Manifests go first, so an
//! interrupted prune leaves only whole snapshots. The files of an interrupted backup stay, so that it can continue.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    path::Path,
};

use crate::{
    directory::Directory,
    error::{Error, or_damage},
    format::{FileName, Kind},
};

/// The result of [`prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The snapshots that stay, ascending.
    pub kept: Vec<u64>,
    /// The snapshots that were removed, ascending.
    pub removed: Vec<u64>,
    /// The bytes of the files that were removed with them.
    pub freed_bytes: u64,
}

/// Keeps the newest `keep` snapshots of the whole cluster, and as many of each database that was backed up alone. With
/// `dry_run`, it only reports what it would remove.
///
/// # Errors
/// A manifest is damaged, or a snapshot that would stay lacks a file; nothing is removed then. Or the directory is no
/// backup, or is in use.
pub fn prune(dir: &Path, keep: NonZeroUsize, dry_run: bool) -> Result<Pruned, Error> {
    let directory =
        if dry_run { Directory::for_reading(dir) } else { Directory::for_pruning(dir) }?;
    let (mut pruned, mut counts, mut used) = (Pruned::default(), BTreeMap::new(), BTreeSet::new());
    for number in directory.snapshots()?.into_iter().rev() {
        let manifest = directory.manifest(number)?;
        let count = counts.entry(manifest.only).or_insert(0);
        *count += 1;
        if *count > keep.get() {
            pruned.removed.insert(0, number);
            continue;
        }
        pruned.kept.insert(0, number);
        manifest.shards.iter().try_for_each(|entry| mark(&directory, entry.index(), &mut used))?;
    }
    let (files, newest) = (directory.files()?, pruned.kept.last().copied().unwrap_or(0));
    for name in files.iter().filter(|name| matches!(name.kind, Kind::Index(it) if it > newest)) {
        // No snapshot needs these files, so damaged ones may go.
        let _ = or_damage(mark(&directory, *name, &mut used))?;
    }
    if !dry_run {
        directory.remove_snapshots(&pruned.removed)?;
    }
    for name in files.difference(&used) {
        pruned.freed_bytes += directory.length(*name).unwrap_or(0);
        if !dry_run {
            directory.remove(*name)?;
        }
    }
    Ok(pruned)
}

/// Adds an index and its files to `used`, if they are all there.
fn mark(directory: &Directory, name: FileName, used: &mut BTreeSet<FileName>) -> Result<(), Error> {
    if !used.contains(&name) {
        let index = directory.index(name)?;
        directory.check_lengths(name.shard, &index)?;
        used.extend(index.files(name.shard).into_iter().map(|(file, _)| file).chain([name]));
    }
    Ok(())
}
