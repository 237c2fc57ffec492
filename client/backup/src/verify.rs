//! Reads a whole backup, and reports the files that are damaged or missing.
//!
//! Invariant: every file is read exactly once, even if several snapshots share it or no snapshot
//! uses it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{
    directory::BackupDirectory,
    error::{Damage, Error, or_damage},
    format::{DataFileKind, FileName},
    transfer::{Phase, Progress},
};

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The number of files that were read.
    pub files: usize,
    /// The bytes that were read, apart from manifests.
    pub bytes: u64,
    /// The files that are damaged or missing.
    pub damage: Vec<Damage>,
    /// The snapshots that can be restored.
    pub intact: Vec<u64>,
    /// The snapshots that need a damaged or missing file.
    pub broken: Vec<u64>,
    /// The snapshots, intact or broken, that [may lack values](crate::Snapshot::lost) of some
    /// shards.
    pub incomplete: Vec<u64>,
}

/// Checks every file of a backup against its checksum, and every snapshot for missing files.
///
/// # Errors
/// The directory is not a backup, cannot be read, or is being pruned. Damage is not an error, but
/// part of the result.
pub fn verify(dir: &Path, mut on_progress: impl FnMut(Progress)) -> Result<Verified, Error> {
    verify_all(dir, &mut on_progress)
}

/// This is not generic, so that it is compiled and optimised in this crate.
fn verify_all(dir: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Verified, Error> {
    let directory = BackupDirectory::for_reading(dir)?;
    // A backup may be running. In this order, the list of files includes all files of the listed
    // snapshots.
    let snapshots = directory.snapshots()?;
    let files = directory.files()?;

    let total = files.iter().filter_map(|name| directory.length(*name).ok()).sum();
    let mut progress = Progress { phase: Phase::Verifying, done: 0, total, bytes: 0 };
    let mut verifier = BackupVerifier {
        directory: &directory,
        intact_by_file: BTreeMap::new(),
        report: Verified::default(),
    };
    for name in &files {
        let read = directory.check(*name, |bytes| {
            progress.bytes += bytes;
            progress.done = progress.bytes;
            on_progress(progress);
        });
        verifier.file(*name, read)?;
    }

    let mut complete = BTreeSet::new();
    for number in &snapshots {
        let is_intact = verifier.snapshot(*number, &mut complete)?;
        let Verified { intact, broken, .. } = &mut verifier.report;
        if is_intact { intact } else { broken }.push(*number);
    }
    Ok(Verified { files: files.len() + snapshots.len(), bytes: progress.bytes, ..verifier.report })
}

struct BackupVerifier<'a> {
    directory: &'a BackupDirectory,
    /// Whether each file is intact.
    intact_by_file: BTreeMap<FileName, bool>,
    report: Verified,
}

impl BackupVerifier<'_> {
    /// Returns the value of a result, or records its damage.
    fn ok_or_record_damage<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        Ok(or_damage(result)?.map_err(|damage| self.report.damage.push(damage)).ok())
    }

    /// Records whether a file that was just read is intact.
    fn file(&mut self, name: FileName, read: Result<(), Error>) -> Result<(), Error> {
        // A running backup removes the indexes that it has superseded.
        let is_index = matches!(name.kind, DataFileKind::Index(_));
        if !(read.is_err() && is_index && !self.directory.path(name).exists()) {
            let is_intact = self.ok_or_record_damage(read)?.is_some();
            self.intact_by_file.insert(name, is_intact);
        }
        Ok(())
    }

    /// Whether a file that a snapshot needs is intact.
    fn is_file_intact(&mut self, name: FileName) -> bool {
        *self.intact_by_file.entry(name).or_insert_with(|| {
            let path = self.directory.path(name);
            self.report.damage.push(Damage { path, problem: "is missing".to_owned() });
            false
        })
    }

    /// Whether a snapshot is intact. `complete` has the indexes whose files were all found intact.
    fn snapshot(&mut self, number: u64, complete: &mut BTreeSet<FileName>) -> Result<bool, Error> {
        let Some(manifest) = self.ok_or_record_damage(self.directory.manifest(number))? else {
            return Ok(false);
        };
        if !manifest.lost.is_empty() {
            self.report.incomplete.push(number);
        }
        let mut is_intact = true;
        for name in manifest.shards.iter().map(|entry| entry.index()) {
            if complete.contains(&name) || self.shard(name)? {
                complete.insert(name);
            } else {
                is_intact = false;
            }
        }
        Ok(is_intact)
    }

    /// Whether an index and all files that it names are intact.
    fn shard(&mut self, name: FileName) -> Result<bool, Error> {
        if !self.is_file_intact(name) {
            return Ok(false);
        }
        let Some(index) = self.ok_or_record_damage(self.directory.index(name))? else {
            return Ok(false);
        };
        let files = index.files(name.shard);

        // `count` visits every file, so that each missing file is reported.
        Ok(files.iter().filter(|(file, _)| !self.is_file_intact(*file)).count() == 0)
    }
}
