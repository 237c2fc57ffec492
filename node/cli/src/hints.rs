//! `quorate hints`: shows, verifies, exports, retries and drops hints.
//!
//! Invariant: only `retry`, `drop`, `hand-on` and `import` change anything, and `drop` needs a
//! confirmation.

mod drop;
mod export;
pub(crate) mod hand_on;
mod holders;
mod ls;
mod retry;
mod show;
mod verify;

use clap::Subcommand;
use quorate_client::Env;

use super::{fail::Fail, hints_import};

const EXAMPLES: &str = "\
A hint is a write that a node keeps for another node (its target) that is down. Each accepted hint is
pending, delivered, quarantined, expired or discarded:
  quorate hints ls
  quorate hints ls --json | jq -s 'map(.pending) | add'
A hint that its target refuses permanently is quarantined. Look at it, remove the cause, and try again:
  quorate hints show n3 --quarantined
  quorate hints retry n3";

/// Inspect and manage hints: writes that are kept for nodes that are down
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum HintsCommand {
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    Show(show::ShowArgs),
    Verify(verify::VerifyHintsArgs),
    Export(export::ExportArgs),
    Retry(retry::RetryArgs),
    Drop(drop::DropArgs),
    HandOn(hand_on::HandOnArgs),
    Import(hints_import::ImportHintsArgs),
}

pub(crate) async fn run(command: HintsCommand, env: Env) -> Result<(), Fail> {
    match command {
        HintsCommand::Ls(args) => ls::run(args, env).await,
        HintsCommand::Show(args) => show::run(args, env).await,
        HintsCommand::Verify(args) => verify::run(args, env).await,
        HintsCommand::Export(args) => export::run(args, env).await,
        HintsCommand::Retry(args) => retry::run(args, env).await,
        HintsCommand::Drop(args) => drop::run(args, env).await,
        HintsCommand::HandOn(args) => hand_on::run(args, env).await,
        HintsCommand::Import(args) => hints_import::run(args, env).await,
    }
}
