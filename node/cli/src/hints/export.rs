//! `quorate hints export`: prints the points in hints as canonical line protocol.
//!
//! Invariants: nothing changes, and a data directory is read only while no node uses it. A damaged hint is replaced by
//! a comment, and the command then fails at the end. A batch contains everything about its points except the names of
//! its database and policy.

use std::{io, path::PathBuf};

use bytes::Bytes;
use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{
    batch::{DecodeError, EncodedBatch},
    message::{HintBatch, HintInfo, Hints},
};
use quorate_status::STATUS_TIMEOUT;

use super::holders::{Holders, hint_name, policy_names, stopped, stopped_target};
use crate::{connect::Connect, fail::Fail, output::Output, piece::Series, table::count};
use quorate_node::tools::info_of;

const ABOUT: &str = "\
Examples:
  quorate hints export n3 > n3.lp
  quorate hints export n3 --quarantined
  quorate hints export --data /var/lib/quorate > rescued.lp     a stopped node

Lines are in canonical form, in the order in which the node accepted the hints. A comment names the
database and the policy of the lines below it: '# db=metrics rp=default'. With --data it has their
ids. Two nodes may keep a hint of the same points; writing points twice changes nothing.
Exit code 1: something was damaged, or could not be read.";

/// Print the points in hints as line protocol
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ExportArgs {
    /// The node that the hints are for: its name or id [default: all nodes]
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    /// Only hints that this node keeps
    #[arg(long, value_name = "ID|NAME", conflicts_with = "data")]
    on: Option<String>,
    /// Quarantined hints instead of pending ones
    #[arg(long)]
    quarantined: bool,
    /// Read the data directory of a stopped node instead of a running cluster
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
}

pub(super) async fn run(args: ExportArgs, env: Env) -> Result<(), Fail> {
    if args.connect.json {
        return Err(Fail::usage("points are exported as line protocol only; leave --json out"));
    }
    if args.data.is_some() {
        return offline(&args).await;
    }
    args.connect.with(&env, async |client| online(client, &args).await).await
}

async fn online(client: &Client, args: &ExportArgs) -> Result<(), Fail> {
    let holders = Holders::find(client, args.target.as_deref(), args.on.as_deref()).await?;
    let mut lines = Lines::new();
    for (holder, target) in holders.pairs() {
        let origin = format!("on {} for {}", holders.name(holder), holders.name(target));
        let request = Hints { target, quarantined: args.quarantined, content: true, limit: 0 };
        let mut stream = client.admin().hints(holder, request, STATUS_TIMEOUT).await?;
        while let Some(hint) = stream.next().await {
            let (info, batch) = hint?;
            let named = info.batch.as_ref().and_then(|batch| policy_names(holders.map(), batch));
            lines.add(&info, batch, named, &origin)?;
        }
    }
    lines.finish()?;
    holders.complete()
}

async fn offline(args: &ExportArgs) -> Result<(), Fail> {
    let Some(data) = &args.data else { return Ok(()) };
    let only = args.target.as_deref().map(stopped_target).transpose()?;
    let (found, _locked) = stopped(data)?;
    let mut lines = Lines::new();
    for target in found.targets() {
        if only.is_some_and(|only| only != target) {
            continue;
        }
        let failed = |error: io::Error| {
            Fail::failed(format!("the queue for the node with id {target} cannot be read: {error}"))
        };
        let Some(mut look) = found.look(target, args.quarantined).map_err(failed)? else {
            continue;
        };
        loop {
            let page = look.next(|seen| (info_of(&seen), seen.bytes)).await;
            let page = page.map_err(Fail::failed)?;
            if page.is_empty() {
                break;
            }
            for (info, batch) in page {
                lines.add(&info, batch, None, &format!("for node {target}"))?;
            }
        }
    }
    lines.finish()
}

/// Writes hints to standard output as line protocol, and counts the damaged ones.
struct Lines {
    out: Output,
    buffer: Vec<u8>,
    /// The last comment that named a database and policy.
    heading: String,
    damaged: usize,
}

impl Lines {
    fn new() -> Self {
        Self { out: Output::new(), buffer: Vec::new(), heading: String::new(), damaged: 0 }
    }

    fn add(
        &mut self,
        info: &HintInfo,
        bytes: Bytes,
        named: Option<(String, String)>,
        origin: &str,
    ) -> Result<(), Fail> {
        let Some(batch) = &info.batch else {
            return self.damaged(info, origin);
        };
        let heading = comment(batch, named);
        if self.heading != heading {
            self.out.line(&heading)?;
            self.heading = heading;
        }
        self.buffer.clear();
        if write_lines(bytes, &mut self.buffer).is_err() {
            return self.damaged(info, origin);
        }
        self.out.data(&self.buffer)
    }

    fn damaged(&mut self, info: &HintInfo, origin: &str) -> Result<(), Fail> {
        let count = usize::try_from(info.count.max(1)).unwrap_or(usize::MAX);
        self.damaged = self.damaged.saturating_add(count);
        self.out.line(&format!("# damaged: {} {origin}, shard {}", hint_name(info), info.shard))
    }

    fn finish(mut self) -> Result<(), Fail> {
        self.out.flush()?;
        match self.damaged {
            0 => Ok(()),
            damaged => Err(Fail::failed(format!(
                "{} damaged; 'quorate shard digest' tells whether owners differ",
                count(damaged, "hint is", "hints are")
            ))),
        }
    }
}

/// The comment that names the database and policy of the following lines.
fn comment(batch: &HintBatch, named: Option<(String, String)>) -> String {
    match named {
        Some((database, policy)) => format!("# db={database} rp={policy}"),
        None => format!("# db_id={} rp_id={}", batch.database, batch.policy),
    }
}

/// Appends the canonical line of every row.
fn write_lines(bytes: Bytes, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let decoded = EncodedBatch::parse(bytes)?.decode()?;
    for (key, _, rows) in decoded.into_rows() {
        let mut columns = rows.columns;
        columns.sort_by(|a, b| a.name.cmp(&b.name));
        Series { key, times: rows.times, columns }.write_lines(out);
    }
    Ok(())
}
