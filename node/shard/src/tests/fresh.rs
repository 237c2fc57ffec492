//! Reads find fresh rows by an index or by a search, and pay only for what is new to them.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{
    point::Point,
    select::{Condition, Content, Evaluator, Output, Selection, Selector, SeriesAnswer},
};

use super::{
    list::batch_in,
    rules::{Map, Rule, host},
    select::{answers, end, expected, model_of, of_cpu, write},
    support::{Journal, SHARD, batch, cell, fold, open, scratch, tiny},
};
use crate::{Config, ShardStore};

const ROWS: Output = Output::Rows { newest_first: false, limit: 0 };

#[test]
fn reads_share_the_index_of_fresh_batches_instead_of_folding_them() {
    let dir = scratch();
    let store = open(Config { scan_fresh_bytes: 1_000, fold_bytes: 8, ..tiny() }, dir.path());
    let mut journal = Journal::default();
    write(&store, &mut journal, 0..1000);
    assert_eq!(store.inner.reads().indexed.used(), 0, "a write adds nothing to the index");
    let last = of_cpu(Condition::default(), end(Selector::Last));
    let read = |after: Option<&'static str>| {
        let found = answers(&store, &last, after.map(Bytes::from));
        let time = |answer: &SeriesAnswer| match &answer.content {
            Content::Rows(rows) => rows.times[0],
            Content::Windows(_) => panic!("{answer:?}"),
        };
        (found.iter().map(time).collect::<Vec<_>>(), store.inner.reads().indexed.used())
    };
    let (times, used) = read(None);
    assert!(times == [999, 999] && used > 0);
    assert!(used < 100_000, "{used} bytes are charged for 2,000 rows");
    assert_eq!(read(Some("cpu,host=2")), (vec![999], used));
    write(&store, &mut journal, 1000..1001);
    assert_eq!(read(None).0, [1000, 1000]);
    assert_ne!(store.stats().fresh_bytes, 0);
    fold(&store, SHARD).unwrap();
    assert_eq!(read(None), (vec![1000, 1000], 0));
}

/// Writes a batch in which some hosts have three rows of five fields.
fn report(store: &ShardStore, journal: &mut Journal, hosts: Range<u16>, time: i64) {
    let version = journal.records.len() as i64 + 1;
    let rows = hosts.flat_map(|host| (time..time + 3).map(move |time| (2 * host, time)));
    let row =
        |(host, time)| (0..5).map(move |field| cell(host, time, field, version + i64::from(host)));
    journal.append(
        store,
        SHARD,
        batch(SHARD, version as u64, &rows.flat_map(row).collect::<Vec<_>>()),
    );
}

/// Checks the answer of a read, and returns the bytes that the index then takes.
fn indexed_by(store: &ShardStore, journal: &Journal, read: &Evaluator) -> usize {
    let found = answers(store, read, None);
    assert!(!found.is_empty() && found == expected(&model_of(journal), read), "{read:?}");
    store.inner.reads().indexed.used()
}

#[test]
fn a_read_of_few_series_does_not_index_large_batches() {
    let dir = scratch();
    let store = open(tiny(), dir.path());
    let mut journal = Journal::default();

    report(&store, &mut journal, 0..100, 0);
    fold(&store, SHARD).unwrap();

    // The batches overwrite some stored and some fresh rows. Two lists of series repeat.
    for (hosts, time) in [(0..100, 2), (40..140, 3), (0..100, 6), (40..140, 1), (90..200, 20)] {
        report(&store, &mut journal, hosts, time);
    }

    let hosts = |all: &[&str]| Condition::TagIn {
        key: "host".into(),
        values: all.iter().map(|name| name.to_string().into()).collect(),
    };
    let all = of_cpu(Condition::default(), ROWS).selection().clone();
    let not = |condition| Condition::Not(Box::new(condition));
    for selection in [
        Selection { condition: hosts(&["102"]), ..all.clone() },
        Selection { condition: hosts(&["2", "a b,256"]), from: 3, to: 21, ..all.clone() },
        Selection {
            condition: Condition::Any(vec![hosts(&["4"]), hosts(&["398"])]),
            ..all.clone()
        },
        Selection { condition: hosts(&["94", "92"]).and(not(hosts(&["94"]))), ..all.clone() },
        Selection { series: vec!["cpu,host=182".into()], fields: vec!["f1".into()], ..all.clone() },
    ] {
        assert_eq!(indexed_by(&store, &journal, &Evaluator::new(selection).unwrap()), 0);
    }

    // The first batches have few of these hosts, and are searched. The last one has many.
    let many: Vec<_> = (130..200).map(|number| host(2 * number)).collect();
    let many = of_cpu(hosts(&many.iter().map(String::as_str).collect::<Vec<_>>()), ROWS);
    let some = indexed_by(&store, &journal, &many);
    assert!(0 < some && some < indexed_by(&store, &journal, &of_cpu(hosts(&["", "4"]), ROWS)));
}

#[test]
fn a_fold_removes_only_its_own_batches_from_the_index() {
    let dir = scratch();
    let config = Config { fold_limit_bytes: 1, merge_runs: 100, ..tiny() };
    let store = open(config, dir.path());
    let mut journal = Journal::default();
    (0..6).for_each(|round| report(&store, &mut journal, 0..20 - round, 2 * i64::from(round)));
    let read = of_cpu(Condition::default(), ROWS);
    let mut before = indexed_by(&store, &journal, &read);
    for left in (0..6).rev() {
        assert!(store.inner.fold(&store.inner.slot(SHARD).unwrap()).unwrap());
        let now = store.inner.reads().indexed.used();
        assert!(now < before && (now > 0) == (left > 0), "{before}, then {now} bytes");
        assert_eq!(indexed_by(&store, &journal, &read), now, "nothing is indexed again");
        before = now;
    }
}

#[test]
fn the_newest_rows_need_only_the_columns_of_the_newest_batches() {
    let dir = scratch();
    let map = Map::default();
    let config = Config { fresh_bytes: 1 << 30, ..tiny() };
    let store = map.serve(open(config, dir.path()));
    let mut journal = Journal::default();
    // Each row comes in two writes, and the rows do not come in order.
    for (time, half) in (0..50).flat_map(|step| [(step * 7 % 50, 0), (step * 7 % 50, 100)]) {
        let cells: Vec<_> = (half..half + 100).map(|field| cell(2, time, field, time)).collect();
        journal.append(&store, SHARD, batch(SHARD, 1, &cells));
    }
    let host = Condition::tag("host", "2");
    let newest = |limit| of_cpu(host.clone(), Output::Rows { newest_first: true, limit });
    let [one, three] = [1, 3].map(|limit| indexed_by(&store, &journal, &newest(limit)));

    let times = 40..50;
    map.delete(&Rule { times, ..Rule::up_to(1) });
    let found = answers(&store, &newest(1), None);
    assert!(matches!(&found[0].content, Content::Rows(rows) if rows.times == [39]), "{found:?}");
    let all = store.inner.reads().indexed.used();
    assert_eq!(2 * (all - one), 49 * (three - one), "{one}, {three} and {all} bytes");
    assert!(one < three);
}

/// A batch with many measurements gets an index of its blocks, and one with few is searched.
#[test]
fn a_read_finds_its_measurement_among_any_number_of_others_in_a_batch() {
    for others in [0, 31, 32, 300] {
        let dir = scratch();
        let store = open(Config::default(), dir.path());
        let names = (0..others).map(|number| format!("m{number}")).chain(["cpu".to_owned()]);
        let point = |name| Point::builder(name).field("f0", 1_i64).at(0).unwrap();
        let points: Vec<Point> = names.map(point).collect();
        Journal::default().append(&store, SHARD, batch_in(SHARD, &points));

        let found = answers(&store, &of_cpu(Condition::default(), ROWS), None);
        assert_eq!(found.len(), 1, "among {others} others");
    }
}
