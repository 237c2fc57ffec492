//! Checks the encoding and decoding of spool files against the test vectors of the specification.
//!
//! Invariant: a vector never changes while the format stays the same. An independent program
//! generated the vectors.

use std::{path::Path, sync::Arc};

use quorate_protocol::id::Version;
use quorate_segment::{
    Found, Header, Reader,
    disk::{Disk, MemoryDisk, Open},
    header::Parsed,
    record::{self, RecordMeta},
};
use quorate_test_support::spec;

use super::{
    Executor, Spool, SpoolOwner, SpoolStore,
    directory::{decode_sent_file, note},
    entry::{SpoolEntry, SpoolTotals},
};
use crate::core::versions::VersionRenewal;

fn header_of(bytes: &[u8]) -> Header {
    match Header::parse(bytes) {
        Parsed::Header(header) => header,
        other => panic!("{other:?}"),
    }
}

/// Builds the record that these lines of a vector describe: its metadata, then its points.
fn record_of(about: &str, lines: &[&str]) -> (u64, SpoolEntry, SpoolTotals) {
    let numbers = spec::numbers(about);
    let [sequence, version, highest, before, points] = numbers[..] else { panic!("{about}") };
    let policy = about.split_once("policy=").unwrap().1;
    let entry = SpoolEntry {
        version: Version(version),
        policy: (policy != "-").then(|| policy.to_owned()),
        points: u32::try_from(points).unwrap(),
        refusal: bytes::Bytes::new(),
        lines: lines.iter().map(|line| format!("{line}\n")).collect::<String>().into(),
    };
    (sequence, entry, SpoolTotals { highest: Version(highest), points: before })
}

#[test]
fn records_are_written_and_read_as_specified() {
    for vector in spec::vectors("spool") {
        let header = header_of(&vector.bytes);
        assert_eq!((header.owner, header.capacity), (0, 0), "{}", vector.name);
        let mut written = header.encode().to_vec();
        let mut expected = Vec::new();
        let mut entries = vector.entries.iter().peekable();
        while let Some((key, about)) = entries.next() {
            assert_eq!(key, "record", "{}", vector.name);
            let mut lines = Vec::new();
            while let Some((_, line)) = entries.next_if(|(key, _)| key == "line") {
                lines.push(line.as_str());
            }
            let (sequence, entry, before) = record_of(about, &lines);
            let (batch, errors) = entry.batch();
            assert_eq!((batch.rows() as u32, errors.len()), (entry.points, 0), "{}", vector.name);
            let meta = RecordMeta { sequence, ..RecordMeta::default() };
            record::encode(header.seed(), &meta, &entry.encode(before), &mut written);
            expected.push((sequence, entry, before));
        }
        assert_eq!(written, vector.bytes, "{}", vector.name);

        let disk = MemoryDisk::new();
        disk.replace(Path::new("/s"), vector.bytes);
        let file = disk.open(Path::new("/s"), Open::Read).unwrap();
        let mut reader = Reader::new(&*file, &header).unwrap();
        let mut found = Vec::new();
        while let Found::Record(record) = reader.next_found().unwrap() {
            let (entry, before) = SpoolEntry::decode(&record.payload).unwrap();
            found.push((record.meta.sequence, entry, before));
        }
        assert_eq!(found, expected, "{}", vector.name);
    }
}

/// Like the records of 0.1.3 and earlier, those in this test vector do not store their position in
/// the order of writes.
#[tokio::test]
async fn a_spool_of_an_earlier_release_opens_and_can_get_new_versions() {
    let disk = MemoryDisk::new();
    let bytes = spec::vector("spool", "spool-two-records").bytes;
    disk.create_directory(Path::new("/s")).unwrap();
    disk.replace(Path::new("/s/identity"), b"quorate spool 1\ncluster c\ndatabase d\n".to_vec());
    disk.replace(Path::new("/s/00000000000000000003"), bytes);
    let spool = Spool::at("/s").files(Arc::new(disk), Executor::Inline);
    let owner = SpoolOwner { cluster: "c".to_owned(), database: "d".to_owned() };
    let (mut store, found) = SpoolStore::open(&spool, &owner, 1).unwrap();
    store.number_from(7, &found);
    let highest = *found.versions.end();
    let end = 7 + found.count();
    assert_eq!((store.stats().points, highest), (3, Version(1_700_000_000_000_000_000)));
    let mut records = found.first;
    records.extend(store.read(found.cursor).await.1);
    let versions = || records.iter().map(|stored| store.version(stored).0).collect::<Vec<_>>();
    assert_eq!(versions(), [highest.0, highest.0 - 5]);
    store.renew(VersionRenewal { limit: Version(1_000), highest, end, top: Version(100) }).await;
    assert_eq!(versions(), [98, 99]);
}

#[test]
fn how_far_it_was_sent_is_noted_as_specified() {
    for vector in spec::vectors("spool-sent") {
        let header = header_of(&spec::vector("spool", vector.one("segment")).bytes);
        let sequence = vector.number("sequence");
        assert_eq!(note(&header, sequence)[..], vector.bytes, "{}", vector.name);
        let mut bytes = *vector.bytes.first_chunk().unwrap();
        assert_eq!(decode_sent_file(&header, &bytes), Some(sequence), "{}", vector.name);
        let other = Header { salt: header.salt + 1, ..header };
        assert_eq!(decode_sent_file(&other, &bytes), None, "{}: of another segment", vector.name);
        bytes[9] ^= 1;
        assert_eq!(decode_sent_file(&header, &bytes), None, "{}: damaged", vector.name);
    }
}
