//! The payloads of the frame vectors decode to the values that the specification describes beside
//! them.

use super::*;
use crate::vectors::hex;

#[test]
fn the_lists_in_the_vectors_of_hints_say_what_is_written_beside_them() {
    let info = HintInfo {
        sequence: Sequence(12),
        count: 1,
        shard: ShardId(7),
        appended_at: 100,
        any: true,
        reason: 0x0003_0000 + 31,
        bytes: 7,
        batch: Some(HintBatch {
            database: DatabaseId(1),
            policy: PolicyId(2),
            version: Version(1000),
            rows: 2,
            from: -1,
            to: 1,
            measurements: 1,
            names: vec![Bytes::from_static(b"cpu")],
        }),
    };
    let head = postcard::to_vec(&info).unwrap();
    let length = (head.len() as u32).to_le_bytes();
    assert_eq!(hex(&[&length[..], &head, &[0; 4]].concat()), hex(HINT_ENTRY));

    let report = QueueVerified {
        target: NodeId(3),
        segments: 1,
        records: 5,
        pending: 2,
        aside: 1,
        damaged: 0,
        unknown: 1,
        torn: true,
        accepted: 6,
        balanced: true,
        found: 1,
        problems: vec!["bad".to_owned()],
    };
    let mark = MarkInfo { shard: ShardId(7), owner: NodeId(3), reason: 1, from: -5, to: 5 };

    let payload = |name: &str| {
        cases().into_iter().find(|case| case.name == name).unwrap().frame.payload.to_vec()
    };
    assert_eq!(postcard::to_vec(&[report].to_vec()).unwrap(), payload("hints-verified"));
    assert_eq!(postcard::to_vec(&[mark].to_vec()).unwrap(), payload("mark-list"));
}

#[test]
fn the_members_in_the_vector_say_what_is_written_beside_it() {
    let members: Vec<Member> = postcard::from_bytes(MEMBERS).unwrap();
    let [first, second] = &members[..] else { panic!("{members:?}") };
    let report = first.report().unwrap();
    assert_eq!((report.status.node, report.status.role), (NodeId(1), RaftRole::Leader));
    assert_eq!(report.shards.len(), 1);
    let lacks = |shard, hints, marks| Lacking { shard, owner: NodeId(2), hints, marks };
    assert_eq!(report.lacking, [lacks(ShardId(0), 5, 0), lacks(ShardId(7), 3, 1)]);
    assert_eq!((second.node, second.report()), (NodeId(2), Err("down".to_owned())));
}

#[test]
fn the_standings_in_the_vector_say_what_is_written_beside_them() {
    let case = cases().into_iter().find(|case| case.name == "recovery").unwrap();
    let standings: Vec<Standing> = postcard::from_bytes(&case.frame.payload).unwrap();
    let voters = vec![vec![NodeId(1), NodeId(2), NodeId(3)]];
    let first = Standing {
        node: NodeId(1),
        alive: true,
        term: 3,
        last: 9,
        applied: 8,
        voters,
        ..Standing::default()
    };
    let failure = Some("down".to_owned());
    assert_eq!(standings, [first, Standing { node: NodeId(2), failure, ..Standing::default() }]);
}

#[test]
fn the_grants_in_the_vector_say_what_is_written_beside_them() {
    let case = cases().into_iter().find(|case| case.name == "grant-list").unwrap();
    let mut app = ClientGrants::nothing("app");
    app.set(DatabaseId(3), Access::READ);
    assert_eq!(postcard::to_vec(&[app].to_vec()).unwrap(), case.frame.payload);
}

#[test]
fn the_tokens_in_the_vector_say_what_is_written_beside_them() {
    let mut token = Token {
        name: "tel".to_owned(),
        hash: std::array::from_fn(|at| at as u8),
        at_ns: 1000,
        admin: false,
        all: Access::NONE,
        databases: Vec::new(),
    };
    token.set(DatabaseId(3), Access::WRITE);
    assert_eq!(hex(&postcard::to_vec(&[token].to_vec()).unwrap()), hex(TOKENS));
}
