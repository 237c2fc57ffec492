//! The building blocks of HTTP requests and responses, and their limits on memory and time.
//!
//! - `head` reads long request heads, and `unencoded` finds URLs with characters that hyper would
//!   reject. `parameters` parses URLs and forms, and `body` reads bodies.
//! - `endpoint` lists the endpoints. `answer` builds responses, `content` streams large ones, and
//!   `refusal` defines the error responses, whose remedies `advice` words.
//! - `memory_budget` bounds the memory of requests, and `connection_memory` the memory of
//!   connections. `timeouts` limits how slow a client may be.
//! - `causes` classifies the points that a write has lost, for the operator.
//!
//! Invariant: nothing here sends a request to the cluster.

pub(crate) mod advice;
pub(crate) mod answer;
pub(crate) mod body;
pub(crate) mod causes;
pub(crate) mod connection_memory;
pub(crate) mod content;
pub(crate) mod endpoint;
pub(crate) mod head;
pub(crate) mod memory_budget;
pub(crate) mod parameters;
pub(crate) mod refusal;
pub(crate) mod timeouts;
pub(crate) mod unencoded;
