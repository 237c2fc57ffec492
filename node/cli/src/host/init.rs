//! `quorate init`: founds a cluster on this host.
//!
//! Invariants: the same command continues after an interruption, and changes nothing after its end.
//! Once the node has run, no CA is created. The CA's directory holds no other key than its own, so
//! it can be moved away.

use std::path::Path;

use clap::Args;
use quorate_certs::{
    Authority, Bearer, Credentials, Existing, Role, UnixTime,
    authority::DEFAULT_CLUSTER,
    files::{CA_CERT, CA_KEY},
};
use quorate_client::{
    Client, Env,
    admin::{Access, TokenRights},
    error::Code,
};
use quorate_protocol::name;
use serde_json::json;

use super::{
    ADMIN, HostDirectory, HostRecord,
    addresses::{AdvertisedAddress, NodeSetupFlags},
    invite::record_certificate,
    ten_year_config,
};
use crate::{fail::Fail, output::Output};

const EXAMPLES: &str = "\
Examples:
  sudo quorate init --advertise 10.0.0.1
  quorate init --advertise db1.example.org --dir ~/quorate      without root and systemd

This creates the CA, the certificates of the node and of an admin, and the configuration. It starts the
node with a gateway for HTTPS, and prints the page's address and a first token. 'quorate invite' then
adds further hosts. If the command is interrupted, repeat it.

Other commands on this host find the cluster without flags. After --dir, set QUORATE_DIR for them.";

/// Create a cluster on this host, and start its first node
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InitArgs {
    /// Name or IP address at which clients and other hosts reach this one; the default port is 7100
    #[arg(long, value_name = "HOST[:PORT]", value_parser = AdvertisedAddress::parse)]
    advertise: AdvertisedAddress,
    /// Name of this node
    #[arg(long, value_name = "NAME", default_value = "n1", value_parser = plain_name)]
    name: String,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = DEFAULT_CLUSTER, value_parser = plain_name)]
    cluster: String,
    /// Additional DNS name or IP address of the gateway, for its certificate; may repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
    #[command(flatten)]
    place: NodeSetupFlags,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

pub(super) fn plain_name(text: &str) -> Result<String, &'static str> {
    name::is_plain(text)
        .then(|| text.to_owned())
        .ok_or("use 1 to 64 letters, digits, '.', '_' and '-'")
}

/// Refuses the name of a cluster that cannot be the host of the URIs in its certificates.
pub(crate) fn check_cluster_name(name: &str) -> Result<(), String> {
    if name.split('.').all(|label| !label.is_empty()) {
        return Ok(());
    }
    Err(format!(
        "Go and Java refuse the certificates of a cluster named {name:?}, so use a dot only \
         between other characters"
    ))
}

pub(crate) async fn run(args: InitArgs, env: Env) -> Result<(), Fail> {
    let host = HostDirectory::at(args.place.dir.clone())?;
    host.check_service()?;
    if !host.has_run() {
        check_cluster_name(&args.cluster).map_err(Fail::usage)?;
    }
    let (_lock, earlier) = host.lock()?;
    let mut record = founder(&host, earlier, &args.name)?;
    let configuration = args.place.configuration(&host, &args.advertise)?;
    host.save(&record)?;
    host.configure(configuration)?;
    certify(&host, &args.cluster, &args.name, &args.advertise.names(&args.san), env.unix_time())?;
    let client = host.client(&env)?;
    let finish = async {
        host.start(&record, &client).await?;
        super::reach::after_founding(&client).await;
        if record.is_finished {
            return report(&args, &host, None);
        }
        record_certificates(&host, &client, env.unix_time()).await?;
        // The set-up counts as finished only when the user has the secret.
        report(&args, &host, Some(&admin_token(&client, ADMIN).await?))?;
        record.is_finished = true;
        host.save(&record)
    };
    let ended = finish.await;
    client.close().await;
    ended
}

/// The record of the founder of this name. A host that has been anything else, or has lost its
/// data, is refused.
pub(super) fn founder(
    host: &HostDirectory,
    earlier: Option<HostRecord>,
    name: &str,
) -> Result<HostRecord, Fail> {
    match earlier.filter(|record| {
        host.has_run() || record.is_finished || (!record.seeds.is_empty() && host.certs().exists())
    }) {
        Some(HostRecord { name, .. }) if !host.has_run() => {
            Err(Fail::failed(format!("this host was set up as node {name}, whose data is gone"))
                .help(
                    "to return to its cluster, invite the host again and run 'quorate join FILE \
                     --replace'",
                )
                .help(host.reset_advice()))
        }
        None if name == ADMIN => Err(Fail::usage("the name admin is reserved for the first admin")
            .help("choose another --name")),
        None => Ok(HostRecord { name: name.to_owned(), ..HostRecord::default() }),
        Some(record) if record.seeds.is_empty() && record.name == name => Ok(record),
        Some(record) => Err(Fail::failed(format!(
            "this host is node {} of a cluster, so nothing was changed",
            record.name
        ))
        .help("'quorate status' shows the state of the nodes")
        .help(host.reset_advice())),
    }
}

/// Creates the CA and the certificates of the node and the admin, unless the node has run with
/// them.
pub(super) fn certify(
    host: &HostDirectory,
    cluster: &str,
    name: &str,
    sans: &[String],
    now: UnixTime,
) -> Result<(), Fail> {
    // An earlier run may have had a wrong clock.
    host.try_to_extend();
    if host.has_run() {
        return Ok(());
    }
    let pki = host.pki();
    let ca = if pki.join(CA_CERT).exists() {
        Authority::open(&pki, ten_year_config())
    } else {
        Authority::create(&pki, cluster, ten_year_config(), now, Existing::Replace)
    };
    let ca = ca.map_err(Fail::advised)?;
    let issue = |name, holder, dir: &Path| ca.invite(&pki, name, holder, now)?.install(dir);
    issue(ADMIN, (Bearer::Client(Role::Admin.into()), &[]), &host.dir.join(ADMIN))
        .map_err(Fail::advised)?;
    issue(name, (Bearer::Node, sans), &host.certs()).map_err(Fail::advised)?;
    host.try_to_extend();
    Ok(())
}

/// Tells the cluster of the certificates of [`certify`].
pub(super) async fn record_certificates(
    host: &HostDirectory,
    client: &Client,
    now: UnixTime,
) -> Result<(), Fail> {
    // A pod has no admin of its own.
    for dir in [host.certs(), host.dir.join(ADMIN)].iter().filter(|dir| dir.exists()) {
        record_certificate(client, &Credentials::load(dir, now).map_err(Fail::advised)?).await?;
    }
    Ok(())
}

/// Creates a token with all rights, in the place of one whose secret an interrupted run has lost.
pub(super) async fn admin_token(client: &Client, name: &str) -> Result<String, Fail> {
    let admin = client.admin();
    let rights = TokenRights::default().admin(true).all(Access::ALL);
    let secret = match admin.create_token(name, &rights).await {
        Err(error) if error.code() == Code::AlreadyExists => {
            admin.revoke_token(name).await?;
            admin.create_token(name, &rights).await
        }
        created => created,
    };
    Ok(secret?.reveal().to_owned())
}

fn report(args: &InitArgs, host: &HostDirectory, token: Option<&str>) -> Result<(), Fail> {
    if token.is_some() {
        crate::private_output::make_output_private();
    }
    let mut out = Output::new();
    let pki = host.pki();
    if args.json {
        let addr = args.advertise.address();
        let ca = host.trusted_ca();
        out.json(&json!({"name": args.name, "addr": addr, "gateway": host.setting("gateway"), "ca": ca.to_string_lossy(), "token": token}))?;
        return out.flush();
    }
    out.line(&format!("Node {} is running.\n\n{}", args.name, host.summary(&args.advertise)))?;
    out.line(&match token {
        Some(secret) => format!("  token     {secret}\n\nSave this token now. It has all rights, and cannot be shown again."),
        None => "\nThis host was set up before. 'quorate token create NAME --role admin' makes another token.".to_owned(),
    })?;
    if pki.join(CA_KEY).exists() {
        out.line(&format!(
            "\nThe private key of the cluster's certificate authority (CA) is\n  {}\nAnyone who has it can join the \
             cluster. Keep a copy of its directory in a safe\nplace, or move it there: only 'quorate invite --ca DIR' needs it.",
            pki.join(CA_KEY).display()
        ))?;
    }
    out.line("\nTo add a host:\n  quorate invite n2 --advertise HOST > n2.invite    # here\n  quorate join n2.invite                            # on that host")?;
    out.flush()
}
