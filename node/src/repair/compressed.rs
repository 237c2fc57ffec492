//! Compresses the frames of a pull (`docs/spec/node-ops.md`, section 5.16).
//!
//! If each series has few rows, as in a lost batch, keys and block headers are most of the bytes,
//! and they repeat.
//!
//! Invariants: only a compressed payload begins with an empty key. It is shorter than the original,
//! and the original fits a frame.

use bytes::Bytes;
use quorate_protocol::frame::MAX_FRAME;

const EMPTY_KEY: &[u8] = &[0; 4];
/// Entries of this size consist mostly of values that are already compressed.
const INCOMPRESSIBLE_ENTRY_BYTES: usize = 4 << 10;

/// Compresses a payload of `entries` entries if that makes it shorter.
pub(crate) fn compress(payload: Bytes, entries: u32) -> Bytes {
    if payload.len() >= entries as usize * INCOMPRESSIBLE_ENTRY_BYTES {
        return payload;
    }
    match snap::raw::Encoder::new().compress_vec(&payload) {
        Ok(short) if EMPTY_KEY.len() + short.len() < payload.len() => {
            [EMPTY_KEY, &short].concat().into()
        }
        _ => payload,
    }
}

/// Undoes [`compress`]. Returns `None` if the payload is damaged or too large.
pub(super) fn expand(payload: Bytes) -> Option<Bytes> {
    let Some(short) = payload.strip_prefix(EMPTY_KEY) else { return Some(payload) };
    if snap::raw::decompress_len(short).ok()? > MAX_FRAME as usize {
        return None;
    }
    snap::raw::Decoder::new().decompress_vec(short).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_short_entries_are_compressed_and_all_come_back() {
        let entry = b"\x01\0\0\0k\x01\0\0\0b";
        for (count, entries, pays) in
            [(0, 0, false), (1, 1, false), (900, 900, true), (900, 2, false)]
        {
            let payload = Bytes::from(entry.repeat(count));
            let sent = compress(payload.clone(), entries);
            assert_eq!(sent != payload, pays);
            assert_eq!(expand(sent), Some(payload));
        }
    }

    #[test]
    fn what_is_cut_off_or_larger_than_a_frame_is_refused() {
        let sent = |bytes: u32| compress(vec![1; bytes as usize].into(), bytes);
        assert!(expand(sent(MAX_FRAME)).is_some());
        assert_eq!(expand(sent(MAX_FRAME + 1)), None);
        assert_eq!(expand(sent(1_000).slice(..20)), None);
    }
}
