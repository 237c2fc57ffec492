//! Each kind of mend against a model. It is cut off at every step, a node dies, and a sender that
//! lags by minutes writes between the newest points of the same series. The undo is then cut off at
//! every step too.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use quorate_client::read::{Condition, FieldType};
use quorate_rewrite::{Choices, Error, Job, Outcome, Progress};
use quorate_tests::harness::{
    cluster::Plan,
    dice::Dice,
    limit::{simulated, soak},
    observe::{TIME_LIMIT, wait_drained, wait_for},
    ql::put,
};
use tokio::{sync::Notify, time::sleep};

use super::{Scene, delete_where, rewrite};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    policy: &'static str,
    series: String,
    field: String,
    time: i64,
}

/// Each value as a line has it.
type Model = BTreeMap<Place, String>;
/// Changes a value and its place as a job should. Returns whether the value stays.
type Effect = fn(&mut Place, &mut String) -> bool;

fn number(value: &str) -> i64 {
    value.trim_end_matches('i').parse().unwrap()
}

fn cases() -> [(Job, Effect); 5] {
    let retag = rewrite(None, |change| change.tags = [("id".into(), Some("y".into()))].into());
    let relocate = rewrite(Some("v"), |change| {
        change.policy = Some("b".into());
        change.measurement = Some("n".into());
        change.field = Some("u".into());
        change.scale = "0.5".parse().ok();
        change.kind = Some(FieldType::Float);
    });
    [
        (delete_where(Some("v"), "v > 70"), |at, value| at.field != "v" || number(value) <= 70),
        (Job { tags: vec![Condition::tag("id", "x")], ..retag }, |at, _| {
            at.series = at.series.replace("id=x", "id=y");
            true
        }),
        (rewrite(Some("v"), |change| change.scale = "3".parse().ok()), |at, value| {
            *value = format!("{}i", number(value) * if at.field == "v" { 3 } else { 1 });
            true
        }),
        (Job { policy: Some("a".into()), ..relocate }, |at, value| {
            if (at.policy, &*at.field) == ("a", "v") {
                at.policy = "b";
                at.series = at.series.replacen('m', "n", 1);
                at.field = "u".into();
                *value = (number(value) as f64 / 2.0).to_string();
            }
            true
        }),
        (rewrite(Some("w"), |change| change.kind = Some(FieldType::String)), |at, value| {
            if at.field == "w" {
                *value = format!("\"{}\"", number(value));
            }
            true
        }),
    ]
}

async fn stored(scene: &Scene) -> Model {
    let mut model = Model::new();
    for policy in ["a", "b"] {
        for line in scene.lines(policy).await.lines() {
            let [series, fields, time] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            for (field, value) in fields.split(',').map(|pair| pair.split_once('=').unwrap()) {
                model.insert(
                    Place {
                        policy,
                        series: series.into(),
                        field: field.into(),
                        time: number(time),
                    },
                    value.into(),
                );
            }
        }
    }
    model
}

/// Repeats a call until it succeeds, and cuts it off within each step that it reaches for the first
/// time.
async fn cut_at_every_step(
    dice: &Dice,
    call: impl AsyncFn(Progress<'_>) -> Result<Outcome, Error>,
    mut after_cut: impl FnMut(&BTreeSet<(&str, u64)>),
) {
    let steps = Mutex::new(BTreeSet::new());
    let mut failures = 0;
    loop {
        let reached = Notify::new();
        let progress = |step, done, _| {
            if steps.lock().unwrap().insert((step, done)) {
                reached.notify_one();
            }
        };
        let cut = async {
            reached.notified().await;
            sleep(Duration::from_millis(dice.below(25))).await;
        };
        tokio::select! {
            biased;
            () = cut => after_cut(&steps.lock().unwrap()),
            ended = call(&progress) => {
                let Err(error) = ended else { return };
                failures += 1;
                assert!(failures < 5, "{error}");
            }
        }
    }
}

async fn run(seed: u64, job: Job, effect: Effect) {
    let (mut cluster, scene) = Scene::start(Plan::of(3), seed).await;
    let dice = Dice::new(seed);
    let now = scene.now();
    let ids = cluster.ids();

    for policy in ["a", "b"] {
        let mut lines = format!("m,id=x v=98i {}\nm,id=x v=99i {now}\n", now - 600);
        for _ in 0..40 {
            let series = dice.one(&["m", "m,id=x", "m,id=x,k=1", "m,id=y"]).unwrap();
            let field = dice.one(&["v", "w"]).unwrap();
            let value = dice.below(100);
            // The points of the two ids alternate, and so can be merged.
            let time = now - 7_200 + 2 * dice.below(8) as i64 + i64::from(series == "m,id=y");
            lines += &format!("{series} {field}={value}i {time}\n");
        }
        put(&scene.client, policy, &lines).await.unwrap();
    }

    if job.field.as_deref() == Some("w") {
        // A type changes only after a minute without writes.
        sleep(Duration::from_secs(61)).await;
    }

    let before = stored(&scene).await;
    let changed = |(mut at, mut value)| effect(&mut at, &mut value).then_some((at, value));
    let after: Model = before.clone().into_iter().filter_map(changed).collect();
    assert_ne!(before, after);

    let sender = cluster.client().await;
    let victim = dice.one(&ids).unwrap();
    let mut live = Model::new();
    let is_over = Cell::new(false);
    let mut is_dead = false;

    let send = async {
        for time in (now - 500..now).take_while(|_| !is_over.get()) {
            let line = format!("m,id=x v=80i {time}");
            wait_for("a live write", TIME_LIMIT, async || put(&sender, "a", &line).await).await;
            live.insert(
                Place { policy: "a", series: "m,id=x".into(), field: "v".into(), time },
                "80i".into(),
            );
            sleep(Duration::from_millis(10 * live.len() as u64)).await;
        }
    };

    let mend = async {
        let choices = Choices { senders_stopped: true, ..Choices::default() };
        let call = async |progress: Progress<'_>| scene.watched(&job, choices, progress).await;
        cut_at_every_step(&dice, call, |steps| {
            if !is_dead && steps.iter().any(|(step, _)| ["writing", "deleting"].contains(step)) {
                cluster.kill(victim);
                is_dead = true;
            }
        })
        .await;
        is_over.set(true);
    };

    tokio::join!(send, mend);
    cluster.restart(victim).await;
    cluster.wait_healthy(&scene.client, &ids).await;
    wait_drained(&scene.client, &ids).await;

    // The survey has seen the first live points. All later ones must be untouched.
    let found = stored(&scene).await;
    let seen = live.iter().take_while(|(at, value)| found.get(at) != Some(value)).count();
    assert!(seen < live.len(), "seed {seed}: the sender was not live");
    let early = live.clone().into_iter().take(seen);
    let late = live.clone().into_iter().skip(seen);
    assert_eq!(
        found,
        after.into_iter().chain(early.filter_map(changed)).chain(late).collect(),
        "seed {seed}"
    );

    super::stops(scene.mend(&job, Choices::default()).await, "already ran");

    cut_at_every_step(&dice, async |progress| scene.undo(progress).await, |_| {}).await;
    assert_eq!(stored(&scene).await, before.into_iter().chain(live).collect(), "seed {seed}");
    cluster.finish().await;
}

#[test]
#[ignore = "slow"]
fn mends_and_their_undos_agree_with_the_model_whatever_is_cut_off() {
    for (seed, (job, effect)) in (1..).zip((0..soak(1)).flat_map(|_| cases())) {
        simulated(run(seed, job, effect));
    }
}
