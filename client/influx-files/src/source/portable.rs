//! A portable backup. Each run has a JSON manifest that names its metadata and its archives, and
//! whose own name begins with its time.

use std::{collections::HashSet, path::Path};

use prost::Message;
use serde::Deserialize;

use super::{
    backup::{ArchiveClaim, BackupRuns},
    files::{self, DirectoryChild},
    legacy,
    listing::{SourceListing, UnknownShards},
    strays,
};
use crate::{Error, Meta, Reason, Unread};

#[derive(Deserialize)]
pub(crate) struct Manifest {
    meta: MetaEntry,
    /// A run without shards has `null` here.
    #[serde(default)]
    files: Option<Vec<ArchiveEntry>>,
}

#[derive(Deserialize)]
struct MetaEntry {
    #[serde(rename = "fileName")]
    file_name: String,
}

#[derive(Deserialize)]
struct ArchiveEntry {
    /// It is empty after `influxd backup -shard ID` without `-db`.
    database: String,
    #[serde(rename = "shardID")]
    shard: u64,
    #[serde(rename = "fileName")]
    file_name: String,
}

impl Manifest {
    /// The error is a clause for a message.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;

        if let Some(name) = manifest.file_names().find(|name| !files::is_plain_name(name)) {
            return Err(format!("the name {name:?} would lead to another directory"));
        }
        Ok(manifest)
    }

    pub(crate) fn file_names(&self) -> impl Iterator<Item = &str> {
        let archives = self.files.iter().flatten().map(|archive| archive.file_name.as_str());
        let meta = Some(self.meta.file_name.as_str()).filter(|name| !name.is_empty());
        archives.chain(meta)
    }
}

#[derive(Message)]
#[prost(skip_debug)]
struct Wrapper {
    #[prost(bytes = "vec", tag = "1")]
    meta: Vec<u8>,
}

pub(crate) fn decode_meta(bytes: &[u8]) -> Result<Meta, String> {
    let wrapper = Wrapper::decode(bytes).map_err(|error| error.to_string())?;
    Meta::decode(&wrapper.meta)
}

pub(super) fn is_manifest_name(name: &str) -> bool {
    // macOS puts a hidden companion beside each file that it copies.
    name.ends_with(".manifest") && !name.starts_with('.')
}

/// The shard of an archive with a name such as `20190321T110811Z.s12.tar.gz`.
pub(super) fn archive_shard(name: &str) -> Option<u64> {
    let (_, shard) = name.strip_suffix(".tar.gz")?.rsplit_once(".s")?;
    shard.parse().ok().filter(|_| !strays::is_clutter(name))
}

/// Lists the run of `only`, or all runs in the directory.
pub(super) fn list(
    directory: &Path,
    only: Option<&Path>,
    unknown: UnknownShards,
) -> Result<SourceListing, Error> {
    let children = match only {
        Some(_) => files::children(directory).ok().flatten().unwrap_or_default(),
        None => files::children(directory)?.unwrap_or_default(),
    };
    let all = children.iter().filter(|child| is_manifest_name(&child.name));
    let all: Vec<_> = all.map(|child| child.path.as_path()).collect();

    let mut runs = BackupRuns::new(unknown, true);
    let mut named = HashSet::new();

    for path in only.as_ref().map_or(&all[..], std::slice::from_ref) {
        let Some(manifest) = runs.listing.read_metadata(path, Manifest::decode, unknown)? else {
            continue;
        };
        if !manifest.meta.file_name.is_empty() {
            runs.add_meta(&directory.join(&manifest.meta.file_name), decode_meta)?;
        }

        for archive in manifest.files.unwrap_or_default() {
            let path = directory.join(&archive.file_name);
            let is_single = archive.database.is_empty();
            if named.insert(archive.file_name) {
                runs.claims.push(ArchiveClaim { path, shard: archive.shard, is_single });
            }
        }
    }

    if only.is_none() {
        for child in children.iter().filter(|child| !named.contains(&child.name)) {
            add_unnamed(child, &mut runs, unknown);
        }
        if unknown == UnknownShards::Recover {
            // The name of an archive begins with the time of its run.
            runs.claims.sort_by(|left, right| left.path.cmp(&right.path));
        }
    } else if all.len() > 1 {
        let text = format!("the other runs in {}", directory.display());
        runs.listing.unread.push(Unread::new(Reason::OtherRun, text));
    }

    // The name of a manifest begins with the time of its run.
    let newest = all.iter().max().map_or(directory, |path| *path).display();
    let way_out = format!("to read only one run, give the path of its manifest, such as {newest}");
    runs.finish(directory, &way_out)
}

/// Classifies a file that no manifest names.
fn add_unnamed(child: &DirectoryChild, runs: &mut BackupRuns, unknown: UnknownShards) {
    let path = child.path.display();

    let text = match archive_shard(&child.name) {
        Some(shard) if unknown == UnknownShards::Recover => {
            runs.claims.push(ArchiveClaim { path: child.path.clone(), shard, is_single: false });
            return;
        }
        Some(_) => format!(
            "{path} is left out, because no finished run of the backup lists it. If its manifest \
             is lost, an import with --recover-shards copies it"
        ),
        None if legacy::is_archive_name(&child.name) => format!(
            "{path} belongs to a legacy backup, which is left out; to import it, move its files into a directory of their own"
        ),
        None => return runs.add_other_file(child),
    };
    runs.listing.unread.push(Unread::new(Reason::Remains, text));
}
