//! The tag index selects the same series as a check of each key.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{point::key::series_key, select::Matcher};
use regex::bytes::Regex;

use super::{set::IdSet, *};
use crate::lmdb::{EnvError, EnvLimits, Environment};

fn environment(dir: &std::path::Path) -> Environment<1> {
    let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 32, readers: 8 };
    Environment::open(dir, limits, ["index"]).unwrap()
}

fn add(env: &Environment<1>, series: &[(SeriesId, Vec<u8>)], max: usize) {
    let postings = NewPostings::of(series.iter().map(|(id, key)| (*id, &key[..])));
    let mut from = 0;
    while from < postings.len() {
        let to = postings.fitting_range_end(from, max);
        env.write(|txn, [index]| postings.put(txn, index, from..to)).unwrap();
        from = to;
    }
}

fn select(env: &Environment<1>, measurement: &[u8], condition: &Matcher) -> Option<IdSet> {
    let mut selection = tag_search::TagSearch::new(measurement, condition)?;
    loop {
        let done = env.read(|txn, [index]| selection.advance(txn, index).map_err(|e| env.wrap(e)));
        if let Some(set) = done.unwrap() {
            return Some(set);
        }
    }
}

fn name() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => prop::collection::vec(prop_oneof![Just(b'a'), Just(b'b'), Just(b','), Just(0)], 1..3),
        1 => (140_usize..160, 0_u8..2).prop_map(|(len, last)| {
            [vec![b'x'; len], vec![b'a' + last]].concat()
        }),
        1 => (70_usize..78, 0_u8..2).prop_map(|(len, last)| [vec![0; len], vec![last]].concat()),
    ]
}

/// Generates names that are valid in a key. Here they all begin with a letter.
fn said(name: Vec<u8>) -> Vec<u8> {
    [b"n".to_vec(), name].concat()
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    let tags = prop::collection::btree_map(0_u8..3, name(), 0..3);
    (0_u8..2, tags, 0_u8..6).prop_map(|(measurement, tags, long)| {
        let name = if long == 0 { vec![b'm'; 200] } else { vec![b'm', measurement] };
        let tags: Vec<_> =
            tags.into_iter().map(|(tag, value)| (tag_name(tag), said(value))).collect();
        series_key(&name, &tags).unwrap()
    })
}

fn tag_name(tag: u8) -> Vec<u8> {
    // One name is too long to be stored in full.
    if tag == 2 { vec![b't'; 170] } else { vec![b't', b'0' + tag] }
}

fn test() -> impl Strategy<Value = Matcher> {
    let value = prop_oneof![Just(Vec::new()), name().prop_map(said)].prop_map(Bytes::from);
    let values = prop::collection::btree_set(value, 1..3);
    let patterns = prop_oneof![Just("^na"), Just("^(nb|)$"), Just("b$"), Just("x"), Just("^$")];
    (0_u8..3, any::<bool>(), values, patterns).prop_map(|(tag, exact, values, pattern)| {
        if exact {
            Matcher::TagIn(tag_name(tag).into(), values.into_iter().collect())
        } else {
            Matcher::TagMatches(tag_name(tag).into(), Regex::new(pattern).unwrap())
        }
    })
}

fn condition() -> impl Strategy<Value = Matcher> {
    test().prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 1..3).prop_map(Matcher::All),
            prop::collection::vec(inner.clone(), 0..3).prop_map(Matcher::Any),
            inner.prop_map(|inner| Matcher::Not(Box::new(inner))),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn names_read_back_unless_they_were_cut(name in name(), rest: u64) {
        let mut form = Vec::new();
        put_name(&mut form, &name);
        prop_assert!(form.len() <= NAME_MAX);
        form.extend(rest.to_be_bytes());
        let (found, tail) = take_name(&form).unwrap();
        prop_assert_eq!(tail, rest.to_be_bytes());
        prop_assert_eq!(found.as_deref(), is_exact(&name).then_some(&name[..]));
    }

    #[test]
    fn chunks_read_back(ids in prop::collection::btree_set(any::<u64>(), 1..300), shift in 0_u32..64) {
        let ids: std::collections::BTreeSet<u64> = ids.iter().map(|id| id >> shift >> 1).collect();
        let ids: Vec<u64> = ids.into_iter().collect();
        let mut rest = &ids[..];
        while let Some(first) = rest.first() {
            let (value, count) = chunk::encode(rest);
            prop_assert!(value.len() <= chunk::MAX_BYTES);
            prop_assert!(count >= rest.len().min(64));
            prop_assert_eq!(chunk::count(&value), count);
            prop_assert_eq!(chunk::decode(*first, &value), Some(rest[..count].to_vec()));
            rest = &rest[count..];
        }
    }

    #[test]
    fn any_bytes_are_no_harm(first: u64, value in prop::collection::vec(any::<u8>(), 0..40)) {
        if let Some(ids) = chunk::decode(first, &value) {
            prop_assert!(ids.is_sorted_by(|a, b| a < b));
        }
        take_name(&value);
    }

    #[test]
    fn no_wanted_series_is_missed_and_what_is_in_full_is_exact(
        keys in prop::collection::vec(key(), 1..80), splits in prop::collection::vec(1_usize..40, 1..4),
        conditions in prop::collection::vec(condition(), 12), long: bool, max in 100_usize..4000,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let env = environment(dir.path());
        let keys: std::collections::BTreeSet<Vec<u8>> = keys.into_iter().collect();
        let series: Vec<(SeriesId, Vec<u8>)> = (1..).zip(keys).collect();
        let mut rest = &series[..];
        for split in splits.into_iter().chain([usize::MAX]) {
            let (some, more) = rest.split_at(split.min(rest.len()));
            add(&env, some, max);
            rest = more;
        }
        let measurement = if long { vec![b'm'; 200] } else { b"m\x01".to_vec() };
        for condition in conditions {
            let wanted = series.iter().filter(|(_, key)| {
                measurement_of(key) == measurement && condition.decide(key) == Some(true)
            });
            let wanted: Vec<SeriesId> = wanted.map(|(id, _)| *id).collect();
            let selected = select(&env, &measurement, &condition);
            if let Some(selected) = &selected {
                prop_assert!(wanted.iter().all(|id| selected.contains(*id)), "{:?}", condition);
                prop_assert_eq!(selected.iter().count(), selected.len());
            }
            // With several tests and so few series, the index leaves the later ones to the check of
            // keys.
            if let Matcher::TagIn(tag, _) | Matcher::TagMatches(tag, _) = &condition
                && !long
                && tag.len() < 150
            {
                let found: Vec<_> = selected.unwrap().iter().collect();
                let is_short = |id: &SeriesId| {
                    tags_of(&series[*id as usize - 1].1).all(|(_, value)| is_exact(value))
                };
                let short = found.into_iter().filter(is_short);
                prop_assert!(short.eq(wanted.into_iter().filter(is_short)), "{:?}", condition);
            }
        }
    }
}

#[test]
fn many_series_of_one_value_and_many_values_of_one_tag() {
    let dir = tempfile::tempdir().unwrap();
    let env = environment(dir.path());
    let key = |id: u64| format!("m,host=h{id},os=linux,rack={}", id % 7).into_bytes();

    for fold in 0..4_u64 {
        let series: Vec<_> =
            (fold * 5000 + 1..=fold * 5000 + 5000).map(|id| (id, key(id))).collect();
        add(&env, &series, 64 << 10);
    }

    let count = |condition| select(&env, b"m", &condition).unwrap().len();
    let is = |tag: &'static str, values: &[&'static str]| {
        Matcher::TagIn(tag.into(), values.iter().map(|value| Bytes::from(*value)).collect())
    };
    let hosts = |pattern| Matcher::TagMatches("host".into(), Regex::new(pattern).unwrap());
    let not = |condition| Matcher::Not(Box::new(condition));

    assert_eq!(count(is("os", &["linux"])), 20_000);
    assert_eq!(count(is("host", &["h17", "h19999"])), 2);
    assert_eq!(count(hosts("^h1..$")), 100);
    assert_eq!(count(is("rack", &["", "3"])), 20_000 / 7);
    assert_eq!(count(is("none", &[""])), 20_000);
    assert_eq!(count(not(is("os", &["linux"]))), 0);
    assert_eq!(count(not(hosts("^h1..$"))), 19_900);
    assert_eq!(count(Matcher::Any(vec![hosts("^h1..$"), is("host", &["h17", "h100"])])), 101);
    assert_eq!(count(Matcher::All(vec![is("rack", &["3"]), not(is("host", &["h3"]))])), 2856);
    assert_eq!(count(not(Matcher::Any(vec![is("rack", &["3"]), is("host", &["h4"])]))), 17_142);

    // The cheap test finishes first, and the expensive one is left to the check of two keys.
    assert_eq!(count(Matcher::All(vec![hosts("^none$"), is("host", &["h17", "h18"])])), 2);

    let bytes = env
        .read(|txn, [index]| -> Result<_, EnvError> {
            let mut entries = 0;
            let mut bytes = 0;
            for entry in index.iter(txn).unwrap() {
                let (key, value) = entry.unwrap();
                assert!(key.len() + value.len() < 2000);
                entries += 1;
                bytes += value.len();
            }
            assert!(entries < 20_100, "{entries}");
            Ok(bytes)
        })
        .unwrap();

    // Consecutive ids take almost no space.
    assert!(bytes < 20_000, "{bytes}");
}

#[test]
fn the_specification_s_keys_and_chunks() {
    use quorate_test_support::spec::{unhex, vectors};

    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    for vector in vectors("shard-index-key") {
        let name = |key: &str| unhex(vector.one(key));
        let prefix = value_prefix(&tag_prefix(&name("measurement"), &name("tag")), &name("value"));
        let key = chunk_key(&prefix, vector.number("first"));
        assert_eq!(key, vector.bytes, "{}: {}", vector.name, hex(&key));
    }
    for vector in vectors("shard-index-chunk") {
        let ids: Vec<SeriesId> =
            vector.one("ids").split(' ').map(|id| id.parse().unwrap()).collect();
        let (value, count) = chunk::encode(&ids);
        assert_eq!((&value, count), (&vector.bytes, ids.len()), "{}: {}", vector.name, hex(&value));
        assert_eq!(chunk::decode(ids[0], &vector.bytes), Some(ids));
    }
    for vector in vectors("shard-index-chunk-bad") {
        assert_eq!(chunk::decode(1, &vector.bytes), None, "{}", vector.name);
    }
}
