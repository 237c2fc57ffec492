//! Answers `SHOW STATS` and `SHOW DIAGNOSTICS`.
//!
//! Invariant: a statistic has InfluxDB's name only if it has the same meaning. No value is invented
//! to match InfluxDB.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_protocol::{batch::Values, boxed, point::time::unix_ns};

use crate::{
    dates,
    engine::Engine,
    error::Error,
    manage::fresh_map,
    result::{Chunk, Series},
    show::catalog::{list, texts},
    syntax::duration::clock,
    zone::Tz,
};

/// How long a node may take to list its shards. The shards of a slower node are left out.
const SHARD_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The counters of one component, such as a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistic {
    /// The module, such as `httpd`.
    pub name: &'static str,
    /// The tags that identify the component, ordered by key.
    pub tags: Vec<(&'static str, String)>,
    /// The counters, ordered by name.
    pub values: Vec<(&'static str, u64)>,
}

impl Statistic {
    pub(super) fn chunk(&self) -> Chunk {
        let tags =
            self.tags.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
        let columns = self.values.iter().map(|(name, _)| (*name).to_owned()).collect();
        let series =
            Arc::new(Series { name: Some(self.name.to_owned()), tags, columns, zone: None });
        let columns =
            self.values.iter().map(|(_, value)| Values::Unsigned(vec![*value]).into()).collect();
        Chunk { series, continues: false, times: None, columns, ..Chunk::default() }
    }
}

impl Engine {
    /// The counters of this engine and its server, and those of the databases and shards.
    ///
    /// # Errors
    /// No node answers.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn statistics(&self) -> Result<Vec<Statistic>, Error> {
        let client = self.cluster()?;
        let (active, begun) = self.running.counts();
        let map = fresh_map(client).await?;

        let values = vec![
            ("queriesActive", active),
            ("queriesExecuted", begun),
            ("queriesFinished", begun - active),
        ];
        let mut all = vec![Statistic { name: "queryExecutor", tags: Vec::new(), values }];
        all.extend(self.server_statistics.iter().flat_map(|of_server| of_server()));
        all.extend(map.databases.iter().map(|database| Statistic {
            name: "database",
            tags: vec![("database", database.name.clone())],
            values: vec![("numMeasurements", database.measurements.len() as u64)],
        }));
        let asked: Vec<_> = map
            .active_nodes()
            .map(|node| client.admin().shard_states(node.id, SHARD_LIST_TIMEOUT))
            .collect();

        // Report the size of each shard's largest replica.
        let mut sizes = BTreeMap::<_, (u64, u64)>::new();
        for state in join_all(asked).await.into_iter().flatten().flatten() {
            let size = sizes.entry(state.shard).or_default();
            *size = (*size).max((state.bytes, state.series));
        }

        all.extend(map.shards().filter_map(|place| {
            let (bytes, series) = *sizes.get(&place.shard.id)?;
            let database = place.database.name.clone();
            let policy = place.policy.name.clone();
            let tags = vec![
                ("database", database),
                ("id", place.shard.id.to_string()),
                ("retentionPolicy", policy),
            ];
            Some(Statistic {
                name: "shard",
                tags,
                values: vec![("diskBytes", bytes), ("seriesCreate", series)],
            })
        }));

        Ok(all)
    }

    pub(super) fn diagnostics(&self) -> Vec<Chunk> {
        let text = |text: String| texts([text].into_iter());
        let now = std::time::SystemTime::now();
        let uptime = self.started.elapsed().unwrap_or_default();
        let system = [
            ("PID", Values::Unsigned(vec![std::process::id().into()])),
            ("currentTime", text(dates::format(unix_ns(now)))),
            ("started", text(dates::format(unix_ns(self.started)))),
            ("uptime", text(clock(Duration::from_secs(uptime.as_secs())))),
        ];
        let version = text(concat!("quorate ", env!("CARGO_PKG_VERSION")).to_owned());
        let zones = text(Tz::release().to_owned());
        let mut all = vec![list(Some(b"build"), [("Version", version), ("tzdata", zones)])];
        // An import uses this id to recognise a gateway of its own cluster.
        if let Ok(client) = self.cluster() {
            let id = text(format!("{:032x}", client.map().cluster.0));
            all.push(list(Some(b"cluster"), [("ID", id)]));
        }
        all.push(list(Some(b"system"), system));
        all
    }
}
