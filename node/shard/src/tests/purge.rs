//! Deleted values stay hidden, and a purge frees them, whatever else happens to the shard
//! meanwhile.

use std::{
    fs,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    id::{FieldId, Sequence, Version},
    point::{Point, Value},
    select::{Listed, Matcher},
};

use super::{
    list::list,
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{
    Config, DigestFilter, ScanFilter, SeriesRows, ShardError, ShardStore,
    compact::purge::MAX_COPY_ROUNDS,
    executor::Executor,
    fault::{Fault, Step},
};

/// Writes three rows of each of twelve series.
fn write(store: &ShardStore, journal: &mut Journal, version: u64) {
    let rows = |series| (0..3).map(move |row| cell(series, 3 * version as i64 + row, 0, row));
    let cells: Vec<Cell> = (0..12).flat_map(rows).collect();
    journal.append(store, SHARD, batch(SHARD, version, &cells));
}

/// Gives a shard a dense run and a later one, of the versions 1 and 2.
fn fill(store: &ShardStore) -> Journal {
    let mut journal = Journal::default();
    write(store, &mut journal, 1);
    now(store.densify(SHARD)).unwrap();
    write(store, &mut journal, 2);
    fold(store, SHARD).unwrap();
    journal
}

/// Deletes these series up to version 2.
fn of_series(series: &[u16]) -> Rule {
    Rule { series: series.to_vec(), ..Rule::up_to(2) }
}

fn without(mut content: Content, rule: &Rule) -> Content {
    content.retain(|(key, time, field), (version, _)| {
        !rule.covers(key, field.0 as u8 - 1, *time, version.0)
    });
    content
}

fn names(store: &ShardStore, listed: &Listed) -> Vec<Bytes> {
    list(store, (None, Matcher::All(Vec::new())), listed, None, 100).0
}

fn file(dir: &Path) -> Vec<u8> {
    fs::read(dir.join(SHARD.to_string()).join("data.mdb")).unwrap()
}

#[test]
fn a_crash_at_any_step_of_a_purge_brings_nothing_back_and_loses_nothing_else() {
    let rule = of_series(&[0, 3, 4]);
    let map = Map::default();
    let filled = scratch();
    let journal = fill(&open(tiny(), filled.path()));
    let model = without(journal.content(SHARD), &rule);
    let mut stopped_at = Vec::new();
    map.delete(&rule);

    for at in 0.. {
        let dir = scratch();
        let home = dir.path().join(SHARD.to_string());
        fs::create_dir(&home).unwrap();
        for name in ["format", "data.mdb"] {
            fs::copy(filled.path().join(SHARD.to_string()).join(name), home.join(name)).unwrap();
        }

        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let probed =
            ShardStore::open_probed(tiny(), dir.path(), Executor::Inline, Arc::clone(&trap) as _);
        match purge(&map.serve(probed.unwrap()), SHARD) {
            Err(ShardError::Interrupted) => stopped_at.extend(trap.steps.lock().unwrap().pop()),
            done => {
                assert!(done.unwrap());
                break;
            }
        }

        let store = map.serve(open(tiny(), dir.path()));
        journal.replay(&store, Sequence(0));
        assert_eq!(scan(&store, SHARD), model, "stopped at step {at}");

        purge(&store, SHARD).unwrap();
        assert_whole(&store);
        assert_eq!(store.series(SHARD), 9);
        assert!(!home.join("dense.new").exists());

        drop(store);
        assert_eq!(
            scan(&open(tiny(), dir.path()), SHARD),
            model,
            "the values are still in the file"
        );
    }

    for step in [Step::Commit, Step::Committed, Step::DenseWritten, Step::Replace, Step::Replaced] {
        assert!(stopped_at.contains(&step), "{step:?}");
    }
}

#[test]
fn folds_and_merges_continue_during_a_purge_and_revive_a_series() {
    let dir = scratch();
    let map = Map::default();
    let rule = of_series(&[2, 4]);
    let journal = Arc::new(Mutex::new(Journal::default()));
    let is_due = Arc::new(AtomicBool::new(false));
    let log = Arc::clone(&journal);
    let due = Arc::clone(&is_due);
    let config = Config { max_runs: 6, ..tiny() };
    let (store, visitor) = Visitor::open(config, dir.path(), move |store, _| {
        for version in (3..7).take(4 * usize::from(due.swap(false, Ordering::Relaxed))) {
            let cells = [cell(2, version, 0, 1), cell(50, version, 0, 1)];
            log.lock().unwrap().append(store, SHARD, batch(SHARD, version as u64, &cells));
            fold(store, SHARD).unwrap();
        }
    });
    let store = map.serve(store);
    *journal.lock().unwrap() = fill(&store);
    map.delete(&rule);
    is_due.store(true, Ordering::Relaxed);
    assert!(purge(&store, SHARD).unwrap());
    visitor.detach();
    assert_eq!(runs(&store, SHARD), 3, "the four new runs were merged");
    assert_eq!(store.series(SHARD), 12, "one series is freed and one is new");
    assert_whole(&store);
    assert_content(&scan(&store, SHARD), &without(journal.lock().unwrap().content(SHARD), &rule));
}

#[test]
fn a_purge_that_never_catches_up_with_the_folds_copies_the_last_runs_while_they_wait() {
    let dir = scratch();
    let map = Map::default();
    let rule = of_series(&[2]);
    let journal = Arc::new(Mutex::new(Journal::default()));
    let store = open(Config::default(), dir.path());
    write(&store, &mut journal.lock().unwrap(), 1);
    fold(&store, SHARD).unwrap();
    drop(store);

    // Each round copies one run with one commit, and meanwhile a fold adds the next run.
    let log = Arc::clone(&journal);
    let (store, visitor) = Visitor::open(Config::default(), dir.path(), move |store, step| {
        let mut journal = log.lock().unwrap();
        let folds = journal.records.len() - 1;
        if step == Step::Committed && folds < MAX_COPY_ROUNDS {
            write(store, &mut journal, 3 + folds as u64);
            fold(store, SHARD).unwrap();
        }
    });
    let store = map.serve(store);
    map.delete(&rule);
    assert!(purge(&store, SHARD).unwrap());
    visitor.detach();

    let journal = journal.lock().unwrap();
    assert_eq!(journal.records.len(), 1 + MAX_COPY_ROUNDS);
    assert_content(&scan(&store, SHARD), &without(journal.content(SHARD), &rule));
}

#[test]
fn a_scan_keeps_the_fresh_rows_of_a_series_that_is_freed_under_it() {
    for last in [2, 4] {
        let dir = scratch();
        let map = Map::default();
        let rule = of_series(&[2]);
        let store =
            map.serve(open(Config { block_bytes: 60, scan_bytes: 1, ..tiny() }, dir.path()));
        let mut journal = Journal::default();
        let cells: Vec<Cell> =
            (0..20).map(|time| cell(2, time, 0, 1)).chain([cell(last, 0, 0, 1)]).collect();
        journal.append(&store, SHARD, batch(SHARD, 1, &cells));
        fold(&store, SHARD).unwrap();
        map.delete(&rule);
        journal.append(&store, SHARD, batch(SHARD, 3, &[cell(2, 0, 0, 2), cell(2, 19, 0, 2)]));
        let mut found = Content::new();
        let mut purges = 0;
        for item in store.scan(SHARD, ScanFilter::default()).unwrap() {
            let item = item.unwrap();
            add_rows(&mut found, &item.key, &item.rows);
            purges += u32::from(purge(&store, SHARD).unwrap());
        }
        assert_eq!(purges, 1);
        assert_content(&found, &without(journal.content(SHARD), &rule));
    }
}

#[test]
fn lists_lose_the_names_of_emptied_series_at_once() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    let mut journal = Journal::default();
    journal.append(
        &store,
        SHARD,
        batch(SHARD, 1, &[cell(2, 1, 0, 1), cell(3, 1, 0, 1), cell(4, 1, 0, 1), cell(4, 9, 0, 1)]),
    );
    map.delete(&Rule { times: 0..5, ..Rule::up_to(1) });
    let check = || {
        assert_eq!(names(&store, &Listed::Measurements), ["cpu"]);
        assert_eq!(names(&store, &Listed::TagKeys), ["cpu,host"]);
        assert_eq!(names(&store, &Listed::TagValues(vec!["host".into()])), ["cpu,host=4"]);
    };
    check();
    fold(&store, SHARD).unwrap();
    check();
    journal.append(&store, SHARD, batch(SHARD, 2, &[cell(7, 1, 0, 1), cell(8, 1, 0, 1)]));
    fold(&store, SHARD).unwrap();
    map.delete(&of_series(&[7, 8]));
    check();
    assert!(purge(&store, SHARD).unwrap());
    check();
}

#[test]
fn a_finished_shard_shrinks_and_keeps_stored_digests_that_are_right() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(Config::default(), dir.path()));
    let cells: Vec<Cell> = (0..1_000).map(|series| cell(series, series.into(), 0, 1)).collect();
    let noise = |at: i64| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()).cast_signed();
    let bulk = (0..32_000).map(|at| cell(10 + at as u16 % 40, 200 + at / 40, 0, noise(at)));
    Journal::default().append(
        &store,
        SHARD,
        batch(SHARD, 1, &bulk.chain(cells.clone()).collect::<Vec<_>>()),
    );
    now(store.densify(SHARD)).unwrap();
    let stored = || now(store.stored_digests(vec![SHARD])).unwrap()[0];
    let before = file(dir.path()).len();
    assert!(stored().is_some());

    map.delete(&Rule { times: 10..1_000, ..Rule::up_to(1) });
    let digest = store.digest(SHARD, DigestFilter::default()).unwrap();
    assert_eq!((digest[0].cells, stored()), (10, None));
    assert!(purge(&store, SHARD).unwrap());
    assert_eq!(stored(), Some(digest[0].digest));
    assert_eq!(store.series(SHARD), 10);
    assert!(file(dir.path()).len() < before / 4, "{} of {before}", file(dir.path()).len());
    assert!(now(store.brings_series(batch(SHARD, 2, &cells[500..501]))).unwrap());
    assert_whole(&store);
}

#[test]
fn a_failed_purge_tells_what_is_left_to_free() {
    let dir = scratch();
    let map = Map::default();
    fill(&open(tiny(), dir.path()));
    let trap = Arc::new(Trap { fault: Some(Fault::Stop), ..Trap::default() });
    let store =
        map.serve(ShardStore::open_probed(tiny(), dir.path(), Executor::Inline, trap).unwrap());
    assert_eq!(store.unpurged(SHARD), None);
    map.delete(&Rule { measurement: Some("cpu"), ..Rule::up_to(2) });
    purge(&store, SHARD).unwrap_err();
    let left = store.unpurged(SHARD).unwrap();
    assert_eq!(left.series, 6);
    assert!(left.bytes.abs_diff(store.sizes()[0].bytes / 2) <= 2, "{left:?}");
    assert!(matches!(&store.failed_purges()[..], [(SHARD, _)]));
    assert!(purge(&store, SHARD).unwrap());
    assert_eq!((store.unpurged(SHARD), store.failed_purges()), (None, Vec::new()));
}

#[test]
fn a_shard_without_covered_values_is_examined_once_and_never_written() {
    let dir = scratch();
    let map = Map::default();
    let store = open(tiny(), dir.path());
    fill(&store);
    now(store.close());
    let before = file(dir.path());
    let recorder = PrometheusBuilder::new().build_recorder();
    let opened = |store: &ShardStore| {
        assert!(!metrics::with_local_recorder(&recorder, || purge(store, SHARD).unwrap()));
        assert_eq!((store.stats().open, store.unpurged(SHARD)), (0, None));
        recorder.handle().render().contains("quorate_shard_opened_total 1\n")
    };
    let store = map.serve(open(tiny(), dir.path()));
    map.delete(&Rule { times: 2_000_000..3_000_000, ..Rule::up_to(2) });
    assert!(!opened(&store), "the deletion is for another group");
    map.delete(&Rule { field: Some(3), ..of_series(&[2, 99]) });
    assert!(opened(&store));
    drop(store);

    let store = map.serve(open(tiny(), dir.path()));
    assert!(opened(&store), "the summary has the mark, so it is still only once");
    assert_eq!(file(dir.path()), before);
}

#[test]
fn a_saved_mark_counts_only_for_the_same_deletions_and_the_same_rows() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    let mut journal = fill(&store);
    map.delete(&of_series(&[2]));
    assert!(purge(&store, SHARD).unwrap());
    now(store.close());

    // A cluster that was recovered has given the same id to another deletion.
    let other = Map::default();
    let rule = Rule { series: vec![2, 4], ..Rule::up_to(9) };
    other.delete(&rule);
    let store = other.serve(open(tiny(), dir.path()));
    assert_content(&scan(&store, SHARD), &without(journal.content(SHARD), &rule));
    now(store.close());

    // A late hint is folded before the map has come.
    let store = open(tiny(), dir.path());
    write(&store, &mut journal, 1);
    fold(&store, SHARD).unwrap();
    let store = map.serve(store);
    assert_content(&scan(&store, SHARD), &without(journal.content(SHARD), &of_series(&[2])));
    assert!(purge(&store, SHARD).unwrap());
}

#[test]
fn rows_of_another_owner_bring_no_deleted_value_back() {
    let dir = scratch();
    let map = Map::default();
    let rule = Rule { times: 4..8, ..of_series(&[2, 3]) };
    let store = map.serve(open(tiny(), dir.path()));
    let journal = fill(&store);
    let theirs: Vec<SeriesRows> =
        store.scan(SHARD, ScanFilter::default()).unwrap().map(Result::unwrap).collect();
    map.delete(&rule);
    assert!(purge(&store, SHARD).unwrap());
    store.ingest_now(SHARD, theirs).unwrap();
    assert_content(&scan(&store, SHARD), &without(journal.content(SHARD), &rule));
}

#[test]
fn a_dropped_field_takes_another_type_in_the_same_shard() {
    let text = |version| {
        let mut batch = Batch::new();
        batch.push(&Point::builder("cpu").tag("host", "2").field("f0", "text").at(1).unwrap());
        let header =
            PartHeader { shard: SHARD, version: Version(version), ..PartHeader::default() };
        let bytes =
            encode_part(&batch, &header, Selection::All, &|_: &[u8], _: &[u8], _| Some(FieldId(9)));
        EncodedBatch::parse(bytes.unwrap()).unwrap()
    };

    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    let mut journal = Journal::default();

    journal.append(&store, SHARD, batch(SHARD, 1, &[cell(2, 1, 0, 7)]));
    fold(&store, SHARD).unwrap();

    map.delete(&Rule { measurement: Some("cpu"), field: Some(0), drops: true, ..Rule::up_to(2) });
    // A write with the old id was under way, and has the highest version of all.
    journal.append(&store, SHARD, batch(SHARD, 5, &[cell(2, 1, 0, 8)]));
    journal.append(&store, SHARD, text(3));

    let check = |store: &ShardStore| {
        let values: Vec<_> =
            scan(store, SHARD).into_iter().map(|((.., id), (_, value))| (id, value)).collect();
        assert_eq!(values, [(FieldId(9), Value::from("text"))]);
    };
    check(&store);

    drop(store);
    let store = map.serve(open(tiny(), dir.path()));
    journal.replay(&store, Sequence(0));
    check(&store);

    fold(&store, SHARD).unwrap();
    check(&store);

    assert!(purge(&store, SHARD).unwrap());
    drop(store);
    check(&open(tiny(), dir.path()));
}

#[test]
fn statistics_answer_for_other_series_at_once_and_for_all_after_the_purge() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(Config::default(), dir.path()));
    let rows = |series| (0..1_200).map(move |time| cell(series, time, 0, 1));
    let cells: Vec<Cell> = [2, 4, 8].into_iter().flat_map(rows).collect();
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &cells));
    fold(&store, SHARD).unwrap();
    let decoded = || {
        let recorder = PrometheusBuilder::new().build_recorder();
        let counts: Vec<u64> =
            metrics::with_local_recorder(&recorder, || super::select::counts(&store));
        assert_eq!(counts, [1_200, 1_100, 1_200]);
        let text = recorder.handle().render();
        let count =
            text.lines().find_map(|line| line.strip_prefix("quorate_shard_decoded_blocks_total "));
        count.unwrap().parse::<u32>().unwrap()
    };
    map.delete(&Rule { times: 0..100, ..of_series(&[4]) });
    assert_eq!(decoded(), 1);
    assert!(purge(&store, SHARD).unwrap());
    assert_eq!(decoded(), 0);
}

/// The group of the tests' map ends at 1,000,000.
fn with_a_stray_row(store: &ShardStore) -> Journal {
    let mut journal = fill(store);
    journal.append(store, SHARD, batch(SHARD, 2, &[cell(2, 2_500_000, 0, 1)]));
    fold(store, SHARD).unwrap();
    journal
}

#[test]
fn a_deletion_reaches_rows_after_the_end_of_the_group_whatever_an_earlier_release_has_marked() {
    for is_marked in [false, true] {
        let dir = scratch();
        let map = Map::default();
        let store = open(tiny(), dir.path());
        let journal = with_a_stray_row(&store);
        now(store.close());
        let rule = Rule { times: 2_000_000..3_000_000, ..Rule::up_to(2) };
        map.delete(&rule);
        if is_marked {
            // That release saved the id and the time of the deletion, and not the latest time.
            let path = dir.path().join(SHARD.to_string()).join("summary");
            let mark = [1_u64.to_le_bytes(), 2_u64.to_le_bytes()].concat();
            let body = [&fs::read(&path).unwrap()[4..68], &mark, &[1]].concat();
            fs::write(path, [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat()).unwrap();
        }
        let store = map.serve(open(tiny(), dir.path()));
        let model = without(journal.content(SHARD), &rule);
        assert!(store.unpurged(SHARD).is_some());
        assert_eq!(scan(&store, SHARD), model);
        assert!(purge(&store, SHARD).unwrap());
        assert_eq!((scan(&store, SHARD), store.has_strays(SHARD, 1_000_000)), (model, false));
    }
}

#[test]
fn stray_rows_go_alone_and_leave_deletions_pending() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    let mut journal = with_a_stray_row(&store);
    let cells = [cell(3, 999_999, 0, 1), cell(40, 1_000_000, 0, 1)];
    journal.append(&store, SHARD, batch(SHARD, 3, &cells));
    map.delete(&of_series(&[4]));
    assert!(now(store.find_strays(SHARD, 1_000_000)).unwrap());
    assert!(now(store.remove_strays(SHARD, 1_000_000)).unwrap());
    assert!(!now(store.find_strays(SHARD, 1_000_000)).unwrap());
    let strays = Rule { times: 1_000_000..i64::MAX, ..Rule::up_to(3) };
    let model = without(without(journal.content(SHARD), &strays), &of_series(&[4]));
    assert_eq!(scan(&store, SHARD), model);
    assert!(store.verify(SHARD).unwrap().is_good() && purge(&store, SHARD).unwrap());
}

#[test]
fn a_purge_finds_a_measurement_whose_name_is_escaped_in_its_keys() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    let journal = fill(&store);

    // The purge looks for the name in the outline only if that is in memory.
    store.inner.open.pin(SHARD).unwrap().unwrap().outline().unwrap();
    assert!(store.inner.open.outline(SHARD).is_some());

    let rule = Rule { measurement: Some("cpu load"), ..Rule::up_to(2) };
    map.delete(&rule);
    assert!(purge(&store, SHARD).unwrap());
    assert_content(&scan(&store, SHARD), &without(journal.content(SHARD), &rule));
}

#[test]
fn a_shard_is_not_emptied_because_a_flipped_key_looks_deleted() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(Config::default(), dir.path()));
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(12, 1, 0, 1)]));
    fold(&store, SHARD).unwrap();

    super::integrity::replace(dir.path(), b"cpu,host=12", 9, b'2');
    map.delete(&Rule { series: vec![22], ..Rule::up_to(2) });
    assert!(purge(&store, SHARD).unwrap_err().is_damage());
}
