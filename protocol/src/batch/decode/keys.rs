//! Caches the series keys of decoded parts. Writers often send the same list of series again, and a
//! later part with that list can then reuse the keys.
//!
//! Invariant: the cache never changes the result of decoding, because it matches only identical
//! bytes. Its size is bounded in bytes. It pays off because building and hashing keys is most of
//! the work of decoding when each series has one row.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;

use super::{
    SeriesTags,
    known::SeriesSection,
    measurement::{self, DecodeBudget},
};
use crate::batch::{DecodeError, codec::Reader};

/// The series of one measurement of a part.
#[derive(Clone, Debug, Default)]
pub struct SeriesList {
    /// The canonical keys with their hashes. They share one buffer, so copy a key to keep it for
    /// long.
    pub keys: Arc<Vec<(Bytes, u64)>>,
    /// The id that a [`DecodedKeys`] cache gave this list, or `None` if the list is not cached. Two
    /// lists with the same id from the same cache are equal.
    pub number: Option<usize>,
}

#[derive(Debug)]
struct CachedSeriesList {
    section: Box<[u8]>,
    list: SeriesList,
    /// The total length of the list's keys, in bytes.
    key_bytes: usize,
}

/// A cache of series keys for parts that are decoded one after another. See
/// [`super::EncodedBatch::decode_with`].
#[derive(Debug, Default)]
pub struct DecodedKeys {
    /// The remaining capacity of the cache, in bytes.
    free_bytes: usize,
    /// The cached lists, by the checksum of their encoded bytes. Entries are never evicted or
    /// replaced.
    sections: HashMap<u32, CachedSeriesList>,
}

impl DecodedKeys {
    /// Creates a cache of about `free_bytes` bytes. Once it is full, it adds no more lists.
    #[must_use]
    pub fn new(free_bytes: usize) -> Self {
        Self { free_bytes, sections: HashMap::new() }
    }

    /// Reads the series keys of a measurement, from the cache if possible. `reader` must be
    /// positioned at the tags of `block`.
    pub(super) fn read<'a>(
        &mut self,
        block: &'a [u8],
        reader: &mut Reader<'a>,
        name: &'a [u8],
        series: usize,
        budget: &mut DecodeBudget,
    ) -> Result<SeriesList, DecodeError> {
        let is_used = self.free_bytes > 0 || !self.sections.is_empty();
        let section = is_used.then(|| SeriesSection::find(block, reader, series)).flatten();
        if let Some(section) = &section
            && let Some(known) = self.sections.get(&section.sum)
            && *known.section == *section.bytes
        {
            measurement::tag_count(reader, series, budget)?;
            budget.spend_keys(known.key_bytes)?;
            *reader = Reader::new(section.behind(block));
            return Ok(known.list.clone());
        }

        let keys = Arc::new(SeriesTags::decode(reader, name, series, budget)?.keys());
        let mut list = SeriesList { keys, number: None };
        if let Some(section) = section.filter(|section| !self.sections.contains_key(&section.sum)) {
            let key_bytes = list.keys.iter().map(|(key, _)| key.len()).sum();
            let bytes = section.bytes.len() + key_bytes + size_of_val(&list.keys[..]);
            if let Some(free_bytes) = self.free_bytes.checked_sub(bytes) {
                self.free_bytes = free_bytes;
                list.number = Some(self.sections.len());
                let known = CachedSeriesList {
                    section: section.bytes.into(),
                    list: list.clone(),
                    key_bytes,
                };
                self.sections.insert(section.sum, known);
            }
        }

        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
        id::FieldId,
        point::Point,
    };

    fn part(name: &str, first_host: i64, time: i64) -> EncodedBatch {
        let mut batch = Batch::new();
        for host in first_host..first_host + 20 {
            let point = Point::builder(name).tag("host", format!("h{host}"));
            batch.push(&point.field("v", host * time).at(time).unwrap());
        }
        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        let bytes = encode_part(&batch, &PartHeader::default(), Selection::All, &id);
        EncodedBatch::parse(bytes.unwrap()).unwrap()
    }

    #[test]
    fn parts_decode_to_the_same_whatever_is_remembered() {
        for (free_bytes, remembered) in [(0, 0), (1_500, 1), (1 << 20, 3)] {
            let mut keys = DecodedKeys::new(free_bytes);
            for time in 1..4 {
                for part in [part("a", 0, time), part("b", 0, time), part("a", 1, time)] {
                    let with = part.decode_with(&mut keys);
                    let without = part.decode();
                    assert_eq!(format!("{:?}", with.unwrap()), format!("{:?}", without.unwrap()));
                }
            }
            assert_eq!(keys.sections.len(), remembered);
        }
    }
}
