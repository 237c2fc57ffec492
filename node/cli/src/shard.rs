//! `quorate shard`: lists shards, compares their copies and checks their files.
//!
//! Invariant: none of these commands changes anything on a node.

mod digest;
mod ls;
pub(crate) mod selection;
mod verify;

use clap::Subcommand;
use quorate_client::Env;

use super::{connect::Connect, fail::Fail};

/// List shards, compare their copies, and check their files
#[derive(Debug, Subcommand)]
pub(crate) enum Shard {
    /// List shards with their owners and sizes
    Ls(Connect),
    Digest(digest::DigestArgs),
    Verify(verify::VerifyArgs),
}

pub(crate) async fn run(command: Shard, env: Env) -> Result<(), Fail> {
    match command {
        Shard::Ls(connect) => ls::run(connect, env).await,
        Shard::Digest(args) => digest::run(args, env).await,
        Shard::Verify(args) => verify::run(args, env).await,
    }
}
