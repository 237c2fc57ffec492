//! The setting `memory`, from which the budgets of a node and a gateway are derived.
//!
//! Invariants: the derived budgets and the rest of the process add up to at most the setting. A
//! budget that is set by name keeps its value, and the limit of the process rises by what that
//! value adds.

use std::str::FromStr;

use bytesize::ByteSize;
use documented::{Documented, DocumentedFields};
use quorate_cli_hot::allocator;
use quorate_gateway::GatewayConfig;
use quorate_memory::{Limit, Machine, Part, format_size};
use quorate_node::NodeConfig;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use toml::{Table, Value};

const MIN_LIMIT_BYTES: u64 = 128 << 20;
/// The largest default outside a cgroup, where other programs may share the machine.
const MOST_BY_DEFAULT: u64 = 1_280 << 20;
/// The node's share, in percent, if it has a gateway in its process.
const NODE_PERCENT: u64 = 58;

/// Settings that limit a share of another one, by table. A share that is set by name raises its
/// derived whole to four thirds of the share, so that it has an effect and leaves room for others.
const SHARE_SETTINGS: [(&str, &str, &str); 4] = [
    ("query", "memory_bytes", "total_memory_bytes"),
    ("limits", "peer_request_bytes", "request_bytes"),
    ("limits", "peer_answer_bytes", "answer_bytes"),
    ("feed", "shard_bytes", "total_bytes"),
];

/// The part of a configuration file that nodes and gateways have in common.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields,
)]
pub(crate) struct MemorySetting {
    /// The memory that the process may allocate, such as "256MiB" or "4GiB"; at least 128 MiB.
    /// Default: five eighths of the cgroup's limit. Without such a limit it is five eighths of the
    /// machine's memory, and at most 1,280 MiB. The budgets below are derived from it. A budget
    /// that is set to more raises the total. Leave the rest of the machine to the page cache.
    pub(crate) memory: Option<MemorySize>,
}

/// A valid value of the setting, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ByteSize", into = "String")]
pub(crate) struct MemorySize(u64);

impl TryFrom<ByteSize> for MemorySize {
    type Error = String;

    fn try_from(ByteSize(bytes): ByteSize) -> Result<Self, String> {
        if (MIN_LIMIT_BYTES..=1 << 50).contains(&bytes) {
            return Ok(Self(bytes >> 20 << 20));
        }
        let least = format_size(MIN_LIMIT_BYTES);
        Err(format!(
            "{bytes} bytes is not a valid memory limit: give at least {least}, as in \"256MiB\""
        ))
    }
}

impl FromStr for MemorySize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let size = text.parse::<ByteSize>();
        size.map_err(|_| "write a number and a unit, as in 256MiB or 4GiB".to_owned())?.try_into()
    }
}

impl From<MemorySize> for String {
    fn from(MemorySize(bytes): MemorySize) -> Self {
        format!("{}MiB", bytes >> 20)
    }
}

/// The setting, and the machine that decides its default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryAllowance {
    pub(crate) setting: MemorySetting,
    pub(crate) machine: Option<Machine>,
}

impl MemoryAllowance {
    pub(crate) const fn new(flag: Option<MemorySize>, machine: Option<Machine>) -> Self {
        Self { setting: MemorySetting { memory: flag }, machine }
    }

    /// Takes the value of a configuration file, unless a flag has set one.
    pub(crate) fn or(self, file: MemorySetting) -> Self {
        Self { setting: MemorySetting { memory: self.setting.memory.or(file.memory) }, ..self }
    }

    fn bytes(self) -> u64 {
        match (self.setting.memory, self.machine) {
            (Some(MemorySize(bytes)), _) => bytes,
            (None, Some(machine)) if machine.is_cgroup => machine.share().max(MIN_LIMIT_BYTES),
            (None, Some(machine)) => machine.share().clamp(MIN_LIMIT_BYTES, MOST_BY_DEFAULT),
            (None, None) => MOST_BY_DEFAULT,
        }
    }

    /// The bytes for budgets. The rest is for stacks, the cluster map, metrics, 2 MiB of packets
    /// between a node and its gateway, and the waste of the allocator.
    fn bytes_for_budgets(self) -> u64 {
        self.bytes() - (32 << 20) - self.bytes() / 16
    }

    /// The derived settings of a node.
    pub(crate) fn for_node(self, has_gateway: bool) -> NodeConfig {
        NodeConfig::for_memory(
            self.bytes_for_budgets() / 100 * if has_gateway { NODE_PERCENT } else { 100 },
        )
    }

    /// The derived settings of a gateway.
    pub(crate) fn for_gateway(self, has_node: bool) -> GatewayConfig {
        let percent = if has_node { 100 - NODE_PERCENT } else { 100 };
        GatewayConfig::for_memory(self.bytes_for_budgets() / 100 * percent)
    }

    /// The limit of a process with these settings, and its budgets.
    fn divide(
        self,
        node: Option<&NodeConfig>,
        gateway: Option<&GatewayConfig>,
    ) -> (u64, Vec<Part>) {
        let mut limit = self.bytes();
        let mut all = Vec::new();
        let mut add = |parts: Vec<Part>, derived: Vec<Part>| {
            let added =
                parts.iter().zip(derived).map(|(is, was)| is.bytes.saturating_sub(was.bytes));
            limit = added.fold(limit, u64::saturating_add);
            all.extend(parts);
        };
        if let Some(node) = node {
            add(node.memory_parts(), self.for_node(gateway.is_some()).memory_parts());
        }
        if let Some(gateway) = gateway {
            add(gateway.memory_parts(), self.for_gateway(node.is_some()).memory_parts());
        }
        (limit, all)
    }

    /// Limits this process, which runs a node or a gateway with these settings, and logs the
    /// result.
    pub(crate) fn install(self, node: Option<&NodeConfig>, gateway: Option<&GatewayConfig>) {
        let (bytes, parts) = self.divide(node, gateway);
        let parts = parts.iter().map(|part| format!("{} {}", part.name, format_size(part.bytes)));
        let total = format_size(bytes);
        let parts = parts.collect::<Vec<_>>().join(", ");
        tracing::info!("memory: {total}, {}; of that, {parts}", self.origin(bytes));
        if let Some(machine) = self.machine.filter(|machine| bytes > machine.bytes) {
            tracing::warn!(
                "the process may take {total} of memory, but {machine}, so the system may kill \
                 it. Lower `memory` and the budgets that the configuration file names, or provide \
                 more memory"
            );
        }
        Limit { bytes, machine: self.machine, release: allocator::release }.install();
        allocator::watch(bytes);
    }

    /// Says how the limit came about.
    fn origin(self, limit: u64) -> String {
        let origin = match (self.setting.memory, self.machine) {
            (Some(_), _) => "the setting `memory`".to_owned(),
            (None, Some(machine)) => format!("the default of `memory` where {machine}"),
            (None, None) => "the default of `memory`".to_owned(),
        };
        match limit - self.bytes() {
            0 => format!("which is {origin}"),
            more => format!("which is {origin}, and {} for budgets set by name", format_size(more)),
        }
    }
}

/// The derived settings, overridden by those that are written in a file.
pub(crate) fn overlay<T: Serialize + DeserializeOwned>(
    derived: &T,
    written: Table,
) -> Result<T, String> {
    let mut all = Table::try_from(derived).map_err(|error| error.to_string())?;
    merge("", &mut all, written);
    all.try_into().map_err(|error| error.message().to_owned())
}

fn merge(name: &str, derived: &mut Table, written: Table) {
    for (_, share, whole) in SHARE_SETTINGS.into_iter().filter(|(table, ..)| *table == name) {
        let share = written.get(share).and_then(Value::as_integer);
        if let (Some(share), Some(Value::Integer(whole))) = (share, derived.get_mut(whole)) {
            *whole = share.saturating_add(share / 3).max(*whole);
        }
    }
    for (name, value) in written {
        match (derived.get_mut(&name), value) {
            (Some(Value::Table(derived)), Value::Table(written)) => merge(&name, derived, written),
            (_, value) => drop(derived.insert(name, value)),
        }
    }
}

/// Sets the gauges of the process's memory.
pub(crate) fn publish() {
    if let Some((limit, used)) = Limit::installed().zip(quorate_memory::used()) {
        metrics::gauge!("quorate_memory_limit_bytes").set(limit.bytes as f64);
        metrics::gauge!("quorate_memory_used_bytes").set(used as f64);
    }
}

#[cfg(test)]
mod tests;
