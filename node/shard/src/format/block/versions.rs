//! Encodes the version table of a run, and the versions of a block's rows.
//!
//! Every row has the version of the write that it came from, and the highest version of a value
//! wins. Many rows come from the same write, so versions are dictionary-encoded.
//!
//! Invariant: a table has each version once, in ascending order. A row stores the index of its
//! version in the table of its run, in the version pages of a run with very many versions, or in
//! the block's own table. All blocks of a run share the run's table, which is read once.

use std::sync::Arc;

use quorate_protocol::{
    batch::codec::{Reader, put_varint},
    id::Version,
};

use super::{
    EncodingDensity, InvalidBlock, OWN_VERSIONS, PAGED_VERSIONS, SharedRunParts, TABLE_VERSIONS,
    integers, seal, unseal, version_page,
};

/// The maximum number of versions in the table of a run. A run with more has pages instead, or
/// nothing in format 1.
pub(crate) const MAX_SHARED_VERSIONS: usize = 65_536;

/// Finds the positions of versions in the version table or the version pages of a run that is being
/// written.
pub(crate) trait VersionIndex {
    /// Whether they are stored in pages, and not in one table.
    fn is_paged(&self) -> bool;

    /// Finds the position of each version. Returns false if a version is missing.
    fn look_up(&self, versions: &[Version], positions: &mut Vec<i64>) -> bool;
}

impl VersionIndex for VersionTable {
    fn is_paged(&self) -> bool {
        false
    }

    fn look_up(&self, versions: &[Version], positions: &mut Vec<i64>) -> bool {
        look_up(versions, &self.0, positions)
    }
}

/// The versions of a run, ascending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VersionTable(Arc<[Version]>);

impl VersionTable {
    /// Makes a table by sorting the versions and removing duplicates.
    pub(crate) fn new(mut versions: Vec<Version>) -> Self {
        versions.dedup();
        versions.sort_unstable();
        versions.dedup();
        Self(versions.into())
    }

    /// The versions, ascending.
    pub(crate) fn versions(&self) -> &[Version] {
        &self.0
    }

    /// Appends the table as a checksummed value.
    pub(crate) fn encode(&self, density: EncodingDensity, out: &mut Vec<u8>) {
        seal(out, 1, |out| put_table(out, &self.0, density));
    }

    /// Decodes a table and checks its checksum.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, InvalidBlock> {
        let (_, mut reader) = unseal(bytes)?;
        let table = take_table(&mut reader, MAX_SHARED_VERSIONS)?;
        reader.finish()?;
        Ok(Self(table.into()))
    }
}

fn put_table(out: &mut Vec<u8>, table: &[Version], density: EncodingDensity) {
    let numbers: Vec<i64> = table.iter().map(|version| version.0.cast_signed()).collect();
    put_varint(out, table.len() as u64);
    integers::encode(out, &numbers, density);
}

fn take_table(reader: &mut Reader<'_>, most: usize) -> Result<Vec<Version>, InvalidBlock> {
    let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
    if count == 0 || count > most {
        return Err(InvalidBlock::Invalid("impossible version count"));
    }
    let numbers = integers::decode(reader, count)?.into_iter();
    let table: Vec<Version> = numbers.map(|number| Version(number.cast_unsigned())).collect();
    if table.is_sorted_by(|a, b| a < b) {
        Ok(table)
    } else {
        Err(InvalidBlock::Invalid("versions do not ascend"))
    }
}

/// Appends the versions of rows, as their positions among the versions of the run. If the run has
/// no versions or lacks one, it appends a table for this block alone, and the positions in that
/// table. Returns the flags that say which form it has used.
pub(super) fn encode_rows(
    out: &mut Vec<u8>,
    versions: &[Version],
    shared: Option<&dyn VersionIndex>,
    density: EncodingDensity,
    width: usize,
    positions: &mut Vec<i64>,
) -> u8 {
    if let Some(shared) = shared
        && shared.look_up(versions, positions)
    {
        integers::encode_for_all_columns(out, positions, density, width);
        return if shared.is_paged() { PAGED_VERSIONS } else { TABLE_VERSIONS };
    }
    let table = VersionTable::new(versions.to_vec());
    put_table(out, &table.0, density);
    if table.0.len() > 1 {
        look_up(versions, &table.0, positions);
        integers::encode_for_all_columns(out, positions, density, width);
    }
    OWN_VERSIONS
}

/// Finds the index of each version in a table. Returns false if a version is missing.
fn look_up(versions: &[Version], table: &[Version], positions: &mut Vec<i64>) -> bool {
    /// The size of a cache of lookups. It helps because rows of different series come from the same
    /// few batches.
    const CACHE_SLOTS: usize = 1024;
    let mut recent = [(Version(0), u32::MAX); CACHE_SLOTS];
    positions.clear();
    positions.reserve(versions.len());
    for version in versions {
        // The low bits of a version are a counter or nanoseconds.
        let slot = &mut recent[(version.0 ^ version.0 >> 20) as usize % CACHE_SLOTS];
        if slot.0 != *version || slot.1 == u32::MAX {
            match table.binary_search(version) {
                Ok(position) => *slot = (*version, position as u32),
                Err(_) => return false,
            }
        }
        positions.push(i64::from(slot.1));
    }
    true
}

/// Reads the versions of `rows` rows.
pub(super) fn decode_rows(
    section: &[u8],
    rows: usize,
    kind: u8,
    shared: SharedRunParts<'_>,
) -> Result<Vec<Version>, InvalidBlock> {
    let mut reader = Reader::new(section);
    let own;

    let table = match kind {
        TABLE_VERSIONS => shared.table.ok_or(InvalidBlock::NoVersionTable)?.versions(),
        PAGED_VERSIONS => {
            let positions = integers::decode(&mut reader, rows)?;
            reader.finish()?;
            return version_page::resolve(shared, positions);
        }
        _ => {
            own = take_table(&mut reader, rows)?;
            if let [only] = own[..] {
                reader.finish()?;
                return Ok(vec![only; rows]);
            }
            &own
        }
    };

    let positions = integers::decode(&mut reader, rows)?;
    reader.finish()?;

    // Checking all positions first keeps the second loop free of exits, and lets it reuse their
    // memory.
    if positions
        .iter()
        .fold(false, |any, position| any | (position.cast_unsigned() >= table.len() as u64))
    {
        return Err(InvalidBlock::Invalid("a row's version is not in the version table"));
    }
    Ok(positions.into_iter().map(|position| table[position as usize]).collect())
}
