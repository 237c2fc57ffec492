//! Derives the default budgets of a gateway from one memory limit, and lists the most memory that
//! each budget can take.
//!
//! Invariant: the parts of a configuration from [`GatewayConfig::for_memory`] add up to at most the
//! given bytes, if those are at least 32 MiB.

use quorate_influxql::Limits;
use quorate_memory::Part;

use super::GatewayConfig;

/// All connections together get `BASE_BYTES`, plus this much for each of `max_connections`. Idle
/// connections need less, and leave the rest to active connections.
const CONNECTION_BYTES: u64 = 11 << 10;
const BASE_BYTES: u64 = 2 << 20;

impl GatewayConfig {
    /// The default settings of a gateway that may use `bytes` of memory.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        let default = Self::default();
        let share = |thousandths: u64| bytes / 1_000 * thousandths;
        let setting = |thousandths| u32::try_from(share(thousandths)).unwrap_or(u32::MAX);
        let connections = share(98).saturating_sub(BASE_BYTES) / CONNECTION_BYTES;
        let connections = connections.clamp(64, default.max_connections.into());
        let query = Limits {
            total_memory_bytes: share(460),
            memory_bytes: share(345),
            // Waiting queries must leave connections for writes.
            max_waiting: default.query.max_waiting.min(connections / 2),
            ..Limits::default()
        };
        Self {
            max_connections: connections as u32,
            buffer_bytes: setting(196),
            budget_bytes: setting(66),
            known_series_bytes: setting(73),
            query,
            ..default
        }
    }

    /// The most memory that each part of a gateway with these settings takes.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_parts(&self) -> Vec<Part> {
        let part = |name, bytes| Part { name, bytes };
        vec![
            part("queries", self.query.total_memory_bytes),
            part("requests", self.buffer_bytes.into()),
            // QUIC holds a copy of what the nodes have not acknowledged.
            part("writes to nodes", u64::from(self.budget_bytes) * 3 / 2),
            part("known series", 2 * u64::from(self.known_series_bytes)),
            part("connections", self.connection_bytes()),
        ]
    }

    pub(crate) fn connection_bytes(&self) -> u64 {
        BASE_BYTES + u64::from(self.max_connections) * CONNECTION_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_use_the_memory_and_no_more() {
        for mebibytes in [32, 37, 88, 492, 793, 20_000] {
            let parts = GatewayConfig::for_memory(mebibytes << 20).memory_parts();
            let sum: u64 = parts.iter().map(|part| part.bytes).sum();
            assert!((mebibytes * 9 / 10..mebibytes).contains(&(sum >> 20)), "{parts:?}");
        }
    }

    #[test]
    fn the_default_memory_gives_writes_what_the_default_settings_do() {
        let derived = GatewayConfig::for_memory(492 << 20);
        let default = GatewayConfig::default();
        assert!(derived.buffer_bytes >= default.buffer_bytes);
        assert!(derived.budget_bytes >= default.budget_bytes);
        assert!(2 * derived.known_series_bytes >= default.known_series_bytes);
        assert_eq!(derived.max_connections, default.max_connections);
    }
}
