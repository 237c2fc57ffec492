//! The protobuf messages of remote read, without the fields that the gateway ignores.
//!
//! Invariant: a value is encoded as its raw 64 bits. If it were a `double`, the encoder would
//! mistake -0 for the default and omit it.

use prost::Message;

/// The response type that is one snappy block of samples.
pub(super) const SAMPLES: i32 = 0;
/// The response type that is a stream of frames with XOR chunks.
pub(super) const STREAMED_XOR_CHUNKS: i32 = 1;
/// The encoding of a chunk of floats.
pub(super) const XOR: i32 = 1;

#[derive(Message)]
pub(super) struct ReadRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) queries: Vec<ReadQuery>,
    /// The response types that the reader accepts, the preferred one first.
    #[prost(int32, repeated, tag = "2")]
    pub(super) accepted: Vec<i32>,
}

/// A selector with its time range, in ms. The range includes both ends.
#[derive(Message)]
pub(super) struct ReadQuery {
    #[prost(int64, tag = "1")]
    pub(super) start: i64,
    #[prost(int64, tag = "2")]
    pub(super) end: i64,
    #[prost(message, repeated, tag = "3")]
    pub(super) matchers: Vec<LabelMatcher>,
    #[prost(message, optional, tag = "4")]
    pub(super) hints: Option<ReadHints>,
}

#[derive(Message)]
pub(super) struct ReadHints {
    /// The function of PromQL around the selector, or `series` if the reader uses only the labels.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) function: Vec<u8>,
    /// The times that this selector needs, in ms, or 0. Those of the query cover all selectors of a
    /// PromQL expression.
    #[prost(int64, tag = "3")]
    pub(super) start: i64,
    #[prost(int64, tag = "4")]
    pub(super) end: i64,
    /// The ms in the brackets of a range selector, or 0.
    #[prost(int64, tag = "7")]
    pub(super) range: i64,
}

#[derive(Message)]
pub(super) struct LabelMatcher {
    /// 0 to 3 for `=`, `!=`, `=~` and `!~`.
    #[prost(int32, tag = "1")]
    pub(super) operator: i32,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    pub(super) value: String,
}

#[derive(Message)]
pub(super) struct PromSeries {
    /// The labels, sorted by name.
    #[prost(message, repeated, tag = "1")]
    pub(super) labels: Vec<PromLabel>,
    /// The samples, with strictly ascending times.
    #[prost(message, repeated, tag = "2")]
    pub(super) samples: Vec<PromSample>,
}

/// Divides samples into pieces of at most `size`. A series without samples has one empty piece,
/// which carries its labels.
pub(super) fn pieces(samples: &[PromSample], size: usize) -> impl Iterator<Item = &[PromSample]> {
    samples.chunks(size).chain(samples.is_empty().then_some(samples))
}

/// A label. Lists of labels compare in the order in which Prometheus sorts series.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct PromLabel {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct PromSample {
    #[prost(fixed64, tag = "1")]
    pub(super) bits: u64,
    /// Milliseconds since the Unix epoch.
    #[prost(int64, tag = "2")]
    pub(super) time: i64,
}

#[derive(Message)]
pub(super) struct ChunkedReadResponse {
    /// The schema allows several series, but Prometheus reads only the first.
    #[prost(message, optional, tag = "1")]
    pub(super) series: Option<ChunkedSeries>,
    /// The position of the query in the request.
    #[prost(uint64, tag = "2")]
    pub(super) query: u64,
}

#[derive(Message)]
pub(super) struct ChunkedSeries {
    #[prost(message, repeated, tag = "1")]
    pub(super) labels: Vec<PromLabel>,
    #[prost(message, repeated, tag = "2")]
    pub(super) chunks: Vec<PromChunk>,
}

#[derive(Message)]
pub(super) struct PromChunk {
    #[prost(int64, tag = "1")]
    pub(super) first_time: i64,
    #[prost(int64, tag = "2")]
    pub(super) last_time: i64,
    #[prost(int32, tag = "3")]
    pub(super) encoding: i32,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}
