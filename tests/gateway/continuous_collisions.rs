//! Continuous queries whose rows collide.
//!
//! Invariant: a query either fails or is marked, and its restore changes neither.

use quorate_influxql::{Engine, Limits, admin::ContinuousQuery};
use quorate_protocol::definition::Edit;
use quorate_tests::harness::limit::simulated;

use super::downsampling::{SECOND, Scene, pass};

fn statement(name: &str, call: &str, target: &str, sources: &str) -> String {
    format!(
        "CREATE CONTINUOUS QUERY {name} ON metrics BEGIN SELECT {call} AS v INTO \
         metrics.long.{target} FROM {sources} GROUP BY time(10s) END"
    )
}

/// Writes a window of two measurements and of two series, and waits for its runs.
async fn collide(scene: &Scene) {
    let start = scene.next_window(10).await;
    let lines = format!("oven,h=a v=100 {start}\noven,h=b v=1 {start}\nlamp v=7 {start}");
    scene.put("default", &format!("{lines}\ndoor open=1 {start}")).await;
    pass(30).await;
}

#[test]
fn a_new_query_fails_and_an_older_one_is_marked() {
    simulated(async {
        let scene = Scene::start(7601).await;
        let both = r#"metrics."default".oven, metrics."default".lamp"#;
        let oven = r#"metrics."default".oven"#;
        let new = statement("new", "sum(v)", "new", both);
        let stored = statement("stored", "sum(v)", "stored", both);
        let now = (scene.now() * SECOND).cast_signed();

        let database = "metrics".to_owned();
        let name = "stored".to_owned();
        let edit = Edit::CreateQuery { database, name, text: stored.clone(), due: now, from: now };
        scene.client.admin().define(edit).await.unwrap();

        let engine = Engine::new(scene.client.clone(), Limits::default());
        for text in [
            statement("imported", "sum(v)", "imported", "/oven|lamp/"),
            statement("imported_top", "top(v, 2)", "imported_top", oven),
            statement("apart", "sum(v)", ":MEASUREMENT", both),
            statement("other_fields", "sum(v)", "other_fields", "oven, door"),
        ] {
            let query = ContinuousQuery::parse(&text).unwrap();
            engine.create_continuous_query(&query, now, None).await.unwrap();
        }

        // A repeated statement succeeds, and leaves a stored query as it is.
        let new_top = statement("new_top", "top(v, 2)", "new_top", oven);
        scene.ql(&format!("{new}; {new}; {stored}; {new_top}")).await;
        assert_eq!(scene.state("new").await["query"], new);
        assert_eq!(scene.ql("SHOW CONTINUOUS QUERIES").await.matches(" END").count(), 7);

        for windows in 1..=2 {
            collide(&scene).await;
            for (name, words) in [("new", "another source measurement"), ("new_top", "two rows")] {
                let state = scene.state(name).await;
                assert!(state["error"].to_string().contains(words), "{state}");
                assert!(state["warnings"][0].is_null(), "{state}");
                assert_eq!(scene.ql(&format!("SELECT v FROM long.{name}")).await, "");
            }
            for (name, target, is_marked) in [
                ("stored", "stored", true),
                ("imported", "imported", true),
                ("imported_top", "imported_top", true),
                ("apart", "lamp", false),
                ("other_fields", "other_fields", false),
            ] {
                let state = scene.state(name).await;
                assert!(state["error"].is_null(), "{state}");
                assert_eq!(state["warnings"].to_string().contains("collide"), is_marked, "{state}");
                let count = scene.values(&format!("SELECT count(v) FROM long.{target}")).await;
                assert_eq!(count.unwrap(), windows.to_string(), "{name}");
            }

            if windows == 1 {
                let backup = scene.back_up().await;
                scene.ql("DROP DATABASE metrics").await;
                scene.restore(&backup).await;
            }
        }
        scene.finish().await;
    });
}
