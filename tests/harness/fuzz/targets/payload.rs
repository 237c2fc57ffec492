//! The payloads of ops, and the code that uses what they say: selections, deletions, rows, maps,
//! usage and lists.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use postcard::{from_bytes, to_vec};
use quorate_protocol::{
    batch::{Column, EncodedBatch},
    deletion::{Deletion, DeletionRequest, Deletions, MEASUREMENT_KEY, Predicate},
    grant::{Access, ClientGrants},
    id::{DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, NodeId, PolicyId, ShardId, Version},
    map::{ClusterMap, MapDelta, apply_updates},
    message::*,
    point::{Value, key::SeriesName},
    restore::{Metadata, RestoreStep, Unfinished},
    rows::Rows,
    select::{
        Comparison, Condition, Evaluator, Grid, Listed, Output, Pick, Selection, Selector,
        SeriesAnswer,
    },
    token::Token,
    usage::{Distinct, Footprint, MeasurementFootprint, TagFootprint},
};

use super::MIB;
use crate::harness::fuzz::{Target, seal, seeds::vectors};

/// Up to 256 regular expressions, each of which is compiled forwards and backwards within 256 KiB.
const PATTERNS: usize = 192 * MIB;
const KEY: &[u8] = br"cpu,host=a\,b,rack=r1";

pub(super) const PARSERS: &[Target] = &[
    Target { name: "selection", bound: PATTERNS, seeds: selections, read: selection },
    Target { name: "deletions", bound: PATTERNS, seeds: deletion_lists, read: deletions },
    Target { name: "rows", bound: 400 * MIB, seeds: blocks, read: ingested },
    Target { name: "map", bound: PATTERNS, seeds: || vectors(&["map-update"]), read: map },
    Target { name: "usage", bound: MIB, seeds: footprints, read: usage },
    Target { name: "lists", bound: PATTERNS, seeds: some_lists, read: lists },
];

/// One series with every type, with gaps, and with times near both ends.
static ROWS: LazyLock<Rows> = LazyLock::new(|| {
    let times = [i64::MIN + 2, -7, 0, 1, 2, 30, 31, 1_700_000_000_000_000_000, i64::MAX - 1];
    let cell = |number: usize| {
        let (name, value) = match number % 5 {
            0 => ("f", Value::Float(number as f64 / 4.0)),
            1 => ("i", Value::Integer(i64::MAX - number as i64)),
            2 => ("u", Value::Unsigned(u64::MAX - number as u64)),
            3 => ("b", Value::from(number.is_multiple_of(2))),
            _ => ("s", Value::from(format!("text {number}"))),
        };
        let field = FieldId(number as u32 % 5 + 1);
        let mut column = Column::new(field, name.into(), value.field_type());
        column.present.push(true);
        assert!(column.values.push(value));
        let versions = vec![Version(number as u64 % 2 + 5)];
        Rows { times: vec![times[number / 3]], versions, columns: vec![column] }
    };
    Rows::merge((0..3 * times.len()).map(cell).collect())
});

fn tags() -> Condition {
    let same = Condition::TagsEqual("host".into(), "rack".into());
    Condition::tag("host", "a,b").and(Condition::tag_matches("rack", r"^r\d|x$").or(!same))
}

fn outputs() -> [Output; 4] {
    let grid = Grid::new(10, 3).in_zone(0..40, |time| if time < 20 { 0 } else { 1 });
    let pick = Pick { selector: Selector::Max, fields: vec!["f".into()], grid: grid.clone() };
    [
        Output::Rows { newest_first: true, limit: 5 },
        Output::Versions { newest_first: false, limit: 0 },
        Output::Picked(pick),
        Output::Windows(grid),
    ]
}

fn selections() -> Vec<Vec<u8>> {
    let text = Condition::FieldMatches { name: "s".into(), pattern: "1$".into(), negated: true };
    let fields = Condition::field("f", Comparison::Greater, 1_i64).or(text);
    let mut seeds = Vec::new();
    for output in outputs() {
        let plain = Selection { output, ..Selection::default() };
        let narrow = Selection {
            measurement: Some("cpu".into()),
            series: vec![KEY.into()],
            condition: tags().and(fields.clone()),
            fields: vec!["i".into(), "s".into()],
            from: -7,
            to: 31,
            ..plain.clone()
        };
        for selection in [plain, narrow] {
            let listed = Listed::TagValues(vec!["host".into()]);
            seeds.push(to_vec(&(selection, Some(7_u64), 300_u16, listed)).unwrap());
        }
    }
    seeds
}

fn selection(input: &[u8]) {
    let Ok((selection, seed, cut, listed)) =
        from_bytes::<(Selection, Option<u64>, u16, Listed)>(input)
    else {
        return;
    };
    listed.names(KEY, |name| drop(SeriesName::parse(name)));
    let Ok(evaluator) = Evaluator::new(selection) else { return };
    let evaluator = evaluator.with_digest(seed).cut_after(cut.into());
    // Owners have the same values in different blocks, and must agree.
    let pieces = [(i64::MIN, 0), (0, 2), (2, i64::MAX)].map(|(from, to)| ROWS.slice(from, to));
    assert_eq!(evaluate(&evaluator, vec![ROWS.clone()]), evaluate(&evaluator, pieces.into()));
}

/// The encoded answer, which a client must be able to decode.
fn evaluate(evaluator: &Evaluator, mut pieces: Vec<Rows>) -> Option<Bytes> {
    let mut series = evaluator.begin(KEY.into())?;
    if evaluator.reads_newest_first() {
        pieces.reverse();
    }
    for piece in pieces {
        series.push(piece);
    }
    let mut bytes = Vec::new();
    series.finish()?.encode(&mut bytes);
    let bytes = Bytes::from(bytes);
    SeriesAnswer::decode(&bytes).unwrap();
    Some(bytes)
}

fn some_deletions() -> Vec<Deletion> {
    let of_cpu = Predicate { measurement: Some("cpu".into()), ..Predicate::default() };
    let predicates = [
        Predicate { policy: Some(PolicyId(1)), tags: tags(), from: 0, to: 31, ..of_cpu.clone() },
        Predicate { field: Some("usage".into()), ..of_cpu },
        Predicate { tags: Condition::tag("host", "a"), ..Predicate::default() },
        Predicate {
            tags: Condition::tag(MEASUREMENT_KEY, "cpu").and(tags()),
            ..Predicate::default()
        },
    ];
    let deletion = |(predicate, id): (Predicate, u64)| Deletion {
        id: DeletionId(id),
        request: DeletionRequest { nonce: 1, database: DatabaseId(1), predicate, drops: id == 2 },
        version: Version(if id == 1 { 5 } else { u64::MAX }),
        retired: Vec::from_iter((id == 2).then_some(FieldId(2))),
        index: MetaIndex(id),
        at_ns: 1,
        next_group: GroupId(9),
    };
    predicates.into_iter().zip(1..).map(deletion).collect()
}

fn deletion_lists() -> Vec<Vec<u8>> {
    let all = some_deletions();
    [&all[..1], &all[1..2], &all].map(|list| to_vec(list).unwrap()).into()
}

fn deletions(input: &[u8]) {
    static PARTS: LazyLock<Vec<EncodedBatch>> = LazyLock::new(|| {
        let parts = vectors(&["batch-part"]).into_iter();
        parts.map(|part| EncodedBatch::parse(part.into()).unwrap()).collect()
    });

    let Ok(list) = from_bytes::<Vec<Deletion>>(input) else { return };
    let mut set = Deletions::new(DatabaseId(1));
    for deletion in list {
        drop(deletion.request.check());
        drop(set.insert(deletion));
    }

    // The index finds the same records as a look at each of them does.
    let cover = set.cover(PolicyId(1), KEY);
    let with_measurement = [b"cpu,", MEASUREMENT_KEY, b"=cpu", &KEY[3..]].concat();
    for (deletion, matcher) in set.after(DeletionId(0)) {
        let Predicate { policy, measurement, .. } = deletion.predicate();
        let applies = policy.is_none_or(|policy| policy == PolicyId(1))
            && measurement.as_ref().is_none_or(|name| name == "cpu")
            && matcher.decide(&with_measurement) == Some(true);
        assert_eq!(cover.deletions().contains(&deletion), applies);
    }

    let mut rows = ROWS.clone();
    cover.apply(&mut rows);
    assert!(!cover.apply(&mut rows), "covered values are left");

    for part in PARTS.iter() {
        if let Some(kept) = set.strip(part.clone()).unwrap().kept {
            assert!(set.strip(kept).unwrap().covered.is_empty());
        }
    }
}

fn blocks() -> Vec<Vec<u8>> {
    let mut block = Vec::new();
    ROWS.encode(&mut block);
    [vec![block], vectors(&["row-block"])].concat()
}

/// A block of a repair or a restore is merged, filtered and evaluated.
fn ingested(input: &[u8]) {
    let Ok(rows) = Rows::decode(&seal::sealed(input, 0)) else { return };
    // Large blocks only take time. The target `rows` decodes them.
    if rows.len() * rows.columns.len() > 10_000 {
        return;
    }
    let mut rows = Rows::merge(vec![rows]);
    for output in outputs() {
        let evaluator = Evaluator::new(Selection { output, ..Selection::default() }).unwrap();
        evaluate(&evaluator.with_digest(Some(1)), vec![rows.clone()]);
    }
    assert_eq!(Rows::merge(vec![rows.clone(), rows.clone()]), rows);
    let mut set = Deletions::new(DatabaseId(1));
    set.insert(some_deletions().remove(1)).unwrap();
    set.cover(PolicyId(1), KEY).apply(&mut rows);
}

fn known_map() -> Arc<ClusterMap> {
    static MAP: LazyLock<Arc<ClusterMap>> = LazyLock::new(|| {
        let whole = |update: Vec<u8>| apply_updates(&Arc::default(), &update).ok()?;
        vectors(&["map-update"]).into_iter().find_map(whole).unwrap()
    });
    Arc::clone(&MAP)
}

fn map(input: &[u8]) {
    for old in [Arc::default(), known_map()] {
        let Ok(Some(new)) = apply_updates(&old, input) else { continue };
        drop((MapDelta::between(&old, &new), MapDelta::between(&new, &old), Metadata::of(&new)));
        for policy in new.policies() {
            for time in [i64::MIN + 2, 0, i64::MAX - 1] {
                let shard = policy.group_at(time).and_then(|group| group.shard_for(7));
                let _ = (policy.new_group_at(time), shard.map(|shard| new.may_lack(shard)));
            }
        }
    }
}

fn footprints() -> Vec<Vec<u8>> {
    let footprint = |zeros| {
        let series = Distinct::of(vec![1, 1 << 20, 1 << 40, u64::from(zeros) << 50], zeros);
        let tags = vec![TagFootprint { key: "host".into(), values: series.clone() }];
        let cpu = MeasurementFootprint { name: "cpu".into(), series, tags, ..Default::default() };
        let footprint = Footprint { measurements: vec![cpu], ..Footprint::default() };
        Measures { footprint, failed: vec![(ShardId(7), "damaged".to_owned())] }
    };
    vec![to_vec(&Vec::from([0, 0, 3, 9].map(footprint))).unwrap()]
}

fn usage(input: &[u8]) {
    let mut sum = Footprint::default();
    for measures in from_bytes::<Vec<Measures>>(input).unwrap_or_default() {
        sum.add(measures.footprint);
    }
}

fn some_lists() -> Vec<Vec<u8>> {
    let mut token = Token::lock();
    let mut grants = ClientGrants::nothing("gate");
    token.set(DatabaseId(2), Access::WRITE);
    grants.set(DatabaseId(3), Access::ALL);
    let zeros = Bytes::from_static(&[0; 32]);
    let member = Member { failure: None, ..Member::silent(NodeId(1), "") };
    let member = Member { status: zeros.clone(), shards: zeros.clone(), lacking: zeros, ..member };
    vec![
        to_vec(&(token, grants)).unwrap(),
        to_vec(&member).unwrap(),
        to_vec(&Metadata::of(&known_map())).unwrap(),
        vec![1; 64],
    ]
}

/// The entries of the lists that admins ask for, and the steps of a restore.
fn lists(input: &[u8]) {
    if let Ok((token, grants)) = from_bytes::<(Token, ClientGrants)>(input) {
        drop(token.within(Access::ALL, Some(&grants)));
    }
    if let Ok(member) = from_bytes::<Member>(input) {
        drop(member.report());
    }
    if let Ok(metadata) = from_bytes::<Metadata>(input) {
        let unfinished = metadata.databases.iter().filter_map(|database| Unfinished::of(database));
        for restore in unfinished {
            drop(restore.advice());
        }
    }
    macro_rules! read_again {
        ($($entry:ty)*) => {$(
            if let Ok(entry) = from_bytes::<$entry>(input) {
                let again: $entry = from_bytes(&to_vec(&entry).unwrap()).unwrap();
                assert_eq!(format!("{again:?}"), format!("{entry:?}"));
            }
        )*};
    }
    read_again!(RestoreStep MovePlan Load ShardState HintInfo MarkInfo QueueVerified Standing Arrival);
}
