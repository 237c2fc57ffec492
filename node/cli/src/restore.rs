//! `quorate restore`: restores the databases of a snapshot.
//!
//! Invariant: every warning about what the restore will do comes before anything is changed.

use std::{io::IsTerminal, num::NonZeroU64, path::PathBuf, time::Instant};

use clap::Args;
use quorate_backup::{Error, Expiring, Restore, RestoreOptions, Restored};
use quorate_certs::Serial;
use quorate_client::{Client, Env};
use serde_json::json;

use crate::{
    backup::{began, explain, parse_byte_rate, progress::TransferProgressBar, warn_of_lost},
    confirm::confirm,
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{bytes, count, counted, first_few, grouped},
    tell, tell_with_help,
    time::{format_duration, format_time},
};

const EXAMPLES: &str = "\
Examples:
  quorate restore /backup/quorate
  quorate restore /backup/quorate --snapshot 12 --database metrics --as metrics_before

'quorate backup ls DIR' lists the snapshots.";

/// Restore a backup into a new cluster, or one database into a running one
///
/// The cluster may have any number of nodes, and another certificate authority. No existing
/// database is overwritten. The restored databases appear together at the end, after the digests of
/// their replicas were compared with the snapshot. An interrupted restore continues when it is
/// started again. A cluster that has never had a database also gets the tokens and grants of the
/// snapshot. It needs the role admin.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// The directory of the backup
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The number of the snapshot [default: the newest of the whole cluster, or the newest that has
    /// --database, unless it is incomplete]
    #[arg(long, value_name = "S")]
    snapshot: Option<u64>,
    /// Restore only this database [default: all]
    #[arg(long, value_name = "DB")]
    database: Option<String>,
    /// The name that the database gets
    #[arg(long = "as", value_name = "NAME", requires = "database")]
    rename: Option<String>,
    /// Make the restored policies keep points for ever, so that old data does not expire
    #[arg(long)]
    keep_expired: bool,
    /// Give existing tokens and clients the rights back that they had in the restored databases
    #[arg(long)]
    with_grants: bool,
    /// Restore data that tokens or passwords have protected into a cluster that has none, whose
    /// gateways serve all programs on their own machines
    #[arg(long)]
    without_logins: bool,
    /// Maximum bytes per second, such as 500k, 50M or 1GiB [default: no limit]
    #[arg(long, value_name = "R", value_parser = parse_byte_rate)]
    rate: Option<NonZeroU64>,
    /// Do not ask on a terminal if restored data is already past its retention
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(crate) async fn run(args: RestoreArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| restore(client, &args, &env).await).await
}

async fn restore(client: &Client, args: &RestoreArgs, env: &Env) -> Result<(), Fail> {
    let progress_bar = TransferProgressBar::new();
    let options = RestoreOptions {
        snapshot: args.snapshot,
        database: args.database.clone(),
        rename: args.rename.clone(),
        keep_expired: args.keep_expired,
        with_grants: args.with_grants,
        without_logins: args.without_logins,
        transfer: progress_bar.transfer(args.rate),
    };
    let restore = Restore::prepare(client, &args.dir, options).await.map_err(explain)?;
    check_own_certificate(&restore, args, env)?;
    announce(&restore, args)?;
    let number = restore.snapshot().number;
    let began = Instant::now();
    let restored = restore.run().await;
    progress_bar.clear();
    let restored = restored.map_err(explain_late_refusal)?;
    report(&restored, number, began.elapsed().as_secs_f64(), args.connect.json)
}

/// Adds what is left behind if the last step of a restore refuses what its first had allowed.
fn explain_late_refusal(error: Error) -> Fail {
    match error {
        Error::Unlimited(_) | Error::OpenedByFile(_) | Error::NoLogins => Fail::from(error).help(
            "the cluster has changed during the restore; the unfinished databases stay, and the \
             next restore continues them",
        ),
        other => other.into(),
    }
}

/// Refuses a restore whose revocations would lock this command out half-way.
fn check_own_certificate(restore: &Restore, args: &RestoreArgs, env: &Env) -> Result<(), Fail> {
    let revocations = restore.revocations().unwrap_or_default();
    if revocations.is_empty() {
        return Ok(());
    }

    let own = args.connect.seeds.check(env)?;
    for revoked in revocations {
        if Serial::new(&revoked.serial).is_among(own.chain()) {
            return Err(Fail::failed(format!(
                "this command acts as {}, whose certificate the backup has as revoked, so nothing \
                 was restored",
                own.identity()
            ))
            .help("restore with the certificate of another admin"));
        }
    }
    Ok(())
}

fn announce(restore: &Restore, args: &RestoreArgs) -> Result<(), Fail> {
    let snapshot = restore.snapshot();
    tell(&format!(
        "restoring snapshot {} of cluster {:?}, from {}",
        snapshot.number,
        snapshot.cluster,
        began(snapshot)
    ));
    let is_wanted = |name: &String| args.database.as_ref().is_none_or(|only| only == name);
    warn_of_lost(snapshot.number, snapshot.lost.iter().filter(|loss| is_wanted(&loss.database)));
    if restore.omits_grants() {
        tell_with_help(
            "note: tokens and users get no rights in the restored databases, because this cluster \
             is not new",
            &["--with-grants gives the existing tokens and users the rights that they had there"],
        );
    }
    if restore.revocations().is_none() {
        tell_with_help(
            "note: this backup has no revocations, because version 0.1.11 or earlier has made it",
            &["in a new cluster with the same CA, repeat each 'quorate certs revoke'"],
        );
    }
    let expiring = restore.expiring();
    for policy in &expiring {
        tell(&warning(policy));
    }
    let is_overdue = expiring.iter().any(|policy| policy.overdue_values > 0);
    if is_overdue && !args.yes && std::io::stdin().is_terminal() { confirm("yes") } else { Ok(()) }
}

fn warning(expiring: &Expiring) -> String {
    let when = match expiring.overdue_values {
        0 => "within a day".to_owned(),
        all if all == expiring.values => "as soon as the restore ends".to_owned(),
        some => format!("within a day, {} of them as soon as the restore ends", grouped(some)),
    };
    format!(
        "warning: the retention of {:?}.{:?} is {}, so {} restored values from before {} will expire {when}; \
         --keep-expired keeps them",
        expiring.database,
        expiring.policy,
        format_duration(expiring.duration),
        grouped(expiring.values),
        format_time(expiring.before),
    )
}

fn report(restored: &Restored, snapshot: u64, seconds: f64, json: bool) -> Result<(), Fail> {
    if restored.missing_replicas > 0 {
        let missing = count(restored.missing_replicas, "replica", "replicas");
        tell_with_help(
            &format!(
                "warning: the policies want {missing} more than the nodes that are up can hold"
            ),
            &["'quorate status' shows the state of the nodes"],
        );
    }
    if restored.inexact_shards > 0 {
        let shards = count(restored.inexact_shards, "shard", "shards");
        tell(&format!(
            "note: deletions changed {shards} during the backup, so their replicas were compared \
             with each other, and not with the snapshot"
        ));
    }

    let mut out = Output::new();
    if json {
        out.json(&json!({
            "snapshot": snapshot,
            "databases": restored.databases,
            "shards": restored.shards,
            "values": restored.values,
            "sent_bytes": restored.sent_bytes,
            "replicas": restored.replicas,
            "missing_replicas": restored.missing_replicas,
            "inexact_shards": restored.inexact_shards,
            "seconds": seconds,
        }))?;
    } else {
        let names = if restored.databases.is_empty() {
            "no database".to_owned()
        } else {
            first_few(&restored.databases, 10)
        };
        out.line(&format!(
            "restored {names} with {}; sent {} in {seconds:.1} s; the digests of {} match",
            counted(restored.values, "value"),
            bytes(restored.sent_bytes),
            count(restored.replicas, "replica", "replicas"),
        ))?;
    }
    out.flush()
}
