//! The deletions of one database, indexed by measurement and by tag value.
//!
//! Invariants: the index finds every record that applies to a series, and the record's own matcher decides. A series
//! costs nothing for records of other measurements, and one search for each tag key that records require. Sets share
//! their parts, so adding a record copies only lists of pointers, and compiles only that record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::{Cover, Deletion, DeletionError};
use crate::{
    hash::series_hash,
    id::{DatabaseId, DeletionId, FieldId, PolicyId, Version},
    point::key::{escape_measurement, escape_tag, measurement_of, tags_of},
    select::Matcher,
};

/// A record with its compiled condition.
#[derive(Debug)]
struct Entry {
    deletion: Deletion,
    matcher: Matcher,
}

impl Entry {
    /// The key of its scope.
    fn measurement(&self) -> Vec<u8> {
        let mut escaped = Vec::new();
        let name = self.deletion.predicate().measurement.as_deref();
        escape_measurement(&mut escaped, name.unwrap_or_default());
        escaped
    }
}

/// An escaped tag key, and the hash of an escaped value.
type Tag = (Vec<u8>, u64);

/// The records of one measurement, or those of all measurements.
#[derive(Clone, Debug, Default)]
struct Scope {
    /// The records that require no particular tag value.
    general: Vec<Arc<Entry>>,
    /// The other records, by escaped tag key and then ascending by the hash of the value.
    by_tag: BTreeMap<Vec<u8>, Vec<(u64, Arc<Entry>)>>,
}

impl Scope {
    fn add(&mut self, entry: &Arc<Entry>) {
        let Some(tags) = self.required_tags(&entry.matcher) else {
            return self.general.push(Arc::clone(entry));
        };
        for (key, value) in tags {
            let listed = self.by_tag.entry(key).or_default();
            let at = listed.partition_point(|(known, _)| *known <= value);
            listed.insert(at, (value, Arc::clone(entry)));
        }
    }

    /// Tags of which every matching series has at least one. Among alternatives, this picks the tags that list the
    /// fewest records, so that a tag which many records share does not make their list long.
    fn required_tags(&self, matcher: &Matcher) -> Option<Vec<Tag>> {
        match matcher {
            Matcher::TagIn(key, values) if !values.iter().any(Bytes::is_empty) => {
                let tag = |value: &Bytes| (escaped(key), series_hash(&escaped(value)));
                Some(values.iter().map(tag).collect())
            }
            Matcher::All(parts) => {
                let listed = |(key, value): &Tag| 1 + self.listed(key, *value).count();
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

    fn listed(&self, key: &[u8], value: u64) -> impl Iterator<Item = &Entry> + use<'_> {
        let listed = self.by_tag.get(key).map_or(&[][..], Vec::as_slice);
        let first = listed.partition_point(|(known, _)| *known < value);
        let equal = listed[first..].iter().take_while(move |(known, _)| *known == value);
        equal.map(|(_, entry)| &**entry)
    }

    /// The records that may apply to a series, some perhaps twice.
    fn candidates<'s>(&'s self, series: &[u8]) -> impl Iterator<Item = &'s Entry> {
        let tags = tags_of(series).filter(|(key, _)| self.by_tag.contains_key(*key));
        let listed = tags.flat_map(|(key, value)| self.listed(key, series_hash(value)));
        self.general.iter().map(|entry| &**entry).chain(listed)
    }

    /// Keeps the records that pass a test. Returns whether any are left.
    fn retain(&mut self, stays: impl Fn(&Entry) -> bool) -> bool {
        self.general.retain(|entry| stays(entry));
        self.by_tag.retain(|_, listed| {
            listed.retain(|(_, entry)| stays(entry));
            !listed.is_empty()
        });
        !self.general.is_empty() || !self.by_tag.is_empty()
    }
}

fn escaped(name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len());
    escape_tag(&mut out, name);
    out
}

/// The deletions of one database, or some of them.
#[derive(Clone, Debug, Default)]
pub struct Deletions {
    database: DatabaseId,
    /// Ascending by id.
    entries: Vec<Arc<Entry>>,
    /// By escaped measurement. The empty name, which no measurement has, stands for all of them.
    scopes: BTreeMap<Bytes, Arc<Scope>>,
    version: Version,
    /// Every field id that a record has retired, even if that record was removed since.
    retired: Arc<BTreeSet<FieldId>>,
}

impl PartialEq for Deletions {
    fn eq(&self, other: &Self) -> bool {
        let same = |(one, other): (&Arc<Entry>, &Arc<Entry>)| {
            Arc::ptr_eq(one, other) || one.deletion == other.deletion
        };
        (self.database, self.len()) == (other.database, other.len())
            && self.entries.iter().zip(&other.entries).all(same)
    }
}

impl Eq for Deletions {}

impl Deletions {
    /// An empty set.
    #[must_use]
    pub fn new(database: DatabaseId) -> Self {
        Self { database, ..Self::default() }
    }

    /// The database.
    #[must_use]
    pub const fn database(&self) -> DatabaseId {
        self.database
    }

    /// The number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The records, ascending by id.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Deletion> {
        self.entries.iter().map(|entry| &entry.deletion)
    }

    /// The records with a higher id than this one, ascending, each with its compiled condition.
    pub fn after(&self, id: DeletionId) -> impl Iterator<Item = (&Deletion, &Matcher)> {
        self.entries_after(id).iter().map(|entry| (&entry.deletion, &entry.matcher))
    }

    fn entries_after(&self, id: DeletionId) -> &[Arc<Entry>] {
        &self.entries[self.entries.partition_point(|entry| entry.deletion.id <= id)..]
    }

    /// The record with this id.
    #[must_use]
    pub fn get(&self, id: DeletionId) -> Option<&Deletion> {
        let at = self.entries.binary_search_by_key(&id, |entry| entry.deletion.id).ok()?;
        self.entries.get(at).map(|entry| &entry.deletion)
    }

    /// The highest id, or 0 for an empty set.
    #[must_use]
    pub fn newest(&self) -> DeletionId {
        self.iter().next_back().map_or(DeletionId(0), |deletion| deletion.id)
    }

    /// The highest version of the records. A value with a higher one is covered only if its field id is retired.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Whether values of this version and of these fields may be covered. It is false for ordinary new writes.
    #[must_use]
    pub fn may_cover(&self, version: Version, mut fields: impl Iterator<Item = FieldId>) -> bool {
        version <= self.version
            || !self.retired.is_empty() && fields.any(|field| self.retired.contains(&field))
    }

    /// Adds a record, in the place of the one with the same id.
    ///
    /// # Errors
    /// Its predicate is not valid. The set is then unchanged.
    pub fn insert(&mut self, deletion: Deletion) -> Result<(), DeletionError> {
        let matcher = deletion.predicate().matcher()?;
        if self.get(deletion.id).is_some() {
            self.remove(&[deletion.id]);
        }
        self.add(Arc::new(Entry { deletion, matcher }));
        Ok(())
    }

    fn add(&mut self, entry: Arc<Entry>) {
        Arc::make_mut(self.scopes.entry(entry.measurement().into()).or_default()).add(&entry);
        self.version = self.version.max(entry.deletion.version);
        if !entry.deletion.retired.is_empty() {
            Arc::make_mut(&mut self.retired).extend(&entry.deletion.retired);
        }
        let at = self.entries.partition_point(|known| known.deletion.id < entry.deletion.id);
        self.entries.insert(at, entry);
    }

    /// Removes the records with these ids.
    pub fn remove(&mut self, ids: &[DeletionId]) {
        let ids: BTreeSet<DeletionId> = ids.iter().copied().collect();
        let stays = |entry: &Entry| !ids.contains(&entry.deletion.id);
        let gone = self.entries.iter().filter(|entry| !stays(entry));
        let names: BTreeSet<Vec<u8>> = gone.map(|entry| entry.measurement()).collect();
        self.entries.retain(|entry| stays(entry));
        self.scopes
            .retain(|name, scope| !names.contains(&name[..]) || Arc::make_mut(scope).retain(stays));
        self.version = self.iter().map(|deletion| deletion.version).max().unwrap_or_default();
    }

    /// The set of those records after `id` that pass a test, such as the records that one shard still has to apply. It
    /// compiles nothing, and takes time only for the records after `id`.
    #[must_use]
    pub fn subset(&self, id: DeletionId, passes: impl Fn(&Deletion) -> bool) -> Self {
        let mut subset = Self::new(self.database);
        for entry in self.entries_after(id).iter().filter(|entry| passes(&entry.deletion)) {
            subset.add(Arc::clone(entry));
        }
        subset
    }

    /// Whether any record may apply to a series of the measurement with this escaped name.
    #[must_use]
    pub fn concern(&self, measurement: &[u8]) -> bool {
        self.scopes_of(measurement).next().is_some()
    }

    fn scopes_of(&self, measurement: &[u8]) -> impl Iterator<Item = &Arc<Scope>> + use<'_> {
        [self.scopes.get(b"".as_slice()), self.scopes.get(measurement)].into_iter().flatten()
    }

    /// The records that apply to the series with this canonical key in this policy. An empty cover allocates nothing.
    #[must_use]
    pub fn cover(&self, policy: PolicyId, series: &[u8]) -> Cover<'_> {
        let mut found = Vec::new();
        for Entry { deletion, matcher } in self.candidates(series) {
            let in_policy = deletion.predicate().policy.is_none_or(|own| own == policy);
            if in_policy && matcher.decide(series) == Some(true) {
                found.push(deletion);
            }
        }
        Cover::new(found)
    }

    fn candidates<'s>(&'s self, series: &[u8]) -> impl Iterator<Item = &'s Entry> {
        self.scopes_of(measurement_of(series)).flat_map(move |scope| scope.candidates(series))
    }

    /// The number of records that the index cannot rule out for a series.
    #[cfg(test)]
    pub(super) fn work(&self, series: &[u8]) -> usize {
        self.candidates(series).count()
    }
}
