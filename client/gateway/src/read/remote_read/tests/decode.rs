//! Reads both forms of an answer as a Prometheus does.
//!
//! Invariant: it shares neither messages nor bit handling with the encoder, and panics on anything
//! that Prometheus would reject.

use crate::encoding::protobuf::{self, ProtobufFields, ProtobufValue};

/// The labels of a series, and the time and bits of each sample.
pub(super) type Decoded = (Vec<(String, String)>, Vec<(i64, u64)>);

fn messages(message: &[u8], number: u32) -> Vec<&[u8]> {
    let mut fields = ProtobufFields::of(message);
    std::iter::from_fn(|| fields.next_bytes(number).unwrap()).collect()
}

fn number(message: &[u8], wanted: u32) -> u64 {
    let found = ProtobufFields::of(message).find_map(|field| match field.unwrap() {
        (number, ProtobufValue::Varint(value) | ProtobufValue::Fixed64(value))
            if number == wanted =>
        {
            Some(value)
        }
        _ => None,
    });
    found.unwrap_or(0)
}

fn labels(series: &[u8]) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let pairs = messages(series, 1).into_iter().map(|label| protobuf::pair(label).unwrap());
    pairs.map(|(name, value)| (text(name), text(value))).collect()
}

/// The series of each query, from an answer of samples.
pub(super) fn samples(body: &[u8]) -> Vec<Vec<Decoded>> {
    let response = snap::raw::Decoder::new().decompress_vec(body).unwrap();
    let sample = |sample: &[u8]| (number(sample, 2).cast_signed(), number(sample, 1));
    let series =
        |series: &[u8]| (labels(series), messages(series, 2).into_iter().map(sample).collect());
    let result = |result: &[u8]| messages(result, 1).into_iter().map(series).collect();
    messages(&response, 1).into_iter().map(result).collect()
}

/// The series of each frame with the position of its query, from a streamed answer.
pub(super) fn frames(mut body: &[u8]) -> Vec<(usize, Decoded)> {
    let mut all = Vec::new();
    while !body.is_empty() {
        let mut head = Bits { bytes: body, at: 0 };
        let length = head.varint() as usize;
        let checksum = head.take(32);
        let (frame, rest) = body[head.at / 8..].split_at(length);
        assert_eq!(u64::from(crc32c::crc32c(frame)), checksum);
        let [series] = messages(frame, 1)[..] else { panic!("a frame must have one series") };
        let samples = messages(series, 2).into_iter().flat_map(chunk).collect();
        all.push((number(frame, 2) as usize, (labels(series), samples)));
        body = rest;
    }
    all
}

fn chunk(chunk: &[u8]) -> Vec<(i64, u64)> {
    assert_eq!(number(chunk, 3), 1, "the encoding must be XOR");
    let mut bits = Bits { bytes: messages(chunk, 4)[0], at: 0 };
    let count = bits.take(16);
    let zigzag = bits.varint();
    let mut time = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    let mut value = bits.take(64);
    let mut interval = 0;
    let mut width = 0;
    let mut shift = 0;
    let mut samples = vec![(time, value)];
    for at in 1..count {
        interval += if at == 1 { bits.varint().cast_signed() } else { bits.interval_change() };
        time += interval;
        if bits.take(1) == 1 {
            if bits.take(1) == 1 {
                let leading = bits.take(5);
                width = (bits.take(6) + 63) % 64 + 1;
                shift = 64 - leading - width;
            }
            value ^= bits.take(width) << shift;
        }
        samples.push((time, value));
    }
    assert_eq!([number(chunk, 1), number(chunk, 2)].map(u64::cast_signed), [samples[0].0, time]);
    samples
}

struct Bits<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Bits<'_> {
    fn take(&mut self, count: u64) -> u64 {
        (0..count).fold(0, |number, _| {
            let bit = (self.bytes[self.at / 8] >> (7 - self.at % 8)) & 1;
            self.at += 1;
            (number << 1) | u64::from(bit)
        })
    }

    fn varint(&mut self) -> u64 {
        let has_more = self.take(1) == 1;
        let low = self.take(7);
        if has_more { low | (self.varint() << 7) } else { low }
    }

    fn interval_change(&mut self) -> i64 {
        let ones = (0..4).take_while(|_| self.take(1) == 1).count();
        let width = [0, 14, 17, 20, 64][ones];
        let change = self.take(width).cast_signed();
        let is_negative = (1..4).contains(&ones) && change > 1 << (width - 1);
        if is_negative { change - (1 << width) } else { change }
    }
}
