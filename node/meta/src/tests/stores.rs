//! The log and the state machine, under openraft's own suite.

use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};

use super::*;

struct Stores(Executor);

impl StoreBuilder<Types, log::RaftLogStore, machine::MapStateMachine, TempDir> for Stores {
    async fn build(
        &self,
    ) -> Result<(TempDir, log::RaftLogStore, machine::MapStateMachine), StorageError<Types>> {
        let dir = TempDir::new().unwrap();
        let store = MetaStore::open(dir.path(), &MetaConfig::default(), self.0).unwrap();
        let log = log::RaftLogStore::new(store.clone(), 1 << 20);
        let map_history = Arc::new(map_history::MapHistory::new(1 << 20));
        Ok((dir, log, machine::MapStateMachine::open(store, map_history, Arc::default()).unwrap()))
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_stores_pass_the_librarys_suite_inline() {
    Suite::test_all(Stores(Executor::Inline)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn the_stores_pass_the_librarys_suite_on_blocking_threads() {
    Suite::test_all(Stores(Executor::Thread)).await.unwrap();
}

/// What comes together on one node comes apart on another, and a watcher may change between them.
#[test]
fn every_command_is_a_step_of_its_own_whatever_is_applied_together() {
    use openraft::{EntryPayload, storage::RaftStateMachine};
    let dir = TempDir::new().unwrap();
    let store = MetaStore::open(dir.path(), &MetaConfig::default(), Executor::Inline).unwrap();
    let map_history = Arc::new(map_history::MapHistory::new(1 << 20));
    let mut machine =
        machine::MapStateMachine::open(store, Arc::clone(&map_history), Arc::default()).unwrap();
    let entry = |index, payload| command::MetaLogEntry {
        log_id: command::LogId::new(command::LeaderId { term: 1, node_id: 1 }, index),
        payload,
    };
    let bootstrap = Change::Bootstrap { cluster: ClusterId(1), name: "c".to_owned() };
    let changes = [bootstrap, add_node(1), add_node(1), database("db")];
    let commands = changes.map(|change| EntryPayload::Normal(LogCommand { at_ns: 1, change }));
    let mut entries: Vec<_> = (2..).zip(commands).map(|(n, payload)| entry(n, payload)).collect();
    entries.insert(2, entry(9, EntryPayload::Blank));
    let entries = futures_util::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(machine.apply(entries)).unwrap();
    let indexes = |after| -> Vec<u64> {
        let news = map_history.since(MetaIndex(after));
        news.updates.iter().map(|(index, _)| index.0).collect()
    };
    assert_eq!(indexes(0), [5], "the whole map");
    assert_eq!(indexes(2), [3, 4, 5]);
    assert_eq!(indexes(4), [5]);
}
