//! A subscription with a condition on tags gets exactly the series that meet it, and the nodes send
//! no others.

use quorate_client::{
    Point,
    error::QueryError,
    read::{Comparison, Condition},
};
use quorate_protocol::message::FollowMatching;
use quorate_tests::harness::gauges::Gauges;

use super::*;

const SENT_BYTES: &str = "quorate_feed_sent_bytes_total";

/// Points of these customers in two measurements. Their fields differ, and do not compress.
fn readings(customers: std::ops::Range<u64>, second: i64) -> Vec<Point> {
    let reading = |customer: u64, name: &str| {
        let point = Point::builder(name).tag("customer", format!("c {customer}"));
        let point = point.field("note", Dice::new(customer).letters(200));
        let point = point.field(format!("only{}", customer % 3), second);
        point.at(EPOCH + second * 1_000_000_000).unwrap()
    };
    customers.flat_map(|customer| [reading(customer, "a b"), reading(customer, "c")]).collect()
}

async fn listener(client: &Client, condition: Condition) -> Listener {
    let options = SubscribeOptions::default().condition(condition);
    Listener::start(client.subscribe_with("db", None, options).await.unwrap())
}

/// Waits until a subscriber has exactly the stored rows of these customers, each once.
async fn assert_has(listener: &Listener, client: &Client, customers: &[u64]) {
    let stored = export(client, "db", None).await.unwrap();
    let is_wanted =
        |line: &&str| customers.iter().any(|id| line.contains(&format!(",customer=c\\ {id} ")));
    let expected: Vec<_> = stored.lines().filter(is_wanted).collect();
    assert!(!expected.is_empty());

    let count = || listener.look(Heard::lines).lines().count();
    wait_until("the customers' rows", async || count() >= expected.len()).await;
    sleep(Duration::from_secs(5)).await;
    listener.look(|heard| {
        assert_eq!(heard.lines().lines().collect::<Vec<_>>(), expected);
        assert_eq!((heard.twice, &heard.gaps[..]), (0, &[][..]));
        assert!(heard.rows.values().flatten().count() == expected.len());
    });
}

#[test]
fn a_node_sends_only_the_series_that_meet_the_condition() {
    simulated(async {
        let gauges = Gauges::install();
        let mut cluster = Cluster::simulated(1, 831).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 1).await;

        let by_value = listener(&reader, Condition::tag("customer", "c 7")).await;
        let pattern = Condition::tag_matches("customer", "^c 1[0-2]$");
        let by_pattern = listener(&reader, pattern.and(!Condition::tag("customer", "c 11"))).await;

        // The batches have all, some and none of the wanted series.
        for (second, customers) in (0..).zip([0..500, 7..8, 20..30, 5..12]) {
            let points = readings(customers, second);
            write(&client, "db", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        }

        assert_has(&by_value, &client, &[7]).await;
        assert_has(&by_pattern, &client, &[10, 12]).await;
        by_value.look(|heard| assert_eq!(heard.batches.len(), 3));
        cluster.finish().await;

        let bytes = gauges.count(SENT_BYTES);
        assert!((1..10_000).contains(&bytes), "{bytes}");
    });
}

#[test]
fn another_owner_continues_without_a_gap_or_a_duplicate() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 833).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 3).await;
        let listener = listener(&reader, Condition::tag("customer", "c 7")).await;

        for second in 0..20 {
            if second == 10 {
                assert_has(&listener, &client, &[7]).await;
                cluster.crash(listener.source(), Keep::Synced);
            }
            let points = readings(if second % 2 == 0 { 0..10 } else { 10..20 }, second);
            write(&client, "db", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        }
        assert_has(&listener, &client, &[7]).await;
        cluster.finish().await;
    });
}

#[test]
fn a_condition_on_a_field_a_bad_pattern_and_too_many_values_are_refused() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 834).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let points = readings(0..1, 0);
        write(&client, "db", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        let subscribe = async |condition| {
            let options = SubscribeOptions::default().condition(condition);
            match client.subscribe_with("db", None, options).await {
                Ok(_) => None,
                Err(quorate_client::Error::Query(error)) => Some(error),
                Err(other) => panic!("{other}"),
            }
        };

        let on_field = subscribe(!Condition::field("v", Comparison::Less, 1.0)).await;
        assert!(matches!(on_field, Some(QueryError::FieldInSubscription { .. })));
        let bad_pattern = subscribe(Condition::tag_matches("customer", "(")).await;
        assert!(matches!(bad_pattern, Some(QueryError::Selection(_))));

        // The encoding adds 9 bytes to the value.
        let of_size = |bytes: usize| Condition::tag("t", "x".repeat(bytes - 9));
        assert!(subscribe(of_size(FollowMatching::MAX_CONDITION_BYTES)).await.is_none());
        let too_large = subscribe(of_size(FollowMatching::MAX_CONDITION_BYTES + 1)).await;
        assert!(matches!(too_large, Some(QueryError::SubscriptionTooLarge { .. })));
        cluster.finish().await;
    });
}
