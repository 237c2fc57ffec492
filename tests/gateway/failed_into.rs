//! The error of a `SELECT INTO` says what it has written.
//!
//! Invariant: each count is compared with what the cluster then holds.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use quorate_client::{
    Batch, Client, Level, Query,
    admin::ClusterMap,
    read::{Listed, Reduced},
};
use quorate_influxql::{
    Bytes, Engine, Error, InfluxQl, Limits,
    source::{Items, Pushdown, Source},
};
use quorate_tests::harness::limit::simulated;

use super::downsampling::{HOUR, Scene, pass};

/// A cluster that stores the second batch, but never says so.
struct Stalling(Client, AtomicUsize);

impl Source for Stalling {
    fn map(&self) -> Arc<ClusterMap> {
        self.0.map()
    }

    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>> {
        Source::confirm(&self.0, level)
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let pushdown = pushdown.by_series(&query);
        Source::read(&self.0, query, pushdown)
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        Source::list(&self.0, query, listed)
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            Source::write(&self.0, database, policy, level, batch).await?;
            if self.1.fetch_add(1, Relaxed) == 0 { Ok(()) } else { pending().await }
        })
    }
}

#[test]
fn a_limit_a_deadline_and_a_kill_give_the_count_and_warn_of_a_second_run() {
    simulated(async {
        let scene = Scene::start(10_201).await;
        let lines = (0..30_000).map(|at| format!("m,h={} v=0 {at}\n", at % 30));
        scene.put("default", &lines.collect::<String>()).await;

        for (field, target, source, deadline, cause) in [
            ("a", "m", "m", 90, "query.timeout_ms"),
            ("b", "autogen.:MEASUREMENT", "(SELECT v FROM /m/)", 20, "deadline"),
            ("c", "long.m", "m", 90, "query interrupted"),
        ] {
            let limits = Limits { timeout_ms: 30_000, memory_bytes: 8 << 20, ..Limits::default() };
            let stalling = Arc::new(Stalling(scene.client.clone(), AtomicUsize::new(0)));
            let engine = Engine::new(scene.client.clone(), limits).through(stalling);

            let text = format!("SELECT v AS {field} INTO {target} FROM {source} GROUP BY *");
            let into =
                engine.influxql("metrics", &text).timeout(Duration::from_secs(deadline)).execute();
            let (ended, ()) = tokio::join!(into, async {
                if cause == "query interrupted" {
                    pass(20).await;
                    engine.influxql("metrics", "KILL QUERY 1").execute().await.unwrap();
                }
            });

            let error = ended.unwrap_err();
            let Error::Unfinished { written, .. } = error else { panic!("{error}") };
            let said = format!("{error:#}");
            let stored = written.rows + written.uncertain_rows;
            assert!(said.contains(cause) && written.rows.min(written.uncertain_rows) > 0, "{said}");
            let count = format!("SELECT count({field}) FROM m, long.m");
            assert_eq!(scene.values(&count).await.unwrap(), stored.to_string());
            assert_eq!(said.contains("quorate rewrite"), target != "long.m", "{said}");
            assert!(
                !error.retryable() && !quorate_client::Error::from(error).retryable(),
                "{said}"
            );
        }
        scene.finish().await;
    });
}

#[test]
fn refused_and_expired_rows_do_not_count() {
    simulated(async {
        let scene = Scene::start(10_202).await;
        scene.ql("CREATE RETENTION POLICY day ON metrics DURATION 1d REPLICATION 1").await;
        let new = scene.now() - HOUR;
        let old = scene.now() - 99 * HOUR;
        scene.put("default", &format!("m v=1 {old}\nm v=2 {new}\nn v=3 {new}")).await;
        scene.put("day", &format!("n v=true {new}")).await;
        for source in ["m", "m, n"] {
            let into = format!("SELECT v INTO day.:MEASUREMENT FROM {source}");
            let said = scene.values(&into).await.unwrap_err();
            assert!(said.ends_with("; INTO has written 1 row"), "{said}");
            assert_eq!(scene.values("SELECT count(v) FROM day.m").await.unwrap(), "1");
        }
        let refused =
            scene.client.influxql("metrics", "SELECT v INTO day.n FROM n").execute().await;
        assert!(matches!(refused, Err(Error::Write(_))), "{refused:?}");
        scene.finish().await;
    });
}

#[test]
fn no_row_replaces_another_one() {
    simulated(async {
        let scene = Scene::start(10_203).await;
        let at = scene.now() - 3 * HOUR;
        let points = ["a,h=x v=1,same=7,x=1", "a,h=y v=2,same=7,y=1", "b,h=x v=3", "c,h=z v=4"];
        scene.put("default", &points.map(|point| format!("{point} {at}\n")).concat()).await;

        for select in [
            "* INTO t FROM a",
            "v INTO t FROM (SELECT v FROM a GROUP BY *) ORDER BY time DESC",
            "top(v, 2) INTO t FROM a",
            "distinct(v) INTO t FROM a",
            "v INTO t FROM a, b GROUP BY *",
            "sum(v) INTO t FROM b, c",
        ] {
            let said = scene.values(&format!("SELECT {select}")).await.unwrap_err();
            let has_two_sources = select.contains("FROM a, b") || select.contains("FROM b, c");
            let advice = if has_two_sources { "INTO :MEASUREMENT" } else { "GROUP BY *" };
            assert!(said.contains("would lose values") && said.contains(advice), "{said}");
        }
        assert_eq!(scene.values("SELECT * FROM t").await.unwrap(), "");

        for (target, select, count) in [
            ("t1", "same AS v, x, y INTO t1 FROM a", "1"),
            ("t2", "top(v, h, 2) AS v INTO t2 FROM a", "2"),
            ("t3", "v INTO t3 FROM a, c GROUP BY *", "3"),
            ("long././", "v INTO long.:MEASUREMENT FROM a, b GROUP BY *", "2 1"),
        ] {
            scene.ql(&format!("SELECT {select}")).await;
            let counted = scene.values(&format!("SELECT count(v) FROM {target}")).await;
            assert_eq!(counted.unwrap(), count, "{select}");
        }
        scene.finish().await;
    });
}
