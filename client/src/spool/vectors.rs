//! Checks the encoding and decoding of spool files against the vectors of the specification.
//!
//! Invariant: a vector never changes while the format stays the same. An independent program generated the vectors.

use std::path::Path;

use quorate_protocol::id::Version;
use quorate_segment::{
    Found, Header, Reader,
    disk::{Disk, MemoryDisk, Open},
    header::Parsed,
    record::{self, RecordMeta},
};

use super::{
    directory::{note, noted},
    entry::{Entry, Totals},
};

#[path = "../../../protocol/tests/spec/mod.rs"]
mod spec;

fn header_of(bytes: &[u8]) -> Header {
    match Header::parse(bytes) {
        Parsed::Header(header) => header,
        other => panic!("{other:?}"),
    }
}

/// Builds the record that these lines of a vector describe: its metadata, then its points.
fn record_of(about: &str, lines: &[&str]) -> (u64, Entry, Totals) {
    let numbers = spec::numbers(about);
    let [sequence, version, highest, before, points] = numbers[..] else { panic!("{about}") };
    let policy = about.split_once("policy=").unwrap().1;
    let entry = Entry {
        version: Version(version),
        policy: (policy != "-").then(|| policy.to_owned()),
        points: u32::try_from(points).unwrap(),
        lines: lines.iter().map(|line| format!("{line}\n")).collect::<String>().into(),
    };
    (sequence, entry, Totals { highest: Version(highest), points: before })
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
            let (entry, before) = Entry::decode(&record.payload).unwrap();
            found.push((record.meta.sequence, entry, before));
        }
        assert_eq!(found, expected, "{}", vector.name);
    }
}

#[test]
fn how_far_it_was_sent_is_noted_as_specified() {
    for vector in spec::vectors("spool-sent") {
        let header = header_of(&spec::vector("spool", vector.one("segment")).bytes);
        let sequence = vector.number("sequence");
        assert_eq!(note(&header, sequence)[..], vector.bytes, "{}", vector.name);
        let mut bytes = *vector.bytes.first_chunk().unwrap();
        assert_eq!(noted(&header, &bytes), Some(sequence), "{}", vector.name);
        let other = Header { salt: header.salt + 1, ..header };
        assert_eq!(noted(&other, &bytes), None, "{}: of another segment", vector.name);
        bytes[9] ^= 1;
        assert_eq!(noted(&header, &bytes), None, "{}: damaged", vector.name);
    }
}
