//! Encodes the list of series in one measurement of a part, with a dictionary of values for each
//! tag.
//!
//! Invariant: the encoded tags depend only on the list of series, because the tags of a series
//! never change. So a batch that is cleared and filled again can cache the encoded tags of each
//! list of series that recurs. This pays off because tags are most of the work of encoding when
//! each series has one row.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::write::EncodeScratch;
use crate::{
    batch::{
        MeasurementBuilder,
        codec::{packed, put_bytes, put_varint},
        misses::CacheMissStreak,
        series::TagColumn,
    },
    point::key::tags_of,
};

/// The minimum number of series for using the cache. Shorter lists are as fast to encode as to look
/// up.
const MIN_CACHED_SERIES: usize = 16;
/// The size limit of the cache, as a factor. All cached lists together may have this many times as
/// many series as the batch's measurement has.
const CACHE_SIZE_FACTOR: usize = 2;

/// A cache of encoded tags, keyed by the list of series.
#[derive(Debug, Default)]
pub(in crate::batch) struct EncodedTags {
    cached: Mutex<CachedTagEncodings>,
    misses: CacheMissStreak<256>,
}

#[derive(Debug, Default)]
struct CachedTagEncodings {
    lists: BTreeMap<Box<[u32]>, Box<[u8]>>,
    /// The total number of series in all cached lists.
    series: usize,
    bytes: usize,
}

impl Clone for EncodedTags {
    /// A clone starts with an empty cache.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl EncodedTags {
    fn cache(&self) -> MutexGuard<'_, CachedTagEncodings> {
        // Poisoning can be ignored, because no code panics while it holds this lock.
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::batch) fn approximate_bytes(&self) -> usize {
        self.cache().bytes
    }

    /// Caches the encoded tags of a list. If the cache would then have more than `most` series, it
    /// is cleared first.
    fn cache_tags(&self, list: &[u32], bytes: &[u8], most: usize) {
        let mut cached = self.cache();
        if cached.series + list.len() > most {
            *cached = CachedTagEncodings::default();
        }
        cached.series += list.len();
        cached.bytes += size_of_val(list) + bytes.len();
        cached.lists.insert(list.into(), bytes.into());
    }
}

/// Appends the tags of these series.
pub(super) fn write(
    out: &mut Vec<u8>,
    measurement: &MeasurementBuilder,
    list: &[u32],
    scratch: &mut EncodeScratch,
) {
    if let [series] = list {
        return encode_key(out, measurement.table.key(*series));
    }
    let encoded = measurement.encoded.as_ref().filter(|_| list.len() >= MIN_CACHED_SERIES);
    let Some(encoded) = encoded.filter(|encoded| encoded.misses.is_worth_trying()) else {
        return encode(out, measurement, list, scratch);
    };
    if let Some(bytes) = encoded.cache().lists.get(list) {
        encoded.misses.reset();
        return out.extend_from_slice(bytes);
    }
    let start = out.len();
    encode(out, measurement, list, scratch);
    encoded.cache_tags(list, &out[start..], CACHE_SIZE_FACTOR * measurement.table.len());
}

/// A fast path that gives the same bytes as [`encode`] for a single series. It reads the tags from
/// the series key, where they are already sorted.
fn encode_key(out: &mut Vec<u8>, key: &[u8]) {
    put_varint(out, 1);
    let start = out.len();
    let mut count = 0;
    out.push(0);
    for (key, value) in tags_of(key) {
        put_bytes(out, key);
        put_varint(out, 1);
        put_bytes(out, value);
        packed::encode(out, &[1]);
        count += 1;
    }
    if count < 0x80 {
        out[start] = count as u8;
    } else {
        let mut long = Vec::new();
        put_varint(&mut long, count);
        out.splice(start..=start, long);
    }
}

/// Appends the number of series, and then the tag columns, each with its dictionary and its
/// indices.
fn encode(
    out: &mut Vec<u8>,
    measurement: &MeasurementBuilder,
    list: &[u32],
    scratch: &mut EncodeScratch,
) {
    let has = |tag: &&TagColumn| list.iter().any(|series| tag.of(*series).is_some());
    let mut tags: Vec<&TagColumn> = measurement.table.tags().iter().filter(has).collect();
    tags.sort_by(|a, b| a.key.cmp(&b.key));
    put_varint(out, list.len() as u64);
    put_varint(out, tags.len() as u64);

    let EncodeScratch { integers: indices, places, dictionary, .. } = scratch;
    indices.resize(list.len(), 0);
    // The loop below always writes a value after the dictionary's last entry, and keeps it only if
    // it is new. So the dictionary needs one spare entry.
    dictionary.resize(list.len() + 1, 0);
    for tag in tags {
        // For each value of the batch, this is its index in the part's dictionary plus 1.
        let places = places.zeros(tag.values.len());
        let mut count = 0;
        for (index, &series) in indices.iter_mut().zip(list) {
            *index = tag.of(series).map_or(0, |value| {
                // Whether a value is new is hard to predict, so there is no branch on it.
                let place = &mut places[value as usize];
                dictionary[count as usize] = value;
                let is_new = u32::from(*place == 0);
                count += is_new;
                *place |= is_new * count;
                i64::from(*place)
            });
        }

        put_bytes(out, &tag.key);
        put_varint(out, count.into());
        for &value in &dictionary[..count as usize] {
            put_bytes(out, tag.values.get(value));
            places[value as usize] = 0;
        }
        packed::encode(out, indices);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::FieldId,
        point::Point,
    };

    proptest! {
        #[test]
        fn one_series_is_encoded_from_its_key_as_from_its_columns(
            tags in prop::collection::btree_map("[a-z ,=]{1,3}", "([a-z ,=]|\\\\[a-z]){1,3}", 0..200),
        ) {
            let mut batch = Batch::new();
            let measurement = batch.measurement("m, n")?;
            let tags: Vec<_> = tags.into_iter().collect();
            let series = measurement.series(&tags)?;
            let mut from_key = Vec::new();
            let mut from_columns = Vec::new();
            encode_key(&mut from_key, measurement.series_key(series));
            encode(&mut from_columns, measurement, &[series.index()], &mut EncodeScratch::default());
            prop_assert_eq!(from_key, from_columns);
        }

        #[test]
        fn a_used_batch_encodes_as_a_new_one_and_keeps_a_bounded_amount(
            lists in prop::collection::vec((0..4_usize, 15..19_usize, 1..3_usize), 1..30),
        ) {
            let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
            let encode = |batch: &Batch| encode_part(batch, &PartHeader::default(), Selection::All, &id);
            let mut used = Batch::new();
            for (time, (first, count, step)) in (0..).zip(lists) {
                let mut new = Batch::new();
                for host in (10 * first..).step_by(step).take(count) {
                    // Later series bring tags that earlier ones lack.
                    let point = Point::builder("m").tag("host", format!("h{host}"));
                    let point = point.tag(format!("t{}", host / 20), "x").field("v", time).at(time)?;
                    used.push(&point);
                    new.push(&point);
                }
                prop_assert_eq!(encode(&used), encode(&new));
                let measurement = &used.measurements()[0];
                let cached = measurement.encoded.as_ref().map_or(0, |encoded| encoded.cache().series);
                prop_assert!(cached <= CACHE_SIZE_FACTOR * measurement.table.len());
                prop_assert!(cached >= count || time == 0 || count < MIN_CACHED_SERIES);
                used.clear_rows();
            }
        }
    }
}
