//! Checks and proposes the changes of metadata that clients and joining nodes ask for.
//!
//! Any node accepts a change, and [`crate::proposals`] forwards it to the leader and applies the
//! leader's rules.
//!
//! Invariants: the first node that gets a request checks who may ask for it, and a forwarded
//! request is trusted. A `Proposed` contains the map updates that bring the requester's map up to
//! date. Only a node itself may change its address. A node that answers cannot be replaced. A
//! client learns that a node has left, or is demoted, only after a committed configuration no
//! longer counts its vote.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Role, revocation::IsAuthority};
use quorate_protocol::{
    change::{Change, NewField, Outcome},
    code::Code,
    id::NodeId,
    message::{Failure, Join, Joined, Propose, Proposed},
    point::key::check_new_field,
    restore::RestoreStep,
};
use tokio::time::Instant;

use super::NodeServices;
use crate::{
    context::NodeContext,
    leaving,
    members::duplicates,
    meta::{MetaError, revoked_by},
    proposals::{self, name_limits},
    repair::rebuild,
    session::Peer,
};

/// How long a new policy waits for the newest map.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Turns the refusal of a replacement into a temporary failure. Its cause ends once the old process
/// has exited or other nodes are up, so the joining node should retry.
fn as_temporary(refused: Failure) -> Failure {
    let code = if refused.code == Code::Invalid { Code::NotReady } else { refused.code };
    Failure { code, ..refused }
}

/// A vote that a client's change takes away. The client's answer waits until the vote is dropped.
pub(super) struct LostVote {
    node: NodeId,
    deadline: Instant,
}

impl LostVote {
    pub(super) fn of(request: &Propose, change: &Change) -> Option<Self> {
        let (Change::LeaveNode { node }
        | Change::Leave { node }
        | Change::SetVoting { node, votes: false }) = *change
        else {
            return None;
        };

        // The node that the client has asked waits, and not the leader, which may be the one to
        // leave. The last tenth of the time lets the reason for a failure reach the client.
        let deadline = deadline(request.deadline_ms - request.deadline_ms / 10);
        (!request.forwarded).then_some(Self { node, deadline })
    }

    pub(super) async fn confirm(
        self,
        cx: &NodeContext,
        proposed: &Proposed,
    ) -> Result<(), Failure> {
        if proposed.outcome != Outcome::Done {
            return Ok(());
        }
        leaving::confirm_vote_is_dropped(cx, self.node, proposed.index, self.deadline).await
    }
}

impl NodeServices {
    /// Proposes a change, or has the leader propose it, on behalf of a peer.
    pub(crate) async fn propose(
        &self,
        asker: &Peer,
        request: Propose,
        mut change: Change,
    ) -> Result<(Proposed, Bytes), Failure> {
        if let Change::UpdateNode { node, .. }
        | Change::Lose { node, .. }
        | Change::ReportInventory { node, .. }
        | Change::SetRoom { node, .. } = &change
        {
            self.check_own(asker, &request, *node)?;
        }
        if let Change::Replace { old, name, instance, .. } = &change {
            self.check_lost(asker, &request, *old, name, *instance).await?;
        }
        let left_out = self.check(&mut change)?;
        // Otherwise a deletion with a version in the future would hide the writes of every client
        // whose clock is correct.
        if let Change::Restore { step: RestoreStep::Deletions { deletions, .. } } = &change {
            let highest = deletions.iter().map(|deletion| deletion.version).max();
            self.replicas.allow_restored(highest.unwrap_or_default()).await?;
        }

        let deadline = deadline(request.deadline_ms);
        let checked = match change {
            Change::LeaveNode { node } => self.check_leave(&request, node).await,
            Change::Run { .. } => Err((
                Code::AlreadyExists,
                "a gateway must keep its turn with Checkpoint".to_owned(),
            )),
            _ => Ok(()),
        };
        if let Err((code, detail)) = checked {
            // Answer with a refusal, because a client would retry a failure on the next node, which
            // would begin the copying again.
            let news = self.map_updates(asker, request.after);
            let outcome = Outcome::Refused { code, detail };
            return Ok((Proposed { index: news.index, outcome }, news.joined()));
        }

        self.lock_before(&change, deadline).await?;
        name_limits::raise_before(&self.cx, request, &change, deadline).await?;
        if !request.forwarded {
            self.keep_copies_before(&change).await?;
            self.separate_schemas_before(&change, deadline).await?;
        }

        let change = self.with_query_version(change);
        let (mut proposed, forwarded) =
            proposals::submit(&self.cx, request, change, deadline).await?;

        // A client with grants may not see the whole map.
        let is_limited =
            !asker.identity.permits(Role::Admin) && !self.cx.meta.map().grants.is_empty();
        let updates = match forwarded {
            Some(updates) if !is_limited => updates,
            // The leader's updates were made for this node. They may contain more than the client
            // is allowed to read.
            Some(_) => {
                let _ = self.cx.meta.wait_for(proposed.index, deadline).await;
                self.map_updates(asker, request.after).joined()
            }
            None => self.map_updates(asker, request.after).joined(),
        };

        // If `check` has removed some items, the change has succeeded only in part.
        if let (Some((code, detail)), Outcome::Done) = (left_out, &proposed.outcome) {
            proposed.outcome = Outcome::Partly { code, detail };
        }
        Ok((proposed, updates))
    }

    /// Refuses to let a running node leave until other owners have the rows that only it has.
    async fn check_leave(&self, request: &Propose, node: NodeId) -> Result<(), (Code, String)> {
        if request.forwarded {
            return Ok(());
        }
        // The other half of the time is for the proposal.
        self.repairs.spread(node, deadline(request.deadline_ms / 2)).await
    }

    /// Adds the node with this name to the map; the leader makes it a member afterwards.
    pub(crate) async fn join(&self, name: String, request: Join) -> Result<Joined, Failure> {
        let deadline = deadline(request.deadline_ms);
        self.membership.joiners.asks(request.forwarded_for.as_ref().unwrap_or(&name));
        let asker = request.forwarded_for.clone().unwrap_or(name.clone());
        let Join { addr, zone, instance, .. } = request.clone();

        // A member that comes with another data directory has lost its disk.
        let lost = self
            .cx
            .meta
            .map()
            .member_named(&asker)
            .filter(|node| node.instance != instance)
            .map(|node| node.id);
        let change = match lost {
            Some(old) => {
                self.check_silent(old).await.map_err(as_temporary)?;
                // The zone may have been set by an operator, and not on the node's command line.
                let zone = zone.or_else(|| self.cx.meta.map().node(old)?.zone.clone());
                Change::Replace { old, name: asker, addr, zone, instance }
            }
            None => Change::AddNode { name: asker, addr, zone, instance },
        };

        if request.forwarded_for.is_none() {
            self.keep_copies_before(&change).await?;
        }
        self.cx.check_author()?;
        match self.cx.meta.propose(change, deadline).await {
            Ok(Proposed { index, outcome: Outcome::Node(node) }) => {
                Ok(Joined { cluster: self.cx.cluster, node, index })
            }
            Ok(Proposed { outcome: Outcome::Refused { code, detail }, .. }) => {
                let refused = self.cx.failure(code, detail);
                Err(if lost.is_some() { as_temporary(refused) } else { refused })
            }
            Ok(_) => Err(self.cx.failure(
                Code::Internal,
                "the metadata store returned an unexpected result for the join request",
            )),
            Err(MetaError::Forward { leader }) if request.forwarded_for.is_none() => {
                let request = Join { forwarded_for: Some(name), ..request };
                let asked =
                    proposals::ask_leader(&self.cx, leader.id, &request, Bytes::new(), deadline)
                        .await;
                asked.map(|(joined, _)| joined)
            }
            Err(error) => Err(self.cx.meta_failure(&error)),
        }
    }

    /// Only a node itself may announce its address and its losses. A member that forwards the
    /// request has checked that.
    fn check_own(&self, asker: &Peer, request: &Propose, node: NodeId) -> Result<(), Failure> {
        if request.forwarded {
            return Ok(());
        }
        let map = &self.cx.routing.current().map;
        if map.node(node).is_none_or(|known| known.name == asker.identity.name()) {
            return Ok(());
        }
        Err(self.cx.failure(
            Code::Unauthorised,
            format!("only node {} itself may send this report", map.name_of(node)),
        ))
    }

    /// Checks a replacement. Only a node itself may declare its disk lost, but an operator may let
    /// a member replace another one. The old node must not answer, because two nodes that accept
    /// writes under one name could each have rows that the other lacks.
    async fn check_lost(
        &self,
        asker: &Peer,
        request: &Propose,
        old: NodeId,
        name: &str,
        instance: u128,
    ) -> Result<(), Failure> {
        let map = self.cx.meta.map();
        let is_member = map.member_named(name).is_some_and(|node| node.instance == instance);
        if !request.forwarded && !is_member && asker.identity.name() != name {
            let detail = format!("only {name} itself may ask to replace node {}", map.name_of(old));
            return Err(self.cx.failure(Code::Unauthorised, detail));
        }
        // A node whose directory is an old copy asks for a new id while it runs.
        let is_itself = asker.node == old && !duplicates::is_other(&self.cx, asker);
        if is_itself { Ok(()) } else { self.check_silent(old).await }
    }

    /// Refuses to replace a node that still answers.
    async fn check_silent(&self, old: NodeId) -> Result<(), Failure> {
        if self.cx.has_left(old) {
            // The request is a repetition, or the state machine will refuse it.
            return Ok(());
        }
        let connection = self.cx.pool.peer(old).and_then(|peer| peer.connection());
        let at = match connection {
            _ if old == self.cx.node => self.cx.pool.dialer().introduction().addr.clone(),
            Some(connection) if duplicates::answers(Arc::clone(&connection)).await => {
                connection.remote_addr().to_string()
            }
            _ => return Ok(()),
        };
        let old = self.cx.name_of(old);
        let detail = format!(
            "node {old} still answers at {at}; help: stop it first, and start it with its own data directory if that is not lost"
        );
        Err(self.cx.failure(Code::Invalid, detail))
    }

    /// Checks the limits that hold for every client. It removes times that are too far in the
    /// future and names that the line protocol cannot express, so that the other groups and fields
    /// are still created. Returns the first of the removed items.
    fn check(&self, change: &mut Change) -> Result<Option<(Code, String)>, Failure> {
        if let Some(serial) = revoked_by(change)
            && self.cx.pool.dialer().credentials().is_authority(&serial)
        {
            return Err(self.cx.failure(Code::Invalid, IsAuthority(serial).to_string()));
        }

        let limit = self.cx.future_limit();
        match change {
            Change::CreateGrownGroups { groups, .. } => {
                // A write with such a time is refused later, with the reason.
                groups.retain(|group| group.time <= limit);
                // With this setting, nothing would end such a group when it becomes large.
                if self.cx.config.large_shard_bytes == 0 {
                    groups.clear();
                }
                Ok(None)
            }
            Change::CreateGroups { times, .. } => {
                let Some(first) = remove_future_times(times, limit) else { return Ok(None) };
                let detail = format!("{first} ns; help: check the precision of the timestamps");
                if times.is_empty() {
                    return Err(self.cx.failure(Code::FutureTime, detail));
                }
                Ok(Some((Code::FutureTime, detail)))
            }
            Change::RegisterFields { fields, .. } | Change::RegisterPolicyFields { fields, .. } => {
                let Some(detail) = remove_invalid_names(fields) else { return Ok(None) };
                if fields.is_empty() {
                    return Err(self.cx.failure(Code::Invalid, detail));
                }
                Ok(Some((Code::Invalid, detail)))
            }
            _ => Ok(None),
        }
    }

    /// Separates the schemas of a database before it gets another policy, which then needs no
    /// inventory.
    async fn separate_schemas_before(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Change::CreatePolicy { database, policy, .. } = change else { return Ok(()) };
        if self.cx.meta.map().database_named(database).is_none() {
            // This node may not have heard of a new database yet. Otherwise the state machine
            // refuses the policy.
            let _ = self.membership.catch_up(deadline.min(Instant::now() + CATCH_UP_TIMEOUT)).await;
        }
        let map = self.cx.meta.map();
        let known = map
            .database_named(database)
            .filter(|database| database.policy_named(Some(&policy.name)).is_none());
        let Some(known) =
            known.filter(|database| map.policy_schema(database.default_policy).is_none())
        else {
            return Ok(());
        };
        rebuild::propose(&self.cx, Change::SeparateSchemas { database: known.id }).await.map(drop)
    }
}

/// Removes the times beyond `limit`. Returns the first of them.
fn remove_future_times(times: &mut Vec<i64>, limit: i64) -> Option<i64> {
    let first = times.iter().copied().find(|time| *time > limit);
    times.retain(|time| *time <= limit);
    first
}

/// Removes the fields whose names the line protocol cannot express. Returns the reason for the
/// first of them.
fn remove_invalid_names(fields: &mut Vec<NewField>) -> Option<String> {
    let mut first = None;
    fields.retain(|new| {
        let checked = check_new_field(&new.measurement, &new.field);
        if let Err(error) = &checked {
            let measurement = new.measurement.escape_ascii();
            let field = new.field.escape_ascii();
            first.get_or_insert_with(|| format!("field '{field}' of '{measurement}': {error}"));
        }
        checked.is_ok()
    });
    first
}

fn deadline(ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(ms.into())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::schema::FieldType;

    use super::*;

    #[test]
    fn a_future_time_costs_no_other_time_its_group() {
        let mut times = vec![1, 90, 5, 80];
        assert_eq!(remove_future_times(&mut times, 10), Some(90));
        assert_eq!(times, vec![1, 5]);
        assert_eq!(remove_future_times(&mut times, 10), None);
    }

    #[test]
    fn a_name_that_no_line_can_say_costs_no_other_field_its_place() {
        let field = |measurement: &str, field: &str| NewField {
            measurement: measurement.to_owned().into(),
            field: field.to_owned().into(),
            kind: FieldType::Float,
        };
        let good = vec![field("m", "a"), field("a#\\\nb", "\tc \\\n"), field("\\#", "d,=")];
        let bad = ["#m a", "\tm a", "m\\ a", "m\n a", "m a\\", "m a\nb", "m \na"];
        let bad = bad.map(|names| names.split_once(' ').unwrap()).map(|(m, f)| field(m, f));
        let mut all: Vec<NewField> = good.iter().chain(&bad).cloned().collect();
        let why = remove_invalid_names(&mut all).unwrap();
        assert!(why.starts_with("field 'a' of '#m'"), "{why}");
        assert_eq!(all, good);
        assert_eq!(remove_invalid_names(&mut all), None);
    }
}
