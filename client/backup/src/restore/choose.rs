//! Chooses the snapshot of a restore, and reads its indexes.
//!
//! Invariant: an older snapshot never silently takes the place of a damaged one.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use quorate_protocol::{
    definition::Definition, id::ShardId, map::Database, restore::Metadata, token::Token,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    directory::Directory,
    error::{Error, or_damage},
    format::{Index, Manifest, shards},
    snapshot::Snapshot,
};

/// The part of a snapshot that is restored.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) directory: Arc<Directory>,
    pub(super) snapshot: Snapshot,
    /// The metadata, without the databases that are not wanted, and with the tokens of the newest snapshot.
    pub(super) metadata: Metadata,
    /// Each shard of that metadata.
    pub(super) shards: BTreeMap<ShardId, Stored>,
}

/// What a snapshot has of a shard.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) index: Index,
    /// See [`ShardEntry::is_exact`](crate::format::ShardEntry::is_exact).
    pub(super) is_exact: bool,
}

impl Chosen {
    /// Identifies a database of this snapshot, also in a copy of the directory.
    pub(super) fn origin(&self, database: &Database) -> u64 {
        let (began, id) = (self.snapshot.began_ns.to_le_bytes(), database.id.0.to_le_bytes());
        xxh3_64(&[&self.metadata.cluster.0.to_le_bytes()[..], &began, &id].concat())
    }
}

/// Reads the snapshot with this number, or the default one, for one database or all. This call blocks.
pub(super) fn choose(
    root: &Path,
    number: Option<u64>,
    database: Option<&str>,
) -> Result<Chosen, Error> {
    let directory = Directory::for_reading(root)?;
    let numbers = directory.snapshots()?;
    let Some((found, manifest)) = find(&directory, &numbers, number, database)? else {
        let number = number.map(|number| format!(" {number}")).unwrap_or_default();
        let with = database.map(|name| format!(" with database {name:?}")).unwrap_or_default();
        return Err(Error::NoSnapshot {
            path: root.to_owned(),
            wanted: format!("snapshot{number}{with}"),
        });
    };
    let snapshot = Snapshot::of(found, &manifest);
    let Manifest { mut metadata, shards: entries, .. } = manifest;
    metadata.databases.retain(|it| database.is_none_or(|name| it.name == name));
    for newer in numbers.iter().rev().take_while(|newer| **newer > found) {
        if let Ok(newest) = or_damage(directory.manifest(*newer))? {
            metadata.tokens = current_tokens(&metadata.tokens, newest.metadata.tokens);
            keep_current_users(&mut metadata.definitions, &newest.metadata.definitions);
            break;
        }
    }
    let read = |shard: ShardId| {
        let entry = entries
            .binary_search_by_key(&shard, |entry| entry.shard)
            .ok()
            .and_then(|at| entries.get(at));
        let entry =
            entry.ok_or_else(|| Error::damaged(root, format!("has no index of shard {shard}")))?;
        let index = directory.index(entry.index())?;
        directory.check_lengths(shard, &index)?;
        Ok((shard, Stored { index, is_exact: entry.is_exact }))
    };
    let shards =
        shards(&metadata, |_, _, _| true).into_iter().map(read).collect::<Result<_, Error>>()?;
    Ok(Chosen { directory, snapshot, metadata, shards })
}

/// The tokens of the newest snapshot, so that none returns which was revoked since. Those that the restored snapshot has too
/// keep the rights that they had in it, because their databases may have been dropped since. If none is left of them,
/// the lock keeps the gateways closed, because earlier releases revoked the last token without leaving one.
fn current_tokens(restored: &[Arc<Token>], newest: Vec<Arc<Token>>) -> Vec<Arc<Token>> {
    if newest.is_empty() && !restored.is_empty() {
        return vec![Arc::new(Token::lock())];
    }
    let earlier = BTreeMap::from_iter(restored.iter().map(|token| (token.hash, token)));
    newest
        .into_iter()
        .map(|token| earlier.get(&token.hash).map_or(token, |it| Arc::clone(it)))
        .collect()
}

/// Takes the users of the newest snapshot, with their passwords, as [`current_tokens`] does for tokens.
fn keep_current_users(restored: &mut Vec<Arc<Definition>>, newest: &[Arc<Definition>]) {
    let earlier = restored.iter().filter_map(|it| it.as_user());
    let earlier = BTreeMap::from_iter(
        earlier.map(|it| (it.rights.name.clone(), it.rights.databases.clone())),
    );
    restored.retain(|it| it.as_user().is_none());
    for mut user in newest.iter().filter_map(|it| it.as_user().cloned()) {
        if let Some(databases) = earlier.get(&user.rights.name) {
            user.rights.databases.clone_from(databases);
        }
        restored.push(Arc::new(Definition::User(user)));
    }
}

/// See [`RestoreOptions::snapshot`](super::RestoreOptions::snapshot).
fn find(
    directory: &Directory,
    numbers: &[u64],
    wanted: Option<u64>,
    database: Option<&str>,
) -> Result<Option<(u64, Manifest)>, Error> {
    let mut newest = None;
    for number in
        numbers.iter().rev().filter(|number| wanted.is_none_or(|wanted| wanted == **number))
    {
        let manifest = directory.manifest(*number)?;
        let has = |name: &str| manifest.metadata.databases.iter().any(|it| it.name == name);
        if database.map_or(manifest.only.is_none(), has) {
            return Ok(Some((*number, manifest)));
        }
        newest = newest.or(Some((*number, manifest)));
    }
    Ok(newest.filter(|_| database.is_none()))
}
