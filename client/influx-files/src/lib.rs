//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! Reads the data directories and backups of InfluxDB 1.x.
//!
//! A [`Source`] has the metadata, and a list of [`ShardSet`]s for each retention policy. An
//! [`OpenSet`] gives [`Keys`] in order, and the [`Column`] of a key gives the values that InfluxDB
//! would show for it. Every other file that can hold values is [`Unread`]. All calls block.
//!
//! The source is only read. An open set takes a bounded amount of memory and of file descriptors,
//! however large its files are.

mod archive;
mod block;
mod column;
mod digest;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod input;
mod keys;
mod meta;
mod pages;
mod platform;
mod report;
mod running;
mod scratch;
mod series;
mod set;
mod sort;
mod source;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod tombstone;
mod tsm;
mod unread;
mod wal;

pub use self::{
    block::{Block, Strings, Values},
    column::Column,
    error::Error,
    keys::Keys,
    meta::{ContinuousQuery, Database, Grant, Group, Meta, Policy, Subscription, User},
    report::{Damage, Remark},
    series::{SeriesName, split_unescaped},
    set::{OpenSet, ShardSet},
    source::{Directories, Inventory, Kind, Source, UnknownShards},
    unread::{PolicyName, Reason, Unread},
};
