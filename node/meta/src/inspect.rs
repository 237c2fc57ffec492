//! Checks the state of a metadata directory before LMDB opens it.
//!
//! Invariant: a directory is [`Stored::Intact`] only if the structure of its file is valid
//! ([`Audit`]), every value matches its checksum, and every key belongs to its value. The check
//! changes nothing, and runs at every start of a node.

use std::{collections::BTreeMap, path::Path};

use quorate_protocol::{id::NodeId, map::ClusterMap};
use serde::de::DeserializeOwned;

use super::{
    command::{LogId, RaftMembership},
    error::StoreError,
    forced_recovery::GAPS_KEY,
    inherited_drains::INHERITED_DRAINS_KEY,
    log::{PURGED_KEY, VOTE_KEY},
    machine::{APPLIED_KEY, MEMBERSHIP_KEY},
    rows,
    start::{FORGOT_KEY, IDENTITY_KEY, MetaIdentity},
    store::{FORMAT_KEY, LEVEL_KEY, TABLES, check_readable, unseal},
    version_gate::NODE_VERSIONS_KEY,
};
use crate::lmdb::{Audit, EnvError, is_uninitialized};

/// The keys of the table `state`.
const STATE_KEYS: [&str; 11] = [
    FORMAT_KEY,
    IDENTITY_KEY,
    VOTE_KEY,
    PURGED_KEY,
    APPLIED_KEY,
    MEMBERSHIP_KEY,
    LEVEL_KEY,
    GAPS_KEY,
    NODE_VERSIONS_KEY,
    FORGOT_KEY,
    INHERITED_DRAINS_KEY,
];

/// What a metadata directory holds.
#[derive(Debug)]
pub enum Stored {
    /// It is missing or empty, or no node has taken part in a cluster with it.
    Nothing,
    /// The file is damaged. The text names the damaged record or structure.
    Damaged(&'static str),
    /// The metadata of a node.
    Intact(Box<Intact>),
}

/// The parts of a node's metadata that are needed to start it.
#[derive(Debug, PartialEq)]
pub struct Intact {
    /// The id that the directory belongs to.
    pub node: NodeId,
    /// The map as far as the node has applied the log.
    pub map: ClusterMap,
    /// Whether the node needs no other vote to lead.
    pub votes_alone: bool,
}

/// Reads the whole directory.
///
/// # Errors
/// The file cannot be read, or a later version wrote it.
pub fn inspect(dir: &Path) -> Result<Stored, StoreError> {
    let file = dir.join("data.mdb");
    if !file.try_exists()? || is_uninitialized(&file) {
        return Ok(Stored::Nothing);
    }
    match read(dir) {
        Err(StoreError::Corrupt { what }) => Ok(Stored::Damaged(what)),
        Err(StoreError::Env(EnvError::Damaged { .. })) => Ok(Stored::Damaged("page layout")),
        other => other,
    }
}

fn read(dir: &Path) -> Result<Stored, StoreError> {
    let mut records = InspectedRecords::default();
    for (table, entries) in Audit::begin(dir)?.read_all()? {
        entries.iter().try_for_each(|(key, value)| records.take(&table, key, value))?;
    }
    let stored = records.judge()?;

    // The table names are checked after the format, because a later format may have other tables.
    Audit::begin(dir)?.run(&TABLES)?.check_large(|_| true)?;
    Ok(stored)
}

/// Whether a node is the only voter.
pub(super) fn votes_alone(members: &RaftMembership, node: NodeId) -> bool {
    members.voter_ids().eq([node.0])
}

/// The records of a file.
#[derive(Default)]
struct InspectedRecords {
    state: BTreeMap<Vec<u8>, Vec<u8>>,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
    has_log: bool,
    /// Damage that counts only if the file has this version's format.
    suspected_damage: Option<&'static str>,
}

impl InspectedRecords {
    /// Verifies the checksum of one record, and collects it by its table: the log, the state or the
    /// map.
    fn take(&mut self, table: &[u8], key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        unseal::<()>("checksum of a record", value)?;
        match TABLES.iter().position(|name| name.as_bytes() == table) {
            Some(0) => {
                self.has_log = true;
                // An entry begins with its id.
                let id = unseal::<LogId>("log entry", value);
                if !id.is_ok_and(|id| id.index.to_be_bytes() == key) {
                    self.suspected_damage = Some("key of a log entry");
                }
            }
            Some(1) => drop(self.state.insert(key.to_vec(), value.to_vec())),
            Some(_) => self.rows.push((key.to_vec(), value.to_vec())),
            None => self.suspected_damage = Some("name of a table"),
        }
        Ok(())
    }

    fn get<T: DeserializeOwned>(&self, key: &'static str) -> Result<Option<T>, StoreError> {
        self.state.get(key.as_bytes()).map(|value| unseal(key, value)).transpose()
    }

    /// Decides from the collected records what the directory holds.
    fn judge(self) -> Result<Stored, StoreError> {
        self.get(FORMAT_KEY)?.map_or(Ok(()), check_readable)?;
        let misspelt = self.state.keys().any(|key| is_misspelt(key)).then_some("name of a record");
        if let Some(what) = self.suspected_damage.or(misspelt) {
            return Err(StoreError::Corrupt { what });
        }
        let Some(MetaIdentity { node, .. }) = self.get(IDENTITY_KEY)? else {
            let is_used = self.has_log || !self.rows.is_empty();
            return Ok(if is_used { Stored::Damaged(IDENTITY_KEY) } else { Stored::Nothing });
        };

        // Releases up to 0.1.11 purge the log while they install a snapshot, so a crash can leave
        // entries in neither. Raft cannot start from that.
        let applied = self.get::<Option<LogId>>(APPLIED_KEY)?.flatten();
        if applied < self.get::<LogId>(PURGED_KEY)? {
            return Err(StoreError::Corrupt { what: "start of the log" });
        }

        let map = rows::assemble(self.rows.iter().map(|(key, row)| Ok((&key[..], &row[..]))))?;
        let votes_alone = votes_alone(&self.get(MEMBERSHIP_KEY)?.unwrap_or_default(), node);
        Ok(Stored::Intact(Box::new(Intact { node, map, votes_alone })))
    }
}

/// Whether a key is a known one with one damaged byte. Other unknown keys may be those of a later
/// version.
fn is_misspelt(key: &[u8]) -> bool {
    let differences = |known: &str| known.bytes().zip(key).filter(|(a, b)| a != *b).count();
    STATE_KEYS.iter().any(|known| known.len() == key.len() && differences(known) == 1)
}

#[cfg(test)]
mod tests;
