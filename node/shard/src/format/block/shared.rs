//! Deduplicates the data that the blocks of a run have in common: their versions, and lists of
//! times or versions that several series have.
//!
//! A *section* is the encoded times or versions of a block. Shared data is stored in *entries*
//! beside the run's blocks, each under a number that is called its *slot*.
//!
//! Series that are scraped together have the same times and come in the same writes. Their blocks
//! store such a section only the first time. From the second time on, they refer to a shared list.
//!
//! Invariant: every shared entry has a checksum and names its own slot, so a block never decodes
//! with a wrong entry.

use std::{collections::HashMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::batch::codec::{Reader, put_varint};
use xxhash_rust::xxh3::xxh3_128;

use super::{InvalidBlock, TIMES_IN_LIST, VersionTable, seal, unseal};

/// A section of up to this many bytes is not shared, because it is not worth a lookup.
const MAX_UNSHARED_BYTES: usize = 32;
/// The same limit for times. It is below the size of evenly spaced times, because even those matter
/// beside values that hardly change.
const MAX_UNSHARED_TIME_BYTES: usize = 20;
/// The maximum number of sections that a writer remembers. They take 3 MiB.
const MAX_REMEMBERED_SECTIONS: usize = 56_000;

/// The entries that a run has besides its blocks.
pub(crate) trait SharedEntries {
    /// The entry with this slot. In its key, the slot takes the place of a block's time.
    fn get(&self, slot: i64) -> Option<&[u8]>;
}

impl SharedEntries for () {
    fn get(&self, _: i64) -> Option<&[u8]> {
        None
    }
}

/// The shared data of a run that its blocks may refer to.
#[derive(Clone, Copy)]
pub(crate) struct SharedRunParts<'a> {
    pub(crate) table: Option<&'a VersionTable>,
    pub(crate) entries: &'a dyn SharedEntries,
}

impl<'a> From<Option<&'a VersionTable>> for SharedRunParts<'a> {
    fn from(table: Option<&'a VersionTable>) -> Self {
        Self { table, entries: &() }
    }
}

impl<'a> SharedRunParts<'a> {
    /// The content of the entry in a slot.
    pub(super) fn content(self, slot: i64) -> Result<&'a [u8], InvalidBlock> {
        self.entries
            .get(slot)
            .and_then(|entry| content(slot, entry))
            .ok_or(InvalidBlock::NoSharedEntry)
    }

    /// Returns `section` itself, or with `is_list` the content of the shared list that it refers
    /// to.
    pub(super) fn section(
        self,
        section: &'a [u8],
        is_list: bool,
    ) -> Result<&'a [u8], InvalidBlock> {
        if is_list { self.content(slot_in(section)?) } else { Ok(section) }
    }
}

/// The slot of the list that a section names.
pub(super) fn slot_in(section: &[u8]) -> Result<i64, InvalidBlock> {
    let mut reader = Reader::new(section);
    let slot = i64::try_from(reader.varint()?).map_err(|_| InvalidBlock::NoSharedEntry)?;
    reader.finish()?;
    Ok(slot)
}

/// Encodes the entry for a slot: a checksum, the format, the slot and the content.
pub(super) fn entry(slot: i64, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(content.len() + 13);
    seal(&mut out, 2, |out| {
        out.extend_from_slice(&slot.to_le_bytes());
        out.extend_from_slice(content);
    });
    out
}

/// The content of an entry, unless it is damaged or belongs into another slot.
pub(super) fn content(slot: i64, entry: &[u8]) -> Option<&[u8]> {
    unseal(entry).ok()?.1.rest().strip_prefix(&slot.to_le_bytes())
}

/// The lists of a run that is being written. All its encoders share them.
#[derive(Default)]
pub(crate) struct SharedLists(Mutex<SeenSections>);

#[derive(Default)]
struct SeenSections {
    /// The sections that were seen, by the hash of their numbers. A section that has a shared list
    /// has its slot and its flags here.
    sections_by_hash: HashMap<u128, Option<(u32, u8)>>,
    /// The number of lists so far, which is the slot of the next one.
    count: u32,
    /// The entries that the writer has not taken yet.
    new: Vec<(i64, Vec<u8>)>,
}

impl SharedLists {
    /// The slots and values of the lists that were made since the last call.
    pub(crate) fn take_new(&self) -> Vec<(i64, Vec<u8>)> {
        std::mem::take(&mut self.0.locked().new)
    }

    /// Appends the section for some numbers, or the slot of a shared list that has that section.
    /// `encode` appends the section and returns its flags. This function returns those flags, plus
    /// `in_list` if it has used a list.
    pub(super) fn put(
        &self,
        out: &mut Vec<u8>,
        numbers: impl Iterator<Item = [u8; 8]>,
        in_list: u8,
        encode: impl FnOnce(&mut Vec<u8>) -> u8,
    ) -> u8 {
        let hash = xxh3_128(numbers.collect::<Vec<_>>().as_flattened()) ^ u128::from(in_list);
        let listed = self.0.locked().sections_by_hash.get(&hash).copied().flatten();

        let start = out.len();
        let (slot, flags) = match listed {
            Some(listed) => listed,
            None => {
                let flags = encode(out);
                let short = if in_list == TIMES_IN_LIST {
                    MAX_UNSHARED_TIME_BYTES
                } else {
                    MAX_UNSHARED_BYTES
                };
                let is_long = out.len() - start > short;
                match is_long
                    .then(|| self.0.locked().remember_section(hash, &out[start..], flags))
                    .flatten()
                {
                    Some(listed) => listed,
                    None => return flags,
                }
            }
        };

        out.truncate(start);
        put_varint(out, slot.into());
        flags | in_list
    }
}

impl SeenSections {
    /// Remembers a section, and gives it a list if it was seen before.
    fn remember_section(&mut self, hash: u128, section: &[u8], flags: u8) -> Option<(u32, u8)> {
        let Some(listed) = self.sections_by_hash.get_mut(&hash) else {
            if self.sections_by_hash.len() >= MAX_REMEMBERED_SECTIONS {
                // Forget only about a quarter. Forgetting everything would find no repeats at all
                // if there are slightly more lists than fit.
                self.sections_by_hash
                    .retain(|known, _| !(known ^ hash).count_ones().is_multiple_of(4));
            }
            self.sections_by_hash.insert(hash, None);
            return None;
        };
        if listed.is_none() {
            let slot = i64::from(self.count);
            *listed = Some((self.count, flags));
            self.count += 1;
            self.new.push((slot, entry(slot, section)));
        }
        *listed
    }
}
