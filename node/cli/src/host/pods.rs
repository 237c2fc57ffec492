//! `quorate pods`: the two steps of an operator that make a cluster of the pods of a StatefulSet.
//!
//! `invite` makes the CA and the invitations before any pod runs. Each pod then waits in
//! `container::pod` until a cluster exists, and `found` lets the first one create it. `invitations`
//! has what all three know about the pods, and `namespace` keeps the pods of two namespaces apart.
//!
//! Invariant: `found` orders a cluster only if every other invited pod has answered that it is in
//! none. Only the first pod takes that order, so two commands at once make one cluster. The order
//! lies in that pod's volume, and is lost with it.

pub(super) mod invitations;
mod invite;
mod namespace;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use quorate_client::Env;

use self::invitations::{PodInvitations, PodProbeAnswer, WaitPacer};
use super::{DIR_VARIABLE, HostDirectory, HostRecord};
use crate::{fail::Fail, output::Output};

/// How long `found` waits for the pods to answer, and then for them to join.
const TIME_LIMIT: Duration = Duration::from_secs(120);

const FOUND_HELP: &str = "\
Examples:
  kubectl exec quorate-0 -- quorate pods found

Run this once, in the first pod. It creates a cluster only if all invited pods answer that they are
in none, so repeating it does no harm. It returns when all of them have joined.";

/// Set up a cluster on Kubernetes
#[derive(Debug, Subcommand)]
pub(crate) enum PodsCommand {
    Invite(invite::InvitePodsArgs),
    Found(FoundClusterArgs),
}

/// Create the cluster that the pods are waiting for
#[derive(Args, Debug)]
#[command(after_help = FOUND_HELP)]
pub(crate) struct FoundClusterArgs {
    /// Directory of this pod's node
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: PathBuf,
    /// Directory of the invitations
    #[arg(long, value_name = "DIR", default_value = "/invitations")]
    invitations: PathBuf,
}

pub(crate) async fn run(command: PodsCommand, env: Env) -> Result<(), Fail> {
    let text = match command {
        PodsCommand::Invite(args) => invite::run(&args, &env)?,
        PodsCommand::Found(args) => found(args, &env).await?,
    };
    let mut out = Output::new();
    out.line(&text)?;
    out.flush()
}

async fn found(args: FoundClusterArgs, env: &Env) -> Result<String, Fail> {
    const CLUSTER_EXISTS: &str =
        "The cluster exists, so nothing was changed. Empty pods join it by themselves.";
    let host = HostDirectory::at(Some(args.dir))?;
    let all = PodInvitations::read(&args.invitations, env)?;
    host.check_namespace()?;
    if host.has_run() {
        return Ok(CLUSTER_EXISTS.to_owned());
    }

    let first = all.first_pod().map_err(Fail::failed)?;
    if !all.is_own(first) {
        return Err(Fail::failed("only the first pod founds the cluster")
            .help(format!("run this in {first}")));
    }

    let mut pacer = WaitPacer::new(TIME_LIMIT);
    loop {
        let answers = all.ask_others(env).await?;
        if answers.iter().any(|(_, answer)| *answer == PodProbeAnswer::Member) {
            return Ok(CLUSTER_EXISTS.to_owned());
        }
        let Some(why) = answers.iter().find_map(|(_, answer)| answer.silence()) else { break };
        let silent = answers.iter().filter(|(_, answer)| answer.silence().is_some());
        let names: Vec<&str> = silent.flat_map(|(address, _)| all.names_at(address)).collect();
        let why = format!(
            "no cluster is founded until all invited pods answer ({why}), because an unresponsive \
             pod may hold an existing cluster's data. If a pod is gone because the cluster has \
             shrunk, remove its invitation from the Secret. Unresponsive pods: {}",
            names.join(", ")
        );
        pacer.pause(&why).await?;
    }

    // This command may run before the container's process has created the directory.
    while !host.dir.exists() {
        pacer.pause(&format!("this pod has not created {} yet", host.dir.display())).await?;
    }

    // The waiting process has the lock of the directory, and writes nothing before a cluster or
    // this record exists.
    if host.record()?.is_none() {
        host.save(&HostRecord { name: all.oldest()?.name.clone(), ..HostRecord::default() })?;
    }

    let mut pacer = WaitPacer::new(TIME_LIMIT);
    loop {
        let answers = all.ask(all.addresses(), env).await?;
        let Some((late, _)) = answers.iter().find(|(_, answer)| *answer != PodProbeAnswer::Member)
        else {
            return Ok("The cluster is founded, and all pods have joined it.".to_owned());
        };
        pacer.pause(&format!("{late} is not a member yet; its log says why")).await?;
    }
}
