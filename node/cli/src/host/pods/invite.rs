//! `quorate pods invite`: makes a CA and the invitations of pods, without a cluster.
//!
//! Invariants: a CA is made only together with the first pod. Each invitation has a name that no
//! earlier one had, which is also that of its file. None is deleted, and an existing one only gains
//! host names. The directory of the invitations never has the CA's key. The addresses are those of
//! the Services in `node/deploy/kubernetes`.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use quorate_certs::{
    Authority, Bearer, Existing, Invitation, Role, UnixTime, authority::DEFAULT_CLUSTER,
    files::CA_CERT,
};
use quorate_client::Env;
use quorate_segment::disk;

use super::invitations::{in_directory, is_first};
use crate::{
    fail::Fail,
    host::{ADMIN, addresses::AdvertisedAddress, ten_year_config, unusable},
};

const EXAMPLES: &str = "\
Examples:
  quorate pods invite cluster --namespace default quorate-0 quorate-1 quorate-2
  quorate pods invite cluster --namespace default quorate-3 quorate-4
  quorate pods invite cluster --namespace default --san metrics.example.org

The first run must name the first pod. It creates DIR/pki, which has the CA's key and stays with you.
DIR/invitations becomes a Secret. It has a file for each pod, and the file 'admin' for backups and other commands.
Every file there has an admin's rights.

Without pods, --san adds a name to all invitations, and a running pod takes it at its next start. New pods
get the names that all earlier ones have. For another cluster domain, give the names of both Services,
such as quorate.default.svc.example and quorate-nodes.default.svc.example.

A node that has left cannot return under its name. A pod that is invited again therefore gets a further
name, such as quorate-3.2, which it takes only if its earlier one has left. If the file 'admin' was
removed, the next one is 'admin.2'.";

/// Create the invitations of pods, and their CA on the first run
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InvitePodsArgs {
    /// Directory for the CA and the invitations
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Names of the pods, such as quorate-0 [default: only update the existing invitations]
    #[arg(value_name = "POD", value_parser = pod)]
    pods: Vec<String>,
    /// Namespace of the pods
    #[arg(long, value_name = "NAME", value_parser = label)]
    namespace: String,
    /// Additional DNS name or IP address of the gateways, such as that of a load balancer; may
    /// repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
}

fn label(text: &str) -> Result<String, &'static str> {
    let is_allowed = |character: char| {
        character.is_ascii_lowercase() || character.is_ascii_digit() || character == '-'
    };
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
    pod.rsplit_once('-')
        .filter(|(_, number)| number.parse::<u32>().is_ok())
        .map(|(stateful_set, _)| stateful_set)
}

/// The pod in an address of the form `POD.SET-nodes.NAMESPACE.svc:PORT`.
fn pod_at(address: &str) -> &str {
    address.split('.').next().unwrap_or_default()
}

/// The pod of an invitation, unless that is for a client.
fn pod_of(invitation: &Invitation) -> Option<&str> {
    invitation.advertise.as_deref().map(pod_at)
}

/// A StatefulSet, and the names that its two Services give it in DNS.
struct StatefulSetName<'a> {
    name: &'a str,
    namespace: &'a str,
}

impl StatefulSetName<'_> {
    fn headless_service(&self) -> String {
        format!("{}-nodes.{}.svc", self.name, self.namespace)
    }

    fn address(&self, pod: &str) -> Result<AdvertisedAddress, Fail> {
        AdvertisedAddress::parse(&format!("{pod}.{}", self.headless_service())).map_err(Fail::usage)
    }

    /// The addresses of the earlier and the new pods, which must all belong to this StatefulSet.
    fn seeds(&self, earlier: &[Invitation], pods: &[String]) -> Result<Vec<String>, Fail> {
        let mut seeds: Vec<String> =
            earlier.iter().filter_map(|invitation| invitation.advertise.clone()).collect();
        for pod in pods {
            seeds.push(self.address(pod)?.address());
        }
        let service = self.headless_service();
        let is_own = |address: &str| {
            let split = address.split_once('.');
            split.is_some_and(|(pod, rest)| {
                set_of(pod) == Some(self.name) && rest.starts_with(&service)
            })
        };
        if let Some(other) = seeds.iter().find(|address| !is_own(address)) {
            return Err(Fail::usage(format!(
                "{other} is not a pod of the StatefulSet {} in the namespace {}",
                self.name, self.namespace
            ))
            .help("correct the names, or use another directory for another cluster"));
        }
        seeds.sort();
        seeds.dedup();
        Ok(seeds)
    }

    /// The host names for a pod's certificate. The pod has a name of its own below each name of the
    /// headless Service.
    fn host_names(&self, pod: &str, further: &[String]) -> Result<Vec<String>, Fail> {
        let service = format!("{}.{}", self.name, self.namespace);
        let headless = self.headless_service();
        let usual = [
            self.name.to_owned(),
            format!("{service}.svc"),
            format!("{service}.svc.cluster.local"),
            service,
            format!("{headless}.cluster.local"),
            headless.clone(),
        ];
        let mut names = self.address(pod)?.names(&[]);
        for name in usual.iter().chain(further) {
            names.push(name.clone());
            if name.starts_with(&headless) {
                names.push(format!("{pod}.{name}"));
            }
        }
        names.sort();
        names.dedup();
        Ok(names)
    }
}

/// The host names that all invited pods have in common.
fn shared_host_names(invitations: &[Invitation]) -> Vec<String> {
    let mut shared: Option<Vec<String>> = None;
    for invitation in invitations {
        let Some(pod) = pod_of(invitation) else { continue };
        let names = invitation.host_names();
        let shared = shared.get_or_insert_with(|| names.clone());
        shared.retain(|name| names.contains(name) && pod_at(name) != pod);
    }
    shared.unwrap_or_default()
}

/// The CA with its directory, and the directory of the invitations.
struct InvitationIssuer {
    ca: Authority,
    pki: PathBuf,
    out: PathBuf,
    seeds: Vec<String>,
    now: UnixTime,
}

impl InvitationIssuer {
    /// The names `BASE`, `BASE.2`, `BASE.3` and so on that were given out, and the next one.
    fn names(&self, base: &str) -> (Vec<String>, String) {
        let mut used = Vec::new();
        let mut next = base.to_owned();
        while self.pki.join(&next).exists() || self.out.join(&next).exists() {
            used.push(next);
            next = format!("{base}.{}", used.len() + 1);
        }
        (used, next)
    }

    fn issue(
        &self,
        name: &str,
        bearer: Bearer,
        host_names: &[String],
        advertise: Option<String>,
    ) -> Result<(), Fail> {
        let invited = self.ca.invite(&self.pki, name, (bearer, host_names), self.now);
        let mut invitation = invited.map_err(Fail::advised)?;
        invitation.seeds.clone_from(&self.seeds);
        invitation.advertise = advertise;
        save(&self.out.join(name), &invitation)
    }

    /// Gives an existing invitation those of these host names that it lacks. Returns whether there
    /// were any.
    fn add_host_names(
        &self,
        invitation: &Invitation,
        mut names: Vec<String>,
    ) -> Result<bool, Fail> {
        let present = invitation.host_names();
        names.retain(|name| !present.contains(name));
        let Some(file) = invitation.file().filter(|_| !names.is_empty()) else { return Ok(false) };
        let changed = self.ca.add_host_names(&self.pki, invitation, &names);
        let changed = changed.map_err(|error| {
            Fail::advised(error)
                .map_facts(|why| format!("cannot add names to {}: {why}", file.display()))
        })?;
        save(file, &changed).map(|()| true)
    }

    /// Invites an admin unless the directory has one. Returns a note if that admin is not the
    /// first.
    fn ensure_admin(&self) -> Result<Option<String>, Fail> {
        let (used, name) = self.names(ADMIN);
        if used.iter().any(|name| self.out.join(name).exists()) {
            return Ok(None);
        }
        self.issue(&name, Bearer::Client(Role::Admin.into()), &[], None)?;
        Ok(used.last().map(|last| {
            format!(
                "The file {last} is gone, so the new admin is {name}: name that key in the manifests for backups. \
                 Copies of {last} stay valid unless it is revoked."
            )
        }))
    }
}

fn save(file: &Path, invitation: &Invitation) -> Result<(), Fail> {
    let line = invitation.reveal() + "\n";
    disk::replace_with_mode(file, line.as_bytes(), 0o600).map_err(unusable(file))
}

pub(super) fn run(args: &InvitePodsArgs, env: &Env) -> Result<String, Fail> {
    let pki = args.dir.join("pki");
    let out = args.dir.join("invitations");
    let earlier = in_directory(&out)?;
    let mut pods = args.pods.iter().map(String::as_str).chain(earlier.iter().filter_map(pod_of));
    let Some(name) = pods.find_map(set_of) else {
        return Err(Fail::usage(format!("{} has no invitations of pods", args.dir.display()))
            .help("name the cluster's directory of secrets, or the pods of a new cluster"));
    };
    let stateful_set = StatefulSetName { name, namespace: &args.namespace };
    let seeds = stateful_set.seeds(&earlier, &args.pods)?;

    let is_new = earlier.is_empty() && !pki.join(CA_CERT).exists();
    if is_new && !args.pods.iter().any(|pod| is_first(pod)) {
        return Err(Fail::failed(format!(
            "the cluster's directory of secrets is missing: {} has no CA, so nothing was made",
            args.dir.display()
        ))
        .help("put the directory of the first 'quorate pods invite' there")
        .help(format!("only a new cluster gets a new CA, together with {name}-0")));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&out).map_err(unusable(&out))?;
    let now = env.unix_time();
    let ca = if is_new {
        Authority::create(&pki, DEFAULT_CLUSTER, ten_year_config(), now, Existing::Replace)
    } else {
        Authority::open(&pki, ten_year_config())
    };
    let issuer = InvitationIssuer { ca: ca.map_err(Fail::advised)?, pki, out, seeds, now };

    let updated = update_pods(args, &stateful_set, &earlier, &issuer)?;
    // A pod that is named for the sake of `--san` needs no second credential.
    let new = args.pods.iter().map(String::as_str).filter(|pod| !updated.contains(pod));
    let invited = invite_pods(new, &args.san, &stateful_set, &earlier, &issuer)?;
    let mut lines = Vec::new();
    if !invited.is_empty() {
        lines.push(format!("Invited {}.", invited.join(", ")));
    }
    if !updated.is_empty() {
        lines.push(format!(
            "Added names to the certificates of {}. Restart these pods after you have updated the Secret.",
            updated.join(", ")
        ));
    }
    if let Some(note) = issuer.ensure_admin()? {
        lines.push(note);
    }
    if lines.is_empty() {
        lines.push("The invitations have all names already, so nothing was changed.".to_owned());
    }
    Ok(format!(
        "{}\nPut the files of {} into the Secret {name}-invitations.\nKeep {} in a safe place, because it has the CA's key.",
        lines.join("\n"),
        issuer.out.display(),
        issuer.pki.display()
    ))
}

/// Adds host names to the earlier invitations of the named pods, or of all pods. Returns the pods
/// that got a name.
fn update_pods<'a>(
    args: &InvitePodsArgs,
    stateful_set: &StatefulSetName<'_>,
    earlier: &'a [Invitation],
    issuer: &InvitationIssuer,
) -> Result<Vec<&'a str>, Fail> {
    let mut updated = Vec::new();
    for invitation in earlier {
        let Some(pod) = pod_of(invitation) else { continue };
        let is_named = args.pods.iter().any(|named| named == pod);
        let present = invitation.host_names();
        let lacks_name = args.san.iter().any(|name| !present.contains(name));
        let is_meant = args.pods.is_empty() || (is_named && lacks_name);
        if is_meant
            && issuer.add_host_names(invitation, stateful_set.host_names(pod, &args.san)?)?
        {
            updated.push(pod);
        }
    }
    updated.sort_unstable();
    updated.dedup();
    Ok(updated)
}

/// Makes a new invitation for each pod, with these further host names. Returns the names of the
/// invitations.
fn invite_pods<'a>(
    pods: impl Iterator<Item = &'a str>,
    host_names: &[String],
    stateful_set: &StatefulSetName<'_>,
    earlier: &[Invitation],
    issuer: &InvitationIssuer,
) -> Result<Vec<String>, Fail> {
    let mut further = shared_host_names(earlier);
    further.extend_from_slice(host_names);
    let mut invited = Vec::new();
    for pod in pods {
        let (_, name) = issuer.names(pod);
        let address = stateful_set.address(pod)?.address();
        issuer.issue(
            &name,
            Bearer::Node,
            &stateful_set.host_names(pod, &further)?,
            Some(address),
        )?;
        invited.push(name);
    }
    Ok(invited)
}
