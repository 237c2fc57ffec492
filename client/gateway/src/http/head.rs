//! Reads a request head whose URL hyper would reject, and removes the query string from it.
//!
//! Grafana sends queries by GET, and hyper rejects a URL of more than 64 KiB. `unencoded` finds the
//! URLs that hyper would reject because of a character.
//!
//! Invariants: while the head arrives, its memory counts as query text, and each byte is scanned
//! once. Only the query string is changed or validated here.

use std::ops::Range;

use bytes::Bytes;
use hyper::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{
    body::{self, ReceiveBuffer},
    memory_budget::MemoryBudget,
    parameters::{MAX_ENCODED_BYTES, RequestParameters},
    refusal::HttpRefusal,
};
use crate::config::GatewayConfig;

/// The bytes that are read at a time, and the smallest buffer that hyper accepts.
pub(crate) const READ_STEP_BYTES: usize = 8 << 10;
/// The longest request line without its query string. Hyper accepts every URL of this length.
const MAX_LINE_BYTES: usize = 60 << 10;

/// A request head, split into its query string and the rest.
pub(crate) struct SplitHead {
    /// The head without its query string.
    pub(crate) short: Bytes,
    pub(crate) query: RequestParameters,
    /// The bytes that were read after the head.
    pub(crate) rest: Bytes,
}

/// The most bytes of a head apart from its query string.
pub(crate) fn max_bytes(config: &GatewayConfig) -> usize {
    (config.max_head_bytes as usize).max(READ_STEP_BYTES)
}

/// Reads a head whose first byte is the next one of `stream`.
pub(crate) async fn read(
    mut stream: impl AsyncRead + Unpin,
    memory_budget: MemoryBudget,
    config: &GatewayConfig,
) -> Result<SplitHead, HttpRefusal> {
    let mut buffer = ReceiveBuffer::new(&memory_budget, 0, usize::MAX);
    let mut piece = vec![0; READ_STEP_BYTES];
    let mut scan = RequestHeadScan::default();
    let most = max_bytes(config);

    let end = loop {
        match stream.read(&mut piece).await {
            Ok(0) | Err(_) => {
                return Err(HttpRefusal::invalid(
                    "the request ended before its headers were complete",
                ));
            }
            Ok(length) => buffer.push(&piece[..length])?,
        }

        let end = scan.advance(buffer.bytes());
        let query = scan.query.len();
        let line = scan.line_end.unwrap_or(scan.scanned_bytes);
        if query > MAX_ENCODED_BYTES || line - query > MAX_LINE_BYTES {
            let text = "the URL is too long; a query may have 1 MiB, and a path 60 KiB";
            return Err(HttpRefusal::new(StatusCode::URI_TOO_LONG, text));
        }
        if scan.scanned_bytes - query > most {
            let text = format!("the headers have more than {most} bytes (max_head_bytes)");
            return Err(HttpRefusal::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text));
        }

        if let Some(end) = end {
            break end;
        }
    };

    body::work(end, move || {
        let bytes = buffer.bytes();
        let cut = scan.query;
        let query = std::str::from_utf8(&bytes[cut.clone()]).ok();
        let query = query.filter(|query| !query.bytes().any(|byte| byte.is_ascii_control()));
        let query =
            query.ok_or_else(|| HttpRefusal::invalid("the URL has an invalid character"))?;

        let mut parameters = RequestParameters::default();
        parameters.add_counted(query, &memory_budget, RequestParameters::add)?;
        Ok(SplitHead {
            short: [&bytes[..cut.start], &bytes[cut.end..end]].concat().into(),
            query: parameters,
            rest: Bytes::copy_from_slice(&bytes[end..]),
        })
    })
    .await
}

/// The answer to a head that hyper finds too large although it fits into its buffer.
pub(crate) fn too_many_headers() -> HttpRefusal {
    let text = "the request has more than 100 headers, or a header that is too large";
    HttpRefusal::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text)
}

/// The state of the scan for the query string and the end of a head.
#[derive(Default)]
struct RequestHeadScan {
    /// The number of bytes that have been scanned.
    scanned_bytes: usize,
    /// The query string so far, without its question mark.
    query: Range<usize>,
    is_in_query: bool,
    /// The end of the request line.
    line_end: Option<usize>,
}

impl RequestHeadScan {
    /// Searches the bytes that are new. Returns the length of the head once that is complete.
    fn advance(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(&byte) = bytes.get(self.scanned_bytes) {
            self.scanned_bytes += 1;
            match byte {
                b' ' | b'\n' if self.is_in_query => self.is_in_query = false,
                _ if self.is_in_query => self.query.end = self.scanned_bytes,
                b'?' if self.line_end.is_none() && self.query.start == 0 => {
                    self.query = self.scanned_bytes..self.scanned_bytes;
                    self.is_in_query = true;
                }
                _ => {}
            }
            if byte == b'\n' {
                self.line_end.get_or_insert(self.scanned_bytes);
                let head = &bytes[..self.scanned_bytes];
                if head.ends_with(b"\n\n") || head.ends_with(b"\n\r\n") {
                    return Some(self.scanned_bytes);
                }
            }
        }
        None
    }
}
