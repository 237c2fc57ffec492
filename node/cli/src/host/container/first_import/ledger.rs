//! The file that records how far the first-start import has come, and the names of the import's
//! other files.
//!
//! It is no part of `host.json`, because 0.1.8 drops the fields that it does not know from that
//! file at each start.
//!
//! Invariant: the file outlives `quorate reset`, so a volume is never imported twice without a
//! command.

use std::{fs, io, path::PathBuf, time::UNIX_EPOCH};

use quorate_client::Env;
use quorate_import::Logins;
use quorate_influx_files::Inventory;
use serde::{Deserialize, Serialize};

use super::{files::InfluxDirectories, link::InfluxFileListing};
use crate::{
    fail::Fail,
    host::{HostDirectory, IMPORT_STATE, unusable, write},
};

const LEDGER_FILE: &str = "first-start-import.json";
pub(in crate::host) const REPORT: &str = "first-start-import.txt";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FirstImportStage {
    Pending,
    /// Everything that can be copied is copied.
    Finished,
    /// The user has ended a pending import.
    Abandoned,
    /// `quorate reset` has deleted the node.
    Reset,
}

/// The content of the file.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct FirstImportLedger {
    pub(super) stage: FirstImportStage,
    /// The users that the import has created.
    #[serde(default)]
    pub(super) users: Vec<String>,
    /// The digest of InfluxDB's files when they were last imported or skipped.
    #[serde(default)]
    pub(super) digest: u64,
    /// When those files were last written, in seconds since the Unix epoch.
    #[serde(default)]
    pub(super) modified_s: u64,
    /// The time from which a notice of 0.1.11 or earlier asks for newer points.
    #[serde(default)]
    pub(super) newer_from_s: u64,
    /// The digest of the content of `meta.db` among those files. 0.1.9 has not recorded it.
    #[serde(default)]
    pub(super) meta_digest: Option<u64>,
    /// The users that those files have.
    #[serde(default)]
    pub(super) logins: Option<Logins>,
    /// The shards among those files. Without it, the digest and the time above must do.
    #[serde(default)]
    pub(super) shards: Option<Inventory>,
    /// Whether a gateway has served while the import was pending.
    #[serde(default)]
    pub(super) has_served: bool,
}

impl FirstImportLedger {
    pub(super) const fn at(stage: FirstImportStage) -> Self {
        Self {
            stage,
            users: Vec::new(),
            digest: 0,
            modified_s: 0,
            newer_from_s: 0,
            meta_digest: None,
            logins: None,
            shards: None,
            has_served: false,
        }
    }

    pub(super) fn exists(host: &HostDirectory) -> bool {
        host.dir.join(LEDGER_FILE).exists()
    }

    /// When the file was written, in seconds since the Unix epoch.
    pub(super) fn saved_s(host: &HostDirectory) -> Option<u64> {
        let modified = fs::metadata(host.dir.join(LEDGER_FILE)).ok()?.modified().ok()?;
        Some(modified.duration_since(UNIX_EPOCH).ok()?.as_secs())
    }

    pub(super) fn load(host: &HostDirectory) -> Result<Option<Self>, Fail> {
        let file = host.dir.join(LEDGER_FILE);
        match fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(unusable(&file)),
        }
    }

    pub(super) fn save(&self, host: &HostDirectory) -> Result<(), Fail> {
        let text = serde_json::to_string_pretty(self).map_err(Fail::failed)?;
        let file = host.dir.join(LEDGER_FILE);
        write(&file, &text)?;
        host.give_to_owner(&file)
    }

    /// Remembers the present files, to notice when InfluxDB writes again.
    pub(super) fn record_files(&mut self, files: &InfluxFileListing, env: &Env) {
        self.digest = files.digest;
        self.meta_digest = Some(files.meta_digest);
        self.logins = Some(files.logins.clone());
        // A time in the future would hide all writes until then.
        self.modified_s = files.modified_s.min(env.unix_time().as_secs());
    }
}

/// Keeps a later container from importing InfluxDB's files, which would bring back deleted points
/// and users.
pub(in crate::host) fn mark_reset(host: &HostDirectory) -> Result<(), Fail> {
    if !FirstImportLedger::exists(host) && !InfluxDirectories::of(host).exist() {
        return Ok(());
    }

    FirstImportLedger::at(FirstImportStage::Reset).save(host)
}

/// The state file of the import. The names of its further files begin with this one.
pub(super) fn state_file(host: &HostDirectory) -> PathBuf {
    host.dir.join(format!("{IMPORT_STATE}first-start"))
}

/// The files from which a pending import continues.
pub(super) fn state_files(host: &HostDirectory) -> Vec<PathBuf> {
    let state = state_file(host);
    let prefix = state.as_os_str().as_encoded_bytes();
    let entries = fs::read_dir(&host.dir).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| path.as_os_str().as_encoded_bytes().starts_with(prefix)).collect()
}

/// Removes the files of an import that has ended. Nothing reads them again, so one that stays only
/// takes space.
pub(super) fn remove_state_files(host: &HostDirectory) {
    for file in state_files(host) {
        let _ = fs::remove_file(file);
    }
}
