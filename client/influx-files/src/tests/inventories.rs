//! Finding the points that InfluxDB has written since an inventory.

use std::fs;

use super::{
    FIRST_TSM, KEY, Server, integers, one_key, tsm,
    writer::{self, put, wal_write},
};

const FLUSHED_TSM: &str = "000000002-000000001.tsm";

fn wal(times: &[i64], value: i64) -> Vec<u8> {
    wal_write(KEY, &integers(times.iter().copied(), value))
}

fn file(times: &[i64], value: i64) -> Vec<u8> {
    tsm(&one_key(integers(times.iter().copied(), value)), 10)
}

/// What a comparison finds after a change of a server that has the time 1 in a TSM file, and the
/// time 5 in its WAL.
fn found_after(change: impl FnOnce(&Server)) -> Option<i64> {
    let server = Server::with_groups(&[0..1000, 1000..2000]);
    server.put_data(FIRST_TSM, &file(&[1], 1));
    server.put_wal("_00001.wal", &wal(&[5], 1));
    let scratch = tempfile::tempdir().unwrap();
    let inventory = server.open().unwrap().inventory(scratch.path()).unwrap();

    change(&server);
    server.open().unwrap().first_time_since(&inventory, scratch.path()).unwrap()
}

fn flush(server: &Server, content: &[u8]) {
    fs::remove_file(server.path("wal/db/autogen/1/_00001.wal")).unwrap();
    server.put_data(FLUSHED_TSM, content);
}

fn remove_first_tsm(server: &Server) {
    fs::remove_file(server.path(format!("data/db/autogen/1/{FIRST_TSM}"))).unwrap();
}

#[test]
fn new_and_overwritten_points_are_found_in_every_kind_of_file() {
    assert_eq!(found_after(|server| server.put_wal("_00002.wal", &wal(&[3], 1))), Some(3));
    assert_eq!(found_after(|server| server.put_wal("_00002.wal", &wal(&[5], 2))), Some(5));
    assert_eq!(found_after(|server| flush(server, &file(&[5], 2))), Some(5));

    let appended = [wal(&[5], 1), wal(&[9], 1)].concat();
    assert_eq!(found_after(|server| server.put_wal("_00001.wal", &appended)), Some(5));

    let compact_with_new_file = |server: &Server| {
        remove_first_tsm(server);
        server.put_data("000000002-000000002.tsm", &file(&[1, 5, 9], 1));
    };
    assert_eq!(found_after(compact_with_new_file), Some(1));

    let fill_other_shard =
        |server: &Server| put(&server.path("wal/db/autogen/2/_00001.wal"), &wal(&[1500], 1));
    assert_eq!(found_after(fill_other_shard), Some(1000));
}

#[test]
fn files_that_have_only_moved_or_gone_have_no_new_points() {
    assert_eq!(found_after(|_| {}), None);
    assert_eq!(found_after(remove_first_tsm), None);
    assert_eq!(found_after(|server| server.put_wal("_00002.wal", b"")), None);
    assert_eq!(found_after(|server| flush(server, &file(&[5], 1))), None);

    let compact = |server: &Server| {
        remove_first_tsm(server);
        server.put_data("000000001-000000002.tsm", &file(&[1], 1));
    };
    assert_eq!(found_after(compact), None);
}

#[test]
fn the_shards_of_another_installation_are_new() {
    let install_again = |server: &Server| {
        let meta = [writer::meta("db", &[0..1000, 1000..2000]), writer::number_field(3, 78)];
        put(&server.path("meta/meta.db"), &meta.concat());
    };
    assert_eq!(found_after(install_again), Some(0));
}
