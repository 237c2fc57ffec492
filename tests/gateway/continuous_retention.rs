//! The client refuses a retention that is too short for a continuous query.
//!
//! Invariant: the client, which has no parser, agrees with the parser on what a query needs.

use std::time::Duration;

use quorate_client::{admin::PolicyOptions, error::Code};
use quorate_influxql::Name;
use quorate_tests::harness::{limit::simulated, ql::try_ql};

use super::downsampling::{HOUR, Scene, plan};

const DAY: u64 = 24 * HOUR;
/// A name that looks like parts of a statement.
const ODD: &str = "a.b\" time(9w) 'c";

fn kept(seconds: u64) -> PolicyOptions {
    PolicyOptions::default().retention(Duration::from_secs(seconds))
}

#[test]
fn the_library_refuses_exactly_the_retentions_that_make_results_partial() {
    simulated(async {
        let scene = Scene::empty(plan(1), 7611).await;
        let admin = scene.client.admin();
        admin.create_database("metrics").await.unwrap();
        for policy in [ODD, "long"] {
            admin.create_policy("metrics", policy, &kept(0)).await.unwrap();
        }

        let odd = Name(ODD);
        let sum = "BEGIN SELECT sum(v) INTO long.n FROM";
        for (definition, needed) in [
            (format!("{sum} {odd}.m GROUP BY time(90m, 5m)"), 90 * 60),
            (format!("RESAMPLE EVERY 2d FOR 3w {sum} {odd}.m GROUP BY h, time(1h)"), 2 * DAY),
            (format!("RESAMPLE EVERY 1h {sum} m, {odd}.m GROUP BY time(1w)"), 7 * DAY),
            (format!("{sum} {odd}.m GROUP BY time(3mo) tz('Asia/Tokyo')"), 93 * DAY),
            (format!("{sum} {odd}.m GROUP BY time(1y)"), 366 * DAY),
            (
                format!(
                    "{sum} (SELECT max(v) / 2.5 AS v FROM {odd}./ \\/'\\(/ GROUP BY time(1d)) \
                     GROUP BY time(2h)"
                ),
                2 * HOUR,
            ),
            (
                format!(
                    "BEGIN SELECT sum(v) / 2 INTO long.n FROM {odd}.m WHERE h =~ /\"metrics.long.m/ \
                     AND g = '\\\\' AND k != 'metrics.long.m (' GROUP BY /'/, time(3h)"
                ),
                3 * HOUR,
            ),
        ] {
            scene
                .ql(&format!("CREATE CONTINUOUS QUERY \"my q\" ON metrics {definition} END"))
                .await;
            admin.alter_policy("metrics", "long", &kept(HOUR)).await.unwrap();
            admin.alter_policy("metrics", ODD, &kept(needed)).await.unwrap();
            assert!(scene.state("my q").await["warnings"][0].is_null(), "{definition}");

            let short = kept(needed - 1);
            let refusal = admin.alter_policy("metrics", ODD, &short).await.unwrap_err();
            assert_eq!(refusal.code(), Code::Invalid, "{definition}");
            let alter = format!("ALTER RETENTION POLICY {odd} ON metrics DURATION {}s", needed - 1);
            let said = try_ql(&scene.client, &alter).await.unwrap_err();
            assert!(said.contains("results would be partial"), "{said}");

            admin.drop_policy("metrics", ODD).await.unwrap();
            let error = admin.create_policy("metrics", ODD, &short).await.unwrap_err();
            assert_eq!(error.to_string(), refusal.to_string());

            // The advice works, and the parser refuses the same retention for a new query.
            let advice = refusal.to_string();
            scene.ql(advice.split_once("first run ").expect(&advice).1).await;
            admin.create_policy("metrics", ODD, &short).await.unwrap();
            admin.alter_policy("metrics", "long", &kept(0)).await.unwrap();
            let create = format!("CREATE CONTINUOUS QUERY c ON metrics {definition} END");
            let said = try_ql(&scene.client, &create).await.unwrap_err();
            assert!(said.contains("results are partial"), "{said}");
            admin.alter_policy("metrics", ODD, &kept(0)).await.unwrap();
        }
        scene.finish().await;
    });
}

#[test]
fn a_source_cannot_become_too_short_as_a_new_database_or_a_new_default() {
    simulated(async {
        let scene = Scene::empty(plan(1), 7612).await;
        let admin = scene.client.admin();
        for database in ["metrics", "raw"] {
            admin.create_database(database).await.unwrap();
        }
        scene.create("c", "SELECT sum(v) INTO n FROM raw.autogen.m GROUP BY time(1d)").await;

        admin.drop_database("raw").await.unwrap();
        let error = admin.create_database_with("raw", &kept(HOUR)).await.unwrap_err();
        assert!(error.to_string().contains("for 1d"), "{error}");

        // Without a policy of that name, `autogen` stands for the default policy.
        scene.ql("CREATE DATABASE raw WITH DURATION 2d NAME days").await;
        admin.alter_policy("raw", "days", &kept(HOUR)).await.unwrap_err();
        let create = "CREATE RETENTION POLICY hours ON raw DURATION 1h REPLICATION 1";
        try_ql(&scene.client, &format!("{create} DEFAULT")).await.unwrap_err();
        assert!(!scene.ql("SHOW RETENTION POLICIES ON raw").await.contains("hours"));
        scene.ql(create).await;
        admin.set_default_policy("raw", "hours").await.unwrap_err();
        scene.finish().await;
    });
}
