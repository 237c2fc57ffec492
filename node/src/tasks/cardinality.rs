//! Publishes the number of series of each database, and logs when a database reaches
//! `max_series_per_database`.
//!
//! Invariant: the log has one line each time that a database reaches the limit. The write path
//! enforces the limit.

use std::collections::BTreeMap;

use quorate_protocol::id::GroupId;

use crate::{context::NodeContext, shard::ShardStore};

/// The metric for the number of series of a database: in its largest group, counting the shards
/// that this node owns.
const SERIES_GAUGE: &str = "quorate_shard_series";

/// The databases as they were at the last check.
#[derive(Default)]
pub(crate) struct SeriesWatch {
    /// Whether each database was at the limit, by name.
    databases: BTreeMap<String, bool>,
}

impl SeriesWatch {
    /// Sets the metric and tells the log when a database reaches the limit.
    pub(crate) fn note(&mut self, cx: &NodeContext, shards: &ShardStore) {
        let snapshot = cx.routing.current();
        // Sum this node's series by group. A database counts with its largest group.
        let mut groups: BTreeMap<GroupId, (&str, u64)> = BTreeMap::new();
        for place in snapshot.map.shards() {
            let (_, series) = groups.entry(place.group.id).or_insert((&place.database.name, 0));
            if place.shard.owners.contains(&cx.node) {
                *series += shards.series(place.shard.id);
            }
        }

        let mut largest: BTreeMap<&str, u64> = BTreeMap::new();
        for (database, series) in groups.into_values() {
            let known = largest.entry(database).or_default();
            *known = series.max(*known);
        }

        self.databases.retain(|name, _| {
            let live = largest.contains_key(name.as_str());
            if !live {
                metrics::gauge!(SERIES_GAUGE, "database" => name.clone()).set(0.0);
            }
            live
        });

        let limit = cx.config.shard.max_series_per_database;
        for (database, series) in largest {
            #[expect(clippy::cast_precision_loss, reason = "a gauge")]
            metrics::gauge!(SERIES_GAUGE, "database" => database.to_owned()).set(series as f64);
            let full = series >= limit;
            if self.databases.insert(database.to_owned(), full) != Some(full) && full {
                tracing::warn!(
                    database,
                    series,
                    limit,
                    help = "look for a tag with too many values, or raise max_series_per_database \
                            in [shard]",
                    "the database has reached its limit of series, and this node refuses writes \
                     that add more"
                );
            }
        }
    }
}
