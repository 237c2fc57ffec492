//! Measures the disk usage of a database by measurement.
//!
//! Invariants: each shard is measured on exactly one of its owners, or is reported as unmeasured
//! with the reason. An owner that is known to be behind is asked last. Answers are added up as they
//! come, so memory does not grow with the shards.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt;
use quorate_protocol::{
    boxed,
    code::Code,
    id::{MetaIndex, NodeId, ShardId},
    map::{Database, Shard},
    message::{Measure, Measured, Measures},
    usage::{Distinct, Footprint, MeasurementFootprint, TagFootprint},
};
use tokio::time::Instant;

use super::{Admin, ClusterReport};
use crate::{concurrent::concurrently, error::Error, lookup};

/// How long a node may take to show that it is up.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may work on one request. A node that falls silent is given up much earlier.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(10);
/// The maximum number of shards in one request, and of concurrent requests.
const SHARDS_PER_REQUEST: usize = 32;
const MAX_CONCURRENT_REQUESTS: usize = 4;

/// A number that may be an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figure {
    /// The number.
    pub value: u64,
    /// Whether it was estimated from a sample.
    pub is_estimate: bool,
}

/// The disk usage of a database, over all its retention policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatabaseUsage {
    /// The name of the database.
    pub database: String,
    /// The measurements in one copy of the data, the largest first.
    pub measurements: Vec<MeasurementUsage>,
    /// The part of the measurements' bytes that is only in journals so far.
    pub fresh_bytes: u64,
    /// An estimate of how many of the measurements' bytes belong to deleted values and will be
    /// freed. It includes a deletion only after some seconds.
    pub deleted_bytes: u64,
    /// The number of shards whose measured copy still contains deleted data. That data counts in
    /// all figures until it is purged.
    pub unpurged_shards: u64,
    /// The number of shards.
    pub shards: usize,
    /// The shards that no owner could measure, each with the reason. The measurements leave them
    /// out.
    pub unmeasured: Vec<(ShardId, String)>,
    /// The bytes of the files of all copies, without journals.
    pub disk_bytes: u64,
    /// The names of the owners that are down. Some or all of their files are missing from
    /// `disk_bytes`.
    pub uncounted_nodes: Vec<String>,
}

/// The share of one measurement in a [`DatabaseUsage`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeasurementUsage {
    /// The name of the measurement.
    pub name: Bytes,
    /// The number of series. A series that occurs in many shards counts once.
    pub series: Figure,
    /// The number of stored values, including overwritten ones that still take space.
    pub values: Figure,
    /// The number of its fields.
    pub fields: usize,
    /// The measurement's bytes in the files of one copy, including the index.
    pub bytes: u64,
    /// The tag keys, each with its number of distinct values. The key with the most values is
    /// first.
    pub tags: Vec<(Bytes, Figure)>,
}

/// A shard that is still to be measured.
struct UnmeasuredShard {
    /// The owners that were not asked yet, the best one last.
    owners: Vec<NodeId>,
    /// Why the shard is not measured so far.
    reason: String,
}

impl Admin<'_> {
    /// Returns the series, values and bytes of a database by measurement, and the number of values
    /// of each tag. Nodes count them from their indexes. This needs the role `read` on the
    /// database.
    ///
    /// # Errors
    /// [`Error::Refused`] with `DatabaseNotFound` or `Unauthorised`. [`Error::Unreachable`] if no
    /// node answers. Shards without an owner that answers are no error; see
    /// [`DatabaseUsage::unmeasured`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn database_usage(self, database: &str) -> Result<DatabaseUsage, Error> {
        self.database_usage_with(database, |_, _| {}).await
    }

    /// Returns the disk usage of a database, as [`Self::database_usage`] does. While it works, it
    /// calls `progress` with the number of shards measured so far and the total number of shards.
    ///
    /// # Errors
    /// As [`Self::database_usage`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    pub async fn database_usage_with(
        self,
        database: &str,
        mut progress: impl FnMut(usize, usize),
    ) -> Result<DatabaseUsage, Error> {
        let map = self.fresh_map().await?;
        let found = lookup::database(&map, database)?;
        let groups = found.policies.iter().flat_map(|policy| &policy.groups);
        let shards: Vec<&Shard> = groups.flat_map(|group| &group.shards).collect();

        let report = self.cluster_status(LIVENESS_TIMEOUT).await?;
        let mut wanted = self.plan(&shards, &report);
        let mut footprint = Footprint::default();
        loop {
            let requests = next_requests(&mut wanted, map.index);
            if requests.is_empty() {
                break;
            }

            let ask = |(node, request): (NodeId, Measure)| {
                let has_others =
                    |shard| wanted.get(shard).is_some_and(|pending| !pending.owners.is_empty());
                let is_replaceable = request.shards.iter().all(has_others);
                async move {
                    let answer = tokio::select! {
                        biased;
                        error = self.stalled(node), if is_replaceable => Err(error),
                        answer = self.measure(node, &request) => answer,
                    };
                    (request.shards, answer)
                }
            };

            let mut answers =
                concurrently(requests.into_iter().map(ask).collect(), MAX_CONCURRENT_REQUESTS);
            progress(shards.len() - wanted.len(), shards.len());
            while let Some((asked, answer)) = answers.next().await {
                footprint.add(remove_measured(&mut wanted, &asked, answer)?);
                progress(shards.len() - wanted.len(), shards.len());
            }
        }

        let (disk_bytes, uncounted_nodes) = self.on_disk(&shards, &report);
        let measured = footprint.measurements.into_iter();
        let mut measurements: Vec<_> = measured.map(|own| usage_of(own, found)).collect();
        measurements.sort_by_key(|measurement| Reverse(measurement.bytes));
        Ok(DatabaseUsage {
            database: database.to_owned(),
            measurements,
            fresh_bytes: footprint.fresh_bytes,
            deleted_bytes: footprint.deleted_bytes,
            unpurged_shards: footprint.unpurged_shards,
            shards: shards.len(),
            unmeasured: wanted
                .into_iter()
                .map(|(shard, pending)| (shard, pending.reason))
                .collect(),
            disk_bytes,
            uncounted_nodes,
        })
    }

    /// Decides in which order the live owners of each shard are asked. The shard's id breaks ties,
    /// which spreads the work.
    fn plan(self, shards: &[&Shard], report: &ClusterReport) -> BTreeMap<ShardId, UnmeasuredShard> {
        let members = report.members.iter().filter_map(|(_, member)| member.as_ref().ok());
        let lacking = members.flat_map(|member| &member.lacking);
        let behind: BTreeSet<_> = lacking.map(|replica| (replica.shard, replica.owner)).collect();
        let wanted = |shard: &&Shard| {
            let (mut owners, down): (Vec<NodeId>, Vec<NodeId>) =
                shard.owners.iter().partition(|node| report.status_of(**node).is_some());
            let offset = shard.id.0.checked_rem(owners.len() as u64).unwrap_or(0);
            owners.rotate_left(offset as usize);
            // An entry with shard id 0 means that hints wait for the node, and that it is not known
            // which shards they belong to.
            let lacks = |node| [shard.id, ShardId(0)].map(|shard| behind.contains(&(shard, node)));
            owners.sort_by_key(|node| Reverse(lacks(*node)));
            let down: Vec<String> = down.into_iter().map(|node| self.core.name_of(node)).collect();
            (
                shard.id,
                UnmeasuredShard {
                    owners,
                    reason: format!("its replicas are down: {}", down.join(", ")),
                },
            )
        };
        shards.iter().map(wanted).collect()
    }

    #[boxed]
    async fn measure(self, node: NodeId, request: &Measure) -> Result<Measures, Error> {
        self.core.dialled_connection(node, Instant::now() + LIVENESS_TIMEOUT).await?;
        let name = self.core.name_of(node);
        let (Measured {}, payload) = self.exchange(node, request, MEASURE_TIMEOUT).await?;
        let mut measures: Measures = self.decode(node, &payload)?;
        for (_, why) in &mut measures.failed {
            *why = format!("node {name}: {why}");
        }
        Ok(measures)
    }

    /// The bytes of all copies of the shards, and the names of the owners that have not reported
    /// all their files.
    fn on_disk(self, shards: &[&Shard], report: &ClusterReport) -> (u64, Vec<String>) {
        let ids: BTreeSet<ShardId> = shards.iter().map(|shard| shard.id).collect();
        let mut owners: BTreeSet<NodeId> =
            shards.iter().flat_map(|shard| &shard.owners).copied().collect();
        let members = owners.iter().filter_map(|node| report.status_of(*node));
        let copies =
            members.flat_map(|member| &member.shards).filter(|copy| ids.contains(&copy.shard));
        let bytes = copies.fold(0, |sum: u64, copy| sum.saturating_add(copy.bytes));
        owners.retain(|node| report.status_of(*node).is_none());
        (bytes, owners.into_iter().map(|node| self.core.name_of(node)).collect())
    }
}

/// Builds the requests to the next owner of each unmeasured shard, ordered so that they alternate
/// between the nodes.
fn next_requests(
    wanted: &mut BTreeMap<ShardId, UnmeasuredShard>,
    meta_index: MetaIndex,
) -> Vec<(NodeId, Measure)> {
    let mut by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (shard, wanted) in wanted {
        if let Some(node) = wanted.owners.pop() {
            by_node.entry(node).or_default().push(*shard);
        }
    }
    let mut requests = Vec::new();
    for (node, shards) in by_node {
        let request = |shards: &[ShardId]| (node, Measure { meta_index, shards: shards.to_vec() });
        requests.extend(shards.chunks(SHARDS_PER_REQUEST).map(request));
    }
    requests.sort_by_key(|(_, request)| request.shards.first().copied());
    requests
}

/// Removes the shards that a node has measured from `wanted`, and returns their disk usage. A shard
/// that the node could not measure stays in `wanted`, with the reason.
fn remove_measured(
    wanted: &mut BTreeMap<ShardId, UnmeasuredShard>,
    asked: &[ShardId],
    answer: Result<Measures, Error>,
) -> Result<Footprint, Error> {
    let Measures { footprint, failed } = match answer {
        Ok(measures) => measures,
        Err(error) if error.code() == Code::Unauthorised => return Err(error),
        Err(error) => {
            let failed = asked.iter().map(|shard| (*shard, error.to_string())).collect();
            Measures { failed, ..Measures::default() }
        }
    };
    for shard in asked {
        match (failed.iter().find(|(failed, _)| failed == shard), wanted.get_mut(shard)) {
            (Some((_, reason)), Some(wanted)) => wanted.reason.clone_from(reason),
            _ => drop(wanted.remove(shard)),
        }
    }
    Ok(footprint)
}

fn usage_of(measurement: MeasurementFootprint, database: &Database) -> MeasurementUsage {
    let figure = |set: &Distinct| Figure { value: set.count(), is_estimate: set.is_estimate() };
    let tag = |tag: TagFootprint| (tag.key, figure(&tag.values));
    let mut tags: Vec<(Bytes, Figure)> = measurement.tags.into_iter().map(tag).collect();
    tags.sort_by_key(|(_, values)| Reverse(values.value));
    MeasurementUsage {
        fields: database.measurement(&measurement.name).map_or(0, |known| known.fields.len()),
        name: measurement.name,
        series: figure(&measurement.series),
        values: Figure { value: measurement.values, is_estimate: !measurement.are_values_exact },
        bytes: measurement.bytes,
        tags,
    }
}
