//! `quorate certs extend`: keeps a single node from ever stopping because of its own certificates.
//!
//! Every start of a node does the same. Under systemd the node may neither read the CA's key nor
//! write its certificates, so the unit runs this command first.
//!
//! Invariants: nothing changes on a host that lacks the CA's key, or whose cluster has other
//! members. A failure does not stop a start, because the present certificates may do for years.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use quorate_certs::{
    Authority,
    files::{CA_CERT, CA_KEY},
};
use rustix::{fs::Mode, process::umask};

use super::{
    ADMIN, DIR_VARIABLE, HostDirectory,
    service::{PUBLIC_CA, publish_ca},
    ten_year_config,
};
use crate::{fail::Fail, output::Output, tell};

const EXAMPLES: &str = "\
Examples:
  sudo quorate certs extend

This is for a host that 'quorate init' or a container has set up, that has the CA's key, and whose node is
the only member. The certificates of its CA, its node and its admin become valid from 1970 to 9999. Keys
and revocations stay. Every start of such a node does this by itself.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExtendCertsArgs {
    /// Directory of the host [default: /etc/quorate]
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn run(args: &ExtendCertsArgs) -> Result<(), Fail> {
    // Root may write the certificates, and the node must read them. No key is written.
    umask(Mode::WGRP | Mode::WOTH);
    let host = HostDirectory::at(args.dir.clone())?;
    let mut out = Output::new();
    out.line(&match host.extend()? {
        Some(true) => host.extended(),
        Some(false) => "no certificate was changed".to_owned(),
        None => format!(
            "no certificate was changed: {} has no single node whose CA's key this user may read",
            host.dir.display()
        ),
    })?;
    out.flush()
}

/// Extends the certificates with which a node is about to start, if they are those of a host.
pub(crate) fn before_start(certs: &Path) {
    let Ok(certs) = std::path::absolute(certs) else { return };
    if let Some(Ok(host)) = certs.parent().map(|dir| HostDirectory::at(Some(dir.to_owned())))
        && host.certs() == certs
    {
        host.try_to_extend();
    }
}

impl HostDirectory {
    /// Extends the certificates, and tells the user of a change or a failure.
    pub(super) fn try_to_extend(&self) {
        match self.extend() {
            Ok(Some(true)) if self.has_run() => tell(&format!("note: {}", self.extended())),
            Err(Fail::Failed(why) | Fail::Usage(why)) => {
                tell(&format!("warning: the certificates of this host were not extended: {why}"));
            }
            _ => {}
        }
    }

    /// Returns whether a file has changed, or `None` if this is not a single node with its CA's
    /// key.
    fn extend(&self) -> Result<Option<bool>, Fail> {
        let pki = self.pki();
        let has_ca = pki.join(CA_CERT).exists() && fs::File::open(pki.join(CA_KEY)).is_ok();
        if !has_ca || !self.members().is_empty() {
            return Ok(None);
        }
        // A node that is about to join has no members yet.
        let Some(record) =
            self.record()?.filter(|record| record.seeds.is_empty() || self.cluster_file().exists())
        else {
            return Ok(None);
        };
        let holders = [(record.name, self.certs()), (ADMIN.to_owned(), self.dir.join(ADMIN))];
        let has_changed = Authority::open(&pki, ten_year_config())
            .and_then(|ca| ca.extend(&pki, &holders))
            .map_err(Fail::advised)?;
        // A power cut soon after the `init` of an earlier release has left the copy empty.
        if self.is_system()
            && fs::metadata(PUBLIC_CA).is_ok_and(|copy| has_changed || copy.len() == 0)
        {
            publish_ca(&pki)?;
        }
        Ok(Some(has_changed))
    }

    fn extended(&self) -> String {
        format!(
            "the certificates of this host no longer expire; give {} to senders that use HTTPS before \
             their copy of it expires",
            self.trusted_ca().display()
        )
    }
}
