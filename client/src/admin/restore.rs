//! Restores the metadata of a backup: creates each database with its policies, fields, shard groups
//! and deletions. The caller then uploads the rows. [`quorate_protocol::restore`] describes the
//! commands that this module sends.
//!
//! Invariant: the cluster map holds all progress of a restore. So an interrupted restore can simply
//! be begun again. The steps that were already done then change nothing, and the map shows which
//! shards are still to be loaded.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt;
use quorate_protocol::{
    boxed,
    change::{Change, Outcome, PolicySpec},
    code::Code,
    consistency::Level,
    definition::{Definition, DefinitionKey, User},
    deletion::Deletion,
    encoding,
    grant::{ClientGrants, DatabaseGrant},
    id::{DatabaseId, FieldId, NodeId, PolicyId, ShardId},
    map::{ClusterMap, Database, Field, Policy, Schema, Shard, ShardPlace},
    message::{MovePlan, PlannedMove},
    restore::{Metadata, RestoreStep, RestoredGroup, Unfinished, is_loaded},
    schema::MAX_FIELDS,
    shell,
    token::Token,
};
use serde::Serialize;
use tokio::time::Instant;

use super::Admin;
use crate::{
    concurrent::concurrently,
    core::cluster,
    error::{Advice, Error, Explanation},
};

/// A long list, such as of fields or shard groups, is sent in several metadata commands of about
/// this many bytes each. By default, nodes accept commands four times as large.
const COMMAND_BYTES: usize = 256 << 10;
/// The number of databases whose metadata is restored concurrently.
const DATABASES_AT_ONCE: usize = 16;
/// A deletion lists the ids of the fields that it has dropped. This is the maximum number of such
/// ids in one restored deletion, so that it fits into a command. An id takes at most five bytes.
const RETIRED_AT_ONCE: usize = COMMAND_BYTES / 5;

/// A database that is being restored; see [`Admin::begin_restores`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The id of the new database.
    pub database: DatabaseId,
    /// The shards of the new database, in the order of the source's policies, groups and shards.
    pub shards: Vec<RestoredShard>,
    source: DatabaseId,
    durations: Vec<(PolicyId, u64)>,
}

/// A shard of a database that is being restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredShard {
    /// The shard of the source database whose rows this shard receives.
    pub source: ShardId,
    /// The new shard.
    pub id: ShardId,
    /// The owner that the rows are to be sent to.
    pub owner: NodeId,
    /// Whether [`Admin::mark_loaded`] was called for this shard.
    pub is_loaded: bool,
}

#[doc(hidden)]
impl Admin<'_> {
    /// Begins or continues to restore databases of `metadata`. Each entry of `sources` has the
    /// source database, its new name and its origin. The origin identifies the data, such as a
    /// snapshot: only a call with the same origin continues an unfinished restore. When a restore
    /// continues, each shard that is not loaded yet gets another owner if its node is down, full or
    /// being drained.
    ///
    /// Send the rows of each shard to its owner with [`Self::upload_image`] or
    /// [`Self::ingest_rows`], and call [`Self::mark_loaded`]. A database appears under its name
    /// with [`Self::finish_restores`]. Until then it has a
    /// [working name](quorate_protocol::restore::Unfinished), under which it can be dropped.
    ///
    /// # Errors
    /// [`Code::AlreadyExists`] if a database or another restore has the name. Otherwise as
    /// [`Self::change_metadata`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, it may have taken effect in whole or in part. Call it again to do
    /// the rest.
    #[boxed]
    pub async fn begin_restores(
        self,
        metadata: &Metadata,
        sources: &[(&Database, &str, u64)],
    ) -> Result<Vec<Restore>, Error> {
        self.core.reached(Instant::now() + self.core.config.meta_timeout).await?;
        let mut created = Vec::new();
        for &(source, name, origin) in sources {
            let database = self.create_restored(metadata, source, name, origin).await?;
            created.push((source, database));
        }
        let owners = self.first_owners().await?;
        // Restore the metadata of the databases concurrently. Each new version of the map makes the
        // nodes visit all their shards, and commands that arrive together cause only one new
        // version.
        let owners = &owners[..];
        let mut filling = Vec::new();
        for (at, (source, database)) in created.into_iter().enumerate() {
            filling.push(async move {
                (at, self.fill_restored(metadata, source, database, owners).await)
            });
        }
        let mut filling = concurrently(filling, DATABASES_AT_ONCE);
        let mut restores = BTreeMap::new();
        while let Some((at, restore)) = filling.next().await {
            restores.insert(at, restore?);
        }
        Ok(restores.into_values().collect())
    }

    /// Creates the database to restore into, under the temporary name that it has until the restore
    /// is finished. If an earlier attempt has already created it, returns that database.
    async fn create_restored(
        self,
        metadata: &Metadata,
        source: &Database,
        name: &str,
        origin: u64,
    ) -> Result<DatabaseId, Error> {
        let default = source.policy(source.default_policy);
        let step = RestoreStep::Begin {
            name: name.to_owned(),
            origin,
            policies: source.policies.iter().map(|policy| spec_of(policy)).collect(),
            default_policy: default.map(|policy| policy.name.clone()).unwrap_or_default(),
            next_field: metadata.next_field,
        };
        let Outcome::Database(database) = self.take_step(step).await? else {
            return Err(Error::refused(
                Code::Malformed,
                "the cluster did not create a database for the restore",
            ));
        };
        Ok(database)
    }

    /// Gives a database the fields, groups and deletions of its source.
    async fn fill_restored(
        self,
        metadata: &Metadata,
        source: &Database,
        database: DatabaseId,
        owners: &[NodeId],
    ) -> Result<Restore, Error> {
        let map = self.core.topology.map();
        let new = map.database(database).ok_or_else(changed)?;

        // First send the fields of the whole database, up to the number per measurement that the
        // nodes accept. The remaining fields arrive with the field lists of the policies, which are
        // sent next.
        let mut fields = Vec::new();
        for measurement in &source.measurements {
            let first = measurement.fields.iter().take(MAX_FIELDS);
            fields.extend(first.map(|field| (measurement.name.clone(), field.clone())));
        }
        self.take_steps(fields, |fields| RestoreStep::Fields { database, fields }).await?;

        for schema in metadata.schemas.iter().filter(|schema| schema.database == source.id) {
            let Some(policy) = same_policy(source, new, schema.policy) else { continue };
            let mut lists = split(owned_fields(schema.schema()));
            // Send one list even if it is empty, because a policy without fields also has its own
            // list.
            lists.resize_with(lists.len().max(1), Vec::new);
            for fields in lists {
                self.change_metadata(Change::RestoreSchema { database, policy, fields }).await?;
            }
        }

        for old in &source.policies {
            let grows = metadata
                .definitions
                .iter()
                .any(|definition| definition.growth_of(old) == Some(true));
            let Some(policy) = same_policy(source, new, old.id).filter(|_| grows) else { continue };
            // The source policy let its shard groups grow to longer time ranges, so turn that on
            // again.
            self.change_metadata(Change::LetGroupsGrow { policy }).await?;
        }

        let groups = assign_shards(source, new, owners);
        self.take_steps(groups, |groups| RestoreStep::Groups { database, groups }).await?;
        let deletions = deletions_of(metadata, source, new);
        self.take_steps(deletions, |deletions| RestoreStep::Deletions { database, deletions })
            .await?;

        let map = self.core.topology.map();
        map.database(database).and_then(|new| pair_shards(source, new)).ok_or_else(changed)
    }

    /// Records that shards have all of their rows. The cluster then makes the other copies that
    /// their policy wants.
    ///
    /// # Errors
    /// As [`Self::change_metadata`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, it may have taken effect in whole or in part. Call it again to do
    /// the rest.
    #[boxed]
    pub async fn mark_loaded(self, shards: &[ShardId]) -> Result<(), Error> {
        self.take_steps(shards.to_vec(), |shards| RestoreStep::Loaded { shards }).await
    }

    /// Counts the restored shards whose replication is not finished. A shard counts if it cannot be
    /// read at quorum yet, or if it will get another copy on a node that is up. A copy that the
    /// cluster does not plan, for example for lack of disk space, is not waited for.
    ///
    /// # Errors
    /// [`Code::Unavailable`] with the reason if all the counted shards are blocked, for example
    /// because they wait for owners that are down. [`Code::ShardGone`] if a shard has lost its only
    /// copy, so that it has to be loaded again.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn unreplicated_shards(
        self,
        restores: &[Restore],
        timeout: Duration,
    ) -> Result<usize, Error> {
        // The order of these three reads matters. A finished move disappears from the plan of
        // moves, so the map is read after the plan, and then shows that move's new owner. The list
        // of owners that lack data is exported last, so that it covers every owner that the map
        // shows.
        let plan = self.moves(timeout).await?;
        let map = cluster::current::current_map(self.core, timeout).await?;
        let (_, not_whole) = self.export(timeout).await?;
        let lacking: BTreeMap<_, _> =
            not_whole.iter().map(|status| (status.shard, &status.lacking)).collect();
        let up = self.members_up();
        if restores.iter().any(|restore| map.database(restore.database).is_none()) {
            return Err(changed());
        }

        let restored: BTreeSet<DatabaseId> =
            restores.iter().map(|restore| restore.database).collect();
        let is_restored = |place: &ShardPlace<'_>| restored.contains(&place.database.id);
        // Map each shard to its first move in the plan, which is the move that runs now or starts
        // next.
        let next: BTreeMap<_, _> =
            plan.moves.iter().rev().map(|planned| (planned.shard, planned)).collect();
        let to_live =
            plan.moves.iter().filter(|planned| planned.to.is_some_and(|to| up.contains(&to)));
        let growing: BTreeSet<ShardId> = to_live.map(|planned| planned.shard).collect();
        let is_cut_short = plan.count > plan.moves.len() as u64;

        let mut count = 0;
        let mut waiting = Vec::new();
        for ShardPlace { database, policy, shard, .. } in map.shards().filter(is_restored) {
            let lacking = lacking.get(&shard.id).map_or(&[][..], |nodes| &nodes[..]);
            if shard.owners.iter().all(|owner| lacking.contains(owner)) {
                let advice = match shard.owners.len() {
                    1 => "run the restore again".to_owned(),
                    _ => format!(
                        "run 'quorate db drop {}', and restore again",
                        shell::operand(&database.name)
                    ),
                };
                let facts = format!("shard {} has lost its only copy", shard.id);
                return Err(Error::refused(
                    Code::ShardGone,
                    Explanation::with_remedy(facts, advice),
                ));
            }

            let may_grow = policy.missing_copies(shard) > 0
                && up.iter().any(|node| !shard.owners.contains(node));
            let grows = may_grow && (is_cut_short || growing.contains(&shard.id));
            if grows || !is_filled(shard, lacking, &up) {
                count += 1;
                let why = stall_reason(&map, shard, lacking, &up, next.get(&shard.id).copied());
                waiting.extend(why.map(|why| (shard.id, why, shell::operand(&database.name))));
            }
        }

        match waiting.first().filter(|_| waiting.len() == count) {
            Some((shard, why, database)) => {
                let abort = format!("or abort the restore with 'quorate db drop {database}'");
                let why = why.clone().map_facts(|why| format!("restored shard {shard} waits{why}"));
                Err(Error::refused(Code::Unavailable, why.advise([Advice::Other(abort)])))
            }
            None => Ok(count),
        }
    }

    /// Gives restored databases the continuous queries and subscriptions of their sources. They
    /// start to run when [`Self::finish_restores`] is called. A database that is restored under
    /// another name gets none of them. Its queries would write into the original database, and its
    /// subscriptions would forward the writes of the copy.
    ///
    /// With `with_users`, users are restored by the rules that [`Self::finish_restores`] has for
    /// tokens.
    ///
    /// # Errors
    /// As [`Self::change_metadata`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, it may have taken effect in whole or in part. Call it again to do
    /// the rest.
    #[boxed]
    pub async fn restore_definitions(
        self,
        restores: &[Restore],
        metadata: &Metadata,
        with_users: bool,
    ) -> Result<(), Error> {
        let map = self.core.topology.map();
        let of_source = |id| restores.iter().find(|restore| restore.source == id);
        let renumber = |mut definition: Definition| {
            let is_job = !matches!(definition, Definition::StatedCopies { .. });
            let (database, policy) = match &mut definition {
                Definition::User(User { rights, .. }) => {
                    for DatabaseGrant { database, access } in std::mem::take(&mut rights.databases)
                    {
                        if let Some(restore) = of_source(database) {
                            rights.set(restore.database, access);
                        }
                    }
                    return with_users.then_some(definition);
                }
                Definition::Query(query) => (&mut query.database, None),
                Definition::Subscription(subscription) => {
                    (&mut subscription.database, Some(&mut subscription.policy))
                }
                Definition::StatedCopies { database, policy } => (database, Some(policy)),
                _ => return None,
            };

            let source = metadata.databases.iter().find(|candidate| candidate.id == *database)?;
            let new = map.database(of_source(source.id)?.database)?;
            if let Some(policy) = policy {
                *policy = same_policy(source, new, *policy)?;
            }
            *database = new.id;
            (Unfinished::of(new)?.name == source.name || !is_job).then_some(definition)
        };

        let renumbered = metadata
            .definitions
            .iter()
            .filter_map(|definition| renumber(Definition::clone(definition)));
        for definitions in split(renumbered.collect()) {
            self.change_metadata(Change::RestoreDefinitions { definitions }).await?;
        }

        let states = metadata.query_states.iter().filter_map(|state| {
            let query = metadata
                .definitions
                .iter()
                .find(|definition| definition.key() == DefinitionKey::Job(state.id))?;
            let query = renumber(Definition::clone(query))?.as_query()?.clone();
            Some((query.database, query.name, state.clone()))
        });
        for states in split(states.collect()) {
            self.change_metadata(Change::RestoreQueryStates { states }).await?;
        }

        Ok(())
    }

    /// Gives restored databases their names and their retention, all at once.
    ///
    /// To restore access rights too, pass the metadata of the backup as `access`. If the cluster
    /// has never had a database, it [is new](quorate_protocol::restore::is_new), and gets all
    /// tokens and grants of the backup. In any other cluster, only the tokens and clients that
    /// still exist get their rights in these databases back, so no revoked token returns.
    ///
    /// # Errors
    /// [`Code::Invalid`] while a shard is not loaded. Otherwise as [`Self::change_metadata`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, it may have taken effect in whole or in part. Call it again to do
    /// the rest.
    #[boxed]
    pub async fn finish_restores(
        self,
        restores: &[Restore],
        access: Option<&Metadata>,
    ) -> Result<(), Error> {
        let renumber = |rights: &[DatabaseGrant]| -> Vec<DatabaseGrant> {
            let of = |restore: &Restore| {
                let right = rights.iter().find(|right| right.database == restore.source)?;
                Some(DatabaseGrant { database: restore.database, ..*right })
            };
            restores.iter().filter_map(of).collect()
        };
        let mut grants = Vec::new();
        let mut tokens = Vec::new();
        for entry in access.map_or(&[][..], |metadata| &metadata.grants) {
            let databases = renumber(&entry.databases);
            grants.push(ClientGrants { databases, ..ClientGrants::clone(entry) });
        }
        for token in access.map_or(&[][..], |metadata| &metadata.tokens) {
            tokens.push(Token { databases: renumber(&token.databases), ..Token::clone(token) });
        }
        let databases = restores.iter().map(|restore| restore.database).collect();
        let durations = restores.iter().flat_map(|restore| restore.durations.clone()).collect();
        let step = RestoreStep::Finish { databases, durations, grants, tokens };
        self.take_step(step).await.map(drop)
    }

    async fn take_step(self, step: RestoreStep) -> Result<Outcome, Error> {
        self.change_metadata(Change::Restore { step }).await
    }

    /// Sends a list in as many commands as it needs.
    async fn take_steps<T: Serialize>(
        self,
        items: Vec<T>,
        step: impl Fn(Vec<T>) -> RestoreStep,
    ) -> Result<(), Error> {
        for list in split(items) {
            self.take_step(step(list)).await?;
        }
        Ok(())
    }

    /// The members that are up, ascending.
    fn members_up(self) -> Vec<NodeId> {
        let map = self.core.topology.map();
        let live = self.core.live();
        map.active_nodes().map(|node| node.id).filter(|node| live.contains(node)).collect()
    }

    /// Returns the members that may receive the first copies of the restored shards.
    async fn first_owners(self) -> Result<Vec<NodeId>, Error> {
        self.core.first_dials(Instant::now() + self.core.config.connect_timeout).await;
        let up = self.members_up();
        if up.is_empty() {
            return Err(Error::refused(Code::Unavailable, "no node is up"));
        }
        // The plan of moves says how much free space each node has. If it cannot be fetched, use
        // all nodes. A full node then refuses its uploads, and the next attempt of the restore
        // fetches the plan again.
        let plan = self.moves(self.core.config.connect_timeout).await.unwrap_or_default();
        Ok(with_free_space(up, &plan))
    }

    /// A restore brings back the tokens of a backup only into a *new* cluster, which is one that
    /// has never had a database. This call makes a new cluster keep that status even if it begins a
    /// restore and abandons it, so that a later restore can still bring the tokens back.
    ///
    /// Returns whether the cluster has accepted [`Change::StayNew`].
    ///
    /// # Errors
    /// As [`Self::change_metadata`].
    #[boxed]
    pub async fn stay_new(self) -> Result<bool, Error> {
        match self.change_metadata(Change::StayNew).await {
            Err(error) if error.code() == Code::Invalid => Ok(false),
            taken => taken.map(|_| true),
        }
    }
}

fn changed() -> Error {
    let detail = "the database was dropped or changed during its restore";
    Error::refused(Code::DatabaseNotFound, detail)
}

/// Whether a quorum of a shard's owners is up, and all owners that are up have its rows.
fn is_filled(shard: &Shard, lacking: &[NodeId], up: &[NodeId]) -> bool {
    let answering = shard.owners.iter().filter(|owner| up.contains(owner)).count();
    is_loaded(shard)
        && !up.iter().any(|node| lacking.contains(node))
        && answering >= Level::Quorum.required(shard.owners.len())
}

/// Explains why the replication of a shard makes no progress, as text to append after "waits".
/// `next` is the shard's next move.
fn stall_reason(
    map: &ClusterMap,
    shard: &Shard,
    lacking: &[NodeId],
    up: &[NodeId],
    next: Option<&PlannedMove>,
) -> Option<Explanation> {
    if let Some(node) = shard.owners.iter().find(|owner| !up.contains(owner)) {
        return Some(Explanation::with_remedy(
            format!(" for node {}", map.name_of(*node)),
            "start that node",
        ));
    }
    // A move does not begin while an owner is still fetching the shard's data. That wait is normal,
    // so it is not reported.
    let why =
        next.filter(|planned| planned.step.is_some() || lacking.is_empty())?.waits_for.as_ref()?;
    Some(Explanation::with_remedy(format!(": {why}"), "do what 'quorate node-ctl moves' says"))
}

/// Chooses the nodes that may receive restored shards. Nodes that are being drained are left out,
/// unless all nodes are being drained. A node is also left out if it has less than a quarter of the
/// free space of the emptiest remaining node.
fn with_free_space(mut nodes: Vec<NodeId>, plan: &MovePlan) -> Vec<NodeId> {
    let stays = |node: &NodeId| plan.draining.iter().all(|draining| draining.node != *node);
    if nodes.iter().any(stays) {
        nodes.retain(stays);
    }
    let free = |node: &NodeId| plan.nodes.iter().find(|planned| planned.node == *node)?.free_bytes;
    let most = nodes.iter().filter_map(free).max().unwrap_or(0);
    nodes.retain(|node| free(node).is_none_or(|free| free >= most / 4));
    nodes
}

fn spec_of(policy: &Policy) -> PolicySpec {
    let Policy { duration, group_duration, replication, .. } = *policy;

    // Groups are longer than the retention only by default, as for a retention under an hour. Such
    // a length cannot be asked for, and 0 chooses it again.
    let fits = duration == 0 || group_duration <= duration;
    let group_duration = if fits { group_duration } else { 0 };
    PolicySpec { name: policy.name.clone(), duration, group_duration, replication }
}

/// Assigns the shards of a database's groups to `nodes` round-robin. A shard that the `new`
/// database already has keeps its owner, if that owner is among `nodes`.
fn assign_shards(source: &Database, new: &Database, nodes: &[NodeId]) -> Vec<RestoredGroup> {
    let mut turns = nodes.iter().copied().cycle();
    let mut groups = Vec::new();
    for old in &source.policies {
        let Some(policy) = new.policy_named(Some(&old.name)) else { continue };
        for group in &old.groups {
            let mut owners: Vec<NodeId> = turns.by_ref().take(group.shards.len()).collect();
            let known = policy.group_at(group.start).into_iter().flat_map(|group| &group.shards);
            for (owner, shard) in owners.iter_mut().zip(known) {
                *owner = shard
                    .owners
                    .iter()
                    .copied()
                    .find(|candidate| nodes.contains(candidate))
                    .unwrap_or(*owner);
            }
            let start = group.start;
            let end = group.end;
            groups.push(RestoredGroup { policy: policy.id, start, end, owners });
        }
    }
    groups
}

/// Returns the deletions of `source`, rewritten with the ids of the `new` database. Deletions in
/// dropped policies are left out, because they cover nothing.
fn deletions_of(metadata: &Metadata, source: &Database, new: &Database) -> Vec<Deletion> {
    let renumber = |old: &Deletion| {
        let mut deletion = old.clone();
        deletion.request.database = new.id;
        if let Some(policy) = &mut deletion.request.predicate.policy {
            *policy = same_policy(source, new, *policy)?;
        }
        Some(deletion)
    };
    recorded_in(metadata, source).filter_map(renumber).flat_map(split_retired).collect()
}

/// Finds the policy in the restored database that has the same name as `policy` has in the source.
fn same_policy(source: &Database, new: &Database, policy: PolicyId) -> Option<PolicyId> {
    Some(new.policy_named(Some(&source.policy(policy)?.name))?.id)
}

fn owned_fields(schema: Schema<'_>) -> Vec<(Bytes, Field)> {
    schema.fields().map(|(measurement, field)| (measurement.clone(), field.clone())).collect()
}

fn recorded_in<'m>(
    metadata: &'m Metadata,
    source: &'m Database,
) -> impl Iterator<Item = &'m Deletion> {
    metadata.deletions.iter().filter(|deletion| deletion.request.database == source.id)
}

/// Splits a deletion that lists the ids of many dropped fields (`retired`) into several otherwise
/// equal deletions, so that each fits into a command.
fn split_retired(mut deletion: Deletion) -> Vec<Deletion> {
    let retired = std::mem::take(&mut deletion.retired);
    if retired.is_empty() {
        return vec![deletion];
    }
    let part = |(ids, number): (&[FieldId], u128)| {
        let mut part = Deletion { retired: ids.to_vec(), ..deletion.clone() };
        part.request.nonce ^= number;
        part
    };
    retired.chunks(RETIRED_AT_ONCE).zip(0..).map(part).collect()
}

/// Pairs the shards of a database with those of its restored copy. Returns `None` if the copy lacks
/// some.
fn pair_shards(source: &Database, new: &Database) -> Option<Restore> {
    let mut shards = Vec::new();
    let mut durations = Vec::new();
    for old in &source.policies {
        let policy = new.policy_named(Some(&old.name))?;
        durations.push((policy.id, old.duration));
        for group in &old.groups {
            let copies = &policy.group_at(group.start)?.shards;
            for (at, source) in group.shards.iter().enumerate() {
                let shard = copies.get(at)?;
                let owner = *shard.owners.first()?;
                let is_loaded = is_loaded(shard);
                shards.push(RestoredShard { source: source.id, id: shard.id, owner, is_loaded });
            }
        }
    }
    Some(Restore { database: new.id, shards, source: source.id, durations })
}

/// Splits a list into parts of about [`COMMAND_BYTES`].
fn split<T: Serialize>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut lists: Vec<Vec<T>> = Vec::new();
    let mut headroom: usize = 0;
    for item in items {
        let bytes = encoding::to_vec(&item).map_or(0, |encoded| encoded.len());
        match lists.last_mut().filter(|_| bytes <= headroom) {
            Some(list) => list.push(item),
            None => {
                lists.push(vec![item]);
                headroom = COMMAND_BYTES;
            }
        }
        headroom = headroom.saturating_sub(bytes);
    }
    lists
}

#[cfg(test)]
mod tests;
