//! The readers of all formats, for the fuzz targets in `tests/harness/fuzz`. Applications must not
//! use this module, because it may change in any version.

use std::sync::{Arc, atomic::AtomicBool};

use crate::{
    Block, Error, Meta, OpenSet,
    archive::ArchiveUnpacker,
    scratch::ScratchFile,
    set::{NamedPlace, ShardSetOpener, TsmFile},
    sort::SortLimits,
    source::{legacy, portable},
    store::ByteLocation,
    tsm,
};

/// So little memory that even a short input is sorted in several passes.
const LIMITS: SortLimits = SortLimits { buffer_bytes: 2 << 10, fan_in: 3 };

static NEVER: AtomicBool = AtomicBool::new(false);

/// Reads `meta.db`, or the metadata of either kind of backup.
#[must_use]
pub fn meta(bytes: &[u8]) -> Option<Meta> {
    let decoders = [Meta::decode, portable::decode_meta, legacy::decode_meta];
    decoders.into_iter().find_map(|decode| decode(bytes).ok())
}

/// Returns the names of the files in the manifest of a portable backup.
#[must_use]
pub fn manifest(bytes: &[u8]) -> Option<Vec<String>> {
    let manifest = portable::Manifest::decode(bytes).ok()?;
    Some(manifest.file_names().map(str::to_owned).collect())
}

/// Decodes a block of a TSM file, which begins with its checksum.
#[must_use]
pub fn block(bytes: &[u8]) -> Option<Block> {
    let mut block = Block::default();
    tsm::decode_block(bytes, &mut block).ok().map(|()| block)
}

/// Opens a shard that has one TSM file, its tombstone, and one segment of a WAL.
///
/// # Errors
///
/// Only if the temporary file fails.
pub fn shard(tsm: &[u8], tombstone: &[u8], wal: &[u8]) -> Result<Arc<OpenSet>, Error> {
    let mut opener = opener();
    let mut place = |name: &str, bytes| {
        let range = opener.store.scratch.append(bytes)?;
        Ok::<_, Error>(NamedPlace { name: name.to_owned(), place: ByteLocation::Scratch(range) })
    };

    let file = TsmFile {
        values: place("the TSM file", tsm)?,
        tombstones: vec![place("the tombstone", tombstone)?],
    };
    let segment = place("the segment", wal)?;

    opener.add_tsm(file);
    opener.add_wal(&[segment])?;
    opener.finish(i64::MIN..=i64::MAX)
}

/// Opens the shard in an archive.
///
/// # Errors
///
/// Only if the temporary file fails.
pub fn archive(bytes: &[u8], is_gzip: bool) -> Result<Arc<OpenSet>, Error> {
    let mut opener = opener();

    let mut unpacker = ArchiveUnpacker::new(&mut opener.store.scratch, &NEVER);
    unpacker.read_archive(bytes, is_gzip, None, "the archive", &mut opener.report)?;
    for file in unpacker.finish() {
        opener.add_tsm(file);
    }

    opener.finish(i64::MIN..=i64::MAX)
}

fn opener() -> ShardSetOpener<'static> {
    ShardSetOpener::new(ScratchFile::new(&std::env::temp_dir()), LIMITS, &NEVER)
}
