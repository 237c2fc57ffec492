//! Backups with several runs, and damaged ones.

use std::{fs, path::Path};

use serde_json::json;
use tempfile::TempDir;

use super::{
    FIRST_TOMBSTONE, FIRST_TSM, Reading, assert_sentences, integers, one_key, remarks, tombstone,
    tsm, unread,
    writer::{self, put},
};
use crate::{Error, Reason, Source, UnknownShards, fuzzing};

const SECOND_TSM: &str = "000000002-000000001.tsm";

fn values(times: std::ops::Range<i64>) -> Vec<u8> {
    tsm(&one_key(integers(times, 1)), 10)
}

fn tar(members: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());

    for (name, bytes) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        builder.append_data(&mut header, Path::new("db/autogen/1").join(name), &bytes[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

fn meta() -> Vec<u8> {
    let group = 0..1000;
    writer::meta("db", &[group])
}

fn put_portable_run(directory: &Path, stamp: &str, shard: u64, archive: &[u8]) {
    let archive_name = format!("{stamp}.s{shard}.tar.gz");
    let manifest = json!({
        "meta": {"fileName": format!("{stamp}.meta")},
        "files": [{"database": "db", "policy": "autogen", "shardID": shard, "fileName": archive_name}],
    });

    put(&directory.join(format!("{stamp}.manifest")), manifest.to_string().as_bytes());
    put(&directory.join(format!("{stamp}.meta")), &writer::bytes_field(1, &meta()));
    put(&directory.join(archive_name), &writer::gzip(archive));
}

/// A full run, and a later one with only the files that are new.
fn two_runs() -> [Vec<u8>; 2] {
    [
        tar(&[(FIRST_TOMBSTONE, tombstone(&[(0, 0)])), (FIRST_TSM, values(0..5))]),
        tar(&[(FIRST_TOMBSTONE, tombstone(&[(0, 0), (3, 9)])), (SECOND_TSM, values(7..9))]),
    ]
}

fn read(path: &Path) -> Reading {
    Reading::of(&Source::open(path).unwrap(), "db", "autogen")
}

#[test]
fn all_runs_of_a_portable_backup_are_read_unless_a_manifest_is_named() {
    let backup = TempDir::new().unwrap();
    let [full, partial] = two_runs();
    put_portable_run(backup.path(), "20240101T000000Z", 1, &full);
    put_portable_run(backup.path(), "20240102T000000Z", 1, &partial);
    put_portable_run(backup.path(), "20231231T000000Z", 9, &full);
    put(&backup.path().join("20240103T000000Z.s1.tar.gz"), b"unfinished");

    assert_eq!(read(backup.path()).contents, one_key(integers([1, 2, 7, 8], 1)));
    let source = Source::open(backup.path()).unwrap();
    assert!(matches!(source.check_runs(&|_| true), Err(Error::SeveralRuns { .. })));
    assert_sentences(&unread(&source), &["no finished run", "does not list its shard"]);

    let manifest = backup.path().join("20240101T000000Z.manifest");
    assert_eq!(read(&manifest).contents, one_key(integers(1..5, 1)));
    let source = Source::open(&manifest).unwrap();
    assert_sentences(&remarks(&source), &[]);
    assert_sentences(&unread(&source), &["the other runs"]);
}

#[test]
fn a_shard_is_dropped_if_only_an_older_run_lists_it() {
    // The counter of changes tells which metadata is older, whatever the names of the runs say.
    for (changes, reasons) in [(2, &[Reason::Dropped][..]), (0, &[])] {
        let backup = TempDir::new().unwrap();
        put_portable_run(backup.path(), "1", 1, &tar(&[(FIRST_TSM, values(0..5))]));

        let without_shard = [writer::meta("db", &[]), writer::number_field(2, changes)].concat();
        put(&backup.path().join("2.meta"), &writer::bytes_field(1, &without_shard));
        put(&backup.path().join("2.manifest"), br#"{"meta": {"fileName": "2.meta"}}"#);

        let entries = Source::open(backup.path()).unwrap().unread();
        assert_eq!(entries.iter().map(|entry| entry.reason).collect::<Vec<_>>(), reasons);
    }
}

fn read_runs(runs: &[Vec<u8>]) -> Reading {
    let backup = TempDir::new().unwrap();
    for (number, archive) in runs.iter().enumerate() {
        put_portable_run(backup.path(), &number.to_string(), 1, archive);
    }
    read(backup.path())
}

#[test]
fn a_run_that_follows_one_with_files_of_its_shard_is_refused() {
    let [full, _] = two_runs();
    let compacted = tar(&[("000000001-000000002.tsm", values(1..5))]);

    // These are also what a full run has after all earlier points were deleted.
    let empty = tar(&[]);
    let next_file = tar(&[(SECOND_TSM, values(7..9))]);
    let first_file_again = tar(&[(FIRST_TSM, values(5..90))]);
    for (runs, is_refused) in [
        (vec![&full, &full], true),
        (vec![&full, &compacted], true),
        (vec![&full, &empty], true),
        (vec![&full, &next_file], true),
        (vec![&full, &first_file_again], true),
        (vec![&full], false),
        (vec![&empty, &full], false),
    ] {
        let backup = TempDir::new().unwrap();
        for (number, archive) in runs.iter().enumerate() {
            put_portable_run(backup.path(), &number.to_string(), 1, archive);
        }

        let source = Source::open(backup.path()).unwrap();
        source.check_runs(&|database| database != "db").unwrap();
        let advice = source.check_runs(&|_| true).err().map(|error| error.advice().concat());
        assert_eq!(advice.is_some(), is_refused);

        let newest = format!("{}.manifest", runs.len() - 1);
        assert!(advice.is_none_or(|advice| advice.contains(&newest)));
        Source::open(&backup.path().join(newest)).unwrap().check_runs(&|_| true).unwrap();
    }
}

#[test]
fn each_run_may_have_another_part_of_one_file() {
    let reading = read_runs(&[
        tar(&[(FIRST_TSM, values(0..4)), (SECOND_TSM, tsm(&one_key(integers([3], 2)), 10))]),
        tar(&[(FIRST_TOMBSTONE, tombstone(&[(1, 1)])), (FIRST_TSM, values(3..7))]),
        tar(&[(FIRST_TSM, tsm(&one_key(integers(6..10, 3)), 10))]),
    ]);

    // The later tombstone reaches the first run, and the second file still overwrites the first.
    let parts = [integers([0, 2], 1), integers([3], 2), integers([4, 5], 1), integers(6..10, 3)];
    assert_eq!(reading.contents, one_key(parts.concat()));
}

#[test]
fn large_copies_of_one_size_are_compared_to_their_end() {
    // The two files differ only in the last key of their indexes.
    let with_last_key = |last: &[u8]| {
        let keys = (0..3_000).map(|key| format!("a{key:04}#!~#v").into_bytes());
        keys.chain([last.to_vec()]).map(|key| (key, integers([1], 1))).collect::<super::Contents>()
    };
    let mut both = with_last_key(b"x#!~#v");
    let old = tsm(&both, 10);
    let new = tsm(&with_last_key(b"y#!~#v"), 10);
    assert!(old.len() == new.len() && old.len() > 128 << 10);

    let runs = [old.clone(), old, new].map(|file| tar(&[(FIRST_TSM, file)]));
    let reading = read_runs(&runs);
    both.extend(with_last_key(b"y#!~#v"));
    assert_eq!((reading.contents, reading.damage), (both, Vec::new()));
}

#[test]
fn a_run_whose_numbers_begin_again_wins() {
    let reading = read_runs(&[
        tar(&[("000000004-000000002.tsm", values(0..3))]),
        tar(&[(FIRST_TSM, tsm(&one_key(integers([1], 2)), 10))]),
    ]);

    assert_eq!(
        reading.contents,
        one_key([integers([0], 1), integers([1], 2), integers([2], 1)].concat())
    );
}

#[test]
fn a_missing_archive_is_named_and_the_others_are_read() {
    let backup = TempDir::new().unwrap();
    let [full, partial] = two_runs();
    put_portable_run(backup.path(), "1", 1, &full);
    put_portable_run(backup.path(), "2", 1, &partial);
    fs::remove_file(backup.path().join("1.s1.tar.gz")).unwrap();

    assert_eq!(read(backup.path()).contents, one_key(integers(7..9, 1)));
    assert_sentences(&unread(&Source::open(backup.path()).unwrap()), &["1.s1.tar.gz is missing"]);
}

#[test]
fn the_runs_of_a_legacy_backup_are_ordered_by_their_numbers() {
    let backup = TempDir::new().unwrap();
    let header = [0x5959_0101, meta().len() as u64].map(u64::to_be_bytes);
    put(&backup.path().join("meta.00"), &[header.as_flattened(), &meta(), b"node"].concat());

    let [full, partial] = two_runs();
    put(&backup.path().join("db.autogen.00001.99"), &full);
    put(&backup.path().join("db.autogen.00001.100"), &partial);
    put(&backup.path().join("db.autogen.00001.101.pending"), b"unfinished");

    assert_eq!(read(backup.path()).contents, one_key(integers([1, 2, 7, 8], 1)));
    let source = Source::open(backup.path()).unwrap();
    assert_sentences(&remarks(&source), &["has not finished"]);
    assert!(matches!(source.check_runs(&|_| true), Err(Error::SeveralRuns { .. })));
}

#[test]
fn an_unfinished_archive_is_left_out_if_no_other_run_has_its_shard() {
    let backup = TempDir::new().unwrap();
    let meta = writer::meta("db", &[0..1000, 1000..2000]);
    let header = [0x5959_0101, meta.len() as u64].map(u64::to_be_bytes);
    put(&backup.path().join("meta.00"), &[header.as_flattened(), &meta, b"node"].concat());
    put(&backup.path().join("db.autogen.00001.00"), &tar(&[(FIRST_TSM, values(0..5))]));
    put(&backup.path().join("db.autogen.00002.00.pending"), b"");

    let source = Source::open(backup.path()).unwrap();
    assert_sentences(&unread(&source), &["no other run has shard 2"]);
    assert_eq!(source.unread()[0].times, 1000..=1999);
    assert_eq!(read(backup.path()).contents, one_key(integers(0..5, 1)));

    fs::remove_file(backup.path().join("meta.00")).unwrap();
    let source = Source::open_with(backup.path(), UnknownShards::Recover).unwrap();
    assert!(unread(&source)[0].contains("no other run has its shard"));
}

#[test]
fn a_newer_file_of_the_same_name_replaces_the_older_one_and_its_tombstone() {
    let backup = TempDir::new().unwrap();
    put_portable_run(
        backup.path(),
        "1",
        1,
        &tar(&[(FIRST_TOMBSTONE, tombstone(&[(0, 99)])), (FIRST_TSM, values(0..5))]),
    );
    put_portable_run(backup.path(), "2", 1, &tar(&[(FIRST_TSM, values(3..6))]));

    assert_eq!(read(backup.path()).contents, one_key(integers(3..6, 1)));
}

#[test]
fn a_backup_that_cannot_be_whole_is_an_error() {
    let open_after = |change: fn(&Path)| {
        let backup = TempDir::new().unwrap();
        put_portable_run(backup.path(), "1", 1, &tar(&[]));
        put_portable_run(backup.path(), "2", 1, &tar(&[]));

        change(backup.path());
        Source::open(backup.path()).unwrap_err()
    };

    let error = open_after(|backup| fs::remove_file(backup.join("1.meta")).unwrap());
    assert!(matches!(error, Error::NoMetadata { .. }), "{error}");

    let error = open_after(|backup| {
        put(&backup.join("2.manifest"), br#"{"meta": {"fileName": "../2.meta"}}"#)
    });
    assert!(matches!(error, Error::Metadata { .. }), "{error}");

    let error = open_after(|backup| {
        put(&backup.join("2.meta"), &writer::bytes_field(1, &writer::number_field(3, 78)))
    });
    assert!(matches!(error, Error::MixedBackups { .. }), "{error}");
}

#[test]
fn an_archive_that_is_cut_off_is_named_and_brings_no_point_back() {
    let archive = tar(&[
        (FIRST_TSM, values(0..3)),
        ("000000002-000000001.tombstone", tombstone(&[(4, 4)])),
        (SECOND_TSM, values(3..6)),
    ]);
    let all = integers([0, 1, 2, 3, 5], 1);

    for (bytes, is_gzip) in
        [(&archive[..archive.len() - 511], false), (&writer::gzip(&archive)[..], true)]
    {
        assert_eq!(
            Reading::of_set(&fuzzing::archive(bytes, is_gzip).unwrap()).contents,
            one_key(all.clone())
        );

        for length in (1..bytes.len()).filter(|length| length % 7 == 0 || length % 512 == 0) {
            let reading = Reading::of_set(&fuzzing::archive(&bytes[..length], is_gzip).unwrap());
            let points: Vec<_> = reading.contents.into_values().flatten().collect();

            assert!(reading.damage[0].contains("damaged or cut off"), "{length}");
            assert!(all.starts_with(&points), "{length}");
            assert!(is_gzip || length < 1024 || points.len() >= 3, "{length}");
        }
    }
}

#[test]
fn long_paths_are_read_and_temporary_files_are_not() {
    let long = format!("{}/{FIRST_TSM}", "x".repeat(200));
    let temporary = format!("3.tmp/{SECOND_TSM}");
    let archive = tar(&[
        (&long, values(0..2)),
        (&temporary, values(5..6)),
        ("000000003-000000001.tsm.tmp", values(6..7)),
    ]);

    let reading = Reading::of_set(&fuzzing::archive(&archive, false).unwrap());
    assert_eq!(reading.contents, one_key(integers(0..2, 1)));
    assert_sentences(&reading.damage, &[]);
}
