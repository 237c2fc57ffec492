//! Copies the tables of series into a draft, without some series.
//!
//! Invariants: the caller holds the shard's write lock, so the tables do not change. Each table is read and appended to in
//! its own order, which fills the draft's pages and writes each of them once. The draft gives no id out again.

use std::ops::Bound;

use heed::{MdbError, PutFlags, RoTxn};

use crate::{
    lmdb::Table,
    shard::{
        build::work::Work,
        error::ShardError,
        fault::Step,
        format::{
            checksum::{Sum, TableId},
            index::{self, set::IdSet},
            series::{self, SeriesId},
        },
        store::handle::OpenShard,
    },
};

/// The keys and values of some entries, ascending.
type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// Copies all series except for `freed` from the source into the draft of `work`.
pub(super) fn copy(source: &OpenShard, work: Work<'_>, freed: &IdSet) -> Result<(), ShardError> {
    let ending_with_id = |key: &[u8], value: &[u8], out: &mut Entries| {
        let id = SeriesId::from_be_bytes(*key.last_chunk()?);
        out.extend((!freed.contains(id)).then(|| (key.to_vec(), value.to_vec())));
        Some(())
    };
    copy_table(source, work, TableId::Ids, ending_with_id)?;
    copy_table(source, work, TableId::Keys, ending_with_id)?;

    // The entries of one hash are numbered without gaps.
    let mut next: Option<(u64, u32)> = None;
    copy_table(source, work, TableId::Series, |key, id, out| {
        if !freed.contains(SeriesId::from_le_bytes(id.try_into().ok()?)) {
            let hash = u64::from_be_bytes(*key.first_chunk()?);
            let ordinal = next.filter(|(last, _)| *last == hash).map_or(0, |(_, ordinal)| ordinal);
            out.push((series::series_key(hash, ordinal).to_vec(), id.to_vec()));
            next = Some((hash, ordinal + 1));
        }
        Some(())
    })?;

    copy_table(source, work, TableId::Index, |key, value, out| {
        let (list, mut ids) = index::read_chunk(key, value)?;
        let all = ids.len();
        ids.retain(|id| !freed.contains(*id));
        match ids.len() == all {
            true => out.push((key.to_vec(), value.to_vec())),
            false => out.extend(index::chunks(list, &ids)),
        }
        Some(())
    })?;

    let env = &source.env;
    let next = env.read(|txn, tables| series::next_id(txn, tables).map_err(|it| env.wrap(it)))?;
    work.commit(Step::Commit, |txn, tables| series::take_ids(txn, tables, next.saturating_sub(1)))?;
    work.at(Step::Committed)
}

/// Copies one table. `keep` adds what remains of an entry, and returns `None` if the entry is damaged.
fn copy_table(
    source: &OpenShard,
    work: Work<'_>,
    table: TableId,
    mut keep: impl FnMut(&[u8], &[u8], &mut Entries) -> Option<()>,
) -> Result<(), ShardError> {
    let mut after: Option<Vec<u8>> = None;
    loop {
        work.check_cancelled()?;
        let mut kept = Entries::new();
        let mut read_page = |txn: &RoTxn<'_>, from: &Table| -> heed::Result<Option<Vec<u8>>> {
            let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut bytes = 0;
            for entry in from.range(txn, &(start, Bound::Unbounded))? {
                let (key, value) = entry?;
                keep(key, value, &mut kept).ok_or(MdbError::Corrupted)?;
                bytes += key.len() + value.len();
                if bytes >= work.shard.config.txn_bytes {
                    return Ok(Some(key.to_vec()));
                }
            }
            Ok(None)
        };
        after = source.env.read(|txn, tables| {
            read_page(txn, &tables[table as usize]).map_err(|error| source.env.wrap(error))
        })?;
        append(work, table, &kept)?;
        if after.is_none() {
            return Ok(());
        }
    }
}

fn append(work: Work<'_>, table: TableId, entries: &Entries) -> Result<(), ShardError> {
    if entries.is_empty() {
        return Ok(());
    }
    work.commit(Step::Commit, |txn, tables| {
        let mut change = Sum::default();
        for (key, value) in entries {
            tables[table as usize].put_with_flags(txn, PutFlags::APPEND, key, value)?;
            change.add(table, key, value);
        }
        change.record(txn, tables)
    })?;
    work.at(Step::Committed)
}
