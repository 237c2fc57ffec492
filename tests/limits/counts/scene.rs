//! Takes one node to the limits in a table, and checks everything that must still work there.
//!
//! Invariant: the node has all rows of the table at their sizes when it is killed, joined, backed
//! up and restored. Each count is read from the node that is being checked.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, Env, Error, admin::DeleteQuery, write::LineOptions};
use quorate_protocol::{
    change::Change, definition::Definition, id::NodeId, map::NotWhole, message::MetaExport,
    restore::Metadata,
};
use quorate_tests::harness::{
    limit::soak_or,
    observe::{TIME_LIMIT, create_database, wait_for, wait_healthy},
    process::Processes,
    ql::{put, try_ql},
    raw::Raw,
};
use tokio::time::Instant;

use crate::gateway::process::BINARY;

pub const FIRST: NodeId = NodeId(1);

/// One request. Repeating it changes nothing more.
pub enum Step {
    Change(Change),
    Delete(DeleteQuery),
    /// Lines for a database.
    Write(&'static str, String),
    /// Drops a field of a measurement of a database.
    DropField(&'static str, String, String),
}

/// Something of which a cluster can have many. Its numbers count steps, and a step may add many
/// items.
pub struct Count {
    pub what: &'static str,
    /// The steps that this run takes.
    pub size: usize,
    /// The steps that fit, and the words of the refusal, if there is a limit.
    pub limit: Option<(usize, &'static str)>,
    /// The step with this number. From the limit on, it adds a single item.
    pub add: fn(usize) -> Step,
    /// Makes room for a step.
    pub remove: Option<fn() -> Step>,
    /// The steps that have been taken.
    pub taken: fn(&Metadata) -> usize,
}

async fn try_step(client: &Client, step: &Step) -> Result<(), Error> {
    let admin = client.admin();
    match step {
        Step::Change(change) => drop(admin.change_metadata(change.clone()).await?),
        Step::Delete(query) => drop(admin.delete(query).await?),
        Step::Write(database, lines) => {
            let written = client.write_lines(database, lines, &LineOptions::default()).await?;
            assert_eq!(written.rejected, []);
        }
        Step::DropField(database, measurement, field) => {
            admin.drop_field(database, measurement, field).await?;
        }
    }
    Ok(())
}

/// Repeats a step until it has succeeded or is refused for good.
async fn take(client: &Client, step: Step) -> Result<(), String> {
    wait_for("an answer", TIME_LIMIT, async || match try_step(client, &step).await {
        Err(error) if error.retryable() => Err(error.to_string()),
        ended => Ok(ended.map_err(|error| format!("{error:#}"))),
    })
    .await
}

/// What one node has, with the records of certificates, which an export leaves out.
async fn metadata(cluster: &Processes, client: &Client, node: NodeId) -> Metadata {
    let definitions = client.admin().definitions().await.unwrap();
    let raw = Raw::new(Env::system(), cluster.client_credentials());
    let connection = raw.connect(&client.map(), node).await;
    let request = MetaExport { meta_index: client.map().index };
    let payload = wait_for("the metadata", TIME_LIMIT, async || {
        let deadline = Instant::now() + TIME_LIMIT;
        let answer = connection.exchange(&request, Bytes::new(), deadline, usize::MAX).await;
        answer.map(|(_, payload)| payload).map_err(|error| error.to_string())
    })
    .await;
    let ((mut all, _), later) =
        postcard::take_from_bytes::<(Metadata, Vec<NotWhole>)>(&payload).unwrap();
    (all.schemas, all.definitions) = postcard::take_from_bytes(later).unwrap().0;
    let certificates = definitions.certificates().cloned().map(Definition::Certificate);
    all.definitions.extend(certificates.map(Arc::new));
    all
}

/// Writes the point with this number, and finds it together with all earlier ones.
async fn small_requests(client: &Client, number: usize) {
    wait_for("a small write and a small query", TIME_LIMIT, async || {
        put(client, "default", &format!("cpu,host=kept v=1 {number}")).await?;
        let found = try_ql(client, "SELECT count(v) FROM cpu").await?;
        assert_eq!(found, format!("0 {number}"));
        Ok(())
    })
    .await;
}

/// Checks that each limit refuses a further step, and that the node has all items afterwards.
async fn check_full(cluster: &Processes, client: &Client, node: NodeId, table: &[Count]) {
    for Count { what, size, limit, add, .. } in table {
        if let Some((_, words)) = limit.filter(|(limit, _)| limit == size) {
            let refusal = take(client, add(size + 1)).await.expect_err(what);
            assert!(refusal.contains(words), "{what}: {refusal}");
        }
    }
    check_sizes(&metadata(cluster, client, node).await, table.iter());
}

fn check_sizes<'c>(metadata: &Metadata, table: impl Iterator<Item = &'c Count>) {
    // A later row may add to the items of an earlier one that has no limit.
    for Count { what, size, limit, taken, .. } in table {
        let found = taken(metadata);
        assert!(found == *size || limit.is_none() && found > *size, "{what}: {found} of {size}");
    }
}

async fn fill(cluster: &Processes, client: &Client, count: &Count) {
    let first = (count.taken)(&metadata(cluster, client, FIRST).await);
    let begun = Instant::now();
    let mut tenths = Vec::new();
    let steps = stream::iter(first..count.size).map(|n| take(client, (count.add)(n)));
    let mut steps = steps.buffered(32).enumerate();
    while let Some((n, taken)) = steps.next().await {
        taken.unwrap_or_else(|error| panic!("{}: step {}: {error}", count.what, first + n));
        tenths.resize(10 * (n + 1) / (count.size - first), begun.elapsed());
    }
    println!("{}: {} steps, with each tenth done after {tenths:.1?}", count.what, count.size);
}

/// Gives a new cluster databases without points, and their users and grants.
async fn begin_with(client: &Client, start: &Metadata) {
    let admin = client.admin();
    let sources: Vec<_> =
        start.databases.iter().map(|database| (&**database, &database.name[..], 1)).collect();
    let restores = admin.begin_restores(start, &sources).await.unwrap();
    admin.restore_definitions(&restores, start, true).await.unwrap();
    admin.finish_restores(&restores, Some(start)).await.unwrap();
}

/// Goes through all checks, and returns the cluster, in which the last step has made room and used
/// it.
pub async fn reach(settings: &str, start: Option<&Metadata>, table: &[Count]) -> Processes {
    let binary = std::env::var("QUORATE").unwrap_or_else(|_| BINARY.to_owned());
    let mut cluster = Processes::start_with(&binary, 1, settings).await;
    let client = cluster.client().await;
    if let Some(start) = start {
        begin_with(&client, start).await;
    }
    create_database(&client, "metrics", 1).await;
    small_requests(&client, 1).await;
    for count in table {
        fill(&cluster, &client, count).await;
    }
    let begun = Instant::now();
    let done = |what: &str| println!("{what} after {:.1?}", begun.elapsed());
    check_full(&cluster, &client, FIRST, table).await;
    small_requests(&client, 2).await;
    client.close().await;
    done("refused");

    cluster.kill(FIRST).await;
    cluster.restart(FIRST).await;
    let client = cluster.client().await;
    small_requests(&client, 3).await;
    done("restarted");

    let second = cluster.join();
    cluster.wait_ready(second).await;
    wait_healthy(&client, &cluster.ids()).await;
    check_full(&cluster, &client, second, table).await;
    small_requests(&client, 4).await;
    done("joined");

    let directory = cluster.root().join("backup");
    backup(&client, &directory, &BackupOptions::default()).await.unwrap();
    done("backed up");
    let new = Processes::start(&binary, soak_or(1, 2)).await;
    let other = new.client().await;
    let restore = Restore::prepare(&other, &directory, RestoreOptions::default());
    restore.await.unwrap().run().await.unwrap();
    let in_backups = table.iter().filter(|limit| limit.what != "certificates");
    check_sizes(&metadata(&new, &other, FIRST).await, in_backups);
    small_requests(&other, 5).await;
    other.close().await;
    drop(new);
    done("restored");

    // Removing an item of an earlier row could make room in a later one.
    for Count { what, size, add, remove, .. } in table.iter().rev() {
        let Some(remove) = remove else { continue };
        for step in [remove(), add(*size)] {
            take(&client, step).await.unwrap_or_else(|error| panic!("{what}: {error}"));
        }
    }
    small_requests(&client, 5).await;
    client.close().await;
    done("made room");
    cluster
}
