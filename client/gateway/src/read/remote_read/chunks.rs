//! Encodes series as the frames of a streamed response, with their samples in the XOR chunks of
//! Prometheus.
//!
//! The chunks use Gorilla compression: delta-of-delta encoding for times, and XOR encoding for
//! values. A chunk begins with its number of samples, and the time and value of the first. For each
//! further sample, it has the change of the interval between times, and the bits in which the value
//! differs from the previous value.
//!
//! Invariants: every value keeps its 64 bits. A frame has one series, and is smaller than the 50 MB
//! that Prometheus accepts by default.

use prost::Message;
use quorate_influxql::{Budget, Error};
use quorate_protocol::batch::codec::zigzag;

use super::{
    buffer::{ResponseBuffer, first_field, varint},
    labels::SortKey,
    message::{ChunkedReadResponse, ChunkedSeries, PromChunk, PromSample, XOR, pieces},
};

/// The samples of a full chunk, as in Prometheus's own storage.
const CHUNK_SAMPLES: usize = 120;
/// The most samples of a frame, each of which takes less than 20 bytes. Prometheus treats every
/// frame as a separate series, so a series continues in another frame only where it must.
const FRAME_SAMPLES: usize = 20_000 * CHUNK_SAMPLES;
/// The space that a chunk reserves for each sample, which saves growing it step by step.
const USUAL_SAMPLE_BYTES: usize = 8;
/// The samples that are encoded between two pauses.
const STEP_SAMPLES: usize = 32 * CHUNK_SAMPLES;
/// The short codes for the change of an interval: the prefix, the bits of the prefix, and the bits
/// of the change.
const INTERVAL_CODES: [(u64, u32, u32); 3] = [(0b10, 2, 14), (0b110, 3, 17), (0b1110, 4, 20)];

/// Appends the frames of a series that answers the query at this position.
pub(super) async fn append_frames(
    query: usize,
    labels: &SortKey,
    samples: &[PromSample],
    budget: &Budget,
    out: &mut ResponseBuffer,
) -> Result<(), Error> {
    let mut body = ResponseBuffer::new(budget);
    let labels = labels.encode();
    let tail = ChunkedReadResponse { series: None, query: query as u64 }.encode_to_vec();

    for samples in pieces(samples, FRAME_SAMPLES) {
        body.clear();
        body.push(&labels).await?;
        for (step, samples) in samples.chunks(STEP_SAMPLES).enumerate() {
            if step > 0 {
                budget.pause().await;
            }
            let chunks = samples.chunks(CHUNK_SAMPLES).filter_map(chunk).collect();
            body.encode(&ChunkedSeries { labels: Vec::new(), chunks }).await?;
        }

        // A frame is the length of its message as a varint, a CRC-32C, and the message.
        let head = first_field(body.as_ref().len());
        let message = [&head[..], body.as_ref(), &tail[..]];
        let length: usize = message.iter().map(|piece| piece.len()).sum();
        let checksum = message.iter().fold(0, |sum, piece| crc32c::crc32c_append(sum, piece));
        let prefix: Vec<u8> = varint(length as u64).chain(checksum.to_be_bytes()).collect();

        out.reserve(prefix.len() + length).await?;
        out.push(&prefix).await?;
        for piece in message {
            out.push(piece).await?;
        }
    }
    Ok(())
}

/// Encodes samples as one XOR chunk. Returns `None` if there are no samples.
fn chunk(samples: &[PromSample]) -> Option<PromChunk> {
    let (first, rest) = samples.split_first()?;
    let mut encoder = XorChunkEncoder::default();
    encoder.bytes.reserve(USUAL_SAMPLE_BYTES * (samples.len() + 2));
    encoder.write_bits(samples.len() as u64, 16);
    // The first time is zigzag-encoded.
    encoder.put_varint(zigzag(first.time));
    encoder.write_bits(first.bits, 64);

    let mut previous = first;
    let mut previous_interval = None;
    for sample in rest {
        let interval = sample.time - previous.time;
        match previous_interval {
            None => encoder.put_varint(interval.cast_unsigned()),
            Some(before) => encoder.put_interval_change(interval - before),
        }
        encoder.put_difference(sample.bits ^ previous.bits);
        previous = sample;
        previous_interval = Some(interval);
    }

    let data = encoder.finish();
    Some(PromChunk { first_time: first.time, last_time: previous.time, encoding: XOR, data })
}

/// Writes the bits of one chunk, the most significant first.
#[derive(Default)]
struct XorChunkEncoder {
    bytes: Vec<u8>,
    /// The lowest `pending` bits of this number do not fill a byte yet.
    buffer: u128,
    pending: u32,
    /// The leading and trailing zeros that were last announced for a difference of values.
    window: Option<(u32, u32)>,
}

impl XorChunkEncoder {
    /// Writes the lowest `count` bits of a number, at most 64.
    fn write_bits(&mut self, number: u64, count: u32) {
        self.buffer = (self.buffer << count) | (u128::from(number) & ((1 << count) - 1));
        self.pending += count;
        while self.pending >= 8 {
            self.pending -= 8;
            self.bytes.push((self.buffer >> self.pending) as u8);
        }
    }

    fn put_varint(&mut self, number: u64) {
        for byte in varint(number) {
            self.write_bits(byte.into(), 8);
        }
    }

    fn put_interval_change(&mut self, change: i64) {
        if change == 0 {
            return self.write_bits(0, 1);
        }
        // Unlike two's complement, a code has one more positive number than negative ones.
        let fits = |bits: u32| -(1 << (bits - 1)) < change && change <= 1 << (bits - 1);
        let code = INTERVAL_CODES.into_iter().find(|(_, _, bits)| fits(*bits));
        let (prefix, prefix_bits, bits) = code.unwrap_or((0b1111, 4, 64));
        self.write_bits(prefix, prefix_bits);
        self.write_bits(change.cast_unsigned(), bits);
    }

    /// Writes the XOR of a value and its predecessor, without its leading and trailing zeros. The
    /// previous window of significant bits is reused if the new bits lie within it.
    fn put_difference(&mut self, difference: u64) {
        if difference == 0 {
            return self.write_bits(0, 1);
        }
        let leading = difference.leading_zeros().min(31);
        let trailing = difference.trailing_zeros();
        let reusable = self.window.filter(|window| window.0 <= leading && window.1 <= trailing);
        let (leading, trailing) = *self.window.insert(reusable.unwrap_or((leading, trailing)));
        let width = 64 - leading - trailing;
        if reusable.is_some() {
            self.write_bits(0b10, 2);
        } else {
            self.write_bits(0b11, 2);
            self.write_bits(leading.into(), 5);
            // The format writes a width of 64 as 0, which is what its lowest six bits are.
            self.write_bits(width.into(), 6);
        }
        self.write_bits(difference >> trailing, width);
    }

    fn finish(mut self) -> Vec<u8> {
        self.write_bits(0, (8 - self.pending) % 8);
        self.bytes
    }
}
