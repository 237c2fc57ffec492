//! Checks the file formats against the test vectors of the specification, by both encoding and
//! decoding.
//!
//! Invariant: a vector never changes within a format version. A separate program generated the
//! vectors, not this crate.

use std::path::Path;

use quorate_test_support::spec::{Vector, numbers, unhex, vector, vectors};

use super::header::{Header, Kind, Parsed};
use super::reader::{Found, Reader};
use super::record::{self, RecordMeta};
use super::tail::{Quarantine, Tail};
use super::writer::Writer;
use super::{proof, trailer};
use crate::disk::{Disk, MemoryDisk, Open};

fn header_of(vector: &Vector) -> Header {
    let kind = match vector.one("segment") {
        "journal" => Kind::Journal,
        "marks" => Kind::Marks,
        other => panic!("{other}"),
    };
    Header {
        kind,
        owner: vector.number("owner"),
        number: vector.number("number"),
        first_sequence: vector.number("first_sequence"),
        capacity: vector.number("capacity"),
        salt: vector.number("salt"),
    }
}

#[test]
fn headers() {
    for vector in vectors("segment-header") {
        let header = header_of(&vector);
        assert_eq!(Header::parse(&vector.bytes), Parsed::Header(header), "{}", vector.name);
        assert_eq!(u64::from(header.seed()), vector.number::<u64>("seed"), "{}", vector.name);
        if !vector.name.ends_with("damaged") {
            assert_eq!(header.encode()[..], vector.bytes, "{}", vector.name);
        }
    }
    for vector in vectors("segment-header-invalid") {
        let expected = match vector.one("reason") {
            "damaged" => Parsed::Damaged,
            "blank" => Parsed::Blank,
            "newer 2" => Parsed::Newer(2),
            other => panic!("{other}"),
        };
        assert_eq!(Header::parse(&vector.bytes), expected, "{}", vector.name);
    }
}

/// What a reader finds, in the words of the vectors.
fn found_in(bytes: &[u8], header: &Header) -> Vec<(String, String)> {
    let disk = MemoryDisk::new();
    disk.replace(Path::new("/s"), bytes.to_vec());
    let file = disk.open(Path::new("/s"), Open::Read).unwrap();
    let mut reader = Reader::new(&*file, header).unwrap();

    let mut lines = Vec::new();
    loop {
        let (key, text) = match reader.next_found().unwrap() {
            Found::Record(record) => {
                let RecordMeta { sequence, shard, stamp, flags } = record.meta;
                let hex: String = record.payload.iter().map(|byte| format!("{byte:02x}")).collect();
                let offset = record.offset;
                let text = format!(
                    "offset={offset} sequence={sequence} shard={shard} stamp={stamp} \
                     flags={flags} payload={hex}"
                );
                ("record", text)
            }
            Found::Damaged(damage) => {
                let from = damage.range.start;
                let to = damage.range.end;
                let first = damage.first_sequence;
                let records = damage.records;
                let text = format!("from={from} to={to} first_sequence={first} records={records}");
                ("damaged", text)
            }
            Found::End { offset, torn, blank } => {
                ("end", format!("offset={offset} torn={torn} blank={blank}"))
            }
        };

        let end = key == "end";
        lines.push((key.to_owned(), text));
        if end {
            return lines;
        }
    }
}

#[test]
fn segments_are_read() {
    for vector in vectors("segment") {
        let Parsed::Header(header) = Header::parse(&vector.bytes) else {
            panic!("{}: no header", vector.name);
        };
        assert_eq!((header.kind, header.owner), (Kind::Hints, 3));
        assert_eq!(found_in(&vector.bytes, &header), vector.entries, "{}", vector.name);
    }
}

#[test]
fn segments_are_written() {
    let vector = vector("segment", "segment-three-records");
    let Parsed::Header(header) = Header::parse(&vector.bytes) else { panic!("no header") };
    let mut bytes = header.encode().to_vec();
    for line in vector.all("record") {
        let payload = unhex(line.split_once("payload=").unwrap().1);
        let fields = numbers(line.split_once(" payload=").unwrap().0);
        let [offset, sequence, shard, stamp, flags] = fields[..] else { panic!("{line}") };
        assert_eq!(bytes.len() as u64, offset);
        let meta = RecordMeta { sequence, shard, stamp, flags: flags as u32 };
        record::encode(header.seed(), &meta, &payload, &mut bytes);
    }
    assert_eq!(bytes, vector.bytes);
}

#[test]
fn unfinished_writes_are_told_from_damage() {
    for vector in vectors("segment-tail") {
        let Parsed::Header(header) = Header::parse(&vector.bytes) else { panic!("no header") };
        let disk = MemoryDisk::new();
        let path = Path::new("/s");
        disk.replace(path, vector.bytes.clone());
        let file = disk.open(path, Open::Existing).unwrap();
        let tail = Tail::read(&*file, &header, 0).unwrap();
        let quarantine =
            Quarantine { disk: &disk, directory: Path::new("/q"), max_bytes: u64::MAX };
        let again = tail.settle(&*file, quarantine).unwrap();
        let again: Vec<_> = again.iter().map(|record| record.meta.sequence.to_string()).collect();
        assert_eq!(again, vector.all("again"), "{}", vector.name);
        let settled = found_in(&disk.content(path).unwrap(), &header);
        let damaged = settled.iter().filter(|(key, _)| key == "damaged").count() as u64;
        let verdict = [tail.end, tail.next_sequence, tail.unfinished.end, damaged];
        assert_eq!(numbers(vector.one("tail")), verdict, "{}", vector.name);
    }
}

#[test]
fn proofs_are_written() {
    let disk = MemoryDisk::new();
    let path = Path::new("/s");
    disk.create_directory(Path::new("/")).unwrap();
    let salt = proof::salt(5);
    let header =
        Header { kind: Kind::Hints, owner: 3, number: 1, first_sequence: 1, capacity: 0, salt };
    let mut writer = Writer::create(&disk, path, header).unwrap();
    for (sequence, flags, payload) in [(1, 0, "one"), (2, 1, ""), (3, 0, "three five")] {
        writer.push(&RecordMeta { sequence, shard: 17, stamp: 0, flags }, payload.as_bytes());
        if sequence != 2 {
            writer.flush().unwrap();
            writer.prove();
        }
    }
    assert_eq!(disk.content(path).unwrap(), vector("segment-tail", "tail-marked").bytes);
    let gap = vector("segment-gap", "gap-note");
    assert_eq!(
        proof::word(*b"QGAP", gap.number("seed"), gap.number("next_sequence"))[..],
        gap.bytes
    );
}

#[test]
fn trailers() {
    for vector in vectors("segment-trailer") {
        let seed = vector.number::<u32>("seed");
        let offset: u64 = vector.number("offset");
        assert_eq!(trailer::encode(seed, offset as u32)[..], vector.bytes);
        assert_eq!(trailer::parse(seed, vector.bytes[..].try_into().unwrap()), Some(offset));
    }
}
