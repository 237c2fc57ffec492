//! `quorate backup`: adds a snapshot to a directory. [`offline`] has the subcommands, which need no
//! cluster.
//!
//! Invariant: the command fails unless the snapshot is complete and durable.

mod offline;
pub(crate) mod progress;

use std::{
    env,
    io::ErrorKind,
    num::NonZeroU64,
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use quorate_backup::{BackupOptions, Error, LostShard, Snapshot};
use quorate_client::{Client, Env};
use quorate_protocol::name::shell_word;
use rustix::process::geteuid;
use serde_json::{Value, json};

use self::progress::TransferProgressBar;
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    host::handover::NodeUser,
    output::Output,
    table::{bytes, count, counted},
    tell, tell_with_help,
    time::format_time,
};

/// A damaged journal affects every shard of its node, so only so many lost shards get a line.
const LOST_SHOWN: usize = 10;

const EXAMPLES: &str = "\
Examples:
  quorate backup /backup/quorate
  quorate backup /backup/quorate --database metrics --rate 50M
  quorate backup ls /backup/quorate
  quorate backup verify /backup/quorate
  quorate backup prune /backup/quorate --keep 14

'quorate restore' restores a snapshot.";

/// Back up a running cluster; list, verify or prune backups
///
/// Each run adds a snapshot, which has every write that was acknowledged at quorum before the run
/// began. It also has policies, field types, deletions, grants and the hashes of tokens. Only data
/// that the directory does not have yet is copied, so an interrupted run continues when it is
/// started again. If a shard has lost points or cannot be read, the run saves the rest, marks the
/// snapshot as incomplete, and exits with 1. It needs the role admin.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    upkeep: Option<offline::OfflineBackupCommand>,
    /// The directory of the backup; it is created if it is missing
    #[arg(value_name = "DIR", required = true)]
    dir: Option<PathBuf>,
    /// Back up only this database [default: all]
    #[arg(long, value_name = "DB")]
    database: Option<String>,
    /// Maximum bytes per second, such as 500k, 50M or 1GiB [default: no limit]
    #[arg(long, value_name = "R", value_parser = parse_byte_rate)]
    rate: Option<NonZeroU64>,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// Lets a node on the same machine run first. Only threads that start afterwards inherit the
/// priority.
pub(crate) fn lower_priority() {
    // The backup works at any priority.
    let _ = rustix::process::nice(10);
}

pub(crate) async fn run(args: BackupArgs, env: Env) -> Result<(), Fail> {
    let dir = match (args.upkeep, args.dir) {
        (Some(upkeep), _) => return offline::run(upkeep),
        (None, dir) => dir.ok_or_else(|| Fail::usage("name the directory of the backup"))?,
    };
    let progress_bar = TransferProgressBar::new();
    let began = Instant::now();
    let options =
        BackupOptions { database: args.database, transfer: progress_bar.transfer(args.rate) };
    let backup = async |client: &Client| Ok(quorate_backup::backup(client, &dir, &options).await);
    let ended = args.connect.with(&env, backup).await;
    progress_bar.clear();
    let seconds = began.elapsed().as_secs_f64();

    let ended = ended?;
    if !matches!(ended, Err(Error::Foreign(_) | Error::OtherCluster(_))) {
        hand_over(&dir);
    }
    match ended {
        Ok(snapshot) => report(&snapshot, seconds, args.connect.json),
        Err(Error::Incomplete(snapshot)) => {
            // A closed standard output must not hide the loss.
            let _ = report(&snapshot, seconds, args.connect.json);
            Err(Error::Incomplete(snapshot).into())
        }
        Err(error) => Err(explain(error)),
    }
}

/// Lets the node's user continue a backup that root has written in a container, now or earlier.
fn hand_over(dir: &Path) {
    if let Some(user) = NodeUser::for_root()
        && quorate_backup::list(dir).is_ok()
        && let Ok(dir) = dir.canonicalize()
    {
        user.take(&dir);
    }
}

/// Adds the remedy for a directory that this user may not use.
pub(crate) fn explain(error: Error) -> Fail {
    let is_denied =
        matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied);
    let user = geteuid();
    if !is_denied || user.is_root() {
        return error.into();
    }

    let Some(node_user) = NodeUser::of_container() else {
        return Fail::failed(error)
            .help("run the command as the owner of the backup's directory")
            .help(format!("or give the directory to the user {} with 'chown -R'", user.as_raw()));
    };
    let words = env::args_os().skip(1).map(|word| shell_word(&word.to_string_lossy()).into_owned());
    Fail::failed(error)
        .help(format!(
            "a backup by root gives its directory to the node's user {}, and so does 'chown -R' \
             outside the container",
            node_user.uid
        ))
        .help(format!(
            "to run this command as root, use 'docker exec -u 0 CONTAINER quorate {}'",
            words.collect::<Vec<_>>().join(" ")
        ))
}

fn report(snapshot: &Snapshot, seconds: f64, json: bool) -> Result<(), Fail> {
    for name in &snapshot.dropped_databases {
        tell(&format!(
            "warning: database {name:?} was dropped during the backup, and is not in the snapshot"
        ));
    }
    warn_of_lost(snapshot.number, &snapshot.lost);
    let mut out = Output::new();
    if json {
        let mut document = snapshot_json(snapshot);
        document["dropped_databases"] = json!(snapshot.dropped_databases);
        document["seconds"] = json!(seconds);
        out.json(&document)?;
    } else {
        out.line(&format!(
            "snapshot {} has {} of {} in {}; copied {} in {seconds:.1} s",
            snapshot.number,
            counted(snapshot.values, "value"),
            count(snapshot.databases.len(), "database", "databases"),
            bytes(snapshot.bytes),
            bytes(snapshot.copied_bytes),
        ))?;
    }
    out.flush()
}

/// Names the first shards of which a snapshot may lack points.
pub(crate) fn warn_of_lost<'a>(number: u64, lost: impl IntoIterator<Item = &'a LostShard>) {
    let mut lost = lost.into_iter();
    for LostShard { shard, database, policy, times, unread, .. } in lost.by_ref().take(LOST_SHOWN) {
        let from = format_time(times.start);
        let to = format_time(times.end);
        let why = unread.as_deref().unwrap_or("they were lost, or could not be read");
        tell(&format!(
            "warning: snapshot {number} is incomplete: it may lack points of shard {shard} \
             ({database}.{policy}, {from} to {to}): {why}"
        ));
    }
    if let more @ 1.. = lost.count() {
        let more = count(more, "more shard", "more shards");
        tell_with_help(
            &format!("warning: the snapshot may also lack points of {more}"),
            &["'quorate backup ls DIR --json' lists all incomplete shards"],
        );
    }
}

/// When a snapshot began, to the second.
pub(crate) fn began(snapshot: &Snapshot) -> String {
    format_time((snapshot.began_ns - snapshot.began_ns % 1_000_000_000).cast_signed())
}

fn snapshot_json(snapshot: &Snapshot) -> Value {
    let lost = |LostShard { shard, database, policy, times, .. }: &LostShard| {
        let from = format_time(times.start);
        let to = format_time(times.end);
        json!({ "shard": shard.0, "database": database, "policy": policy, "from": from, "to": to })
    };
    json!({
        "snapshot": snapshot.number,
        "began": format_time(snapshot.began_ns.cast_signed()),
        "cluster": snapshot.cluster,
        "whole_cluster": snapshot.is_whole_cluster,
        "databases": snapshot.databases,
        "shards": snapshot.shards,
        "values": snapshot.values,
        "bytes": snapshot.bytes,
        "copied_bytes": snapshot.copied_bytes,
        "complete": snapshot.lost.is_empty(),
        "lost_shards": snapshot.lost.iter().map(lost).collect::<Vec<_>>(),
    })
}

/// Reads bytes per second, such as `500k`, `1.5MB/s` or `1GiB`.
pub(crate) fn parse_byte_rate(text: &str) -> Result<NonZeroU64, String> {
    let size = text.strip_suffix("/s").unwrap_or(text);
    let (number, unit) = size.split_at(size.find(char::is_alphabetic).unwrap_or(size.len()));
    let factor = match unit.strip_suffix('B').unwrap_or(unit) {
        "" => Some(1_u32),
        "k" | "K" => Some(1_000),
        "M" => Some(1_000_000),
        "G" => Some(1_000_000_000),
        "Ki" => Some(1 << 10),
        "Mi" => Some(1 << 20),
        "Gi" => Some(1 << 30),
        _ => None,
    };
    let rate = number
        .trim_end()
        .parse::<f64>()
        .ok()
        .zip(factor)
        .map(|(number, factor)| number * f64::from(factor));
    rate.and_then(|rate| NonZeroU64::new(rate as u64)).ok_or_else(|| {
        format!("{text:?} is not a rate: use bytes per second, such as 500k, 50M or 1GiB")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_bytes_per_second() {
        let good = [
            ("700", 700),
            ("500k", 500_000),
            ("1.5MB/s", 1_500_000),
            ("2 MiB", 2 << 20),
            ("1Gi", 1 << 30),
        ];
        for (text, rate) in good {
            assert_eq!(parse_byte_rate(text).map(NonZeroU64::get), Ok(rate));
        }
        for bad in ["", "0", "-5M", "0.1", "M", "10Mb", "inf", "NaN", "1e3", "5é"] {
            assert!(parse_byte_rate(bad).is_err(), "{bad}");
        }
    }
}
