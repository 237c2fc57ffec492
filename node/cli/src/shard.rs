//! `quorate shard`: lists shards, compares their copies, and checks and converts their files.
//!
//! Invariant: none of these commands changes a value.

mod convert;
mod digest;
mod ls;
pub(crate) mod selection;
mod verify;

use clap::Subcommand;
use quorate_client::Env;

use super::{connect::Connect, fail::Fail};

/// List shards, compare their copies, and check or convert their files
#[derive(Debug, Subcommand)]
pub(crate) enum Shard {
    /// List shards with their replicas and sizes
    #[command(visible_alias = "list")]
    Ls(Connect),
    Digest(digest::DigestArgs),
    Verify(verify::VerifyArgs),
    Convert(convert::ConvertArgs),
}

pub(crate) async fn run(command: Shard, env: Env) -> Result<(), Fail> {
    match command {
        Shard::Ls(connect) => ls::run(connect, env).await,
        Shard::Digest(args) => digest::run(args, env).await,
        Shard::Verify(args) => verify::run(args, env).await,
        Shard::Convert(args) => convert::run(args, env).await,
    }
}
