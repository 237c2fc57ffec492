//! The client's examples do what they say: their own code, against a simulated cluster. `unit_test`
//! brings its own test and cluster; those that are servers are in [`super::example_servers`].

#![allow(dead_code, reason = "the examples' `main` connects by the environment")]

use std::{cell::RefCell, io::Cursor, time::Duration};

use quorate_client::subscribe::SubscribeOptions;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    load::EPOCH,
    observe::{create_database, export, wait_until},
};
use tokio::time::sleep;

#[path = "../../client/examples/alerts.rs"]
mod alerts;
#[path = "../../client/examples/bulk_load.rs"]
mod bulk_load;
#[path = "../../client/examples/csv_import.rs"]
mod csv_import;
#[path = "../../client/examples/daily_report.rs"]
mod daily_report;
#[path = "../../client/examples/follow.rs"]
mod follow;
#[path = "../../client/examples/host_metrics.rs"]
mod host_metrics;
#[path = "../../client/examples/query.rs"]
mod query;
#[path = "../../client/examples/quickstart.rs"]
mod quickstart;
#[path = "../../client/examples/unit_test.rs"]
mod unit_test;

#[test]
fn examples_do_what_they_say() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 721).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let mut followed = client.subscribe("metrics", None).await.unwrap();
        quickstart::run(&client, EPOCH).await.unwrap();
        assert_eq!(follow::run(&mut followed, 1).await.unwrap(), 1);
        drop(followed);
        quickstart::run(&client, EPOCH + 60_000_000_000).await.unwrap();
        assert_eq!(query::run(&client, "a").await.unwrap(), (2, 2));
        assert_eq!(query::run(&client, "nobody").await.unwrap(), (0, 0));

        let tick = std::cell::Cell::new(EPOCH);
        let clock = || {
            tick.set(tick.get() + 1_000_000_000);
            tick.get()
        };
        assert_eq!(host_metrics::run(&client, "h", 5, clock).await.unwrap(), 5);

        let good = (0..500).map(|n| format!("disk,host=a used={n}i {}\n", EPOCH + n));
        let text = good.collect::<String>() + "disk,host=a used= 5\n";
        let loaded = bulk_load::run(&client, Cursor::new(&text), 4 << 10).await.unwrap();
        assert_eq!(loaded, (500, 1));

        let lines = export(&client, "metrics", None).await.unwrap().lines().count();
        assert_eq!(lines, 2 + 5 + 500);
        cluster.finish().await;
    });
}

/// 2023-11-14 as days since 1970; the file's times lie within it.
const DAY: i64 = 19_675;
const WEATHER: &str = "\
time,station,temperature
1699920000,cellar,11.5
1699923600,attic,29
1699927200,attic,31
1699930800,attic,warm
1699934400,attic,30.5
1699938000,attic,29.5
1699941600,attic
";
const ALERTS: [&str; 2] = [
    "weather,station=attic: too warm, 31 degrees",
    "weather,station=attic: well again, 29.5 degrees",
];

#[test]
fn weather_is_loaded_watched_and_reported() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 722).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let subscription = client.subscribe("metrics", None).await.unwrap();
        let told = RefCell::new(Vec::new());
        let watch =
            alerts::run(&client, subscription, 30.0, 0, |alert| told.borrow_mut().push(alert));
        let load = async {
            let loaded = csv_import::run(&client, Cursor::new(WEATHER)).await.unwrap();
            assert_eq!(loaded, (5, 2));
            wait_until("both alerts", async || told.borrow().len() == 2).await;
        };
        tokio::select! {
            ended = watch => panic!("the subscription has ended: {ended:?}"),
            () = load => {}
        }
        assert_eq!(*told.borrow(), ALERTS);

        let report = daily_report::run(&client, DAY).await.unwrap();
        let words = report.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let expected = [
            vec!["min", "mean", "max"],
            vec!["weather,station=attic", "29.0", "30.0", "31.0"],
            vec!["weather,station=cellar", "11.5", "11.5", "11.5"],
        ];
        assert_eq!(words.collect::<Vec<_>>(), expected);
        assert_eq!(daily_report::run(&client, DAY - 1).await.unwrap().lines().count(), 1);
        cluster.finish().await;
    });
}

#[test]
fn an_alert_that_was_missed_is_read() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 723).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        // Room for one batch, and nobody who takes it: the second one is left out.
        let options = SubscribeOptions { buffer_bytes: 1, ..SubscribeOptions::default() };
        let subscription = client.subscribe_with("metrics", None, options).await.unwrap();
        for text in ["-\n1699920000,attic,29\n", "-\n1699923600,attic,31\n"] {
            assert_eq!(csv_import::run(&client, Cursor::new(text)).await.unwrap(), (1, 0));
        }
        sleep(Duration::from_secs(5)).await;
        let told = RefCell::new(Vec::new());
        let watch =
            alerts::run(&client, subscription, 30.0, 0, |alert| told.borrow_mut().push(alert));
        tokio::select! {
            ended = watch => panic!("the subscription has ended: {ended:?}"),
            () = wait_until("the alert", async || !told.borrow().is_empty()) => {}
        }
        assert_eq!(*told.borrow(), ALERTS[..1]);
        cluster.finish().await;
    });
}
