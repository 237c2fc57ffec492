//! A node takes the largest messages that the specification allows, and as many followers as the
//! manual says.
//!
//! Invariant: a message at its limit has its full effect.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_client::subscribe::{Event, Group, SubscribeOptions};
use quorate_node::config::NodeConfig;
use quorate_protocol::{
    code::Code,
    frame::{Frame, MAX_FRAME, MAX_PAYLOAD},
    id::Version,
    message::{
        Bodies, Deliver, Delivered, Follow, FollowShard, Followed, HintItem, Ping, Pong, Written,
    },
};
use quorate_tests::harness::{
    limit::{simulated, soak_or},
    load::{EPOCH, large},
    ql::ql,
    raw::{Raw, create_groups, encode},
};

use super::peers::{NODE, Scene, WITH_GATEWAY, works};

const VERSION: Version = Version(EPOCH as u64);

#[test]
fn a_frame_has_4_mib_and_a_batch_all_but_64_kib_of_them() {
    simulated(async {
        let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
        let mut peer = scene.peer(0, &scene.certificate(0)).await;
        let batch = |last: usize| {
            let points = [large(1, 1 << 20), large(2, 1 << 20), large(3, 1 << 20), large(4, last)];
            encode(&scene.map(), "metrics", &points, VERSION)
        };
        let (write, payload) = batch(900_000 + MAX_PAYLOAD - batch(900_000).1.len());
        assert_eq!(payload.len(), 4_128_768);
        tokio::join!(peer.send(&write, &payload, 1), works(&scene.client));
        assert_eq!(peer.answer::<Written>().await.unwrap().copy.unwrap().error, None);
        assert_eq!(ql(&scene.client, "SELECT count(text) FROM large").await, "0 5");

        // The length of a frame does not count its own four bytes.
        let head = Frame::new(1, &Ping {}, Bytes::new()).unwrap().head().unwrap().len() - 4;
        peer.send(&Ping {}, &vec![0; 4_194_304 - head].into(), 1).await;
        peer.answer::<Pong>().await.unwrap();
        let (mut send, _answers) = peer.quic.open_bi().await.unwrap();
        send.write_all(&(MAX_FRAME + 1).to_le_bytes()).await.unwrap();
        let reason = peer.quic.closed().await.to_string();
        assert!(reason.contains("4194305") && reason.contains("4194304"), "{reason}");
        scene.finish().await;
    });
}

#[test]
fn a_deliver_has_1024_items() {
    simulated(async {
        let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
        let mut holder = scene.peer(0, &scene.cluster.node_credentials("n2")).await;
        let map = scene.map();
        let mut items = Vec::new();
        let mut payload = Vec::new();
        let mut deliver = async |count: u64| {
            for n in items.len() as u64..count {
                let version = Version(VERSION.0 + n);
                let (write, batch) = encode(&map, "metrics", &[large(1 + n, 8)], version);
                items.push(HintItem { shard: write.shard, length: batch.len() as u32 });
                payload.extend_from_slice(&batch);
            }
            let request =
                Deliver { meta_index: map.index, deadline_ms: 5_000, items: items.clone() };
            holder.send(&request, &payload.clone().into(), 1).await;
            holder.answer::<Delivered>().await
        };
        let (delivered, ()) = tokio::join!(deliver(1_024), works(&scene.client));
        assert!(delivered.unwrap().answers.iter().all(|answer| answer.error.is_none()));
        assert_eq!(deliver(1_025).await.unwrap_err().code, Code::Malformed);
        assert_eq!(ql(&scene.client, "SELECT count(text) FROM large").await, "0 1025");
        scene.finish().await;
    });
}

#[test]
fn a_follow_has_2048_shards() {
    const WEEK: i64 = 7 * 86_400_000_000_000;
    simulated(async {
        let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
        let map = scene.map();
        let credentials = scene.certificate(0);
        let mut peer = scene.peer(0, &credentials).await;
        let policy = map.database_named("metrics").unwrap().policy_named(None).unwrap().id;
        let raw = Raw::new(scene.client.env().clone(), credentials);
        let connection = raw.connect(&map, NODE).await;

        for times in (1..=2_048).map(|weeks| EPOCH - weeks * WEEK).collect::<Vec<_>>().chunks(32) {
            create_groups(&connection, policy, times.to_vec()).await;
        }

        let map = scene.map();
        let mut ids: Vec<_> = map.shards().map(|place| place.shard.id).collect();
        ids.sort_unstable();
        let follow = |count| {
            let wanted = |&shard| FollowShard { shard, after: None, bodies: Bodies::All };
            Follow { meta_index: map.index, shards: ids[..count].iter().map(wanted).collect() }
        };

        peer.send(&follow(2_049), &Bytes::new(), 1).await;
        let refusal = peer.answer::<Followed>().await.unwrap_err();
        assert!(refusal.code == Code::LimitExceeded && refusal.detail.contains("too many shards"));

        peer.send(&follow(2_048), &Bytes::new(), 1).await;
        for id in &ids[..2_048] {
            let begun = peer.answer::<Followed>().await.unwrap();
            assert_eq!((begun.shard, begun.ended), (*id, None));
        }

        works(&scene.client).await;
        assert!(peer.answer::<Followed>().await.unwrap().length > 0);
        scene.finish().await;
    });
}

#[test]
fn a_node_has_8192_followers_or_as_many_as_its_memory_holds() {
    let stated = [
        // The budgets of a node with a gateway and 256 MiB.
        (120 << 20, 540..570, "raise its `memory`"),
        (WITH_GATEWAY, 8_192..8_193, "feed.max_followers"),
    ];
    let small = [(WITH_GATEWAY, 64..65, "feed.max_followers")];

    for (bytes, most, told) in soak_or(&small[..], &stated) {
        simulated(async {
            let lower = |config: &mut NodeConfig| config.feed.max_followers /= soak_or(128, 1);
            let mut scene = Scene::start(*bytes, lower).await;
            let start_timeout = Duration::from_secs(5);
            let options = SubscribeOptions { start_timeout, ..SubscribeOptions::default() };
            let group = Group::new(&scene.cluster.client().await, options);

            let mut subscriptions = Vec::new();
            while subscriptions.len() < most.start {
                let more = (most.start - subscriptions.len()).min(16);
                let started = join_all((0..more).map(|_| group.subscribe("metrics", None))).await;
                subscriptions.extend(started.into_iter().map(Result::unwrap));
            }

            let refusal = loop {
                assert!(most.contains(&subscriptions.len()), "more than {most:?}");
                match group.subscribe("metrics", None).await {
                    Ok(subscription) => subscriptions.push(subscription),
                    Err(error) => break error,
                }
            };
            assert!(
                refusal.code() == Code::Busy && refusal.to_string().contains(told),
                "{refusal}"
            );

            works(&scene.client).await;
            for subscription in &mut subscriptions {
                let event = subscription.next().await.unwrap().unwrap();
                assert!(matches!(event, Event::Batch(_)), "{event:?}");
            }
            drop(subscriptions);
            scene.finish().await;
        });
    }
}
