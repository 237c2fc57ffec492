//! Finds the shard groups and other items in which two cluster maps differ.
//!
//! Invariant: items that both maps share through the same `Arc` are skipped without comparing their
//! content.

use std::{cmp::Ordering, sync::Arc};

use super::{ClusterMap, Group, Policy};
use crate::id::{DatabaseId, PolicyId};

/// The shard groups that differ between two maps.
#[derive(Debug, Default)]
pub struct GroupDifferences<'a> {
    /// Groups that only the older map has.
    pub gone: Vec<&'a Group>,
    /// Groups that are new or different in the newer map.
    pub changed: Vec<(DatabaseId, PolicyId, &'a Group)>,
}

impl<'a> GroupDifferences<'a> {
    /// Compares two maps.
    #[must_use]
    pub fn between(old: &'a ClusterMap, new: &'a ClusterMap) -> Self {
        let mut all = Self::default();
        let databases = SortedListDiff::of(&old.databases, &new.databases, |database| database.id);
        let policies = databases.gone.into_iter().flat_map(|gone| &gone.policies);
        all.gone.extend(policies.flat_map(|policy| &policy.groups).map(AsRef::as_ref));
        for (old, new) in databases.changed {
            let known = old.map_or(&[][..], |old| &old.policies[..]);
            let policies = SortedListDiff::of(known, &new.policies, |policy| policy.id);
            let gone = policies.gone.into_iter().flat_map(|policy| &policy.groups);
            all.gone.extend(gone.map(AsRef::as_ref));
            for (old, policy) in policies.changed {
                let groups = groups(old, policy);
                all.gone.extend(groups.gone.into_iter().map(AsRef::as_ref));
                let changed = groups.changed.into_iter();
                all.changed.extend(changed.map(|(_, group)| (new.id, policy.id, group.as_ref())));
            }
        }
        all
    }
}

pub(super) fn groups<'a>(
    old: Option<&'a Arc<Policy>>,
    new: &'a Policy,
) -> SortedListDiff<'a, Group> {
    let known = old.map_or(&[][..], |old| &old.groups[..]);
    // The key includes the id, because a new group may have the same start as a deleted group.
    SortedListDiff::of(known, &new.groups, |group| (group.start, group.id))
}

/// The differences between two lists that are sorted by the same key.
pub(super) struct SortedListDiff<'a, T> {
    pub(super) gone: Vec<&'a Arc<T>>,
    /// Each new or changed item, as its old value (if any) and its new value.
    pub(super) changed: Vec<(Option<&'a Arc<T>>, &'a Arc<T>)>,
}

impl<'a, T: PartialEq> SortedListDiff<'a, T> {
    pub(super) fn of<K: Ord>(old: &'a [Arc<T>], new: &'a [Arc<T>], key: impl Fn(&T) -> K) -> Self {
        let mut found = Self { gone: Vec::new(), changed: Vec::new() };
        let mut old = old.iter().peekable();
        let mut new = new.iter().peekable();
        loop {
            let order = match (old.peek(), new.peek()) {
                // The common case: both lists share the item.
                (Some(a), Some(b)) if Arc::ptr_eq(a, b) => {
                    old.next();
                    new.next();
                    continue;
                }
                (Some(a), Some(b)) => key(a).cmp(&key(b)),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return found,
            };
            match order {
                Ordering::Less => found.gone.extend(old.next()),
                Ordering::Greater => found.changed.extend(new.next().map(|new| (None, new))),
                Ordering::Equal => {
                    let both = old.next().zip(new.next()).filter(|(a, b)| a != b);
                    found.changed.extend(both.map(|(a, b)| (Some(a), b)));
                }
            }
        }
    }
}
