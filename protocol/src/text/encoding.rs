//! The character encodings that a user can name for an input text, and the detection of the
//! encoding from the text's first bytes.
//!
//! Invariant: a byte-order mark overrides the encoding that the user has named. Without a
//! byte-order mark, a text is detected as UTF-16 only if it begins with two ASCII characters in
//! UTF-16. No valid line in UTF-8 begins with those bytes.

use serde::{Deserialize, Serialize};

/// The byte-order mark U+FEFF in UTF-8.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The character encoding of an input text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encoding {
    /// UTF-8, or UTF-16 where the text shows that it is.
    #[default]
    Auto,
    /// UTF-8.
    Utf8,
    /// UTF-16; without a byte-order mark the lower byte comes first, as on Windows.
    Utf16,
    /// Latin-1 with the additions of Windows (code page 1252).
    Latin1,
    /// No decoding: the bytes are taken as they are, such as `quorate export` writes them.
    Bytes,
}

/// The text is not the name of an encoding.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown encoding {0:?}; use auto, utf-8, utf-16, latin1 or bytes")]
pub struct UnknownEncoding(String);

impl std::str::FromStr for Encoding {
    type Err = UnknownEncoding;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Ok(match name.to_ascii_lowercase().as_str() {
            "auto" => Self::Auto,
            "utf-8" | "utf8" => Self::Utf8,
            "utf-16" | "utf16" => Self::Utf16,
            "latin1" | "latin-1" | "iso-8859-1" | "windows-1252" | "cp1252" => Self::Latin1,
            "bytes" => Self::Bytes,
            _ => return Err(UnknownEncoding(name.to_owned())),
        })
    }
}

/// The encoding that was detected for a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetectedEncoding {
    Utf8,
    Utf16Le,
    Utf16Be,
    Latin1,
    Bytes,
}

/// Detects the encoding from the first bytes of a text. Returns `None` if more bytes are needed.
pub(super) fn detect(head: &[u8], asked: Encoding, whole: bool) -> Option<DetectedEncoding> {
    const BYTE_ORDER_MARKS: [(&[u8], DetectedEncoding); 3] = [
        (BYTE_ORDER_MARK, DetectedEncoding::Utf8),
        (b"\xff\xfe", DetectedEncoding::Utf16Le),
        (b"\xfe\xff", DetectedEncoding::Utf16Be),
    ];
    if asked == Encoding::Bytes {
        return Some(DetectedEncoding::Bytes);
    }

    for (mark, detected) in BYTE_ORDER_MARKS {
        if head.starts_with(mark) {
            return Some(detected);
        }
        if !whole && mark.starts_with(head) {
            return None;
        }
    }

    let otherwise = match asked {
        Encoding::Utf8 | Encoding::Bytes => return Some(DetectedEncoding::Utf8),
        Encoding::Latin1 => return Some(DetectedEncoding::Latin1),
        Encoding::Utf16 => DetectedEncoding::Utf16Le,
        Encoding::Auto => DetectedEncoding::Utf8,
    };

    // ASCII text in UTF-16 has a zero in every other byte.
    let zeros: Vec<bool> = head.iter().take(4).map(|byte| *byte == 0).collect();
    for (pattern, detected) in [
        ([false, true, false, true], DetectedEncoding::Utf16Le),
        ([true, false, true, false], DetectedEncoding::Utf16Be),
    ] {
        if zeros == pattern {
            return Some(detected);
        }
        if !whole && pattern.starts_with(&zeros) {
            return None;
        }
    }
    Some(otherwise)
}
