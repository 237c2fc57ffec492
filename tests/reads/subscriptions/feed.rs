//! The node's side of subscriptions: bounds on memory and on the number of followers, roles, and
//! start positions.

use super::*;

/// Follows a shard over a raw connection, so that the test decides when an answer is read.
async fn follow(
    cluster: &mut Cluster,
    client: &Client,
    bodies: Bodies,
    after: Option<Sequence>,
) -> ReplyStream<Follow> {
    let map = client.map();
    let raw = Raw::new(cluster.client_env(), cluster.client_credentials("raw"));
    let connection = raw.connect(&map, NodeId(1)).await;
    let shard = map.shards().next().unwrap().shard.id;
    let shards = vec![FollowShard { shard, after, bodies }];
    let request = Follow { meta_index: map.index, shards };
    let deadline = Instant::now() + TIME_LIMIT;
    // The connection lives as long as its streams.
    connection.open_stream(&request, Bytes::new(), deadline).await.unwrap()
}

async fn answer(stream: &mut ReplyStream<Follow>) -> (Followed, Bytes) {
    timeout(TIME_LIMIT, stream.next()).await.unwrap().unwrap().unwrap()
}

#[test]
fn a_follower_that_does_not_read_costs_its_node_no_more_than_the_bound() {
    simulated(async {
        const KEPT: u64 = 200_000;
        let plan = Plan::of(1).configured(|_, config| {
            config.feed.shard_bytes = KEPT;
            config.feed.send_bytes = 50_000;
        });
        let mut cluster = Cluster::simulated_with(plan, 811).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        time_of(&client, 0, 1).await;
        assert_eq!(cluster.node(NodeId(1)).followed_bytes(), 0);

        let mut stream = follow(&mut cluster, &client, Bodies::All, None).await;
        let (beginning, _) = answer(&mut stream).await;
        assert_eq!((beginning.length, beginning.gap), (0, false));

        // More than what the connection takes without a reader, and the rest.
        const WRITES: u64 = 250;
        let mut most = 0;
        for n in 0..WRITES {
            time_of_large(&client, 1_000 + n, 1, 20_000).await;
            most = most.max(cluster.node(NodeId(1)).followed_bytes());
        }
        assert!(most <= KEPT, "{most} bytes are kept");

        let mut told = 0;
        let mut missed = 0;
        let mut bytes = 0;
        while told + missed < WRITES {
            let (followed, body) = answer(&mut stream).await;
            assert_eq!(followed.length as usize, body.len());
            told += 1;
            missed += followed.missed;
            bytes += body.len() as u64;
        }
        assert_eq!(told + missed, WRITES);
        // The window of the stream, what was on its way, and what was kept.
        assert!(missed > 0 && bytes < (1 << 20) + KEPT + 100_000, "{bytes} of {told}, {missed}");
        cluster.finish().await;
    });
}

#[test]
fn a_follower_asks_for_names_or_bodies_from_any_place_until_its_shard_is_gone() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 812).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        time_of(&client, 0, 3).await;

        let mut names = follow(&mut cluster, &client, Bodies::None, Some(Sequence(0))).await;
        assert!(!answer(&mut names).await.0.gap);
        let mut places = Vec::new();
        for _ in 0..3 {
            let (named, body) = answer(&mut names).await;
            assert!(body.is_empty() && named.length > 2_000);
            places.push(named.sequence);
        }

        let mut all = follow(&mut cluster, &client, Bodies::All, Some(places[1])).await;
        assert_eq!(answer(&mut all).await.0.sequence, places[1]);
        let (third, body) = answer(&mut all).await;
        assert_eq!((third.sequence, third.length as usize), (places[2], body.len()));

        // Old batches come by name, and new ones with their bodies.
        let mut new = follow(&mut cluster, &client, Bodies::New, Some(places[0])).await;
        answer(&mut new).await;
        time_of(&client, 10, 1).await;
        let mut lengths = Vec::new();
        for _ in 0..3 {
            lengths.push(answer(&mut new).await.1.len());
        }
        assert!(lengths[..2] == [0, 0] && lengths[2] > 2_000, "{lengths:?}");

        // When the shard is deleted, the node says so and ends the stream.
        client
            .admin()
            .change_metadata(Change::DropDatabase { name: "db".to_owned() })
            .await
            .unwrap();
        assert_eq!(answer(&mut new).await.0.ended, Some(Code::ShardGone));
        match timeout(TIME_LIMIT, new.next()).await.unwrap() {
            Err(RequestError::Failure(failure)) => assert_eq!(failure.code, Code::ShardGone),
            other => panic!("{other:?}"),
        }
        cluster.finish().await;
    });
}

#[test]
fn nodes_take_so_many_followers_and_no_more() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.feed.max_followers = 1);
        let mut cluster = Cluster::simulated_with(plan, 813).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 3).await;
        time_of(&client, 0, 1).await;
        let first = reader.subscribe("db", None).await.unwrap();
        let options = SubscribeOptions {
            start_timeout: Duration::from_secs(2),
            ..SubscribeOptions::default()
        };
        let second = client.subscribe_with("db", None, options.clone()).await.unwrap_err();
        assert_eq!(second.code(), Code::Busy);
        assert!(second.retryable());
        drop(first);
        sleep(Duration::from_secs(1)).await;
        let listener = Listener::start(client.subscribe_with("db", None, options).await.unwrap());
        time_of(&client, 10, 1).await;
        wait_until("a batch", async || listener.look(|heard| heard.batches.len()) == 1).await;
        // Closing the client ends it without an error.
        client.close().await;
        timeout(TIME_LIMIT, listener.task).await.unwrap().unwrap();
        assert_eq!(listener.heard.lock().unwrap().end, Some(None));
        assert_eq!(client.subscribe("db", None).await.unwrap_err().code(), Code::ShuttingDown);
        cluster.finish().await;
    });
}

#[test]
fn who_may_not_read_is_refused_at_once() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 814).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        time_of(&client, 0, 1).await;
        let roles = [Role::Write].into_iter().collect();
        let credentials =
            cluster.authority().issue_client_in_memory("w", roles, UnixTime::now()).unwrap();
        let writer = cluster.client_as(credentials, Default::default()).await.unwrap();
        let begun = Instant::now();
        let refused = writer.subscribe("db", None).await.unwrap_err();
        assert_eq!((refused.code(), refused.retryable()), (Code::Unauthorised, false));
        assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
        writer.close().await;
        cluster.finish().await;
    });
}

#[test]
fn what_is_only_buffered_is_not_told() {
    simulated(async {
        let every = Duration::from_secs(20);
        let plan = Plan::of(1)
            .configured(move |_, config| config.durability = Durability::Interval(every));
        let mut cluster = Cluster::simulated_with(plan, 815).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 1).await;
        time_of(&client, 0, 1).await;
        sleep(every * 2).await;
        let listener = Listener::to(&reader, "db").await;
        time_of(&client, 10, 1).await;
        sleep(every / 2).await;
        assert!(listener.look(|heard| heard.batches.is_empty()));
        sleep(every).await;
        assert_eq!(listener.look(|heard| heard.batches.len()), 1);
        cluster.finish().await;
    });
}
