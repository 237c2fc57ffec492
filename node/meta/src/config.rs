//! Settings of the Raft group that replicates the metadata.
//!
//! Invariant: [`MetaConfig::check`] accepts only settings under which an election can succeed. The
//! settings are read once, when [`Meta`](super::Meta) opens.

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

use super::MetaError;

/// Number of different election timeouts; as many as there may be voters by default, so that
/// neighbouring ids never share one.
const ELECTION_SLOTS: u64 = 5;

/// Settings of the metadata's Raft group. All members should have the same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct MetaConfig {
    /// How often the leader sends a heartbeat, in ms. Default 250. Less detects a dead leader
    /// sooner, but wakes idle nodes more often.
    pub heartbeat_ms: u64,
    /// Shortest election timeout in ms. Default 1,500, at least three times `heartbeat_ms`. A voter
    /// campaigns after two timeouts without a leader.
    pub election_timeout_ms: u64,
    /// Added to the election timeout for each further node id, in ms, so that two nodes do not keep
    /// campaigning together. Default 375.
    pub election_stagger_ms: u64,
    /// How long a leader that stops, leaves or loses its vote tries to hand over to another voter
    /// first, in ms. Default 1,000.
    pub handover_ms: u64,
    /// How long sending and installing one snapshot may take, in ms. Default 30,000.
    pub snapshot_timeout_ms: u64,
    /// Commands after which the node takes a snapshot and purges the log before it. Default 4,096.
    pub snapshot_after: u64,
    /// Log entries kept from before a snapshot, so that a member that was away briefly needs no
    /// snapshot. Default 1,024.
    pub log_keep: u64,
    /// Most members with a vote; further ones only follow the log. Default 5.
    pub max_voters: u32,
    /// Largest encoded command in bytes. Default 1 MiB. Together with `append_bytes` it must fit
    /// into a frame.
    pub command_bytes: u32,
    /// Bytes of log entries sent at once. Default 1 MiB. A first entry is sent whatever its size.
    pub append_bytes: u32,
    /// Most log entries sent at once. Default 256.
    pub append_entries: u64,
    /// How often the leader compares the group's members with the map if nothing wakes it, in ms.
    /// Default 5,000.
    pub reconcile_ms: u64,
    /// Longest pause after a failed change of members, in ms. Default 8,000. The first pause is
    /// `heartbeat_ms`; each failure doubles it.
    pub retry_max_ms: u64,
    /// How long the voters must lack a majority, in ms, before this node says how to go on without
    /// one. Default 60,000.
    pub lost_after_ms: u64,
    /// Bytes of the newest encoded map changes that a node keeps for watchers with an older map.
    /// Default 1 MiB. A watcher that is further behind gets the whole map.
    pub delta_bytes: u32,
    /// Largest size of the metadata's LMDB file, in bytes. Default 4 GiB. Unused bytes take only
    /// address space.
    pub map_size: u64,
    /// Bytes of disk that the node reserves for metadata, so that it can vote while its disk is
    /// full. Default 8 MiB.
    pub reserve_bytes: u64,
}

impl Default for MetaConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 250,
            election_timeout_ms: 1_500,
            election_stagger_ms: 375,
            handover_ms: 1_000,
            snapshot_timeout_ms: 30_000,
            snapshot_after: 4_096,
            log_keep: 1_024,
            max_voters: 5,
            command_bytes: 1 << 20,
            append_bytes: 1 << 20,
            append_entries: 256,
            reconcile_ms: 5_000,
            retry_max_ms: 8_000,
            lost_after_ms: 60_000,
            delta_bytes: 1 << 20,
            map_size: 4 << 30,
            reserve_bytes: 8 << 20,
        }
    }
}

impl MetaConfig {
    /// Refuses settings that cannot work.
    ///
    /// # Errors
    /// [`MetaError::Config`] names the setting.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), MetaError> {
        let refuse = |what| Err(MetaError::Config { what });
        if self.heartbeat_ms == 0 {
            return refuse("heartbeat_ms must not be 0");
        }
        if self.election_timeout_ms < self.heartbeat_ms.saturating_mul(3) {
            return refuse("election_timeout_ms must be at least three times heartbeat_ms");
        }
        if self.snapshot_after == 0 || self.append_entries == 0 || self.max_voters == 0 {
            return refuse("snapshot_after, append_entries and max_voters must not be 0");
        }
        if self.reconcile_ms == 0 || self.retry_max_ms == 0 {
            return refuse("reconcile_ms and retry_max_ms must not be 0");
        }
        if self.command_bytes == 0 || u64::from(self.command_bytes) > self.map_size / 16 {
            return refuse("command_bytes must be from 1 to a sixteenth of map_size");
        }
        Ok(())
    }

    /// The size of the last command of a restore. It cannot be split, because all databases, tokens
    /// and grants appear at once. As many tokens and grants as a cluster may have take up to 3.1
    /// MiB. An entry that large is sent alone, and fits into a frame.
    pub(super) fn finish_bytes(&self) -> u32 {
        let most = u32::try_from(self.map_size / 16).unwrap_or(u32::MAX);
        most.min(3_584 << 10).max(self.command_bytes)
    }

    /// The library's settings for one node. Minimum and maximum of the election timeout are one
    /// apart: the library draws from `min..max`, so its thread-local randomness decides nothing.
    pub(super) fn raft(&self, node: u64) -> openraft::Config {
        let slot = node.saturating_sub(1) % ELECTION_SLOTS;
        let election = self.election_timeout_ms + slot * self.election_stagger_ms;
        openraft::Config {
            cluster_name: "quorate".to_owned(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: election,
            election_timeout_max: election + 1,
            install_snapshot_timeout: self.snapshot_timeout_ms,
            max_payload_entries: self.append_entries,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            max_in_snapshot_log_to_keep: self.log_keep,
            // A follower whose directory is lost or restored has less than it has acknowledged.
            allow_log_reversion: Some(true),
            // `ElectionTimer` switches elections on.
            enable_elect: false,
            // The protocol has no message for a pre-vote, and openraft may change its default.
            enable_pre_vote: Some(false),
            // A former leader would campaign before openraft has published its state. On a full
            // disk it would never get that far, and no read could confirm the map.
            enable_leader_restore: Some(false),
            // `membership::reconcile` lets such a leader step down, without openraft's transfer.
            removed_leader_step_down: openraft::StepDownPolicy::Never,
            ..openraft::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_may_be_rare() {
        let config = MetaConfig { snapshot_after: 100_000, ..MetaConfig::default() };
        config.check().unwrap();
        config.raft(1).validate().unwrap();
    }

    #[test]
    fn the_defaults_work_and_ids_have_different_timeouts() {
        let config = MetaConfig::default();
        config.check().unwrap();
        let timeouts: Vec<u64> = (1..=6)
            .map(|node| config.raft(node).validate().unwrap().election_timeout_min)
            .collect();
        assert_eq!(timeouts, [1_500, 1_875, 2_250, 2_625, 3_000, 1_500]);
    }

    #[test]
    fn settings_that_cannot_elect_are_refused() {
        let config = MetaConfig { election_timeout_ms: 500, ..MetaConfig::default() };
        assert!(matches!(config.check(), Err(MetaError::Config { .. })));
    }
}
