//! A union has the names of its shards, wherever its rounds and pages end, and whatever the cache
//! has from earlier lists.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    id::ShardId,
    point::Point,
    select::{Condition, Listed, Matcher},
};

use super::{
    list::{batch_in, condition, listed, measurement, point},
    naive::{self, Event, event},
    select::config,
    support::{Journal, fold, now, open, scratch},
};
use crate::{Config, ListQuestion, Listing, ShardStore, TimeSlice, UnionListing};

#[derive(Debug)]
struct Asked {
    measurement: Option<String>,
    condition: Condition,
    listed: Listed,
}

impl Asked {
    /// Lists the union as a client does, with a new read for each page.
    fn union(&self, store: &ShardStore, shards: &[u64], page_bytes: usize) -> Vec<Bytes> {
        let question = ListQuestion {
            measurement: self.measurement.clone().map(Bytes::from),
            encoded_condition: format!("{:?}", self.condition).into(),
            listed: self.listed.clone(),
        };
        let matcher = Matcher::new(&self.condition).unwrap();
        let shards: Vec<_> = shards.iter().map(|id| store.access(ShardId(*id)).unwrap()).collect();
        let mut names: Vec<Bytes> = Vec::new();
        loop {
            let after = names.last().cloned();
            let mut listing =
                UnionListing::begin(&shards, &question, matcher.clone(), after, page_bytes)
                    .unwrap();
            let before = names.len();
            while names.len() == before {
                let page = listing.page(TimeSlice::spent());
                names.extend(page.into_iter().map(|located| located.unwrap().name));
                if listing.is_over() {
                    return names;
                }
            }
        }
    }

    fn shard_by_shard(&self, store: &ShardStore, shards: &[u64]) -> Vec<Bytes> {
        let matcher = Matcher::new(&self.condition).unwrap();
        let mut names = BTreeSet::new();
        for id in shards {
            let access = store.access(ShardId(*id)).unwrap();
            let series = (self.measurement.clone().map(Bytes::from), matcher.clone(), None);
            let mut listing = Listing::begin(access, series, self.listed.clone(), None, usize::MAX);
            while !listing.is_over() {
                names.extend(listing.page(TimeSlice::default()).into_iter().map(Result::unwrap));
            }
        }
        names.into_iter().collect()
    }
}

fn asked() -> impl Strategy<Value = Asked> {
    (prop::option::of(measurement()), condition(), listed())
        .prop_map(|(measurement, condition, listed)| Asked { measurement, condition, listed })
}

proptest! {
    #![proptest_config(naive::cases(12))]
    #[test]
    fn a_union_has_the_names_of_the_lists_of_its_shards(
        writes in prop::collection::vec((1_u64..5, prop::collection::vec(point(), 1..20), event()), 4..9),
        subsets in prop::collection::vec((prop::collection::vec(1_u64..5, 1..6), 1_usize..400), 2),
        questions in prop::collection::vec(asked(), 3),
        config in config(),
    ) {
        let dir = scratch();
        let store = open(config, dir.path());
        let mut journal = Journal::default();
        for (id, points, event) in writes {
            let shard = ShardId(id);
            journal.append(&store, shard, batch_in(shard, &points));
            match event {
                Event::Nothing => {}
                Event::Dense => now(store.densify(shard)).unwrap(),
                _ => fold(&store, shard).unwrap(),
            }
            for asked in &questions {
                for (shards, page_bytes) in &subsets {
                    let expected = asked.shard_by_shard(&store, shards);
                    prop_assert_eq!(asked.union(&store, shards, *page_bytes), expected, "{:?}", asked);
                }
            }
        }
    }
}

#[test]
fn lists_that_exceed_the_cache_are_complete_and_leave_it_within_its_memory() {
    const READ_BYTES: usize = 4 << 20;
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    store.limit_reads(READ_BYTES);
    let mut journal = Journal::default();
    let shards = [1, 2, 3];
    for shard in shards.map(ShardId) {
        let point = |host| {
            let host = format!("{:0>100}", host * shard.0);
            Point::builder("m").tag("host", host).field("v", 1_i64).at(0).unwrap()
        };
        let points: Vec<Point> = (0..700_u64).map(point).collect();
        journal.append(&store, shard, batch_in(shard, &points));
        fold(&store, shard).unwrap();
    }
    for other_tag in ["a", "a", "b", "c", "d"] {
        let listed = Listed::TagValues(vec!["host".into(), other_tag.into()]);
        let asked = Asked { measurement: None, condition: Condition::default(), listed };
        assert!(asked.union(&store, &shards, 1 << 20) == asked.shard_by_shard(&store, &shards));
        // Spare memory is a quarter of that for reads, and the cache may take a tenth.
        assert!(store.lease().cover(READ_BYTES / 100 * 15));
        assert!(!store.lease().cover(READ_BYTES / 100 * 22));
    }
}

#[test]
fn a_remembered_list_gets_the_tags_of_later_batches() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    let tagged = |key, value| Point::builder("m").tag(key, value).field("v", 1.0).at(1).unwrap();
    journal.append(&store, ShardId(1), batch_in(ShardId(1), &[tagged("a b", "known")]));
    fold(&store, ShardId(1)).unwrap();

    let lists = [Listed::TagKeys, Listed::TagValues(vec!["a b".into()]), Listed::TagValues(vec![])];
    for (key, value) in [("a b", "known"), ("a b", "known"), ("a b", "x,y"), ("other", "z")] {
        journal.append(&store, ShardId(1), batch_in(ShardId(1), &[tagged(key, value)]));
        for listed in lists.clone() {
            let asked = Asked { measurement: None, condition: Condition::default(), listed };
            assert_eq!(asked.union(&store, &[1], 4_096), asked.shard_by_shard(&store, &[1]));
        }
    }
}

#[test]
fn a_shard_keeps_the_names_that_another_shard_has_brought_into_the_cache() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    for (shard, hosts) in [(ShardId(1), ["a", "b", "d"]), (ShardId(2), ["b", "c", "d"])] {
        let point = |host| Point::builder("m").tag("host", host).field("v", 1_i64).at(0).unwrap();
        journal.append(&store, shard, batch_in(shard, &hosts.map(point)));
        fold(&store, shard).unwrap();
    }

    let listed = Listed::TagValues(vec!["host".into()]);
    let asked = Asked { measurement: None, condition: Condition::default(), listed };
    for shards in [&[1, 2][..], &[1], &[2]] {
        assert_eq!(asked.union(&store, shards, 1 << 20), asked.shard_by_shard(&store, shards));
    }
}
