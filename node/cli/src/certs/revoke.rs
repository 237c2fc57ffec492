//! `quorate certs revoke`: adds certificates to the list of revoked ones.

use std::path::PathBuf;

use clap::Args;
use quorate_certs::{Authority, Config, Serial, UnixTime};
use serde_json::json;

use crate::{fail::Fail, output::Output};

const EXAMPLES: &str = "\
Examples:
  quorate certs revoke --dir pki --name app
  quorate certs revoke --dir pki --serial 23:10:ce:53:9a:33:51:96:09:71:0c:28:ac:52:37:1c:14:ec:9f:34

This updates the list of revoked certificates, pki/ca.crl, and its copy in every directory of pki. Copy
it to all nodes and clients. They load it within 30 s, nodes at once on SIGHUP, and close the
connections of revoked certificates. To admit the same name again, renew its certificate.

Use --serial for older certificates that are no longer in the directory because they were renewed. Their
numbers are in the output of 'quorate certs show'.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Revoke {
    /// Directory of the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the node or client; may repeat
    #[arg(long, value_name = "NAME", required_unless_present = "serial")]
    name: Vec<String>,
    /// Serial number in hex; may repeat
    #[arg(long, value_name = "HEX", value_parser = serial)]
    serial: Vec<Serial>,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

fn serial(text: &str) -> Result<Serial, String> {
    Serial::parse(text).ok_or_else(|| "not a hexadecimal number".to_owned())
}

pub(super) fn run(args: &Revoke, now: UnixTime) -> Result<(), Fail> {
    let ca = Authority::open(&args.dir, Config::default()).map_err(Fail::failed)?;
    let mut serials = args.serial.clone();
    for name in &args.name {
        serials.push(ca.serial(&args.dir, name).map_err(Fail::failed)?);
    }
    let listed = ca.revoke(&args.dir, &serials, now).map_err(Fail::failed)?;
    let serials: Vec<String> = serials.iter().map(Serial::to_string).collect();
    let mut out = Output::new();
    if args.json {
        out.json(&json!({"revoked": serials, "listed": listed}))?;
    } else {
        let list = args.dir.join(quorate_certs::revocation::CRL);
        out.line(&format!("revoked {}", serials.join(", ")))?;
        out.line(&format!("copy {} to all nodes and clients", list.display()))?;
    }
    out.flush()
}
