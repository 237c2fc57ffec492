//! `quorate shard`: lists shards, compares their copies, and checks their files.
//!
//! Invariant: none of these commands changes a value.

mod digest;
mod ls;
pub(crate) mod selection;
mod verify;

use clap::Subcommand;
use quorate_client::Env;

use super::{connect::ConnectFlags, fail::Fail};

/// List shards, compare their copies, and check their files
#[derive(Debug, Subcommand)]
pub(crate) enum ShardCommand {
    /// List shards with their replicas and sizes
    #[command(visible_alias = "list")]
    Ls(ConnectFlags),
    Digest(digest::DigestArgs),
    Verify(verify::VerifyShardsArgs),
}

pub(crate) async fn run(command: ShardCommand, env: Env) -> Result<(), Fail> {
    match command {
        ShardCommand::Ls(connect) => ls::run(connect, env).await,
        ShardCommand::Digest(args) => digest::run(args, env).await,
        ShardCommand::Verify(args) => verify::run(args, env).await,
    }
}
