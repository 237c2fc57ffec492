//! Reports the limits that are nearly full: those of the cluster's metadata, and this node's own.
//!
//! Invariant: the node measures at most once in [`PAUSE`] however often it is asked, and goes through the names only if the map
//! or the members' versions have changed.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use quorate_protocol::{hello::MINOR, id::MetaIndex, map::ClusterMap, message::Notice};
use tokio::time::Instant;

use crate::{meta::NearlyFull, notice::notice, service::Core};

const PAUSE: Duration = Duration::from_secs(10);

/// The last measurement.
#[derive(Default)]
pub(crate) struct LimitWatch(Mutex<Measured>);

#[derive(Default)]
struct Measured {
    at: Option<Instant>,
    /// The index of the map, and the highest minor version that all its members spoke.
    basis: (MetaIndex, Option<u16>),
    metadata: NearlyFull,
    own: NearlyFull,
}

impl Core {
    /// One notice for each kind of limit that is nearly full.
    pub(super) fn limit_notices(&self) -> Vec<Notice> {
        let mut known = self.limit_watch.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.at.is_none_or(|at| at.elapsed() >= PAUSE) {
            let map = self.cx.meta.map();
            let spoken = (0..=MINOR).rfind(|minor| self.cx.meta.all_speak(&map, *minor));
            if known.basis != (map.index, spoken) {
                known.basis = (map.index, spoken);
                known.metadata = NearlyFull::of(&map, |minor| Some(minor) <= spoken);
            }
            known.own = self.nearly_full_groups(&map);
            self.check_metadata_file(&mut known.own);
            known.at = Some(Instant::now());
        }
        let all = known.metadata.0.iter().chain(&known.own.0);
        all.map(|(kind, _, text)| notice(kind, false, text)).collect()
    }

    fn check_metadata_file(&self, found: &mut NearlyFull) {
        let way_out = "raise map_size in [meta], and restart the node";
        let limit = (size(self.cx.config.meta.map_size), way_out);
        found.check("limit_metadata_file", size(self.cx.meta.file_bytes()), limit, || {
            "bytes of the metadata's file".to_owned()
        });
    }

    /// Counts the series of the groups that have not ended. The others have stopped filling.
    fn nearly_full_groups(&self, map: &ClusterMap) -> NearlyFull {
        let way_out = "look for a tag with too many values and remove them with DROP SERIES, or raise \
                       max_series_per_database in [shard]";
        let limit = (size(self.cx.config.shard.max_series_per_database), way_out);
        let (mut found, now) = (NearlyFull::default(), i128::from(self.cx.clocks.now()));
        for database in &map.databases {
            let open = database.policies.iter().flat_map(|policy| {
                policy.groups.iter().rev().take_while(move |group| i128::from(group.end) > now)
            });
            for group in open {
                let own = group.shards.iter().filter(|it| it.owners.contains(&self.cx.node));
                let series = size(own.map(|it| self.shards.series(it.id)).sum());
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
