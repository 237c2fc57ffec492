//! Pushes several points into a `Writer` in one step, such as all points of one request to the
//! gateway.
//!
//! Invariant: the points that go to one shard share a batch and its version, so that a subscription
//! which forwards them to another server keeps their order.

use std::{collections::BTreeMap, sync::Arc};

use quorate_memory::MutexExt;
use quorate_protocol::{boxed, hash::series_hash, point::Point};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use super::{NewPoint, Pending, PushError, Writer, full, key::BatchingKey};

impl Writer {
    /// Queues either all of these points or none of them, and returns a `Pending` for each, in the
    /// same order. It waits for the memory budget as [`Self::push`] does.
    #[doc(hidden)]
    #[boxed]
    pub async fn push_together(&self, points: &[Point]) -> Result<Vec<Pending>, PushError> {
        let shared = &self.shared;
        let begun = Instant::now();
        let all = shared.config.budget_bytes.clamp(1, Semaphore::MAX_PERMITS);
        let cost =
            points.iter().fold(0, |sum: u32, point| sum.saturating_add(shared.budget_cost(point)));
        let cost = cost.min(u32::try_from(all).unwrap_or(u32::MAX));
        shared.make_room(cost);
        let wanted = Arc::clone(&shared.budget).acquire_many_owned(cost);
        let shares = timeout_at(begun + shared.config.options.timeout, wanted).await;
        let mut shares = shares.map_err(|_| full())?.map_err(|_| shared.closed())?;

        let mut state = shared.state.locked();
        if state.closed || shared.core.has_lost_runtime() {
            return Err(shared.closed());
        }

        // Read the map under the lock, so that a later push never uses an older map than an earlier
        // push.
        let map = shared.core.topology.map();
        let policy = shared.config.options.retention_policy.as_deref();
        let keys: Vec<_> = points
            .iter()
            .map(|point| {
                state.key(&map, &shared.target.database, policy, point, series_hash(point.key()))
            })
            .collect();

        let mut batches = BTreeMap::<BatchingKey, Vec<NewPoint<'_>>>::new();
        let mut results = Vec::new();
        for key in keys.iter().filter(|key| !key.is_known()) {
            batches.entry(*key).or_default();
        }
        for (point, key) in points.iter().zip(keys) {
            // Points with a new field normally get a separate batch, which is stored later. If a
            // shard has such a point, put all of this call's points for that shard into that batch,
            // so that they share one version.
            let key = key
                .shard()
                .map(BatchingKey::Fields)
                .filter(|fields_key| batches.contains_key(fields_key))
                .unwrap_or(key);
            let bytes = shares.num_permits().min(shared.budget_cost(point) as usize);
            let (done, result) = oneshot::channel();
            let share = shares.split(bytes).ok_or_else(full)?;
            batches.entry(key).or_default().push((point, done, share));
            results.push(Pending(result));
        }

        let added: Vec<_> = batches
            .into_iter()
            .map(|(key, new)| shared.enqueue(&mut state, key, begun, new.into_iter()))
            .collect();
        drop(state);
        for added in added {
            shared.finish_adding(added);
        }
        Ok(results)
    }
}
