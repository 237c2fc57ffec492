//! `quorate backup ls`, `verify` and `prune`, which need only the directory.
//!
//! Invariant: each of them fails if it meets a damaged file.

use std::{
    collections::BTreeSet,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use quorate_backup::{Damage, Error, Verified};
use serde_json::{Value, json};

use super::{began, explain, progress::TransferProgressBar, snapshot_json};
use crate::{
    fail::Fail,
    output::Output,
    table::{Table, bytes, count, first_few, grouped},
    tell,
};

#[derive(Debug, Subcommand)]
pub(super) enum OfflineBackupCommand {
    /// List the snapshots of a backup
    Ls(BackupDirArgs),
    /// Check every file of a backup against its checksum
    Verify(BackupDirArgs),
    /// Remove old snapshots, and the files that only they use
    Prune {
        #[command(flatten)]
        location: BackupDirArgs,
        /// Number of snapshots to keep, of the whole cluster and of each database that was backed
        /// up alone. The last complete one always stays
        #[arg(long, value_name = "N", value_parser = parse_keep)]
        keep: NonZeroUsize,
        /// Only show what would be removed
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Args, Debug)]
pub(super) struct BackupDirArgs {
    /// The directory of the backup
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse()
        .map_err(|_| "use a number from 1 up; to remove all snapshots, remove the directory")
}

pub(super) fn run(command: OfflineBackupCommand) -> Result<(), Fail> {
    let mut out = Output::new();
    let done = match command {
        OfflineBackupCommand::Ls(BackupDirArgs { dir, json }) => list(&dir, json, &mut out),
        OfflineBackupCommand::Verify(BackupDirArgs { dir, json }) => verify(&dir, json, &mut out),
        OfflineBackupCommand::Prune { location, keep, dry_run } => {
            prune(&location, keep, dry_run, &mut out)
        }
    };
    // A closed standard output must not turn damage into success.
    let flushed = out.flush();
    done.and(flushed)
}

fn list(dir: &Path, json: bool, out: &mut Output) -> Result<(), Fail> {
    let snapshots = quorate_backup::list(dir).map_err(explain)?;
    let mut table = Table::new(&[">snapshot", "began", ">values", ">size", ">copied", "databases"]);

    for snapshot in snapshots.values().flatten() {
        if json {
            out.json(&snapshot_json(snapshot))?;
        }

        let names = first_few(&snapshot.databases, 3);
        let mut names = if snapshot.is_whole_cluster { names } else { format!("only {names}") };
        let affected: BTreeSet<_> =
            snapshot.lost.iter().map(|loss| loss.database.clone()).collect();
        if !affected.is_empty() {
            names = format!("{names}; incomplete: {}", first_few(&Vec::from_iter(affected), 3));
        }
        table.row([
            snapshot.number.to_string(),
            began(snapshot),
            grouped(snapshot.values),
            bytes(snapshot.bytes),
            bytes(snapshot.copied_bytes),
            names,
        ]);
    }

    if !json {
        out.table(&table)?;
    }
    snapshots
        .into_values()
        .find_map(Result::err)
        .map_or(Ok(()), |damage| Err(Error::from(damage).into()))
}

fn verify(dir: &Path, json: bool, out: &mut Output) -> Result<(), Fail> {
    let progress_bar = TransferProgressBar::new();
    let verified = quorate_backup::verify(dir, |progress| progress_bar.show(progress));
    progress_bar.clear();
    let verified = verified.map_err(explain)?;
    let printed = if json { out.json(&verdict(&verified)) } else { describe(&verified, out) };
    if !verified.damage.is_empty() {
        return Err(Fail::failed("the backup is damaged")
            .help("fetch the damaged files from another copy of the backup")
            .help("or delete them and back up again, which copies what the cluster still has"));
    }
    if verified.intact.is_empty() {
        return Err(Fail::failed("no backup into this directory has finished")
            .help("run the backup again to continue"));
    }
    match verified.intact.last().filter(|newest| verified.incomplete.contains(newest)) {
        Some(newest) => Err(Fail::failed(format!(
            "snapshot {newest}, the newest, is incomplete, because shards had lost points or \
             could not be read"
        ))
        .help("'quorate backup ls' lists the snapshots")
        .help("'quorate status' shows the state of the nodes")),
        None => printed,
    }
}

fn verdict(verified: &Verified) -> Value {
    let damage = |damage: &Damage| json!({ "file": damage.path.to_string_lossy(), "problem": damage.problem });
    json!({
        "files": verified.files,
        "bytes": verified.bytes,
        "intact": verified.intact,
        "broken": verified.broken,
        "incomplete": verified.incomplete,
        "damage": verified.damage.iter().map(damage).collect::<Vec<_>>(),
    })
}

fn describe(verified: &Verified, out: &mut Output) -> Result<(), Fail> {
    verified.damage.iter().try_for_each(|damage| out.line(&damage.to_string()))?;
    if !verified.incomplete.is_empty() {
        out.line(&format!("incomplete snapshots: {}", numbers(&verified.incomplete)))?;
    }
    let read =
        format!("read {} with {}", count(verified.files, "file", "files"), bytes(verified.bytes));
    if verified.broken.is_empty() {
        return out.line(&format!(
            "{read}; {} intact",
            count(verified.intact.len(), "snapshot is", "snapshots are")
        ));
    }
    let intact = numbers(&verified.intact);
    let broken = numbers(&verified.broken);
    out.line(&format!("{read}; broken snapshots: {broken}; intact snapshots: {intact}"))
}

fn prune(
    location: &BackupDirArgs,
    keep: NonZeroUsize,
    dry_run: bool,
    out: &mut Output,
) -> Result<(), Fail> {
    let pruned =
        quorate_backup::prune(&location.dir, keep, dry_run).map_err(|error| match error {
            Error::Damaged(damage) => Fail::failed(format!("{damage}, so nothing was removed"))
                .help("'quorate backup verify' names the broken snapshots")
                .help("to give the broken snapshots up, delete their files in snapshots/"),
            other => explain(other),
        })?;
    for number in &pruned.last_complete {
        tell(&format!("note: snapshot {number} stays, because the later ones are incomplete"));
    }

    if location.json {
        let kept = pruned.kept;
        let removed = pruned.removed;
        let freed = pruned.freed_bytes;
        return out.json(
            &json!({ "kept": kept, "removed": removed, "freed_bytes": freed, "dry_run": dry_run }),
        );
    }

    out.line(&format!(
        "{} {} and {} of files; {}",
        if dry_run { "would remove" } else { "removed" },
        count(pruned.removed.len(), "snapshot", "snapshots"),
        bytes(pruned.freed_bytes),
        count(pruned.kept.len(), "snapshot stays", "snapshots stay"),
    ))
}

fn numbers(snapshots: &[u64]) -> String {
    let words: Vec<_> = snapshots.iter().map(u64::to_string).collect();
    if words.is_empty() { "none".to_owned() } else { words.join(", ") }
}
