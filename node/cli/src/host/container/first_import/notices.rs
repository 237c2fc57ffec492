//! The notices of the first-start import and of InfluxDB's configuration. Each is a file in the
//! node's directory, whose text the node shows.
//!
//! Invariant: a notice lasts as long as its file, also across restarts. The user ends it by
//! removing the file, and an import that has copied what was missing does that too.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_influx_files::Source;
use quorate_node::Node;
use quorate_protocol::{message::Notice, shell};
use tokio::{task::spawn_blocking, time::sleep};

use super::{files::InfluxDirectories, ledger::FirstImportLedger};
use crate::{
    fail::Fail,
    host::{HostDirectory, unusable, write},
    tell,
};

/// The kind of a notice follows in the name of its file.
pub(in crate::host) const PREFIX: &str = "notice-";
/// How often a node with a notice checks whether its file is still there.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) enum ContainerNoticeKind {
    /// Quorate lacks some of the values that InfluxDB had at the first start.
    Incomplete,
    /// 0.1.11 or earlier has found that InfluxDB has written since then, and has served anyway.
    Newer,
    /// The container does not follow InfluxDB's configuration. Each start decides that again.
    Configuration,
}

impl ContainerNoticeKind {
    pub(super) const ALL: [Self; 3] = [Self::Incomplete, Self::Newer, Self::Configuration];

    const fn name(self) -> &'static str {
        match self {
            Self::Incomplete => "import_incomplete",
            Self::Newer => "influxdb_newer",
            Self::Configuration => "influxdb_config",
        }
    }

    fn file(self, dir: &Path) -> PathBuf {
        dir.join(format!("{PREFIX}{}", self.name()))
    }
}

pub(super) fn raise(
    host: &HostDirectory,
    kind: ContainerNoticeKind,
    text: &str,
) -> Result<(), Fail> {
    write(&kind.file(&host.dir), text)
}

/// Raises the notice of the configuration, or ends it if the text is empty.
pub(in crate::host::container) fn set_for_configuration(
    host: &HostDirectory,
    text: &str,
) -> Result<(), Fail> {
    if text.is_empty() {
        end(host, ContainerNoticeKind::Configuration)
    } else {
        raise(host, ContainerNoticeKind::Configuration, text)
    }
}

pub(super) fn end(host: &HostDirectory, kind: ContainerNoticeKind) -> Result<(), Fail> {
    let file = kind.file(&host.dir);
    match fs::remove_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(unusable(&file)),
    }
}

/// Lets a node show the notices in the directory of its configuration file, while their files last.
/// Never returns.
pub(crate) async fn show(node: &Node, config: Option<&Path>) {
    let Some(host) = HostDirectory::of_config(config) else { return std::future::pending().await };
    let read =
        |kind: ContainerNoticeKind| Some((kind, fs::read_to_string(kind.file(&host.dir)).ok()?));
    let mut shown: Vec<_> = ContainerNoticeKind::ALL.into_iter().filter_map(read).collect();

    for (kind, text) in &shown {
        let path = shell::operand(&kind.file(&host.dir).to_string_lossy());
        let detail = match kind {
            ContainerNoticeKind::Incomplete | ContainerNoticeKind::Newer => {
                format!("{text}. To end this notice, run 'docker exec CONTAINER rm {path}'")
            }
            ContainerNoticeKind::Configuration => text.clone(),
        };
        node.report_host(Notice { kind: kind.name().to_owned(), detail, stops: false });
    }

    while !shown.is_empty() {
        sleep(POLL_INTERVAL).await;

        let mut lasting = Vec::new();
        for (kind, text) in shown {
            // A disk that hangs must not keep the node from stopping.
            let path = kind.file(&host.dir);
            match spawn_blocking(move || path.try_exists()).await {
                Ok(Ok(false)) => node.end_host_notice(kind.name()),
                _ => lasting.push((kind, text)),
            }
        }
        shown = lasting;
    }
    std::future::pending().await
}

/// This host and its ledger, if the files with this digest are those of its first-start import.
fn own_import(digest: u64) -> Option<(HostDirectory, FirstImportLedger)> {
    let host = HostDirectory::from_env().ok()?;
    let ledger = FirstImportLedger::load(&host).ok()??;

    // The command may have read another InfluxDB's files.
    let own = Source::open_directories(&InfluxDirectories::of(&host).paths).ok()?;
    (own.digest() == digest).then_some((host, ledger))
}

/// The users that the first start of this host has imported from the files with this digest.
pub(crate) fn imported_users(digest: u64) -> Vec<String> {
    own_import(digest).map(|(_, ledger)| ledger.users).unwrap_or_default()
}

/// Ends the notices that a command has answered. It has copied the files with this digest into this
/// host's cluster, from the time `from_ns` on.
pub(crate) fn end_after_import(digest: u64, from_ns: Option<i64>) {
    let Some((host, ledger)) = own_import(digest) else { return };

    let from_s = from_ns.map(|ns| u64::try_from(ns / 1_000_000_000).unwrap_or(0));
    for kind in ContainerNoticeKind::ALL {
        let is_answered = match kind {
            ContainerNoticeKind::Incomplete => from_s.is_none(),
            ContainerNoticeKind::Newer => from_s.is_none_or(|from| from <= ledger.newer_from_s),
            ContainerNoticeKind::Configuration => false,
        };
        if is_answered && let Err(Fail::Failed(why)) = end(&host, kind) {
            tell(&format!("warning: the notice {} stays: {why}", kind.name()));
        }
    }
}
