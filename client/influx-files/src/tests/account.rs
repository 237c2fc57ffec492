//! The account of a source, on files that InfluxDB has written: a value never goes missing without
//! an entry, a damaged place or an error, unless the files cannot show it.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use proptest::{prelude::*, sample::Index, test_runner::TestRunner};
use tempfile::TempDir;

use super::{
    FIRST_TSM, KEY, Reading, Server, assert_sentences, fixtures, integers, one_key, remarks,
    seeded, tsm, unread,
    writer::{self, put},
};
use crate::{Error, Reason, Source, UnknownShards};

const SOURCES: [&str; 3] = ["directory", "portable", "legacy"];

/// All that an import would get from a source.
#[derive(Debug, Default)]
struct Outcome {
    /// Each value as text, with its database, policy, key and time.
    values: BTreeSet<String>,
    /// The entries and damaged places that keep the import from claiming all values.
    objections: Vec<String>,
}

fn examine(path: &Path, unknown: UnknownShards) -> Result<Source, Error> {
    let scratch = TempDir::new().unwrap();
    let mut source = Source::open_with(path, unknown)?;
    source.examine_unknown(&|_| true, &mut |_, _| {}, scratch.path(), &AtomicBool::new(false))?;
    Ok(source)
}

fn import(path: &Path, unknown: UnknownShards) -> Outcome {
    let source = match examine(path, unknown) {
        Ok(source) => source,
        Err(error) => {
            let objection = format!("{error}: {}", error.advice().join(", "));
            return Outcome { objections: vec![objection], ..Outcome::default() };
        }
    };

    let mut outcome = Outcome::default();
    let entries = source.unread().into_iter().filter(|entry| entry.reason != Reason::Dropped);
    outcome.objections.extend(entries.map(|entry| entry.to_string()));

    for database in &source.meta().databases {
        for policy in &database.policies {
            let reading = Reading::of(&source, &database.name, &policy.name);
            outcome.objections.extend(reading.damage);

            for (key, points) in reading.contents {
                let column = format!("{} {} {}", database.name, policy.name, key.escape_ascii());
                outcome.values.extend(points.iter().map(|point| format!("{column} {point:?}")));
            }
        }
    }
    outcome
}

/// All files and directories below a directory, in a fixed order.
fn entries_below(directory: &Path) -> Vec<PathBuf> {
    let mut entries = Vec::new();
    for entry in directory.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            entries.extend(entries_below(&path));
        }
        entries.push(path);
    }

    entries.sort();
    entries
}

/// An accident to a file or directory of a source.
#[derive(Debug)]
enum Accident {
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
    Exchange(PathBuf, PathBuf),
}

impl Accident {
    fn choose(source: &Path, kind: u8, first: Index, second: Index) -> Self {
        let entries = entries_below(source);
        let files: Vec<_> = entries.iter().filter(|path| path.is_file()).cloned().collect();
        let entry = first.get(&entries).clone();
        let name = entry.file_name().unwrap().to_str().unwrap();

        let renamed = match kind {
            0 | 1 => return Self::Remove(entry),
            2 => entry.with_file_name(format!("{name}{}", second.get(&[".old", ".bad", ".tmp"]))),
            3 => entry.with_file_name(format!("copy of {name}")),
            4 => entry.with_file_name("moved").join(name),
            _ => return Self::Exchange(first.get(&files).clone(), second.get(&files).clone()),
        };
        Self::Rename(entry, renamed)
    }

    fn happen(&self) {
        match self {
            Self::Remove(path) if path.is_dir() => fs::remove_dir_all(path).unwrap(),
            Self::Remove(path) => fs::remove_file(path).unwrap(),
            Self::Rename(from, to) => {
                fs::create_dir_all(to.parent().unwrap()).unwrap();
                fs::rename(from, to).unwrap();
            }
            Self::Exchange(one, other) => {
                let content = fs::read(one).unwrap();
                fs::write(one, fs::read(other).unwrap()).unwrap();
                fs::write(other, content).unwrap();
            }
        }
    }

    /// Why the files cannot show this accident, if they cannot.
    fn excuse(&self) -> Option<&'static str> {
        let ends_with = |path: &Path, end: &str| path.to_str().unwrap().ends_with(end);
        let is_unlisted = |path: &Path| {
            let has_tombstone = path.with_extension("tombstone").exists();
            ends_with(path, ".wal") || (ends_with(path, ".tsm") && !has_tombstone)
        };
        let is_tsm = |path: &Path| ends_with(path, ".tsm") || ends_with(path, ".tsm.tmp");

        match self {
            Self::Remove(path) if is_unlisted(path) => {
                Some("nothing lists the files of a shard, and a deletion can leave it without any")
            }
            Self::Remove(path) if path.parent().unwrap().ends_with("legacy") => {
                Some("a legacy backup has no manifest, and a run may save only some shards")
            }
            Self::Rename(from, to) if is_unlisted(from) && ends_with(to, ".tmp") => {
                Some("a healthy shard has temporary files too")
            }
            Self::Rename(from, to)
                if from.parent().unwrap().ends_with("legacy") && ends_with(to, ".tmp") =>
            {
                Some("a legacy backup has no manifest, and may have temporary files")
            }
            Self::Exchange(one, other) if is_tsm(one) && is_tsm(other) => Some(
                "a TSM file names neither its database nor its number, so only its times can be wrong",
            ),
            Self::Exchange(one, other) if one.extension() == other.extension() => {
                let is_anonymous = ends_with(one, ".wal") || ends_with(one, ".tombstone");
                is_anonymous
                    .then_some("a WAL or a tombstone does not name its shard or its TSM file")
            }
            _ => None,
        }
    }
}

#[test]
fn after_any_accident_all_values_arrive_or_the_account_objects() {
    let intact = fixtures();
    let expected = SOURCES.map(|name| import(&intact.path().join(name), UnknownShards::LeaveOut));
    for outcome in &expected {
        assert!(outcome.objections.is_empty() && outcome.values.len() > 1000);
    }

    let cases = if std::env::var_os("QUORATE_SOAK").is_some() { 5_000 } else { 150 };
    // The directory has most of the files, so it gets most of the accidents.
    let sources = prop_oneof![4 => Just(0), 1 => Just(1), 1 => Just(2)];
    let strategy = (sources, 0_u8..8, any::<Index>(), any::<Index>());

    let result =
        TestRunner::new(seeded(cases)).run(&strategy, |(position, kind, first, second)| {
            let copy = fixtures();
            let source = copy.path().join(SOURCES[position]);
            let accident = Accident::choose(&source, kind, first, second);
            accident.happen();

            let outcome = import(&source, UnknownShards::LeaveOut);
            let has_all = outcome.values.is_superset(&expected[position].values);
            let is_silent = outcome.objections.is_empty();
            prop_assert!(has_all || !is_silent || accident.excuse().is_some(), "{accident:?}");
            Ok(())
        });
    result.unwrap();
}

#[test]
fn the_files_that_other_systems_add_are_no_objection() {
    let copy = fixtures();
    let values =
        fs::read(copy.path().join("directory/data/home/autogen/1").join(FIRST_TSM)).unwrap();

    for name in SOURCES {
        let source = copy.path().join(name);
        let before = import(&source, UnknownShards::LeaveOut);

        for entry in entries_below(&source) {
            let name = entry.file_name().unwrap().to_str().unwrap();
            put(&entry.with_file_name(format!("._{name}")), b"attributes");
            put(&entry.with_file_name(".DS_Store"), b"view");
            put(&entry.with_file_name("@eaDir").join(format!("{name}@SynoEAStream")), b"stream");
            put(&entry.with_file_name("#recycle").join(FIRST_TSM), &values);
        }
        put(&source.join("README"), b"a note");
        put(&source.join("log.gz"), &writer::gzip(b"a log"));

        let after = import(&source, UnknownShards::LeaveOut);
        assert_sentences(&after.objections, &[]);
        assert_sentences(&remarks(&Source::open(&source).unwrap()), &[]);
        assert_eq!(after.values, before.values);
    }
}

#[test]
fn each_kind_of_source_is_recovered_without_its_metadata() {
    let intact = fixtures();
    let is_metadata = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        path.is_file() && (name.contains("meta") || name.ends_with(".manifest"))
    };

    for name in SOURCES {
        let expected = import(&intact.path().join(name), UnknownShards::LeaveOut).values;
        assert_eq!(import(&intact.path().join(name), UnknownShards::Recover).values, expected);

        for lose in [|path: PathBuf| fs::write(path, b""), |path: PathBuf| fs::remove_file(path)] {
            let copy = fixtures();
            let source = copy.path().join(name);
            entries_below(&source).into_iter().filter(is_metadata).try_for_each(lose).unwrap();

            let refused = import(&source, UnknownShards::LeaveOut);
            assert_sentences(&refused.objections, &["--recover-shards"]);

            let recovered = import(&source, UnknownShards::Recover);
            assert_sentences(&recovered.objections, &[]);
            assert_eq!(recovered.values, expected, "{name}");
        }
    }
}

#[test]
fn the_engine_of_influxdb_2_is_not_said_to_lack_a_meta_db() {
    let root = TempDir::new().unwrap();
    let shard = |top: &str| root.path().join("engine").join(top).join("0123456789abcdef/autogen/1");
    put(&shard("data").join(FIRST_TSM), &tsm(&one_key(integers([5], 1)), 10));
    fs::create_dir_all(shard("wal")).unwrap();

    let source = examine(root.path(), UnknownShards::Recover).unwrap();
    assert_sentences(&remarks(&source), &["can return", "InfluxDB 2 has only points"]);

    // The owner of the files sees a server just as well as where `meta.db` exists.
    assert_eq!(source.can_see_server(), Server::new().open().unwrap().can_see_server());
}

#[test]
fn a_shard_with_only_one_of_its_directories_is_named_with_its_times() {
    let server = Server::with_groups(&[0..10, 10..20, 20..30, 30..40]);
    for lost in ["data/db/autogen/2", "wal/db/autogen/3", "data/db/autogen/4", "wal/db/autogen/4"] {
        fs::remove_dir(server.path(lost)).unwrap();
    }

    // The last shard is idle.
    let entries = server.open().unwrap().unread();
    let found: Vec<_> = entries.iter().map(|entry| (entry.reason, entry.times.clone())).collect();
    assert_eq!(found, [(Reason::Missing, 10..=19), (Reason::Missing, 20..=29)]);
    assert!(!entries[0].lacks_only_wal && entries[1].lacks_only_wal);
    assert!(
        entries[0].to_string().contains("from 1970-01-01T00:00:00.00000001Z"),
        "{}",
        entries[0]
    );
}

#[test]
fn a_live_shard_is_found_by_its_id_and_gives_only_the_values_of_its_group() {
    let server = Server::with_groups(&[10..20, 15..40]);
    for top in ["data", "wal"] {
        fs::create_dir_all(server.path(format!("{top}/old/week"))).unwrap();
        let shard = server.path(format!("{top}/db/autogen/1"));
        fs::rename(shard, server.path(format!("{top}/old/week/1"))).unwrap();
    }
    let values = |times: &[i64]| one_key(integers(times.iter().copied(), 1));
    put(&server.path("data/old/week/1").join(FIRST_TSM), &tsm(&values(&[5, 12, 25]), 10));
    put(&server.path("data/db/autogen/2").join(FIRST_TSM), &tsm(&values(&[30]), 10));

    let source = examine(server.root.path(), UnknownShards::LeaveOut).unwrap();
    let reading = Reading::of(&source, "db", "autogen");
    assert_eq!((reading.contents, reading.damage), (values(&[12, 30]), Vec::new()));
    assert_sentences(&unread(&source), &["old/week/1 has values outside the times"]);

    let source = examine(server.root.path(), UnknownShards::Recover).unwrap();
    assert_eq!(Reading::of(&source, "db", "autogen").contents, values(&[12, 30]));
    assert_eq!(Reading::of(&source, "old", "week").contents, values(&[5, 25]));
    assert_sentences(&unread(&source), &[]);
}

#[test]
fn a_shard_of_the_internal_database_claims_no_values_of_another_one() {
    let server = Server::new();
    let group = 0..1_000_000;
    put(&server.path("meta/meta.db"), &writer::meta("_internal", &[group]));
    server.put_data(FIRST_TSM, &tsm(&one_key(integers([5], 1)), 10));

    let source = examine(server.root.path(), UnknownShards::LeaveOut).unwrap();
    assert_sentences(&unread(&source), &["db/autogen/1 is left out"]);
}

#[test]
fn an_unknown_shard_whose_values_are_all_deleted_needs_no_entry() {
    let server = Server::new();
    let shard = server.path("data/gone/autogen/9");
    put(&shard.join(FIRST_TSM), &tsm(&one_key(integers([5], 1)), 10));
    put(&server.path("wal/gone/autogen/8/_00001.wal"), &writer::wal_write(KEY, &integers([2], 1)));
    put(&shard.join(super::FIRST_TOMBSTONE), &super::tombstone(&[(0, 9)]));

    let source = examine(server.root.path(), UnknownShards::LeaveOut).unwrap();
    assert_sentences(&unread(&source), &["gone/autogen/8 is left out"]);
}
