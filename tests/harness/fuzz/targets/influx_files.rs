//! The files of InfluxDB. The seeds are those that a real InfluxDB has written for the unit tests
//! of their reader.

use std::{
    io::Read,
    path::Path,
    sync::{Arc, LazyLock},
};

use flate2::read::{GzDecoder, MultiGzDecoder};
use quorate_influx_files::{Block, OpenSet, SeriesName, fuzzing};

use super::MIB;
use crate::harness::fuzz::Target;

/// A few bytes can stand for a block of 65,536 values, and many such blocks can overlap.
const SET: usize = 32 * MIB;

/// A set is read no further, so that an input with millions of equal values ends soon.
const MAX_VALUES: usize = 200_000;

pub(super) const PARSERS: &[Target] = &[
    Target { name: "metadata", bound: 8 * MIB, seeds: metadata_files, read: metadata },
    Target { name: "manifest", bound: MIB, seeds: || files(".manifest"), read: manifest },
    Target { name: "series", bound: MIB, seeds: series_names, read: series },
    Target { name: "block", bound: 4 * MIB, seeds: blocks, read: block },
    Target { name: "TSM file", bound: SET, seeds: || files(".tsm"), read: tsm },
    Target { name: "tombstone", bound: SET, seeds: tombstones, read: tombstone },
    Target { name: "WAL", bound: SET, seeds: segments, read: wal },
    Target { name: "WAL entries", bound: SET, seeds: entries, read: wal_entries },
    Target { name: "tar", bound: SET, seeds: archives, read: tar },
    Target { name: "tar in gzip", bound: SET, seeds: || files(".tar.gz"), read: tar_in_gzip },
];

/// The path and the content of each file.
static FILES: LazyLock<Vec<(String, Vec<u8>)>> = LazyLock::new(|| {
    let archive = include_bytes!("../../../../client/influx-files/src/tests/fixtures.tar.gz");
    let mut archive = tar::Archive::new(GzDecoder::new(&archive[..]));

    let mut files = Vec::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        files.push((entry.path().unwrap().display().to_string(), bytes));
    }
    files
});

/// The TSM file to which tombstones and logs are added.
static TSM: LazyLock<Vec<u8>> =
    LazyLock::new(|| files("autogen/1/000000002-000000001.tsm").remove(0));

fn files(ending: &str) -> Vec<Vec<u8>> {
    FILES
        .iter()
        .filter(|(path, bytes)| path.ends_with(ending) && !bytes.is_empty())
        .map(|(_, bytes)| bytes.clone())
        .collect()
}

fn number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, &byte| number << 8 | usize::from(byte))
}

fn metadata_files() -> Vec<Vec<u8>> {
    ["meta.db", ".meta", "meta.00"].map(files).concat()
}

fn metadata(input: &[u8]) {
    drop(fuzzing::meta(input));
}

fn manifest(input: &[u8]) {
    for name in fuzzing::manifest(input).unwrap_or_default() {
        assert_eq!(Path::new(&name).file_name(), Some(name.as_ref()));
    }
}

fn series_names() -> Vec<Vec<u8>> {
    vec![br#"a\ \"b\,c=,k\ \==v\\,w,empty=,z=C:\"#.into()]
}

fn series(input: &[u8]) {
    let name = SeriesName::parse(input);
    let tag_bytes: usize = name.tags.iter().map(|(key, value)| key.len() + value.len() + 2).sum();

    assert!(name.measurement.len() + tag_bytes <= input.len());
    assert!(name.tags.iter().all(|(_, value)| !value.is_empty()));
}

/// The first block of each key, without its checksum.
fn blocks() -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();

    for file in files(".tsm") {
        let (content, footer) = file.split_at(file.len() - 8);
        let mut index = &content[number(footer)..];

        while !index.is_empty() {
            let (head, entries) = index.split_at(number(&index[..2]) + 5);
            let offset = number(&entries[16..24]);
            blocks.push(file[offset + 4..offset + number(&entries[24..28])].to_vec());
            index = &entries[28 * number(&head[head.len() - 2..])..];
        }
    }

    blocks
}

fn block(input: &[u8]) {
    let sealed = [&crc32fast::hash(input).to_be_bytes()[..], input].concat();

    if let Some(block) = fuzzing::block(&sealed) {
        check_block(&block, None);
    }
}

fn check_block(block: &Block, reached: Option<i64>) {
    assert_eq!(block.times.len(), block.values.len());
    assert!(block.times.first().copied() > reached);
    assert!(block.times.is_sorted_by(|earlier, later| earlier < later));
}

/// Keys and times ascend, and a seek finds each key. Damage is never an error.
fn check_set(set: &Arc<OpenSet>) {
    let mut keys = set.keys(b"").unwrap();
    let mut previous_key = Vec::new();
    let mut block = Block::default();
    let mut values = 0;

    while let Some(mut column) = keys.next_column().unwrap() {
        assert!(column.key() > previous_key.as_slice());
        previous_key = column.key().to_vec();

        let found = set.keys(column.key()).unwrap().next_column().unwrap();
        assert_eq!(found.unwrap().key(), column.key());

        let mut reached = None;
        while values < MAX_VALUES && column.next_block(&mut block).unwrap() {
            check_block(&block, reached);
            reached = block.times.last().copied();
            values += block.times.len();
        }
    }
}

fn tsm(input: &[u8]) {
    check_set(&fuzzing::shard(input, &[], &[]).unwrap());
}

/// The real files, and the two forms without compression.
fn tombstones() -> Vec<Vec<u8>> {
    let mut tombstones = vec![b"temp,room=a#!~#v\nother#!~#v\n".to_vec()];

    for file in files(".tombstone") {
        let mut plain = vec![0, 0, 0x15, 2];
        MultiGzDecoder::new(&file[4..]).read_to_end(&mut plain).unwrap();
        tombstones.extend([file, plain]);
    }

    tombstones
}

fn tombstone(input: &[u8]) {
    check_set(&fuzzing::shard(&TSM, input, &[]).unwrap());
}

/// The real segments, and an entry that is large enough to be decompressed in pieces.
fn segments() -> Vec<Vec<u8>> {
    let string = vec![b'x'; (2 * MIB) + 100];
    let head = [&b"\x04\0\x06m#!~#s\0\0\0\x01"[..], &[0; 8], &(string.len() as u32).to_be_bytes()];

    let mut segments = files(".wal");
    segments.push(entry(1, &[head.concat(), string].concat()));
    segments
}

fn wal(input: &[u8]) {
    check_set(&fuzzing::shard(&TSM, &[], input).unwrap());
}

fn entry(kind: u8, content: &[u8]) -> Vec<u8> {
    let compressed = snap::raw::Encoder::new().compress_vec(content).unwrap();
    [&[kind][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat()
}

/// The real segments in the form that `wal_entries` takes.
fn entries() -> Vec<Vec<u8>> {
    let mut seeds = vec![b"\x02\0\x0dm#!~#v\nn#!~#v".to_vec()];

    for file in files(".wal") {
        let mut seed = Vec::new();
        let mut rest = &file[..];

        while let Some((header, later)) = rest.split_at_checked(5) {
            let (compressed, later) = later.split_at(number(&header[1..]));
            let content = snap::raw::Decoder::new().decompress_vec(compressed).unwrap();

            seed.push(header[0]);
            seed.extend(u16::try_from(content.len()).unwrap().to_be_bytes());
            seed.extend(content);
            rest = later;
        }
        seeds.push(seed);
    }

    seeds
}

/// The input has the kind, a length of two bytes and the content of each entry, because few
/// mutations of compressed bytes are valid.
fn wal_entries(mut input: &[u8]) {
    let mut segment = Vec::new();

    while let Some((header, rest)) = input.split_at_checked(3) {
        let (content, rest) = rest.split_at(number(&header[1..]).min(rest.len()));
        segment.extend(entry(header[0], content));
        input = rest;
    }

    wal(&segment);
}

/// An archive with tombstones, and one with a PAX header.
fn archives() -> Vec<Vec<u8>> {
    ["home.autogen.00001.00", "v1.autogen.00006.00"].map(files).concat()
}

/// Corrects the checksum of each block that looks like a header.
fn tar(input: &[u8]) {
    let mut archive = input.to_vec();

    let (blocks, _) = archive.as_chunks_mut::<512>();
    for header in blocks.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }

    check_set(&fuzzing::archive(&archive, false).unwrap());
}

fn tar_in_gzip(input: &[u8]) {
    check_set(&fuzzing::archive(input, true).unwrap());
}
