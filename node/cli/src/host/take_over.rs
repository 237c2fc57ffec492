//! `quorate take-over`: lets a directory that is held back serve in the place of its twin.
//!
//! Invariant: the command deletes no data, and overrides no living process. A directory whose twin
//! still answers steps back again.

use std::path::PathBuf;

use clap::Args;
use quorate_node::tools::copies;

use super::{DIR_VARIABLE, HostDirectory, moved::CopyDataChoice, unusable};
use crate::{fail::Fail, node::directories::has_identity, output::Output};

const EXAMPLES: &str = "\
Examples:
  quorate take-over --dir /srv/copy
  quorate take-over --data /srv/copy/data

A copy that has met the running original serves nothing, even after the original has stopped. Run this only if
the copy is to replace the original for good, and stop the original first. A waiting copy then starts by itself.
It acts for the cluster from then on, and a single node lacks what was written since the copy was made.

An original is held back in the same way once it has met its copy serving at another address. To move the node
back, stop the copy, and run this for the original.

A copy also refuses to start if its original has later writes. With --dir, this command lets such a
copy start with its own data.";

/// Let a copied or displaced directory serve as its node
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TakeOverArgs {
    /// Directory that 'quorate init', 'join' or 'container' has set up [default: that of the
    /// systemd unit]
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Data directory of the node, in place of --dir
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

pub(crate) fn run(args: &TakeOverArgs) -> Result<(), Fail> {
    let host = HostDirectory::at(args.dir.clone())?;
    let data = args.data.clone().unwrap_or_else(|| host.data());
    if !has_identity(&data) {
        return Err(Fail::failed(format!(
            "{} has no data of a node that this user can see",
            data.display()
        ))
        .help("name the copy with --dir or --data, or use sudo"));
    }
    if args.data.is_none() {
        host.adopt(&data, CopyDataChoice::OwnData)?;
    }
    let had_twin = copies::forget_twin(&data).map_err(unusable(&data))?;
    let mut out = Output::new();
    let data = data.display();
    out.line(&if had_twin {
        format!("{data} may take over now. Its node serves unless the other process still answers, so keep that one stopped.")
    } else {
        format!("{data} is not blocked. Its node serves unless another process answers as the \
            same node.")
    })?;
    out.flush()
}
