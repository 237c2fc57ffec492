//! The character encodings that a user can name for an input text.
//!
//! Invariant: the state files of loads store the names of the variants, so they never change.

use serde::{Deserialize, Serialize};

/// The character encoding of an input text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encoding {
    /// UTF-8, or UTF-16 if the text begins with its byte-order mark.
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
