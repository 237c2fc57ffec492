//! `quorate rewrite` and `quorate delete --where`. `model`, `results`, `rules`, `repeats` and
//! `metrics` run their library on a simulated cluster. `commands` runs and kills the program, and
//! `printed` follows its advice beside continuous queries and backups.

mod commands;
mod metrics;
mod model;
mod printed;
mod repeats;
mod results;
mod rules;

use std::{path::PathBuf, sync::Mutex};

use quorate_client::{Client, Query};
use quorate_rewrite::{Change, Choices, Error, Job, Mend, Outcome, Preview, Progress, Roots};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    observe::export_query,
    ql::{put, ql},
};
use tempfile::TempDir;
use tokio::sync::Notify;

const SECOND: i64 = 1_000_000_000;

/// The database `metrics` with the endless policies `a` and `b`, and a directory for the saved
/// values.
struct Scene {
    client: Client,
    root: TempDir,
    /// The directory of the latest run.
    latest: Mutex<PathBuf>,
}

impl Scene {
    async fn start(plan: Plan, seed: u64) -> (Cluster, Self) {
        let nodes = plan.nodes;
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        ql(&client, &format!("CREATE DATABASE metrics WITH REPLICATION {nodes} NAME a")).await;
        ql(
            &client,
            &format!("CREATE RETENTION POLICY b ON metrics DURATION INF REPLICATION {nodes}"),
        )
        .await;
        (cluster, Self { client, root: TempDir::new().unwrap(), latest: Mutex::default() })
    }

    /// The time in seconds, but never a whole minute, which a mend takes for a rounded time.
    fn now(&self) -> i64 {
        (self.client.env().clock.wall_ns().cast_signed() / SECOND) | 1
    }

    /// Writes lines with times in seconds into the policy `a`.
    async fn put(&self, lines: &str) {
        put(&self.client, "a", lines).await.unwrap();
    }

    /// The lines of a policy, with times in seconds.
    async fn lines(&self, policy: &str) -> String {
        let query = Query::builder("metrics").policy(policy).build().unwrap();
        export_query(&self.client, query).await.unwrap().replace("000000000\n", "\n")
    }

    async fn watched(
        &self,
        job: &Job,
        choices: Choices,
        progress: Progress<'_>,
    ) -> Result<Outcome, Error> {
        let mut mend =
            Mend::open(&self.client, job.clone(), &self.roots(), choices, progress).await?;
        *self.latest.lock().unwrap() = mend.directory().to_owned();
        complete(&mut mend).await
    }

    fn roots(&self) -> Roots {
        Roots { chosen: self.root.path().to_owned(), usual: Vec::new() }
    }

    fn latest(&self) -> PathBuf {
        self.latest.lock().unwrap().clone()
    }

    async fn dry_run(&self, job: &Job) -> Preview {
        let choices = Choices { dry_run: true, ..Choices::default() };
        let roots = self.roots();
        let mend = Mend::open(&self.client, job.clone(), &roots, choices, &|_, _, _| {});
        mend.await.unwrap().survey().await.unwrap()
    }

    async fn mend(&self, job: &Job, choices: Choices) -> Result<Outcome, Error> {
        self.watched(job, choices, &|_, _, _| {}).await
    }

    /// Holds a mend when it has begun a step, and writes lines meanwhile.
    async fn disturbed(&self, job: &Job, step: &str, lines: &str) -> Result<Outcome, Error> {
        let reached = Notify::new();
        let progress = |name: &str, _, _| {
            if name == step {
                reached.notify_one();
            }
        };
        let mut run = Box::pin(self.watched(job, Choices::default(), &progress));
        tokio::select! {
            biased;
            () = reached.notified() => self.put(lines).await,
            ended = &mut run => panic!("the mend has ended before {step}: {ended:?}"),
        }
        run.await
    }

    async fn undo(&self, progress: Progress<'_>) -> Result<Outcome, Error> {
        let choices = Choices::default();
        Mend::reopen(&self.client, &self.latest(), &[], choices, progress).await?.undo().await
    }
}

async fn complete(mend: &mut Mend<'_>) -> Result<Outcome, Error> {
    let preview = mend.survey().await?;
    mend.begin(&preview).await?;
    mend.apply().await
}

fn on_one_node(test: impl AsyncFnOnce(&Scene, Choices)) {
    simulated(async {
        let (cluster, scene) = Scene::start(Plan::of(1), 1).await;
        test(&scene, Choices::default()).await;
        cluster.finish().await;
    });
}

fn to_n() -> Job {
    rewrite(None, |change| change.measurement = Some("n".into()))
}

async fn undoes_to(scene: &Scene, lines: &str) {
    scene.undo(&|_, _, _| {}).await.unwrap();
    assert_eq!(scene.lines("a").await, lines);
}

/// Selects the measurement `m`, or one field of it.
fn of_m(field: Option<&str>) -> Job {
    Job { measurement: Some("m".into()), field: field.map(Into::into), ..Job::all("metrics") }
}

fn rewrite(field: Option<&str>, edit: impl FnOnce(&mut Change)) -> Job {
    let mut change = Change::default();
    edit(&mut change);
    Job { change: Some(change), ..of_m(field) }
}

fn delete_where(field: Option<&str>, condition: &str) -> Job {
    Job { filter: Some(quorate_influxql::field_condition(condition).unwrap()), ..of_m(field) }
}

#[track_caller]
fn stops(ended: Result<Outcome, Error>, words: &str) {
    let said = ended.unwrap_err().with_advice();
    assert!(said.contains(words), "{said}");
}
