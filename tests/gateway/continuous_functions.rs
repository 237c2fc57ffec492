//! Every function and every kind of `fill` as a continuous query, and the forecasts of
//! `holt_winters`.
//!
//! Invariant: a query is compared with the same `SELECT INTO`, made by hand for the times of each
//! run.

use futures_util::TryStreamExt;
use quorate_gateway::GatewayConfig;
use quorate_influxql::{Bound, Context, Engine, Limits, parse};
use quorate_tests::harness::{limit::simulated, ql::try_ql};

use super::{
    distance::gateway,
    downsampling::{Scene, pass},
};

const CALLS: [&str; 38] = [
    "count(v)",
    "count(distinct(v))",
    "sum(v)",
    "mean(v)",
    "median(v)",
    "mode(v)",
    "spread(v)",
    "stddev(v)",
    "min(v)",
    "max(v)",
    "first(v)",
    "last(v)",
    "percentile(v, 50)",
    "integral(v)",
    "top(v, 2)",
    "bottom(v, 2)",
    // A sample of all points does not depend on chance.
    "sample(v, 9)",
    "derivative(mean(v))",
    "non_negative_derivative(max(v), 1m)",
    "difference(last(v))",
    "non_negative_difference(sum(v))",
    "difference(difference(mean(v)))",
    "elapsed(last(v), 1s)",
    "cumulative_sum(sum(v))",
    "moving_average(mean(v), 2)",
    "moving_average(mean(v), 3)",
    "exponential_moving_average(mean(v), 2)",
    "double_exponential_moving_average(mean(v), 2)",
    "triple_exponential_moving_average(mean(v), 2)",
    "triple_exponential_derivative(mean(v), 2)",
    "relative_strength_index(mean(v), 2)",
    "chande_momentum_oscillator(mean(v), 2)",
    "kaufmans_efficiency_ratio(mean(v), 2)",
    "kaufmans_adaptive_moving_average(mean(v), 2)",
    "holt_winters(mean(v), 3, 2)",
    "holt_winters_with_fit(mean(v), 3, 0)",
    "abs(sin(min(v)) + cos(max(v)) + tan(sum(v))) + asin(1 / max(v)) + acos(1 / max(v)) + atan(min(v)) + atan2(min(v), max(v))",
    "ceil(exp(1 / max(v))) + floor(ln(max(v))) + round(sqrt(sum(v))) + log(max(v), 3) + log2(sum(v)) + log10(sum(v)) + pow(min(v), 2)",
];

/// Runs a `SELECT INTO` whose rows may replace each other, as those of a continuous query may.
async fn run_by_hand(scene: &Scene, text: &str) {
    let engine = Engine::new(scene.client.clone(), Limits::default());
    let context = Context {
        database: Some("metrics".to_owned()),
        now: scene.client.env().clock.wall_ns().cast_signed(),
        allows_collisions: true,
        ..Context::default()
    };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    engine.run(&statement, &context).try_collect::<Vec<_>>().await.unwrap();
}

/// Runs each call as a query with this fill. `minutes` is its `RESAMPLE FOR`, and 1 stands for
/// none. Returns how many were refused.
async fn compare(seed: u64, fill: &str, minutes: u64) -> usize {
    let mut scene = Scene::start(seed).await;
    // A search for late points would also repeat the runs from before the queries.
    scene.stop_gateways().await;
    let config = GatewayConfig { late_points_s: 0, ..GatewayConfig::default() };
    let _gateway = gateway(&scene.client, config).await;

    let start = scene.next_window(60).await;
    // Both hosts have a gap, and `b` has no points in the newest windows.
    let windows = (0..9).map(|back| ("a", back)).chain([3, 5, 8].map(|back| ("b", back)));
    let lines = windows.filter(|window| *window != ("a", 2)).flat_map(|(host, back)| {
        (1..4).map(move |at| {
            format!("m,h={host} v={} {}\n", 99 - back * back - at * at, start - 60 * back + 15 * at)
        })
    });
    scene.put("default", &lines.collect::<String>()).await;

    let select = |at: usize, target: &str, condition: &str| {
        let call = CALLS[at];
        format!(
            "SELECT {call} AS v INTO long.{target}{at} FROM m {condition} GROUP BY time(1m), h fill({fill})"
        )
    };
    let resample = if minutes > 1 { format!("RESAMPLE FOR {minutes}m") } else { String::new() };
    let mut outcomes = Vec::new();
    for at in 0..CALLS.len() {
        let select = select(at, "run", "");
        let text =
            format!("CREATE CONTINUOUS QUERY c{at} ON metrics {resample} BEGIN {select} END");
        outcomes.push(try_ql(&scene.client, &text).await);
    }
    assert!(scene.now() < start + 60, "all queries must have the same runs");

    pass(start + 75 - scene.now()).await;
    for (at, outcome) in outcomes.iter().enumerate() {
        // One run is due at the creation, and one at the end of the window.
        for end in [start, start + 60] {
            let condition =
                format!("WHERE time >= {}s AND time < {end}s", start + 60 - 60 * minutes);
            run_by_hand(&scene, &select(at, "hand", &condition)).await;
        }

        let rows = async |target: &str| {
            scene.ql(&format!("SELECT v FROM long.{target}{at} GROUP BY *")).await
        };
        let call = CALLS[at];
        let expected = rows("hand").await;
        assert_eq!(rows("run").await, expected, "{call} with fill({fill})");
        assert_eq!(outcome.is_err(), expected.is_empty(), "{call} with fill({fill}): {outcome:?}");
        assert!(
            outcome.as_ref().err().is_none_or(|why| why.contains("RESAMPLE FOR")),
            "{outcome:?}"
        );
    }

    for state in scene.states().await.unwrap() {
        assert!(state["error"].is_null() && state["warnings"][0].is_null(), "{state}");
    }
    scene.finish().await;
    outcomes.iter().filter(|outcome| outcome.is_err()).count()
}

macro_rules! fills {
    ($($name:ident: $fill:literal,)*) => {$(
        #[test]
        fn $name() {
            simulated(async { assert_eq!(compare(9901, $fill, 6).await, 0) });
            simulated(async { assert_eq!(compare(9902, $fill, 1).await, 8) });
        }
    )*};
}

fills! {
    every_function_works_or_is_refused_with_fill_null: "null",
    every_function_works_or_is_refused_with_fill_none: "none",
    every_function_works_or_is_refused_with_a_number: "7",
    every_function_works_or_is_refused_with_fill_linear: "linear",
    every_function_works_or_is_refused_with_fill_previous: "previous",
    every_function_works_or_is_refused_with_a_look_back: "previous, 1h",
}

#[test]
fn each_run_replaces_the_forecasts_of_the_run_before_and_nothing_else_does() {
    simulated(async {
        let mut scene = Scene::start(9903).await;
        let start = scene.next_window(60).await;
        // The values bend, so that each run forecasts other ones.
        let lines = (0..40).map(|at| format!("m v={} {}\n", at * at, start - 1_200 + 60 * at));
        scene.put("default", &lines.collect::<String>()).await;
        let select = |target: &str, condition: &str| {
            format!(
                "SELECT holt_winters(mean(v), 4, 0) AS v INTO long.{target} FROM m {condition} GROUP BY time(1m)"
            )
        };
        let by_hand = async |scene: &Scene, from: u64, end: u64| {
            let condition = format!("WHERE time >= {from}s AND time < {end}s");
            scene.ql(&select("hand", &condition)).await;
            scene.values("SELECT v FROM long.hand").await.unwrap()
        };
        let query = select("run", "");
        let results = "SELECT v FROM long.run";
        scene
            .ql(&format!("CREATE CONTINUOUS QUERY c ON metrics RESAMPLE FOR 5m BEGIN {query} END"))
            .await;
        scene.becomes(results, &by_hand(&scene, start - 240, start).await).await;
        let end = scene.next_window(60).await;
        scene.becomes(results, &by_hand(&scene, end - 300, end).await).await;
        assert_eq!(scene.state("c").await["why_no_late_points"], "it makes forecasts");

        // The next gateway goes through the runs since the last checkpoint, and then makes up for
        // three more.
        scene.kill_gateway(0).await;
        let mut expected = String::new();
        for _ in 0..3 {
            let end = scene.next_window(60).await;
            expected = by_hand(&scene, end - 300, end).await;
        }
        scene.add_gateway(0).await;
        scene.becomes(results, &expected).await;
        assert_eq!(scene.state("c").await["left_alone"], 0);

        // A late point changes no finished forecast, and a backfill adds those from before the
        // query.
        let finished = format!("{results} WHERE time >= {start}s AND time < {}s", start + 180);
        let before = scene.values(&finished).await.unwrap();
        scene.put("default", &format!("m v=9999 {}", start - 30)).await;
        scene.backfill("c", start - 600).await;
        scene.stays(&finished, &before).await;
        let earlier = format!("SELECT count(v) FROM long.run WHERE time < {start}s");
        scene.becomes(&earlier, "10").await;
        scene.finish().await;
    });
}
