//! The readers of a backup's files, for the fuzz targets in `tests/harness/fuzz`. Applications must
//! not use this module, because it can change with any version.
//!
//! Invariant: manifests and indexes come without their checksums, and get the right ones here. Each
//! function returns `None` for a file that a restore refuses.

use std::path::Path;

use bytes::Bytes;
use quorate_protocol::id::ShardId;
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    Snapshot,
    format::{self, FileName, ShardFileIndex, SnapshotManifest, rows::read_entries},
};

fn sealed(body: &[u8]) -> Vec<u8> {
    [body, &xxh3_128(body).to_le_bytes()].concat()
}

/// Reads the manifest of a complete or an incomplete snapshot.
#[must_use]
pub fn manifest(body: &[u8]) -> Option<Snapshot> {
    let file = sealed(body);
    let read = |is_complete| SnapshotManifest::unseal(&file, Path::new("file"), is_complete).ok();
    let manifest = read(false).or_else(|| read(true))?;
    drop(format::shards(&manifest.metadata, |_, _, _| true));
    Some(Snapshot::of(1, &manifest))
}

/// Reads an index, and then `rows` as each of the rows files that it names. Returns their keys and
/// blocks.
#[must_use]
pub fn index(body: &[u8], rows: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
    let index = ShardFileIndex::unseal(&sealed(body), Path::new("file")).ok()?;
    drop((index.sum(), index.files(ShardId(1))));
    let mut entries = Vec::new();
    if let ShardFileIndex::Rows(pieces) = index {
        for piece in pieces {
            entries = read_entries(&mut &*rows, &piece, usize::MAX).ok()?;
        }
    }
    Some(entries)
}

/// Reads the name of a file, and prints it again.
#[must_use]
pub fn file_name(text: &str) -> Option<String> {
    FileName::parse(text).map(|name| name.to_string())
}
