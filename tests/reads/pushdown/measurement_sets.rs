//! A read of a set of measurements, or of all, uses the tag index and the remembered names, and
//! answers as a walk over all series does.

use quorate_client::admin::DeleteQuery;

use super::*;

const SELECTIONS: &str = "quorate_shard_index_selections_total";
const HITS: &str = "quorate_shard_name_cache_hits_total";
/// Some of these sort among the keys of others, and some sort differently once they are escaped.
const NAMES: [&str; 7] = ["a", "a b", "a!", "a-", "ab", "b", "b+c"];

fn sample(measurement: &str, pod: u64, time: i64) -> Point {
    let point = Point::builder(measurement).tag("pod", format!("p{pod}"));
    point.tag("zone", format!("z{}", pod % 3)).field("n", time).at(EPOCH + time).unwrap()
}

/// Writes 40 series of each measurement, and folds them.
async fn fill(world: &mut World) {
    let series = |name| (0..40).map(move |pod| sample(name, pod, 0));
    world.write_all(&NAMES.into_iter().flat_map(series).collect::<Vec<_>>()).await;
    for node in world.cluster.ids() {
        world.cluster.node(node).fold().await;
    }
}

#[test]
fn any_set_of_measurements_is_read_with_and_without_the_tag_index() {
    in_world(5_320, async |world| {
        fill(world).await;
        world.write_without([(world.owners()[0], sample("a!", 7, 1))]).await;

        let pod = Condition::tag("pod", "p7");
        let before = world.metric(SELECTIONS, "");
        let query = Query::builder("db").condition(pod.clone()).build().unwrap();
        world.check_all(&[Question { query, form: Form::Rows }]).await;
        assert!(world.metric(SELECTIONS, "") > before, "all keys were tested");

        let tests =
            [Condition::default(), pod.clone(), !pod, Condition::tag_matches("zone", "^z1")];
        let forms = [Form::Rows, Form::Names(Listed::Series), Form::Names(Listed::TagKeys)];
        let question = |_| {
            let names = NAMES.into_iter().filter(|_| world.dice.below(3) == 0).map(Into::into);
            let condition =
                Condition::MeasurementIn(names.collect()).and(world.dice.one(&tests).unwrap());
            let query = Query::builder("db").condition(condition).build().unwrap();
            Question { query, form: world.dice.one(&forms).unwrap() }
        };
        world.check_all(&(0..40).map(question).collect::<Vec<_>>()).await;
    });
}

#[test]
fn a_list_beside_live_writes_is_remembered_until_they_add_a_name() {
    in_world(5_321, async |world| {
        fill(world).await;
        let query = Query { level: Level::All, ..Query::all("db") };
        let pods = [Question { query, form: Form::Names(Listed::TagValues(vec!["pod".into()])) }];

        // Each step writes a point, and says how many of the three replicas then answer from
        // memory.
        for (time, (pod, hits)) in (1..).zip([(1, 0.0), (2, 3.0), (99, 0.0), (99, 3.0), (3, 3.0)]) {
            world.write_all(&[sample("b", pod, time)]).await;
            let before = world.metric(HITS, "");
            world.check_all(&pods).await;
            assert_eq!(world.metric(HITS, "") - before, hits, "at step {time}");
        }
    });
}

#[test]
fn a_series_that_is_deleted_before_its_fold_leaves_a_remembered_list() {
    in_world(5_322, async |world| {
        fill(world).await;
        let query = Query { level: Level::All, ..Query::all("db") };
        let series = [Question { query, form: Form::Names(Listed::Series) }];

        let short_lived = Point::builder("b").tag("pod", "gone").field("n", 1_i64);
        world.write_all(&[short_lived.at(EPOCH + 9).unwrap()]).await;
        world.check_all(&series).await;

        // No stored row lies in this range, so the purge has nothing to do.
        world.client.admin().delete(&DeleteQuery::all("db").range(EPOCH + 9..)).await.unwrap();
        world.model.delete("pod=gone", i64::MIN);
        for _ in 0..10 {
            world.check_all(&series).await;
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
        for _ in 0..10 {
            world.check_all(&series).await;
            for node in world.cluster.ids() {
                world.cluster.node(node).fold().await;
            }
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        }
    });
}
