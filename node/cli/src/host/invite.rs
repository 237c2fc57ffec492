//! `quorate invite`: prints an invitation for a host, an application or an operator.
//!
//! Invariants: standard output has only the invitation. The cluster learns of the certificate
//! before anybody has its key, so that it can be revoked by name; if that fails, a warning says so.

use std::path::PathBuf;

use clap::Args;
use quorate_certs::{Authority, Bearer, Credentials, Role, Serial, files::CA_KEY};
use quorate_client::{Client, Env, Error};
use quorate_protocol::definition::{Certificate, Edit};
use serde_json::json;

use super::{
    HostDirectory, addresses::AdvertisedAddress, init::plain_name, loopback, ten_year_config,
};
use crate::{
    certs::roles, connect::ConnectFlags, fail::Fail, output::print_result, tell, tell_with_help,
};

const EXAMPLES: &str = "\
Examples:
  quorate invite n2 --advertise 10.0.0.2 > n2.invite      then, on that host: quorate join n2.invite
  quorate invite --client app > app.invite                an application that reads and writes
  quorate invite --client ops --role admin > ops.invite   an operator

An invitation is one line with a certificate, its key and the cluster's addresses. It is a secret, it is
made for one name, and it lasts ten years, or until the CA expires. 'quorate certs revoke --name NAME'
revokes it.

Commands take a client's invitation with --invite FILE. They and the client library also find it in the
file that QUORATE_INVITE_FILE names, or in QUORATE_INVITE itself.";

/// Print an invitation for another host, an application or an operator
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InviteArgs {
    /// Name of the node or client: letters, digits, '.', '_' and '-'
    #[arg(value_parser = plain_name)]
    name: String,
    /// Name or IP address at which clients and other hosts reach the new node; the default port is
    /// 7100
    #[arg(long, value_name = "HOST[:PORT]", value_parser = AdvertisedAddress::parse, required_unless_present = "client")]
    advertise: Option<AdvertisedAddress>,
    /// Additional DNS name or IP address of the node's gateway, for its certificate; may repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
    /// Invite an application or an operator, and not a node
    #[arg(long, conflicts_with_all = ["advertise", "san"])]
    client: bool,
    /// What the client may do: admin, write or read; may repeat [default: write and read]
    #[arg(long, value_name = "ROLE", conflicts_with = "advertise")]
    role: Vec<Role>,
    /// Directory of the CA [default: the one that 'quorate init' has created on this host]
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(crate) async fn run(args: InviteArgs, env: Env) -> Result<(), Fail> {
    let own = args.connect.seeds.check(&env)?;
    let pki =
        args.ca.clone().map_or_else(|| HostDirectory::from_env().map(|host| host.pki()), Ok)?;
    if !pki.join(CA_KEY).exists() {
        return Err(Fail::failed(format!("the CA's key is not in {}", pki.display()))
            .help(
                "run this on the host of 'quorate init', or name a copy of its directory 'pki' \
                 with --ca DIR",
            )
            .help(
                "if that host is gone and you have no copy, add a second CA: see \"If the first \
                 host is lost\" in the manual",
            ));
    }

    let ca = Authority::open(&pki, ten_year_config()).map_err(Fail::advised)?;
    let name = &args.name;
    let now = env.unix_time();
    let invite = async |client: &Client| {
        let (bearer, sans) = match &args.advertise {
            Some(advertised) => (Bearer::Node, advertised.names(&args.san)),
            None => (Bearer::Client(roles(&args.role)), Vec::new()),
        };

        let map = client.map();
        let advertise = args.advertise.as_ref().map(AdvertisedAddress::address);
        if let Some(other) = map
            .active_nodes()
            .find(|node| Some(&node.addr) == advertise.as_ref() && node.name != *name)
        {
            return Err(Fail::failed(format!("{} is the address of {}", other.addr, other.name))
                .help("give the new host's address in --advertise"));
        }

        let seeds: Vec<_> = map.active_nodes().map(|node| node.addr.clone()).collect();
        loopback::check(&seeds, args.advertise.as_ref())?;

        let mut invitation = ca.invite(&pki, name, (bearer, &sans), now).map_err(Fail::advised)?;
        if args.client && seeds.len() == 1 {
            let only = &seeds[0];
            tell_with_help(
                &format!(
                    "note: the cluster has one node, so this invitation works only while {only} \
                     answers"
                ),
                &["if you add hosts, make the invitation again"],
            );
        }
        invitation.seeds = seeds;
        invitation.advertise = advertise;

        let credentials = invitation.credentials(now).map_err(Fail::advised)?;
        own.still_accepts(credentials.chain()).map_err(|_| {
            Fail::failed(format!("the cluster does not trust the CA in {}", pki.display()))
                .help("name the cluster's own CA with --ca")
        })?;

        // A new certificate may be what a cluster without a leader needs, so this must not stop the
        // command.
        if let Err(error) = record_certificate(client, &credentials).await {
            tell(&format!(
                "warning: the cluster has not recorded the certificate, so revoking it needs its serial number or this host: {error:#}"
            ));
        }
        Ok(invitation.reveal())
    };
    let line = args.connect.with(&env, invite).await?;

    crate::private_output::make_output_private();
    print_result(args.connect.json, &json!({"name": name, "invitation": line}), &line)?;

    let next = if args.client {
        "set QUORATE_INVITE_FILE to the file"
    } else {
        "run 'quorate join FILE' there"
    };
    tell(&format!(
        "note: this invitation is a secret, and is only for {name}. Copy it to its host over a safe channel, and {next}."
    ));
    Ok(())
}

pub(super) async fn record_certificate(
    client: &Client,
    credentials: &Credentials,
) -> Result<(), Error> {
    let serial =
        credentials.chain().first().and_then(Serial::of).map(|serial| serial.bytes().to_vec());
    let name = credentials.identity().name().to_owned();
    let certificate = Certificate { serial: serial.unwrap_or_default(), name, is_revoked: false };
    client.admin().define(Edit::RecordCertificate(certificate)).await
}
