//! Lists all settings of a node's file with their meanings, for `--print-config` and for the
//! manual.
//!
//! Invariant: names and meanings come from the types of the settings. A test compares them with
//! what is really read.

use documented::{Documented, DocumentedFields};
use quorate_gateway::{GatewayConfig, Limits};
use quorate_node::config::{
    DrainConfig, FeedConfig, HandoffConfig, HttpConfig, JournalConfig, LeavingConfig, LimitsConfig,
    MetaConfig, NodeConfig, ShardConfig,
};
use quorate_transport::config::{CertificatesConfig, TransportConfig};

use super::{hosted::HostedGatewayConfig, settings::HINT_DELIVERY};
use crate::memory::MemorySetting;

/// The settings of one table of the file.
pub(super) struct SettingsSection {
    /// The name of the table. It is empty for the settings outside all tables.
    pub(super) table: &'static str,
    pub(super) about: String,
    /// The full name and the meaning of each setting.
    pub(super) settings: Vec<(String, String)>,
}

impl SettingsSection {
    fn of<T: Documented + DocumentedFields>(table: &'static str) -> Self {
        let dot = if table.is_empty() { "" } else { "." };
        let fields = T::FIELD_NAMES.iter().zip(T::FIELD_DOCS);
        let fields = fields.filter(|(_, docs)| !docs.starts_with("Not a setting"));
        let settings =
            fields.map(|(name, docs)| (format!("{table}{dot}{name}"), without_doc_links(docs)));
        Self { table, about: without_doc_links(T::DOCS), settings: settings.collect() }
    }
}

/// All settings, table by table.
pub(super) fn sections() -> Vec<SettingsSection> {
    let mut top = SettingsSection::of::<NodeConfig>("");
    top.settings.extend(SettingsSection::of::<MemorySetting>("").settings);
    top.settings.extend(SettingsSection::of::<HostedGatewayConfig>("").settings);
    let mut sections = vec![
        top,
        SettingsSection::of::<TransportConfig>("transport"),
        SettingsSection::of::<CertificatesConfig>("certificates"),
        SettingsSection::of::<LimitsConfig>("limits"),
        SettingsSection::of::<JournalConfig>("journal"),
        SettingsSection::of::<ShardConfig>("shard"),
        SettingsSection::of::<FeedConfig>("feed"),
        SettingsSection::of::<HandoffConfig>("handoff"),
        SettingsSection::of::<DrainConfig>(HINT_DELIVERY),
        SettingsSection::of::<MetaConfig>("meta"),
        SettingsSection::of::<LeavingConfig>("leaving"),
        SettingsSection::of::<HttpConfig>("http_limits"),
        SettingsSection::of::<GatewayConfig>("gateway_settings"),
        SettingsSection::of::<Limits>("gateway_settings.query"),
    ];
    let tables: Vec<&str> = sections.iter().map(|section| section.table).collect();
    for section in &mut sections {
        section.settings.retain(|(name, _)| !tables.contains(&name.as_str()));
    }
    sections
}

/// A comment in one line, without the links of rustdoc.
fn without_doc_links(docs: &str) -> String {
    let text = docs.split_whitespace().collect::<Vec<_>>().join(" ");
    text.replace("[`", "`").replace("`]", "`").replace("crate::", "").replace("Self::", "")
}
