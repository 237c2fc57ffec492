//! The files of a backup. The seeds are the vectors of the specification and the files of a real
//! backup.

use std::{fs, sync::LazyLock};

use quorate_backup::fuzzing;
use quorate_node_shard::verify_dir;
use quorate_protocol::rows::Rows;

use super::MIB;
use crate::harness::fuzz::{Target, seal, seeds::vectors};

/// The bytes of the checksum at the end of a manifest or an index.
const CHECKSUM: usize = 16;
/// A block may have 8,388,608 cells, however few bytes say so.
const BLOCK: usize = 400 * MIB;

pub(super) const PARSERS: &[Target] = &[
    Target { name: "manifest", bound: 8 * MIB, seeds: manifests, read: manifest },
    Target { name: "index and rows", bound: BLOCK, seeds: indexes, read: index },
    Target { name: "file name", bound: MIB, seeds: names, read: name },
    Target { name: "image", bound: BLOCK, seeds: patches, read: image },
    Target { name: "block", bound: BLOCK, seeds: blocks, read: block },
];

/// The name and the content of each file of the backup.
static FILES: LazyLock<Vec<(String, Vec<u8>)>> = LazyLock::new(|| {
    let archive = include_bytes!("../../../backup/format-1.tar.zst");
    let archive = zstd::decode_all(&archive[..]).unwrap();
    let mut files = Vec::new();
    let text = |bytes| str::from_utf8(bytes).unwrap().trim_matches(['\0', ' ']);
    let mut rest = &archive[..];
    while let Some((header, behind)) =
        rest.split_at_checked(512).filter(|(header, _)| header[0] != 0)
    {
        let length = usize::from_str_radix(text(&header[124..136]), 8).unwrap();
        let name = text(&header[..100]).rsplit('/').next().unwrap();
        files.push((name.to_owned(), behind[..length].to_vec()));
        rest = &behind[length.next_multiple_of(512)..];
    }
    files
});

fn files(extension: &str) -> impl Iterator<Item = &'static [u8]> {
    FILES.iter().filter(move |(name, _)| name.ends_with(extension)).map(|(_, bytes)| &bytes[..])
}

fn unsealed(file: &[u8]) -> &[u8] {
    &file[..file.len() - CHECKSUM]
}

fn manifests() -> Vec<Vec<u8>> {
    // Behind the manifest of an incomplete snapshot stands the list of its lost shards.
    let both = |file| [unsealed(file).to_vec(), [unsealed(file), &[1, 2]].concat()];
    files(".manifest").flat_map(both).collect()
}

fn manifest(input: &[u8]) {
    drop(fuzzing::manifest(input));
}

fn indexes() -> Vec<Vec<u8>> {
    let pair = |index: &[u8], rows: &[u8]| {
        let index = unsealed(index);
        [&u16::try_from(index.len()).unwrap().to_le_bytes(), index, rows].concat()
    };
    let small = vectors(&["backup"]);
    let real = files(".index").zip(files(".rows")).map(|(index, rows)| pair(index, rows));
    real.chain([pair(&small[1], &small[0]), pair(&small[4], &[])]).collect()
}

/// The input has the length of an index, the index, and a rows file.
fn index(input: &[u8]) {
    let Some((length, rest)) = input.split_first_chunk() else { return };
    let (index, rows) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
    for (_, block) in fuzzing::index(index, &seal::entries(rows)).unwrap_or_default() {
        drop(Rows::decode(&block));
    }
}

fn names() -> Vec<Vec<u8>> {
    FILES
        .iter()
        .filter(|(name, _)| name.starts_with("1-"))
        .map(|(name, _)| name.clone().into())
        .collect()
}

fn name(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    assert!(fuzzing::file_name(&text).is_none_or(|name| name == text));
}

fn patches() -> Vec<Vec<u8>> {
    vec![Vec::new(), vec![200, 0, 1], vec![0, 9, 0x80, 1, 12, 0xff]]
}

/// Changes the image of the backup, and verifies it. LMDB must never get pages that end the
/// process.
///
/// An image is mostly empty, and its parts cannot move. So the input is not the file, but a list of
/// changes: two bytes choose one of the bytes in use, and a third has the bits to flip.
fn image(input: &[u8]) {
    static IN_USE: LazyLock<Vec<usize>> = LazyLock::new(|| {
        let pieces = files(".image").next().unwrap().chunks(32).enumerate();
        let used = pieces.filter(|(_, piece)| piece.iter().any(|byte| *byte != 0));
        used.flat_map(|(at, _)| 32 * at..32 * (at + 1)).collect()
    });
    let mut image = files(".image").next().unwrap().to_vec();
    for [low, high, bits] in input.as_chunks().0 {
        image[IN_USE[usize::from(u16::from_le_bytes([*low, *high])) % IN_USE.len()]] ^= bits;
    }
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("format"), b"QSHARD\r\n\x01\0\0\0").unwrap();
    fs::write(directory.path().join("data.mdb"), image).unwrap();
    let is_good = verify_dir(directory.path()).is_ok_and(|report| report.is_good());
    assert!(is_good || !input.is_empty(), "the unchanged image is refused");
}

fn blocks() -> Vec<Vec<u8>> {
    vectors(&["shard-block", "shard-block-bad", "shard-versions"])
}

fn block(input: &[u8]) {
    assert_ne!(quorate_node_shard::fuzzing::block(&seal::sealed(input, 0)), Some(0));
}
