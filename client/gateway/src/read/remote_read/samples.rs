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
    labels::SortKey,
    message::{PromSample, PromSeries, pieces},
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
        let first = compressor.compressed_blocks.len();
        let mut length = 0;
        while let Some((labels, samples)) = reading.next().await? {
            length += compressor.add(&labels, samples).await?;
        }

        // The length of this selector's result is known only now. Compress it as a block of its
        // own, and rotate that block in front of the result.
        compressor.compress_block().await?;
        let head = first_field(length);
        compressor.uncompressed.push(&head).await?;
        compressor.compress_block().await?;
        compressor.compressed_blocks[first..].rotate_right(1);
        total += head.len() + length;
    }

    if u32::try_from(total).is_err() {
        return Err(Error::statement("the answer has more than 4 GiB; shorten the time range"));
    }
    compressor.compressed_blocks.insert(0, varint(total as u64).collect());
    Ok(compressor.compressed_blocks)
}

struct SnappyCompressor {
    uncompressed: ResponseBuffer,
    /// Snappy blocks without their length prefixes.
    compressed_blocks: Vec<Bytes>,
    encoder: snap::raw::Encoder,
    budget: Budget,
}

impl SnappyCompressor {
    fn new(budget: &Budget) -> Self {
        let uncompressed = ResponseBuffer::new(budget);
        let encoder = snap::raw::Encoder::new();
        Self { uncompressed, compressed_blocks: Vec::new(), encoder, budget: budget.clone() }
    }

    /// Adds a series of a `QueryResult`, and returns its encoded size.
    async fn add(&mut self, labels: &SortKey, samples: Vec<PromSample>) -> Result<usize, Error> {
        let labels = labels.encode();
        let series = PromSeries { labels: Vec::new(), samples };
        let length = labels.len() + series.encoded_len();
        let head = first_field(length);
        self.uncompressed.push(&head).await?;
        self.uncompressed.push(&labels).await?;

        let mut piece = PromSeries::default();
        for samples in pieces(&series.samples, STEP_SAMPLES) {
            piece.samples.extend_from_slice(samples);
            self.uncompressed.encode(&piece).await?;
            piece.clear();
            if self.uncompressed.as_ref().len() >= BLOCK_BYTES {
                self.compress_block().await?;
            }
        }
        Ok(head.len() + length)
    }

    /// Compresses the bytes in `uncompressed`, and appends the block to `compressed_blocks`.
    async fn compress_block(&mut self) -> Result<(), Error> {
        let uncompressed = self.uncompressed.as_ref();
        if uncompressed.is_empty() {
            return Ok(());
        }
        let _work = self.budget.reserve(snap::raw::max_compress_len(uncompressed.len())).await?;
        let block = self.encoder.compress_vec(uncompressed);
        let block = block.map_err(|error| Error::statement(error.to_string()))?;
        let mut compressed_blocks = ResponseBuffer::new(&self.budget);
        compressed_blocks.push(&block[varint(uncompressed.len() as u64).count()..]).await?;
        self.compressed_blocks.push(compressed_blocks.into_bytes());
        self.uncompressed.clear();
        self.budget.pause().await;
        Ok(())
    }
}
