//! Counts the series, tag values and field values of each measurement in one shard, for
//! `quorate usage`. It also estimates each measurement's share of the shard's disk space.
//!
//! Invariants: the shares of the measurements add up to the files on disk, except for rounding. The
//! tags that are counted take at most [`MAX_TAG_BYTES`], or less if the node has little memory;
//! further tag keys are left out.

use std::collections::BTreeMap;

use quorate_protocol::{
    point::key::{measurement_of, tags_of, unescape_measurement, unescape_tag},
    usage::{Footprint, MeasurementFootprint, TagFootprint, scale},
};

use super::sets::{DistinctCounters, SetId};
use crate::deletions::Unpurged;

/// The most tag keys that are counted for one measurement. A measurement with many accidental keys
/// thus cannot use up the memory for the tags of other measurements.
const MAX_TAGS: usize = 256;
/// The most memory for all counted tag keys. Each key counts as the length of its name plus
/// `TAG_BYTES`.
const MAX_TAG_BYTES: usize = 16 << 20;
const TAG_BYTES: usize = 128;
/// The size of the index is divided among the series by weight. The weight of a series is the
/// length of its key plus this constant.
const SERIES_WEIGHT: u64 = 32;

/// The counts for the blocks of one measurement.
#[derive(Default)]
pub(super) struct BlockCounts {
    pub(super) blocks: u64,
    /// The rows, values and bytes of the blocks that were read.
    pub(super) rows: u64,
    pub(super) values: u64,
    pub(super) read_bytes: u64,
    pub(super) unread_bytes: u64,
}

impl BlockCounts {
    const fn bytes(&self) -> u64 {
        self.read_bytes + self.unread_bytes
    }

    /// Estimates the rows in the blocks that were not read, assuming as many rows per byte as in
    /// the blocks that were read.
    fn unread_rows(&self) -> u64 {
        scale(self.rows, self.unread_bytes, self.read_bytes)
    }
}

/// The totals of a shard's files.
pub(super) struct ShardFileTotals {
    pub(super) disk_bytes: u64,
    pub(super) index_bytes: u64,
    pub(super) unpurged: Option<Unpurged>,
    /// The rows of all runs.
    pub(super) rows: u64,
    /// Whether some blocks were not read.
    pub(super) is_sampled: bool,
}

struct MeasurementCounts {
    series: SetId,
    /// The set of distinct values of each tag, by escaped tag key.
    tags: BTreeMap<Vec<u8>, SetId>,
    blocks: BlockCounts,
    index_weight: u64,
    fresh_values: u64,
    fresh_bytes: u64,
}

#[derive(Default)]
pub(super) struct FootprintTally {
    measurements: Vec<MeasurementCounts>,
    /// The positions in `measurements`, by escaped name.
    positions_by_name: BTreeMap<Vec<u8>, usize>,
    sets: DistinctCounters,
    tag_bytes: usize,
    /// The memory that the tag keys may take, if that is limited.
    max_tag_key_bytes: Option<usize>,
    stored_series: u64,
}

impl FootprintTally {
    /// The memory in use, in bytes, for the tag keys and for the sets that count distinct series
    /// and tag values.
    pub(super) const fn bytes(&self) -> usize {
        self.sets.bytes() + self.tag_bytes
    }

    /// Limits the memory for counting to `bytes`. The tag keys get at most half of it.
    pub(super) fn allow(&mut self, bytes: usize) {
        self.max_tag_key_bytes = Some(MAX_TAG_BYTES.min(bytes / 2));
        self.sets.allow(bytes - self.tag_bytes.min(bytes / 2));
    }

    /// The position of the measurement with this escaped name, which is added if it is new.
    fn position(&mut self, name: &[u8]) -> usize {
        if let Some(at) = self.positions_by_name.get(name) {
            return *at;
        }
        self.positions_by_name.insert(name.to_vec(), self.measurements.len());
        self.measurements.push(MeasurementCounts {
            series: self.sets.begin(),
            tags: BTreeMap::new(),
            blocks: BlockCounts::default(),
            index_weight: 0,
            fresh_values: 0,
            fresh_bytes: 0,
        });
        self.measurements.len() - 1
    }

    fn measurement(&mut self, name: &[u8]) -> &mut MeasurementCounts {
        let at = self.position(name);
        &mut self.measurements[at]
    }

    pub(super) fn blocks_of(&mut self, name: &[u8]) -> &mut BlockCounts {
        &mut self.measurement(name).blocks
    }

    pub(super) fn add_fresh(&mut self, name: &[u8], values: u64, bytes: u64) {
        let measurement = self.measurement(name);
        measurement.fresh_values += values;
        measurement.fresh_bytes += bytes;
    }

    /// Counts a series from the shard's index. Call this only once for each series.
    pub(super) fn add_stored_series(&mut self, key: &[u8]) {
        self.stored_series += 1;
        self.measurement(measurement_of(key)).index_weight += key.len() as u64 + SERIES_WEIGHT;
        self.add_series(key);
    }

    /// Counts a series and the values of its tags, unless they were counted before.
    pub(super) fn add_series(&mut self, key: &[u8]) {
        let at = self.position(measurement_of(key));
        let MeasurementCounts { series, tags, .. } = &mut self.measurements[at];
        self.sets.insert(*series, key);
        for (tag, value) in tags_of(key) {
            let set = match tags.get(tag).copied() {
                Some(set) => set,
                None if tags.len() >= MAX_TAGS
                    || self.tag_bytes >= self.max_tag_key_bytes.unwrap_or(MAX_TAG_BYTES) =>
                {
                    continue;
                }
                None => {
                    self.tag_bytes += tag.len() + TAG_BYTES;
                    *tags.entry(tag.to_vec()).or_insert(self.sets.begin())
                }
            };
            self.sets.insert(set, value);
        }
    }

    /// Builds the usage report. The size of the shard's files, including free pages, is divided
    /// among the measurements in proportion to the bytes of their blocks and index entries.
    pub(super) fn into_footprint(mut self, files: &ShardFileTotals) -> Footprint {
        let sum = |of: fn(&MeasurementCounts) -> u64| self.measurements.iter().map(of).sum::<u64>();
        let index_weight = sum(|measurement| measurement.index_weight);
        let fresh_bytes = sum(|measurement| measurement.fresh_bytes);
        let used = sum(|measurement| measurement.blocks.bytes()) + files.index_bytes;

        let on_disk = |blocks: u64, series: u64, all_series: u64| {
            let index = scale(files.index_bytes, series, all_series);
            scale(files.disk_bytes, (blocks + index).min(used), used)
        };

        // Rows per byte vary much more than values per row, so the estimates of unread rows are the
        // weak part. They are scaled to add up to the shard's known number of unread rows.
        let unread_rows = files.rows.saturating_sub(sum(|measurement| measurement.blocks.rows));
        let guessed_rows = sum(|measurement| measurement.blocks.unread_rows());

        let mut measurements = Vec::with_capacity(self.positions_by_name.len());
        for (name, at) in &self.positions_by_name {
            let counted = &self.measurements[*at];
            let stored = on_disk(counted.blocks.bytes(), counted.index_weight, index_weight);
            let rows = scale(unread_rows, counted.blocks.unread_rows(), guessed_rows);
            let rows = files.is_sampled.then_some(rows);
            measurements.push(counted.footprint(name, stored, rows, &mut self.sets));
        }

        measurements.sort_by(|a, b| a.name.cmp(&b.name));

        let deleted =
            |unpurged: &Unpurged| on_disk(unpurged.bytes, unpurged.series, self.stored_series);
        Footprint {
            measurements,
            fresh_bytes,
            deleted_bytes: files.unpurged.as_ref().map_or(0, deleted),
            unpurged_shards: files.unpurged.is_some().into(),
        }
    }
}

impl MeasurementCounts {
    /// Builds the usage report of this measurement. `unread_rows` is the estimated number of its
    /// rows in the blocks that were not read, or `None` if all blocks of the shard were read.
    fn footprint(
        &self,
        name: &[u8],
        stored_bytes: u64,
        unread_rows: Option<u64>,
        sets: &mut DistinctCounters,
    ) -> MeasurementFootprint {
        let series = sets.take(self.series);
        let tag = |(key, set): (&Vec<u8>, &SetId)| TagFootprint {
            key: unescape_tag(key).into(),
            values: sets.take(*set),
        };
        let mut tags: Vec<TagFootprint> = self.tags.iter().map(tag).collect();
        tags.sort_by(|a, b| a.key.cmp(&b.key));
        let counted = self.blocks.values + self.fresh_values;
        // If only a sample of the blocks was read, it may have missed all values of a tiny
        // measurement that shares its blocks with others. Every series has at least one value, so
        // the estimate is never less than the number of series.
        let estimate =
            |rows| series.count().max(counted + scale(self.blocks.values, rows, self.blocks.rows));
        MeasurementFootprint {
            name: unescape_measurement(name).into(),
            values: unread_rows.map_or(counted, estimate),
            series,
            are_values_exact: unread_rows.is_none(),
            bytes: stored_bytes + self.fresh_bytes,
            tags,
        }
    }
}
