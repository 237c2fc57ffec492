//! Deletions: which values they cover, and the one filter that applies them.
//!
//! A [`Deletion`] is a range tombstone that is stored in the metadata. It covers the values that
//! match its [`Predicate`] and have its version or a lower one. [`Deletions`] indexes the records
//! of one database, and gives the [`Cover`] of a series.
//!
//! Invariants: whether a value is covered depends only on the value and the deletion records, so
//! replicas that know the same records agree. If a record covers a value, it also covers the older
//! values that this one overwrote. So filtering before a merge gives the same rows as filtering
//! after it. A covered value stays covered for as long as a shard can hold it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    encoding,
    hash::series_hash,
    id::{DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, PolicyId, Version},
    select::{Condition, Matcher, SelectionError},
};

mod cover;
mod lost_shard;
mod part;
mod reach;
mod retired;
mod scope;
mod set;
mod shared_map;
#[cfg(test)]
mod tests;
mod weight;

pub use self::{
    cover::Cover,
    part::{CoveredRows, StripError, Stripped},
    reach::Reach,
    set::Deletions,
    weight::weight_of,
};

/// The key of a pseudo-tag whose value is the name of the series' measurement. A deletion's
/// condition can test this tag, so that one deletion applies to many measurements. No stored series
/// has the tag, and reads cannot test it.
pub const MEASUREMENT_KEY: &[u8] = b"\nmeasurement";

/// Selects the values that a deletion applies to, regardless of their versions. All names are
/// unescaped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predicate {
    /// One retention policy, or `None` for all.
    pub policy: Option<PolicyId>,
    /// One measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// One field, or `None` for all. The field is matched by name, whatever id it has.
    pub field: Option<Bytes>,
    /// The condition that a series must meet. It tests only tags.
    pub tags: Condition,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the range, exclusive, in ns; `i64::MAX` for no end.
    pub to: i64,
}

impl Default for Predicate {
    /// Matches every value of a database.
    fn default() -> Self {
        let tags = Condition::default();
        let from = i64::MIN;
        let to = i64::MAX;
        Self { policy: None, measurement: None, field: None, tags, from, to }
    }
}

impl Predicate {
    /// Whether the predicate can match a value of this policy with `from <= time < to`.
    #[must_use]
    pub fn overlaps(&self, policy: PolicyId, from: i64, to: i64) -> bool {
        self.policy.is_none_or(|own| own == policy) && self.from < to && from < self.to
    }

    /// Whether this predicate matches every value that the other one matches. Conditions are only
    /// compared as they are written, so there may be false negatives, but never false positives.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        self.inclusion_test()(other)
    }

    /// Returns a closure that computes [`Self::includes`], prepared once for testing many other
    /// predicates.
    ///
    /// Each conjunct (operand of the top-level AND) of this condition must also be a conjunct of
    /// the other condition. A conjunct that lists measurements need only list every measurement
    /// that the other predicate can match.
    fn inclusion_test(&self) -> impl Fn(&Self) -> bool {
        fn wider<T: PartialEq>(one: Option<&T>, other: Option<&T>) -> bool {
            one.is_none() || one == other
        }

        let mut lists = Vec::new();
        let mut parts = Vec::new();
        for part in conjuncts(&self.tags) {
            match listed_measurements(part) {
                Some(names) => lists.push(names.iter().collect::<BTreeSet<_>>()),
                None => parts.push((hash_of(part), part)),
            }
        }

        move |other| {
            let theirs = conjuncts(&other.tags);
            let is_within = |names: &BTreeSet<&Bytes>| {
                let named = other.measurement.as_ref().map(std::slice::from_ref);
                let mut lists = theirs.iter().filter_map(listed_measurements).chain(named);
                lists.any(|list| list.iter().all(|name| names.contains(name)))
            };
            let has_parts = || {
                let by_hash: BTreeMap<_, _> =
                    theirs.iter().map(|condition| (hash_of(condition), condition)).collect();
                // The linear search is a fallback for hash collisions.
                parts
                    .iter()
                    .all(|(hash, part)| by_hash.get(hash) == Some(part) || theirs.contains(part))
            };

            self.from <= other.from
                && other.to <= self.to
                && wider(self.policy.as_ref(), other.policy.as_ref())
                && wider(self.measurement.as_ref(), other.measurement.as_ref())
                && wider(self.field.as_ref(), other.field.as_ref())
                && lists.iter().all(is_within)
                && (parts.is_empty() || has_parts())
        }
    }

    /// The predicate's *subject*: everything but its time range. Records with the same subject
    /// share their compiled condition.
    const fn subject(&self) -> (Option<PolicyId>, Option<&Bytes>, Option<&Bytes>, &Condition) {
        (self.policy, self.measurement.as_ref(), self.field.as_ref(), &self.tags)
    }

    /// Whether the condition tests [`MEASUREMENT_KEY`].
    #[must_use]
    pub fn tests_measurement(&self) -> bool {
        fn tests(condition: &Condition) -> bool {
            match condition {
                Condition::All(parts) | Condition::Any(parts) => parts.iter().any(tests),
                Condition::Not(inner) => tests(inner),
                Condition::TagIn { key, .. } | Condition::TagMatches { key, .. } => {
                    key == MEASUREMENT_KEY
                }
                Condition::TagsEqual(one, other) => {
                    one == MEASUREMENT_KEY || other == MEASUREMENT_KEY
                }
                Condition::Field { .. }
                | Condition::FieldMatches { .. }
                | Condition::MeasurementIn(_) => false,
            }
        }
        tests(&self.tags)
    }

    /// The names of the measurements that the predicate matches in all policies, series and times.
    /// The predicate may be limited to one field. Returns `None` if it has any other limit, or if
    /// it names no measurements.
    #[must_use]
    pub fn whole_measurements(&self) -> Option<&[Bytes]> {
        self.measurements_in_policy().filter(|_| self.policy.is_none())
    }

    /// The names of the measurements that the predicate matches in all series and times. The
    /// predicate may be limited to one field and to one policy. Returns `None` if it has any other
    /// limit, or if it names no measurements.
    #[must_use]
    pub fn measurements_in_policy(&self) -> Option<&[Bytes]> {
        let is_always = (self.from, self.to) == (i64::MIN, i64::MAX);
        match (&self.measurement, conjuncts(&self.tags)) {
            (Some(name), []) if is_always => Some(std::slice::from_ref(name)),
            (None, [only]) if is_always => listed_measurements(only),
            _ => None,
        }
    }

    /// Whether the predicate restricts only the measurement and the field, and not the policy, tags
    /// or times.
    #[must_use]
    pub fn is_by_names_alone(&self) -> bool {
        let is_always = (self.from, self.to) == (i64::MIN, i64::MAX);
        is_always && self.policy.is_none() && conjuncts(&self.tags).is_empty()
    }

    /// Checks the predicate, and compiles its condition.
    ///
    /// # Errors
    /// See [`DeletionError`].
    pub fn matcher(&self) -> Result<Matcher, DeletionError> {
        if self.from >= self.to {
            return Err(DeletionError::EmptyRange);
        }
        if [&self.measurement, &self.field].into_iter().flatten().any(Bytes::is_empty) {
            return Err(DeletionError::EmptyName);
        }
        // Nodes replay the metadata's log, and every release must come to the same verdict.
        if self.tags.has_measurement_set() {
            return Err(DeletionError::MeasurementSet);
        }
        let matcher = Matcher::new(&self.tags)?;
        match self.tags.fields().into_iter().next() {
            Some(field) => Err(DeletionError::TestsField(field)),
            None => Ok(matcher),
        }
    }
}

/// The parts of a condition that must all hold.
fn conjuncts(condition: &Condition) -> &[Condition] {
    match condition {
        Condition::All(parts) => parts,
        other => std::slice::from_ref(other),
    }
}

/// The measurement names, if the condition is a test for a list of measurements.
fn listed_measurements(condition: &Condition) -> Option<&[Bytes]> {
    match condition {
        Condition::TagIn { key, values } if key == MEASUREMENT_KEY => Some(values),
        _ => None,
    }
}

/// Hashes the serialised form of a value.
fn hash_of<T: Serialize>(value: &T) -> u64 {
    series_hash(&encoding::to_vec(value).unwrap_or_default())
}

/// A deletion as an admin asks for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionRequest {
    /// A random idempotency key, which is the same in every retry of one call. The cluster records
    /// a request only once.
    pub nonce: u128,
    /// The database.
    pub database: DatabaseId,
    /// The values to delete.
    pub predicate: Predicate,
    /// Whether this is a drop. A drop also removes the field from the map, or all fields of the
    /// measurement, so that they can be written again with other types. Its predicate must name one
    /// measurement, or list several under [`MEASUREMENT_KEY`]. The predicate may also name a field
    /// and a policy, but nothing else.
    pub drops: bool,
}

impl DeletionRequest {
    /// The minor version from which a drop may be limited to one policy.
    pub const POLICY_DROP_MINOR: u16 = 5;

    /// The policy, if this is a drop that is limited to one policy.
    #[must_use]
    pub fn dropped_in(&self) -> Option<PolicyId> {
        self.predicate.policy.filter(|_| self.drops)
    }

    /// The minor version of the protocol that all members must speak, so that they agree on what
    /// the request covers.
    #[must_use]
    pub fn minor(&self) -> u16 {
        match self.dropped_in() {
            Some(_) => Self::POLICY_DROP_MINOR,
            None if self.predicate.tests_measurement() => 4,
            None => 3,
        }
    }

    /// Validates the request, as far as that is possible without a cluster map.
    ///
    /// # Errors
    /// See [`DeletionError`].
    pub fn check(&self) -> Result<(), DeletionError> {
        if self.drops && self.predicate.measurements_in_policy().is_none() {
            return Err(DeletionError::PartialDrop);
        }
        self.predicate.matcher().map(drop)
    }
}

/// A deletion that the cluster has recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// Its id. A later deletion of the same database has a higher one.
    pub id: DeletionId,
    /// The request, with the database and the predicate.
    pub request: DeletionRequest,
    /// The highest version that it covers.
    pub version: Version,
    /// The ids of the fields that this deletion drops, ascending. Their values count as deleted
    /// whatever their versions. If the predicate names a policy, that holds only there, because
    /// other policies may use the same ids.
    ///
    /// The special list `[0, last]` stands for every id up to `last` that the dropped fields have
    /// had.
    pub retired: Vec<FieldId>,
    /// The index of the command that recorded it.
    pub index: MetaIndex,
    /// When it was recorded, in ns since the Unix epoch by the cluster's clock.
    pub at_ns: u64,
    /// The id of the first group that was created after the deletion. No covered value is ever
    /// stored in this group or a later one.
    pub next_group: GroupId,
}

impl Deletion {
    /// The predicate that selects the deleted values.
    #[must_use]
    pub const fn predicate(&self) -> &Predicate {
        &self.request.predicate
    }

    /// Whether the deletion covers a value, assuming that it applies to the value's series. The
    /// field's name is unescaped.
    #[must_use]
    pub fn covers(&self, field: FieldId, name: &[u8], time: i64, version: Version) -> bool {
        let predicate = self.predicate();
        self.retires(field, name)
            || (version <= self.version
                && (predicate.from..predicate.to).contains(&time)
                && predicate.field.as_ref().is_none_or(|own| own == name))
    }
}

/// Why a deletion cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeletionError {
    /// The condition cannot be compiled.
    #[error(transparent)]
    Condition(#[from] SelectionError),
    /// The condition tests a field.
    #[error("a deletion selects by tags and time, but {} is a field", .0.escape_ascii())]
    TestsField(Bytes),
    /// The condition names a set of measurements in the form that only reads use.
    #[error("the condition of a deletion cannot have a set of measurements")]
    MeasurementSet,
    /// The time range is empty.
    #[error("the time range is empty: its start must be before its end")]
    EmptyRange,
    /// The name of the measurement or of the field is empty.
    #[error("the name of a measurement or field cannot be empty")]
    EmptyName,
    /// A drop names no measurement, or is limited to tags or to times.
    #[error("a field or measurement is dropped as a whole, in all series and times")]
    PartialDrop,
}
