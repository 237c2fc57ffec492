//! `quorate certs rollover`: replaces the CA while the cluster runs.

use std::path::PathBuf;

use clap::Args;
use quorate_certs::{Authority, Config, UnixTime};
use quorate_protocol::shell;
use serde_json::json;

use crate::{fail::Fail, output::Output};

const EXAMPLES: &str = "\
Three steps:
  quorate certs rollover --dir pki            everybody trusts the old CA and the new one
  quorate certs renew --dir pki --all         everybody has a certificate of the new CA
  quorate certs rollover --dir pki --finish   nobody trusts the old CA

After each step, copy the changed directories to all nodes and clients. They load them within 30 s, nodes
at once on SIGHUP, as their logs say, and connect again within 5 s. So begin the next step after 35 s.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CaRolloverArgs {
    /// Directory of the CA
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Stop trusting the old CA; refused while the directory still has certificates of it
    #[arg(long)]
    finish: bool,
    /// Days until the new CA expires
    #[arg(long, value_name = "DAYS", default_value_t = Config::default().ca_validity_days)]
    days: u32,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &CaRolloverArgs, now: UnixTime) -> Result<(), Fail> {
    let config = Config { ca_validity_days: args.days, ..Config::default() };
    let ca = Authority::open(&args.dir, config.clone()).map_err(Fail::advised)?;
    let ca = if args.finish {
        ca.finish_rollover(&args.dir, config)
    } else {
        ca.roll_over(&args.dir, now)
    };
    let cas = ca.map_err(Fail::advised)?.roots().len();
    let mut out = Output::new();
    if args.json {
        out.json(&json!({"cas": cas, "finished": args.finish}))?;
    } else if args.finish {
        out.line(
            "the old CA is gone; copy the ca.crt of every directory to the machine that uses it",
        )?;
    } else {
        out.line("there is a new CA; copy the ca.crt of every directory to the machine that uses it, then")?;
        let dir = shell::option("--dir", &args.dir.to_string_lossy());
        out.line(&format!("  quorate certs renew {dir} --all"))?;
    }
    out.flush()
}
