//! The dense encodings, which compress numbers with the `pco` (Pcodec) library. A *chunk* is one
//! compressed list. The *order* of its delta encoding says how often differences are taken first.
//!
//! Invariant: only the modes of pco without dictionaries or lookback windows are written and read.
//! So decoding takes memory in proportion to the count that the caller asks for, plus a little for
//! at most 2^15 bins. A chunk needs no length, because the decoder finds its end.

use std::sync::LazyLock;

use pco::{
    ChunkConfig, DeltaSpec, ModeSpec,
    data_types::Number,
    errors::PcoError,
    metadata::DeltaEncoding,
    wrapped::{FileCompressor, FileDecompressor},
};
use quorate_protocol::batch::codec::{Reader, zigzag};

use super::{InvalidBlock, excerpt::ListExcerpt};

/// The compression level. Higher levels are slower and save less than one percent.
const COMPRESSION_LEVEL: usize = 6;
/// The highest order of delta encoding.
const MAX_ORDER: usize = 2;
/// The modes that the decoder accepts, by the number at the start of a chunk: plain, multiples of a
/// float, and floats with few bits.
const ACCEPTED_MODES: [u8; 3] = [0, 2, 3];

/// For each order of delta encoding, whether to try it.
pub(super) type DeltaOrders = [bool; MAX_ORDER + 1];
/// The orders are compared on a sample of about this many numbers.
const SAMPLE_LEN: usize = 512;

/// The chunk of the 16-bit numbers 0, 1, 2 and so on. It is the same however many they are, because
/// their differences take no bits.
pub(super) fn counting() -> Option<&'static [u8]> {
    static CHUNK: LazyLock<Option<Vec<u8>>> =
        LazyLock::new(|| chunk(&(0..1_024_u16).collect::<Vec<_>>(), ModeSpec::Classic, 1).ok());
    CHUNK.as_deref()
}

/// Estimates which orders of delta encoding are worth trying, which is many times faster than
/// compressing with each. An order qualifies if its deltas are on average at most a quarter of a
/// bit wider than those of the best order. `key` maps numbers to integers of the same order.
pub(super) fn likely_orders<T: Copy>(numbers: &[T], key: impl Fn(T) -> u64) -> DeltaOrders {
    let width = |number: u64| u64::from(64 - number.leading_zeros());
    // The step is odd, so that it does not coincide with the most common periods of the data.
    let sample = numbers.windows(3).step_by((numbers.len() / SAMPLE_LEN) | 1);
    let base = sample.clone().map(|three| key(three[2])).min().unwrap_or(0);
    let mut bits = [0; MAX_ORDER + 1];
    let count = sample.len() as u64;
    for three in sample {
        let [a, b, c] = [three[0], three[1], three[2]].map(&key);
        let first = c.wrapping_sub(b);
        bits[0] += width(c - base);
        bits[1] += width(zigzag(first.cast_signed()));
        bits[2] += width(zigzag(first.wrapping_sub(b.wrapping_sub(a)).cast_signed()));
    }
    let least = bits.iter().copied().fold(u64::MAX, u64::min);
    bits.map(|bits| bits - least <= count / 4)
}

/// Whether neighbours differ in more than 40 of their 64 bits on average, as floats of full
/// precision do. Compression saves about a sixth of their size, and makes reading them more than
/// twice as slow, so only a dense pass (a shard's final compaction) should do it.
pub(super) fn is_mostly_noise(floats: &[f64]) -> bool {
    let sample = floats.windows(2).step_by((floats.len() / SAMPLE_LEN) | 1);
    let differing = |two: &[f64]| {
        let bits = two[0].to_bits() ^ two[1].to_bits();
        64_usize.saturating_sub((bits.leading_zeros() + bits.trailing_zeros()) as usize)
    };
    sample.clone().map(differing).sum::<usize>() > 40 * sample.len()
}

/// Compresses numbers with each of the `orders` and appends the smallest chunk. Returns false, and
/// appends nothing, if no chunk is smaller than `limit` bytes.
pub(super) fn encode<T: Number>(
    out: &mut Vec<u8>,
    numbers: &[T],
    mode: &ModeSpec,
    orders: DeltaOrders,
    limit: usize,
) -> bool {
    let mut best: Option<Vec<u8>> = None;
    for (order, _) in orders.iter().enumerate().filter(|(_, wanted)| **wanted) {
        let limit = best.as_ref().map_or(limit, Vec::len);
        match chunk(numbers, mode.clone(), order) {
            Ok(chunk) if chunk.len() < limit => best = Some(chunk),
            // If one order does not make the chunk smaller, the next will not either.
            _ if order > 0 => break,
            _ => {}
        }
    }
    if let Some(best) = &best {
        out.extend_from_slice(best);
    }
    best.is_some()
}

/// Compresses numbers as one chunk, with delta encoding of the given order.
fn chunk<T: Number>(numbers: &[T], mode: ModeSpec, order: usize) -> Result<Vec<u8>, PcoError> {
    let delta = if order == 0 { DeltaSpec::NoOp } else { DeltaSpec::TryConsecutive(order) };
    let config = ChunkConfig::default()
        .with_compression_level(COMPRESSION_LEVEL)
        .with_mode_spec(mode)
        .with_delta_spec(delta)
        .with_paging_spec(pco::PagingSpec::Exact(vec![numbers.len()]));
    let file = FileCompressor::default();
    let mut out = file.write_header(Vec::new())?;
    let mut chunk = file.chunk_compressor(numbers, &config)?;
    out = chunk.write_meta(out)?;
    chunk.write_page(0, out)
}

/// Reads an excerpt of at least one number. The reader advances to the end of the chunk only if all
/// numbers were needed.
pub(super) fn decode<T: Number + Default>(
    reader: &mut Reader<'_>,
    excerpt: &ListExcerpt,
) -> Result<Vec<T>, InvalidBlock> {
    let count = excerpt.count;
    let needed = excerpt.needed();
    const DAMAGED_CHUNK: InvalidBlock =
        InvalidBlock::Invalid("a pco-compressed chunk of numbers is damaged");
    let bytes = reader.rest();
    let (file, rest) = FileDecompressor::new(bytes).map_err(|_| DAMAGED_CHUNK)?;

    // Check the mode before pco allocates a dictionary for it.
    if !rest.first().is_some_and(|first| ACCEPTED_MODES.contains(&(first & 0xf))) {
        return Err(InvalidBlock::Invalid("unknown pco compression mode"));
    }
    let (mut chunk, rest) = file.chunk_decompressor::<T, _>(rest).map_err(|_| DAMAGED_CHUNK)?;
    if !matches!(
        chunk.meta().delta_encoding,
        DeltaEncoding::NoOp | DeltaEncoding::Consecutive { .. }
    ) {
        return Err(InvalidBlock::Invalid("unknown pco delta encoding"));
    }

    let mut page = chunk.page_decompressor(rest, count).map_err(|_| DAMAGED_CHUNK)?;
    let mut numbers = vec![T::default(); needed];
    let progress = page.read(&mut numbers).map_err(|_| DAMAGED_CHUNK)?;
    if progress.finished != (needed == count) || progress.n_processed != needed {
        return Err(DAMAGED_CHUNK);
    }

    let left = page.into_src().len();
    reader.take(bytes.len() - left)?;
    Ok(excerpt.take(numbers))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order whose chunk is the smallest.
    fn best(numbers: &[u64]) -> usize {
        let size = |order: &usize| chunk(numbers, ModeSpec::Classic, *order).unwrap().len();
        (0..=MAX_ORDER).min_by_key(size).unwrap()
    }

    #[test]
    fn the_best_order_of_differences_is_tried_and_bad_ones_are_not() {
        let mut state = 7_u64;
        let mut noise = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % below
        };
        let mut walk = 1 << 20;
        let cases: [(&str, Vec<u64>, DeltaOrders); 4] = [
            ("noise", (0..4000).map(|_| noise(1000)).collect(), [true, false, false]),
            (
                "a walk",
                (0..4000)
                    .map(|_| {
                        walk = walk + noise(64) - 31;
                        walk
                    })
                    .collect(),
                [false, true, false],
            ),
            ("a parabola", (0..4000).map(|at| at * at + noise(3)).collect(), [false, false, true]),
            ("nothing", Vec::new(), [true; 3]),
        ];
        for (name, numbers, orders) in cases {
            assert_eq!(likely_orders(&numbers, |number| number), orders, "{name}");
            if !numbers.is_empty() {
                assert!(orders[best(&numbers)], "{name}");
            }
        }
    }
}
