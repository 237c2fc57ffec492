//! Prepares input text for the parser of line protocol: byte-order marks, UTF-16 and the line ends
//! of Windows.
//!
//! Invariants: clean text is passed through byte for byte. The output has as many lines as the
//! input, so line numbers stay correct. Bytes that are not UTF-8 are left as they are, and the
//! parser can find them with [`wrong_byte`]. The parser itself takes every byte literally, because
//! it also reads lines that Quorate has saved, whose names and strings may contain anything.

use std::{borrow::Cow, ops::Range};

use encoding_rs::UTF_8;
use memchr::{memchr, memmem};

use crate::line::line_end;

mod display;
mod encoding;
#[cfg(test)]
mod tests;

pub use display::{abridged, counted, guard, is_formula};
pub use encoding::{Encoding, UnknownEncoding};

/// The byte-order mark U+FEFF in UTF-8.
#[doc(hidden)]
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Normalises a complete text of line protocol.
///
/// UTF-16 that begins with a byte-order mark becomes UTF-8. Each line loses a byte-order mark at
/// its start, and carriage returns at its end.
///
/// ```
/// use quorate_protocol::text::clean;
///
/// assert_eq!(clean(b"a v=1 1\r\na v=2 2\n"), &b"a v=1 1\na v=2 2\n"[..]);
/// ```
#[must_use]
pub fn clean(text: &[u8]) -> Cow<'_, [u8]> {
    let (encoding, content) = split_mark(text);
    if is_clean(text) {
        return Cow::Borrowed(content);
    }

    let mut text = if encoding == UTF_8 {
        content.to_vec()
    } else {
        encoding.decode_without_bom_handling(content).0.into_owned().into_bytes()
    };

    let mut start = 0;
    let mut length = 0;
    while start < text.len() {
        let end = (line_end(&text, start) + 1).min(text.len());
        length = move_line(&mut text, start..end, length);
        start = end;
    }
    text.truncate(length);
    Cow::Owned(text)
}

/// Whether [`clean`] returns this text without copying it.
#[doc(hidden)]
#[must_use]
pub fn is_clean(text: &[u8]) -> bool {
    let (encoding, content) = split_mark(text);
    encoding == UTF_8 && has_plain_lines(content)
}

/// Returns the encoding that a text's byte-order mark names, and the text after that mark.
fn split_mark(text: &[u8]) -> (&'static encoding_rs::Encoding, &[u8]) {
    let (encoding, length) = encoding_rs::Encoding::for_bom(text).unwrap_or((UTF_8, 0));
    (encoding, &text[length..])
}

/// A fast check that [`move_line`] would change no line of a text.
#[doc(hidden)]
#[must_use]
pub fn has_plain_lines(text: &[u8]) -> bool {
    memchr(b'\r', text).is_none() && memmem::find(text, BYTE_ORDER_MARK).is_none()
}

/// Moves a line, whose range includes its newline, back to the offset `to`. Returns its new end.
///
/// A byte-order mark at its start is left out, because people concatenate files that each begin
/// with one. If the line ends in CR LF, that becomes LF, also within its strings.
#[doc(hidden)]
#[must_use]
pub fn move_line(text: &mut [u8], line: Range<usize>, mut to: usize) -> usize {
    let Range { mut start, end } = line;
    if text[start..end].starts_with(BYTE_ORDER_MARK) {
        start += BYTE_ORDER_MARK.len();
    }
    let is_from_windows = matches!(text[start..end], [.., b'\r'] | [.., b'\r', b'\n']);

    while start < end {
        let newline = memchr(b'\n', &text[start..end]).map_or(end, |at| start + at);
        let mut kept = start..newline;
        while is_from_windows && text[kept.clone()].ends_with(b"\r") {
            kept.end -= 1;
        }

        text.copy_within(kept.clone(), to);
        to += kept.len();
        if newline < end {
            text[to] = b'\n';
            to += 1;
        }
        start = newline + 1;
    }
    to
}

/// The position of the first byte in `line` that is invalid as UTF-8. Returns `None` for a valid
/// line, and for a comment line, which may contain any bytes.
#[must_use]
pub fn wrong_byte(line: &[u8]) -> Option<usize> {
    let error = std::str::from_utf8(line).err()?;
    (!line.trim_ascii_start().starts_with(b"#")).then(|| error.valid_up_to())
}
