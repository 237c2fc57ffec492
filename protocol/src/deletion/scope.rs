//! An index that finds the deletion records which may apply to a series, without testing every
//! record. It indexes each record by a tag value that its condition requires, such as `host=a`. One
//! `DeletionTagIndex` holds the records of one measurement, or the records that apply to all
//! measurements.
//!
//! Invariant: a lookup for a series returns every record whose condition the series meets, and
//! perhaps others too.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{Deletion, shared_map::SharedMap};
use crate::{
    hash::series_hash,
    id::DeletionId,
    point::key::{escape_tag, tags_of},
    select::Matcher,
};

/// To index a deletion record, the code chooses the tag value that has the fewest records so far.
/// It counts at most this many records per tag value, which keeps the choice cheap.
const MAX_COUNTED_RECORDS: usize = 64;

/// A record with its compiled condition.
#[derive(Debug)]
pub(super) struct CompiledDeletion {
    pub(super) deletion: Deletion,
    /// The compiled condition. Records of one set that differ only in their times share it.
    pub(super) matcher: Arc<Matcher>,
    /// The hash of the predicate without its times.
    pub(super) subject: u64,
}

pub(super) type CompiledDeletions<K> = SharedMap<K, Arc<CompiledDeletion>>;

/// An escaped tag key, and the hash of an escaped value.
type RequiredTag = (Vec<u8>, u64);

#[derive(Clone, Debug, Default)]
pub(super) struct DeletionTagIndex {
    /// The records that require no particular tag value.
    without_tag_value: CompiledDeletions<DeletionId>,
    /// The records that require a tag value, by escaped tag key and then by the hash of the value.
    by_tag: BTreeMap<Vec<u8>, CompiledDeletions<(u64, DeletionId)>>,
}

impl DeletionTagIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.without_tag_value.is_empty() && self.by_tag.is_empty()
    }

    pub(super) fn add(&mut self, entry: &Arc<CompiledDeletion>) {
        let id = entry.deletion.id;
        let Some(tags) = self.required_tags(&entry.matcher) else {
            return self.without_tag_value.insert(id, Arc::clone(entry));
        };
        for (key, value) in tags {
            self.by_tag.entry(key).or_default().insert((value, id), Arc::clone(entry));
        }
    }

    /// Removes a record from the index. [`Self::add`] may have indexed it under any tag value of
    /// its condition, so this looks under all of them.
    pub(super) fn remove(&mut self, id: DeletionId, matcher: &Matcher) {
        self.without_tag_value.remove(&id);
        match matcher {
            Matcher::All(parts) | Matcher::Any(parts) => {
                for part in parts {
                    self.remove(id, part);
                }
            }
            Matcher::TagIn(key, values) => {
                let key = escaped(key);
                let Some(listed) = self.by_tag.get_mut(&key) else { return };
                for value in values {
                    listed.remove(&(series_hash(&escaped(value)), id));
                }
                if listed.is_empty() {
                    self.by_tag.remove(&key);
                }
            }
            _ => {}
        }
    }

    /// Chooses the tag values under which to index a record. Every series that meets the condition
    /// has at least one of them. If there is a choice, this takes the values that have the fewest
    /// records so far, which keeps the index's lists short.
    fn required_tags(&self, matcher: &Matcher) -> Option<Vec<RequiredTag>> {
        match matcher {
            Matcher::TagIn(key, values) if !values.iter().any(Bytes::is_empty) => {
                let tag = |value: &Bytes| (escaped(key), series_hash(&escaped(value)));
                Some(values.iter().map(tag).collect())
            }
            Matcher::All(parts) => {
                let listed = |(key, value): &RequiredTag| {
                    1 + self.listed(key, *value).take(MAX_COUNTED_RECORDS).count()
                };
                let choices = parts.iter().filter_map(|part| self.required_tags(part));
                choices.min_by_key(|tags| tags.iter().map(listed).sum::<usize>())
            }
            Matcher::Any(parts) => {
                let each = parts.iter().map(|part| self.required_tags(part));
                Some(each.collect::<Option<Vec<_>>>()?.concat())
            }
            _ => None,
        }
    }

    fn listed(&self, key: &[u8], value: u64) -> impl Iterator<Item = &CompiledDeletion> + use<'_> {
        let from =
            self.by_tag.get(key).map(move |listed| listed.from(move |&(hash, _)| hash < value));
        from.into_iter()
            .flatten()
            .take_while(move |((hash, _), _)| *hash == value)
            .map(|(_, entry)| &**entry)
    }

    /// The records that may apply to a series. A record may appear more than once.
    pub(super) fn candidates<'s>(
        &'s self,
        series: &[u8],
    ) -> impl Iterator<Item = &'s CompiledDeletion> {
        let tags = tags_of(series).filter(|(key, _)| self.by_tag.contains_key(*key));
        let listed = tags.flat_map(|(key, value)| self.listed(key, series_hash(value)));
        self.without_tag_value.iter().map(|(_, entry)| &**entry).chain(listed)
    }
}

fn escaped(name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len());
    escape_tag(&mut out, name);
    out
}
