//! No cut and no flipped bit changes what LMDB finds in a file that passes for intact.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
};

use openraft::EntryPayload;
use quorate_protocol::{
    change::Change,
    id::{ClusterId, MetaIndex},
    map::{Node, NodeState},
};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::{
    MetaConfig,
    command::{LeaderId, LogCommand, MetaLogEntry, TermVote},
    executor::Executor,
    store::{MetaStore, seal},
};

const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

fn open(dir: &Path) -> MetaStore {
    let config = MetaConfig { reserve_bytes: 0, ..MetaConfig::default() };
    MetaStore::open(dir, &config, Executor::Inline).unwrap()
}

/// A directory in memory where the system has one, because the tests commit often.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Commits ten log entries, of which some need pages of their own, a vote and a map, and purges old
/// entries.
fn commit(store: &MetaStore, round: u64) {
    let node = |id| Node {
        id: NodeId(id),
        name: format!("n{id}"),
        addr: "host:1".to_owned(),
        zone: None,
        state: NodeState::Active,
        instance: id.into(),
    };
    let nodes = (1..=round % 7 + 1).map(node).collect();
    let map = ClusterMap { index: MetaIndex(round + 1), nodes, ..ClusterMap::default() };
    let written = store.write(|store, txn| {
        for index in round * 10..round * 10 + 10 {
            let name = "x".repeat(if index % 23 == 0 { 5_000 } else { 150 });
            let change = Change::Bootstrap { cluster: ClusterId(1), name };
            let payload = EntryPayload::Normal(LogCommand { at_ns: index, change });
            let entry = MetaLogEntry { log_id: LogId::new(LEADER, index), payload };
            store.log.0.put(txn, &index.to_be_bytes(), &seal("log entry", &entry)?)?;
        }
        store.log.delete_range(txn, &(..round / 50 * 450))?;
        store.put(txn, IDENTITY_KEY, &MetaIdentity { node: NodeId(1), complete: true })?;
        store.put(txn, VOTE_KEY, &TermVote::new(round, 1))?;
        rows::replace(store, txn, &map)
    });
    written.unwrap();
}

/// All records, as the searches find them.
fn content(store: &MetaStore) -> Vec<(usize, Vec<u8>, Vec<u8>)> {
    let read = store.read(|store, txn| {
        let tables = [&store.log.0, &store.state, &store.map];
        let mut all = Vec::new();
        for (number, table) in tables.iter().enumerate() {
            for record in table.iter(txn)? {
                let (key, value) = record?;
                all.push((number, key.to_vec(), value.to_vec()));
            }
        }
        Ok(all)
    });
    read.unwrap()
}

#[test]
fn every_commit_leaves_a_file_that_passes() {
    let dir = directory();
    assert!(matches!(inspect(dir.path()), Ok(Stored::Nothing)));
    let store = open(dir.path());
    assert!(matches!(inspect(dir.path()), Ok(Stored::Nothing)));
    for round in 0..160 {
        commit(&store, round);
        let Stored::Intact(found) = inspect(dir.path()).unwrap() else { panic!("round {round}") };
        assert_eq!(found.map, store.read(rows::load).unwrap());
    }
}

#[test]
#[ignore = "slow"]
fn a_cut_or_a_flipped_bit_is_found_or_changes_nothing() {
    let dir = directory();
    let copy = directory();
    let store = open(dir.path());
    for round in 0..5 {
        commit(&store, round);
    }
    let before = content(&store);
    let bytes = fs::read(dir.path().join("data.mdb")).unwrap();
    for round in 5..8 {
        commit(&store, round);
    }
    let after = content(&store);

    let path = copy.path().join("data.mdb");
    let mut found = 0;
    let mut harmless = 0;
    let mut check = |what: String| match inspect(copy.path()).unwrap() {
        Stored::Intact(_) => {
            let store = open(copy.path());
            assert!(content(&store) == before, "{what}");
            for round in 5..8 {
                commit(&store, round);
            }
            assert!(content(&store) == after, "{what}, after more commits");
            harmless += 1;
        }
        Stored::Damaged(_) | Stored::Nothing => found += 1,
    };

    for length in (0..bytes.len()).step_by(2_048) {
        fs::write(&path, &bytes[..length]).unwrap();
        check(format!("cut to {length}"));
    }

    // Headers and keys lie at both ends of a page. The two commits differ in the lowest bits of
    // their ids.
    let page = rustix::param::page_size();
    let is_dense = |at: &usize| at % page < if *at < 2 * page { 152 } else { 24 };
    let drawn = |at: usize| xxh3_64(&(at as u64).to_le_bytes());
    let is_drawn = |at: &usize| drawn(*at) % if at % page > page - 200 { 8 } else { 400 } == 0;
    let places = (0..bytes.len()).filter(|at| is_dense(at) || is_drawn(at));
    let flips = places.map(|at| (at, drawn(at) >> 61)).chain([(144, 1), (page + 144, 1)]);
    for (at, bit) in flips {
        fs::write(&path, &bytes).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[bytes[at] ^ 1 << bit], at as u64).unwrap();
        check(format!("bit {bit} of byte {at}"));
    }

    assert!(found > 200 && harmless > 200, "{found} found, {harmless} harmless");
}

#[test]
fn a_log_that_is_purged_beyond_the_map_is_damaged() {
    let dir = directory();
    let store = open(dir.path());
    commit(&store, 0);
    let with_applied = |applied: u64| {
        let written = store.write(|store, txn| {
            store.put(txn, PURGED_KEY, &LogId::new(LEADER, 5))?;
            store.put(txn, APPLIED_KEY, &Some(LogId::new(LEADER, applied)))
        });
        written.unwrap();
        inspect(dir.path()).unwrap()
    };
    assert!(matches!(with_applied(5), Stored::Intact(_)));
    assert!(matches!(with_applied(4), Stored::Damaged("start of the log")));
}

#[test]
fn a_record_of_a_later_version_is_no_damage_and_a_misspelt_one_is() {
    assert!(is_misspelt(b"votd") && is_misspelt(b"Gaps"));
    assert!(!is_misspelt(b"vote") && !is_misspelt(b"leases"));
}
