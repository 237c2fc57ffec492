//! Finds out whether a field id is retired, which means that its field was dropped. The values of a
//! retired id count as deleted whatever their version. This file also indexes the deletion records
//! of drops by measurement and field name.
//!
//! A record need not list every id that it retires. A drop removes all ids of the dropped fields,
//! and a field that is registered later gets a higher id. So the highest retired id is enough, as
//! an upper bound. No field has the id 0, so the list `[0, last]` encodes the bound `last`.
//!
//! Invariant: a bound applies only to the policy, the measurements and the field that its record
//! names, because other fields still use lower ids.

use std::sync::Arc;

use super::{
    Deletion, Predicate,
    scope::{CompiledDeletion, CompiledDeletions},
};
use crate::{
    hash::series_hash,
    id::{DeletionId, FieldId, PolicyId},
};

impl Deletion {
    /// The first minor version of the protocol with smaller deletion records. From this version on,
    /// a record may store only an upper bound of the field ids that it drops. Records with the same
    /// condition also count its size only once towards their limit.
    #[doc(hidden)]
    pub const SHARED_MINOR: u16 = 6;

    /// Encodes "every field id up to `last`" as a value for [`Self::retired`], the list of dropped
    /// ids.
    #[doc(hidden)]
    #[must_use]
    pub fn all_up_to(last: FieldId) -> Vec<FieldId> {
        vec![FieldId(0), last]
    }

    /// The highest field id that this record drops, if the record stores only that upper bound.
    /// Returns `None` if it lists the dropped ids individually.
    #[doc(hidden)]
    #[must_use]
    pub fn retired_bound(&self) -> Option<FieldId> {
        match self.retired[..] {
            [FieldId(0), last] => Some(last),
            _ => None,
        }
    }

    /// The minor version that all members must speak, so that they agree on what the record covers.
    #[doc(hidden)]
    #[must_use]
    pub fn minor(&self) -> u16 {
        self.retired_bound().map_or_else(|| self.request.minor(), |_| Self::SHARED_MINOR)
    }

    /// Whether this record drops the field with this id and name. The caller must have checked that
    /// the record applies to the series.
    pub(super) fn retires(&self, field: FieldId, name: &[u8]) -> bool {
        match self.retired_bound() {
            Some(last) => {
                field <= last && self.predicate().field.as_ref().is_none_or(|own| own == name)
            }
            None => self.retired.binary_search(&field).is_ok(),
        }
    }
}

/// An index of the deletion records that drop fields. The ids of dropped fields are called retired.
#[derive(Clone, Debug, Default)]
pub(super) struct RetiredFieldIndex {
    /// The records, keyed by the hashes of their unescaped measurement and field names. The empty
    /// name stands for all.
    by_name: CompiledDeletions<(u64, u64, DeletionId)>,
    /// The highest field id that any record has ever dropped.
    pub(super) highest: Option<FieldId>,
}

fn keys(deletion: &Deletion) -> Vec<(u64, u64, DeletionId)> {
    let predicate = deletion.predicate();
    let field = series_hash(predicate.field.as_deref().unwrap_or_default());
    let key = |measurement: &[u8]| (series_hash(measurement), field, deletion.id);
    match predicate.measurements_in_policy() {
        _ if deletion.retired.is_empty() => Vec::new(),
        Some(names) => names.iter().map(|name| key(name)).collect(),
        None => vec![key(b"")],
    }
}

fn applies(predicate: &Predicate, policy: PolicyId, measurement: &[u8]) -> bool {
    predicate.policy.is_none_or(|own| own == policy)
        && predicate
            .measurements_in_policy()
            .is_none_or(|all| all.iter().any(|listed| listed == measurement))
}

impl RetiredFieldIndex {
    pub(super) fn add(&mut self, entry: &Arc<CompiledDeletion>) {
        self.highest = self.highest.max(entry.deletion.retired.last().copied());
        for key in keys(&entry.deletion) {
            self.by_name.insert(key, Arc::clone(entry));
        }
    }

    pub(super) fn remove(&mut self, deletion: &Deletion) {
        for key in keys(deletion) {
            self.by_name.remove(&key);
        }
    }

    pub(super) fn has(
        &self,
        policy: PolicyId,
        measurement: &[u8],
        id: FieldId,
        name: &[u8],
    ) -> bool {
        let is_under = |names: (&[u8], &[u8])| {
            let key = (series_hash(names.0), series_hash(names.1));
            let listed = self
                .by_name
                .from(move |&(by_measurement, by_field, _)| (by_measurement, by_field) < key);
            let mut matching = listed.take_while(|((by_measurement, by_field, _), _)| {
                (*by_measurement, *by_field) == key
            });
            matching.any(|(_, entry)| {
                entry.deletion.retires(id, name)
                    && applies(entry.deletion.predicate(), policy, measurement)
            })
        };
        let all: &[u8] = b"";
        Some(id) <= self.highest
            && [(measurement, name), (measurement, all), (all, name), (all, all)]
                .into_iter()
                .any(is_under)
    }
}
