//! Changes metadata for clients and joining nodes.
//!
//! Any node accepts a change: the leader proposes it, and the others forward it to the leader. If the lead is
//! changing, the request waits for a moment. Invariants: a forwarded request is never forwarded again. A
//! `Proposed` contains the map changes that bring the asker's map up to date.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::Role;
use quorate_protocol::{
    change::{Change, NewField, Outcome},
    code::Code,
    id::NodeId,
    message::{Failure, Join, Joined, Propose, Proposed, Request},
    point::key::check_new_field,
};
use tokio::time::Instant;

use crate::{core::Core, members::rivals, meta::MetaError, session::Peer};

/// A node that cannot be replaced yet can be once the old process has ended, or others are up: whoever joins waits.
fn passing(refused: Failure) -> Failure {
    let code = if refused.code == Code::Invalid { Code::NotReady } else { refused.code };
    Failure { code, ..refused }
}

impl Core {
    /// Proposes a change, or has the leader propose it, on behalf of a peer or for this node itself.
    pub(crate) async fn propose(
        &self,
        asker: Option<&Peer>,
        request: Propose,
        mut change: Change,
    ) -> Result<(Proposed, Bytes), Failure> {
        if let Change::UpdateNode { node, .. } | Change::Lose { node, .. } = &change {
            self.check_own(asker, &request, *node)?;
        }
        if let Change::Replace { old, name, instance, .. } = &change {
            self.check_lost(asker, &request, *old, (name, *instance)).await?;
        }
        let left_out = self.check(&mut change)?;
        let (mut proposed, map) = self.propose_checked(asker, request, change).await?;
        if let (Some((code, detail)), Outcome::Done) = (left_out, &proposed.outcome) {
            proposed.outcome = Outcome::Partly { code, detail };
        }
        Ok((proposed, map))
    }

    async fn propose_checked(
        &self,
        asker: Option<&Peer>,
        request: Propose,
        change: Change,
    ) -> Result<(Proposed, Bytes), Failure> {
        let deadline = deadline(request.deadline_ms);
        loop {
            let at_ns = self.time_for(&change)?;
            // One that is known need not be one that can be asked: it may be this node, whose disk is full, or its
            // log may not say yet where that node is.
            let known = self.meta.known_leader();
            let asked = self.meta.propose_at(at_ns, change.clone(), deadline).await;
            let (failure, leader) = match asked {
                Ok(proposed) => {
                    let map = self.meta.wait_for(proposed.index, deadline).await;
                    map.map_err(|error| self.meta_failure(&error))?;
                    return Ok((proposed, self.news(asker, request.after).joined()));
                }
                Err(MetaError::Forward { leader }) if !request.forwarded => {
                    match self.pass_on(asker, request, &change, leader.id, deadline).await {
                        Err(failure) if failure.code == Code::NoLeader => {
                            (failure, Some(leader.id))
                        }
                        passed => return passed,
                    }
                }
                Err(error @ MetaError::NoLeader) => (self.meta_failure(&error), known),
                Err(error) => return Err(self.meta_failure(&error)),
            };
            // A leader that hands over has a successor at once. An election takes longer: the asker decides
            // whether to wait for it.
            if Instant::now() >= deadline || !self.meta.follows_other(leader, deadline).await {
                return Err(failure);
            }
        }
    }

    /// The time that a change is applied at: what deletes by age goes by the earliest that it can be.
    fn time_for(&self, change: &Change) -> Result<u64, Failure> {
        match change {
            Change::ExpireGroups { .. } | Change::PruneTombstones { .. } => {
                let detail = "too few members' clocks are known to tell what is over";
                self.clocks.earliest().ok_or_else(|| self.failure(Code::NotReady, detail))
            }
            _ => Ok(self.clocks.now()),
        }
    }

    /// Has the leader propose a change.
    async fn pass_on(
        &self,
        asker: Option<&Peer>,
        request: Propose,
        change: &Change,
        leader: NodeId,
        deadline: Instant,
    ) -> Result<(Proposed, Bytes), Failure> {
        if self.speaks(leader).is_some_and(|minor| minor < change.minor()) {
            let nodes = self.name_of(leader);
            return Err(self.meta_failure(&MetaError::Earlier { nodes }));
        }
        let left = deadline.saturating_duration_since(Instant::now()).as_millis();
        let deadline_ms = u32::try_from(left).unwrap_or(u32::MAX);
        let request = Propose { deadline_ms, forwarded: true, ..request };
        let change = change.encode();
        let change = change.map_err(|why| self.failure(Code::Internal, why.to_string()))?;
        let (proposed, news) = self.ask_leader(leader, &request, change, deadline).await?;
        let client = asker.filter(|asker| !asker.identity.permits(Role::Admin));
        if client.is_none() || self.meta.map().grants.is_empty() {
            return Ok((proposed, news));
        }
        // The leader has told this node everything; the asker may not see all of it.
        let _ = self.meta.wait_for(proposed.index, deadline).await;
        Ok((proposed, self.news(client, request.after).joined()))
    }

    /// Adds the node with this name to the map; the leader makes it a member afterwards.
    pub(crate) async fn join(&self, name: String, request: Join) -> Result<Joined, Failure> {
        let deadline = deadline(request.deadline_ms);
        self.joiners.asks(request.forwarded_for.as_ref().unwrap_or(&name));
        let asker = request.forwarded_for.clone().unwrap_or(name.clone());
        let Join { addr, zone, instance, .. } = request.clone();
        // A member that comes with another data directory has lost its disk.
        let lost = self
            .meta
            .map()
            .member_named(&asker)
            .filter(|node| node.instance != instance)
            .map(|node| node.id);
        let change = match lost {
            Some(old) => {
                self.check_silent(old).await.map_err(passing)?;
                Change::Replace { old, name: asker, addr, zone, instance }
            }
            None => Change::AddNode { name: asker, addr, zone, instance },
        };
        match self.meta.propose(change, deadline).await {
            Ok(Proposed { index, outcome: Outcome::Node(node) }) => {
                Ok(Joined { cluster: self.cluster, node, index })
            }
            Ok(Proposed { outcome: Outcome::Refused { code, detail }, .. }) => {
                let refused = self.failure(code, detail);
                Err(if lost.is_some() { passing(refused) } else { refused })
            }
            Ok(_) => Err(self.failure(Code::Internal, "joining came to an unexpected outcome")),
            Err(MetaError::Forward { leader }) if request.forwarded_for.is_none() => {
                let request = Join { forwarded_for: Some(name), ..request };
                let asked = self.ask_leader(leader.id, &request, Bytes::new(), deadline).await;
                asked.map(|(joined, _)| joined)
            }
            Err(error) => Err(self.meta_failure(&error)),
        }
    }

    /// Only a node itself says where it is, and what it has lost; a member that passes it on has checked that.
    fn check_own(
        &self,
        asker: Option<&Peer>,
        request: &Propose,
        node: NodeId,
    ) -> Result<(), Failure> {
        let Some(asker) = asker.filter(|_| !request.forwarded) else { return Ok(()) };
        let map = &self.directory.current().map;
        if map.node(node).is_none_or(|known| known.name == asker.identity.name()) {
            return Ok(());
        }
        Err(self.failure(
            Code::Unauthorised,
            format!("only node {} says this of itself", map.name_of(node)),
        ))
    }

    /// Only a node itself says that its disk is lost, an operator that a member takes the place of another one; and only if nobody answers as the old one: two that take
    /// writes under one name could each have what the other lacks.
    async fn check_lost(
        &self,
        asker: Option<&Peer>,
        request: &Propose,
        old: NodeId,
        (name, instance): (&str, u128),
    ) -> Result<(), Failure> {
        let map = self.meta.map();
        let is_member = map.member_named(name).is_some_and(|node| node.instance == instance);
        if let Some(asker) = asker.filter(|_| !request.forwarded && !is_member)
            && asker.identity.name() != name
        {
            let detail = format!(
                "only {name} itself says that it takes the place of node {}",
                map.name_of(old)
            );
            return Err(self.failure(Code::Unauthorised, detail));
        }
        // One whose folder is an old copy asks for a new id while it runs.
        let is_itself = match asker {
            Some(asker) => asker.node == old && !rivals::is_other(self, asker),
            None => old == self.node,
        };
        if is_itself { Ok(()) } else { self.check_silent(old).await }
    }

    /// Refuses to replace a node that still answers.
    async fn check_silent(&self, old: NodeId) -> Result<(), Failure> {
        if self.has_left(old) {
            // Asked again, or refused where it is applied.
            return Ok(());
        }
        let connection = self.pool.peer(old).and_then(|peer| peer.connection());
        let at = match connection {
            _ if old == self.node => self.pool.dialer().introduction().addr.clone(),
            Some(connection) if rivals::answers(Arc::clone(&connection)).await => {
                connection.remote_addr().to_string()
            }
            _ => return Ok(()),
        };
        let old = self.name_of(old);
        let detail = format!(
            "node {old} still answers at {at}: stop it first, and start it with its own data directory if that is not lost"
        );
        Err(self.failure(Code::Invalid, detail))
    }

    /// What clients may not ask for, however they are made. Times that are too far in the future
    /// and names that no line can say are taken out, and one of them named, so that they cost no others their group
    /// or field.
    fn check(&self, change: &mut Change) -> Result<Option<(Code, String)>, Failure> {
        match change {
            Change::CreateGroups { times, .. } => {
                let limit = self.clocks.latest().saturating_add(self.config.future_limit_ns());
                let limit = i64::try_from(limit).unwrap_or(i64::MAX);
                let Some(first) = take_future(times, limit) else { return Ok(None) };
                let detail = format!("{first} ns; check the precision of the timestamps");
                if times.is_empty() {
                    return Err(self.failure(Code::FutureTime, detail));
                }
                Ok(Some((Code::FutureTime, detail)))
            }
            Change::RegisterFields { fields, .. } => {
                let Some(detail) = take_unsayable(fields) else { return Ok(None) };
                if fields.is_empty() {
                    return Err(self.failure(Code::Invalid, detail));
                }
                Ok(Some((Code::Invalid, detail)))
            }
            _ => Ok(None),
        }
    }

    /// The minor version that this node and a peer speak, if they are connected.
    fn speaks(&self, peer: NodeId) -> Option<u16> {
        let connection = self.pool.peer(peer)?.connection()?;
        Some(connection.welcome().minor)
    }

    /// Passes a request on to the leader.
    async fn ask_leader<R: Request>(
        &self,
        leader: NodeId,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(R::Reply, Bytes), Failure> {
        use quorate_transport::connection::RequestError;
        let connection = self.pool.peer(leader).and_then(|peer| peer.connection());
        let leader = self.name_of(leader);
        let Some(connection) = connection else {
            return Err(self.failure(Code::NoLeader, format!("leader {leader} is unreachable")));
        };
        let most = self.config.transport.max_message as usize;
        match connection.exchange(request, payload, deadline, most).await {
            Ok(reply) => Ok(reply),
            Err(RequestError::Failure(failure)) => Err(failure),
            Err(error) => {
                let detail = format!("leader {leader}, op {:#06x}: {error}", R::OP);
                Err(self.failure(Code::NoLeader, detail))
            }
        }
    }

    fn meta_failure(&self, error: &MetaError) -> Failure {
        self.failure(error.code(), error.to_string())
    }
}

/// Removes the times beyond `limit`; the first of them.
fn take_future(times: &mut Vec<i64>, limit: i64) -> Option<i64> {
    let first = times.iter().copied().find(|time| *time > limit);
    times.retain(|time| *time <= limit);
    first
}

/// Removes the fields whose names no line can say; why the first of them cannot be.
fn take_unsayable(fields: &mut Vec<NewField>) -> Option<String> {
    let mut first = None;
    fields.retain(|new| {
        let checked = check_new_field(&new.measurement, &new.field);
        if let Err(error) = &checked {
            let (measurement, field) = (new.measurement.escape_ascii(), new.field.escape_ascii());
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
        assert_eq!(take_future(&mut times, 10), Some(90));
        assert_eq!(times, vec![1, 5]);
        assert_eq!(take_future(&mut times, 10), None);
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
        let why = take_unsayable(&mut all).unwrap();
        assert!(why.starts_with("field 'a' of '#m'"), "{why}");
        assert_eq!(all, good);
        assert_eq!(take_unsayable(&mut all), None);
    }
}
