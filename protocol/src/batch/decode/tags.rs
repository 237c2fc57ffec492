//! Reads and validates the list of series in one measurement of an encoded part. The list is
//! dictionary-encoded: each tag has a dictionary of its distinct values, and each series has an
//! index into it.
//!
//! Invariant: [`SeriesTags`] follow every rule that the format has for series. The rules are
//! checked tag by tag, and series keys are built only for callers that ask for them. Otherwise,
//! building and hashing the keys would be most of a node's work when each series has one row.

use bytes::Bytes;

use super::measurement::{DecodeBudget, tag_count};
use crate::{
    batch::{
        DecodeError,
        codec::{Reader, packed},
        hashes::series_hashes,
        intern::wide_hash,
    },
    point::{MAX_KEY_LEN, key},
};

/// Tags of up to this many bytes are copied as a fixed-size array, which avoids a call to `memcpy`.
const SHORT_TAG_BYTES: usize = 32;

/// The series of one measurement of a part, each once, in row order.
#[derive(Clone, Debug)]
pub struct SeriesTags<'a> {
    name: &'a [u8],
    tags: Vec<DictionaryTag<'a>>,
    series: usize,
    key_bytes: usize,
}

#[derive(Clone, Debug, Default)]
struct DictionaryTag<'a> {
    key: &'a [u8],
    /// The tag's values. The first entry is empty, and stands for a series without this tag.
    dictionary: Vec<&'a [u8]>,
    /// The index in `dictionary` for each series.
    indices: Vec<i64>,
}

/// Reusable buffers for reading tags. Reuse matters because a part from Prometheus has hundreds of
/// measurements with one series each.
#[derive(Default)]
pub(super) struct TagBuffers<'a> {
    tag: DictionaryTag<'a>,
    numbers: Vec<u128>,
    sums: Vec<u128>,
    hashes: Vec<u64>,
}

impl<'a> DictionaryTag<'a> {
    /// Reads the next tag from `reader` into `self`, and reuses the buffers of the previous tag.
    fn read_next(&mut self, reader: &mut Reader<'a>, series: usize) -> Result<(), DecodeError> {
        let Self { key, dictionary, indices } = self;
        let before = std::mem::replace(key, reader.bytes()?);
        if !key::is_escaped_tag_key(key) {
            return Err(DecodeError::Invalid("a tag key is not escaped"));
        }
        if before >= *key {
            return Err(DecodeError::Invalid("tag keys do not ascend"));
        }

        let count = reader.count(2)?;
        if count == 0 || count > series {
            return Err(DecodeError::Invalid("impossible dictionary size"));
        }
        dictionary.clear();
        dictionary.reserve_exact(count + 1);
        dictionary.push(&[]);
        for _ in 0..count {
            let value = reader.bytes()?;
            if !key::is_escaped_tag_value(value) {
                return Err(DecodeError::Invalid("a tag value is not escaped"));
            }
            dictionary.push(value);
        }

        packed::decode_into(reader, series, indices)?;
        // An index is out of range if `index` or `count - index` is negative, so OR all their sign
        // bits together.
        let signs = |signs: i64, index: &i64| signs | index | (count as i64).wrapping_sub(*index);
        if indices.iter().fold(0, signs) < 0 {
            return Err(DecodeError::Invalid("a dictionary index is out of range"));
        }
        Ok(())
    }

    /// Adds this tag's contribution to `sums`, which has one entry per series. The function
    /// `number` computes the contribution, once for each distinct value of the tag. `numbers` is a
    /// scratch buffer.
    #[inline]
    fn add_to(
        &self,
        sums: &mut [u128],
        numbers: &mut Vec<u128>,
        mut number: impl FnMut(&[u8], &[u8]) -> u128,
    ) {
        numbers.clear();
        numbers.push(0);
        numbers.extend(self.dictionary[1..].iter().map(|value| number(self.key, value)));
        for (sum, index) in sums.iter_mut().zip(&self.indices) {
            *sum = sum.wrapping_add(numbers[*index as usize]);
        }
    }

    /// Appends `,key=value` as in a series key, or nothing if the value is empty.
    fn append(&self, value: &[u8], out: &mut Vec<u8>) {
        if !value.is_empty() {
            out.push(b',');
            out.extend_from_slice(self.key);
            out.push(b'=');
            out.extend_from_slice(value);
        }
    }
}

impl<'a> SeriesTags<'a> {
    /// Reads the tags of `series` series of the measurement with the escaped name `name`.
    pub(super) fn decode(
        reader: &mut Reader<'a>,
        name: &'a [u8],
        series: usize,
        budget: &mut DecodeBudget,
    ) -> Result<Self, DecodeError> {
        let (read, may_repeat) =
            Self::read(reader, name, series, budget, &mut TagBuffers::default(), true)?;
        if may_repeat {
            read.check_distinct()?;
        }
        Ok(read)
    }

    /// Validates the tags as [`Self::decode`] does, without keeping them. Returns the total length
    /// of all series keys, in bytes.
    pub(super) fn check(
        reader: &mut Reader<'a>,
        name: &'a [u8],
        series: usize,
        budget: &mut DecodeBudget,
        buffers: &mut TagBuffers<'a>,
    ) -> Result<usize, DecodeError> {
        let mut begin = reader.clone();
        let (read, may_repeat) = Self::read(reader, name, series, budget, buffers, false)?;
        if may_repeat {
            Self::decode(&mut begin, name, series, &mut DecodeBudget::new(series))?;
        }
        Ok(read.key_bytes)
    }

    /// Reads and validates the tags, but leaves the check for duplicate series to the caller. The
    /// returned flag is true if two series have the same hash, and so may be duplicates. If `keeps`
    /// is false, the tags are read into one reused buffer and are not returned.
    fn read(
        reader: &mut Reader<'a>,
        name: &'a [u8],
        series: usize,
        budget: &mut DecodeBudget,
        TagBuffers { tag, numbers, sums, hashes }: &mut TagBuffers<'a>,
        keeps: bool,
    ) -> Result<(Self, bool), DecodeError> {
        let mut read = Self { name, tags: Vec::new(), series, key_bytes: 0 };
        let count = tag_count(reader, series, budget)?;
        tag.key = &[];
        sums.clear();
        sums.resize(series, name.len() as u128);

        for seed in 0..count as u64 {
            tag.read_next(reader, series)?;
            // One pass computes two sums per series in one `u128`. The low 64 bits add up the
            // length of the series key, and cannot overflow. The high 64 bits add up the hashes of
            // its tags.
            tag.add_to(sums, numbers, |key, value| {
                let hash = if series > 1 { wide_hash(value, seed) } else { 0 };
                u128::from(hash) << 64 | (key.len() + value.len() + 2) as u128
            });
            if keeps {
                let next = DictionaryTag { key: tag.key, ..DictionaryTag::default() };
                read.tags.push(std::mem::replace(tag, next));
            }
        }

        for len in sums.iter().map(|sum| *sum as u64) {
            if len > MAX_KEY_LEN as u64 {
                return Err(DecodeError::Invalid("a series key is too long"));
            }
            budget.spend_keys(len as usize)?;
            read.key_bytes += len as usize;
        }

        hashes.clear();
        hashes.extend(sums.iter().map(|sum| (sum >> 64) as u64));
        hashes.sort_unstable();
        Ok((read, !hashes.is_sorted_by(|a, b| a < b)))
    }

    /// Refuses a series that occurs twice.
    fn check_distinct(&self) -> Result<(), DecodeError> {
        // This runs only after a hash collision, which is rare. Sorting the keys bounds the
        // worst-case time.
        let mut keys: Vec<Bytes> = self.keys().into_iter().map(|(key, _)| key).collect();
        keys.sort_unstable();
        if keys.is_sorted_by(|a, b| a < b) {
            return Ok(());
        }
        Err(DecodeError::Invalid("a series occurs twice"))
    }

    /// The name of the measurement, escaped.
    #[must_use]
    pub const fn measurement(&self) -> &'a [u8] {
        self.name
    }

    /// The length of all keys together.
    pub(super) const fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Returns one sum per series, which can serve as a hash of the series. It is the wrapping sum
    /// of `start` and of `number(key, value)` for each escaped tag of the series. This is fast
    /// because `number` is called only once per distinct tag value.
    #[inline]
    pub fn sums(&self, start: u128, mut number: impl FnMut(&[u8], &[u8]) -> u128) -> Vec<u128> {
        let mut sums = vec![start; self.series];
        let mut numbers = Vec::new();
        for tag in &self.tags {
            tag.add_to(&mut sums, &mut numbers, &mut number);
        }
        sums
    }

    /// Appends the canonical key of the series at this position.
    ///
    /// # Panics
    /// If there is no such position.
    pub fn append_key(&self, series: usize, out: &mut Vec<u8>) {
        assert!(series < self.series);
        out.extend_from_slice(self.name);
        for tag in &self.tags {
            tag.append(tag.dictionary[tag.indices[series] as usize], out);
        }
    }

    /// All keys, concatenated, and where each ends.
    fn concatenated(&self) -> (Vec<u8>, Vec<usize>) {
        // Format each short `,key=value` once, padded to a fixed size for fast copying.
        let mut spelled = Vec::new();
        let mut firsts = Vec::with_capacity(self.tags.len());
        let mut text = Vec::with_capacity(SHORT_TAG_BYTES);
        for tag in &self.tags {
            firsts.push(spelled.len());
            spelled.extend(tag.dictionary.iter().map(|value| {
                if tag.key.len() + value.len() + 2 > SHORT_TAG_BYTES {
                    return None;
                }
                text.clear();
                tag.append(value, &mut text);
                let mut padded = [0; SHORT_TAG_BYTES];
                padded[..text.len()].copy_from_slice(&text);
                Some((padded, text.len() as u8))
            }));
        }

        let mut all = Vec::with_capacity(self.key_bytes + SHORT_TAG_BYTES);
        let ends = (0..self.series).map(|series| {
            all.extend_from_slice(self.name);
            for (tag, first) in self.tags.iter().zip(&firsts) {
                let index = tag.indices[series] as usize;
                let Some((padded, len)) = &spelled[first + index] else {
                    tag.append(tag.dictionary[index], &mut all);
                    continue;
                };
                let end = all.len() + usize::from(*len);
                all.extend_from_slice(padded);
                all.truncate(end);
            }
            all.len()
        });
        let ends = ends.collect();
        (all, ends)
    }

    /// The hash of each key, which places the series on a shard.
    pub(super) fn hashes(&self) -> Vec<u64> {
        let (all, ends) = self.concatenated();
        series_hashes(&all, &ends)
    }

    /// The canonical keys with their hashes. The keys share their memory.
    #[must_use]
    pub fn keys(&self) -> Vec<(Bytes, u64)> {
        let (all, ends) = self.concatenated();
        let hashes = series_hashes(&all, &ends);
        let all = Bytes::from(all);
        let starts = std::iter::once(0).chain(ends.iter().copied());
        starts.zip(&ends).map(|(start, end)| all.slice(start..*end)).zip(hashes).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        batch::codec::{put_bytes, put_varint},
        hash::series_hash,
    };

    proptest! {
        /// Dictionaries may have a value twice, so equal series need not have equal indices.
        #[test]
        fn series_are_refused_exactly_if_their_keys_repeat(
            dictionaries in prop::array::uniform2(prop::array::uniform3("a|b|c{29,31}")),
            series in prop::collection::vec(prop::array::uniform2(0..4_usize), 3..6),
        ) {
            let mut bytes = vec![2];
            let mut keys = vec![b"m".to_vec(); series.len()];
            for (at, (tag, dictionary)) in ["s", "t"].into_iter().zip(&dictionaries).enumerate() {
                put_bytes(&mut bytes, tag.as_bytes());
                put_varint(&mut bytes, 3);
                for value in dictionary {
                    put_bytes(&mut bytes, value.as_bytes());
                }
                packed::encode(&mut bytes, &series.iter().map(|indices| indices[at] as i64).collect::<Vec<_>>());
                for (key, indices) in keys.iter_mut().zip(&series).filter(|(_, indices)| indices[at] > 0) {
                    key.extend(format!(",{tag}={}", dictionary[indices[at] - 1]).bytes());
                }
            }
            let budget = &mut DecodeBudget::new(series.len());
            let read = SeriesTags::decode(&mut Reader::new(&bytes), b"m", series.len(), budget);
            let repeats = (1..keys.len()).any(|at| keys[..at].contains(&keys[at]));
            prop_assert_eq!(read.is_err(), repeats);
            let reader = &mut Reader::new(&bytes);
            let buffers = &mut TagBuffers::default();
            let checked = SeriesTags::check(reader, b"m", series.len(), budget, buffers);
            prop_assert_eq!(checked.ok(), (!repeats).then(|| keys.concat().len()));
            let Ok(read) = read else { return Ok(()) };
            prop_assert_eq!(read.key_bytes(), keys.concat().len());
            for (at, (key, hash)) in read.keys().into_iter().enumerate() {
                let mut single = Vec::new();
                read.append_key(at, &mut single);
                prop_assert_eq!((&key[..], &single, hash), (&keys[at][..], &keys[at], series_hash(&single)));
            }
        }
    }
}
