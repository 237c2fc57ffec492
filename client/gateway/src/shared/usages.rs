//! Measures the disk usage of a database, and caches the results for `/api/usage`.
//!
//! Invariant: the gateway measures one database at a time, and reuses the result for
//! [`REUSE_FACTOR`] times as long as the measuring took. So any number of open web pages costs the
//! nodes little.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use quorate_client::{
    Client,
    admin::{Database, DatabaseId},
};
use quorate_memory::MutexExt;
use quorate_status::usage::{describe, gaps};
use serde_json::Value;
use tokio::time::Instant;

use crate::http::refusal::HttpRefusal;

/// A result is reused for this many times as long as it took to measure.
const REUSE_FACTOR: u32 = 20;
/// The least time for which a result is reused.
const MIN_REUSE_TIME: Duration = Duration::from_secs(10);
/// The most results that are kept, and the most measurements and tags of a measurement in each.
const MAX_CACHED: usize = 64;
const MAX_MEASUREMENTS: usize = 100;
const MAX_TAGS: usize = 3;

/// The latest results.
#[derive(Default)]
pub(crate) struct DiskUsageCache {
    /// Each result with the moment until which it is reused.
    cached_results: Mutex<BTreeMap<DatabaseId, (Instant, Value)>>,
    measuring: tokio::sync::Mutex<()>,
}

impl DiskUsageCache {
    pub(crate) async fn of(
        &self,
        client: &Client,
        database: &Database,
    ) -> Result<Value, HttpRefusal> {
        if let Some(known) = self.cached_usage(database.id) {
            return Ok(known);
        }

        let _measuring = self.measuring.lock().await;
        // The request that had the lock before may have been for the same database.
        if let Some(known) = self.cached_usage(database.id) {
            return Ok(known);
        }

        let begun = Instant::now();
        let usage = client.admin().database_usage(&database.name).await;
        let usage = usage.map_err(|error| HttpRefusal::of_client(&error))?;
        let mut object = describe(&usage, MAX_MEASUREMENTS, MAX_TAGS);
        object["gaps"] = gaps(&usage).into();
        object["measured"] =
            humantime::format_rfc3339_seconds(SystemTime::now()).to_string().into();

        let mut cached_results = self.unexpired_results();
        if cached_results.len() >= MAX_CACHED {
            cached_results.pop_first();
        }
        let until = Instant::now() + MIN_REUSE_TIME.max(begun.elapsed() * REUSE_FACTOR);
        cached_results.insert(database.id, (until, object.clone()));
        Ok(object)
    }

    fn cached_usage(&self, database: DatabaseId) -> Option<Value> {
        self.unexpired_results().get(&database).map(|(_, object)| object.clone())
    }

    /// The results that may still be used.
    fn unexpired_results(&self) -> MutexGuard<'_, BTreeMap<DatabaseId, (Instant, Value)>> {
        let mut cached_results = self.cached_results.locked();
        let now = Instant::now();
        cached_results.retain(|_, (until, _)| *until > now);
        cached_results
    }
}
