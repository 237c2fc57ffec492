//! All settings of a node: the content of `--config FILE`, which flags override.
//!
//! Invariant: every limit has a unit, a default and its trade-off in its comment. Unknown names are
//! an error, so that a misspelt limit never silently keeps its default.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use documented::{Documented, DocumentedFields};
use quorate_protocol::hlc::MAX_CLOCK_SKEW_NS;
use quorate_transport::config::{CertificatesConfig, TransportConfig};
use serde::{Deserialize, Serialize};

#[doc(inline)]
pub use crate::{
    handoff::{DrainConfig, HandoffConfig},
    journal::{Durability, JournalConfig},
    limits::LimitsConfig,
    meta::MetaConfig,
    shard::Config as ShardConfig,
};

mod feed;
mod http;
mod leaving;
mod memory;

pub use self::{feed::FeedConfig, http::HttpConfig, leaving::LeavingConfig};

const YEAR: u64 = 365 * 24 * 3600;

/// One node's settings.
#[derive(Clone, Debug, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// The data directory. The node creates it if it is missing.
    pub data: PathBuf,
    /// The UDP address that the node listens on. Port 0 takes a free port.
    pub listen: SocketAddr,
    /// The address that clients and other nodes dial, `HOST:PORT`. Default: `listen`. Required if
    /// `listen` is a wildcard such as 0.0.0.0.
    pub advertise: Option<String>,
    /// Other nodes of the cluster, `HOST:PORT,HOST:PORT`. A node that starts with `--bootstrap` and
    /// an empty data directory asks them first. If they are in a cluster, it joins that one. A
    /// member that starts with `--bootstrap` also looks for the others at these addresses. `--join`
    /// beside `--bootstrap` overrides this setting.
    pub members: Option<String>,
    /// The file that records which cluster this node belongs to. If the data directory is lost, the
    /// file keeps the node from creating a second cluster. Default: `cluster.json` in the
    /// certificate directory. It must not be on the data disk.
    pub cluster_file: Option<PathBuf>,
    /// How long a first node without data listens for its earlier cluster, in seconds. It waits
    /// beyond that while a member that `cluster_file` lists is silent. Default 8. Keep it longer
    /// than `transport.backoff_max`, the longest pause between two dials of a lost node.
    pub found_after_s: u64,
    /// The address for `/metrics` and `/health` over HTTP; none by default. It must be a loopback
    /// address, because there is no TLS. Port 0 takes a free one.
    pub http: Option<SocketAddr>,
    /// The failure domain of this node, for example its rack. The replicas of a shard are spread
    /// over zones.
    pub zone: Option<String>,
    /// How far a write's version may be ahead of the median of the members' clocks, in seconds.
    /// Default 60. More tolerates worse client clocks, but lets their writes win for longer.
    pub max_clock_skew_s: u64,
    /// How far this node's clock may be from the median of the members' clocks before
    /// 'quorate status' reports it, in seconds. Default 2.
    pub clock_tolerance_s: u64,
    /// How often this node reads the other members' clocks, in seconds. Default 10.
    pub clock_check_s: u64,
    /// How far in the future a point's time may be, in seconds. Default 10 years. This catches
    /// times in the wrong unit before they create shard groups.
    pub future_limit_s: u64,
    /// How long `--join` keeps trying to join the cluster, in seconds. Default 60.
    pub join_timeout_s: u64,
    /// How often the node releases folded journal segments and removes dropped shards, in seconds.
    /// Default 5.
    pub housekeeping_s: u64,
    /// How often the node compares its recent writes with the other replicas, in seconds. Default
    /// 10. With 0 it never compares, and a replica can lack data unnoticed until 'quorate repair'
    /// runs.
    pub compare_s: u64,
    /// How often the node looks for hints that are too old, in seconds. Default 60.
    pub expiry_s: u64,
    /// How long before the end of a shard group the node creates the next one, in seconds; at most
    /// half of the group's length. Default 1,800. More outlasts a longer loss of the metadata
    /// majority.
    pub precreate_lead_s: u64,
    /// How often the node checks whether to create a shard group, in seconds. Default 10.
    pub precreate_check_s: u64,
    /// How long a shard group stays after all its points have passed the retention, in seconds.
    /// Default 600. Keep it longer than the nodes' clocks are apart.
    pub retention_grace_s: u64,
    /// How often the leader looks for shard groups to delete, in seconds. Default 60.
    pub retention_check_s: u64,
    /// How long 'quorate rp groups --deleted' lists a deleted shard group, in seconds. Default
    /// 86,400.
    pub tombstone_keep_s: u64,
    /// How long 'quorate rp truncate' waits for every node, in seconds. Default 10. Writes after a
    /// group's new end wait meanwhile.
    pub truncate_patience_s: u64,
    /// A shard group ends early when one of its shards has this many bytes, and at least 1 KiB for
    /// each series. Default 4 GiB; 0 never ends a group. Less shortens dense passes, repairs and
    /// moves, but makes more shards.
    pub large_shard_bytes: u64,
    /// Bytes of received hints that this node has not answered yet. Default: derived from `memory`.
    /// Beyond it the node answers "busy", and the senders slow down.
    pub hint_receive_bytes: u32,
    /// Bytes of received hints that the journal stores at the same time. Default 1 MiB. More
    /// delivers hints faster, and delays live writes more.
    pub hint_store_bytes: u32,
    /// How long a node with live writes pauses after storing a message of hints, in percent of the
    /// time that storing took. Default 100. More delays those writes less, but the node lags for
    /// longer.
    pub hint_pause_percent: u32,
    /// Bytes per second at which the files of compacted shards leave or enter this node while
    /// clients write to it, for moves, backups and restores together. Default 50 MB; 0 for no
    /// limit. More ends those sooner, and delays writes more.
    pub transfer_bytes_per_s: u64,
    /// 'quorate status' and /health warn when the disk of the data directory has fewer free bytes
    /// than this. Default 2 GiB. More leaves more time to free space. New groups avoid such a node.
    pub low_space_bytes: u64,
    /// When the node answers a write. `"commit"`, the default: after a sync. `"interval(50ms)"`:
    /// once the operating system has the write; a sync follows at most 50 ms later. An interval
    /// saves the time of the sync, but a power cut or a system crash loses the writes answered
    /// since the last one, and receipts say `Buffered`. The end of the process alone loses nothing.
    /// The node always syncs hints, delivered hints and metadata before it answers.
    pub durability: Durability,
    /// This node's certificates.
    pub certificates: CertificatesConfig,
    /// Connections, lanes, credit and windows.
    pub transport: TransportConfig,
    /// Limits on what peers may take.
    pub limits: LimitsConfig,
    /// The journal.
    pub journal: JournalConfig,
    /// The shard store.
    pub shard: ShardConfig,
    /// Followers of shards.
    pub feed: FeedConfig,
    /// The hint queues.
    pub handoff: HandoffConfig,
    /// Delivering hints. Older configuration files call this table `drain`.
    #[serde(alias = "drain")]
    pub hint_delivery: DrainConfig,
    /// The Raft group of the metadata.
    pub meta: MetaConfig,
    /// How a removed node leaves the cluster.
    pub leaving: LeavingConfig,
    /// Limits of the server at `http`.
    pub http_limits: HttpConfig,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            data: PathBuf::from("quorate-data"),
            listen: SocketAddr::from(([127, 0, 0, 1], 7100)),
            advertise: None,
            members: None,
            cluster_file: None,
            found_after_s: 8,
            http: None,
            zone: None,
            max_clock_skew_s: MAX_CLOCK_SKEW_NS / 1_000_000_000,
            clock_tolerance_s: 2,
            clock_check_s: 10,
            future_limit_s: 10 * YEAR,
            join_timeout_s: 60,
            housekeeping_s: 5,
            compare_s: 10,
            expiry_s: 60,
            precreate_lead_s: 1_800,
            precreate_check_s: 10,
            retention_grace_s: 600,
            retention_check_s: 60,
            tombstone_keep_s: 86_400,
            truncate_patience_s: 10,
            large_shard_bytes: 4 << 30,
            hint_receive_bytes: 32 << 20,
            hint_store_bytes: 1 << 20,
            hint_pause_percent: 100,
            transfer_bytes_per_s: 50_000_000,
            low_space_bytes: 2 << 30,
            durability: Durability::Commit,
            certificates: CertificatesConfig::default(),
            transport: TransportConfig::default(),
            limits: LimitsConfig::default(),
            journal: JournalConfig::default(),
            shard: ShardConfig::default(),
            feed: FeedConfig::default(),
            handoff: HandoffConfig::default(),
            hint_delivery: DrainConfig::default(),
            meta: MetaConfig::default(),
            leaving: LeavingConfig::default(),
            http_limits: HttpConfig::default(),
        }
    }
}

impl NodeConfig {
    /// The names of the top-level settings that differ in `other`, except those that can change
    /// while a node runs.
    #[doc(hidden)]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let table = |config: &Self| toml::Table::try_from(config).unwrap_or_default();
        let ours = table(self);
        let theirs = table(other);
        let mut names: Vec<String> = ours.keys().chain(theirs.keys()).cloned().collect();
        names.sort_unstable();
        names.dedup();
        names.retain(|name| name != "hint_delivery" && ours.get(name) != theirs.get(name));
        names
    }

    /// The addresses in `members`.
    pub(crate) fn member_addresses(&self) -> Vec<String> {
        let addresses = self.members.iter().flat_map(|members| members.split(',')).map(str::trim);
        addresses.filter(|address| !address.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) const fn max_clock_skew_ns(&self) -> u64 {
        self.max_clock_skew_s.saturating_mul(1_000_000_000)
    }

    pub(crate) const fn clock_tolerance(&self) -> Duration {
        Duration::from_secs(self.clock_tolerance_s)
    }

    pub(crate) const fn clock_check(&self) -> Duration {
        Duration::from_secs(self.clock_check_s)
    }

    pub(crate) const fn future_limit_ns(&self) -> u64 {
        self.future_limit_s.saturating_mul(1_000_000_000)
    }

    pub(crate) const fn join_timeout(&self) -> Duration {
        Duration::from_secs(self.join_timeout_s)
    }

    pub(crate) const fn found_after(&self) -> Duration {
        Duration::from_secs(self.found_after_s)
    }

    pub(crate) fn expiry(&self) -> Duration {
        Duration::from_secs(self.expiry_s.max(1))
    }

    pub(crate) const fn precreate_lead_ns(&self) -> u64 {
        self.precreate_lead_s.saturating_mul(1_000_000_000)
    }

    pub(crate) fn precreate_check(&self) -> Duration {
        Duration::from_secs(self.precreate_check_s.max(1))
    }

    pub(crate) const fn retention_grace_ns(&self) -> u64 {
        self.retention_grace_s.saturating_mul(1_000_000_000)
    }

    pub(crate) fn retention_check(&self) -> Duration {
        Duration::from_secs(self.retention_check_s.max(1))
    }

    pub(crate) const fn tombstone_keep_ns(&self) -> u64 {
        self.tombstone_keep_s.saturating_mul(1_000_000_000)
    }

    pub(crate) const fn truncate_patience_ns(&self) -> u64 {
        self.truncate_patience_s.saturating_mul(1_000_000_000)
    }

    pub(crate) const fn idle_trim(&self) -> Duration {
        Duration::from_millis(self.journal.idle_trim_ms)
    }

    pub(crate) fn housekeeping(&self) -> Duration {
        Duration::from_secs(self.housekeeping_s.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_reload_cannot_change_is_named() {
        let old = NodeConfig::default();
        let mut new = old.clone();
        assert!(old.differences(&new).is_empty());
        new.hint_delivery.rate_limit += 1;
        assert!(old.differences(&new).is_empty());
        new.zone = Some("a".to_owned());
        new.handoff.max_bytes = 5;
        assert_eq!(old.differences(&new), ["handoff", "zone"]);
        assert_eq!(new.differences(&old), ["handoff", "zone"]);
    }

    #[test]
    fn times_of_leaving_and_limits_of_http_are_read_from_the_file() {
        let text = "[leaving]\nask_ms = 5\n[http_limits]\nmax_connections = 3\n";
        let read: NodeConfig = toml::from_str(text).unwrap();
        assert_eq!((read.leaving.ask_ms, read.http_limits.max_connections), (5, 3));
        assert_eq!(read.leaving.dropped_ms, LeavingConfig::default().dropped_ms);
        assert!(toml::from_str::<NodeConfig>("[leaving]\nask = 5\n").is_err());
    }

    #[test]
    fn durability_is_read_from_the_file_and_a_wrong_one_says_what_is_right() {
        let read = |text: &str| toml::from_str::<NodeConfig>(text);
        assert_eq!(read("").unwrap().durability, Durability::Commit);
        let every = Durability::Interval(Duration::from_millis(50));
        assert_eq!(read("durability = \"interval(50ms)\"").unwrap().durability, every);
        let error = read("durability = \"never\"").unwrap_err().to_string();
        assert!(error.contains("interval(50ms)"), "{error}");
    }
}
