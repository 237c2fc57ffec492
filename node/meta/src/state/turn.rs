//! Stores the *turn*, a lease that says which gateway runs the continuous queries and
//! subscriptions, and stores their progress.
//!
//! Invariants: a gateway gets the turn only when the stored one has ended, and only the gateway
//! that has it records anything. Every record belongs to a definition.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    definition::{Cursor, DefinitionKey, Edit, History, Progress, QueryState, Turn},
    id::{DatabaseId, Version},
    map::ClusterMap,
    name,
    restore::{Unfinished, is_restoring},
};

use super::{
    ChangeRefusal,
    definitions::{self, query_named},
    refuse, restore,
};

/// A gateway's request to take, keep or give up the turn.
#[derive(Clone, Copy)]
pub(super) struct TurnRequest<'a> {
    /// The random number that identifies the gateway.
    pub(super) runner: u128,
    /// The name of the gateway, for messages.
    pub(super) name: &'a str,
    /// The length of the turn in nanoseconds. With 0, the gateway gives the turn up.
    pub(super) for_ns: u64,
}

/// Takes, renews or gives up the turn, and stores the progress. It refuses while another gateway
/// has the turn.
pub(super) fn run(
    map: &mut ClusterMap,
    at_ns: u64,
    request: TurnRequest<'_>,
    progress: &[Progress],
) -> Result<Outcome, ChangeRefusal> {
    check_free(map.runs.turn_at(at_ns), request.runner)?;
    store_turn(map, at_ns, request, progress)
}

/// Like `run`, but also stores the states of the queries and the cursors. A turn that ends
/// implausibly late, because of a wrong clock, does not keep another gateway out.
pub(super) fn checkpoint(
    map: &mut ClusterMap,
    at_ns: u64,
    request: TurnRequest<'_>,
    progress: &[Progress],
    queries: &[QueryState],
    cursors: Option<&[Cursor]>,
) -> Result<Outcome, ChangeRefusal> {
    check_free(map.runs.turn_at(at_ns).filter(|turn| turn.is_credible(at_ns)), request.runner)?;
    store_turn(map, at_ns, request, progress)?;
    let mut stored = Arc::clone(&map.checkpoint);
    let changed = Arc::make_mut(&mut stored);
    changed.runner = if request.for_ns == 0 { 0 } else { request.runner };
    changed.at_ns = at_ns;
    if let Some(cursors) = cursors {
        changed.cursors = cursors.to_vec();
    }
    queries
        .iter()
        .filter(|state| is_defined(map, state.id))
        .for_each(|state| changed.put(state.clone()));
    map.checkpoint = stored;
    Ok(Outcome::Done)
}

/// Creates a continuous query, and stores the version of its creation in its state. A query that
/// exists keeps its state.
pub(super) fn create(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    edit: &Edit,
    version: u64,
) -> Result<Outcome, ChangeRefusal> {
    let Edit::CreateQuery { database, name, .. } = edit else {
        return Err(refuse(
            Code::Invalid,
            "a version may be given only when a continuous query is created",
        ));
    };
    let id = |map: &ClusterMap| Some(query_named(map, map.database_named(database)?.id, name)?.id);
    let is_new = id(map).is_none();
    definitions::edit(map, index, at_ns, edit)?;
    if let Some(id) = id(map).filter(|_| is_new) {
        let mut state = QueryState { id, ..QueryState::default() };
        state.history.set_created(Version(version));
        Arc::make_mut(&mut map.checkpoint).put(state);
    }
    Ok(Outcome::Done)
}

/// Gives restored queries their states from a backup. The ids of policies and nodes in those states
/// are dropped, because they mean nothing in this cluster.
pub(super) fn restore_states(
    map: &mut ClusterMap,
    at_ns: u64,
    version: u64,
    states: &[(DatabaseId, String, QueryState)],
) -> Result<Outcome, ChangeRefusal> {
    let mut stored = Arc::clone(&map.checkpoint);
    for (database, name, state) in states {
        let query = query_named(map, *database, name).filter(|_| is_restoring(map, *database));
        let History { policies, mut incomplete, erased, rolled_back, .. } = state.history.clone();
        let now = i64::try_from(at_ns).unwrap_or(i64::MAX);

        // The first policy is the query's target. If it still exists outside the restore, it has
        // outlived its source, and the source counts as incomplete as after any other drop.
        let mut others = map.databases.iter().filter(|database| Unfinished::of(database).is_none());
        if policies
            .first()
            .is_some_and(|(target, _)| others.any(|database| database.policy(*target).is_some()))
        {
            incomplete.add(i64::MIN..now);
        }
        let mut history = History { incomplete, erased, rolled_back, ..History::default() };

        // The backup has left the last range of rolled-back versions open, and it ends here.
        history.cap_versions(Version(version));
        let id = query.ok_or_else(restore::ended)?.id;
        Arc::make_mut(&mut stored).put(QueryState { id, history, ..state.clone() });
    }
    map.checkpoint = stored;
    Ok(Outcome::Done)
}

/// Forgets the records of definitions that are gone.
pub(super) fn forget_gone(map: &mut ClusterMap) {
    if !map.runs.progress.iter().all(|record| is_defined(map, record.id)) {
        let mut runs = Arc::clone(&map.runs);
        Arc::make_mut(&mut runs).progress.retain(|record| is_defined(map, record.id));
        map.runs = runs;
    }
    if !map.checkpoint.queries.iter().all(|state| is_defined(map, state.id)) {
        let mut checkpoint = Arc::clone(&map.checkpoint);
        Arc::make_mut(&mut checkpoint).queries.retain(|state| is_defined(map, state.id));
        map.checkpoint = checkpoint;
    }
}

fn is_defined(map: &ClusterMap, id: u64) -> bool {
    map.definition(&DefinitionKey::Job(id)).is_some()
}

/// Refuses if a gateway other than `runner` has the turn.
fn check_free(turn: Option<&Turn>, runner: u128) -> Result<(), ChangeRefusal> {
    turn.filter(|turn| turn.runner != runner).map_or(Ok(()), |other| {
        Err(refuse(
            Code::AlreadyExists,
            format!("gateway {} already runs the continuous queries and subscriptions", other.name),
        ))
    })
}

/// Validates the request, and stores the turn and the progress.
fn store_turn(
    map: &mut ClusterMap,
    at_ns: u64,
    request: TurnRequest<'_>,
    progress: &[Progress],
) -> Result<Outcome, ChangeRefusal> {
    let TurnRequest { runner, name, for_ns } = request;
    let is_long = |record: &Progress| {
        record.error.as_ref().is_some_and(|text| text.len() > Progress::MAX_ERROR)
    };
    if !name::is_label(name) || for_ns > Turn::MAX_NS || progress.iter().any(is_long) {
        return Err(refuse(
            Code::Invalid,
            "the gateway's name, its lease or one of its error texts is too long",
        ));
    }
    let mut runs = Arc::clone(&map.runs);
    let changed = Arc::make_mut(&mut runs);
    changed.turn =
        Some(Turn { runner, name: name.to_owned(), until_ns: at_ns.saturating_add(for_ns) });
    progress
        .iter()
        .filter(|record| is_defined(map, record.id))
        .for_each(|record| changed.put(record.clone()));
    map.runs = runs;
    Ok(Outcome::Done)
}
