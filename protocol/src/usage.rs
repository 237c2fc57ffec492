//! Disk usage of a set of shards: series, values and bytes by measurement, and the distinct values
//! of each tag.
//!
//! Such a summary is called a *footprint*. Invariants: footprints can be added in any order, and a
//! series or a tag value that several of them have counts once. A sum takes bounded memory however
//! many shards it covers, and loses precision instead.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

mod distinct;

pub use self::distinct::{Distinct, scale};

/// The memory limit of one `Footprint`, in bytes. Above it, the footprint lists fewer tags, and
/// keeps smaller samples of the hashes from which it estimates distinct counts.
const MAX_BYTES: usize = 16 << 20;
/// When a `Footprint` is shrunk to save memory, it keeps at least this many tags per measurement,
/// and this many sampled hashes per distinct count.
const MIN_KEPT: usize = 4;

/// The size and cardinality of one copy of some shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// The measurements, ascending by name.
    pub measurements: Vec<MeasurementFootprint>,
    /// How many of the measurements' bytes are in batches that have not been folded (flushed) to
    /// shard files yet.
    pub fresh_bytes: u64,
    /// The part of the measurements' bytes that pending purges will free, as far as it is known.
    pub deleted_bytes: u64,
    /// The number of shards that still have to be purged of deleted values.
    pub unpurged_shards: u64,
}

/// The share of one measurement in a [`Footprint`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasurementFootprint {
    /// The name, unescaped.
    pub name: Bytes,
    /// The number of the measurement's distinct series.
    pub series: Distinct,
    /// Its stored values, including overwritten and deleted ones that still take space.
    pub values: u64,
    /// Whether all values were counted, and not only a sample.
    pub are_values_exact: bool,
    /// The measurement's bytes: its share of the shards' files, plus its batches that have not been
    /// flushed to them yet.
    pub bytes: u64,
    /// Its tags, ascending by key.
    pub tags: Vec<TagFootprint>,
}

/// The values of one tag of a measurement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagFootprint {
    /// The key, unescaped.
    pub key: Bytes,
    /// The number of the tag's distinct values.
    pub values: Distinct,
}

impl Footprint {
    /// Adds the footprint of other shards.
    pub fn add(&mut self, other: Self) {
        self.fresh_bytes = self.fresh_bytes.saturating_add(other.fresh_bytes);
        self.deleted_bytes = self.deleted_bytes.saturating_add(other.deleted_bytes);
        self.unpurged_shards = self.unpurged_shards.saturating_add(other.unpurged_shards);
        join(
            &mut self.measurements,
            other.measurements,
            |measurement| &measurement.name,
            MeasurementFootprint::add,
        );
        self.trim(MAX_BYTES);
    }

    /// Shrinks the footprint until it takes at most `max_bytes` of memory. Each step halves the
    /// number of tags per measurement, and of the sampled hashes from which distinct counts are
    /// estimated.
    fn trim(&mut self, max_bytes: usize) {
        let mut kept = Distinct::SAMPLE;
        while kept > MIN_KEPT && self.memory() > max_bytes {
            kept /= 2;
            for measurement in &mut self.measurements {
                measurement.keep(kept);
            }
        }
    }

    fn memory(&self) -> usize {
        let tags = self.measurements.iter().flat_map(|measurement| &measurement.tags);
        let tags = tags.map(|tag| size_of_val(tag) + tag.key.len() + tag.values.memory());
        tags.chain(self.measurements.iter().map(|measurement| measurement.series.memory())).sum()
    }
}

impl MeasurementFootprint {
    fn add(&mut self, other: Self) {
        self.series.add(other.series);
        self.values = self.values.saturating_add(other.values);
        self.are_values_exact &= other.are_values_exact;
        self.bytes = self.bytes.saturating_add(other.bytes);
        join(&mut self.tags, other.tags, |tag| &tag.key, |tag, other| tag.values.add(other.values));
    }

    /// Keeps only the `most` tags that have the most distinct values. Each distinct count also
    /// keeps at most `most` of its sampled hashes.
    fn keep(&mut self, most: usize) {
        if self.tags.len() > most {
            self.tags.sort_by_key(|tag| std::cmp::Reverse(tag.values.count()));
            self.tags.truncate(most);
            self.tags.shrink_to_fit();
            self.tags.sort_by(|a, b| a.key.cmp(&b.key));
        }
        self.series.keep(most);
        for tag in &mut self.tags {
            tag.values.keep(most);
        }
    }
}

/// Joins two lists that ascend by name, and adds up the entries that both have.
fn join<T>(ours: &mut Vec<T>, theirs: Vec<T>, name: fn(&T) -> &Bytes, add: fn(&mut T, T)) {
    let known = ours.len();
    for entry in theirs {
        match ours[..known].binary_search_by(|existing| name(existing).cmp(name(&entry))) {
            Ok(at) => add(&mut ours[at], entry),
            Err(_) => ours.push(entry),
        }
    }
    if ours.len() > known {
        ours.sort_by(|a, b| name(a).cmp(name(b)));
    }
}

#[cfg(test)]
mod tests;
