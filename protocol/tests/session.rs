//! Checks the example session of the tutorial against this library, from the points to the frame
//! and back.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use quorate_protocol::{
    batch::EncodedBatch,
    change::{Change, Outcome},
    consistency::Level,
    frame::{Frame, FrameCodec, Message},
    hash::{Slice, series_hash},
    hello::{Hello, Introduction, MINOR, Welcome},
    id::{Epoch, GroupId, NodeId, ShardId},
    map::{ClusterMap, Group, Shard, apply_updates},
    message::{MetaGet, MetaState, Propose, Proposed, Rows as RowsReply, Scan, Write, Written},
    placement::group_bounds,
    point::text,
    rows::Rows,
};
use quorate_test_support::spec::{document, vector, vectors};
use tokio_util::codec::Decoder;

use crate::parts::{Fields, Part, seal};

/// A frame of the example session, which the side `from` must have sent.
fn frame(name: &str, from: &str) -> Frame {
    let vector = vector("session", &format!("session-{name}"));
    assert_eq!(vector.one("from"), from, "{name}");
    let mut bytes = BytesMut::from(&vector.bytes[..]);
    let frame = FrameCodec::default().decode(&mut bytes).unwrap().unwrap();
    assert!(bytes.is_empty(), "{name}");
    frame
}

/// A request and its answer.
fn exchange<Q: Message, A: Message>(asked: &str, answered: &str) -> ((Q, Bytes), (A, Bytes)) {
    let request = frame(asked, "client");
    let answer = frame(answered, "node");
    assert_eq!(request.id, answer.id, "{asked}");
    assert!(!answer.more(), "{answered}");
    let bodies = (request.message().unwrap(), answer.message().unwrap());
    ((bodies.0, request.payload), (bodies.1, answer.payload))
}

/// The points in the tutorial.
fn points() -> Vec<String> {
    let document = document();
    let (_, session) = document.split_once("\n## The session\n").unwrap();
    session.split("```").nth(1).unwrap().trim().lines().map(str::to_owned).collect()
}

fn lines(key: &[u8], rows: &Rows) -> Vec<String> {
    let line = |row: usize| {
        let mut fields: Vec<_> =
            rows.columns.iter().filter_map(|c| Some((&c.name[..], c.get(row)?))).collect();
        // Order the fields as the tutorial does.
        fields.sort_by_key(|(name, _)| std::cmp::Reverse(*name));
        let mut line = Vec::new();
        text::write_line(&mut line, key, fields, rows.times[row]);
        String::from_utf8(line).unwrap()
    };
    (0..rows.len()).map(line).collect()
}

fn map(updates: &[u8]) -> Arc<ClusterMap> {
    apply_updates(&Arc::default(), updates).unwrap().unwrap()
}

#[test]
fn the_session_of_the_tutorial_is_what_it_says() {
    assert_eq!(vectors("session").len(), 12);
    let ((hello, _), (welcome, _)) = exchange::<Hello, Welcome>("hello", "welcome");
    assert_eq!((hello.minor, welcome.minor, welcome.node), (MINOR, MINOR, NodeId(1)));
    let (_, client) = frame("hello", "client").message_with_more::<Hello, Introduction>().unwrap();
    let (_, node) = frame("welcome", "node").message_with_more::<Welcome, Introduction>().unwrap();
    assert_eq!(client.unwrap().addr, "");
    assert_eq!(node.unwrap().addr, "127.0.0.1:7306");

    let ((asked, _), (_, updates)) = exchange::<MetaGet, MetaState>("map-asked", "map");
    assert_eq!(asked.after.0, 0);
    let before = map(&updates);
    assert_eq!((before.cluster, before.active_nodes().count()), (welcome.cluster, 3));
    let database = before.database_named("demo").unwrap();

    let ((_, change), (proposed, updates)) =
        exchange::<Propose, Proposed>("fields-asked", "fields");
    let change = Change::decode(&change).unwrap();
    let Change::RegisterPolicyFields { database: of, policy, fields } = change else {
        panic!("another change");
    };
    assert_eq!((of, policy), (database.id, database.default_policy));
    assert_eq!(proposed.outcome, Outcome::Done);
    let after = map(&updates);
    for field in &fields {
        let known = after.database_named("demo").unwrap().field(&field.measurement, &field.field);
        assert_eq!(known.unwrap().kind, field.kind);
    }

    let ((_, change), (_, updates)) = exchange::<Propose, Proposed>("group-asked", "group");
    let Change::CreateGroups { policy, times } = Change::decode(&change).unwrap() else {
        panic!("another change");
    };
    let newest = map(&updates);
    let policy = newest.policies().find(|known| known.id == policy).unwrap();
    let group = policy.group_at(times[0]).unwrap();
    assert_eq!((group.start, group.end), group_bounds(times[0], policy.group_duration));

    let ((write, payload), (written, _)) = exchange::<Write, Written>("write", "written");
    let part = EncodedBatch::parse(payload).unwrap();
    let header = part.header().part;
    assert_eq!((write.shard, write.epoch), (header.shard, header.epoch));
    assert_eq!((write.meta_index, header.meta_index), (newest.index, newest.index));
    assert_eq!(written.copy.unwrap().error, None);
    assert_eq!(written.highest_version, header.version);
    let mut sent = Vec::new();
    for (key, hash, rows) in part.decode().unwrap().into_rows() {
        assert_eq!(hash, series_hash(&key));
        let shard = group.shard_for(hash).unwrap();
        assert_eq!((shard.id, Level::Quorum.required(shard.owners.len())), (write.shard, 2));
        sent.extend(lines(&key, &rows));
    }
    assert_eq!(sent, points());

    let ((scan, _), (answer, mut entries)) = exchange::<Scan, RowsReply>("scan", "rows");
    assert_eq!((scan.shard, answer.complete), (write.shard, true));
    let (_, epoch) = frame("scan", "client").message_with_more::<Scan, Epoch>().unwrap();
    assert_eq!(epoch, Some(write.epoch));
    let mut read = Vec::new();
    for _ in 0..answer.entries {
        let length = entries.get_u32_le() as usize;
        let key = entries.split_to(length);
        let length = entries.get_u32_le() as usize;
        let rows = Rows::decode(&entries.split_to(length)).unwrap();
        assert!(rows.versions.iter().all(|version| *version == header.version));
        read.extend(lines(&key, &rows));
    }
    assert!(entries.is_empty());
    assert_eq!(read, points());
}

/// A client that follows the tutorial to the letter makes these very bytes.
#[test]
fn the_part_of_the_session_has_the_simplest_encoding() {
    let sent = frame("write", "client").payload;
    let first = 1_700_000_000_000_000_000;
    let last = 1_700_000_010_000_000_000;
    let usage = Fields::floats(&[1.5, 1.25, 2.0]);
    let part = Part {
        min_time: first,
        max_time: last,
        name: b"cpu",
        tag: b"host",
        times: vec![first, last - first, 0],
        fields: vec![
            Fields { id: 1, name: b"usage", kind: 0, present: vec![0], values: usage },
            Fields { id: 2, name: b"up", kind: 3, present: vec![1, 0b100], values: vec![0, 1] },
        ],
        ..Part::valid()
    };
    let mut bytes = part.bytes();
    // Copy the fields that the client chooses or takes from the map: batch, version, meta index and
    // ids.
    bytes[12..64].copy_from_slice(&sent[12..64]);
    seal(&mut bytes);
    assert_eq!(bytes, sent);
}

#[test]
fn an_answer_of_several_frames_has_a_body_for_each() {
    for vector in vectors("answer") {
        let mut bytes = BytesMut::from(&vector.bytes[..]);
        let mut entries = Vec::new();
        let mut last = None;
        while let Some(frame) = FrameCodec::default().decode(&mut bytes).unwrap() {
            let body: RowsReply = frame.message().unwrap();
            assert_eq!(body.complete, !frame.more(), "{}", vector.name);
            entries.push(body.entries.to_string());
            last = Some(frame.more());
        }
        assert!(bytes.is_empty(), "{}", vector.name);
        assert_eq!((entries.join(" ").as_str(), last), (vector.one("entries"), Some(false)));
    }
}

#[test]
fn series_and_times_are_placed_as_the_vectors_say() {
    for vector in vectors("series-shard") {
        let hash = series_hash(vector.one("key").as_bytes());
        assert_eq!(hash, vector.number::<u64>("hash"), "{}", vector.name);
        let shard = |id| Shard { id: ShardId(id), epoch: Epoch(1), owners: Vec::new() };
        let shards = (0..vector.number("shards")).map(shard).collect();
        let group = Group { id: GroupId(1), start: 0, end: 1, shards, truncation: None };
        assert_eq!(group.shard_for(hash).unwrap().id.0, vector.number::<u64>("place"));
    }
    for vector in vectors("slice-part") {
        let slice = Slice { first: vector.number("first"), last: vector.number("last") };
        let parts = vector.number("parts");
        let part = vector.number("part");
        assert_eq!(slice.part_of(vector.number("hash"), parts), Some(part), "{}", vector.name);
        let bounds = Slice { first: vector.number("from"), last: vector.number("to") };
        assert_eq!(slice.part(part, parts), Some(bounds), "{}", vector.name);
    }
    for vector in vectors("time-group") {
        let bounds = group_bounds(vector.number("time"), vector.number("duration"));
        assert_eq!(bounds, (vector.number("start"), vector.number("end")), "{}", vector.name);
    }
}
