//! Parts that no fold can take, or that contradict the cluster map, under a right checksum: nobody
//! keeps them, as a copy, as a hint for somebody else, or as a hint that is delivered, and the
//! answer names the rule.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::UnixTime;
use quorate_client::{WriteOptions, transport::connection::RequestError};
use quorate_protocol::{
    code::Code,
    id::{FieldId, MetaIndex, NodeId, Version},
    map::ClusterMap,
    message::{Deliver, HintItem, Write},
    point::Point,
    schema::FieldType,
};
use quorate_tests::harness::{
    cluster::Cluster,
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    observe::{create_database, exports, queues, total},
    raw::{Raw, deliver, encode, encode_as, send},
};
use tokio::time::Instant;

const VERSION: Version = Version(1_700_000_000_000_000_001);
/// Takes eight bytes in a part: it is no decimal.
const NOT_ROUND: f64 = std::f64::consts::PI;

fn point(field: &str, value: f64) -> Point {
    Point::builder("cpu").tag("host", "w0-0").field(field, value).at(EPOCH).unwrap()
}

/// The part with other bytes, and the checksum of those.
fn changed(part: &Bytes, change: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = part.to_vec();
    change(&mut bytes);
    let checksum = crc32fast::hash(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes.into()
}

/// A map in which the field `usage` is another one.
fn with_field(map: &ClusterMap, id: u32, kind: Option<FieldType>) -> ClusterMap {
    let mut map = map.clone();
    let database = Arc::make_mut(&mut map.databases[0]);
    let fields = &mut Arc::make_mut(&mut database.measurements[0]).fields;
    let usage = fields.iter_mut().find(|field| *field.name == *b"usage").unwrap();
    usage.id = FieldId(usage.id.0 + id);
    usage.kind = kind.unwrap_or(usage.kind);
    map
}

struct Bad {
    code: Code,
    /// A part of the rule in the answer.
    rule: &'static str,
    request: Write,
    part: Bytes,
}

fn bad_parts(map: &ClusterMap) -> Vec<Bad> {
    let usage = point("usage", NOT_ROUND);
    let (request, part) = encode(map, "db", std::slice::from_ref(&usage), VERSION);
    let bad = |rule, part| Bad { code: Code::Corrupt, rule, request: request.clone(), part };
    let at = part.windows(8).position(|bytes| bytes == NOT_ROUND.to_le_bytes()).unwrap();
    let infinite = changed(&part, |bytes| {
        bytes[at..at + 8].copy_from_slice(&f64::INFINITY.to_le_bytes());
    });
    let mut all = vec![
        bad("bytes are left over", changed(&part, |bytes| bytes.push(0))),
        bad("the header has another row count", changed(&part, |bytes| bytes[80] += 1)),
        bad("the header has another time range", changed(&part, |bytes| bytes[72] += 1)),
        bad("a float is not finite", infinite),
    ];
    let points = std::slice::from_ref(&usage);
    let (_, unregistered) = encode(&with_field(map, 100, None), "db", points, VERSION);
    all.push(bad("is not registered under id", unregistered));
    let integer =
        Point::builder("cpu").tag("host", "w0-0").field("usage", 1_i64).at(EPOCH).unwrap();
    let other_type = with_field(map, 0, Some(FieldType::Integer));
    let (_, part) = encode(&other_type, "db", &[integer], VERSION);
    all.push(Bad { code: Code::TypeConflict, ..bad("registered with another type", part) });

    let group = map.shard(request.shard).unwrap().group;
    let other = group.shards.iter().find(|shard| shard.id != request.shard).unwrap();
    let (request, part) = encode_as(map, "db", points, VERSION, |head| head.shard = other.id);
    let request = Write { shard: other.id, ..request };
    let rule = "series cpu,host=w0-0 belongs to another shard";
    all.push(Bad { code: Code::Corrupt, rule, request, part });
    all
}

#[test]
fn what_no_fold_can_take_is_kept_by_nobody() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 381).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        let options = WriteOptions::default();
        for n in 0..8 {
            write(&client, "db", &[sample(0, n)], &options, &ledger).await.unwrap();
        }

        let map = client.map();
        let member = cluster.authority().issue_node_in_memory("n1", &[], UnixTime::now()).unwrap();
        let raw = Raw::new(cluster.client_env(), member);
        let deadline = || Instant::now() + Duration::from_secs(5);
        for Bad { code, rule, request, part } in bad_parts(&map) {
            let owner = map.shard(request.shard).unwrap().shard.owners[0];
            let holder = cluster.ids().into_iter().find(|node| *node != owner).unwrap();
            let hint = Write { store: false, hint_for: vec![owner], ..request.clone() };
            for (node, request) in [(owner, request.clone()), (holder, hint)] {
                let connection = raw.connect(&map, node).await;
                match connection.request(&request, part.clone(), deadline()).await {
                    Err(RequestError::Failure(failure)) => {
                        assert_eq!(failure.code, code, "{rule}: {failure:?}");
                        assert!(failure.detail.contains(rule), "{rule}: {failure:?}");
                    }
                    other => panic!("{rule}: {other:?}"),
                }
            }

            let length = u32::try_from(part.len()).unwrap();
            let items = vec![HintItem { shard: request.shard, length }];
            let deliver = Deliver { meta_index: MetaIndex(0), deadline_ms: 5_000, items };
            let connection = raw.connect(&map, owner).await;
            let (delivered, _) = connection.request(&deliver, part, deadline()).await.unwrap();
            assert_eq!(delivered.answers[0].error, Some(code), "{rule}");
        }

        // The same points in parts that keep the rules.
        let good = point("usage", NOT_ROUND);
        let (request, part) = encode(&map, "db", std::slice::from_ref(&good), VERSION);
        let owner = map.shard(request.shard).unwrap().shard.owners[0];
        let written = send(&raw.connect(&map, owner).await, &request, &part).await;
        assert_eq!(written.copy.unwrap().error, None);
        ledger.stored(&[good], VERSION);

        for id in cluster.ids() {
            cluster.node(id).fold().await;
            for shard in std::fs::read_dir(cluster.data(id).join("shards")).unwrap() {
                let aside = shard.unwrap().path().join("quarantine");
                assert!(!aside.exists(), "node {id} has set something aside: {aside:?}");
            }
        }

        assert_eq!(total(&queues(&client, &cluster.ids()).await.unwrap()).accepted, 0);
        let exports = exports(&client, "db", &cluster.ids()).await;
        let all: String = exports.into_iter().map(|(_, text)| text).collect();
        ledger.check(&[(NodeId(1), all)]).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn an_owner_stores_only_the_times_of_its_group_and_the_parts_of_its_policy() {
    const ONE: NodeId = NodeId(1);
    simulated(async {
        let mut cluster = Cluster::simulated(1, 382).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let options = WriteOptions::default();
        write(&client, "db", &[point("usage", 1.0)], &options, &Ledger::new()).await.unwrap();

        // In this map the group is longer at both ends.
        let mut map = ClusterMap::clone(&client.map());
        let policy = Arc::make_mut(&mut Arc::make_mut(&mut map.databases[0]).policies[0]);
        policy.groups.retain(|group| (group.start..group.end).contains(&EPOCH));
        let group = Arc::make_mut(&mut policy.groups[0]);
        let times = group.start..group.end;
        group.start -= 1;
        group.end += 1;

        let holder = Raw::new(cluster.client_env(), cluster.node_credentials("n1"));
        let connection = holder.connect(&map, ONE).await;
        for time in [times.start - 1, times.start, times.end - 1, times.end] {
            let point = Point::builder("cpu").field("usage", 1.0).at(time).unwrap();
            let (request, part) = encode(&map, "db", &[point], VERSION);
            let expected = (!times.contains(&time)).then_some(Code::OutOfGroup);
            assert_eq!(deliver(&connection, &request, part).await, expected, "{time}");
        }

        let points = [point("usage", 2.0)];
        let (request, part) = encode_as(&map, "db", &points, VERSION, |head| head.policy.0 += 1);
        assert_eq!(deliver(&connection, &request, part).await, Some(Code::Corrupt));
        cluster.finish().await;
    });
}
