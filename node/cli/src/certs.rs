//! `quorate certs`: creates, signs and shows certificates; `renew`, `revoke` and `rollover` have
//! files of their own.
//!
//! Invariant: nothing is overwritten without `--force`. Only `revoke` can talk to a cluster.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_certs::{
    Authority, Bearer, CertificateInfo, Config, Existing, Role, Roles, UnixTime,
    authority::DEFAULT_CLUSTER, files::LEAF_CERT, request, show,
};
use quorate_client::Env;
use serde_json::json;

use super::{
    connect::unix_time,
    fail::Fail,
    host::extend,
    output::{Output, print_result},
};

mod renew;
mod revoke;
mod rollover;

const EXAMPLES: &str = "\
A new cluster:
  quorate certs ca --dir pki --cluster prod
  quorate certs node --dir pki --name n1 --san n1.example.org
  quorate certs client --dir pki --name app
  quorate certs client --dir pki --name ops --role admin
  quorate certs show pki

With a CA that stays offline, each host creates its own key, and only the request travels:
  host:  quorate certs request --dir /etc/quorate --name n1 --san n1.example.org
  CA:    quorate certs sign --dir pki --as node n1.csr
  host:  put pki/n1/{tls.crt,ca.crt} beside /etc/quorate/n1/tls.key

While the cluster runs:
  quorate certs renew --dir pki --name n1        a new certificate and key
  quorate certs revoke --dir pki --name app      revoke a certificate; without --dir, nothing needs copying
  quorate certs rollover --dir pki               a new CA, in three steps: see its --help
Copy the changed directories to the machines that use them. Nodes and clients notice the change and
need no restart.

Keep pki/ca.key safe: anybody who has it can join the cluster. A node or client needs only its own
directory (pki/n1, pki/app), which is what --certs takes.";

/// Create and inspect certificates and their certificate authority (CA)
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum CertsCommand {
    /// Create the cluster's certificate authority (CA): DIR/ca.crt and DIR/ca.key
    Ca(CreateCaArgs),
    /// Create a node's certificate: DIR/NAME/{ca.crt,tls.crt,tls.key}
    Node(NodeCertArgs),
    /// Create a client's certificate: DIR/NAME/{ca.crt,tls.crt,tls.key}
    Client(ClientCertArgs),
    /// Create a key and a request for a certificate, without the CA: DIR/NAME/{tls.key,tls.csr}
    Request(CertRequestArgs),
    /// Sign a request from another machine: DIR/NAME/{tls.crt,ca.crt}
    Sign(SignCertArgs),
    /// Replace certificates with new ones that last longer
    Renew(renew::RenewCertArgs),
    /// Make the certificates of a single node that has its CA's key valid at all times
    Extend(extend::ExtendCertsArgs),
    /// Revoke certificates, so that nodes and clients refuse them
    Revoke(revoke::RevokeCertArgs),
    /// Replace the CA while the cluster runs
    Rollover(rollover::CaRolloverArgs),
    /// Show the content of certificates; never reads keys
    Show(ShowCertArgs),
}

#[derive(Args, Debug)]
pub(crate) struct CreateCaArgs {
    /// Directory for the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the cluster, which is part of every certificate
    #[arg(long, value_name = "NAME", default_value = DEFAULT_CLUSTER)]
    cluster: String,
    /// Days until the CA expires
    #[arg(long, value_name = "DAYS", default_value_t = Config::default().ca_validity_days)]
    days: u32,
    #[command(flatten)]
    common: CertOutputFlags,
}

#[derive(Args, Debug)]
pub(crate) struct NodeCertArgs {
    #[command(flatten)]
    leaf: LeafCertFlags,
    /// DNS name or IP address that the certificate is also valid for; may repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ClientCertArgs {
    #[command(flatten)]
    leaf: LeafCertFlags,
    /// What the client may do: admin, write or read; may repeat [default: write and read]
    #[arg(long, value_name = "ROLE")]
    role: Vec<Role>,
    /// Accepted only so that the command can explain why a client needs no --san
    #[arg(long, value_name = "NAME", hide = true)]
    san: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct CertRequestArgs {
    /// Directory for the key and the request
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the node or client: letters, digits, '.', '_' and '-'
    #[arg(long, value_name = "NAME")]
    name: String,
    /// For nodes: DNS name or IP address that the certificate is also valid for; may repeat
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,
    #[command(flatten)]
    common: CertOutputFlags,
}

#[derive(Args, Debug)]
pub(crate) struct SignCertArgs {
    /// Directory of the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Whether the certificate is for a node or a client
    #[arg(long = "as", value_name = "KIND")]
    kind: CertHolderKind,
    /// What the client may do: admin, write or read; may repeat [default: write and read]
    #[arg(long, value_name = "ROLE")]
    role: Vec<Role>,
    /// Days until the certificate expires
    #[arg(long, value_name = "DAYS", default_value_t = Config::default().leaf_validity_days)]
    days: u32,
    /// The request, a .csr file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    common: CertOutputFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum CertHolderKind {
    Node,
    Client,
}

#[derive(Args, Debug)]
pub(crate) struct LeafCertFlags {
    /// Directory of the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the node or client: letters, digits, '.', '_' and '-'
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Days until the certificate expires
    #[arg(long, value_name = "DAYS", default_value_t = Config::default().leaf_validity_days)]
    days: u32,
    #[command(flatten)]
    common: CertOutputFlags,
}

#[derive(Args, Debug)]
pub(crate) struct CertOutputFlags {
    /// Replace existing files
    #[arg(long)]
    force: bool,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ShowCertArgs {
    /// A certificate, or a directory made by 'quorate certs'
    #[arg(value_name = "PATH", default_value = ".")]
    path: PathBuf,
    /// Print JSON for scripts, one object per certificate
    #[arg(long)]
    json: bool,
}

impl CertOutputFlags {
    fn existing(&self) -> Existing {
        if self.force { Existing::Replace } else { Existing::Refuse }
    }

    /// Reports the files that were created.
    fn report_created(&self, kind: &str, name: &str, dir: &std::path::Path) -> Result<(), Fail> {
        let text = format!("{kind} '{name}' is in {}", dir.display());
        let object = json!({"made": kind, "name": name, "dir": dir.to_string_lossy()});
        print_result(self.json, &object, &text)
    }
}

impl LeafCertFlags {
    fn authority(&self) -> Result<Authority, Fail> {
        let config = Config { leaf_validity_days: self.days, ..Config::default() };
        Authority::open(&self.dir, config).map_err(Fail::advised)
    }
}

pub(crate) fn run(command: &CertsCommand, env: &Env) -> Result<(), Fail> {
    let now = unix_time(env);
    match command {
        CertsCommand::Ca(ca) => {
            // A cluster that has such a name may need a second CA, so this is no refusal.
            if let Err(why) = crate::host::init::check_cluster_name(&ca.cluster) {
                crate::tell(&format!("warning: {why}"));
            }
            let config = Config { ca_validity_days: ca.days, ..Config::default() };
            Authority::create(&ca.dir, &ca.cluster, config, now, ca.common.existing())
                .map_err(Fail::advised)?;
            ca.common.report_created("CA of cluster", &ca.cluster, &ca.dir)
        }
        CertsCommand::Node(NodeCertArgs { leaf, san }) => {
            let existing = leaf.common.existing();
            let made = leaf.authority()?.issue_node(&leaf.dir, &leaf.name, san, now, existing);
            leaf.common.report_created("node", &leaf.name, &made.map_err(Fail::advised)?)
        }
        CertsCommand::Client(ClientCertArgs { leaf, role, san }) => {
            if !san.is_empty() {
                return Err(Fail::usage(
                    "a client accepts no connections, so it needs no address: leave --san out",
                ));
            }
            let roles = roles(role);
            let existing = leaf.common.existing();
            let made = leaf.authority()?.issue_client(&leaf.dir, &leaf.name, roles, now, existing);
            leaf.common.report_created("client", &leaf.name, &made.map_err(Fail::advised)?)
        }
        CertsCommand::Extend(args) => extend::run(args),
        CertsCommand::Request(asked) => {
            let made = request(&asked.dir, &asked.name, &asked.san, asked.common.existing());
            asked.common.report_created("request of", &asked.name, &made.map_err(Fail::advised)?)
        }
        CertsCommand::Sign(sign) => {
            if sign.kind == CertHolderKind::Node && !sign.role.is_empty() {
                return Err(Fail::usage("a node has no other role: leave --role out"));
            }

            let bearer = match sign.kind {
                CertHolderKind::Node => Bearer::Node,
                CertHolderKind::Client => Bearer::Client(roles(&sign.role)),
            };
            let config = Config { leaf_validity_days: sign.days, ..Config::default() };
            let authority = Authority::open(&sign.dir, config).map_err(Fail::advised)?;

            let existing = sign.common.existing();
            let made = authority.sign_request(&sign.dir, &sign.file, bearer, now, existing);
            let made = made.map_err(Fail::advised)?;
            let name = made.file_name().unwrap_or_default().to_string_lossy().into_owned();
            sign.common.report_created("certificate of", &name, &made)
        }
        CertsCommand::Renew(renew) => renew::run(renew, now),
        CertsCommand::Revoke(revoke) => revoke::run(revoke, env),
        CertsCommand::Rollover(rollover) => rollover::run(rollover, now),
        CertsCommand::Show(show) => print(show, now),
    }
}

pub(crate) fn roles(given: &[Role]) -> Roles {
    if given.is_empty() { Roles::default() } else { given.iter().copied().collect() }
}

fn print(args: &ShowCertArgs, now: UnixTime) -> Result<(), Fail> {
    let mut found = show(&args.path, now).map_err(Fail::advised)?;
    // The holder's own certificate comes before its CAs, because people and scripts take the first
    // serial number.
    let own = args.path.join(LEAF_CERT).display().to_string();
    found.sort_by_key(|info| info.file != own);
    let mut out = Output::new();
    for (at, info) in found.iter().enumerate() {
        if args.json {
            out.json(&serde_json::to_value(info).map_err(Fail::failed)?)?;
            continue;
        }
        if at > 0 {
            out.line("")?;
        }
        for (name, value) in lines(info) {
            if !value.is_empty() {
                out.line(&format!("{name:<12} {value}"))?;
            }
        }
    }
    out.flush()?;
    if found.iter().any(|info| info.status != "valid") { Err(Fail::Told) } else { Ok(()) }
}

fn lines(info: &CertificateInfo) -> [(&'static str, String); 11] {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    [
        ("file", info.file.clone()),
        ("kind", info.kind.clone()),
        ("cluster", text(&info.cluster)),
        ("name", text(&info.name)),
        ("identity", text(&info.identity)),
        ("names", info.sans.join(", ")),
        ("issuer", info.issuer.clone()),
        ("serial", info.serial.clone()),
        ("valid", format!("{} to {}", info.not_before, info.not_after)),
        ("status", info.status.clone()),
        ("sha256", info.fingerprint_sha256.clone()),
    ]
}
