//! Brings data that only the lost nodes knew into the recovered cluster.
//!
//! A lost node that returns can have shards that the recovered cluster's map never had. Their
//! groups were created just before the majority was lost, or by the old majority afterwards. After
//! its succession ([`super::succession`]), the node writes their rows again as a client would,
//! through the [`Writers`] that it was started with.
//!
//! Invariants: rows keep their versions, so they overwrite no later write, and a second attempt
//! changes nothing. A shard is dropped only once all of its rows are stored at quorum. A database
//! or policy is created again only if the lost nodes created it, and not if it was dropped.
//! Deletions that only the lost nodes knew are recorded again, with their versions, and no covered
//! value is written again.

use std::{collections::BTreeMap, error::Error, fs, sync::Arc, time::Duration};

use quorate_certs::Credentials;
use quorate_protocol::{
    batch::Batch,
    change::{Change, Outcome, PolicySpec},
    deletion::{Deletion, DeletionRequest},
    id::{ShardId, Version},
    map::{ClusterMap, ShardPlace},
    message::Notice,
    point::{
        Point,
        key::{measurement_of, tags_of, unescape_measurement, unescape_tag},
    },
};
use quorate_transport::env::{BoxFuture, Env};
use tokio::time::sleep;

use super::ClusterMembership;
use crate::{
    members::succession::FORMER_META_DIR,
    meta::{Gap, former_map},
    notice::notice,
    proposals,
    shard::{ScanFilter, SeriesRows},
};

/// How often the node checks for shards to adopt.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a change of metadata may take, in ms.
const PROPOSE_MS: u32 = 10_000;

/// The error of a [`Writer`].
pub type WriterError = Box<dyn Error + Send + Sync>;

/// Creates clients of the cluster for a node, which does not link the client library itself.
pub trait Writers: Send + Sync {
    /// Connects a writer to the cluster that has nodes at these addresses.
    fn connect(
        &self,
        seeds: Vec<String>,
        credentials: Credentials,
        env: Env,
    ) -> BoxFuture<'_, Result<Box<dyn Writer>, WriterError>>;
}

/// The operations of a client that a node needs.
pub trait Writer: Send + Sync {
    /// The writer's newest map.
    fn map(&self) -> Arc<ClusterMap>;
    /// Changes metadata, and waits until [`map`](Self::map) has the change.
    fn change(&self, change: Change) -> BoxFuture<'_, Result<(), WriterError>>;
    /// Writes rows with this version to the database and policy of `place`, and waits for a quorum.
    fn write<'a>(
        &'a self,
        place: &'a ShardPlace<'a>,
        version: Version,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), WriterError>>;
    /// Closes the writer.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// Runs for as long as the node does.
pub(crate) async fn watch(membership: Arc<ClusterMembership>) {
    while let Err(error) = delete_again(&membership).await {
        tracing::warn!(
            %error,
            "cannot yet reapply deletions that are missing from the recovered metadata; retrying"
        );
        sleep(POLL_INTERVAL).await;
    }
    if membership.writers.is_none() {
        return;
    }
    let mut timer = membership.cx.ticks().every(POLL_INTERVAL);
    loop {
        timer.tick().await;
        let kept = membership.kept_shards();
        if kept.is_empty() || membership.cx.meta.leaderless().is_some() {
            continue;
        }
        match adopt(&membership, &kept).await {
            Ok(()) => {
                tracing::info!(
                    shards = kept.len(),
                    "re-imported local shards that were missing from the recovered metadata"
                )
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot yet re-import local shards that are missing from the recovered \
                     metadata; retrying"
                )
            }
        }
    }
}

impl ClusterMembership {
    /// Connects a client of this node's own cluster. The caller closes it.
    pub(crate) async fn connect_writer(&self) -> Result<Box<dyn Writer>, WriterError> {
        let writers = self
            .writers
            .as_ref()
            .ok_or("the node was started without a client: run it with 'quorate node'")?;
        let seeds = self.cx.meta.map().active_nodes().map(|node| node.addr.clone()).collect();
        writers.connect(seeds, self.cx.pool.dialer().credentials(), self.cx.env.clone()).await
    }

    /// Writes rows of a shard of the map `former` at quorum, each with its version, and without
    /// deleted values.
    pub(crate) async fn write_again(
        &self,
        client: &dyn Writer,
        former: &ClusterMap,
        place: &ShardPlace<'_>,
        rows: Vec<SeriesRows>,
    ) -> Result<(), WriterError> {
        let current = self.cx.meta.map();
        let mut batches = BTreeMap::new();
        for mut series in rows {
            strip_deleted(former, place, &mut series);
            strip_deleted(&current, place, &mut series);
            add_to_batches(&mut batches, &series)?;
        }
        for (version, batch) in batches {
            client.write(place, version, &batch).await?;
        }
        Ok(())
    }

    /// The shards on this node that lost nodes created and that the map never had.
    pub(crate) fn kept_shards(&self) -> Vec<ShardId> {
        let gaps = self.cx.meta.gaps();
        let snapshot = self.cx.routing.current();
        if gaps.is_empty() || snapshot.map.index.0 == 0 {
            return Vec::new();
        }
        let is_kept = |shard: &ShardId| {
            snapshot.shard(*shard).is_none()
                && gaps.iter().any(|gap| gap.shards().contains(&shard.0))
        };
        self.shards.shards().into_iter().filter(is_kept).collect()
    }

    /// Reports the shards of [`Self::kept_shards`] while there are any.
    pub(crate) fn kept_notice(&self) -> Option<Notice> {
        let kept = self.kept_shards();
        let names: Vec<String> = kept.iter().take(8).map(ToString::to_string).collect();
        let next = if self.writers.is_some() {
            "the node writes them again by itself. If this lasts, see its log, and 'quorate \
             status' for nodes that are down"
        } else {
            "run it with 'quorate node', which writes them again"
        };
        let detail = format!(
            "{} shards on this node ({}) hold writes, but were only in the metadata of the lost \
             nodes; {next}",
            kept.len(),
            names.join(", ")
        );
        (!kept.is_empty()).then(|| notice("kept_shards", false, detail))
    }
}

/// The maps that this node had in earlier clusters.
async fn former_maps(membership: &ClusterMembership) -> Result<Vec<ClusterMap>, WriterError> {
    let path = membership.data.join(FORMER_META_DIR);
    let read = move || -> Result<Vec<ClusterMap>, WriterError> {
        fs::read_dir(path)?.map(|directory| Ok(former_map(&directory?.path())?)).collect()
    };
    membership.data.run(|_| Ok(read())).await?
}

/// Records the deletions of lost clusters that the recovered one lacks. A dropped field keeps the
/// type that it has now, because the recovered cluster may have acknowledged later values of it.
async fn delete_again(membership: &ClusterMembership) -> Result<(), WriterError> {
    if !membership.data.run(|data| Ok(data.join(FORMER_META_DIR).exists())).await? {
        return Ok(());
    }

    let cx = &membership.cx;
    cx.meta.watch().wait_for(|map| map.index.0 > 0).await.map(drop)?;
    let mut former = former_maps(membership).await?;
    let gaps = cx.meta.gaps();
    former.retain(|map| gaps.iter().any(|gap| gap.cluster == map.cluster));

    let map = cx.meta.map();
    let sets = former.iter().flat_map(|former_map| &former_map.deletions);
    let missing: Vec<&Deletion> =
        sets.flat_map(|set| set.iter()).filter(|deletion| is_missing(&map, deletion)).collect();
    for deletion in missing {
        let request = DeletionRequest { drops: false, ..deletion.request.clone() };
        let change = Change::Delete { request, version: deletion.version };
        let outcome = proposals::propose(cx, change, PROPOSE_MS)
            .await
            .map_err(|failure| failure.detail)?
            .outcome;
        let refusal = match &outcome {
            Outcome::Refused { detail, .. } => Some(detail.as_str()),
            _ => None,
        };
        tracing::info!(
            refusal,
            "resubmitted a deletion that was missing from the recovered metadata"
        );
    }
    Ok(())
}

/// Whether a map has the database of a deletion, but no record that includes the deletion.
fn is_missing(map: &ClusterMap, deletion: &Deletion) -> bool {
    let database = deletion.request.database;
    let includes = |known: &Deletion| {
        known.version >= deletion.version && known.predicate().includes(deletion.predicate())
    };
    // Most records are found by their nonce, which avoids a search through all the others.
    let same = map.deletions_of(database).and_then(|set| set.of_nonce(deletion.request.nonce));
    map.database(database).is_some()
        && !same.is_some_and(includes)
        && !map.deletions_in(database).any(includes)
}

/// Writes the shards in `kept` into the recovered cluster, through a client of its own.
async fn adopt(membership: &ClusterMembership, kept: &[ShardId]) -> Result<(), WriterError> {
    let former = former_maps(membership).await?;
    let client = membership.connect_writer().await?;
    let adopted = write_all(membership, &*client, &former, kept).await;
    client.close().await;
    adopted
}

/// Writes the rows of each shard again and drops the shard. A shard whose policy was dropped is not
/// written.
async fn write_all(
    membership: &ClusterMembership,
    client: &dyn Writer,
    former: &[ClusterMap],
    kept: &[ShardId],
) -> Result<(), WriterError> {
    let gaps = membership.cx.meta.gaps();
    for shard in kept {
        let found = former.iter().find_map(|map| Some((map, map.shard(*shard)?)));
        let (map, place) =
            found.ok_or_else(|| format!("no metadata in {FORMER_META_DIR} has shard {shard}"))?;
        if ensure_policy(client, &place, &gaps).await? {
            write(membership, client, map, &place).await?;
        }
        membership.shards.drop_shard(*shard).await?;
    }
    Ok(())
}

/// Creates the database and policy of a shard if the lost nodes created them. Returns false if they
/// were dropped.
async fn ensure_policy(
    client: &dyn Writer,
    place: &ShardPlace<'_>,
    gaps: &[Gap],
) -> Result<bool, WriterError> {
    let database = place.database;
    let policy = place.policy;
    let spec = PolicySpec {
        name: policy.name.clone(),
        duration: policy.duration,
        group_duration: policy.group_duration,
        replication: policy.replication,
    };
    let map = client.map();
    let change = match map.database_named(&database.name) {
        Some(known) if known.policy_named(Some(&policy.name)).is_some() => return Ok(true),
        Some(_) if gaps.iter().any(|gap| gap.has_policy(policy.id)) => {
            let database = database.name.clone();
            Change::CreatePolicy { database, policy: spec, default: false }
        }
        None if gaps.iter().any(|gap| gap.has_database(database.id)) => {
            Change::CreateDatabase { name: database.name.clone(), policy: spec }
        }
        _ => return Ok(false),
    };
    client.change(change).await?;
    Ok(true)
}

/// Writes the rows of a shard of the map `former`, each with its version.
async fn write(
    membership: &ClusterMembership,
    client: &dyn Writer,
    former: &ClusterMap,
    place: &ShardPlace<'_>,
) -> Result<(), WriterError> {
    let filter = ScanFilter { takes_bundles: true, ..ScanFilter::default() };
    let mut scan = membership.shards.scan_begin(place.shard.id, filter).await?;
    loop {
        let (rest, page) = membership.shards.scan_page(scan).await?;
        scan = rest;
        if page.is_empty() {
            return Ok(());
        }
        let rows = page.into_iter().collect::<Result<_, _>>()?;
        membership.write_again(client, former, place, rows).await?;
    }
}

/// Removes the values that a map's deletions cover. The database and policy are looked up by name,
/// because they may have new ids.
fn strip_deleted(map: &ClusterMap, place: &ShardPlace<'_>, series: &mut SeriesRows) {
    if let Some(database) = map.database_named(&place.database.name)
        && let Some(policy) = database.policy_named(Some(&place.policy.name))
        && let Some(deletions) = map.deletions_of(database.id)
    {
        deletions.apply(policy.id, &series.key, &mut series.rows);
    }
}

/// Adds the rows of a series to the batches of their versions.
fn add_to_batches(
    batches: &mut BTreeMap<Version, Batch>,
    series: &SeriesRows,
) -> Result<(), WriterError> {
    let measurement = unescape_measurement(measurement_of(&series.key));
    for (row, (time, version)) in series.rows.times.iter().zip(&series.rows.versions).enumerate() {
        let mut point = Point::builder(&measurement);
        for (key, value) in tags_of(&series.key) {
            point = point.tag(unescape_tag(key), unescape_tag(value));
        }
        for column in &series.rows.columns {
            if let Some(value) = column.get(row) {
                point = point.field(&column.name, value.to_value());
            }
        }
        batches.entry(*version).or_default().push(&point.at(*time)?);
    }
    Ok(())
}
