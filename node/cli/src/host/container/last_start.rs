//! What a start remembers of InfluxDB's configuration for the next one.
//!
//! Invariant: every release writes `node.toml` at each start, so a line in it tells whether the
//! last start has followed that configuration.

use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::configuration::{SettingsLayer, keys::AUTHENTICATION};
use crate::{
    fail::Fail,
    host::{HostDirectory, unusable, write},
};

pub(in crate::host) const LAST_START: &str = "influxdb-config.json";
/// The line in `node.toml`. Releases up to 0.1.9 have not written it.
pub(super) const FOLLOWS: &str = "# The gateway follows InfluxDB's configuration.\n";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct LastStart {
    /// The followed variables of the last start that could read the file, and of those since.
    /// The variable of authentication is never among them, so removing it always counts.
    pub(super) variables: SettingsLayer,
    /// The followed keys of that file.
    pub(super) file: SettingsLayer,
    /// Whether any start has required logins, or the node has joined a cluster that may.
    pub(super) has_required_logins: bool,
}

/// Who has used the volume before.
pub(super) enum VolumeHistory {
    /// No gateway has served from it.
    New,
    /// A release up to 0.1.9 has served last, and has ignored the file and some variables.
    Ignored {
        has_required_logins: bool,
    },
    Followed(LastStart),
}

impl VolumeHistory {
    pub(super) fn of(host: &HostDirectory) -> Result<Self, Fail> {
        let has_served = host.record()?.is_some_and(|record| {
            record.is_finished || (!record.seeds.is_empty() && host.has_run())
        });
        if !has_served {
            return Ok(Self::New);
        }

        let last = LastStart::load(host)?.unwrap_or_default();
        let config = host.config();
        match fs::read_to_string(&config) {
            Ok(text) if !text.contains(FOLLOWS) => {
                let was_open = text.contains("gateway_settings.open = true");
                Ok(Self::Ignored { has_required_logins: last.has_required_logins || !was_open })
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(unusable(&config)(error)),
            _ => Ok(Self::Followed(last)),
        }
    }
}

impl LastStart {
    pub(super) fn new(
        variables: &SettingsLayer,
        file: &SettingsLayer,
        has_required_logins: bool,
    ) -> Self {
        let mut memory = Self { file: file.followed(), has_required_logins, ..Self::default() };
        memory.add_variables(variables);
        memory
    }

    pub(super) fn add_variables(&mut self, variables: &SettingsLayer) {
        self.variables.extend(variables.followed().filtered(|name| name != AUTHENTICATION));
    }

    /// Leaves out the variable of authentication, which 0.1.10 has saved.
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Self> {
        let saved: Self = serde_json::from_slice(bytes)?;
        Ok(Self::new(&saved.variables, &saved.file, saved.has_required_logins))
    }

    pub(super) fn load(host: &HostDirectory) -> Result<Option<Self>, Fail> {
        let file = host.dir.join(LAST_START);
        match fs::read(&file).and_then(|bytes| Self::parse(&bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(unusable(&file)),
        }
    }

    pub(super) fn save(&self, host: &HostDirectory) -> Result<(), Fail> {
        let text = serde_json::to_string_pretty(self).map_err(Fail::failed)?;
        match write(&host.dir.join(LAST_START), &text) {
            // The file of 0.1.10 may mean the same, and its volume must start on a full disk.
            Err(_) if Self::load(host)?.as_ref() == Some(self) => Ok(()),
            written => written,
        }
    }
}
