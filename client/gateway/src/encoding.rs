//! The encodings that writing and reading share.
//!
//! `protobuf` reads the fields of a message, and `escape` turns labels into tags and back.
//!
//! Invariant: these modules are pure, with no sockets, clock or settings.

pub(crate) mod escape;
pub(crate) mod protobuf;
