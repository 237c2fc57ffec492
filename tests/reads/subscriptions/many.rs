//! Thousands of subscriptions of one client take nothing from its requests, and a subscription can
//! catch up.

use quorate_client::subscribe::Group;

use super::*;

/// Writes a new field, which changes the metadata, and reads it.
async fn requests_work(client: &Client, database: &str) {
    let point = quorate_client::Point::builder("new").field("v", 1.0).at(EPOCH).unwrap();
    write(client, database, &[point], &WriteOptions::default(), &Ledger::new()).await.unwrap();
    assert!(export(client, database, None).await.unwrap().contains("new v=1"));
}

async fn has_a_batch(subscription: &mut Subscription) {
    let event = timeout(TIME_LIMIT, subscription.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(event, Event::Batch(_)), "{event:?}");
}

#[test]
fn two_thousand_subscriptions_take_no_places_of_requests() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.limits.peer_requests = 1_024);
        let mut cluster = Cluster::simulated_with(plan, 830).await;
        let client = cluster.client().await;
        let databases: Vec<_> = (0..10).map(|n| format!("db{n}")).collect();
        for database in &databases {
            create_database(&client, database, 3).await;
            let all = WriteOptions::at(Level::All);
            write(&client, database, &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();
        }

        let group = Arc::new(Group::new(&client, SubscribeOptions::default()));
        let starts: Vec<_> = databases
            .iter()
            .cycle()
            .take(2_000)
            .cloned()
            .map(|name| {
                let group = Arc::clone(&group);
                tokio::spawn(async move { group.subscribe(&name, None).await })
            })
            .collect();
        let mut subscriptions = Vec::new();
        for start in starts {
            subscriptions.push(start.await.unwrap().unwrap());
        }

        for database in &databases {
            requests_work(&client, database).await;
        }
        for subscription in &mut subscriptions {
            has_a_batch(subscription).await;
        }
        for held in client.admin().usage().peers.iter().map(|peer| peer.connection.unwrap()) {
            assert!(held.streams <= 1 && held.places < 10, "{held:?}");
        }

        drop(subscriptions);
        cluster.finish().await;
    });
}

#[test]
fn after_catching_up_every_acknowledged_batch_is_there() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 832).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 3).await;
        let mut subscription = reader.subscribe("db", None).await.unwrap();
        time_of(&client, 0, 1).await;
        subscription.catch_up(TIME_LIMIT).await.unwrap();
        let Some(Ok(Event::Batch(first))) = subscription.try_next() else { panic!("no batch") };
        // Only the subscriber reaches the source, so the next batches must come from another owner.
        cluster.isolate(first.node());
        cluster.net().heal(host(first.node()), client_host(3));
        time_of(&client, 10, 5).await;
        assert!(subscription.try_next().is_none());
        subscription.catch_up(TIME_LIMIT).await.unwrap();
        assert_eq!(std::iter::from_fn(|| subscription.try_next()).count(), 5);
        assert!(subscription.interruption().is_none());

        for node in cluster.ids() {
            cluster.isolate(node);
        }
        wait_until("an interruption", async || reader.admin().connected_nodes().is_empty()).await;
        assert!(subscription.catch_up(TIME_LIMIT).await.is_err());
        assert!(subscription.interruption().is_some());
        cluster.net().heal_all();
        cluster.finish().await;
    });
}
