//! How anybody in Quorate calls a node: connections over QUIC with certificates of both sides.
//!
//! Reading order: [`connection`] is one connection, [`lane`] carries many requests at once on one of its streams,
//! [`pool`] keeps one to every node. Under them [`mod@env`] is the way to the world, [`backoff`] says when to try
//! again, [`certificates`] follows a folder of them, and [`config`] has what can be set. Applications use
//! `quorate-client`, which has these paths too.

pub mod backoff;
pub mod certificates;
pub mod config;
pub mod connection;
pub mod env;
pub mod lane;
mod pauses;
pub mod pool;
pub mod usage;
