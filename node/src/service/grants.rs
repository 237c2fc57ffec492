//! Applies a client's grants to its requests, and to the map that it sees.
//!
//! Invariants: grants do not limit nodes and admins. A client with an entry in the grants is
//! limited to that entry in every op whose row names a grant ([`crate::session::access`]). For a
//! client without an entry, the entry of `*` applies. A request is checked against a map that is at
//! least as new as the one it was made with. A shard that this node does not know yet is covered by
//! no grant. A client sees neither the databases that it may not use nor the grants of other
//! clients. The service calls this module before it does anything.
//!
//! A *grant* gives a client, by the name in its certificate, read or write access to one database
//! or to all.

use quorate_certs::{Identity, Role};
use quorate_protocol::{
    change::Change,
    code::Code,
    encoding,
    frame::{Frame, FrameError, Message},
    grant::Access,
    id::{DatabaseId, MetaIndex, PolicyId, ShardId},
    map::ClusterMap,
    message::{
        Digest, Failure, Follow, Gather, GrantList, Grants, List, ListUnion, Locate, Mark, Measure,
        Propose, Recheck, Scan, Select, Write,
    },
    shell,
};

use super::NodeServices;
use crate::{
    disk_watch::Call,
    meta::{News, limits, visible},
    routing::RoutingSnapshot,
    session::{Denied, Grant, Peer, Rule, Who, count_denied, rule},
};

/// The data that a request touches.
struct RequestScope {
    /// The index of the map that the request was made with.
    index: MetaIndex,
    target: RequestTarget,
}

enum RequestTarget {
    Shards(Vec<ShardId>),
    Policy(PolicyId),
    Database(DatabaseId),
    Everything,
}

/// Whether the grants allow a client this access to a database.
pub(crate) fn allows(
    map: &ClusterMap,
    identity: &Identity,
    database: DatabaseId,
    access: Access,
) -> bool {
    limits(map, identity).is_none_or(|limits| limits.access(database).covers(access))
}

impl NodeServices {
    /// Returns the refusal if grants forbid a request that the peer's certificate allows.
    pub(crate) async fn refused_by_grants(&self, peer: &Peer, request: &Frame) -> Option<Failure> {
        if peer.identity.permits(Role::Admin) {
            return None;
        }

        let asked = rule(request).and_then(|rule| Ok(touches(rule, request)?.zip(access(rule))));
        let (touches, access) = match asked {
            Ok(asked) => asked?,
            Err(denied) => return Some(self.cx.failure(denied.code(), denied.to_string())),
        };

        let _waiting = access.read.then(|| self.cx.disk.begin(Call::Admission));
        let Ok(snapshot) = self.cx.snapshot_for(touches.index).await else {
            return Some(self.cx.failure(Code::StaleMeta, ""));
        };
        let limits = limits(&snapshot.map, &peer.identity)?;
        // Find the first touched database for which the client lacks this access.
        let database = match databases(&snapshot, &touches.target) {
            Ok(databases) => {
                databases.into_iter().find(|database| !limits.access(*database).covers(access))
            }
            // A newer map may be needed to tell which database this is.
            Err(code) => return Some(self.cx.failure(code, "")),
        };

        let everything =
            matches!(touches.target, RequestTarget::Everything) && !limits.all.covers(access);
        let place = match database {
            None if everything => "all databases".to_owned(),
            None => return None,
            Some(id) => {
                // Only a client with some access to the database may learn its name.
                let seen = !limits.access(id).is_none();
                let name = snapshot
                    .map
                    .database(id)
                    .filter(|_| seen)
                    .map(|database| database.name.as_str());
                name.map_or_else(|| format!("database {id}"), |name| format!("database '{name}'"))
            }
        };

        count_denied("grant");
        let (verb, role) = if access.write { ("write to", "write") } else { ("read", "read") };
        let name = peer.identity.name();
        let detail = format!(
            "client '{name}' is not granted to {verb} {place}; help: an admin allows it with `quorate grant {}`",
            shell::arguments(&[name, "DATABASE"], &format!("--role {role}"))
        );
        Some(self.cx.failure(Code::Unauthorised, detail))
    }

    /// The updates that bring a peer's map from `after` to the newest map.
    pub(crate) fn map_updates(&self, asker: &Peer, after: MetaIndex) -> News {
        visible(self.cx.meta.since(after), &asker.identity)
    }

    /// Lists grants: all of them for an admin, and its own for any other client.
    pub(crate) async fn grant_list(
        &self,
        peer: &Peer,
        request: Grants,
    ) -> Result<(GrantList, bytes::Bytes), Failure> {
        let snapshot = self.cx.snapshot_for(request.meta_index).await;
        let map = &snapshot.map_err(|code| self.cx.failure(code, ""))?.map;
        let all = peer.identity.permits(Role::Admin);
        let list = if all { map.grants.iter().collect() } else { Vec::new() };
        let own = map.limits(peer.identity.name()).filter(|_| !all);
        let list: Vec<_> = list.into_iter().chain(own).collect();
        let list = encoding::to_vec(&list);
        let list = list.map_err(|why| self.cx.failure(Code::Internal, why.to_string()))?;
        Ok((GrantList { index: map.index }, list.into()))
    }
}

/// The access that a rule requires.
fn access(rule: &Rule) -> Option<Access> {
    match (rule.grant, rule.who) {
        (Grant::None, _) => None,
        (_, Who::Client(Role::Read)) => Some(Access::READ),
        (_, Who::Client(Role::Write)) => Some(Access::WRITE),
        // No rule has this combination.
        _ => Some(Access::ALL),
    }
}

/// The data that a request touches, if its rule requires a grant.
fn touches(rule: &Rule, request: &Frame) -> Result<Option<RequestScope>, Denied> {
    let shards =
        |index, shards: Vec<ShardId>| RequestScope { index, target: RequestTarget::Shards(shards) };
    Ok(Some(match (rule.grant, request.op) {
        (Grant::None, _) => return Ok(None),
        (_, Write::OP) => {
            let write: Write = request.message()?;
            shards(write.meta_index, vec![write.shard])
        }
        (_, Mark::OP) => {
            let mark: Mark = request.message()?;
            shards(MetaIndex(0), vec![mark.shard])
        }
        (_, Scan::OP) => {
            let scan: Scan = request.message()?;
            shards(scan.meta_index, vec![scan.shard])
        }
        (_, Select::OP) => {
            let select: Select = request.message()?;
            shards(select.meta_index, vec![select.shard])
        }
        (_, List::OP) => {
            let list: List = request.message()?;
            shards(list.meta_index, vec![list.shard])
        }
        (_, Locate::OP) => {
            let Locate { union } = request.message()?;
            shards(union.meta_index, union.shards.iter().map(|(shard, _)| *shard).collect())
        }
        (_, ListUnion::OP) => {
            let union: ListUnion = request.message()?;
            shards(union.meta_index, union.shards.iter().map(|(shard, _)| *shard).collect())
        }
        (_, Gather::OP) => {
            let gather: Gather = request.message()?;
            shards(gather.meta_index, gather.shards.iter().map(|(shard, _)| *shard).collect())
        }
        (_, Measure::OP) => {
            let measure: Measure = request.message()?;
            shards(measure.meta_index, measure.shards)
        }
        (_, Digest::OP) => {
            let digest: Digest = request.message()?;
            shards(digest.meta_index, vec![digest.shard])
        }
        (_, Recheck::OP) => {
            let recheck: Recheck = request.message()?;
            shards(recheck.meta_index, vec![recheck.shard])
        }
        (_, Follow::OP) => {
            let follow: Follow = request.message()?;
            shards(follow.meta_index, follow.shards.iter().map(|position| position.shard).collect())
        }
        (_, Propose::OP) => {
            let target = match Change::decode(&request.payload).map_err(FrameError::from)? {
                Change::CreateGroups { policy, .. } | Change::CreateGrownGroups { policy, .. } => {
                    RequestTarget::Policy(policy)
                }
                Change::RegisterFields { database, .. }
                | Change::RegisterPolicyFields { database, .. } => {
                    RequestTarget::Database(database)
                }
                _ => RequestTarget::Everything,
            };
            // The requester's index is not waited for, because the leader decides and may know more
            // than this node.
            RequestScope { index: MetaIndex(0), target }
        }
        // Ops for hints, and any op that is not listed above, need a grant for all databases.
        _ => RequestScope { index: MetaIndex(0), target: RequestTarget::Everything },
    }))
}

/// The databases that a request touches. Dropped ones are left out, because the op's own handler
/// refuses them.
fn databases(snapshot: &RoutingSnapshot, target: &RequestTarget) -> Result<Vec<DatabaseId>, Code> {
    let map = &snapshot.map;
    match target {
        RequestTarget::Everything => Ok(Vec::new()),
        RequestTarget::Database(id) if map.next.database <= id.0 => Err(Code::StaleMeta),
        RequestTarget::Database(id) => Ok(vec![*id]),
        RequestTarget::Policy(id) if map.next.policy <= id.0 => Err(Code::StaleMeta),
        RequestTarget::Policy(id) => {
            let mut databases = map.databases.iter();
            Ok(databases
                .find(|database| database.policy(*id).is_some())
                .map(|database| database.id)
                .into_iter()
                .collect())
        }
        RequestTarget::Shards(shards) => {
            let mut found = Vec::with_capacity(shards.len());
            for shard in shards {
                match snapshot.shard(*shard) {
                    Some(place) => found.push(place.database),
                    None if map.next.shard <= shard.0 => return Err(Code::StaleMeta),
                    None => {}
                }
            }
            Ok(found)
        }
    }
}

#[cfg(test)]
mod tests;
