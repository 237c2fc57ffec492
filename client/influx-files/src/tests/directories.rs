//! Recognising and listing a server's directories.

use std::{fs, path::Path, sync::atomic::AtomicBool};

use super::{
    FIRST_TSM, KEY, Reading, Server, assert_sentences, fixtures, integers, one_key, tsm, unread,
    writer::{self, put, wal_write},
};
use crate::{Directories, Error, Source};

fn small_tsm(time: i64) -> Vec<u8> {
    tsm(&one_key(integers([time], 1)), 10)
}

fn filled_server() -> Server {
    let server = Server::new();
    server.put_data(FIRST_TSM, &small_tsm(1));
    server.put_wal("_00001.wal", &wal_write(KEY, &integers([2], 1)));
    server
}

#[test]
fn a_neighbouring_path_names_the_right_one() {
    let fixtures = fixtures();
    let root = fixtures.path().canonicalize().unwrap();
    let check = |given: &Path, right: &str| match Source::open(&root.join(given)) {
        Err(Error::Unrecognised { instead, .. }) => {
            assert_eq!(instead, Some(root.join(right)), "{given:?}")
        }
        other => panic!("{given:?}: {other:?}"),
    };

    for given in ["data", "meta", "meta/meta.db", "wal/home", "data/home/autogen"] {
        check(&Path::new("directory").join(given), "directory");
    }
    for (directory, right) in [
        ("portable", "portable"),
        ("legacy", "legacy"),
        ("directory/data/home/autogen/1", "directory"),
    ] {
        for entry in root.join(directory).read_dir().unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_none_or(|extension| extension != "manifest") {
                check(&path, right);
            }
        }
    }

    for other in ["portable", "legacy"] {
        fs::remove_dir_all(root.join(other)).unwrap();
    }
    check(Path::new(""), "directory");
}

#[test]
fn of_several_backups_the_newest_is_named() {
    let root = tempfile::tempdir().unwrap();
    for night in 0..600 {
        // The names of the directories have another order than the runs.
        put(&root.path().join(format!("night-{night}/2024{night:04}T000000Z.manifest")), b"{}");
    }

    let said = Source::open(root.path()).unwrap_err().to_string();
    let newest = format!("the newest is {},", root.path().join("night-599").display());
    assert!(said.contains("has 600 ") && said.contains(&newest), "{said}");
}

#[test]
fn later_versions_are_refused() {
    let cases: [(&[&str], &str, u8); 5] = [
        (&["influxd.bolt"], "", 2),
        (&["influxd.bolt", "engine/data/0123456789abcdef/autogen/1/x"], "engine/data", 2),
        (&["20240101T000000Z.manifest"], "", 2),
        (&["20240101T000000Z.manifest"], "20240101T000000Z.manifest", 2),
        (&["node0/catalog/x", "node0/wal/00000000001.wal"], "", 3),
    ];

    for (files, given, expected) in cases {
        let root = tempfile::tempdir().unwrap();
        for file in files {
            put(&root.path().join(file), br#"{"kv": {"fileName": "x.bolt.gz"}, "files": []}"#);
        }

        let result = Source::open(&root.path().join(given));
        assert!(
            matches!(result, Err(Error::OtherVersion { version, .. }) if version == expected),
            "{files:?}: {result:?}"
        );
    }
}

#[test]
fn leftovers_and_unknown_shards_are_not_read() {
    let server = filled_server();
    for leftover in [
        "000000002-000000001.tsm.tmp",
        "9.tmp/000000003-000000001.tsm",
        "000000004-000000001.tsm.bad",
        "000000006-000000001.tsm.orig",
    ] {
        server.put_data(leftover, &small_tsm(9));
    }
    for unknown in ["db/autogen/7", "db/old/8", "gone/autogen/9", "_internal/monitor/10"] {
        put(&server.path(format!("data/{unknown}/{FIRST_TSM}")), &small_tsm(9));
    }
    server.put_data("000000005-000000001.tombstone", &super::tombstone(&[(0, 9)]));
    put(&server.path("data/db/_series/00/0000"), b"series");
    put(&server.path("data/db/notes"), b"no values");
    put(&server.path("data/db/saved"), &small_tsm(9));

    assert_eq!(server.read().contents, one_key(integers([1, 2], 1)));
    assert_sentences(
        &unread(&server.open().unwrap()),
        &[
            "db/saved is left out",
            "has the name 000000004-000000001.tsm",
            ".tsm.orig is left out",
            "000000005-000000001.tsm is missing",
            "db/autogen/7 is left out",
            "db/old/8 is left out",
            "gone/autogen/9 is left out",
        ],
    );
}

#[test]
fn shards_whose_groups_overlap_are_one_set() {
    let server = Server::with_groups(&[20..30, 0..10, 10..20, 25..40, 35..36, 50..60, 70..80]);
    for (shard, time) in [(1, 20), (2, 0), (3, 10), (4, 25), (5, 35)] {
        put(&server.path(format!("data/db/autogen/{shard}/{FIRST_TSM}")), &small_tsm(time));
    }
    fs::remove_dir(server.path("data/db/autogen/7")).unwrap();

    let source = server.open().unwrap();
    let times: Vec<_> =
        source.shard_sets("db", "autogen").iter().map(crate::ShardSet::times).collect();
    assert_eq!(times, [0..=9, 10..=19, 20..=39]);
    assert_eq!(source.value_bytes(), 5 * small_tsm(0).len() as u64);
}

#[test]
fn a_missing_directory_is_an_error_and_an_empty_one_a_warning() {
    for missing in ["data", "wal"] {
        let server = filled_server();
        fs::rename(server.path(missing), server.path("elsewhere")).unwrap();
        assert!(
            matches!(server.open(), Err(Error::MissingDirectory { role, .. }) if role == missing)
        );

        let mut directories = Directories::below(server.root.path());
        *(if missing == "data" { &mut directories.data } else { &mut directories.wal }) =
            server.path("elsewhere");
        let source = Source::open_directories(&directories).unwrap();
        assert_eq!(Reading::of(&source, "db", "autogen").contents, one_key(integers([1, 2], 1)));

        fs::create_dir(server.path(missing)).unwrap();
        let source = server.open().unwrap();
        assert!(source.remarks()[0].is_warning());
        assert_sentences(&unread(&source), &["lacks the directory"]);
    }
}

#[test]
fn a_shard_whose_only_file_is_empty_is_damaged() {
    let server = Server::new();
    server.put_data(FIRST_TSM, b"");

    assert_sentences(&server.read().damage, &[FIRST_TSM]);
}

#[test]
fn swapped_directories_are_refused() {
    let server = filled_server();
    let mut directories = Directories::below(server.root.path());
    std::mem::swap(&mut directories.data, &mut directories.wal);

    let result = Source::open_directories(&directories);
    assert!(matches!(result, Err(Error::SwappedDirectories { .. })), "{result:?}");
}

#[cfg(unix)]
#[test]
fn a_shard_that_cannot_be_listed_is_never_empty() {
    let server = Server::new();
    let shard = server.path("wal/db/autogen/1");
    fs::remove_dir(&shard).unwrap();

    put(&shard, b"no directory");
    assert!(matches!(server.open(), Err(Error::Io { path, .. }) if path == shard));

    fs::remove_dir_all(server.path("wal/db")).unwrap();
    std::os::unix::fs::symlink(server.path("not-mounted"), server.path("wal/db")).unwrap();
    assert!(matches!(server.open(), Err(Error::Io { path, .. }) if path == shard));
}

#[test]
fn damaged_metadata_is_an_error() {
    let group = 0..10;
    let groups = [group];
    let sound = writer::meta("db", &groups);
    let escaping = ["..", "a/b", "/etc", "", ".", "db/"].map(|name| writer::meta(name, &groups));

    for bytes in
        escaping.into_iter().chain([Vec::new(), vec![0; 100], sound[..sound.len() - 1].to_vec()])
    {
        let server = Server::new();
        put(&server.path("meta/meta.db"), &bytes);
        assert!(matches!(server.open(), Err(Error::Metadata { .. })));
    }
}

#[test]
fn a_change_is_noticed() {
    let changes: [fn(&Server); 4] = [
        |server| server.put_wal("_00001.wal", b"longer or shorter"),
        |server| server.put_wal("_00002.wal", b""),
        |server| server.put_data(super::FIRST_TOMBSTONE, b""),
        |server| fs::remove_file(server.path("data/db/autogen/1").join(FIRST_TSM)).unwrap(),
    ];

    for change in changes {
        let server = filled_server();
        let source = server.open().unwrap();
        source.check_unchanged().unwrap();
        assert_eq!(source.digest(), filled_server().open().unwrap().digest());

        change(&server);
        assert!(matches!(source.check_unchanged(), Err(Error::Changed { .. })));

        let changed = server.open().unwrap();
        assert_ne!(source.digest(), changed.digest());
        assert_ne!(
            source.shard_sets("db", "autogen")[0].digest(),
            changed.shard_sets("db", "autogen")[0].digest()
        );
    }
}

#[test]
fn writes_to_the_internal_database_are_a_change_but_no_values() {
    let server = Server::new();
    let group = 0..10;
    put(&server.path("meta/meta.db"), &writer::meta("_internal", &[group]));
    put(&server.path("wal/_internal/autogen/1/_00001.wal"), b"one");

    let source = server.open().unwrap();
    assert_eq!(source.value_bytes(), 0);

    put(&server.path("wal/_internal/autogen/1/_00001.wal"), b"one more");
    assert!(matches!(source.check_unchanged(), Err(Error::Changed { .. })));
}

#[test]
fn a_file_that_vanishes_before_it_is_read_is_a_change() {
    let server = filled_server();
    let source = server.open().unwrap();
    fs::remove_file(server.path("wal/db/autogen/1/_00001.wal")).unwrap();

    let result = source.shard_sets("db", "autogen")[0]
        .open(&server.path("scratch"), &AtomicBool::new(false));
    assert!(matches!(result, Err(Error::Changed { .. })));
}

#[cfg(target_os = "linux")]
#[test]
fn a_series_file_that_is_open_for_writing_means_a_running_server() {
    let server = filled_server();
    let series = server.path("data/db/_series/00/0001");
    for name in ["0000", "0001", "index"] {
        put(&series.with_file_name(name), b"series");
    }

    let source = server.open().unwrap();
    let directories = Directories::below(server.root.path());

    let reader = fs::File::open(&series).unwrap();
    source.check_stopped().unwrap();
    assert_eq!(crate::running::search_processes(&directories), None);

    let writer = fs::OpenOptions::new().append(true).open(&series).unwrap();
    assert!(matches!(source.check_stopped(), Err(Error::Running { .. })));
    assert_eq!(
        crate::running::search_processes(&directories),
        Some(series.canonicalize().unwrap())
    );

    drop((reader, writer));
    source.check_stopped().unwrap();
}

#[cfg(unix)]
#[test]
fn paths_inside_the_source_are_recognised_through_links() {
    let server = filled_server();
    std::os::unix::fs::symlink(server.path("data/db"), server.path("link")).unwrap();
    std::os::unix::fs::symlink("wal/state", server.path("dangling")).unwrap();
    let source = server.open().unwrap();

    for inside in
        ["meta", "wal/new/state", "link/state", "link/../state", "new/../data/state", "dangling"]
    {
        assert!(source.contains(&server.path(inside)), "{inside}");
    }
    for outside in ["", "quorate/state", "data-2", "data/../state"] {
        assert!(!source.contains(&server.path(outside)), "{outside}");
    }
}
