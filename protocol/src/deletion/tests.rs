//! Compares the indexed filter with the plain definition of a covered value.

use proptest::{prelude::*, test_runner::RngSeed};

use super::*;
use crate::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    change::Change,
    id::{Epoch, ShardId},
    map::{Database, Group, Policy, Shard, ShardPlace},
    point::{Point, key::measurement_of},
    select::Comparison,
};

const POLICY: PolicyId = PolicyId(1);
const NAMES: [&str; 2] = ["a b", "m"];
const VALUES: [&str; 3] = ["", "x", "y,="];

fn deletion(id: u64, predicate: Predicate, version: u64, retired: Vec<FieldId>) -> Deletion {
    let request = DeletionRequest { nonce: 0, database: DatabaseId(1), predicate, drops: false };
    let index = MetaIndex(id);
    let next_group = GroupId(1);
    let id = DeletionId(id);
    let version = Version(version);
    Deletion { id, request, version, retired, index, at_ns: 0, next_group }
}

fn set(deletions: impl IntoIterator<Item = Deletion>) -> Deletions {
    let mut set = Deletions::new(DatabaseId(1));
    for deletion in deletions {
        set.insert(deletion).unwrap();
    }
    set
}

fn listing(names: &[&str]) -> Condition {
    let values = names.iter().map(|name| Bytes::copy_from_slice(name.as_bytes())).collect();
    Condition::TagIn { key: Bytes::from_static(MEASUREMENT_KEY), values }
}

fn conditions() -> impl Strategy<Value = Condition> {
    let key = || prop::sample::select(&["k 1", "k2"][..]);
    let leaf = prop_oneof![
        (key(), prop::sample::select(&VALUES[..])).prop_map(|(k, v)| Condition::tag(k, v)),
        key().prop_map(|key| Condition::tag_matches(key, "^y")),
        prop::sample::subsequence(&NAMES[..], 1..=2).prop_map(|names| listing(&names)),
        Just(Condition::tag_matches(MEASUREMENT_KEY, "^a b$")),
    ];
    leaf.prop_recursive(2, 6, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Condition::All),
            prop::collection::vec(inner.clone(), 0..3).prop_map(Condition::Any),
            inner.prop_map(|inner| !inner),
        ]
    })
}

fn predicates() -> impl Strategy<Value = Predicate> {
    let name = |names: &'static [&'static str]| {
        prop::option::of(prop::sample::select(names).prop_map(Bytes::from))
    };
    let policy = prop::option::of((1..3_u32).prop_map(PolicyId));
    (policy, name(&NAMES), name(&["f", "g"]), conditions(), 0..3_i64, 1..4_i64).prop_map(
        |(policy, measurement, field, tags, from, length)| Predicate {
            policy,
            measurement,
            field,
            tags,
            from,
            to: from + length,
        },
    )
}

/// A part of version 5 with every series, three times and two fields. The id of a field is its
/// first letter.
fn part() -> EncodedBatch {
    let mut batch = Batch::new();
    for (name, one, two, time) in
        (0..54).map(|n| (NAMES[n % 2], VALUES[n / 2 % 3], VALUES[n / 6 % 3], n as i64 / 18))
    {
        let tags = [("k 1", one), ("k2", two)].into_iter().filter(|(_, value)| !value.is_empty());
        let point = tags.fold(Point::builder(name), |point, (key, value)| point.tag(key, value));
        let point = if time == 1 { point } else { point.field("g", "text") };
        batch.push(&point.field("f", time).at(time).unwrap());
    }
    let header = PartHeader { version: Version(5), policy: POLICY, ..PartHeader::default() };
    let id = |_: &[u8], field: &[u8], _| Some(FieldId(field[0].into()));
    EncodedBatch::parse(encode_part(&batch, &header, Selection::All, &id).unwrap()).unwrap()
}

/// The series, time and field of each value, ascending.
fn values(part: Option<&EncodedBatch>) -> Vec<(Bytes, i64, Bytes)> {
    let mut values = Vec::new();
    for (key, _, rows) in part.into_iter().flat_map(|part| part.decode().unwrap().into_rows()) {
        for column in &rows.columns {
            let times = rows.times.iter().enumerate().filter(|(row, _)| column.present.get(*row));
            values.extend(times.map(|(_, time)| (key.clone(), *time, column.name.clone())));
        }
    }
    values.sort();
    values
}

fn is_match(predicate: &Predicate, value: &(Bytes, i64, Bytes)) -> bool {
    let (key, time, field) = value;
    let name = crate::point::key::unescape_measurement(measurement_of(key));
    let escaped = measurement_of(key);
    let named = [escaped, b",", MEASUREMENT_KEY, b"=", escaped, &key[escaped.len()..]].concat();
    predicate.overlaps(POLICY, *time, time + 1)
        && predicate.measurement.as_ref().is_none_or(|own| *own == name)
        && predicate.field.as_ref().is_none_or(|own| own == field)
        && predicate.matcher().unwrap().decide(&named) == Some(true)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_part_loses_exactly_the_covered_values(
        drawn in prop::collection::vec((predicates(), 4..7_u64), 1..5),
    ) {
        let records = (1..).zip(&drawn).map(|(id, (predicate, version))| deletion(id, predicate.clone(), *version, Vec::new()));
        let mut deletions = set(records);
        deletions.remove(&[DeletionId(2)]);
        let stays = |value: &(Bytes, i64, Bytes)| {
            !deletions.iter().any(|deletion| deletion.version.0 >= 5 && is_match(deletion.predicate(), value))
        };
        let (kept, gone): (Vec<_>, Vec<_>) = values(Some(&part())).into_iter().partition(stays);
        let stripped = deletions.subset(DeletionId(0), |_| true).strip(part()).unwrap();
        prop_assert_eq!(values(stripped.kept.as_ref()), kept);

        let decoded = part().decode().unwrap();
        let mut received = CoveredRows::default();
        received.add(&deletions.strip(part()).unwrap().covered.into_payload());
        let mut named: Vec<_> = received.rows(&decoded).map(|(series, time)| (series.key.clone(), time)).collect();
        let mut expected: Vec<_> = gone.into_iter().map(|(key, time, _)| (key, time)).collect();
        named.sort();
        expected.dedup();
        prop_assert_eq!(named, expected);
    }

    #[test]
    fn the_index_finds_every_included_record(drawn in prop::collection::vec(predicates(), 1..30)) {
        let mut deletions = set((1..).zip(&drawn).map(|(id, predicate)| deletion(id, predicate.clone(), id, Vec::new())));
        for one in drawn {
            let wider = Predicate { field: None, policy: None, from: 0, ..one.clone() };
            let mut found: Vec<_> = deletions.included_in(&wider).iter().map(|deletion| deletion.id).collect();
            found.sort_unstable();
            let plain = deletions.iter().filter(|deletion| wider.includes(deletion.predicate()));
            let expected: Vec<_> = plain.map(|deletion| deletion.id).collect();
            prop_assert_eq!(&found, &expected);
            deletions.remove(&found);
            prop_assert_eq!(deletions.weight(), deletions.iter().map(Deletion::weight).sum::<usize>());
            prop_assert_eq!(deletions.version().0, deletions.newest().0);
        }
        prop_assert!(deletions.is_empty() && deletions.of_nonce(0).is_none() && !deletions.concern(b"m"));
    }

    #[test]
    fn a_list_of_measurements_covers_exactly_its_names(one in r"[a,= \\]{0,4}a", other in r"[a,= \\]{0,4}a") {
        let predicate = Predicate { tags: listing(&[&one]), ..Predicate::default() };
        let deletions = set([deletion(1, predicate, 1, Vec::new())]);
        for name in [&one, &other] {
            let key = crate::point::key::series_key(name.as_bytes(), &[("k", "v")]).unwrap();
            prop_assert_eq!(deletions.cover(POLICY, &key).is_empty(), *name != one);
        }
    }

    #[test]
    fn a_predicate_matches_all_that_it_claims_to_include(one in predicates(), other in predicates()) {
        let widened = Predicate { tags: Condition::default(), policy: None, ..other.clone() };
        let narrowed = Predicate { tags: one.tags.clone().and(other.tags.clone()), ..one.clone() };
        prop_assert!(widened.includes(&other));
        for other in [other, narrowed].iter().filter(|other| one.includes(other)) {
            let all = values(Some(&part()));
            prop_assert!(all.iter().all(|value| is_match(&one, value) || !is_match(other, value)));
        }
    }
}

#[test]
fn a_drop_covers_its_ids_in_every_version_and_its_name_up_to_its_own() {
    let measurement = Some("m".into());
    let field = Some("f".into());
    let predicate = Predicate { measurement, field, ..Predicate::default() };
    let deletions = set([deletion(1, predicate, 5, vec![FieldId(7)])]);
    let cover = deletions.cover(POLICY, b"m,k=v");
    assert!(cover.covers(FieldId(7), b"f", 0, Version(9)));
    assert!(cover.covers(FieldId(8), b"f", 0, Version(5)), "a spool registered the name again");
    assert!(!cover.covers(FieldId(8), b"f", 0, Version(6)));
    assert!(!cover.covers(FieldId(9), b"g", 0, Version(1)));
    assert!(!cover.within(0..=0, Version(9)).is_empty());
}

#[test]
fn ten_thousand_deletions_cost_another_series_next_to_nothing() {
    let deletions = set((1..=10_000).map(|n| {
        let tags = Condition::tag("dc", "eu").and(Condition::tag("host", format!("h{n}")));
        let measurement = (n % 2 == 0).then(|| "cpu".into());
        deletion(n, Predicate { measurement, tags, ..Predicate::default() }, n, Vec::new())
    }));
    assert!(deletions.work(b"cpu,dc=eu,host=other") <= 2);
    assert_eq!(deletions.work(b"mem,dc=us,host=other"), 0);
    let cover = deletions.cover(POLICY, b"cpu,dc=eu,host=h42");
    let covers = |version| cover.covers(FieldId(1), b"f", 9, Version(version));
    assert!(covers(42) && !covers(43));
    assert_eq!((deletions.newest(), deletions.version()), (DeletionId(10_000), Version(10_000)));
}

#[test]
fn a_new_deletion_is_compared_with_few_of_the_earlier_ones() {
    let of_host = |n: i64| Predicate {
        tags: Condition::tag("host", format!("h{n}")),
        ..Predicate::default()
    };
    let of_time = |n: i64| Predicate { from: n, to: n + 1, ..of_host(0) };
    let of_name =
        |n: i64| Predicate { measurement: Some(format!("m{n}").into()), ..Predicate::default() };
    let all = (1..=500).flat_map(|n| [of_host(n), of_time(n), of_name(n)]);
    let deletions =
        set((1..).zip(all).map(|(id, predicate)| deletion(id, predicate, id, Vec::new())));
    for new in [of_host(7), of_time(7), of_name(7)] {
        assert_eq!(deletions.may_be_included_in(&new).len(), 1);
    }
}

#[test]
fn a_request_that_cannot_be_meant_is_refused() {
    let check = |predicate, drops| {
        DeletionRequest { nonce: 0, database: DatabaseId(1), predicate, drops }.check()
    };
    let cpu = || Predicate { measurement: Some("cpu".into()), ..Predicate::default() };
    assert_eq!(check(cpu(), true), Ok(()));
    let listed = |tags| Predicate { tags, ..Predicate::default() };
    assert_eq!(check(listed(listing(&["a", "b"])), true), Ok(()));
    let partial = listing(&["a"]).and(Condition::tag("k", "v"));
    assert_eq!(check(listed(partial), true), Err(DeletionError::PartialDrop));
    assert_eq!(check(Predicate::default(), true), Err(DeletionError::PartialDrop));
    assert_eq!(check(Predicate { from: 0, ..cpu() }, true), Err(DeletionError::PartialDrop));
    assert_eq!(check(Predicate { from: 1, to: 1, ..cpu() }, false), Err(DeletionError::EmptyRange));
    let nameless = Predicate { measurement: Some(Bytes::new()), ..cpu() };
    assert_eq!(check(nameless, false), Err(DeletionError::EmptyName));
    let tags = Condition::field("v", Comparison::Less, 1.0);
    assert_eq!(
        check(Predicate { tags, ..cpu() }, false),
        Err(DeletionError::TestsField("v".into()))
    );
}

fn ids<'d>(deletions: impl IntoIterator<Item = &'d Deletion>) -> Vec<u64> {
    deletions.into_iter().map(|deletion| deletion.id.0).collect()
}

fn tagged(tags: Condition) -> Predicate {
    Predicate { tags, ..Predicate::default() }
}

fn named(measurement: &'static str) -> Predicate {
    Predicate { measurement: Some(measurement.into()), ..Predicate::default() }
}

fn dropping(id: u64, predicate: Predicate, retired: Vec<FieldId>) -> Deletion {
    let mut record = deletion(id, predicate, 5, retired);
    record.request.drops = true;
    record
}

/// One step of a set's history. Ids, subjects and nonces come from small ranges, so they repeat.
#[derive(Clone, Debug)]
enum Step {
    Insert { id: u64, subject: usize, from: i64, nonce: u128 },
    Remove(u64),
}

fn steps() -> impl Strategy<Value = Step> {
    let insert = (1..7_u64, 0..3_usize, 0..4_i64, 0..4_u128)
        .prop_map(|(id, subject, from, nonce)| Step::Insert { id, subject, from, nonce });
    prop_oneof![2 => insert, 1 => (1..7_u64).prop_map(Step::Remove)]
}

fn assert_has_records(deletions: &Deletions, plain: &BTreeMap<u64, Deletion>) {
    assert!(deletions.iter().eq(plain.values()));
    assert_eq!(deletions.len(), plain.len());
    assert_eq!(deletions.is_empty(), plain.is_empty());

    for id in 0..8 {
        let later = deletions.after(DeletionId(id)).map(|(record, _)| record);
        assert!(later.eq(plain.range(id + 1..).map(|(_, record)| record)));
        let last = plain.range(..=id).next_back().map(|(_, record)| record);
        assert_eq!(deletions.last_up_to(DeletionId(id)), last);
    }
    for nonce in 0..5 {
        let first = plain.values().find(|record| record.request.nonce == nonce);
        assert_eq!(deletions.of_nonce(nonce), first);
    }

    // A set does not depend on the order in which it was built.
    let rebuilt = set(plain.values().cloned());
    assert_eq!(*deletions, rebuilt);
    assert_eq!(deletions.shared_weight(), rebuilt.shared_weight());
    assert_eq!(deletions.version(), rebuilt.version());
    for series in [&b"m"[..], b"m,k=x", b"other,k=x"] {
        let cover = deletions.cover(POLICY, series);
        assert_eq!(cover.deletions(), rebuilt.cover(POLICY, series).deletions());
        assert_eq!(deletions.work(series), rebuilt.work(series), "the index has stale records");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_set_agrees_with_a_plain_map_after_any_history(history in prop::collection::vec(steps(), 1..24)) {
        let subjects = [named("m"), tagged(Condition::tag("k", "x")), tagged(listing(&["m"]))];
        let mut deletions = Deletions::new(DatabaseId(1));
        let mut plain = BTreeMap::new();
        for step in history {
            let old = deletions.clone();
            let old_plain = plain.clone();
            match step {
                Step::Insert { id, subject, from, nonce } => {
                    let predicate = Predicate { from, to: from + 2, ..subjects[subject].clone() };
                    let mut record = deletion(id, predicate, id % 4, Vec::new());
                    record.request.nonce = nonce;
                    deletions.insert(record.clone()).unwrap();
                    plain.insert(id, record);
                }
                Step::Remove(id) => {
                    deletions.remove(&[DeletionId(id)]);
                    plain.remove(&id);
                }
            }

            assert_has_records(&deletions, &plain);
            prop_assert_eq!(deletions == old, plain == old_plain);
            let added = plain.values().filter(|record| !old_plain.contains_key(&record.id.0));
            prop_assert_eq!(ids(deletions.missing_in(&old)), ids(added));
        }
    }
}

#[test]
fn sets_of_different_databases_differ() {
    let deletions = Deletions::new(DatabaseId(2));
    assert_eq!(deletions.database(), DatabaseId(2));
    assert_ne!(deletions, Deletions::new(DatabaseId(1)));
}

#[test]
fn an_empty_range_is_refused_even_if_its_subject_is_known() {
    let mut deletions = set([deletion(1, named("m"), 1, Vec::new())]);
    let before = deletions.clone();
    for to in [2, 3] {
        let empty = deletion(1, Predicate { from: 3, to, ..named("m") }, 1, Vec::new());
        assert_eq!(deletions.insert(empty), Err(DeletionError::EmptyRange));
        assert_eq!(deletions, before);
    }
}

#[test]
fn a_search_finds_exactly_the_records_within_its_reach() {
    // Each of the two measurements has enough records for several chunks of the index.
    let measurement_of_id = |id: u64| if id.is_multiple_of(2) { "even" } else { "odd" };
    let deletions = set((1..=400).map(|id| {
        let from = i64::try_from(id).unwrap();
        let predicate = Predicate { from, to: from + 3, ..named(measurement_of_id(id)) };
        deletion(id, predicate, id, Vec::new())
    }));

    for times in [0..=500, 0..=0, 130..=130, 60..=270, 402..=402, 403..=500] {
        for (lowest, after) in [(0, 0), (129, 0), (0, 64), (0, 128), (100, 201), (401, 0)] {
            let reach = Reach::of(&times, Version(lowest)).after(DeletionId(after));
            let plain = deletions.iter().filter(|record| {
                record.id.0 > after
                    && record.version.0 >= lowest
                    && record.predicate().overlaps(POLICY, *times.start(), times.end() + 1)
            });
            let expected = ids(plain);
            assert_eq!(ids(deletions.within(reach).map(|(record, _)| record)), expected);

            for name in ["even", "odd"] {
                let mut own = expected.clone();
                own.retain(|id| measurement_of_id(*id) == name);
                let cover = deletions.cover_within(POLICY, name.as_bytes(), reach);
                assert_eq!(ids(cover.deletions().iter().copied()), own, "{name}: {reach:?}");
                assert_eq!(deletions.reaches(POLICY, name.as_bytes(), reach), !own.is_empty());
            }
        }
    }
}

#[test]
fn a_series_is_not_tested_for_lists_of_other_hosts() {
    let either = |key, one, other| Condition::tag(key, one).or(Condition::tag(key, other));
    for tags in
        [either("host", "a", "b"), either("dc", "eu", "us").and(Condition::tag("host", "a"))]
    {
        let deletions = set([deletion(1, tagged(tags), 1, Vec::new())]);
        assert_eq!(deletions.work(b"cpu,dc=eu,host=other"), 0);
        assert!(!deletions.cover(POLICY, b"cpu,dc=eu,host=a").is_empty());
    }
}

/// Asserts that, of a few fields in some policies and measurements, the set retires exactly the
/// expected ones.
fn assert_retires(deletions: &Deletions, expected: impl Fn(PolicyId, &str, u32, &str) -> bool) {
    let newer = Version(deletions.version().0 + 1);
    for policy in [POLICY, PolicyId(2)] {
        for (measurement, escaped) in [("a b", &br"a\ b"[..]), ("m", b"m"), ("other", b"other")] {
            for (id, name) in [(2, "f"), (3, "f"), (4, "g"), (5, "f"), (6, "f")] {
                let field = (FieldId(id), name.as_bytes());
                let may_cover = |version| {
                    deletions.may_cover_in((policy, escaped), version, [field].into_iter())
                };
                let answers = [
                    deletions.retires(policy, measurement.as_bytes(), field),
                    deletions.cover(policy, escaped).covers(FieldId(id), name.as_bytes(), 0, newer),
                    may_cover(newer),
                ];
                let is_retired = expected(policy, measurement, id, name);
                assert_eq!(answers, [is_retired; 3], "{policy}, {measurement}, {id}");
                assert!(may_cover(deletions.version()));
            }
        }
    }
}

#[test]
fn a_drop_retires_ids_only_in_its_policy_measurements_and_field() {
    // These have higher ids, so that the highest retired id alone never decides.
    let unrelated = (1..).zip(["u", "v", "w", "x", "y", "z"]);
    let unrelated =
        set(unrelated.map(|(id, name)| dropping(id, named(name), Deletion::all_up_to(FieldId(9)))));
    let in_policy = |predicate| Predicate { policy: Some(POLICY), ..predicate };
    let of_field = |predicate| Predicate { field: Some("f".into()), ..predicate };
    let listed = vec![FieldId(3), FieldId(5)];
    let bound = Deletion::all_up_to(FieldId(5));

    for (predicate, measurements) in [
        (named("a b"), &["a b"][..]),
        (of_field(named("m")), &["m"]),
        (in_policy(tagged(listing(&NAMES))), &NAMES),
        (in_policy(of_field(named("a b"))), &["a b"]),
        (of_field(Predicate::default()), &["a b", "m", "other"]),
    ] {
        for (retired, retired_ids) in [(&listed, &[3, 5][..]), (&bound, &[2, 3, 4, 5])] {
            let mut deletions = unrelated.clone();
            deletions.insert(dropping(7, predicate.clone(), retired.clone())).unwrap();
            assert_retires(&deletions, |policy, measurement, id, name| {
                predicate.policy.is_none_or(|own| own == policy)
                    && measurements.contains(&measurement)
                    && predicate.field.as_ref().is_none_or(|own| own == name)
                    && retired_ids.contains(&id)
            });

            deletions.remove(&[DeletionId(7)]);
            assert_retires(&deletions, |_, _, _, _| false);
        }
    }
}

#[test]
fn only_newer_values_of_newer_fields_pass_the_quick_test() {
    let deletions = set([dropping(1, named("m"), vec![FieldId(7)])]);
    for (version, field, may_cover) in [(5, 8, true), (6, 7, true), (6, 8, false)] {
        let fields = [FieldId(9), FieldId(field)].into_iter();
        assert_eq!(deletions.may_cover(Version(version), fields), may_cover, "{version}, {field}");
    }
}

#[test]
fn filtering_removes_emptied_rows_and_tells_whether_a_value_was_covered() {
    // The row at time 1 has only the field `f`.
    let (key, _, rows) = part().decode().unwrap().into_rows().next().unwrap();
    for (field, from, was_covered, times) in
        [("f", 1, true, &[0, 2][..]), ("f", 0, true, &[0, 1, 2]), ("g", 1, false, &[0, 1, 2])]
    {
        let predicate =
            Predicate { field: Some(field.into()), from, to: from + 1, ..Predicate::default() };
        let deletions = set([deletion(1, predicate, 5, Vec::new())]);
        let mut filtered = rows.clone();
        assert_eq!(deletions.apply(POLICY, &key, &mut filtered), was_covered, "{field}, {from}");
        assert_eq!(filtered.times, times);
    }
}

#[test]
fn the_answer_to_a_write_has_one_bit_for_each_row() {
    let stripped = |version| {
        set([deletion(1, Predicate::default(), version, Vec::new())]).strip(part()).unwrap()
    };
    assert_eq!(stripped(5).covered.into_payload(), &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x3f][..]);
    assert!(stripped(4).covered.is_empty());
}

#[test]
fn a_predicate_tells_whether_it_takes_whole_measurements() {
    let names = [Bytes::from("m")];
    let only_m = Some(&names[..]);
    for (predicate, in_policy, everywhere, is_by_names_alone) in [
        (Predicate::default(), None, None, true),
        (named("m"), only_m, only_m, true),
        (tagged(listing(&["m"])), only_m, only_m, false),
        (Predicate { policy: Some(POLICY), ..named("m") }, only_m, None, false),
        (Predicate { tags: Condition::tag("k", "v"), ..named("m") }, None, None, false),
        (Predicate { from: 0, ..named("m") }, None, None, false),
        (Predicate { to: 0, ..tagged(listing(&["m"])) }, None, None, false),
    ] {
        assert_eq!(predicate.measurements_in_policy(), in_policy, "{predicate:?}");
        assert_eq!(predicate.whole_measurements(), everywhere, "{predicate:?}");
        assert_eq!(predicate.is_by_names_alone(), is_by_names_alone, "{predicate:?}");
    }
}

#[test]
fn a_record_needs_the_first_minor_version_that_understands_it() {
    let plain = |predicate| deletion(1, predicate, 1, Vec::new());
    let equal =
        |one: &'static [u8], other: &'static [u8]| Condition::TagsEqual(one.into(), other.into());
    let in_policy = Predicate { policy: Some(POLICY), ..named("m") };
    for (record, minor) in [
        (plain(in_policy.clone()), 3),
        (plain(tagged(equal(b"a", b"b"))), 3),
        (dropping(1, named("m"), vec![FieldId(1), FieldId(2)]), 3),
        (plain(tagged(equal(MEASUREMENT_KEY, b"b"))), 4),
        (plain(tagged(equal(b"a", MEASUREMENT_KEY))), 4),
        (plain(tagged(Condition::tag("k", "v").or(!listing(&["m"])))), 4),
        (dropping(1, in_policy, vec![FieldId(2)]), 5),
        (dropping(1, named("m"), Deletion::all_up_to(FieldId(2))), 6),
    ] {
        assert_eq!(record.minor(), minor, "{record:?}");
    }
}

/// The numbers are those of `docs/spec/metadata.md`.
#[test]
fn records_weigh_what_the_specification_says() {
    let tag = || Condition::tag("host", "abc");
    let pattern = || Condition::tag_matches("host", "^ab");
    for (tags, weight, patterns) in [
        (tag(), 12 + 11, 0),
        (!tag(), 8 + 23, 0),
        (Condition::TagsEqual("a".into(), "bc".into()), 9 + 10, 0),
        (pattern(), 4_096 + 4 + 3, 1),
        (pattern().and(tag().or(!pattern())), 8 + 4_103 + 8 + 23 + 8 + 4_103, 2),
    ] {
        let predicate = Predicate { field: Some("f".into()), tags, ..named("cpu") };
        let full = 112 + 11 + 9 + weight;
        let retired = vec![FieldId(1), FieldId(2), FieldId(3)];
        let first = deletion(1, predicate.clone(), 1, retired);
        let second = deletion(2, Predicate { from: 0, ..predicate }, 1, Vec::new());

        let deletions = set([first, second]);
        assert_eq!(deletions.weight(), 2 * full + 3 * 4);
        assert_eq!(deletions.shared_weight(), 2 * full - 32 - 4_080 * patterns);
    }

    assert_eq!(Deletion::MAX_TOTAL_WEIGHT, 16 * 1024 * 1024);
    assert_eq!(Deletion::MAX_CLUSTER_WEIGHT, 24 * 1024 * 1024);
}

#[test]
fn the_record_of_a_loss_names_its_shard_and_deletes_nothing() {
    let shard = Shard { id: ShardId(7), epoch: Epoch(1), owners: Vec::new() };
    let group = Group { id: GroupId(1), start: 0, end: 9, shards: Vec::new(), truncation: None };
    let policy = Policy {
        id: POLICY,
        name: "autogen".into(),
        duration: 0,
        group_duration: 9,
        replication: 1,
        groups: Vec::new(),
        deleted: Vec::new(),
    };
    let database = Database {
        id: DatabaseId(1),
        name: "db".into(),
        default_policy: POLICY,
        policies: Vec::new(),
        measurements: Vec::new(),
    };
    let place = ShardPlace { database: &database, policy: &policy, group: &group, shard: &shard };
    let Change::Delete { request, version } = Deletion::record_loss(&place, 1) else {
        panic!("a loss is recorded as a deletion");
    };

    let loss = deletion(1, request.predicate, version.0, Vec::new());
    assert!(loss.is_accepted_loss());
    assert_eq!(loss.lost_shard(), Some(ShardId(7)));
    assert!(set([loss.clone()]).strip(part()).unwrap().covered.is_empty());

    // Neither the tag nor the version alone names a shard.
    let real = Deletion { version: Version(1), ..loss };
    assert!(!real.is_accepted_loss());
    assert_eq!(real.lost_shard(), None);
    assert_eq!(deletion(1, tagged(Condition::tag("k", "7")), 0, Vec::new()).lost_shard(), None);
}
