//! Keeps this node's newest map and the latest steps (deltas) that led to it, and serves them to
//! watchers.
//!
//! Invariants: the steps are consecutive and end at the map. Each is encoded once, however many
//! watchers there are. Their total size is bounded, and a watcher that is behind the oldest step
//! gets the whole map, which is encoded once for each index. Nothing waits for a watcher, and no
//! watcher gets the parts that only nodes may see. [`super::machine`] fills the map history, and
//! [`super::Meta`] reads it. [`super::visibility`] filters it for clients with grants.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    encoding,
    id::MetaIndex,
    map::{ClusterMap, MapDelta, MapUpdate},
};
use serde::Serialize;
use tokio::sync::watch;

/// The updates that bring a watcher to a newer map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct News {
    /// The index of that map.
    pub index: MetaIndex,
    /// Encoded [`MapUpdate`]s, each with the index that it leads to; empty if nothing is newer.
    pub updates: Vec<(MetaIndex, Bytes)>,
    /// That map itself.
    pub map: Arc<ClusterMap>,
    /// Clients whose grants have changed, which the updates do not show. Empty if the update is the
    /// whole map, because the changes are then unknown.
    pub regranted: Vec<String>,
}

impl News {
    /// All updates, concatenated.
    #[must_use]
    pub fn joined(mut self) -> Bytes {
        match &mut self.updates[..] {
            [(_, one)] => std::mem::take(one),
            all => all.iter().flat_map(|(_, update)| update.iter().copied()).collect(),
        }
    }
}

/// The newest map and the steps to it.
pub(super) struct MapHistory {
    map: watch::Sender<Arc<ClusterMap>>,
    recent: Mutex<RecentMaps>,
    /// Bytes of encoded steps that are kept.
    limit: usize,
}

#[derive(Default)]
struct RecentMaps {
    map: Arc<ClusterMap>,
    steps: VecDeque<EncodedDelta>,
    bytes: usize,
    /// The encoded map, cached at its first use.
    whole: Option<Bytes>,
}

/// One encoded delta, which leads from the map at the index `from` to the map at `index`.
struct EncodedDelta {
    from: MetaIndex,
    index: MetaIndex,
    encoded: Bytes,
    /// The clients whose grants this step changes.
    regranted: Vec<String>,
}

impl MapHistory {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            map: watch::Sender::new(Arc::default()),
            recent: Mutex::new(RecentMaps::default()),
            limit,
        }
    }

    pub(super) fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.borrow())
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Publishes a map to which no known steps lead, such as one from the disk or from another
    /// node.
    pub(super) fn replace(&self, map: &Arc<ClusterMap>) {
        *self.recent.locked() = RecentMaps { map: Arc::clone(map), ..RecentMaps::default() };
        self.map.send_replace(Arc::clone(map));
    }

    /// Publishes the map that these steps have made of the previous one.
    pub(super) fn publish(&self, map: &Arc<ClusterMap>, steps: Vec<MapDelta>) {
        // The steps are stored first, because a watcher that sees the map may ask for them at once.
        self.recent.locked().extend(map, steps, self.limit);
        self.map.send_replace(Arc::clone(map));
    }

    /// The updates that lead from the map at `after` to the newest map.
    pub(super) fn since(&self, after: MetaIndex) -> News {
        let mut recent = self.recent.locked();
        let map = Arc::clone(&recent.map);
        let mut news = News { index: map.index, map, ..News::default() };
        if after >= news.index {
            return news;
        }

        let first = recent.steps.partition_point(|step| step.from < after);
        let steps = recent.steps.range(first..);
        match steps.clone().next() {
            // A watcher without a map gets the whole one: it is never larger than all its steps.
            Some(step) if step.from == after && after.0 > 0 => {
                news.regranted.extend(steps.clone().flat_map(|step| step.regranted.clone()));
                news.updates.extend(steps.map(|step| (step.index, step.encoded.clone())));
            }
            _ => news.updates.push((news.index, recent.whole())),
        }
        news
    }
}

impl RecentMaps {
    fn extend(&mut self, map: &Arc<ClusterMap>, steps: Vec<MapDelta>, limit: usize) {
        self.map = Arc::clone(map);

        // A command that leaves the index unchanged gets no step.
        for mut delta in steps.into_iter().filter(|step| step.from < step.index) {
            self.whole = None;
            let from = delta.from;
            let index = delta.index;
            let regranted =
                delta.changes.iter().filter_map(|change| change.client().map(str::to_owned));
            let regranted: Vec<String> = regranted.collect();
            delta.changes.retain(|change| !change.is_for_nodes());

            let encoded = encode(&MapUpdate::Delta(delta));
            self.bytes += encoded.len();
            self.steps.push_back(EncodedDelta { from, index, encoded, regranted });
        }

        // Drop the oldest steps.
        while self.bytes > limit {
            let Some(step) = self.steps.pop_front() else { return };
            self.bytes -= step.encoded.len();
        }
    }

    /// The whole map as an encoded update, from the cache if possible.
    fn whole(&mut self) -> Bytes {
        self.whole.get_or_insert_with(|| encode_whole(&self.map)).clone()
    }
}

/// Encodes a whole map as an update, followed by the schemas of its policies.
pub(crate) fn encode_whole(map: &ClusterMap) -> Bytes {
    match MapDelta::of_schemas(map) {
        Some(schemas) => encode(&(WholeRef::Whole(map), MapUpdate::Delta(schemas))),
        None => encode(&WholeRef::Whole(map)),
    }
}

/// [`MapUpdate::Whole`] of a borrowed map.
#[derive(Serialize)]
enum WholeRef<'a> {
    Whole(&'a ClusterMap),
}

pub(super) fn encode(update: &impl Serialize) -> Bytes {
    // A map is plain data: encoding fails only where memory does.
    encoding::to_vec(update).map(Bytes::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::apply_updates;

    use super::*;

    fn map(index: u64) -> Arc<ClusterMap> {
        Arc::new(ClusterMap {
            index: MetaIndex(index),
            name: format!("{index}"),
            ..ClusterMap::default()
        })
    }

    fn map_history(limit: usize, indexes: &[u64]) -> MapHistory {
        let map_history = MapHistory::new(limit);
        for index in indexes {
            let next = map(*index);
            let step = MapDelta::between(&map_history.map(), &next);
            map_history.publish(&next, vec![step]);
        }
        map_history
    }

    fn follow(map_history: &MapHistory, after: u64) -> (usize, MetaIndex) {
        let news = map_history.since(MetaIndex(after));
        let mut have = map(after);
        for (index, update) in &news.updates {
            have = apply_updates(&have, update).unwrap().unwrap();
            assert_eq!(have.index, *index);
        }
        if !news.updates.is_empty() {
            assert_eq!(have, map_history.map());
        }
        (news.updates.len(), have.index)
    }

    #[test]
    fn a_watcher_gets_the_steps_it_lacks_and_a_stranger_the_whole_map() {
        let map_history = map_history(1 << 20, &[1, 2, 5, 9]);
        assert_eq!(follow(&map_history, 9), (0, MetaIndex(9)));
        assert_eq!(follow(&map_history, 5), (1, MetaIndex(9)));
        assert_eq!(follow(&map_history, 1), (3, MetaIndex(9)));
        assert_eq!(follow(&map_history, 0), (1, MetaIndex(9)));
        // No map ever had this index here.
        assert_eq!(follow(&map_history, 4), (1, MetaIndex(9)));
        assert_eq!(follow(&map_history, 30), (0, MetaIndex(30)), "the watcher is ahead");
    }

    #[test]
    fn steps_take_a_bounded_number_of_bytes() {
        let step = map_history(1 << 20, &[1, 2]).recent.locked().steps[1].encoded.len();
        let map_history = map_history(3 * step, &[1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(follow(&map_history, 4), (3, MetaIndex(7)));
        assert_eq!(follow(&map_history, 3), (1, MetaIndex(7)), "the whole map");
        assert_eq!(map_history.recent.locked().bytes, 3 * step);
    }

    #[test]
    fn no_steps_lead_to_a_map_that_came_as_a_whole() {
        let map_history = map_history(1 << 20, &[1, 2, 3]);
        map_history.replace(&map(8));
        assert_eq!(follow(&map_history, 3), (1, MetaIndex(8)));
        let next = map(9);
        map_history.publish(&next, vec![MapDelta::between(&map(8), &next)]);
        assert_eq!(follow(&map_history, 8), (1, MetaIndex(9)));
        assert_eq!(follow(&map_history, 3), (1, MetaIndex(9)));
        let whole = map_history.since(MetaIndex(3)).updates.remove(0).1;
        assert!(matches!(postcard::from_bytes(&whole).unwrap(), MapUpdate::Whole(_)));
    }
}
