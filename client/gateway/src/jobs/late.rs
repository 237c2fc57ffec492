//! Follows the writes of a policy, and tells the continuous queries that read it which windows have got late points.
//!
//! The results of queries are writes too, so a late point passes through a chain of them.
//!
//! Invariants: whenever a write may have been missed, the whole horizon is marked. The results of a query never mark a query
//! that leads back to it, unless that one is younger, so no marks go round in a circle.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::subscribe::{Event, StoredBatch, SubscribeOptions};
use quorate_protocol::point::key::{measurement_of, unescape_measurement};
use tokio::{task::yield_now, time::sleep};

use super::{
    compute::Computer,
    lock, now,
    query::{Place, Query},
};

/// A point that one owner has may take this long, in ns, to reach a quorum. It is late for the runs of that time too.
const IN_FLIGHT: i64 = 1_000_000_000;
/// The batches that are remembered. A duplicate only costs one more run.
const REMEMBERED: usize = 4_096;
/// The pause before a policy is followed again.
const PAUSE: Duration = Duration::from_secs(2);

/// The queries that read a policy.
pub(super) type Readers = Arc<Mutex<Vec<Reader>>>;

pub(super) struct Reader {
    query: Arc<Query>,
    /// The queries whose results it ignores.
    loops: Arc<BTreeSet<u64>>,
    /// Earlier points are late. This holds until the second time.
    frontier: (i64, i64),
}

impl Reader {
    pub(super) const fn new(query: Arc<Query>, loops: Arc<BTreeSet<u64>>) -> Self {
        Self { query, loops, frontier: (i64::MIN, i64::MIN) }
    }

    /// The end of the closed windows of all runs that may miss a point that arrives now, whether they have begun or not.
    fn frontier(&mut self, now: i64) -> i64 {
        let now = now.saturating_add(IN_FLIGHT);
        if now >= self.frontier.1 {
            let schedule = &self.query.schedule;
            let (open, covered) = (schedule.window(now), schedule.times(schedule.last_due(now)));
            self.frontier = (covered.end.min(open.start), schedule.next_due(now).min(open.end));
        }
        self.frontier.0
    }
}

/// The queries that are no older than `query`, and that it feeds and is fed by, directly or through others.
pub(super) fn loops(query: &Query, all: &[Arc<Query>]) -> BTreeSet<u64> {
    let mut reached = BTreeSet::new();
    if all.iter().any(|other| other.id >= query.id && other.feeds(query)) {
        let mut open = vec![query];
        while let Some(from) = open.pop() {
            open.extend(
                all.iter().filter(|to| from.feeds(to) && reached.insert(to.id)).map(|to| &**to),
            );
        }
    }
    reached.split_off(&query.id)
}

/// Runs until it is dropped.
pub(super) async fn follow(
    computer: Arc<Computer>,
    place: Place,
    readers: Readers,
    (horizon, buffer_bytes): (Duration, usize),
) {
    let (client, horizon) =
        (&computer.client, i64::try_from(horizon.as_nanos()).unwrap_or(i64::MAX));
    let mark_horizon = || {
        let now = now(client);
        for reader in &mut *lock(&readers) {
            let end = reader.frontier(now);
            reader.query.mark_stale(
                reader.query.schedule.affected(now.saturating_sub(horizon)..now).start..end,
            );
        }
    };
    loop {
        let options = SubscribeOptions::default().buffer_bytes(buffer_bytes).remembered(REMEMBERED);
        // The runs of the queries say so if the policy is gone.
        if let Ok(mut subscription) = client.subscribe_with(&place.0, Some(&place.1), options).await
        {
            mark_horizon();
            while let Some(Ok(event)) = subscription.next().await {
                match event {
                    Event::Batch(batch) => {
                        let (now, author) = (now(client), computer.author(batch.version()));
                        // A result is as late as the point that has caused it, whatever time it has.
                        let oldest =
                            if author.is_some() { i64::MIN } else { now.saturating_sub(horizon) };
                        mark(&mut lock(&readers), (&place, &batch, author), oldest, now);
                    }
                    _ => mark_horizon(),
                }
                yield_now().await;
            }
        }
        sleep(PAUSE).await;
    }
}

fn mark(
    readers: &mut [Reader],
    (place, batch, author): (&Place, &StoredBatch, Option<u64>),
    oldest: i64,
    now: i64,
) {
    let late =
        oldest..readers.iter_mut().map(|reader| reader.frontier(now)).max().unwrap_or(i64::MIN);
    if batch.header().min_time >= late.end || batch.header().max_time < late.start {
        return;
    }
    let mut times = BTreeMap::<_, BTreeSet<i64>>::new();
    for (key, rows) in batch.series().into_iter().flatten() {
        let own = times.entry(key.slice_ref(measurement_of(&key))).or_default();
        own.extend(rows.times.iter().filter(|time| late.contains(time)));
    }
    for (name, times) in times {
        let name = unescape_measurement(&name);
        let name = String::from_utf8_lossy(&name);
        for Reader { query, loops, frontier: (frontier, _) } in &*readers {
            if author.is_some_and(|id| loops.contains(&id))
                || !query.sources.iter().any(|(at, read)| at == place && read.matches(&name))
            {
                continue;
            }
            let mut from = i64::MIN;
            while let Some(time) = times.range(from..).next().filter(|time| *time < frontier) {
                let window = query.schedule.window(*time);
                from = window.end;
                query.mark_late(query.schedule.affected(window));
            }
        }
    }
}
