//! The state record of a shard, which is like the manifest of an LSM tree. It says which journal
//! records are *folded* (flushed to the file), and which sorted runs are live.
//!
//! Invariant: the record is written in one transaction with the last block of a run, so a run is
//! live with all of its blocks or not at all. All journal records up to `applied` are in the live
//! runs, or in quarantine.

use bytes::Buf;
use heed::RoTxn;
use quorate_protocol::id::{Sequence, Version};

use super::{checksum, tables::ShardTables};

/// The key of the record in the `state` table.
pub(crate) const KEY: &[u8] = b"state";
/// The key of the next series id in the `state` table. Its value is a little-endian u64, which a
/// new shard does not have yet.
pub(crate) const NEXT_SERIES: &[u8] = b"next_series";

/// A live run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SortedRun {
    /// A run with a larger id was begun later, though it may hold older batches.
    pub(crate) id: u32,
    /// The run has a damaged block, so it is never merged.
    pub(crate) damaged: bool,
    /// The run was written by a dense pass, the final compaction of a shard.
    pub(crate) dense: bool,
    /// The run was written in format 2. If it is dense, the tables of its series are packed too.
    pub(crate) is_format_2: bool,
    pub(crate) blocks: u64,
    pub(crate) rows: u64,
    /// The total size of its blocks.
    pub(crate) bytes: u64,
    /// The earliest and the latest time.
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
}

/// The state of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRecord {
    /// Journal records of this shard up to this sequence are folded.
    pub(crate) applied: Sequence,
    /// The highest version of any folded row.
    pub(crate) highest_version: Version,
    /// The live runs, ascending by id.
    pub(crate) runs: Vec<SortedRun>,
}

/// The encoded length of a run, in bytes.
const RUN_LEN: usize = 45;
/// The bits of a run's flags.
const DAMAGED_FLAG: u8 = 1;
const DENSE_FLAG: u8 = 2;
const FORMAT_2: u8 = 4;

impl StateRecord {
    /// Encodes the record: a CRC-32 of the rest, the counters, and the runs. All numbers are
    /// little-endian.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; 4];
        out.extend(self.applied.0.to_le_bytes());
        out.extend(self.highest_version.0.to_le_bytes());
        out.extend(u32::try_from(self.runs.len()).unwrap_or(u32::MAX).to_le_bytes());
        for run in &self.runs {
            out.extend(run.id.to_le_bytes());
            let flag = |set: bool, flag: u8| if set { flag } else { 0 };
            out.push(
                flag(run.damaged, DAMAGED_FLAG)
                    | flag(run.dense, DENSE_FLAG)
                    | flag(run.is_format_2, FORMAT_2),
            );
            out.extend(run.blocks.to_le_bytes());
            out.extend(run.rows.to_le_bytes());
            out.extend(run.bytes.to_le_bytes());
            out.extend(run.min_time.to_le_bytes());
            out.extend(run.max_time.to_le_bytes());
        }
        let (head, rest) = out.split_at_mut(4);
        head.copy_from_slice(&crc32fast::hash(rest).to_le_bytes());
        out
    }

    /// Decodes a record. Returns `None` if it is damaged.
    pub(crate) fn decode(mut record: &[u8]) -> Option<Self> {
        let crc = record.try_get_u32_le().ok()?;
        if crc32fast::hash(record) != crc {
            return None;
        }

        let applied = Sequence(record.try_get_u64_le().ok()?);
        let highest_version = Version(record.try_get_u64_le().ok()?);
        let count = record.try_get_u32_le().ok()? as usize;
        if record.len() != count.checked_mul(RUN_LEN)? {
            return None;
        }

        let mut runs = Vec::with_capacity(count);
        while !record.is_empty() {
            let id = record.try_get_u32_le().ok()?;
            let flags = record.try_get_u8().ok()?;
            if flags & !(DAMAGED_FLAG | DENSE_FLAG | FORMAT_2) != 0 {
                return None;
            }
            runs.push(SortedRun {
                id,
                damaged: flags & DAMAGED_FLAG != 0,
                dense: flags & DENSE_FLAG != 0,
                is_format_2: flags & FORMAT_2 != 0,
                blocks: record.try_get_u64_le().ok()?,
                rows: record.try_get_u64_le().ok()?,
                bytes: record.try_get_u64_le().ok()?,
                min_time: record.try_get_i64_le().ok()?,
                max_time: record.try_get_i64_le().ok()?,
            });
        }

        runs.is_sorted_by(|a, b| a.id < b.id).then_some(Self { applied, highest_version, runs })
    }

    /// The format that a reader of these runs must know.
    pub(crate) fn format(&self) -> u32 {
        1 + u32::from(self.runs.iter().any(|run| run.is_format_2))
    }

    /// Makes a run live.
    pub(crate) fn add(&mut self, run: Option<SortedRun>) {
        self.runs.extend(run);
        // A merge that began before a fold has the smaller id and may end later.
        self.runs.sort_by_key(|run| run.id);
    }

    /// The live run with this id.
    pub(crate) fn run(&self, id: u32) -> Option<&SortedRun> {
        self.runs.get(self.runs.binary_search_by_key(&id, |live| live.id).ok()?)
    }

    /// Whether a run is live.
    pub(crate) fn is_live(&self, run: u32) -> bool {
        self.run(run).is_some()
    }
}

/// Reads the state record. Returns `None` if it is damaged.
pub(crate) fn read(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<Option<StateRecord>> {
    if let Some(record) = tables.state.get(txn, KEY)? {
        return Ok(StateRecord::decode(record));
    }
    // A shard has no record before its first run. If the table has an unknown key, that is the
    // record's key, damaged.
    for entry in tables.state.iter(txn)? {
        if ![NEXT_SERIES, checksum::KEY].contains(&entry?.0) {
            return Ok(None);
        }
    }
    Ok(Some(StateRecord::default()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    prop_compose! {
        fn run()(
            damaged: bool, dense: bool, is_format_2: bool, blocks: u64, rows: u64, bytes: u64, min_time: i64, max_time: i64,
        ) -> SortedRun {
            SortedRun { id: 0, damaged, dense, is_format_2, blocks, rows, bytes, min_time, max_time }
        }
    }

    proptest! {
        #[test]
        fn a_record_reads_back_and_no_damage_goes_unnoticed(
            applied: u64, version: u64, runs in prop::collection::vec(run(), 0..9), bit: usize,
        ) {
            let ids = (3_u32..).step_by(2);
            let runs = runs.into_iter().zip(ids).map(|(run, id)| SortedRun { id, ..run }).collect();
            let state =
                StateRecord { applied: Sequence(applied), highest_version: Version(version), runs };
            let mut record = state.encode();
            prop_assert_eq!(StateRecord::decode(&record), Some(state));
            let bit = bit % (record.len() * 8);
            record[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(StateRecord::decode(&record), None);
            record.truncate(bit / 8);
            prop_assert_eq!(StateRecord::decode(&record), None);
        }
    }
}
