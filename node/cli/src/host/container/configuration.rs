//! InfluxDB's configuration: its variables, and its file, which is read as the variables that it
//! stands for. `keys` has the one table for both, and `file` reads the file.
//!
//! Invariants: a variable wins over the file, as in InfluxDB. A key of the file that has the
//! default of InfluxDB's image counts as unset, except for `auth-enabled`.

pub(super) mod file;
pub(super) mod keys;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
};

use quorate_gateway::ListenAddress;
use serde::{Deserialize, Serialize};

use self::keys::{AUTHENTICATION, ConfigKeyClass, HTTP_SWITCH, PREFIX};
use crate::{fail::Fail, secret};

/// A variable, or a key of the file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct InfluxSetting {
    /// What the user has written, such as `INFLUXDB_HTTP_ENABLED` or `[http] enabled`.
    pub(super) label: String,
    pub(super) value: String,
    pub(super) is_from_file: bool,
}

impl InfluxSetting {
    pub(super) fn is_true(&self) -> Result<bool, Fail> {
        switch(&self.label, &self.value)
    }

    /// In InfluxDB, both `0.0.0.0` and `[::]` listen on IPv4 and IPv6.
    pub(super) fn address(&self) -> Result<ListenAddress, Fail> {
        let port = ["0.0.0.0", "[::]"].iter().find_map(|any| self.value.strip_prefix(any));
        let address = port.unwrap_or(&self.value).parse();
        address.map_err(|why| Fail::usage(format!("{}: {why}", self.label)))
    }
}

/// The settings of one origin, by the names of their variables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub(super) struct SettingsLayer {
    settings: BTreeMap<String, InfluxSetting>,
    /// The variables whose `_FILE` has failed. That is an error only if they are needed.
    #[serde(skip)]
    unreadable: BTreeSet<String>,
}

impl SettingsLayer {
    /// InfluxDB's variables in the environment of this process.
    pub(super) fn of_variables() -> Self {
        let mut layer = Self::default();
        for (name, value) in env::vars_os().filter(|(_, value)| !value.is_empty()) {
            let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else {
                continue;
            };

            let stem = name.strip_suffix("_FILE").unwrap_or(name);
            if keys::class(stem) == ConfigKeyClass::Tuning {
                layer.set_variable(name, &value.to_string_lossy());
            } else if let Ok(Some(value)) = secret::from_env(stem) {
                layer.set_variable(stem, &value);
            } else {
                layer.unreadable.insert(stem.to_owned());
            }
        }
        layer
    }

    pub(super) fn set_variable(&mut self, name: &str, value: &str) {
        let setting =
            InfluxSetting { label: name.to_owned(), value: value.to_owned(), is_from_file: false };
        self.settings.insert(name.to_owned(), setting);
    }

    /// The part whose variables have such a name.
    pub(super) fn filtered(&self, keeps: impl Fn(&str) -> bool) -> Self {
        let mut part = self.clone();
        part.settings.retain(|name, _| keeps(name));
        part.unreadable.retain(|name| keeps(name));
        part
    }

    /// The part that decides how the container serves. It has no secret.
    pub(super) fn followed(&self) -> Self {
        let others = [HTTP_SWITCH, keys::RETENTION_SWITCH, keys::RETENTION_INTERVAL];
        self.filtered(|name| {
            keys::class(name) == ConfigKeyClass::Followed || others.contains(&name)
        })
    }

    /// Whether it changes the gateway, or pauses the retention.
    pub(super) fn has_effect(&self) -> bool {
        let part = self
            .followed()
            .filtered(|name| !name.ends_with("_DIR") && name != keys::RETENTION_INTERVAL);
        part.settings.iter().any(|(name, setting)| counts_as_set(name, setting))
    }

    /// Adds the settings of another layer, which win.
    pub(super) fn extend(&mut self, other: Self) {
        self.settings.extend(other.settings);
    }
}

/// One of the sections of a kind that may be repeated, such as the second `[[udp]]`.
#[derive(Clone, Copy)]
pub(super) struct RepeatedSection {
    pub(super) kind: &'static str,
    pub(super) number: usize,
}

impl RepeatedSection {
    /// The variables of a key. The one with the number of the section wins.
    fn variables(self, key: &str) -> [String; 2] {
        let Self { kind, number } = self;
        [format!("{PREFIX}{kind}_{number}_{key}"), format!("{PREFIX}{kind}_{key}")]
            .map(|name| name.to_uppercase())
    }
}

/// All settings, and which of them the container has used.
pub(super) struct InfluxConfiguration {
    /// The first layer that has a setting wins.
    layers: Vec<SettingsLayer>,
    used: BTreeSet<String>,
}

impl InfluxConfiguration {
    pub(super) const fn new(layers: Vec<SettingsLayer>) -> Self {
        Self { layers, used: BTreeSet::new() }
    }

    /// The setting of this variable, which counts as used from now on.
    pub(super) fn take(&mut self, name: &str) -> Result<Option<InfluxSetting>, Fail> {
        self.used.insert(name.to_owned());
        self.find(&[name.to_owned()])
    }

    /// Like [`Self::take`], for a key of a section.
    pub(super) fn take_in(
        &mut self,
        section: RepeatedSection,
        key: &str,
    ) -> Result<Option<InfluxSetting>, Fail> {
        let names = section.variables(key);
        self.used.extend(names.clone());
        self.find(&names)
    }

    /// The setting of this variable, unless it has its default.
    pub(super) fn changed(&self, name: &str) -> Option<InfluxSetting> {
        match self.find(&[name.to_owned()]) {
            Ok(found) => found.filter(|setting| !keys::is_default(name, &setting.value)),
            Err(_) => {
                let label = format!("{name}_FILE");
                Some(InfluxSetting { label, value: String::new(), is_from_file: false })
            }
        }
    }

    /// Counts the settings with this label as used. The items of a list share their label.
    pub(super) fn dismiss(&mut self, label: &str) {
        let all = self.layers.iter().flat_map(|layer| &layer.settings);
        let named = all.filter(|(_, setting)| setting.label == label);
        self.used.extend(named.map(|(name, _)| name.clone()));
    }

    /// The setting of the first of these variables that the winning layer has.
    pub(super) fn find(&self, names: &[String]) -> Result<Option<InfluxSetting>, Fail> {
        for layer in &self.layers {
            for name in names {
                if layer.unreadable.contains(name) {
                    secret::from_env(name)?;
                }
                if let Some(setting) = layer.settings.get(name) {
                    return Ok(counts_as_set(name, setting).then(|| setting.clone()));
                }
            }
        }
        Ok(None)
    }

    /// The sections of this kind that are turned on, each with the setting that does so. As in
    /// InfluxDB, only the file can add a section to the first one.
    pub(super) fn enabled(
        &mut self,
        kind: &'static str,
    ) -> Result<Vec<(RepeatedSection, InfluxSetting)>, Fail> {
        let mut enabled = Vec::new();
        for number in 0.. {
            let section = RepeatedSection { kind, number };
            let [name, _] = section.variables("enabled");
            let mut written = self.layers.iter().filter_map(|layer| layer.settings.get(&name));
            if number > 0 && !written.any(|setting| setting.is_from_file) {
                break;
            }

            if let Some(setting) = self.take_in(section, "enabled")?
                && setting.is_true()?
            {
                enabled.push((section, setting));
            }
        }
        Ok(enabled)
    }

    /// The labels of the settings that are neither used, nor have their default.
    pub(super) fn unused(&self, is_known: impl Fn(&str) -> bool) -> Vec<String> {
        let mut labels = Vec::new();
        for (name, setting) in self.layers.iter().flat_map(|layer| &layer.settings) {
            let is_used = self.used.contains(name) || is_known(name);
            let is_unset = setting.value.is_empty() || keys::is_default(name, &setting.value);
            if !is_used && !is_unset && !labels.contains(&setting.label) {
                labels.push(setting.label.clone());
            }
        }
        labels
    }
}

/// Whether a setting counts as set.
fn counts_as_set(name: &str, setting: &InfluxSetting) -> bool {
    let is_default = setting.value.is_empty() || keys::is_default(name, &setting.value);
    !setting.is_from_file || !is_default || name == AUTHENTICATION
}

/// Reads the value of a setting that is true or false.
pub(super) fn switch(name: &str, value: &str) -> Result<bool, Fail> {
    keys::boolean(value).ok_or_else(|| {
        Fail::usage(format!("{name} is {:?}", value.to_lowercase())).help("set it to true or false")
    })
}

/// Reads one of the container's own variables that is true or false.
pub(super) fn own_switch(name: &str) -> Result<Option<bool>, Fail> {
    secret::from_env(name)?.map(|value| switch(name, &value)).transpose()
}
