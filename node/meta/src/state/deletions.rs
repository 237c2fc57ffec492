//! Records deletions in the map, drops fields, and removes the records that are no longer needed. A
//! record is a range tombstone: it covers the matching values up to its version. A *drop* also
//! removes fields, and *retires* their ids, whose values then count as deleted whatever their
//! version. The *weight* of a record is its estimated size in bytes.
//!
//! Invariants: a request is recorded once. Ids grow within a database, so its newest record is kept
//! for as long as the database is. Any other record is forgotten only if a later one includes it,
//! or if its groups are gone. The records of a database take at most
//! [`Deletion::MAX_TOTAL_WEIGHT`], and those of a cluster [`Deletion::MAX_CLUSTER_WEIGHT`].

use std::collections::BTreeSet;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    deletion::{Deletion, DeletionError, DeletionRequest, weight_of},
    id::{DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, Version},
    map::{ClusterMap, Database, Policy},
    restore::is_restoring,
    shell,
};

use super::{ChangeRefusal, refuse, schemas};

/// The largest weight of one record's condition on tags.
const MAX_RECORD_BYTES: usize = 1 << 20;

/// The rules by which a command is applied. Commands in old logs keep the `First` rules, so that a
/// replay gives the same map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletionRules {
    /// A record lists all its retired ids and counts in full, and the databases have one limit
    /// together.
    First,
    /// The rules of minor version 6. A record may store an upper bound instead of its retired ids,
    /// records with the same condition count it once, and each database has its own limit.
    Shared,
}

/// Records a deletion, removes the earlier records that it includes, and drops its fields if it is
/// a drop.
pub(super) fn delete(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    request: &DeletionRequest,
    version: Version,
    rules: DeletionRules,
) -> Result<Outcome, ChangeRefusal> {
    let id = request.database;
    let predicate = &request.predicate;
    let database =
        map.database(id).ok_or_else(|| refuse(Code::DatabaseNotFound, "no such database"))?;
    if is_recorded(map, id, request.nonce) {
        return Ok(Outcome::Done);
    }
    if predicate.policy.is_some_and(|policy| database.policy(policy).is_none()) {
        return Err(refuse(Code::PolicyNotFound, "no such policy"));
    }
    request.check().map_err(invalid)?;
    if request.dropped_in().is_some() {
        schemas::check_separate(map, database)?;
    }

    // Find the earlier records that the new one includes, and can therefore replace.
    let mut included =
        map.deletions_of(id).map(|set| set.included_in(predicate)).unwrap_or_default();

    // `is_short` says that the retired ids may be stored as an upper bound. That also holds under
    // the first rules if an included record has a bound, which must not be mistaken for a list. A
    // new leader may propose the older command again.
    let is_short = rules == DeletionRules::Shared
        || included.iter().any(|deletion| deletion.retired_bound().is_some());

    // A record takes over the retired ids of the records that it replaces. But other policies may
    // still use the ids that were dropped in one policy, and other names may use the ids below a
    // bound. So only a wider drop can replace those two kinds of records.
    let needs_drop = |known: &Deletion| {
        known.request.dropped_in().is_some() || (is_short && !known.retired.is_empty())
    };
    included.retain(|known| known.version <= version && (request.drops || !needs_drop(known)));

    let dropped = dropped_fields(map, database, request);
    let inherited = included.iter().flat_map(|known| &known.retired);
    let retired = retire(inherited.chain(&dropped).copied().collect(), is_short);
    let deletion = record(map, index, at_ns, request.clone(), version, retired);
    let included: Vec<DeletionId> = included.iter().map(|known| known.id).collect();
    check_size(&deletion)?;

    change_records(map, id, rules, |map| {
        map.insert_deletion(deletion)?;
        map.remove_deletions(id, &included);
        Ok(())
    })?;
    if !dropped.is_empty() {
        schemas::drop_fields(map, id, predicate.policy, &dropped);
    }
    Ok(Outcome::Done)
}

/// The stored form of the retired ids: their sorted list, or only their upper bound if `is_short`
/// allows that and there are more than two.
fn retire(mut ids: Vec<FieldId>, is_short: bool) -> Vec<FieldId> {
    ids.sort_unstable();
    ids.dedup();
    match ids[..] {
        [_, _, .., last] if is_short => Deletion::all_up_to(last),
        _ => ids,
    }
}

fn is_recorded(map: &ClusterMap, database: DatabaseId, nonce: u128) -> bool {
    map.deletions_of(database).is_some_and(|set| set.of_nonce(nonce).is_some())
}

/// Gives a restored database the deletions of its snapshot, under new ids. Its groups must exist
/// already, and the predicates must name its new policies. Deletions that it has already are
/// skipped.
pub(super) fn restore(
    map: &mut ClusterMap,
    index: u64,
    now_ns: u64,
    database: DatabaseId,
    deletions: &[Deletion],
    rules: DeletionRules,
) -> Result<(), ChangeRefusal> {
    if !is_restoring(map, database) {
        return Err(super::restore::ended());
    }
    let new: Vec<_> = deletions
        .iter()
        .filter(|deletion| !is_recorded(map, database, deletion.request.nonce))
        .collect();
    new.iter().copied().try_for_each(check_size)?;
    change_records(map, database, rules, |map| {
        for Deletion { request, version, retired, at_ns, .. } in new {
            // Continuous queries ask which windows had ended when the deletion was made.
            let at_ns = if rules == DeletionRules::Shared { now_ns.min(*at_ns) } else { now_ns };
            let request = DeletionRequest { database, ..request.clone() };
            let deletion = record(map, index, at_ns, request, *version, retired.clone());
            map.insert_deletion(deletion)?;
        }
        Ok(())
    })
}

/// Forgets the records whose policy is dropped, or whose groups are gone and whose times have
/// expired by `now_ns`.
pub(super) fn forget_spent(map: &mut ClusterMap, now_ns: u64) {
    for set in map.deletions.clone() {
        let Some(database) = map.database(set.database()) else { continue };
        let is_spent = |deletion: &&Deletion| {
            let mut policies = database.policies.iter();
            deletion.id != set.newest()
                && !policies.any(|policy| is_needed(deletion, policy, now_ns))
        };
        let spent: Vec<DeletionId> =
            set.iter().filter(is_spent).map(|deletion| deletion.id).collect();
        map.remove_deletions(set.database(), &spent);
    }
}

/// Whether a policy may hold a covered value, or may still be sent one that it would keep.
fn is_needed(deletion: &Deletion, policy: &Policy, now_ns: u64) -> bool {
    let predicate = deletion.predicate();
    if !predicate.overlaps(policy.id, i64::MIN, i64::MAX) {
        return false;
    }
    // A writer's spool, its queue on disk, can bring covered values for times that had no group
    // when the deletion was made.
    let last = i128::from(predicate.to).min(deletion.at_ns.into());
    let has_expired =
        policy.duration > 0 && last + i128::from(policy.duration) <= i128::from(now_ns);
    let mut older = policy.groups.iter().filter(|group| group.id < deletion.next_group);
    !has_expired || older.any(|group| predicate.overlaps(policy.id, group.start, group.end))
}

/// Builds the next record of a database. Its id is at least the log index. A forced recovery moves
/// that index far ahead, so the id differs from all that lost nodes have assigned.
fn record(
    map: &ClusterMap,
    index: u64,
    at_ns: u64,
    request: DeletionRequest,
    version: Version,
    retired: Vec<FieldId>,
) -> Deletion {
    let newest = map.deletions_of(request.database).map_or(0, |set| set.newest().0);
    let id = DeletionId(index.max(newest.saturating_add(1)));
    let index = MetaIndex(index);
    let next_group = GroupId(map.next.group);
    Deletion { id, request, version, retired, index, at_ns, next_group }
}

/// The ids of the fields that a request drops. The set is empty unless the request is a drop.
fn dropped_fields(
    map: &ClusterMap,
    database: &Database,
    request: &DeletionRequest,
) -> BTreeSet<FieldId> {
    let names = request.predicate.measurements_in_policy().filter(|_| request.drops);
    let lists = match request.predicate.policy {
        Some(policy) => vec![map.schema(database, policy)],
        None => map.schemas_of(database).collect(),
    };
    let named = |name| lists.iter().filter_map(move |schema| schema.measurement(name));
    let known = names.into_iter().flatten().flat_map(|name| named(&name[..]));
    let fields = known.flat_map(|known| &known.fields);
    let only = request.predicate.field.as_ref();
    fields
        .filter(|field| only.is_none_or(|name| *name == field.name))
        .map(|field| field.id)
        .collect()
}

fn check_size(deletion: &Deletion) -> Result<(), ChangeRefusal> {
    if weight_of(&deletion.predicate().tags) > MAX_RECORD_BYTES {
        let detail =
            "the condition of the deletion takes more than 1 MiB; help: split it into several";
        return Err(refuse(Code::TooLarge, detail));
    }
    Ok(())
}

/// Changes the records of a database, and takes the change back if it fails or does not fit.
fn change_records(
    map: &mut ClusterMap,
    database: DatabaseId,
    rules: DeletionRules,
    change: impl FnOnce(&mut ClusterMap) -> Result<(), DeletionError>,
) -> Result<(), ChangeRefusal> {
    let before = map.deletions.clone();
    let changed = change(map).map_err(invalid).and_then(|()| check_room(map, database, rules));
    changed.inspect_err(|_| map.deletions = before)
}

/// Refuses if the records of the database or of the whole cluster exceed their limit.
fn check_room(
    map: &ClusterMap,
    database: DatabaseId,
    rules: DeletionRules,
) -> Result<(), ChangeRefusal> {
    let own = map.deletions_of(database).map_or(0, |set| set.shared_weight());
    let (keeper, (used, most)) = match rules {
        DeletionRules::Shared if own > Deletion::MAX_TOTAL_WEIGHT => {
            ("database", (own, Deletion::MAX_TOTAL_WEIGHT))
        }
        _ => ("cluster", cluster_weight(map, rules)),
    };
    if used <= most {
        return Ok(());
    }
    let most = most >> 20;
    let way_out = way_out(map);
    let detail = format!(
        "the {keeper} has reached its limit of {most} MiB of deletion records; help: {way_out}"
    );
    Err(refuse(Code::LimitExceeded, detail))
}

/// The weight of all records of the cluster, and its limit.
pub(super) fn cluster_weight(map: &ClusterMap, rules: DeletionRules) -> (usize, usize) {
    let sets = map.deletions.iter();
    match rules {
        DeletionRules::First => (sets.map(|set| set.weight()).sum(), Deletion::MAX_TOTAL_WEIGHT),
        DeletionRules::Shared => {
            (sets.map(|set| set.shared_weight()).sum(), Deletion::MAX_CLUSTER_WEIGHT)
        }
    }
}

/// The advice for an operator on how to free capacity in the database whose records weigh the most.
pub(super) fn way_out(map: &ClusterMap) -> String {
    let heaviest = map.deletions.iter().max_by_key(|set| set.shared_weight());
    let name = heaviest
        .and_then(|set| map.database(set.database()))
        .map_or("DATABASE", |database| &database.name);
    format!(
        "'quorate deletions {}' lists them, and one wider deletion, such as the same condition \
         for all past times, replaces those that it includes",
        shell::operand(name)
    )
}

fn invalid(error: DeletionError) -> ChangeRefusal {
    refuse(Code::Invalid, error.to_string())
}
