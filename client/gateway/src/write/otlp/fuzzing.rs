//! Reads requests of OTLP for [`crate::fuzzing`].
//!
//! Invariant: JSON reaches the mapping as protobuf, as it does in the endpoint.

use bytes::Bytes;
use quorate_client::Batch;

use super::{OtlpRowMapping, json, streams};
use crate::{
    http::memory_budget::MemoryBudget, store::known_series::CachedBatch, write::fuzzing::drain,
};

/// Reads a request in protobuf. Returns the number of refused points, or `None` if the request is
/// malformed.
pub fn otlp_protobuf(body: &[u8], each: &mut dyn FnMut(&Batch)) -> Option<usize> {
    let collisions = streams::search(body, &MemoryBudget::new(4 << 20)).ok()?;
    drain(&mut OtlpRowMapping::new(body, None, collisions, CachedBatch::default()), each)
}

/// Converts a request from JSON to protobuf, within `memory_budget` bytes of memory.
#[must_use]
pub fn otlp_json(body: &[u8], memory_budget: u32) -> Option<Bytes> {
    json::pack(body, &MemoryBudget::new(memory_budget)).ok().map(|body| body.bytes)
}
