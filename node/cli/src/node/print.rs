//! `quorate node --print-config` and `quorate gateway --print-config`: settings with their meanings
//! and values, as a file for `--config`. The file is generated from the settings' types and
//! comments.
//!
//! Invariant: the file is read back as the same configuration. So a rare setting is printed if it
//! differs from its default.

use std::fmt::Write as _;

use quorate_gateway::GatewayConfig;
use quorate_protocol::shell;
use toml::{Table, Value};

use super::{reference::sections, settings::NodeFileSettings};
use crate::{fail::Fail, memory::MemoryAllowance};

const NODE_FILE_HEADER: &str = "\
# Settings of a Quorate node, for 'quorate node --config FILE'.
#
# Each line such as '#zone = \"a\"' shows a setting with its default, or with an example if it has
# none. To change a setting, remove its '#' and edit the value. Unknown names are an error. Flags
# on the command line override this file.
#
# A duration may have its unit in the name or in the value: meta.heartbeat_ms = 250 is the same as
# meta.heartbeat = \"250ms\".
#
# On SIGHUP a running node reads this file again. Changes of hint_delivery take effect at
# once, all others after a restart.
";

const GATEWAY_HEAD: &str = "\
# Settings of a Quorate gateway, for 'quorate gateway --config FILE'.
#
# Each line such as '#database = \"metrics\"' shows a setting with its default, or with an example if
# it has none. To change a setting, remove its '#' and edit the value. Unknown names are an error.
# Flags on the command line override this file.
#
# A duration may have its unit in the name or in the value: timeout_ms = 4000 is the same as
# timeout = \"4s\".
";

/// The settings that operators change, in this order.
const COMMON_SETTINGS: [&str; 23] = [
    "data",
    "listen",
    "advertise",
    "members",
    "cluster_file",
    "memory",
    "http",
    "gateway",
    "gateway_settings.tls_cert",
    "gateway_settings.tls_key",
    "gateway_settings.plain",
    "gateway_settings.open",
    "gateway_settings.database",
    "gateway_settings.create_databases",
    "zone",
    "durability",
    "low_space_bytes",
    "handoff.max_bytes",
    "handoff.max_total_bytes",
    "handoff.max_age_seconds",
    "hint_delivery.rate_limit",
    "shard.max_series_per_database",
    "certificates.warn_before",
];

/// The heading of the other settings.
const RARE_SETTINGS_HEADING: &str = "

# ---------------------------------------------------------------------------------------------
# Rarely changed. The defaults suit clusters of any size. A default that is derived from 'memory'
# is shown for the present value of that setting, and is smaller beside a gateway.
# ---------------------------------------------------------------------------------------------
";

/// The end of a file without the other settings.
const MORE_SETTINGS_FOOTER: &str =
    "\n# The other settings are rarely changed. '--print-config --all' shows them.\n";

/// Columns of a line of text.
const WIDTH: usize = 96;

/// Examples for settings without a default.
const EXAMPLES: [(&str, &str); 17] = [
    ("memory", "\"1280MiB\""),
    ("advertise", "\"n1.example.org:7100\""),
    ("members", "\"10.0.0.2:7100,10.0.0.3:7100\""),
    ("cluster_file", "\"/var/lib/quorate-cluster/cluster.json\""),
    ("http", "\"127.0.0.1:7180\""),
    ("gateway", "\"127.0.0.1:8086\""),
    ("zone", "\"a\""),
    ("gateway_settings.tls_cert", "\"/etc/quorate/https/fullchain.pem\""),
    ("gateway_settings.tls_key", "\"/etc/quorate/https/privkey.pem\""),
    ("gateway_settings.database", "\"metrics\""),
    ("gateway_settings.udp", "\"127.0.0.1:8089\""),
    ("gateway_settings.udp_database", "\"proxmox\""),
    ("gateway_settings.udp_retention_policy", "\"year\""),
    ("gateway_settings.graphite", "\"127.0.0.1:2003\""),
    ("gateway_settings.graphite_retention_policy", "\"year\""),
    ("gateway_settings.collectd", "\"127.0.0.1:25826\""),
    ("gateway_settings.collectd_retention_policy", "\"year\""),
];

/// The file for a gateway that runs by itself.
pub(crate) fn print_gateway(
    config: &GatewayConfig,
    memory: MemoryAllowance,
    all: bool,
) -> Result<String, Fail> {
    let table = |config: &GatewayConfig| Table::try_from(config).map_err(Fail::failed);
    let mut values = table(config)?;
    let defaults = table(&memory.for_gateway(false))?;
    values.extend(Table::try_from(memory.setting).map_err(Fail::failed)?);
    let name_of: NameOf =
        |full| full.strip_prefix("gateway_settings.").or((full == "memory").then_some(full));
    Ok(ConfigFilePrinter { values, defaults, name_of }.print(GATEWAY_HEAD, all))
}

/// The file for a node.
pub(super) fn print(settings: &NodeFileSettings, all: bool) -> Result<String, Fail> {
    let table = |settings: &NodeFileSettings| settings.table().map_err(Fail::failed);
    let derived = NodeFileSettings::derived(settings.memory, settings.hosted.gateway.is_some());
    let values = table(settings)?;
    let mut defaults = table(&derived)?;
    defaults.remove("memory");
    Ok(ConfigFilePrinter { values, defaults, name_of: |full| Some(full) }
        .print(NODE_FILE_HEADER, all))
}

/// Gives the name that a setting of a node's file has in another file, or `None` if that file lacks
/// it.
type NameOf = fn(&str) -> Option<&str>;

struct ConfigFilePrinter {
    values: Table,
    defaults: Table,
    name_of: NameOf,
}

impl ConfigFilePrinter {
    /// Prints the common settings, and then the others: all of them, or those that are set.
    fn print(&self, head: &str, all: bool) -> String {
        let mut out = head.to_owned();
        let sections = sections();
        for common in COMMON_SETTINGS {
            let settings = sections.iter().flat_map(|section| &section.settings);
            out.extend(
                settings
                    .filter(|(name, _)| name == common)
                    .map(|setting| self.setting(setting, true)),
            );
        }
        if all {
            out.push_str(RARE_SETTINGS_HEADING);
        }
        for section in &sections {
            let rare = section
                .settings
                .iter()
                .filter(|(name, _)| !COMMON_SETTINGS.contains(&name.as_str()));
            let rare: String = rare.map(|setting| self.setting(setting, all)).collect();
            if let Some(table) =
                (self.name_of)(section.table).filter(|table| all && !table.is_empty())
            {
                out.push_str("\n\n");
                text(&mut out, &format!("{table}: {}", section.about));
            }
            out.push_str(&rare);
        }
        out + if all { "" } else { MORE_SETTINGS_FOOTER }
    }

    /// A setting with its meaning. One that has its default is a comment, or is left out.
    fn setting(&self, setting: &(String, String), shows_default: bool) -> String {
        let (full, meaning) = setting;
        let mut out = String::new();
        let Some(name) = (self.name_of)(full) else { return out };
        let value = value_at(&self.values, name);
        let is_set = value != value_at(&self.defaults, name);
        if is_set || shows_default {
            out.push('\n');
            text(&mut out, meaning);
            let example =
                || EXAMPLES.iter().find(|(of, _)| of == full).map_or("", |(_, value)| value);
            let value = value.map_or_else(|| example().to_owned(), Value::to_string);
            let _ = writeln!(out, "{}{name} = {value}", if is_set { "" } else { "#" });
        }
        out
    }
}

/// The value of a setting or a table, by its name with dots.
fn value_at<'t>(all: &'t Table, name: &str) -> Option<&'t Value> {
    match name.split_once('.') {
        Some((table, inner)) => value_at(all.get(table)?.as_table()?, inner),
        None => all.get(name),
    }
}

/// Words as comments.
fn text(out: &mut String, docs: &str) {
    let mut column = usize::MAX / 2;
    for word in shell::unbreakable_pieces(&docs.replace('\n', " ")) {
        let word = &word.replace('`', "");
        if column + word.len() >= WIDTH {
            out.push_str(if column > WIDTH * 2 { "#" } else { "\n#" });
            column = 1;
        }
        out.push(' ');
        out.push_str(word);
        column += 1 + word.len();
    }
    if !docs.is_empty() {
        out.push('\n');
    }
}

#[cfg(test)]
mod tests;
