//! The layout of LMDB's pages (data format 1), as far as audits and searches need it.
//!
//! Invariant: parsing accepts any bytes, and returns `None` for bytes that LMDB would not have
//! written. Nothing here reads a file.
#![expect(clippy::host_endian_bytes, reason = "LMDB's files have the byte order of their machine")]

use std::ops::Range;

/// Page numbers, transaction ids and counts have the size of a pointer.
const WORD_BYTES: usize = size_of::<usize>();
/// Each page begins with its number, two unused bytes, its flags, and the bounds of its free space.
pub(super) const PAGE_HEADER_BYTES: usize = WORD_BYTES + 8;
/// The number of meta pages at the start of the file.
pub(super) const META_PAGES: usize = 2;
/// The used part of a meta page: header, magic, version, address, map size, two trees, last page,
/// transaction id.
pub(super) const META_BYTES: usize = TREES_OFFSET + 2 * TREE_HEADER_BYTES + 2 * WORD_BYTES;
/// The offset of the two tree descriptions in a meta page.
pub(super) const TREES_OFFSET: usize = PAGE_HEADER_BYTES + 8 + 2 * WORD_BYTES;
/// A tree is described by a page size, flags, its depth, three counts of pages, its entries and its
/// root.
const TREE_HEADER_BYTES: usize = 8 + 5 * WORD_BYTES;
/// A node begins with the size of its value, its flags, and the size of its key.
const NODE_HEADER_BYTES: usize = 8;

const MAGIC: u32 = 0xbeef_c0de;
const VERSION: u32 = 1;

// Flags of pages.
const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;
const OVERFLOW_PAGE: u16 = 4;
const META_PAGE: u16 = 8;

// Flags of the nodes of a leaf: the value is in the node, has pages of its own, or describes a
// named table.
pub(super) const INLINE: u16 = 0;
pub(super) const LARGE: u16 = 1;
pub(super) const TABLE: u16 = 2;

// Flags of trees. The tree of free pages also records how the environment was created.
const INTEGER_KEYS: u16 = 8;
const NO_SUBDIRECTORY: u16 = 0x4000;

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn word(bytes: &[u8], at: usize) -> Option<usize> {
    Some(usize::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn is_page(bytes: &[u8], number: usize, flags: u16) -> bool {
    word(bytes, 0) == Some(number) && read_u16(bytes, WORD_BYTES + 2) == Some(flags)
}

/// The description of a B-tree.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BTreeHeader {
    flags: u16,
    pub(super) depth: usize,
    pub(super) entries: usize,
    /// `None` if the tree is empty.
    pub(super) root: Option<usize>,
}

impl BTreeHeader {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let tree = Self {
            flags: read_u16(bytes, 4)?,
            depth: read_u16(bytes, 6)?.into(),
            entries: word(bytes, 8 + 3 * WORD_BYTES)?,
            root: Some(word(bytes, 8 + 4 * WORD_BYTES)?).filter(|root| *root != usize::MAX),
        };
        (bytes.len() == TREE_HEADER_BYTES).then_some(tree)
    }

    /// Whether the tree has the flags of the free list or, if `free_pages` is false, those of a
    /// plain table.
    pub(super) const fn has_flags_of(&self, free_pages: bool) -> bool {
        if free_pages { self.flags & !NO_SUBDIRECTORY == INTEGER_KEYS } else { self.flags == 0 }
    }
}

/// A commit, as a meta page describes it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MetaPage {
    pub(super) page_bytes: usize,
    /// The tree that lists the free pages.
    pub(super) free: BTreeHeader,
    /// The tree that lists the named tables.
    pub(super) main: BTreeHeader,
    pub(super) last_page: usize,
    pub(super) transaction: usize,
}

impl MetaPage {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let tree = |at| BTreeHeader::parse(bytes.get(at..at + TREE_HEADER_BYTES)?);
        let meta = Self {
            page_bytes: read_u32(bytes, TREES_OFFSET)? as usize,
            free: tree(TREES_OFFSET)?,
            main: tree(TREES_OFFSET + TREE_HEADER_BYTES)?,
            last_page: word(bytes, TREES_OFFSET + 2 * TREE_HEADER_BYTES)?,
            transaction: word(bytes, TREES_OFFSET + 2 * TREE_HEADER_BYTES + WORD_BYTES)?,
        };
        let kind = (
            read_u16(bytes, WORD_BYTES + 2)?,
            read_u32(bytes, PAGE_HEADER_BYTES)?,
            read_u32(bytes, PAGE_HEADER_BYTES + 4)?,
        );
        let has_size =
            meta.page_bytes.is_power_of_two() && (512..=65_536).contains(&meta.page_bytes);
        (kind == (META_PAGE, MAGIC, VERSION) && has_size).then_some(meta)
    }
}

/// An entry of a leaf, or a child of a branch.
pub(super) struct PageNode<'a> {
    /// The size of the value.
    pub(super) size: usize,
    pub(super) flags: u16,
    pub(super) key: &'a [u8],
    /// The value, or the number of its first page if it is [`LARGE`].
    pub(super) data: &'a [u8],
}

impl<'a> PageNode<'a> {
    fn parse(bytes: &'a [u8], is_leaf: bool) -> Option<Self> {
        let size = read_u32(bytes, 0)? as usize;
        let flags = read_u16(bytes, 4)?;
        let (key, rest) =
            bytes.get(NODE_HEADER_BYTES..)?.split_at_checked(read_u16(bytes, 6)?.into())?;
        let data = match (is_leaf, flags) {
            (false, _) => &[],
            (true, LARGE) => rest.get(..WORD_BYTES)?,
            (true, _) => rest.get(..size)?,
        };
        Some(Self { size, flags, key, data })
    }

    /// The page that a node of a branch points to. Its number takes the place of size and flags.
    pub(super) const fn child(&self) -> usize {
        (self.size as u64 | (self.flags as u64) << 32) as usize
    }
}

/// The free space of a branch or a leaf. The offsets of the nodes come before it, and the nodes
/// themselves after it.
pub(super) fn free_space(page: &[u8]) -> Option<Range<usize>> {
    let lower = usize::from(read_u16(page, WORD_BYTES + 4)?);
    let upper = usize::from(read_u16(page, WORD_BYTES + 6)?);
    (PAGE_HEADER_BYTES < lower && lower <= upper && lower % 2 == 0).then_some(lower..upper)
}

pub(super) fn node_count(page: &[u8]) -> Option<usize> {
    Some((free_space(page)?.start - PAGE_HEADER_BYTES) / 2)
}

/// The offset of a node, whose index must be below [`node_count`].
fn node_offset(page: &[u8], at: usize) -> Option<usize> {
    read_u16(page, PAGE_HEADER_BYTES + 2 * at).map(usize::from)
}

/// A node, whose index must be below [`node_count`].
pub(super) fn node(page: &[u8], at: usize, is_leaf: bool) -> Option<PageNode<'_>> {
    PageNode::parse(page.get(node_offset(page, at)?..)?, is_leaf)
}

/// The key of a node, if the page has that many.
pub(super) fn key(page: &[u8], at: usize) -> Option<&[u8]> {
    if at < node_count(page)? { Some(node(page, at, false)?.key) } else { None }
}

/// The index of the first node from `low` on for whose key `is_before` does not hold.
pub(super) fn partition_point(
    page: &[u8],
    mut low: usize,
    is_before: impl Fn(&[u8]) -> bool,
) -> Option<usize> {
    let mut high = node_count(page)?;
    while low < high {
        let middle = (low + high) / 2;
        if is_before(node(page, middle, false)?.key) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Some(low)
}

/// Adds the offsets of the values that lie in a leaf itself.
pub(super) fn add_inline_values(leaf: &[u8], values: &mut Vec<Range<usize>>) -> Option<()> {
    for at in 0..node_count(leaf)? {
        let offset = node_offset(leaf, at)?;
        if read_u16(leaf, offset + 4)? == INLINE {
            let node = node(leaf, at, true)?;
            let start = offset + NODE_HEADER_BYTES + node.key.len();
            values.push(start..start + node.size);
        }
    }
    Some(())
}

/// The nodes of a branch or a leaf, in the order of their keys. LMDB packs them at the end of the
/// page without gaps, so a wrong offset, size or count shows as a gap or an overlap.
pub(super) fn nodes(page: &[u8], number: usize, is_leaf: bool) -> Option<Vec<PageNode<'_>>> {
    if !is_page(page, number, if is_leaf { LEAF_PAGE } else { BRANCH_PAGE }) {
        return None;
    }
    let upper = free_space(page)?.end;

    let mut nodes = Vec::new();
    let mut places = Vec::new();
    for index in 0..node_count(page)? {
        let at = node_offset(page, index)?;
        let node = node(page, index, is_leaf)?;
        places
            .push((at, (NODE_HEADER_BYTES + node.key.len() + node.data.len()).next_multiple_of(2)));
        nodes.push(node);
    }

    places.sort_unstable();
    let end = places.iter().try_fold(upper, |next, (at, size)| (*at == next).then_some(at + size));
    (end == Some(page.len())).then_some(nodes)
}

/// The number of pages that a large value of `size` bytes needs.
pub(super) const fn pages_for(size: usize, page_bytes: usize) -> usize {
    size.saturating_add(PAGE_HEADER_BYTES).div_ceil(page_bytes)
}

/// The number of pages that a large value has, according to the header of its first page.
pub(super) fn large_pages(header: &[u8], number: usize) -> Option<usize> {
    let pages = read_u32(header, WORD_BYTES + 4)? as usize;
    is_page(header, number, OVERFLOW_PAGE).then_some(pages)
}

/// The header of the first page of a large value.
pub(super) fn large_header(number: usize, pages: u32) -> Vec<u8> {
    [&number.to_ne_bytes()[..], &[0; 2], &OVERFLOW_PAGE.to_ne_bytes(), &pages.to_ne_bytes()]
        .concat()
}

/// The page numbers in a value of the free list, which begins with their count.
pub(super) fn free_pages(list: &[u8]) -> Option<Vec<usize>> {
    (1..=word(list, 0)?).map(|at| word(list, at * WORD_BYTES)).collect()
}
