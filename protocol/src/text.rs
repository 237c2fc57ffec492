//! Normalises input text that has byte-order marks, is in UTF-16 or Latin-1, or has Windows line
//! endings.
//!
//! Invariants: clean text is passed through byte for byte. The output has as many lines as the
//! input, so line numbers stay correct. Bytes that are not UTF-8 are left as they are, and the
//! parser can find them with [`wrong_byte`]. Files go through a [`Decoder`] piece by piece. Texts
//! in memory, such as HTTP bodies, go through [`clean`].

use std::borrow::Cow;

mod decode;
mod display;
mod encoding;
mod line_endings;
#[cfg(test)]
mod tests;

pub use decode::Decoder;
pub use display::{abridged, counted, guard, is_formula};
use encoding::{BYTE_ORDER_MARK, DetectedEncoding};
pub use encoding::{Encoding, UnknownEncoding};
use line_endings::is_from_windows;

/// A whole text is decoded in pieces of this many bytes, because decoding temporarily takes several
/// times the size of a piece.
const PIECE_BYTES: usize = 64 << 10;

/// Normalises a complete text of line protocol.
///
/// A byte-order mark is removed, and UTF-16 becomes UTF-8. Carriage returns are removed only if the
/// first line ends with one, as in a text from Windows. Otherwise they are left for the parser to
/// accept or refuse.
///
/// ```
/// use quorate_protocol::text::clean;
///
/// assert_eq!(clean(b"a v=1 1\r\na v=2 2\r\n"), &b"a v=1 1\na v=2 2\n"[..]);
/// assert_eq!(clean(b"a v=1 1\na v=2 2\r\n"), &b"a v=1 1\na v=2 2\r\n"[..]);
/// ```
#[must_use]
pub fn clean(text: &[u8]) -> Cow<'_, [u8]> {
    let is_utf8 = encoding::detect(text, Encoding::Auto, true) == Some(DetectedEncoding::Utf8);
    let content = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    if is_utf8 && is_from_windows(content) != Some(true) {
        return Cow::Borrowed(content);
    }
    // Two bytes of UTF-16 become three at most.
    let mut out = Vec::with_capacity(text.len() + text.len() / 2);
    let mut decoder = Decoder::new(Encoding::Auto);
    text.chunks(PIECE_BYTES).for_each(|piece| decoder.push(piece, &mut out));
    decoder.finish(&mut out);
    Cow::Owned(out)
}

/// The position of the first byte in `line` that is invalid as UTF-8. Returns `None` for a valid
/// line, and for a comment line, which may contain any bytes.
#[must_use]
pub fn wrong_byte(line: &[u8]) -> Option<usize> {
    let error = std::str::from_utf8(line).err()?;
    (!line.trim_ascii_start().starts_with(b"#")).then(|| error.valid_up_to())
}
