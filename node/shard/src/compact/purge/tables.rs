//! Copies the tables of series into the *draft*, the new file of a purge, without the series that
//! have no values left. An entry of these tables is either plain, or a compressed *page* of many
//! entries, which a dense pass has written.
//!
//! Invariants: the caller holds the shard's write lock, so the tables do not change. Each table is
//! read and appended to in its own order, which fills the draft's pages and writes each of them
//! once. Entries in compressed pages stay in compressed pages. The draft never reuses a series id.

use std::ops::Bound;

use heed::{MdbError, RoTxn};

use crate::{
    build::{append::TableAppender, work::WriteJob},
    error::ShardError,
    fault::Step,
    format::{
        checksum::TableId,
        index::{self, set::IdSet},
        packed::{PackedPage, PagePacker, is_page},
        series::{self, KeyPacker, SeriesId},
    },
    lmdb::Table,
    store::handle::OpenShard,
};

/// Entries for the draft. The entries of each table ascend.
type DraftEntries = Vec<(TableId, Vec<u8>, Vec<u8>)>;

/// Copies all series except for `freed` from the source into the draft of `work`.
pub(super) fn copy(source: &OpenShard, job: WriteJob<'_>, freed: &IdSet) -> Result<(), ShardError> {
    let mut draft = TableAppender::new(job);

    // Reads the series id at the end of a key. The result is `None` if the key is damaged, and
    // `Some(None)` if the series is freed.
    let kept = |key: &[u8]| {
        Some(SeriesId::from_be_bytes(*key.last_chunk()?))
            .map(|id| (!freed.contains(id)).then_some(id))
    };

    // Copy the keys by id. Pages are packed again, which also makes their entries in `Keys`.
    let mut keys = KeyPacker::default();
    copy_table(source, &mut draft, TableId::Ids, |key, value, out| {
        if !is_page(key) {
            out.extend(kept(key)?.map(|_| (TableId::Ids, key.to_vec(), value.to_vec())));
            return Some(());
        }
        for (id, key) in PackedPage::decode(key, value)?.iter() {
            if let Some(id) = kept(id)? {
                keys.add(id, key);
            }
        }
        out.extend(std::iter::from_fn(|| keys.take(true)).flatten());
        Some(())
    })?;

    // So only the plain entries of `Keys` are left to copy.
    copy_table(source, &mut draft, TableId::Keys, |key, value, out| {
        if !is_page(key) && kept(key)?.is_some() {
            out.push((TableId::Keys, key.to_vec(), value.to_vec()));
        }
        Some(())
    })?;

    // The entries of one hash are numbered without gaps, so the remaining ones are renumbered.
    let mut next: Option<(u64, u32)> = None;
    copy_table(source, &mut draft, TableId::Series, |key, id, out| {
        if !freed.contains(SeriesId::from_le_bytes(id.try_into().ok()?)) {
            let hash = u64::from_be_bytes(*key.first_chunk()?);
            let ordinal = next.filter(|(last, _)| *last == hash).map_or(0, |(_, ordinal)| ordinal);
            out.push((TableId::Series, series::series_key(hash, ordinal).to_vec(), id.to_vec()));
            next = Some((hash, ordinal + 1));
        }
        Some(())
    })?;

    // Remove the freed series from the posting lists of the tag index.
    copy_table(source, &mut draft, TableId::Index, |key, value, out| {
        let mut add = |(key, value)| out.push((TableId::Index, key, value));
        if !is_page(key) {
            rest_of_chunk(key, value, freed)?.into_iter().for_each(add);
            return Some(());
        }
        let mut packer = PagePacker::default();
        for (key, value) in PackedPage::decode(key, value)?.iter() {
            for (key, value) in rest_of_chunk(key, value, freed)? {
                packer.add(key, value);
            }
        }
        std::iter::from_fn(|| packer.take(true)).for_each(|page| add((page.key, page.value)));
        Some(())
    })?;

    let env = &source.env;
    let next =
        env.read(|txn, tables| series::next_id(txn, tables).map_err(|error| env.wrap(error)))?;
    job.commit(Step::Commit, |txn, tables| {
        draft.store_rest(txn, tables)?;
        series::take_ids(txn, tables, next.saturating_sub(1))
    })?;
    job.at(Step::Committed)
}

/// Removes the `freed` series from a chunk of a posting list, and returns the chunks that remain.
/// Returns `None` if the chunk is damaged.
fn rest_of_chunk(key: &[u8], value: &[u8], freed: &IdSet) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let (list, mut ids) = index::read_chunk(key, value)?;
    let all = ids.len();
    ids.retain(|id| !freed.contains(*id));
    Some(if ids.len() == all {
        vec![(key.to_vec(), value.to_vec())]
    } else {
        index::chunks(list, &ids).collect()
    })
}

/// Copies one table. `keep` is called with each entry and adds the entries that replace it in the
/// draft. It returns `None` if the entry is damaged.
fn copy_table(
    source: &OpenShard,
    draft: &mut TableAppender<'_>,
    table: TableId,
    mut keep: impl FnMut(&[u8], &[u8], &mut DraftEntries) -> Option<()>,
) -> Result<(), ShardError> {
    let mut after: Option<Vec<u8>> = None;

    loop {
        let mut kept = DraftEntries::new();

        // Reads about one transaction's worth of entries. Returns the last key, or `None` at the
        // end of the table.
        let mut read_some = |txn: &RoTxn<'_>, from: &Table| -> heed::Result<Option<Vec<u8>>> {
            let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut bytes = 0;
            for entry in from.range(txn, &(start, Bound::Unbounded))? {
                let (key, value) = entry?;
                keep(key, value, &mut kept).ok_or(MdbError::Corrupted)?;
                bytes += key.len() + value.len();
                if bytes >= source.config.txn_bytes {
                    return Ok(Some(key.to_vec()));
                }
            }
            Ok(None)
        };

        after = source.env.read(|txn, tables| {
            read_some(txn, tables.get(table)).map_err(|error| source.env.wrap(error))
        })?;
        kept.into_iter().try_for_each(|(table, key, value)| draft.add(table, key, value))?;
        if after.is_none() {
            return Ok(());
        }
    }
}
