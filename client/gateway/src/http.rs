//! The parts of requests and answers, and their limits in memory and time.
//!
//! `head` reads long heads, `parameters` reads URLs and forms, and `body` reads bodies. `endpoint` names what a request is
//! for. `answer` makes responses, `content` streams large ones, and `refusal` has all error answers. `memory_budget` bounds
//! the memory of requests, `connection_memory` bounds that of connections, and `timeouts` limits how slow a client may be.
//! `causes` sorts what a write has lost, for its operator. `unencoded` finds the URLs that hyper would reject for a character.
//!
//! Invariant: nothing here sends a request to the cluster.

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
