//! `quorate certs renew`: replaces certificates and keys.

use std::path::PathBuf;

use clap::Args;
use quorate_certs::{Authority, Config, UnixTime};
use serde_json::json;

use crate::{fail::Fail, output::Output};

const EXAMPLES: &str = "\
Examples:
  quorate certs renew --dir pki --name n1
  quorate certs renew --dir pki --all --days 90

The new certificate has the same name, roles and --san. It also has a new key, unless the key is on
another machine ('certs sign'): then that key stays in use. Copy the directory to the machine that uses
it. A running node or client loads it within 30 s, a node at once on SIGHUP.

Earlier releases wrote keys that OpenSSL 3.0 cannot load (PKCS #8 version 2). Renewing writes version 1,
and converts ca.key too. For a key on another machine, run 'certs request --force' there and sign again.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RenewCertArgs {
    /// Directory of the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the node or client; may repeat
    #[arg(long, value_name = "NAME", required_unless_present = "all")]
    name: Vec<String>,
    /// Renew all certificates in the directory
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// Days until the certificates expire [default: as many as each was made for, and at least 365]
    #[arg(long, value_name = "DAYS")]
    days: Option<u32>,
    /// Print JSON for scripts, one object per certificate
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &RenewCertArgs, now: UnixTime) -> Result<(), Fail> {
    let open = |days| {
        Authority::open(&args.dir, Config { leaf_validity_days: days, ..Config::default() })
            .map_err(Fail::advised)
    };
    let usual = Config::default().leaf_validity_days;
    let ca = open(usual)?;
    let names = if args.all {
        Authority::names(&args.dir).map_err(Fail::advised)?
    } else {
        args.name.clone()
    };
    let mut out = Output::new();
    for name in names {
        let days =
            args.days.unwrap_or(ca.days(&args.dir, &name).map_err(Fail::advised)?.max(usual));
        let dir = open(days)?.renew(&args.dir, &name, now).map_err(Fail::advised)?;
        if args.json {
            out.json(&json!({"renewed": name, "dir": dir.to_string_lossy()}))?;
        } else {
            out.line(&format!("renewed '{name}' in {}", dir.display()))?;
        }
    }
    out.flush()
}
