//! `quorate pods invite`: makes a CA and the invitations of pods, without a cluster.
//!
//! Invariants: a CA is made only together with the first pod. No invitation is changed or deleted, and each has a name that no
//! earlier one had. The directory of the invitations never has the CA's key. The addresses are those of the Services in
//! `node/deploy/kubernetes`.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use quorate_certs::{
    Authority, Bearer, Existing, Role, authority::DEFAULT_CLUSTER, files::CA_CERT,
};
use quorate_client::Env;
use quorate_node::disk;

use super::invitations::{in_directory, is_first};
use crate::{
    fail::Fail,
    host::{ADMIN, addresses::Advertised, lasting, unusable},
};

const EXAMPLES: &str = "\
Examples:
  quorate pods invite cluster --namespace default quorate-0 quorate-1 quorate-2
  quorate pods invite cluster --namespace default quorate-3 quorate-4

The first run must name the first pod. It creates DIR/pki, which has the CA's key and stays with you.
DIR/invitations becomes a Secret. It has a file for each pod, and the file 'admin' for backups and other commands.

A node that has left cannot return under its name. A pod that is invited again therefore gets a further
name, such as quorate-3.2, which it takes only if its earlier one has left.";

/// Make the invitations of pods, and at first their CA
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Invite {
    /// Directory for the CA and the invitations
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Names of the pods, such as quorate-0
    #[arg(value_name = "POD", required = true, value_parser = pod)]
    pods: Vec<String>,
    /// Namespace of the pods
    #[arg(long, value_name = "NAME", value_parser = label)]
    namespace: String,
    /// Further DNS name or IP address of the gateways, such as that of a load balancer; may repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
}

fn label(text: &str) -> Result<String, &'static str> {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
    let is_label = (1..=63).contains(&text.len())
        && text.chars().all(is_allowed)
        && text.trim_matches('-') == text;
    is_label.then(|| text.to_owned()).ok_or("use 1 to 63 lowercase letters, digits and inner '-'")
}

fn pod(text: &str) -> Result<String, &'static str> {
    set_of(text).ok_or("give the name of the StatefulSet and a number, as in quorate-0")?;
    label(text)
}

/// The name of a pod's StatefulSet.
fn set_of(pod: &str) -> Option<&str> {
    pod.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok()).map(|(set, _)| set)
}

pub(super) fn run(args: &Invite, env: &Env) -> Result<String, Fail> {
    let (pki, out, now) = (args.dir.join("pki"), args.dir.join("invitations"), env.unix_time());
    let set = args.pods.first().and_then(|pod| set_of(pod)).unwrap_or_default();
    let service = format!("{set}.{}", args.namespace);
    let domain = format!("{set}-nodes.{}.svc", args.namespace);
    let address = |pod: &String| Advertised::parse(&format!("{pod}.{domain}"));
    let new = args.pods.iter().map(address).collect::<Result<Vec<_>, _>>().map_err(Fail::usage)?;
    let earlier = in_directory(&out)?;
    let mut seeds = Vec::from_iter(earlier.iter().filter_map(|it| it.advertise.clone()));
    seeds.extend(new.iter().map(Advertised::address));
    let is_of_set = |address: &&String| {
        let split = address.split_once('.');
        split.is_some_and(|(pod, rest)| set_of(pod) == Some(set) && rest.starts_with(&domain))
    };
    if let Some(other) = seeds.iter().find(|address| !is_of_set(address)) {
        return Err(Fail::usage(format!(
            "{other} is no pod of the StatefulSet {set} in the namespace {}; correct the names, or use another directory \
             for another cluster",
            args.namespace
        )));
    }
    seeds.sort();
    seeds.dedup();

    let is_new = earlier.is_empty() && !pki.join(CA_CERT).exists();
    if is_new && !args.pods.iter().any(|pod| is_first(pod)) {
        return Err(Fail::failed(format!(
            "the cluster's directory of secrets is missing: {} has no CA, so nothing was made; put the directory of the first \
             'quorate pods invite' there. Only a new cluster gets a new CA, together with {set}-0",
            args.dir.display()
        )));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&out).map_err(unusable(&out))?;
    let ca = match is_new {
        true => Authority::create(&pki, DEFAULT_CLUSTER, lasting(), now, Existing::Replace),
        false => Authority::open(&pki, lasting()),
    };
    let ca = ca.map_err(Fail::failed)?;
    let issue = |name: &str, holder: (Bearer, &[String]), advertise: Option<String>| {
        let mut invitation = ca.invite(&pki, name, holder, now).map_err(Fail::failed)?;
        (invitation.seeds, invitation.advertise) = (seeds.clone(), advertise);
        let (file, line) = (out.join(name), invitation.reveal() + "\n");
        disk::replace_with_mode(&file, line.as_bytes(), 0o600).map_err(unusable(&file))
    };
    let of_service = ["", ".svc", ".svc.cluster.local"].map(|end| format!("{service}{end}"));
    let mut names = Vec::new();
    for (pod, advertised) in args.pods.iter().zip(&new) {
        let own = [set.to_owned(), format!("{}.cluster.local", advertised.host)];
        let sans = advertised.names(&[&own[..], &of_service, &args.san].concat());
        let name = unused_name(pod, &pki);
        issue(&name, (Bearer::Node, &sans), Some(advertised.address()))?;
        names.push(name);
    }
    if !out.join(ADMIN).exists() {
        issue(ADMIN, (Bearer::Client(Role::Admin.into()), &[]), None)?;
    }
    Ok(format!(
        "Invited {}.\nPut the files of {} into the Secret {set}-invitations.\nKeep {} in a safe place, because it has the CA's key.",
        names.join(", "),
        out.display(),
        pki.display()
    ))
}

/// The first of `POD`, `POD.2`, `POD.3` and so on for which the CA has made no certificate.
fn unused_name(pod: &str, pki: &Path) -> String {
    let (mut name, mut number) = (pod.to_owned(), 1);
    while pki.join(&name).exists() {
        number += 1;
        name = format!("{pod}.{number}");
    }
    name
}
