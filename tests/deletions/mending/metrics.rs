//! The names, annotations and markers of Prometheus and OTLP follow their values, or the mend is
//! refused.

use quorate_client::read::Condition;
use quorate_influxql::field_condition;
use quorate_rewrite::{Choices, Job, OnConflict};

use super::{on_one_node, rewrite, stops, to_n, undoes_to};

const DELTA: &str = r#"otel_temporality="delta""#;
const ENDED: &str = r#"otel_flags="no_recorded_value""#;
const STALE: &str = "value_bits=9218868437227405314i";
const INFINITY: &str = "value_bits=9218868437227405312i";

fn converted(field: &str, factor: &str) -> Job {
    rewrite(Some(field), |change| {
        change.measurement = Some("n".into());
        change.scale = factor.parse().ok();
    })
}

#[test]
fn a_prometheus_metric_takes_its_name_and_its_markers_along() {
    on_one_node(async |scene, none| {
        let lines = |name: &str, value: u32| {
            let series = format!("{name},__name__={name},job");
            format!("{series}=a value={value} 1\n{series}=a {STALE} 2\n{series}=b {INFINITY} 3\n")
        };
        scene.put(&lines("m", 2_000)).await;

        for (job, value) in [(to_n(), 2_000), (converted("value", "0.001"), 2)] {
            assert_eq!(scene.mend(&job, none).await.unwrap().left, 0);
            assert_eq!(scene.lines("a").await, lines("n", value));
            undoes_to(scene, &lines("m", 2_000)).await;
        }

        let name_tag = |value: Option<&str>| {
            rewrite(None, |change| {
                change.tags = [("__name__".into(), value.map(Into::into))].into()
            })
        };
        for (job, reason) in [
            (rewrite(Some("value"), |change| change.field = Some("v".into())), "staleness markers"),
            (Job { filter: field_condition("value > 1").ok(), ..to_n() }, "--where cannot select"),
            (name_tag(Some("n")), "--to-measurement"),
            (name_tag(None), "staleness markers"),
            (converted("value", "-1"), "wrong sign"),
            (converted("value_bits", "2"), "cannot be scaled"),
        ] {
            stops(scene.mend(&job, none).await, reason);
        }
        assert_eq!(scene.lines("a").await, lines("m", 2_000));
    });
}

#[test]
fn an_otlp_gauge_takes_its_infinite_samples_along() {
    on_one_node(async |scene, none| {
        let lines =
            |name: &str, value: u32| format!("{name} gauge={value} 1\n{name} {INFINITY} 2\n");
        scene.put(&lines("m", 2_000)).await;
        stops(scene.mend(&converted("gauge", "-1"), none).await, "wrong sign");

        scene.mend(&converted("gauge", "0.001"), none).await.unwrap();
        assert_eq!(scene.lines("a").await, lines("n", 2));
    });
}

#[test]
fn a_delta_takes_its_temporality_its_start_and_its_end_along() {
    on_one_node(async |scene, none| {
        let lines = |name: &str, pod: &str, value: u32| {
            let series = format!("{name},pod={pod}");
            format!(
                "{series} gauge={value},{DELTA},start_time_unix_nano=5i 1\n{series} {ENDED} 2\n"
            )
        };
        let before = lines("m", "a", 5_000) + &lines("m", "b", 7_000);
        scene.put(&before).await;
        let job = Job { tags: vec![Condition::tag("pod", "a")], ..converted("gauge", "0.001") };
        scene.mend(&job, none).await.unwrap();
        assert_eq!(scene.lines("a").await, lines("m", "b", 7_000) + &lines("n", "a", 5));
        undoes_to(scene, &before).await;

        let rename = rewrite(Some("gauge"), |change| change.field = Some("bytes".into()));
        stops(scene.mend(&rename, none).await, "holds OTLP delta values");
        scene.put("n,pod=a count=1 1").await;
        stops(scene.mend(&job, none).await, "only one of the two series holds OTLP deltas");
    });
}

#[test]
fn a_value_that_stays_keeps_its_annotations() {
    on_one_node(async |scene, none| {
        let histogram = format!("m count=2,{DELTA},sum=4000 1\nm {ENDED} 2\n");
        scene.put(&histogram).await;
        scene.mend(&converted("sum", "0.001"), none).await.unwrap();
        let parted = format!("m count=2,{DELTA} 1\nm {ENDED} 2\nn {DELTA},sum=4 1\nn {ENDED} 2\n");
        assert_eq!(scene.lines("a").await, parted);
        undoes_to(scene, &histogram).await;

        scene.put(&format!("n {DELTA},sum=9 1")).await;
        let skip = Choices { on_conflict: Some(OnConflict::Skip), ..none };
        scene.mend(&to_n(), skip).await.unwrap();
        let parted = format!("m {DELTA},sum=4000 1\nn count=2,{DELTA},sum=9 1\nn {ENDED} 2\n");
        assert_eq!(scene.lines("a").await, parted);
    });
}
