//! Reads an LMDB file page by page, without LMDB.
//!
//! LMDB trusts its file. A cut file ends the process with SIGBUS, and a flipped bit in a page header can end it too,
//! hide records, or take back the last commit. Invariant: if [`read`] succeeds, LMDB finds exactly the records that
//! `read` has shown, and reuses no page that is in use. The file is read with `read(2)` only, so a bad sector is an
//! error. Only tables with plain keys and single values are supported. Called by [`super::inspect`].
#![allow(clippy::host_endian_bytes, reason = "LMDB writes numbers in the order of its host")]

use std::{collections::BTreeSet, fs::File, io, os::unix::fs::FileExt, path::Path};

use super::error::StoreError;
use crate::shard::EnvError;

/// Bytes of a page number, a size or a transaction id.
const WORD: usize = size_of::<usize>();
const PAGE_HEADER: usize = WORD + 8;
const NODE_HEADER: usize = 8;
/// Bytes of the description of a tree.
const TREE: usize = 8 + 5 * WORD;
/// Where the trees of free pages and of table names are described in a commit page.
const TREES: usize = PAGE_HEADER + 8 + 2 * WORD;
const COMMIT: usize = TREES + 2 * TREE + 2 * WORD;
const MAGIC_AND_VERSION: [u32; 2] = [0xbeef_c0de, 1];

// Kinds of pages.
const BRANCH: usize = 1;
const LEAF: usize = 2;
const OVERFLOW: usize = 4;
const META: usize = 8;
// Kinds of records in a leaf.
const BIG_VALUE: usize = 1;
const TABLE: usize = 2;
/// The flag of the tree of free pages, whose keys are words.
const INTEGER_KEYS: usize = 8;
/// LMDB's limit.
const MAX_DEPTH: usize = 32;

type Checked<T> = Result<T, StoreError>;

/// Shows `visit` the table, key and value of every record of the last commit, in order.
///
/// # Errors
/// [`StoreError::Corrupt`] if the structure of the file is damaged, [`EnvError::Unreadable`], and those of `visit`.
pub(super) fn read(
    path: &Path,
    mut visit: impl FnMut(&[u8], &[u8], &[u8]) -> Checked<()>,
) -> Checked<()> {
    let file = File::open(path)?;
    let source = Source { length: file.metadata()?.len(), file, path };
    let [older, newest] = source.commits()?;
    let mut walk = Walk::of(&source, &newest);
    // A commit files the pages that it frees under its own id. This proves the id, which has no checksum.
    let freed_by = walk.free_pages()?;
    ensure(freed_by.is_none_or(|id| id == newest.id), "id of the last commit")?;
    // LMDB never reads the older commit, so other damage there does no harm.
    let freed_by = Walk::of(&source, &older).free_pages().ok().flatten();
    ensure(freed_by.is_none_or(|id| id < newest.id), "order of the commits")?;

    let mut tables = Vec::new();
    walk.tree(&newest.tables, 0, TABLE, &mut |name, tree| {
        tables.push((name.to_vec(), Tree::parse(tree)?));
        Ok(())
    })?;
    for (name, tree) in tables {
        walk.tree(&tree, 0, 0, &mut |key, value| visit(&name, key, value))?;
    }
    ensure(walk.taken.last().copied().unwrap_or(1) == newest.last_page, "number of pages")
}

const fn ensure(holds: bool, what: &'static str) -> Checked<()> {
    if holds { Ok(()) } else { Err(StoreError::Corrupt { what }) }
}

fn part(bytes: &[u8], at: usize, length: usize) -> Checked<&[u8]> {
    let part = bytes.get(at..).and_then(|rest| rest.get(..length));
    part.ok_or(StoreError::Corrupt { what: "page layout" })
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Checked<[u8; N]> {
    let array = bytes.get(at..).and_then(<[u8]>::first_chunk).copied();
    array.ok_or(StoreError::Corrupt { what: "page layout" })
}

fn short(bytes: &[u8], at: usize) -> Checked<usize> {
    Ok(u16::from_ne_bytes(array(bytes, at)?).into())
}

fn long(bytes: &[u8], at: usize) -> Checked<u32> {
    Ok(u32::from_ne_bytes(array(bytes, at)?))
}

fn word(bytes: &[u8], at: usize) -> Checked<u64> {
    Ok(usize::from_ne_bytes(array(bytes, at)?) as u64)
}

/// The description of a B-tree.
struct Tree {
    flags: usize,
    depth: usize,
    records: u64,
    root: u64,
}

impl Tree {
    fn parse(bytes: &[u8]) -> Checked<Self> {
        ensure(bytes.len() == TREE, "table")?;
        let (flags, depth) = (short(bytes, 4)?, short(bytes, 6)?);
        let (records, root) = (word(bytes, 8 + 3 * WORD)?, word(bytes, 8 + 4 * WORD)?);
        Ok(Self { flags, depth, records, root })
    }
}

/// One of the first two pages, which commits write in turn.
struct Commit {
    page_bytes: usize,
    free: Tree,
    tables: Tree,
    last_page: u64,
    id: u64,
}

struct Source<'p> {
    file: File,
    path: &'p Path,
    length: u64,
}

impl Source<'_> {
    fn bytes(&self, at: u64, length: usize) -> Checked<Vec<u8>> {
        ensure(at.saturating_add(length as u64) <= self.length, "length of the file")?;
        let mut bytes = vec![0; length];
        let unreadable =
            |source: io::Error| EnvError::Unreadable { path: self.path.to_owned(), at, source };
        self.file.read_exact_at(&mut bytes, at).map_err(unreadable)?;
        Ok(bytes)
    }

    fn commit(&self, at: u64) -> Checked<Commit> {
        let page = self.bytes(at, COMMIT)?;
        let said = [long(&page, PAGE_HEADER)?, long(&page, PAGE_HEADER + 4)?];
        ensure(short(&page, WORD + 2)? == META && said == MAGIC_AND_VERSION, "file header")?;
        Ok(Commit {
            page_bytes: long(&page, TREES)? as usize,
            free: Tree::parse(part(&page, TREES, TREE)?)?,
            tables: Tree::parse(part(&page, TREES + TREE, TREE)?)?,
            last_page: word(&page, TREES + 2 * TREE)?,
            id: word(&page, TREES + 2 * TREE + WORD)?,
        })
    }

    /// The commit before the last one, and the last one.
    fn commits(&self) -> Checked<[Commit; 2]> {
        let even = self.commit(0)?;
        ensure(even.page_bytes >= COMMIT, "page size")?;
        let odd = self.commit(even.page_bytes as u64)?;
        ensure(odd.page_bytes == even.page_bytes, "page size")?;
        let in_turn = even.id % 2 == 0 && even.id.abs_diff(odd.id) == 1;
        ensure(in_turn || (even.id, odd.id) == (0, 0), "order of the commits")?;
        Ok(if odd.id > even.id { [even, odd] } else { [odd, even] })
    }
}

type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Checked<()> + 'v;

/// A pass over the pages of one commit.
struct Walk<'w> {
    source: &'w Source<'w>,
    commit: &'w Commit,
    /// The pages that were found in a tree or in the list of free pages.
    taken: BTreeSet<u64>,
}

/// The state of a pass over one tree.
struct Within {
    integer_keys: bool,
    /// The kind of its records, apart from [`BIG_VALUE`].
    kind: usize,
    records: u64,
    /// The last key, and whether it was that of a record: a branch's key may be repeated by the next record.
    last: Option<(Vec<u8>, bool)>,
}

impl Within {
    fn pass(&mut self, key: &[u8], is_record: bool) -> Checked<()> {
        let key = if self.integer_keys { word(key, 0)?.to_be_bytes().to_vec() } else { key.into() };
        let next = Some((key, is_record));
        ensure(self.last < next, "order of the keys")?;
        self.last = next;
        Ok(())
    }
}

impl<'w> Walk<'w> {
    const fn of(source: &'w Source<'w>, commit: &'w Commit) -> Self {
        Self { source, commit, taken: BTreeSet::new() }
    }

    fn take(&mut self, page: u64) -> Checked<()> {
        let exists = (2..=self.commit.last_page).contains(&page);
        ensure(exists && self.taken.insert(page), "page number")
    }

    /// Reads `length` bytes from the start of a page of this kind.
    fn page(&mut self, number: u64, kind: usize, length: usize) -> Checked<Vec<u8>> {
        self.take(number)?;
        let at = number.saturating_mul(self.commit.page_bytes as u64);
        let page = self.source.bytes(at, length)?;
        ensure(word(&page, 0)? == number && short(&page, WORD + 2)? == kind, "page header")?;
        Ok(page)
    }

    /// Takes all free pages, and returns the id of the last commit that has freed any.
    fn free_pages(&mut self) -> Checked<Option<u64>> {
        let (mut free, mut last) = (Vec::new(), None);
        let commit = self.commit;
        self.tree(&commit.free, INTEGER_KEYS, 0, &mut |id, list| {
            ensure(id.len() == WORD, "list of free pages")?;
            last = Some(word(id, 0)?);
            for place in 1..=word(list, 0)? as usize {
                free.push(word(list, place * WORD)?);
            }
            Ok(())
        })?;
        free.into_iter().try_for_each(|page| self.take(page))?;
        Ok(last)
    }

    fn tree(
        &mut self,
        tree: &Tree,
        flags: usize,
        kind: usize,
        visit: &mut Visit<'_>,
    ) -> Checked<()> {
        let is_empty = tree.root == usize::MAX as u64;
        let has_depth = is_empty == (tree.depth == 0) && tree.depth <= MAX_DEPTH;
        ensure(tree.flags == flags && has_depth, "table")?;
        let integer_keys = flags == INTEGER_KEYS;
        let mut within = Within { integer_keys, kind, records: 0, last: None };
        if !is_empty {
            self.descend(tree.root, tree.depth, &mut within, visit)?;
        }
        ensure(within.records == tree.records, "number of records")
    }

    fn descend(
        &mut self,
        number: u64,
        depth: usize,
        within: &mut Within,
        visit: &mut Visit<'_>,
    ) -> Checked<()> {
        let kind = if depth > 1 { BRANCH } else { LEAF };
        let page = self.page(number, kind, self.commit.page_bytes)?;
        for (place, at) in nodes(&page)?.into_iter().enumerate() {
            let (size, flags) = (long(&page, at)?, short(&page, at + 4)?);
            let key = part(&page, at + NODE_HEADER, short(&page, at + 6)?)?;
            if kind == BRANCH {
                // The first key of a branch is never compared.
                if place > 0 {
                    within.pass(key, false)?;
                }
                let child = u64::from(size) | if WORD > 4 { (flags as u64) << 32 } else { 0 };
                self.descend(child, depth - 1, within, visit)?;
                continue;
            }
            within.pass(key, true)?;
            within.records += 1;
            ensure(flags & !BIG_VALUE == within.kind, "kind of a record")?;
            let behind = at + NODE_HEADER + key.len();
            if flags & BIG_VALUE == 0 {
                visit(key, part(&page, behind, size as usize)?)?;
            } else {
                visit(key, &self.big_value(word(&page, behind)?, size as usize)?)?;
            }
        }
        Ok(())
    }

    /// Reads a value that has pages of its own.
    fn big_value(&mut self, first: u64, size: usize) -> Checked<Vec<u8>> {
        let mut pages = self.page(first, OVERFLOW, PAGE_HEADER.saturating_add(size))?;
        let (count, page_bytes) =
            (u64::from(long(&pages, WORD + 4)?), self.commit.page_bytes as u64);
        let room = pages.len() as u64..=self.source.length;
        ensure(room.contains(&(count * page_bytes)), "page header")?;
        (first + 1..first + count).try_for_each(|page| self.take(page))?;
        Ok(pages.split_off(PAGE_HEADER))
    }
}

/// Where the nodes of a branch or leaf begin. The free space of the page must end at the lowest of them, because LMDB
/// writes the next node there.
fn nodes(page: &[u8]) -> Checked<Vec<usize>> {
    let (lower, upper) = (short(page, WORD + 4)?, short(page, WORD + 6)?);
    let nodes = (PAGE_HEADER..lower).step_by(2).map(|at| short(page, at));
    let nodes = nodes.collect::<Checked<Vec<usize>>>()?;
    let fits = lower % 2 == 0 && lower <= upper && nodes.iter().min() == Some(&upper);
    ensure(fits && nodes.iter().all(|at| at % 2 == 0), "page layout")?;
    Ok(nodes)
}
