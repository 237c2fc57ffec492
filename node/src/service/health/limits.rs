//! Reports the limits that are nearly full: those of the cluster's metadata, and this node's own.
//!
//! Invariants: the node measures at most once in [`MEASURE_INTERVAL`], however often it is asked,
//! and iterates over the names only if the map or the members' versions have changed. A limit whose
//! use cannot be reduced is reported only while the use is growing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{id::MetaIndex, map::ClusterMap, message::Notice};
use tokio::time::Instant;

use crate::{limits::ServerLimits, meta::NearlyFull, notice::notice, service::NodeServices};

const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a count is considered to be growing after it has risen. That is longer than the period
/// of a daily job.
const GROWTH_WINDOW: Duration = Duration::from_hours(25);

/// The last measurement.
#[derive(Default)]
pub(crate) struct LimitWatch(Mutex<MeasuredLimits>);

impl LimitWatch {
    /// Includes the connections of this server in later measurements.
    pub(crate) fn follow_connections(&self, limits: Arc<ServerLimits>) {
        self.0.locked().server = Some(limits);
    }
}

#[derive(Default)]
struct MeasuredLimits {
    at: Option<Instant>,
    /// The index of the map that was measured.
    index: MetaIndex,
    metadata: NearlyFull,
    own: NearlyFull,
    rises: CountRises,
    server: Option<Arc<ServerLimits>>,
}

/// The counts that never fall, by the kind of their notice, and when this node last saw each of
/// them rise.
#[derive(Default)]
struct CountRises(BTreeMap<&'static str, (usize, Option<Instant>)>);

impl CountRises {
    fn measure(&mut self, map: &ClusterMap) {
        // The step from no map to the first map does not count as a rise.
        if map.index.0 > 0 {
            let certificates =
                map.definitions.iter().filter_map(|definition| definition.as_certificate());
            self.note("limit_certificates", certificates.count());
            self.note("limit_field_ids", map.next.field as usize);
        }
    }

    fn note(&mut self, kind: &'static str, count: usize) {
        let known = self.0.entry(kind).or_insert((count, None));
        if count > known.0 {
            *known = (count, Some(Instant::now()));
        }
    }

    /// Whether `kind` names a count that never falls, and that count has stopped rising.
    fn is_stable(&self, kind: &str) -> bool {
        self.0.get(kind).is_some_and(|(_, at)| at.is_none_or(|at| at.elapsed() >= GROWTH_WINDOW))
    }
}

impl NodeServices {
    /// One notice for each kind of limit that is nearly full.
    pub(super) fn limit_notices(&self) -> Vec<Notice> {
        let mut known = self.limit_watch.0.locked();
        if known.at.is_none_or(|at| at.elapsed() >= MEASURE_INTERVAL) {
            let map = self.cx.meta.map();
            if known.index != map.index {
                known.index = map.index;
                known.metadata = NearlyFull::of(&map);
                known.rises.measure(&map);
            }
            known.own = self.nearly_full_groups(&map);
            self.check_metadata_file(&mut known.own);
            if let Some(server) = known.server.clone() {
                self.check_connections(&server, &mut known.own);
            }
            known.at = Some(Instant::now());
        }
        let all = known.metadata.0.iter().chain(&known.own.0);
        let all = all.filter(|(kind, ..)| !known.rises.is_stable(kind));
        all.map(|(kind, _, text)| notice(kind, false, text)).collect()
    }

    fn check_metadata_file(&self, found: &mut NearlyFull) {
        let remedy = "raise map_size in [meta], and restart the node";
        let limit = (size(self.cx.config.meta.map_size), remedy);
        found.check("limit_metadata_file", size(self.cx.meta.file_bytes()), limit, || {
            "bytes of the metadata's file".to_owned()
        });
    }

    fn check_connections(&self, server: &ServerLimits, found: &mut NearlyFull) {
        const NOTICE_KIND: &str = "limit_connections";
        let counts = server.count_connections();
        let config = &self.cx.config;

        let remedy = "let applications write through gateways, or raise max_connections in \
                      [transport] on all nodes";
        let limit = (config.transport.max_connections as usize, remedy);
        found.check(NOTICE_KIND, counts.all as usize, limit, || {
            "connections of this node".to_owned()
        });

        if let Some((address, count)) = counts.fullest_address {
            let remedy = "raise address_connections in [limits] on all nodes";
            let limit = (config.limits.address_connections as usize, remedy);
            found.check(NOTICE_KIND, count as usize, limit, || {
                format!("connections from {address}")
            });
        }

        if let Some((name, count)) = counts.fullest_certificate {
            let remedy = "give the programs certificates of their own, or raise peer_connections \
                          in [limits] on all nodes";
            let limit = (config.limits.peer_connections as usize, remedy);
            found.check(NOTICE_KIND, count, limit, || {
                format!("connections with the certificate {name}")
            });
        }
    }

    /// Counts the series of the groups that have not ended. The others have stopped filling.
    fn nearly_full_groups(&self, map: &ClusterMap) -> NearlyFull {
        let remedy = "look for a tag with too many values and remove them with DROP SERIES, or raise \
                       max_series_per_database in [shard]";
        let limit = (size(self.cx.config.shard.max_series_per_database), remedy);
        let mut found = NearlyFull::default();
        let now = i128::from(self.cx.clocks.now());
        for database in &map.databases {
            let open = database.policies.iter().flat_map(|policy| {
                policy.groups.iter().rev().take_while(move |group| i128::from(group.end) > now)
            });
            for group in open {
                let own = group.shards.iter().filter(|shard| shard.owners.contains(&self.cx.node));
                let series = size(own.map(|shard| self.shards.series(shard.id)).sum());
                found.check("limit_series", series, limit, || {
                    format!("series in a shard group of database {:?}", database.name)
                });
            }
        }
        found
    }
}

fn size(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_count_that_never_falls_is_reported_only_while_it_rises() {
        let mut rises = CountRises::default();
        let half = GROWTH_WINDOW / 2;
        for (count, is_stable) in [(8, true), (9, false), (9, false), (9, true), (10, false)] {
            tokio::time::advance(half).await;
            rises.note("limit_field_ids", count);
            assert_eq!(rises.is_stable("limit_field_ids"), is_stable, "{count}");
        }
        assert!(!rises.is_stable("limit_tokens"));
    }
}
