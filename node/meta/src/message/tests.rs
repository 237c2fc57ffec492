//! Checks Raft's records and messages against the vectors of the specification.
//!
//! Invariant: a vector never changes. They are the bytes of release 0.1.11.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use openraft::{
    BasicNode, EntryPayload, Membership, StorageError,
    raft::{SnapshotResponse, VoteResponse},
    type_config::TypeConfigExt,
};
use quorate_protocol::{change::Change, encoding, id::NodeId};
use quorate_test_support::spec::vector;
use serde::de::DeserializeOwned;

use super::*;
use crate::command::{LeaderId, LogCommand, MetaLogEntry, RaftMembership};

const LEADER: LeaderId = LeaderId { term: 7, node_id: 2 };
const WON: TermVote = TermVote { leader_id: LEADER, committed: true };
const ASKED: TermVote = TermVote { leader_id: LeaderId { term: 8, node_id: 3 }, committed: false };

fn id(index: u64) -> LogId {
    LogId::new(LEADER, index)
}

fn members() -> Membership<u64, BasicNode> {
    let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, BasicNode::new(format!("h:{id}")))).collect();
    Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])], nodes).unwrap()
}

fn entries() -> [MetaLogEntry; 3] {
    let command = LogCommand { at_ns: 5, change: Change::RemoveNode { node: NodeId(300) } };
    [
        MetaLogEntry { log_id: id(300), payload: EntryPayload::Blank },
        MetaLogEntry { log_id: id(301), payload: EntryPayload::Normal(command) },
        MetaLogEntry { log_id: id(302), payload: EntryPayload::Membership(members()) },
    ]
}

fn read<T: DeserializeOwned>(name: &str) -> T {
    encoding::from_bytes(&vector("raft", &format!("raft-{name}")).bytes).unwrap()
}

/// Checks both directions. Some of openraft's types can be compared only by their debug text.
fn check<T: Serialize + DeserializeOwned + Debug>(name: &str, value: T) {
    let bytes = vector("raft", &format!("raft-{name}")).bytes;
    assert_eq!(encoding::to_vec(&value).unwrap(), bytes, "{name}");
    assert_eq!(format!("{:?}", read::<T>(name)), format!("{value:?}"), "{name}");
}

#[test]
fn records_are_stored_as_specified() {
    check("stored-vote", WON);
    check("log-id", id(300));
    check("membership", RaftMembership::new(Some(id(302)), members()));
    check("no-membership", RaftMembership::default());

    let [blank, command, membership] = entries();
    check("entry-blank", blank);
    check("entry-command", command);
    check("entry-membership", membership);
}

#[test]
fn requests_are_encoded_as_specified() {
    let append = AppendRequest {
        vote: WON,
        prev_log_id: Some(id(299)),
        entries: entries()[..2].to_vec(),
        leader_commit: Some(id(298)),
    };
    check("entries", append);
    check("announcement", announcement(ASKED));
    check("vote-request", VoteMessage { vote: ASKED, last_log_id: Some(id(302)) });

    let last_membership = RaftMembership::new(Some(id(302)), members());
    let meta = SnapshotMeta { last_log_id: Some(id(302)), last_membership };
    let snapshot = SnapshotMessage { vote: WON, meta, data: Bytes::from_static(b"map") };
    assert_eq!(read::<SnapshotMessage>("install-named"), snapshot);
    check("install", snapshot);
}

#[test]
fn answers_are_encoded_as_specified() {
    let answer = |result: AppendResult<Types>| Ok::<_, PeerError>(AppendAnswer::from(result));
    check("append-success", answer(Ok(Some(id(301)))));
    check("append-conflict", answer(Err(AppendError::Conflict { log_id: id(299), hint: None })));
    check("append-higher-vote", answer(Err(AppendError::HigherVote(ASKED))));

    let granted = VoteResponse::<Types>::new(ASKED, Some(id(300)), true);
    check("vote-granted", Ok::<_, PeerError>(granted));
    check("install-done", Ok::<_, StopCause>(SnapshotResponse::<Types> { vote: WON }));
}

#[test]
fn errors_are_encoded_as_specified() {
    let error = |fatal| Err::<AppendAnswer, _>(PeerError::from(RaftError::Fatal(fatal)));
    let storage = StorageError::write_logs(Types::err_from_string("io"));
    check("error-panicked", error(Fatal::Panicked));
    check("error-stopped", error(Fatal::Stopped));
    check("error-stopped", error(Fatal::StorageError(storage)));
    let described: Result<AppendAnswer, PeerError> = read("error-storage");
    assert_eq!(described, Err(PeerError::Stopped(StopCause::Storage)));

    type Installed = Result<SnapshotResponse<Types>, StopCause>;
    check::<Installed>("install-stopped", Err(Fatal::Stopped.into()));
    assert_eq!(read::<Installed>("install-storage").err(), Some(StopCause::Storage));
}

#[test]
fn an_answer_counts_for_exactly_what_was_sent() {
    let mut request: AppendRequest = read("entries");
    assert_eq!(AppendAnswer::Success.result_of(&request), Some(Ok(Some(id(301)))));
    let conflict = AppendError::Conflict { log_id: id(299), hint: None };
    assert_eq!(AppendAnswer::Conflict.result_of(&request), Some(Err(conflict)));
    assert_eq!(AppendAnswer::Reserved.result_of(&request), None);

    request.entries.clear();
    assert_eq!(AppendAnswer::Success.result_of(&request), Some(Ok(Some(id(299)))));

    // Every log continues from its start.
    request.prev_log_id = None;
    assert_eq!(AppendAnswer::Conflict.result_of(&request), None);
}
