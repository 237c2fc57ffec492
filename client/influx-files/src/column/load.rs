//! Reads and decodes the block that an entry names. The index has no checksum, so nothing in the
//! entry is trusted before the block confirms it.

use super::KeyRecord;
use crate::{
    Block, Error, OpenSet,
    block::TsmValueType,
    input::MalformedBytes,
    store::FileStore,
    table::{BlockIndexEntry, IndexTable, TableContentKind},
    tsm, wal,
};

/// A block above this size gets memory only after its checksum was verified in pieces.
const MAX_UNVERIFIED_BYTES: usize = 1 << 20;

const INDEX_MISMATCH: MalformedBytes = MalformedBytes("it contradicts the index");

/// Replaces `block` with the values of `entry`. The inner error is damage, after which `block` has
/// any content.
pub(super) fn load(
    set: &OpenSet,
    record: &KeyRecord,
    entry: BlockIndexEntry,
    block: &mut Block,
) -> Result<Result<(), MalformedBytes>, Error> {
    let store = &set.store;
    let table = &set.tables[record.table];

    let Some(value_type) = TsmValueType::from_number(record.entries.type_number) else {
        return Ok(Err(INDEX_MISMATCH));
    };
    if entry.offset.saturating_add(entry.size.into()) > table.place.len() {
        return Ok(Err(MalformedBytes("the index places the block outside the file")));
    }

    let size = entry.size as usize;
    if table.content == TableContentKind::Tsm
        && size > MAX_UNVERIFIED_BYTES
        && !has_right_checksum(store, table, entry)?
    {
        return Ok(Err(tsm::WRONG_CHECKSUM));
    }

    let mut bytes = vec![0; size];
    set.pages.read_at(store, record.table, &table.place, entry.offset, &mut bytes)?;

    let decoded = match table.content {
        TableContentKind::Wal => wal::replay::decode_block(&bytes, value_type, entry.first, block),
        _ => tsm::decode_block(&bytes, block),
    };

    let agrees = block.values.value_type() == value_type
        && block.times.first() == Some(&entry.first)
        && block.times.last() == Some(&entry.last);
    Ok(decoded.and(if agrees { Ok(()) } else { Err(INDEX_MISMATCH) }))
}

fn has_right_checksum(
    store: &FileStore,
    table: &IndexTable,
    entry: BlockIndexEntry,
) -> Result<bool, Error> {
    let mut stored = [0; tsm::CHECKSUM_BYTES];
    store.read_at(&table.place, entry.offset, &mut stored)?;

    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; 64 << 10];
    let mut position = entry.offset + stored.len() as u64;
    let end = entry.offset + u64::from(entry.size);

    while position < end {
        buffer.truncate((end - position) as usize);
        store.read_at(&table.place, position, &mut buffer)?;
        hasher.update(&buffer);
        position += buffer.len() as u64;
    }

    Ok(hasher.finalize() == u32::from_be_bytes(stored))
}
