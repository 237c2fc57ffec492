//! `quorate bench`: measures how fast a cluster is, and what this machine can do.
//!
//! Invariant: everything measured is real: files with syncs, processes with certificates, and the
//! default settings of clients and nodes.

mod append;
mod limits;
mod peer;
mod process;
mod quic;
mod write;

use clap::Subcommand;
use quorate_cli_hot::bench::{memory, samples};
use quorate_client::Env;

use super::{block_on, fail::Fail};

/// Measure how fast a cluster takes writes, and the limits of this machine
#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    Write(Box<write::BenchWriteArgs>),
    Limits(limits::BenchLimitsArgs),
    #[command(hide = true)]
    Peer(peer::BenchPeerArgs),
}

pub(crate) fn run(command: &BenchCommand, env: &Env) -> Result<(), Fail> {
    match command {
        BenchCommand::Write(args) => block_on(write::run(args, env)),
        BenchCommand::Limits(args) => limits::run(args, env),
        BenchCommand::Peer(args) => block_on(peer::run(args, env)),
    }
}
