//! Encodes the *version pages* of a run. A row stores only the position of its write's version in
//! the run's sorted list of versions. If that list is too long for one table, it is cut into pages.
//!
//! A series has a row in few of the writes, so its block needs single versions from many pages. A
//! page therefore allows random access without decoding, and needs no cache: it stores the distance
//! of each version from a straight line, bit-packed at a fixed width.
//!
//! Invariant: all pages but the last have [`VERSIONS`] versions, so the position of a version
//! determines its page.

use quorate_protocol::{
    batch::codec::{Reader, put_varint},
    id::Version,
};

use super::{InvalidBlock, SharedRunParts, shared};

/// The versions of a full page.
pub(crate) const VERSIONS: usize = 256;

/// The slot of a page, which is its key among the entries that the blocks of a run share. Slot
/// `i64::MIN` is that of the version table.
pub(crate) const fn slot(page: usize) -> i64 {
    (i64::MIN + 1).wrapping_add(page as i64)
}

/// The entry of a page with these ascending versions.
pub(crate) fn encode(page: usize, versions: &[Version]) -> Vec<u8> {
    // The line runs from the first version to the last. It is then lowered by `least`, so that no
    // offset is negative.
    let first = versions[0].0;
    let last = versions[versions.len() - 1].0;
    let step = (last - first) / (versions.len() as u64 - 1).max(1);
    let offsets =
        (0..).zip(versions).map(|(at, version)| version.0.wrapping_sub(first + at * step));
    let least = offsets.clone().map(u64::cast_signed).min().unwrap_or(0).cast_unsigned();
    let offsets = offsets.map(|offset| offset.wrapping_sub(least));
    let width = u64::BITS - offsets.clone().max().unwrap_or(0).leading_zeros();

    // The header has the count less one, the width in bits, and the line's base and step.
    let mut out = vec![(versions.len() - 1) as u8, width as u8];
    out.extend_from_slice(&first.wrapping_add(least).to_le_bytes());
    put_varint(&mut out, step);

    // Pack the offsets, lowest bits first.
    let mut bits = 0_u128;
    let mut count = 0;
    for offset in offsets {
        bits |= u128::from(offset) << count;
        count += width;
        while count >= 8 {
            out.push(bits as u8);
            bits >>= 8;
            count -= 8;
        }
    }
    if count > 0 {
        out.push(bits as u8);
    }
    shared::entry(slot(page), &out)
}

/// A page whose checksum and length were checked.
pub(crate) struct VersionPage<'a> {
    count: usize,
    /// The number of bits of each offset.
    width: usize,
    /// The version at position `i` is `base + i * step`, plus its offset.
    base: u64,
    step: u64,
    bits: &'a [u8],
}

impl<'a> VersionPage<'a> {
    /// Finds a page of a run.
    pub(crate) fn of(shared: SharedRunParts<'a>, page: usize) -> Result<Self, InvalidBlock> {
        Self::decode(shared.content(slot(page))?)
    }

    /// Reads the content of an entry.
    pub(crate) fn decode(content: &'a [u8]) -> Result<Self, InvalidBlock> {
        let mut reader = Reader::new(content);
        let count = usize::from(reader.u8()?) + 1;
        let width = usize::from(reader.u8()?);
        let base = u64::from_le_bytes(reader.array()?);
        let step = reader.varint()?;
        let bits = reader.rest();
        if width > 64 || bits.len() != (count * width).div_ceil(8) {
            return Err(InvalidBlock::Invalid("a page of the version table has the wrong length"));
        }
        Ok(Self { count, width, base, step, bits })
    }

    /// The version at a position within the page.
    pub(crate) fn get(&self, at: usize) -> Option<Version> {
        let start = at * self.width;
        let mut word = [0; 16];
        let bytes = self.bits.get(start / 8..).filter(|_| at < self.count)?;
        let len = bytes.len().min(word.len());
        word[..len].copy_from_slice(&bytes[..len]);
        let offset = (u128::from_le_bytes(word) >> (start % 8) & ((1 << self.width) - 1)) as u64;
        let line = self.base.wrapping_add(self.step.wrapping_mul(at as u64));
        Some(Version(line.wrapping_add(offset)))
    }

    /// The position of a version.
    pub(crate) fn find(&self, version: Version) -> Option<usize> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = usize::midpoint(low, high);
            if self.get(middle)? < version { low = middle + 1 } else { high = middle }
        }
        (self.get(low) == Some(version)).then_some(low)
    }
}

/// Looks up the versions at these positions in the version pages of a run.
pub(super) fn resolve(
    shared: SharedRunParts<'_>,
    positions: Vec<i64>,
) -> Result<Vec<Version>, InvalidBlock> {
    const VERSION_NOT_FOUND: InvalidBlock =
        InvalidBlock::Invalid("a row's version is not in the version table");
    // The series in one block come back to the same few pages, so a direct-mapped cache keeps them.
    let mut recent: [Option<(usize, VersionPage<'_>)>; 64] = [const { None }; 64];
    let version = |position: i64| {
        let position = usize::try_from(position).map_err(|_| VERSION_NOT_FOUND)?;
        let number = position / VERSIONS;
        let at = position % VERSIONS;
        let version = match &mut recent[number % 64] {
            Some((known, page)) if *known == number => page.get(at),
            other => other.insert((number, VersionPage::of(shared, number)?)).1.get(at),
        };
        version.ok_or(VERSION_NOT_FOUND)
    };
    positions.into_iter().map(version).collect()
}
