//! Encodes the non-streamed response: a `ReadResponse` in a single snappy block.
//!
//! The block begins with its length, so it cannot be streamed. But snappy compresses each 64 KiB
//! independently. So the message is compressed while it is read, and each length prefix is inserted
//! once that length is known.
//!
//! Invariant: only the compressed response is in memory as a whole.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_influxql::{Budget, Error, source::Source};

use super::{
    buffer::{ResponseBuffer, first_field, varint},
    message::{PromSeries, pieces},
    selector::SeriesSelector,
};

/// The bytes that Snappy compresses at a time, and the samples that are encoded at a time.
const BLOCK_BYTES: usize = 64 << 10;
const STEP_SAMPLES: usize = 1_024;

/// The pieces of the whole answer.
pub(super) async fn answer(
    selectors: Arc<[SeriesSelector]>,
    source: Arc<dyn Source>,
    budget: Budget,
) -> Result<Vec<Bytes>, Error> {
    let mut compressor = SnappyCompressor::new(&budget);
    let mut total = 0;
    for selector in selectors.iter() {
        let mut reading = selector.read(Arc::clone(&source), budget.clone(), None).await?;
        let first = compressor.packed.len();
        let mut length = 0;
        while let Some((_, series)) = reading.next().await? {
            length += compressor.add(series).await?;
        }

        // The length of this selector's result is known only now. Compress it as a block of its
        // own, and rotate that block in front of the result.
        compressor.pack().await?;
        let head = first_field(length);
        compressor.plain.push(&head).await?;
        compressor.pack().await?;
        compressor.packed[first..].rotate_right(1);
        total += head.len() + length;
    }

    if u32::try_from(total).is_err() {
        return Err(Error::statement("the answer has more than 4 GiB; shorten the time range"));
    }
    compressor.packed.insert(0, varint(total as u64).collect());
    Ok(compressor.packed)
}

struct SnappyCompressor {
    plain: ResponseBuffer,
    /// Snappy blocks without their length prefixes.
    packed: Vec<Bytes>,
    encoder: snap::raw::Encoder,
    budget: Budget,
}

impl SnappyCompressor {
    fn new(budget: &Budget) -> Self {
        let plain = ResponseBuffer::new(budget);
        let encoder = snap::raw::Encoder::new();
        Self { plain, packed: Vec::new(), encoder, budget: budget.clone() }
    }

    /// Adds a series of a `QueryResult`, and returns its encoded size.
    async fn add(&mut self, series: PromSeries) -> Result<usize, Error> {
        let length = series.encoded_len();
        let head = first_field(length);
        self.plain.push(&head).await?;
        let mut piece = PromSeries { labels: series.labels, samples: Vec::new() };
        for samples in pieces(&series.samples, STEP_SAMPLES) {
            piece.samples.extend_from_slice(samples);
            self.plain.encode(&piece).await?;
            piece.clear();
            if self.plain.as_ref().len() >= BLOCK_BYTES {
                self.pack().await?;
            }
        }
        Ok(head.len() + length)
    }

    /// Compresses the bytes in `plain`, and appends the block to `packed`.
    async fn pack(&mut self) -> Result<(), Error> {
        let plain = self.plain.as_ref();
        if plain.is_empty() {
            return Ok(());
        }
        let _work = self.budget.reserve(snap::raw::max_compress_len(plain.len())).await?;
        let block = self.encoder.compress_vec(plain);
        let block = block.map_err(|error| Error::statement(error.to_string()))?;
        let mut packed = ResponseBuffer::new(&self.budget);
        packed.push(&block[varint(plain.len() as u64).count()..]).await?;
        self.packed.push(packed.into_bytes());
        self.plain.clear();
        self.budget.pause().await;
        Ok(())
    }
}
