//! `quorate node-ctl accept-versions`: raises the minimum version of new writes above the versions
//! that one node has stored while its clock was ahead.
//!
//! Invariant: the command names no version itself, so it changes nothing unless the node has a
//! disputed one.

use clap::Args;
use quorate_client::Env;
use serde_json::json;

use crate::{confirm::confirm, connect::ConnectFlags, fail::Fail, output::print_result};

const ABOUT: &str = "\
A node that was cut off while its clock was ahead may have values that win over all later writes and
deletions. 'quorate status' then names this command. It raises the versions of the whole cluster above
those of these values. That cannot be undone.
  quorate node-ctl accept-versions n3";

/// Let later writes win over the values that a node stored while its clock was wrong
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct AcceptVersionsArgs {
    /// The name of the node
    node: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: AcceptVersionsArgs, env: Env) -> Result<(), Fail> {
    let name = &args.node;
    if !args.yes {
        eprintln!("The versions of the whole cluster are raised, which cannot be undone.");
        confirm(name)?;
    }
    let accepted = args.connect.with(&env, async |client| {
        let unknown = || {
            Fail::failed(format!("no member is named {name}"))
                .help("'quorate status' lists the members")
        };
        let node = client.map().member_named(name).ok_or_else(unknown)?.id;
        Ok(client.admin().accept_versions(node).await?)
    });
    let accepted = accepted.await?;
    let text = if accepted.is_some() {
        format!("new writes and deletions now override all values stored on {name}")
    } else {
        format!("{name} has no values with versions from the future, so nothing was changed")
    };
    print_result(args.connect.json, &json!({"node": name, "version": accepted}), &text)
}
