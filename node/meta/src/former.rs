//! Reads the access rights from a node's old metadata, after its cluster was recovered without that
//! node.
//!
//! Invariant: every entry of the old log counts, applied or not, as it does on the node from which
//! the cluster was recovered. A follower may have completed the majority for a revocation, and have
//! stopped before it heard of the commit.

use std::path::Path;

use openraft::EntryPayload;
use quorate_protocol::{
    definition::{Allowed, Holder, LastEntry, LostAccess, Part, SetAt},
    grant::{ClientGrants, OTHERS},
    map::ClusterMap,
};

use super::{
    Stored,
    command::{LogId, MetaLogEntry},
    error::StoreError,
    inspect,
    machine::APPLIED_KEY,
    state,
    store::{TABLES, unseal},
};
use crate::lmdb::Audit;

/// The size in bytes at which the list of clients, tokens and users continues in the next command.
/// By default, nodes accept commands of four times this size.
const COMMAND_BYTES: usize = 256 << 10;

/// The metadata that a node had in an earlier cluster.
#[derive(Debug)]
pub struct Former {
    /// The map after the last entry.
    pub map: ClusterMap,
    /// The position of the last entry of the old log.
    pub(crate) end: LastEntry,
}

pub(super) fn last_entry(id: LogId) -> LastEntry {
    LastEntry { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
}

impl Former {
    /// Reads an old metadata directory that the node has moved aside. Returns `None` if it is
    /// empty.
    pub fn read(dir: &Path) -> Result<Option<Self>, StoreError> {
        let mut map = match inspect(dir)? {
            Stored::Intact(stored) => stored.map,
            Stored::Nothing => return Ok(None),
            Stored::Damaged(what) => return Err(StoreError::Corrupt { what }),
        };

        let tables = Audit::begin(dir)?.read_all()?;
        let records = |name: &'static str| {
            tables
                .iter()
                .filter(move |(table_name, _)| table_name == name.as_bytes())
                .flat_map(|(_, all)| all)
        };

        // Apply the entries that the stored map does not include yet.
        let [log, state, _] = TABLES;
        let applied = records(state).find(|(key, _)| key == APPLIED_KEY.as_bytes());
        let applied = applied.map(|(_, value)| unseal::<Option<LogId>>(APPLIED_KEY, value));
        let mut end = applied.transpose()?.flatten().map(last_entry).unwrap_or_default();
        for (_, value) in records(log) {
            let entry: MetaLogEntry = unseal("log entry", value)?;
            if entry.log_id.index > end.index {
                if let EntryPayload::Normal(command) = &entry.payload {
                    state::apply(&mut map, entry.log_id.index, command);
                }
                end = last_entry(entry.log_id);
            }
        }
        Ok(Some(Self { map, end }))
    }

    /// The rights of all clients, tokens and users, split into ranges that each fit into a command.
    /// The ranges must be applied in the returned order.
    pub fn access(&self) -> Vec<LostAccess> {
        self.access_in(COMMAND_BYTES)
    }

    /// Like `access`, with ranges of about `most_bytes` at most.
    pub(super) fn access_in(&self, most_bytes: usize) -> Vec<LostAccess> {
        let map = &self.map;
        let empty = LostAccess {
            cluster: map.cluster,
            end: self.end,
            databases: map.databases.iter().map(|database| database.id).collect(),
            is_closed: !map.tokens.is_empty(),
            others: map.grants_of(OTHERS).map(|grants| ClientGrants::clone(grants)),
            ..LostAccess::default()
        };

        let mut ranges = Vec::new();
        let mut range = empty.clone();
        let mut bytes = 0;
        for allowed in self.holders() {
            let size = postcard::serialized_size(&allowed).unwrap_or_default();
            if bytes > 0 && bytes + size > most_bytes {
                let from = Some(allowed.holder.clone());
                ranges.push(LostAccess { to: from.clone(), ..range });
                range = LostAccess { from, ..empty.clone() };
                bytes = 0;
            }
            range.holders.push(allowed);
            bytes += size;
        }
        ranges.push(range);

        // The default entry, for clients without their own, sorts first. It must change last,
        // because a client that gets its own entry begins with a copy of the default one.
        ranges.reverse();
        ranges
    }

    /// The rights of each client, token and user, sorted by holder.
    fn holders(&self) -> impl Iterator<Item = Allowed> {
        let map = &self.map;
        let clients = map.grants.iter().map(|grants| Allowed::client(grants));
        let tokens = map.tokens.iter().filter(|token| !token.is_lock()).map(|token| Allowed {
            holder: Holder::Token(token.name.clone()),
            rights: (**token).clone(),
            password: None,
            password_set: None,
        });
        let users =
            map.definitions.iter().filter_map(|definition| definition.as_user()).map(move |user| {
                let holder = Holder::User(user.rights.name.clone());
                let marks = map.marks(&holder).iter();
                let set = marks.filter(|(part, _)| matches!(part, Part::Whole | Part::Password));

                // After a recovery, a cluster keeps marks that say when each password was set. A
                // password without a mark is older than every password that has one.
                let set = set.map(|(_, at)| *at).max().unwrap_or(SetAt::default());
                let password_set = map.has_recoveries().then_some(set);
                Allowed {
                    holder,
                    rights: user.rights.clone(),
                    password: user.password.clone(),
                    password_set,
                }
            });
        clients.chain(tokens).chain(users)
    }
}
