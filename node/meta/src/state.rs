//! The replicated state machine of Raft: applies one command of the log to the cluster map.
//!
//! Invariants: [`apply`] is a deterministic function of the map, the log index and the command, so
//! every node reaches the same map. It never panics, and a refused command changes nothing but the
//! index. No other code changes a map. The limits here are constants and not settings, because all
//! nodes must agree on them.

mod databases;
mod definitions;
mod deletions;
mod fields;
mod fill;
mod forgetting;
mod grants;
mod groups;
mod growth;
mod leave;
mod lost_shards;
mod moves;
mod nodes;
mod policies;
mod replace;
mod restore;
mod schemas;
mod set_since_recovery;
mod still_new;
mod tokens;
mod truncate;
mod turn;
mod users;
mod whole;
mod wishes;
mod withdraw;

#[cfg(test)]
mod tests;

use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::{ClusterId, MetaIndex},
    map::{ClusterMap, Wish},
    name,
};

pub use self::fill::NearlyFull;
pub use self::forgetting::may_forget;
pub use self::groups::placed_owners;
pub use self::withdraw::{Withdrawn, withdraw};
use self::{deletions::DeletionRules, replace::ReplacementNode, tokens::TokenRequest};
use super::command::LogCommand;

/// Applies the command at log position `index` to the map. The map's index becomes `index` even if
/// the command is refused, so that the node that proposed it can wait for that index. Only
/// [`Change::Run`] and [`Change::Checkpoint`], which store the lease and progress of a gateway's
/// background jobs, leave the map's index unchanged.
pub(super) fn apply(map: &mut ClusterMap, index: u64, command: &LogCommand) -> Outcome {
    let outcome = apply_change(map, index, command).unwrap_or_else(ChangeRefusal::into_outcome);
    if matches!(command.change, Change::Run { .. } | Change::Checkpoint { .. }) {
        return outcome;
    }
    if !matches!(outcome, Outcome::Refused { .. }) {
        set_since_recovery::note(map, index, &command.change);
        still_new::note(map, &command.change);
    }
    if matches!(command.change, Change::DropDatabase { .. } | Change::DropPolicy { .. }) {
        schemas::forget_gone(map);
        definitions::forget_gone(map);
    }
    whole::forget_gone(map);
    moves::forget_impossible(map);
    wishes::forget_impossible(map);
    map.index = MetaIndex(index);
    outcome
}

/// Returns a copy of the map in which an operator's wish is recorded, such as the wish to move all
/// shards off a node. Dry runs use this.
pub fn with_wish(map: &ClusterMap, wish: Wish) -> Result<ClusterMap, (Code, String)> {
    let mut map = map.clone();
    wishes::wish(&mut map, wish).map_err(|ChangeRefusal { code, detail }| (code, detail))?;
    Ok(map)
}

/// Dispatches a command to the module that implements its change.
fn apply_change(
    map: &mut ClusterMap,
    index: u64,
    command: &LogCommand,
) -> Result<Outcome, ChangeRefusal> {
    let LogCommand { at_ns, change } = command;
    if let Change::Bootstrap { cluster, name } = change {
        return bootstrap(map, *cluster, name);
    }
    if map.cluster == ClusterId(0) {
        return Err(refuse(Code::NotReady, "the cluster is not bootstrapped"));
    }

    match change {
        Change::AddNode { name, addr, zone, instance } => {
            nodes::add(map, name, addr, zone.as_deref(), *instance)
        }
        Change::UpdateNode { node, addr, zone } => nodes::update(map, *node, addr, zone.as_deref()),
        Change::RemoveNode { node } => nodes::remove(map, *node),
        Change::LeaveNode { node } => leave::leave_uncounted(map, *node),
        Change::SetVoting { node, votes } => nodes::set_voting(map, *node, *votes),
        Change::SetZone { node, zone } => nodes::set_zone(map, *node, zone.as_deref()),
        Change::CreateDatabase { name, policy } => databases::create(map, name, policy),
        Change::DropDatabase { name } => databases::drop(map, name),
        Change::CreateGroups { policy, times } => groups::create(map, index, *policy, times),
        Change::RegisterFields { database, fields } => fields::register(map, *database, fields),
        Change::CreatePolicy { database, policy, default } => {
            policies::create(map, database, policy, *default)
        }
        Change::AlterPolicy { database, name, change } => {
            policies::alter(map, database, name, change)
        }
        Change::DropPolicy { database, name } => {
            // `forget_spent` removes the deletion records of the dropped policy, and also those
            // that have expired by the given time. The clock of the node that proposed this command
            // may be ahead, so pass time 0, at which no record has expired.
            policies::drop(map, database, name).inspect(|_| deletions::forget_spent(map, 0))
        }
        Change::SetDefaultPolicy { database, name } => policies::set_default(map, database, name),
        Change::PrecreateGroups { wanted } => groups::precreate(map, index, wanted),
        Change::ExpireGroups { grace_ns } => groups::expire(map, *at_ns, *grace_ns, &|_| true),
        Change::ExpireListedGroups { grace_ns, groups } => {
            groups::expire(map, *at_ns, *grace_ns, &|group| groups.contains(&group))
        }
        Change::TruncateGroups { database, name, at } => {
            truncate::begin(map, index, *at_ns, database, name, *at)
        }
        Change::ConsentGroups { node, groups } => truncate::consent(map, *at_ns, *node, groups),
        Change::ReopenGroups { older_ns } => truncate::reopen(map, *at_ns, *older_ns),
        Change::DeleteGroup { group } => groups::delete(map, *group, *at_ns),
        Change::PruneTombstones { keep_ns } => groups::prune(map, *at_ns, *keep_ns),
        Change::Grant { client, database, access } => {
            grants::grant(map, client, database.as_deref(), *access)
        }
        Change::Revoke { client, scope, access } => grants::revoke(map, client, scope, *access),
        Change::ForgetGrants { client } => grants::forget(map, client),
        Change::Replace { old, name, addr, zone, instance } => {
            let replacement =
                ReplacementNode { name, addr, zone: zone.as_deref(), instance: *instance };
            replace::replace(map, *old, &replacement)
        }
        Change::Whole { shards, agreed, confirmed } => {
            whole::whole(map, *at_ns, shards, agreed, *confirmed)
        }
        Change::Leave { node } => leave::leave(map, *node),
        Change::CreateToken { name, hash, admin, all, databases } => {
            let wanted = TokenRequest { name, hash: *hash, admin: *admin, all: *all, databases };
            tokens::create(map, *at_ns, &wanted)
        }
        Change::GrantToken { name, all, databases } => tokens::grant(map, name, *all, databases),
        Change::RevokeToken { name } => tokens::revoke(map, name),
        Change::Lose { node, shards } => lost_shards::lose(map, *node, shards),
        Change::BeginMoves { moves } => Ok(moves::begin(map, *at_ns, moves)),
        Change::CountMoves { shards } => Ok(moves::count(map, *at_ns, shards)),
        Change::CancelMoves { shards } => Ok(moves::cancel(map, *at_ns, shards)),
        Change::Wish { wish } => wishes::wish(map, *wish),
        Change::SetRoom { node, has_room } => Ok(wishes::set_room(map, *node, *has_room)),
        Change::EndGroup { group, at } => Ok(truncate::begin_one(map, index, *at_ns, *group, *at)),
        Change::StayNew => still_new::begin(map),
        Change::Restore { step } => restore::apply(map, index, *at_ns, step),
        Change::Delete { request, version } => {
            deletions::delete(map, index, *at_ns, request, *version, DeletionRules::First)
        }
        Change::DeleteShared { request, version } => {
            deletions::delete(map, index, *at_ns, request, *version, DeletionRules::Shared)
        }
        Change::RestoreSharedDeletions { database, deletions } => {
            deletions::restore(map, index, *at_ns, *database, deletions, DeletionRules::Shared)
                .map(|()| Outcome::Done)
        }
        Change::SeparateSchemas { database } => schemas::separate(map, index, *at_ns, *database),
        Change::RegisterPolicyFields { database, policy, fields } => {
            schemas::register(map, *database, *policy, fields)
        }
        Change::ReportInventory { node, policy, searched } => {
            Ok(schemas::report(map, *node, *policy, *searched))
        }
        Change::RestoreSchema { database, policy, fields } => {
            schemas::restore(map, *database, *policy, fields)
        }
        Change::AllowAllNames => {
            map.allows_all_names = true;
            Ok(Outcome::Done)
        }
        Change::Define { edit } => {
            definitions::edit(map, index, *at_ns, edit).map(|()| Outcome::Done)
        }
        Change::RestoreDefinitions { definitions } => {
            definitions::restore(map, index, *at_ns, definitions)
        }
        Change::Run { runner, name, for_ns, progress } => {
            let request = turn::TurnRequest { runner: *runner, name, for_ns: *for_ns };
            turn::run(map, *at_ns, request, progress)
        }
        Change::Checkpoint { runner, name, for_ns, progress, queries, cursors } => {
            let request = turn::TurnRequest { runner: *runner, name, for_ns: *for_ns };
            turn::checkpoint(map, *at_ns, request, progress, queries, cursors.as_deref())
        }
        Change::RestoreQueryStates { states } => turn::restore_states(map, *at_ns, *at_ns, states),
        Change::RestoreQueryStatesAt { states, version } => {
            turn::restore_states(map, *at_ns, version.0, states)
        }
        Change::DefineAt { edit, version } => turn::create(map, index, *at_ns, edit, version.0),
        Change::Forget { step } => Ok(forgetting::apply(map, MetaIndex(index), step)),
        Change::Withdraw { lost } => withdraw::apply(map, lost),
        Change::AllowManyFields => {
            map.allows_many_fields = true;
            Ok(Outcome::Done)
        }
        Change::AllowManyMeasurements => {
            map.allows_many_measurements = true;
            Ok(Outcome::Done)
        }
        Change::LetGroupsGrow { policy } => growth::record(map, *policy, true),
        Change::CreateGrownGroups { policy, groups } => {
            growth::create_groups(map, index, *policy, groups)
        }
        Change::CreateGrowingDatabase { name, policy } => {
            growth::create(map, |map| databases::create(map, name, policy))
        }
        Change::CreateGrowingPolicy { database, policy, default } => {
            growth::create(map, |map| policies::create(map, database, policy, *default))
        }
        // The log's decoder rejects unknown variants. So this arm is reached only if a variant was
        // added to the protocol but not to this match.
        _ => Err(refuse(Code::Unsupported, "this version does not implement the change")),
    }
}

/// Gives a new cluster its id and name. Repeating the same command succeeds and changes nothing.
fn bootstrap(
    map: &mut ClusterMap,
    cluster: ClusterId,
    name: &str,
) -> Result<Outcome, ChangeRefusal> {
    if map.cluster == cluster && map.name == name && cluster != ClusterId(0) {
        return Ok(Outcome::Done);
    }
    if map.cluster != ClusterId(0) {
        return Err(refuse(Code::AlreadyExists, "the cluster is already bootstrapped"));
    }
    if cluster == ClusterId(0) {
        return Err(refuse(Code::Invalid, "cluster id 0"));
    }
    map.cluster = cluster;
    name.clone_into(&mut map.name);
    Ok(Outcome::Done)
}

/// The error code and the message with which a change is refused.
struct ChangeRefusal {
    code: Code,
    detail: String,
}

impl ChangeRefusal {
    fn into_outcome(self) -> Outcome {
        Outcome::Refused { code: self.code, detail: self.detail }
    }
}

fn refuse(code: Code, detail: impl Into<String>) -> ChangeRefusal {
    ChangeRefusal { code, detail: detail.into() }
}

/// Refuses a name unless it consists of 1 to 64 characters from `A-Z a-z 0-9 . _ -`.
fn check_name(kind: &str, name: &str) -> Result<(), ChangeRefusal> {
    if name::is_plain(name) {
        return Ok(());
    }
    Err(refuse(Code::Invalid, format!("{kind} name must be 1 to 64 of A-Z a-z 0-9 . _ -")))
}

/// Refuses an invalid name of a database or a policy. Until the cluster has applied
/// `AllowAllNames`, the stricter rule of [`check_name`] applies, so that replaying an old log gives
/// the same result as before.
fn check_database_name(map: &ClusterMap, kind: &str, name: &str) -> Result<(), ChangeRefusal> {
    match (map.allows_all_names, name::is_valid(name)) {
        (true, true) => Ok(()),
        (false, true) => check_name(kind, name),
        (_, false) => Err(refuse(Code::Invalid, format!("{kind} name must be {}", name::RULE))),
    }
}

/// Returns the value of the id counter `$next` and increments it. Refuses the change if the counter
/// would overflow.
macro_rules! take_id {
    ($next:expr) => {{
        let id = $next;
        match id.checked_add(1) {
            Some(incremented) => {
                $next = incremented;
                Ok(id)
            }
            None => Err($crate::state::refuse(
                quorate_protocol::code::Code::LimitExceeded,
                "the cluster has no unused ids left",
            )),
        }
    }};
}
use take_id;
