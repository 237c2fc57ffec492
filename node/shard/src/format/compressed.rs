//! Compresses bytes whose length the reader knows, with zstd.
//!
//! Invariant: decompressing takes at most [`MAX_INPUT_BYTES`], and at most [`MAX_RATIO`] times the
//! stored bytes. The writer pads data that compresses better than that.

use std::cell::RefCell;

use quorate_protocol::batch::codec::{Reader, put_bytes};
use zstd::bulk::{Compressor, Decompressor};

/// The maximum number of bytes that are compressed in one piece.
const MAX_INPUT_BYTES: usize = 16 << 20;
const MAX_RATIO: usize = 64;
/// Higher levels gain a few percent on logs and series keys, and take several times the memory.
const COMPRESSION_LEVEL: i32 = 1;

thread_local! {
    // The contexts are reused, because a new one asks the CPU for its features. In a virtual
    // machine, that takes longer than the work on a page.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> =
        RefCell::new(Compressor::new(COMPRESSION_LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Appends the compressed bytes and their padding. Returns false, and appends nothing, if the input
/// exceeds [`MAX_INPUT_BYTES`], or if zstd has no memory.
pub(super) fn put(out: &mut Vec<u8>, bytes: &[u8]) -> bool {
    let compress =
        |compressor: &mut Option<Compressor<'_>>| compressor.as_mut()?.compress(bytes).ok();
    let frame = (bytes.len() <= MAX_INPUT_BYTES).then(|| COMPRESSOR.with_borrow_mut(compress));
    let Some(frame) = frame.flatten() else { return false };
    put_bytes(out, &frame);
    put_bytes(out, &vec![0; bytes.len().div_ceil(MAX_RATIO).saturating_sub(frame.len())]);
    true
}

/// Reads `len` bytes. Returns `None` if they are damaged.
pub(super) fn take(reader: &mut Reader<'_>, len: usize) -> Option<Vec<u8>> {
    let frame = reader.bytes().ok()?;
    let padding = reader.bytes().ok()?;
    if len > MAX_INPUT_BYTES.min(MAX_RATIO.saturating_mul(frame.len() + padding.len())) {
        return None;
    }
    let mut bytes = Vec::with_capacity(len);
    DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(frame, &mut bytes))
        .ok()?;
    (bytes.len() == len).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_come_back_and_a_short_frame_cannot_claim_much_memory() {
        let zeros = vec![0; 1 << 20];
        let mut out = Vec::new();
        assert!(put(&mut out, &zeros));
        assert_eq!(take(&mut Reader::new(&out), zeros.len()), Some(zeros.clone()));
        assert_eq!(take(&mut Reader::new(&out), zeros.len() - 1), None);

        let mut unpadded = Vec::new();
        put_bytes(&mut unpadded, Reader::new(&out).bytes().unwrap());
        put_bytes(&mut unpadded, &[]);
        assert_eq!(take(&mut Reader::new(&unpadded), zeros.len()), None);
        assert!(!put(&mut out, &vec![0; MAX_INPUT_BYTES + 1]));
    }
}
