//! What an import reads: the answers of InfluxDB, the series keys in them, and its URL.

use std::fmt::{Debug, Write};

use bytes::Bytes;
use quorate_import::fuzzing;
use quorate_protocol::hash::series_hash;

use super::{MIB, block_on};
use crate::harness::fuzz::Target;

pub(super) const PARSERS: &[Target] = &[
    Target { name: "answer", bound: 8 * MIB, seeds: answers, read: answer },
    Target { name: "series key", bound: MIB, seeds: keys, read: key },
    Target { name: "URL", bound: MIB, seeds: urls, read: url },
];

fn answers() -> Vec<Vec<u8>> {
    let first: &[u8] = b"\x81\xa7results\x91\x83\xacstatement_id\x00\xa6series\x91\x85\
        \xa4name\xa1m\xa4tags\x82\xa1a\xa1x\xa1b\xa0\xa7columns\x92\xa4time\xa1f\xa6values\x92\
        \x92\xd3\x80\0\0\0\0\0\0\x02\xcf\xff\xff\xff\xff\xff\xff\xff\xff\
        \x92\x01\xd9\x02\xff\0\xa7partial\xc3\xa7partial\xc3";
    let last: &[u8] = b"\x81\xa7results\x91\x81\xa6series\x91\x82\xa4name\xa1m\xa6values\x91\
        \x94\xff\xcb\x80\0\0\0\0\0\0\0\xc0\xc2";
    let error: &[u8] = b"\x81\xa7results\x91\x81\xa5error\xa6killed";
    vec![[first, last].concat(), [first, error].concat(), last.to_vec()]
}

/// The rows and the end of an answer do not depend on the pieces in which it arrives.
fn answer(input: &[u8]) {
    let [small, whole] = [5, input.len().max(1)].map(|size| {
        let mut text = String::new();
        let mut digest = 0;
        let each = |row: &dyn Debug| {
            text.clear();
            write!(text, "{digest} {row:?}").unwrap();
            digest = series_hash(text.as_bytes());
        };
        let pieces = input.chunks(size).map(Bytes::copy_from_slice).collect();
        let end = block_on(fuzzing::answer(pieces, each)).map_err(|error| error.to_string());
        (digest, end)
    });
    assert_eq!(small, whole);
}

fn keys() -> Vec<Vec<u8>> {
    vec![br#"a\ "b"\,c,k\ \==v\,w,z=C:\"#.into()]
}

fn key(input: &[u8]) {
    let (measurement, tags) = fuzzing::series_key(input);
    assert!(measurement.len() + 2 * tags <= input.len());
}

fn urls() -> Vec<Vec<u8>> {
    ["HTTPS://me:a/b@c#%25@[::1]/influx/", "http://db:8086"].map(Vec::from).into()
}

fn url(input: &[u8]) {
    drop(fuzzing::address(&String::from_utf8_lossy(input)));
}
