//! The position from which a load can resume.
//!
//! Invariant: state files store a checkpoint by its field names, so a field is never renamed.

use serde::{Deserialize, Serialize};

use crate::parse::content::ParserContext;

/// A position between two lines of the decompressed and decoded input, from which a load can
/// resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputCheckpoint {
    /// Number of bytes before this position.
    pub(crate) offset: u64,
    /// The number of the line that begins here, from 1.
    pub(crate) line: usize,
    /// XXH3 of all bytes before this position. It identifies the input.
    pub(crate) hash: u64,
    /// Whether the input ended here, in a line without a newline.
    pub(crate) open: bool,
    /// What the parser needs to know of the earlier lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<ParserContext>,
    /// Whether an earlier line has the time of lines without a time. A resumed load then reads the
    /// values of the earlier lines again, so that no later line replaces them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) uses_default_time: bool,
}

impl InputCheckpoint {
    /// The beginning of any input.
    pub(crate) fn start() -> Self {
        let hash = xxhash_rust::xxh3::xxh3_64(&[]);
        Self { offset: 0, line: 1, hash, open: false, before: None, uses_default_time: false }
    }
}
