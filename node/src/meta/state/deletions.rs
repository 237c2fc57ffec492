//! Records deletions, drops fields, and forgets the records that nothing needs any more.
//!
//! Invariants: a request is recorded once. Ids grow within a database, so its newest record is kept for as long as the
//! database is. Any other record is forgotten only if a later one includes it, or if its groups are gone. The records of
//! a cluster take at most [`Deletion::MAX_TOTAL_WEIGHT`].

use std::collections::BTreeSet;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    deletion::{Deletion, DeletionError, DeletionRequest, weight_of},
    id::{DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, Version},
    map::{ClusterMap, Database, Policy},
};

use super::{Refusal, refuse, schemas};

/// What one record may weigh.
const MAX_RECORD_BYTES: usize = 1 << 20;

pub(super) fn delete(
    map: &mut ClusterMap,
    (index, at_ns): (u64, u64),
    request: &DeletionRequest,
    version: Version,
) -> Result<Outcome, Refusal> {
    let (id, predicate) = (request.database, &request.predicate);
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
    let mut included =
        map.deletions_of(id).map(|set| set.included_in(predicate)).unwrap_or_default();
    // A record takes over the retired ids of those that it replaces, and other policies may still use the ids of such a drop.
    included.retain(|known| {
        known.version <= version && (request.drops || known.request.dropped_in().is_none())
    });
    let dropped = dropped_fields(map, database, request);
    let inherited = included.iter().flat_map(|known| &known.retired);
    let mut retired: Vec<FieldId> = inherited.chain(&dropped).copied().collect();
    retired.sort_unstable();
    retired.dedup();
    let deletion = record(map, (index, at_ns), request.clone(), version, retired);
    check_room(map, [&deletion], included.iter().copied().map(Deletion::weight).sum())?;

    let included: Vec<DeletionId> = included.iter().map(|known| known.id).collect();
    map.insert_deletion(deletion).map_err(invalid)?;
    map.remove_deletions(id, &included);
    if !dropped.is_empty() {
        schemas::drop_fields(map, (id, predicate.policy), &dropped);
    }
    Ok(Outcome::Done)
}

fn is_recorded(map: &ClusterMap, database: DatabaseId, nonce: u128) -> bool {
    map.deletions_of(database).is_some_and(|set| set.of_nonce(nonce).is_some())
}

/// Gives a restored database the deletions of its snapshot, under new ids. Its groups must exist already, and the
/// predicates must name its new policies. Deletions that it has already are skipped.
pub(super) fn restore(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    database: DatabaseId,
    deletions: &[Deletion],
) -> Result<(), Refusal> {
    let deletions = deletions.iter().filter(|it| !is_recorded(map, database, it.request.nonce));
    check_room(map, deletions.clone(), 0)?;
    let mut restored = map.clone();
    for Deletion { request, version, retired, .. } in deletions {
        let request = DeletionRequest { database, ..request.clone() };
        let deletion = record(&restored, (index, at_ns), request, *version, retired.clone());
        restored.insert_deletion(deletion).map_err(invalid)?;
    }
    *map = restored;
    Ok(())
}

/// Forgets the records whose policy is dropped, or whose groups are gone and whose times have expired by `now_ns`.
pub(super) fn forget_spent(map: &mut ClusterMap, now_ns: u64) {
    for set in map.deletions.clone() {
        let Some(database) = map.database(set.database()) else { continue };
        let is_spent = |deletion: &&Deletion| {
            let mut policies = database.policies.iter();
            deletion.id != set.newest() && !policies.any(|it| is_needed(deletion, it, now_ns))
        };
        let spent: Vec<DeletionId> = set.iter().filter(is_spent).map(|it| it.id).collect();
        map.remove_deletions(set.database(), &spent);
    }
}

/// Whether a policy may hold a covered value, or may still be sent one that it would keep.
fn is_needed(deletion: &Deletion, policy: &Policy, now_ns: u64) -> bool {
    let predicate = deletion.predicate();
    if !predicate.overlaps(policy.id, i64::MIN, i64::MAX) {
        return false;
    }
    // A spool can bring covered values for times that had no group when the deletion was made.
    let last = i128::from(predicate.to).min(deletion.at_ns.into());
    let has_expired =
        policy.duration > 0 && last + i128::from(policy.duration) <= i128::from(now_ns);
    let mut older = policy.groups.iter().filter(|group| group.id < deletion.next_group);
    !has_expired || older.any(|group| predicate.overlaps(policy.id, group.start, group.end))
}

/// The next record of a database. Its id is at least the index, which a recovery moves beyond all that lost nodes gave.
fn record(
    map: &ClusterMap,
    (index, at_ns): (u64, u64),
    request: DeletionRequest,
    version: Version,
    retired: Vec<FieldId>,
) -> Deletion {
    let newest = map.deletions_of(request.database).map_or(0, |set| set.newest().0);
    let id = DeletionId(index.max(newest.saturating_add(1)));
    let (index, next_group) = (MetaIndex(index), GroupId(map.next.group));
    Deletion { id, request, version, retired, index, at_ns, next_group }
}

fn dropped_fields(
    map: &ClusterMap,
    database: &Database,
    request: &DeletionRequest,
) -> BTreeSet<FieldId> {
    let names = request.predicate.measurements_in_policy().filter(|_| request.drops);
    let lists = match request.predicate.policy {
        Some(policy) => vec![map.schema(database, policy)],
        None => Vec::from_iter(map.schemas_of(database)),
    };
    let named = |name| lists.iter().filter_map(move |it| it.measurement(name));
    let known = names.into_iter().flatten().flat_map(|name| named(&name[..]));
    let (fields, only) = (known.flat_map(|known| &known.fields), request.predicate.field.as_ref());
    fields.filter(|it| only.is_none_or(|name| *name == it.name)).map(|it| it.id).collect()
}

/// Refuses new records that do not fit, once records of the weight `freed` are gone.
fn check_room<'d>(
    map: &ClusterMap,
    new: impl IntoIterator<Item = &'d Deletion>,
    freed: usize,
) -> Result<(), Refusal> {
    let mut total = map.deletions.iter().map(|set| set.weight()).sum::<usize>() - freed;
    for deletion in new {
        if weight_of(&deletion.predicate().tags) > MAX_RECORD_BYTES {
            let detail =
                "the condition of the deletion takes more than 1 MiB; split it into several";
            return Err(refuse(Code::TooLarge, detail));
        }
        total += deletion.weight();
    }
    if total <= Deletion::MAX_TOTAL_WEIGHT {
        return Ok(());
    }
    let detail = format!(
        "the cluster keeps {} MiB of deletions, which is the limit; 'quorate deletions DATABASE' lists them, and a \
         wider deletion, such as of a whole measurement or time range, replaces those that it includes",
        Deletion::MAX_TOTAL_WEIGHT >> 20
    );
    Err(refuse(Code::LimitExceeded, detail))
}

fn invalid(error: DeletionError) -> Refusal {
    refuse(Code::Invalid, error.to_string())
}
