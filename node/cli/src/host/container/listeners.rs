//! Turns InfluxDB's settings for its listeners into settings of the gateway.
//!
//! Invariants: only `enabled` turns a listener on, with InfluxDB's defaults. A listener that would
//! check its senders in InfluxDB is never turned on without that check.

use quorate_gateway::{GatewayConfig, ListenAddress};
use serde_json::{Value, json};

use super::configuration::{InfluxConfiguration, InfluxSetting, RepeatedSection};
use crate::fail::Fail;

/// The section of each listener, its default address, and its settings that are texts in both
/// programs.
const LISTENER_KINDS: [(&str, &str, &[&str]); 3] = [
    ("udp", ":8089", &["precision"]),
    ("graphite", ":2003", &["separator"]),
    ("collectd", ":25826", &["typesdb", "parse_multivalue_plugin"]),
];

#[derive(Default)]
pub(super) struct TranslatedListeners {
    /// Lines for the node's file.
    pub(super) settings: String,
    /// A sentence for each listener that the gateway cannot express, and that stays off.
    pub(super) differences: Vec<String>,
    /// The sections that are turned on.
    enabled: Vec<RepeatedSection>,
}

impl TranslatedListeners {
    pub(super) fn read(config: &mut InfluxConfiguration) -> Result<Self, Fail> {
        let mut all = Self::default();
        let mut read_buffer = None;
        for (kind, address, texts) in LISTENER_KINDS {
            let Some(section) = all.choose(config, kind)? else { continue };
            all.enabled.push(section);

            let address = match config.take_in(section, "bind_address")? {
                Some(setting) if setting.is_from_file => setting.address()?,
                // Releases have taken the wildcard of a variable literally.
                Some(InfluxSetting { label, value, .. }) => {
                    value.parse().map_err(|why| Fail::usage(format!("{label}: {why}")))?
                }
                None => address.parse::<ListenAddress>().map_err(Fail::failed)?,
            };
            all.set(kind, &json!(address));

            let database = config.take_in(section, "database")?;
            let database = database.map_or(kind.to_owned(), |setting| setting.value);
            all.set(&format!("{kind}_database"), &json!(database));
            for key in texts.iter().chain(&["retention_policy"]) {
                if let Some(setting) = config.take_in(section, key)? {
                    all.set(&format!("{kind}_{key}"), &json!(setting.value));
                }
            }

            let key = if kind == "graphite" { "udp_read_buffer" } else { "read_buffer" };
            if let Some(InfluxSetting { label, value, .. }) = config.take_in(section, key)? {
                let wrong = |_| {
                    Fail::usage(format!("{label} is {value:?}")).help("set it to a number of bytes")
                };
                read_buffer = read_buffer.max(Some(value.parse::<u32>().map_err(wrong)?));
            }
        }

        if let Some(bytes) = read_buffer {
            all.set("udp_read_buffer_bytes", &json!(bytes));
        }

        if let Some(section) =
            all.enabled.iter().copied().find(|section| section.kind == "graphite")
        {
            // The listener takes both protocols.
            config.take_in(section, "protocol")?;
            for key in ["templates", "tags"] {
                all.set(&format!("graphite_{key}"), &json!(list(config, section, key)?));
            }
        }

        Ok(all)
    }

    /// The first section of this kind that is turned on, and that the gateway can express.
    fn choose(
        &mut self,
        config: &mut InfluxConfiguration,
        kind: &'static str,
    ) -> Result<Option<RepeatedSection>, Fail> {
        let mut chosen = None;
        for (section, enabled) in config.enabled(kind)? {
            let level =
                if kind == "collectd" { config.take_in(section, "security_level")? } else { None };

            if let Some(InfluxSetting { label, value, .. }) =
                level.filter(|level| level.value != "none")
            {
                self.differences.push(format!(
                    "{label} is {value:?}, but Quorate checks no signatures and drops encrypted \
                     packets, so this listener stays off. To use it, let only your senders reach \
                     the port, give them the SecurityLevel Sign or None, and set that key to none"
                ));
            } else if chosen.is_some() {
                self.differences.push(format!(
                    "{} turns a further {kind} listener on, but a container has only the first one",
                    enabled.label
                ));
            } else {
                chosen = Some(section);
            }
        }
        Ok(chosen)
    }

    fn set(&mut self, setting: &str, value: &Value) {
        self.settings += &format!("gateway_settings.{setting} = {value}\n");
    }

    /// The section, the database and the policy of each listener that InfluxDB's settings turn on.
    /// Quorate's own may have changed them.
    pub(super) fn places<'c>(
        &self,
        config: &'c GatewayConfig,
    ) -> Vec<(&'static str, &'c str, Option<&'c str>)> {
        let all = [
            ("udp", config.udp_database.as_ref(), &config.udp_retention_policy),
            ("graphite", Some(&config.graphite_database), &config.graphite_retention_policy),
            ("collectd", Some(&config.collectd_database), &config.collectd_retention_policy),
        ];
        all.into_iter()
            .filter(|(kind, ..)| self.enabled.iter().any(|section| section.kind == *kind))
            .filter_map(|(section, database, policy)| {
                Some((section, database?.as_str(), policy.as_deref()))
            })
            .collect()
    }
}

/// The items of a list, which are separated by commas, or are settings with their numbers. InfluxDB
/// takes a numbered template only in the place of a listed one, so both forms occur together, and
/// the numbered one wins for its filter. A variable with the whole list replaces that of the file.
fn list(
    config: &mut InfluxConfiguration,
    section: RepeatedSection,
    key: &str,
) -> Result<Vec<String>, Fail> {
    let whole = config.take_in(section, key)?;
    let mut items: Vec<String> = Vec::new();
    for piece in whole.iter().flat_map(|setting| setting.value.split(',')) {
        // Commas also separate the tags of a template, and no template begins with a tag.
        let is_tag = piece.split_whitespace().next().is_some_and(|word| word.contains('='));
        match items.last_mut() {
            Some(template) if is_tag && key == "templates" => {
                template.push(',');
                template.push_str(piece.trim());
            }
            _ => items.push(piece.to_owned()),
        }
    }

    let listed = items.len();
    let mut numbered = Vec::new();
    for number in 0.. {
        match config.take_in(section, &format!("{key}_{number}"))? {
            Some(item) if item.is_from_file && whole.is_some() => {}
            Some(item) => numbered.push(item.value),
            None if number < listed => {}
            None => break,
        }
    }

    if key == "templates" {
        items.retain(|item| numbered.iter().all(|other| filter(other) != filter(item)));
    }
    items.extend(numbered);
    Ok(items)
}

/// The filter of a template `[FILTER] PATTERN [TAGS]`.
fn filter(template: &str) -> Option<&str> {
    let mut words = template.split_whitespace();
    let first = words.next()?;
    words.next().filter(|second| !second.contains('=')).map(|_| first)
}
