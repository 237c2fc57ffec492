//! Text as people and programs save it: with byte-order marks, in UTF-16 or Latin-1, with Windows line ends.
//!
//! Invariants: clean text comes out byte for byte. What comes out has as many lines as what went in, so line numbers
//! stay right. Bytes that are not UTF-8 stay as they are, and who reads the lines decides about them, by
//! [`wrong_byte`]. Files go through a [`Decoder`], piece by piece; texts in memory, such as HTTP bodies, through
//! [`clean`].

use std::borrow::Cow;

mod decode;
mod display;
mod encoding;
mod line_endings;
#[cfg(test)]
mod tests;

pub use decode::Decoder;
pub use display::{abridged, counted, guard, is_formula};
pub use encoding::{Encoding, UnknownEncoding};
use encoding::{Form, MARK};
use line_endings::is_from_windows;

/// A whole text is decoded in pieces of this size: on the way each piece takes several times its room.
const PIECE: usize = 64 << 10;

/// A whole text in line protocol, as it arrived.
///
/// A byte-order mark goes, and UTF-16 becomes UTF-8. Carriage returns go only if the first line ends with one, as in
/// a text from Windows. Where it does not, they were written on purpose or by mistake, and the parser judges them.
///
/// ```
/// use quorate_protocol::text::clean;
///
/// assert_eq!(clean(b"a v=1 1\r\na v=2 2\r\n"), &b"a v=1 1\na v=2 2\n"[..]);
/// assert_eq!(clean(b"a v=1 1\na v=2 2\r\n"), &b"a v=1 1\na v=2 2\r\n"[..]);
/// ```
#[must_use]
pub fn clean(text: &[u8]) -> Cow<'_, [u8]> {
    let is_utf8 = encoding::detect(text, Encoding::Auto, true) == Some(Form::Utf8);
    let content = text.strip_prefix(MARK).unwrap_or(text);
    if is_utf8 && is_from_windows(content) != Some(true) {
        return Cow::Borrowed(content);
    }
    // Two bytes of UTF-16 become three at most.
    let mut out = Vec::with_capacity(text.len() + text.len() / 2);
    let mut decoder = Decoder::new(Encoding::Auto);
    text.chunks(PIECE).for_each(|piece| decoder.push(piece, &mut out));
    decoder.finish(&mut out);
    Cow::Owned(out)
}

/// Where a line has its first byte that is not UTF-8, if it is no comment: there anything may stand.
#[must_use]
pub fn wrong_byte(line: &[u8]) -> Option<usize> {
    let error = std::str::from_utf8(line).err()?;
    (!line.trim_ascii_start().starts_with(b"#")).then(|| error.valid_up_to())
}
