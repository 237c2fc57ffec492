//! The deletions of one database, indexed by measurement and by tag value.
//!
//! Invariant: the index finds every record that may apply to a series, and each record's own
//! condition then decides.
//!
//! A lookup for a series spends no time on records of other measurements. It makes one search for
//! each tag key that some record requires. Records that differ only in their time range are said to
//! have the same *subject*, and a series is tested once for all of them.
//!
//! Copies of a set share most of their memory, so adding or removing a record takes about the same
//! time however many others there are.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;

use super::{
    Cover, Deletion, DeletionError, MEASUREMENT_KEY, Predicate, Reach, conjuncts, hash_of,
    listed_measurements,
    reach::DeletionExtent,
    retired::RetiredFieldIndex,
    scope::{CompiledDeletion, CompiledDeletions, DeletionTagIndex},
    shared_map::SharedMap,
};
use crate::{
    hash::series_hash,
    id::{DatabaseId, DeletionId, FieldId, PolicyId, Version},
    point::key::{escape_measurement, escape_tag, measurement_of, unescape_measurement},
    rows::Rows,
    select::Matcher,
};

const MAX_DELETION_ID: DeletionId = DeletionId(u64::MAX);

/// A set of deletion records of one database. It may hold all of them, or a subset.
#[derive(Clone, Debug, Default)]
pub struct Deletions {
    database: DatabaseId,
    entries: CompiledDeletions<DeletionId>,
    by_subject: CompiledDeletions<(u64, DeletionId)>,
    /// The deletion records by escaped measurement. Of records that differ only in their times,
    /// only the oldest is here. The empty name stands for all measurements.
    scopes: SharedMap<Bytes, Arc<DeletionTagIndex>>,
    by_nonce: SharedMap<(u128, DeletionId), ()>,
    /// An index for finding the records that match only values which a new deletion also matches.
    /// The key is a hash, the start of a record's time range, and its id. A record has one entry
    /// for each hash of its [`restriction_hashes`]: its measurement, field and conditions on tags.
    by_restriction: SharedMap<(u64, i64, DeletionId), ()>,
    version: Version,
    weight: usize,
    shared_weight: usize,
    /// The number of records that test [`MEASUREMENT_KEY`].
    testing_names: usize,
    retired: RetiredFieldIndex,
}

/// The key under which a record is stored in `scopes`: its escaped measurement, or the empty name
/// for all measurements.
fn scope_of(deletion: &Deletion) -> Bytes {
    let mut escaped = Vec::new();
    escape_measurement(
        &mut escaped,
        deletion.predicate().measurement.as_deref().unwrap_or_default(),
    );
    escaped.into()
}

/// One hash for each restriction of a predicate: its measurement, its field, and each of its
/// conditions on tags. If predicate A includes the narrower predicate B, then B has all the hashes
/// of A. The first hash is always 0, so that even an unrestricted predicate has one.
fn restriction_hashes(predicate: &Predicate) -> impl Iterator<Item = u64> {
    let names = predicate.measurement.iter().chain(&predicate.field).map(|name| series_hash(name));
    let parts = conjuncts(&predicate.tags)
        .iter()
        .filter(|conjunct| listed_measurements(conjunct).is_none());
    [0].into_iter().chain(names).chain(parts.map(hash_of))
}

impl PartialEq for Deletions {
    fn eq(&self, other: &Self) -> bool {
        (self.database, self.len()) == (other.database, other.len())
            // Compare from the end, because a difference is most likely among the newest records.
            && self.iter().rev().zip(other.iter().rev()).all(|(a, b)| std::ptr::eq(a, b) || a == b)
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
        self.entries.iter().map(|(_, entry)| &entry.deletion)
    }

    /// The records with a higher id than this one, ascending, each with its compiled condition.
    pub fn after(&self, id: DeletionId) -> impl Iterator<Item = (&Deletion, &Matcher)> {
        self.entries_after(id).map(|entry| (&entry.deletion, &*entry.matcher))
    }

    /// The records within the bounds of `reach`, ascending, each with its compiled condition.
    #[doc(hidden)]
    pub fn within(&self, reach: Reach) -> impl Iterator<Item = (&Deletion, &Matcher)> {
        let found = self.entries.search(reach.first_id, MAX_DELETION_ID, reach, |entry| {
            DeletionExtent::of(&entry.deletion)
        });
        found.map(|entry| (&entry.deletion, &*entry.matcher))
    }

    /// The record with the highest id up to this one.
    #[doc(hidden)]
    #[must_use]
    pub fn last_up_to(&self, id: DeletionId) -> Option<&Deletion> {
        self.entries.last_up_to(&id).map(|entry| &entry.deletion)
    }

    fn entries_after(&self, id: DeletionId) -> impl Iterator<Item = &Arc<CompiledDeletion>> {
        self.entries.from(move |known| *known <= id).map(|(_, entry)| entry)
    }

    /// The record with this id.
    #[must_use]
    pub fn get(&self, id: DeletionId) -> Option<&Deletion> {
        self.entries.get(&id).map(|entry| &entry.deletion)
    }

    /// The record of the request with this nonce.
    #[must_use]
    pub fn of_nonce(&self, nonce: u128) -> Option<&Deletion> {
        let ((found, id), ()) = self.by_nonce.from(|known| known.0 < nonce).next()?;
        self.get(*id).filter(|_| *found == nonce)
    }

    /// The records whose own predicates are [included](Predicate::includes) in `predicate`, which
    /// means that it matches every value that they match. Versions are ignored.
    #[must_use]
    pub fn included_in(&self, predicate: &Predicate) -> Vec<&Deletion> {
        let known = self.may_be_included_in(predicate).into_iter().filter_map(|id| self.get(id));
        let includes = predicate.inclusion_test();
        known.filter(|deletion| includes(deletion.predicate())).collect()
    }

    /// The candidates that `included_in` has to test. They start within the predicate's time range,
    /// and share one of its restrictions (its measurement, its field or a condition on tags). The
    /// restriction with the fewest records is used.
    pub(super) fn may_be_included_in(&self, predicate: &Predicate) -> Vec<DeletionId> {
        let Predicate { from, to, .. } = *predicate;
        let listed = |hash: u64| {
            let later = self
                .by_restriction
                .from(move |&(restriction, start, _)| (restriction, start) < (hash, from));
            later
                .take_while(move |((restriction, start, _), ())| {
                    *restriction == hash && *start < to
                })
                .map(|((_, _, id), ())| *id)
        };
        let hashes: Vec<u64> = restriction_hashes(predicate).collect();
        let mut lists: Vec<_> = hashes.iter().copied().map(listed).collect();
        // Advance all lists in lockstep, which finds the shortest without reading the longer ones
        // to their ends.
        loop {
            if let Some(shortest) = lists.iter_mut().position(|list| list.next().is_none()) {
                return listed(hashes[shortest]).collect();
            }
        }
    }

    /// The records that another set lacks, ascending by id. It is fast if one set was made from the
    /// other.
    pub fn missing_in<'s>(&'s self, other: &'s Self) -> impl Iterator<Item = &'s Deletion> {
        self.entries.missing_in(&other.entries).map(|entry| &entry.deletion)
    }

    /// The sum of the records' [weights](Deletion::weight), which are their estimated sizes in
    /// bytes.
    #[must_use]
    pub const fn weight(&self) -> usize {
        self.weight
    }

    /// The estimated size of all records in bytes, by the rules of protocol 1.6. Under those rules,
    /// records that differ only in their time range count their condition once.
    #[doc(hidden)]
    #[must_use]
    pub const fn shared_weight(&self) -> usize {
        self.shared_weight
    }

    /// The highest id, or 0 for an empty set.
    #[must_use]
    pub fn newest(&self) -> DeletionId {
        self.iter().next_back().map_or(DeletionId(0), |deletion| deletion.id)
    }

    /// The highest version of any record. A value with a higher version is deleted only if its
    /// field was dropped.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// A quick test whether a deletion may cover values with this version in these fields. It looks
    /// only at the version and the field ids, so it may give false positives.
    #[must_use]
    pub fn may_cover(&self, version: Version, mut fields: impl Iterator<Item = FieldId>) -> bool {
        version <= self.version
            || self.retired.highest.is_some_and(|highest| fields.any(|field| field <= highest))
    }

    /// Whether the field with this id and name was dropped in a policy. The names of the
    /// measurement and the field are unescaped.
    #[doc(hidden)]
    #[must_use]
    pub fn retires(&self, policy: PolicyId, measurement: &[u8], field: (FieldId, &[u8])) -> bool {
        let (id, name) = field;
        self.retired.has(policy, measurement, id, name)
    }

    /// A quick test whether a deletion may cover values with this version in these fields. It is
    /// false for ordinary new writes. The measurement's name is escaped.
    #[doc(hidden)]
    #[must_use]
    pub fn may_cover_in<'f>(
        &self,
        (policy, measurement): (PolicyId, &[u8]),
        version: Version,
        mut fields: impl Iterator<Item = (FieldId, &'f [u8])>,
    ) -> bool {
        version <= self.version
            || (self.retired.highest.is_some() && self.concern(measurement) && {
                let measurement = unescape_measurement(measurement);
                fields.any(|field| self.retires(policy, &measurement, field))
            })
    }

    /// Adds a record, replacing any record with the same id.
    ///
    /// # Errors
    /// Fails if the record's predicate is invalid. The set is then unchanged.
    pub fn insert(&mut self, mut deletion: Deletion) -> Result<(), DeletionError> {
        let predicate = &mut deletion.request.predicate;
        let subject = hash_of(&predicate.subject());
        let from = predicate.from;
        let to = predicate.to;
        let matcher = match self.oldest(subject, predicate).filter(|_| from < to) {
            Some(known) => {
                // Clone the existing predicate, so that both records share the buffers of its names
                // and values.
                *predicate = Predicate { from, to, ..known.deletion.predicate().clone() };
                Arc::clone(&known.matcher)
            }
            None => Arc::new(predicate.matcher()?),
        };
        self.remove(&[deletion.id]);
        self.add(Arc::new(CompiledDeletion { deletion, matcher, subject }));
        Ok(())
    }

    /// The oldest record that differs from `predicate` at most in its times. `subject` is the hash
    /// of the predicate without its times.
    fn oldest(&self, subject: u64, predicate: &Predicate) -> Option<Arc<CompiledDeletion>> {
        let later = self.by_subject.from(move |key| key.0 < subject);
        let mut alike = later.take_while(|(key, _)| key.0 == subject).map(|(_, entry)| entry);
        alike.find(|entry| entry.deletion.predicate().subject() == predicate.subject()).cloned()
    }

    /// Adds a record to `by_subject` or removes it. A subject is a predicate without its time
    /// range. This also updates `scopes`, which holds only the oldest record of each subject.
    fn change_subject(&mut self, entry: &Arc<CompiledDeletion>, adds: bool) {
        let deletion = &entry.deletion;
        let key = (entry.subject, entry.deletion.id);
        let (own, shared) = deletion.split_weight();
        let before = self.oldest(entry.subject, deletion.predicate());
        if adds {
            self.by_subject.insert(key, Arc::clone(entry));
            self.shared_weight += own;
        } else {
            self.by_subject.remove(&key);
            self.shared_weight -= own;
        }
        if before.as_ref().is_some_and(|oldest| oldest.deletion.id < deletion.id) {
            return;
        }
        if let Some(old) = before {
            self.change_scope(deletion, |scope| scope.remove(old.deletion.id, &old.matcher));
            self.shared_weight -= shared;
        }
        if let Some(new) = self.oldest(entry.subject, deletion.predicate()) {
            self.change_scope(deletion, |scope| scope.add(&new));
            self.shared_weight += shared;
        }
    }

    fn add(&mut self, entry: Arc<CompiledDeletion>) {
        let deletion = &entry.deletion;
        let id = entry.deletion.id;
        let predicate = entry.deletion.predicate();
        self.change_subject(&entry, true);
        self.by_nonce.insert((deletion.request.nonce, id), ());
        for hash in restriction_hashes(predicate) {
            self.by_restriction.insert((hash, predicate.from, id), ());
        }
        self.retired.add(&entry);
        self.version = self.version.max(deletion.version);
        self.weight += deletion.weight();
        self.testing_names += usize::from(predicate.tests_measurement());
        self.entries.insert(id, entry);
    }

    fn change_scope(&mut self, deletion: &Deletion, change: impl FnOnce(&mut DeletionTagIndex)) {
        let name = scope_of(deletion);
        let mut scope = self.scopes.remove(&name).unwrap_or_default();
        change(Arc::make_mut(&mut scope));
        if !scope.is_empty() {
            self.scopes.insert(name, scope);
        }
    }

    /// Removes the records with these ids.
    pub fn remove(&mut self, ids: &[DeletionId]) {
        let mut had_highest_version = false;
        for &id in ids {
            let Some(entry) = self.entries.remove(&id) else { continue };
            let deletion = &entry.deletion;
            let predicate = entry.deletion.predicate();
            self.change_subject(&entry, false);
            self.retired.remove(deletion);
            self.by_nonce.remove(&(deletion.request.nonce, id));
            for hash in restriction_hashes(predicate) {
                self.by_restriction.remove(&(hash, predicate.from, id));
            }
            had_highest_version |= deletion.version == self.version;
            self.weight -= deletion.weight();
            self.testing_names -= usize::from(predicate.tests_measurement());
        }
        if had_highest_version {
            self.version = self.iter().map(|deletion| deletion.version).max().unwrap_or_default();
        }
    }

    /// Returns a new set with the records that have a higher id than `id` and pass a test, such as
    /// the records that one shard still has to apply. This reuses their compiled conditions, and
    /// spends no time on records up to `id`.
    #[must_use]
    pub fn subset(&self, id: DeletionId, passes: impl Fn(&Deletion) -> bool) -> Self {
        let mut subset = Self::new(self.database);
        for entry in self.entries_after(id).filter(|entry| passes(&entry.deletion)) {
            subset.add(Arc::clone(entry));
        }
        subset
    }

    /// Whether any record may apply to a series of the measurement with this escaped name.
    #[must_use]
    pub fn concern(&self, measurement: &[u8]) -> bool {
        self.scopes_of(measurement).next().is_some()
    }

    fn scopes_of(
        &self,
        measurement: &[u8],
    ) -> impl Iterator<Item = &Arc<DeletionTagIndex>> + use<'_> {
        let scope = |name: &[u8]| {
            let next = self.scopes.from(|known| known[..] < *name).next();
            next.filter(|(known, _)| known[..] == *name).map(|(_, scope)| scope)
        };
        [scope(b""), scope(measurement)].into_iter().flatten()
    }

    /// The records that apply to the series with this canonical key in this policy.
    #[must_use]
    pub fn cover(&self, policy: PolicyId, series: &[u8]) -> Cover<'_> {
        self.cover_within(policy, series, Reach::ALL)
    }

    /// Like [`Self::cover`], but returns only the records within the time, version and id bounds of
    /// `reach`. Skipping the other records is cheap, even if years of deletions have accumulated.
    #[doc(hidden)]
    #[must_use]
    pub fn cover_within(&self, policy: PolicyId, series: &[u8], reach: Reach) -> Cover<'_> {
        let series = self.with_name(series);
        Cover::new(self.applying(policy, &series, reach).collect())
    }

    /// Whether [`Self::cover_within`] would return any record.
    #[doc(hidden)]
    #[must_use]
    pub fn reaches(&self, policy: PolicyId, series: &[u8], reach: Reach) -> bool {
        let series = self.with_name(series);
        self.applying(policy, &series, reach).next().is_some()
    }

    /// Removes the covered values from the rows of a series, as [`Cover::apply`] does.
    #[doc(hidden)]
    pub fn apply(&self, policy: PolicyId, series: &[u8], rows: &mut Rows) -> bool {
        let Some((first, last)) = rows.time_range() else { return false };
        let lowest = rows.versions.iter().copied().min().unwrap_or_default();
        self.cover_within(policy, series, Reach::of(&(first..=last), lowest)).apply(rows)
    }

    /// The records within the bounds of `reach` that apply to a series. A record may appear more
    /// than once. `series` must be a key from [`Self::with_name`].
    fn applying<'s>(
        &'s self,
        policy: PolicyId,
        series: &[u8],
        reach: Reach,
    ) -> impl Iterator<Item = &'s Deletion> {
        let subjects = self.candidates(series).filter(move |oldest| {
            oldest.deletion.predicate().policy.is_none_or(|own| own == policy)
                && oldest.matcher.decide(series) == Some(true)
        });
        subjects.flat_map(move |oldest| {
            let first = (oldest.subject, reach.first_id);
            let last = (oldest.subject, MAX_DELETION_ID);
            let found = self
                .by_subject
                .search(first, last, reach, |entry| DeletionExtent::of(&entry.deletion));
            // The index is keyed by a hash of the predicate, which may collide. Records that really
            // have the same predicate share one compiled matcher, so compare those.
            found
                .filter(move |entry| Arc::ptr_eq(&entry.matcher, &oldest.matcher))
                .map(|entry| &entry.deletion)
        })
    }

    /// The series key that conditions are matched against. If any record tests the measurement's
    /// name, that name is inserted as a first pseudo-tag.
    fn with_name<'k>(&self, series: &'k [u8]) -> Cow<'k, [u8]> {
        if self.testing_names == 0 {
            return series.into();
        }
        let (measurement, tags) = series.split_at(measurement_of(series).len());
        let mut key = [measurement, b",", MEASUREMENT_KEY, b"="].concat();
        escape_tag(&mut key, &unescape_measurement(measurement));
        key.extend(tags);
        key.into()
    }

    fn candidates<'s>(&'s self, series: &[u8]) -> impl Iterator<Item = &'s CompiledDeletion> {
        self.scopes_of(measurement_of(series)).flat_map(move |scope| scope.candidates(series))
    }

    /// The number of distinct conditions that the index cannot rule out for a series, and so must
    /// evaluate.
    #[cfg(test)]
    pub(super) fn work(&self, series: &[u8]) -> usize {
        self.candidates(series).count()
    }
}
