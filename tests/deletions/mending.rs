//! `quorate rewrite` and `quorate delete --where`. `model` and `rules` run their library on a simulated cluster, and
//! `commands` runs and kills the program.

mod commands;
mod model;
mod rules;

use std::{path::PathBuf, sync::Mutex};

use quorate_client::{Client, Query};
use quorate_loader::mend::{Change, Choices, Error, Job, Mend, Outcome, Progress};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    observe::export_query,
    ql::{put, ql},
};
use tempfile::TempDir;
use tokio::sync::Notify;

const SECOND: i64 = 1_000_000_000;

/// The database `metrics` with the endless policies `a` and `b`, and a directory for the saved values.
struct Scene {
    client: Client,
    root: TempDir,
    /// The directory of the latest run.
    latest: Mutex<PathBuf>,
}

impl Scene {
    async fn start(plan: Plan, seed: u64) -> (Cluster, Self) {
        let (nodes, mut cluster) = (plan.nodes, Cluster::simulated_with(plan, seed).await);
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
            Mend::open(&self.client, job.clone(), (self.root.path(), &[]), choices, progress)
                .await?;
        *self.latest.lock().unwrap() = mend.directory().to_owned();
        let preview = mend.survey().await?;
        mend.apply(&preview).await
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
        let directory = self.latest.lock().unwrap().clone();
        Mend::reopen(&self.client, &directory, Choices::default(), progress).await?.undo().await
    }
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
    let said = ended.unwrap_err().to_string();
    assert!(said.contains(words), "{said}");
}
