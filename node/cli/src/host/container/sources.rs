//! Decides which of InfluxDB's settings count for a start, and whether they turn authentication
//! off. This module is pure: `service` reads the files and the variables.
//!
//! Invariants: a later start that cannot read the file uses the settings of the last one, except
//! for the variable of authentication. The file never turns authentication off after a start with
//! it, or on a node that joins a cluster.

#[cfg(test)]
mod tests;

use std::path::Path;

use super::{
    configuration::{InfluxConfiguration, SettingsLayer, keys::AUTHENTICATION},
    last_start::{LastStart, VolumeHistory},
};
use crate::fail::Fail;

/// What InfluxDB's settings say about authentication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LoginChoice {
    Unset,
    On,
    OffByVariable,
    OffByFile,
}

/// The settings that count for this start.
pub(super) struct SettingSources {
    pub(super) config: InfluxConfiguration,
    /// What this start leaves for the next one. It is `None` while the volume serves as under
    /// 0.1.9, so that such a volume also starts on a full disk.
    pub(super) memory: Option<LastStart>,
    /// Why the file cannot be read, with the remedy.
    pub(super) file_error: Option<String>,
    pub(super) logins: LoginChoice,
    /// Whether another node has founded the cluster.
    pub(super) has_joined: bool,
}

impl SettingSources {
    /// `file` is the result of reading `path`. `adopts` says that a volume of a release up to 0.1.9
    /// is to follow the whole configuration.
    pub(super) fn new(
        variables: SettingsLayer,
        path: &Path,
        file: Result<Option<SettingsLayer>, String>,
        history: &VolumeHistory,
        has_joined: bool,
        adopts: bool,
    ) -> Result<Self, Fail> {
        let file = match (file, history) {
            (Ok(None), VolumeHistory::Followed(last)) if last.file.has_effect() => Err(format!(
                "{} is gone; mount it again, or an empty file to do without it",
                path.display()
            )),
            (read, _) => read.map(Option::unwrap_or_default),
        };
        let file_error = file.as_ref().err().cloned();

        let fallback = match history {
            VolumeHistory::Followed(last) if file_error.is_some() => Some(last),
            _ => None,
        };
        let (layers, memory) = if let Some(last) = fallback {
            let mut memory = last.clone();
            memory.add_variables(&variables);
            (vec![variables, last.variables.clone(), last.file.clone()], Some(memory))
        } else {
            let file = file.unwrap_or_default();
            let has_required_logins = match history {
                VolumeHistory::New => Some(false),
                VolumeHistory::Followed(last) => {
                    // Under 0.1.10, the variable alone may have opened a joined node.
                    Some(last.has_required_logins || (has_joined && !opens_gateway(&last.file)?))
                }
                VolumeHistory::Ignored { has_required_logins } => {
                    (adopts && file_error.is_none()).then_some(*has_required_logins || has_joined)
                }
            };
            let memory = has_required_logins
                .map(|has_required_logins| LastStart::new(&variables, &file, has_required_logins));
            (vec![variables, file], memory)
        };

        let mut config = InfluxConfiguration::new(layers);
        let logins = match config.take(AUTHENTICATION)? {
            None => LoginChoice::Unset,
            // A remembered file can have an invalid value, which a variable has overridden so far.
            Some(setting) if setting.is_from_file => match setting.is_true() {
                Ok(false) => LoginChoice::OffByFile,
                _ => LoginChoice::On,
            },
            Some(setting) if setting.is_true()? => LoginChoice::On,
            Some(_) => LoginChoice::OffByVariable,
        };
        Ok(Self { config, memory, file_error, logins, has_joined })
    }

    /// Takes note that a node without data joins a cluster, whose other nodes may check passwords.
    pub(super) const fn join(&mut self) {
        self.has_joined = true;
        if let Some(memory) = &mut self.memory {
            memory.has_required_logins = true;
        }
    }

    /// Whether InfluxDB's settings turn authentication off.
    pub(super) fn are_open(&self) -> bool {
        let may_file_open = self.memory.as_ref().is_some_and(|memory| !memory.has_required_logins);
        self.logins == LoginChoice::OffByVariable
            || (self.logins == LoginChoice::OffByFile && may_file_open)
    }

    /// The memory of a start whose gateway serves, if that keeps the file from opening it later.
    /// `is_open` includes Quorate's own setting.
    pub(super) fn closing_memory(&self, is_open: bool) -> Option<LastStart> {
        let memory = self.memory.as_ref().filter(|memory| !memory.has_required_logins)?;

        // The file has opened joined volumes under 0.1.10, and may only keep those open.
        let closes = !is_open || (self.has_joined && self.logins != LoginChoice::OffByFile);
        closes.then(|| LastStart { has_required_logins: true, ..memory.clone() })
    }
}

/// Whether a file has `auth-enabled = false`.
fn opens_gateway(file: &SettingsLayer) -> Result<bool, Fail> {
    let setting = InfluxConfiguration::new(vec![file.clone()]).take(AUTHENTICATION)?;
    Ok(setting.is_some_and(|setting| matches!(setting.is_true(), Ok(false))))
}
