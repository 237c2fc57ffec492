//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The messages and data formats that Quorate's clients and nodes exchange.
//!
//! Everything here is pure: no sockets, no clock, no randomness, no disk. Reading order:
//!
//! - the wire: [`id`], [`frame`], [`message`], [`hello`], [`code`];
//! - the data: [`point`], [`mod@line`], [`batch`], [`rows`];
//! - how it is read: [`select`], [`aggregate`], and [`pattern`] for regular expressions; what takes
//!   its space: [`usage`];
//! - where it goes: [`map`], [`change`], [`schema`], [`placement`], [`hash`];
//! - how it is removed: [`deletion`];
//! - who may use it: [`grant`], [`token`]; which cluster continues another one: [`succession`];
//! - how it comes back from a backup: [`restore`];
//! - when a write counts: [`consistency`], [`hlc`].
//!
//! `SPEC.md` and `docs/spec/` in the repository are the normative description of all formats in
//! this crate.

pub mod aggregate;
pub mod batch;
mod boxed_future;
pub mod change;
pub mod code;
pub mod consistency;
pub mod definition;
pub mod deletion;
pub mod encoding;
mod find;
pub mod frame;
#[doc(hidden)]
pub mod future_points;
pub mod grant;
#[doc(hidden)]
pub mod growth;
pub mod hash;
pub mod hello;
pub mod hlc;
pub mod id;
pub mod line;
pub mod map;
pub mod message;
pub mod name;
pub mod pattern;
pub mod placement;
pub mod point;
pub mod ranges;
pub mod restore;
pub mod rows;
pub mod schema;
pub mod select;
#[doc(hidden)]
pub mod shell;
pub mod succession;
pub mod text;
pub mod token;
pub mod usage;

#[doc(hidden)]
pub use {boxed_future::Boxed, quorate_derive::boxed};
