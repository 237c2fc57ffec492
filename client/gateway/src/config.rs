//! The settings of a gateway. `memory` derives their defaults from a memory limit.

mod memory;

use std::{path::PathBuf, time::Duration};

use documented::{Documented, DocumentedFields};
use quorate_client::config::ClientConfig;
use quorate_influxql::Limits;
use quorate_protocol::consistency::Level;
use serde::{Deserialize, Serialize};

use crate::address::ListenAddress;

/// The settings of a gateway: who may send to it, its defaults for requests, and its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// The certificate for HTTPS: a PEM file with the whole chain, or a directory made by
    /// 'quorate certs node --san HOST', whose ca.crt senders must then trust. None by default: the
    /// gateway speaks HTTP without TLS.
    pub tls_cert: Option<PathBuf>,
    /// The private key of `tls_cert`, a PEM file. Needed only if `tls_cert` is a file without the
    /// key.
    pub tls_key: Option<PathBuf>,
    /// Whether the gateway may listen on an address that other machines reach without TLS. Default
    /// false. With true, everybody on the way can read the data and the tokens.
    pub plain: bool,
    /// Whether everybody who reaches the gateway may do everything, without a token. Default false:
    /// then everybody needs one, and while the cluster has none, only programs on the same machine
    /// are served. Only for networks in which you trust everybody.
    pub open: bool,
    /// Whether the gateway keeps accepting the tokens and passwords that it knows while it reaches
    /// no majority of the nodes. Default false: it answers 503 until a majority has confirmed them
    /// after its start, and again after 60 s without a confirmation. With true, a revoked token
    /// or password works for as long as the gateway is cut off.
    pub trust_unconfirmed_logins: bool,
    /// Host names under which programs and browsers without a token may reach the gateway, beside
    /// `localhost` and loopback addresses. None by default. Other names are refused because a web
    /// page could have sent the request. Without TLS, a page that knows a name in this list can
    /// send requests too.
    pub allowed_hosts: Vec<String>,
    /// How many durable copies a write waits for if the request does not say: `any`, `one`,
    /// `quorum` or `all`. Default `quorum`.
    #[serde(with = "level")]
    pub consistency: Level,
    /// The database of Prometheus and OTLP requests that name none in their URL or a header. None
    /// by default: such requests then need a token for a single database.
    pub database: Option<String>,
    /// Whether a write creates its database if there is none. Default false. Home Assistant,
    /// Proxmox VE, Icinga and clients of InfluxDB 2 never create one themselves; but with true, a
    /// misspelt name makes a database too. A write with a token creates one only if the token is
    /// for all databases.
    pub create_databases: bool,
    /// An address at which the gateway accepts line protocol over UDP into `udp_database`, as
    /// Proxmox VE sends it. None by default. UDP has no authentication and no encryption: everybody
    /// who reaches the address can write. `:8089` means all IPv4 and IPv6 addresses, and a host
    /// name means all addresses of that name.
    pub udp: Option<ListenAddress>,
    /// The database of the lines that come to `udp`. None by default. Until it exists, they are
    /// dropped and counted.
    pub udp_database: Option<String>,
    /// The retention policy of those lines. None by default: the default policy of the database.
    pub udp_retention_policy: Option<String>,
    /// The unit of the times in those lines: `n`, `u`, `ms`, `s`, `m` or `h`. Default `n`, for
    /// nanoseconds.
    pub udp_precision: String,
    /// Bytes that the kernel keeps for each UDP socket of `udp`, `graphite` and `collectd`, as far
    /// as the system allows (`net.core.rmem_max`). Default 4 MiB; 0 keeps the system's default. The
    /// datagrams of a burst that do not fit are dropped and counted.
    pub udp_read_buffer_bytes: u32,
    /// An address such as `:2003` at which the gateway takes Graphite's plain text, over both TCP
    /// and UDP. None by default. Graphite has no authentication and no encryption: everybody who
    /// reaches the address can write. It serves one connection for each 8 KiB of `buffer_bytes`.
    pub graphite: Option<ListenAddress>,
    /// The database of Graphite's points. Default `graphite`. Until it exists, they are dropped and
    /// counted.
    pub graphite_database: String,
    /// The retention policy of Graphite's points. None by default: the default policy of the
    /// database.
    pub graphite_retention_policy: Option<String>,
    /// InfluxDB's templates, which divide Graphite's names into measurement, tags and field, such
    /// as `servers.* .host.measurement.field*`. None by default: the whole name is the measurement,
    /// and the field is `value`.
    pub graphite_templates: Vec<String>,
    /// Tags such as `region=west` for all of Graphite's points, unless a template sets the same
    /// key. None by default.
    pub graphite_tags: Vec<String>,
    /// The text that joins the parts of a name when a template combines them. Default a dot.
    pub graphite_separator: String,
    /// A UDP address at which the gateway takes the packets of collectd's plugin `network`. None by
    /// default. There is no authentication: everybody who reaches the address can write. Signatures
    /// are not checked, and encrypted packets are dropped and counted.
    pub collectd: Option<ListenAddress>,
    /// The database of collectd's points. Default `collectd`. Until it exists, they are dropped and
    /// counted.
    pub collectd_database: String,
    /// The retention policy of collectd's points. None by default: the default policy of the
    /// database.
    pub collectd_retention_policy: Option<String>,
    /// collectd's file `types.db`, which names the values of each type, or a directory of such
    /// files. It is read at the start. Default `/usr/share/collectd/types.db`.
    pub collectd_typesdb: PathBuf,
    /// How the values of a collectd plugin are named. With the default `split`, each is the field
    /// `value` of a measurement such as `interface_rx`. With `join`, they are fields such as `rx`
    /// of the measurement `interface`.
    pub collectd_parse_multivalue_plugin: String,
    /// How late a point may arrive and still be counted by continuous queries, in seconds. Default
    /// 86,400. With 0, no window is computed again, as in InfluxDB.
    pub late_points_s: u64,
    /// Whether the gateway creates subscriptions and forwards their writes. Default true. An admin
    /// can make a subscription send to any address that the gateway reaches.
    pub subscriptions: bool,
    /// How long a write may take before it gets 503, in milliseconds. Default 4,000, because
    /// Telegraf gives up after 5 seconds. A request of many batches has this time for each of them.
    pub timeout_ms: u64,
    /// Time for the head of a request to arrive, in milliseconds, from its first byte. Default
    /// 10,000.
    pub head_timeout_ms: u64,
    /// Time for the body of a request to arrive, in milliseconds. Default 30,000. Raise it for
    /// large batches over slow links. A request of many batches gets 413 if storing it takes this
    /// much longer than `timeout_ms`. A query ends when its client has read nothing for this long,
    /// unless it has asked for chunks.
    pub body_timeout_ms: u64,
    /// How long a connection may stay open without a request, in milliseconds. Default 300,000.
    /// Senders reuse connections; less makes them connect more often.
    pub idle_timeout_ms: u64,
    /// How often the gateway checks whether the files of `tls_cert` and `tls_key` have changed, in
    /// milliseconds. Default 30,000.
    pub tls_poll_ms: u64,
    /// How long a stopping gateway waits for the requests that it has, and then for the
    /// destinations of subscriptions, in milliseconds. Default 5,000.
    pub stop_timeout_ms: u64,
    /// Connections at the same time. Default: derived from `memory`. A further one replaces the one
    /// that has been idle longest, or gets 503. Each takes 11 KiB, and a request in progress 40
    /// KiB, or 104 KiB with TLS.
    pub max_connections: u32,
    /// Bytes of a request's head, apart from the query string of its URL. Default 64 KiB, the least
    /// is 8 KiB.
    pub max_head_bytes: u32,
    /// Bytes of a body as it is sent. Default 32 MiB. Proxmox VE sends up to 25 MB at once.
    pub max_body_bytes: u32,
    /// Bytes of a body after it is decompressed. Default 64 MiB.
    pub max_unpacked_bytes: u32,
    /// Bytes of all requests together: their bodies, decompressed, and the batches that are built
    /// from them. Default: derived from `memory`. Beyond it requests are answered 503, and a
    /// request that alone needs more gets 413. The text of queries takes at most half of it.
    pub buffer_bytes: u32,
    /// Bytes of writes that are on their way to the nodes. Default: derived from `memory`. When
    /// they are used up, requests wait for capacity until `timeout_ms`. A higher value bridges
    /// longer pauses of a node.
    pub budget_bytes: u32,
    /// Bytes for the cache of the series of remote write and OTLP, and as many for the cache of
    /// line protocol. The gateway need not parse the labels of a cached series again. Each cache
    /// may also use what the other leaves free. Default: derived from `memory`. A series takes
    /// about 150 bytes and the text of its labels in each copy; 0 turns the caches off. When the
    /// first cache is full, it keeps its series, and learns no others until a quarter of them have
    /// ended, which it notices within 16 samples for each cached series. A cache that is not used
    /// for 30 s is freed.
    pub known_series_bytes: u32,
    /// Copies of the cache of remote write and OTLP, which share `known_series_bytes`. A request
    /// uses one copy exclusively while its samples are encoded. Default 0: one for every two CPU
    /// cores, at least one and at most four, and fewer if the series do not fit.
    pub known_series_copies: u16,
    /// How long a request waits for a copy while others use them, in milliseconds. Default 50.
    /// After that it reads all of its labels, which takes up to three times the CPU time.
    pub known_series_wait_ms: u64,
    /// The limits of queries.
    pub query: Limits,
    /// Not a setting: the file descriptors that the program has left for Graphite's connections, if
    /// they are limited.
    #[doc(hidden)]
    #[serde(skip)]
    pub graphite_files: Option<u32>,
    /// Not a setting: whether a request counts as local if its proxies name only loopback
    /// addresses, as for `quorate dev`.
    #[doc(hidden)]
    #[serde(skip)]
    pub trusts_local_proxies: bool,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            tls_cert: None,
            tls_key: None,
            plain: false,
            open: false,
            trust_unconfirmed_logins: false,
            allowed_hosts: Vec::new(),
            consistency: Level::Quorum,
            database: None,
            create_databases: false,
            udp: None,
            udp_database: None,
            udp_retention_policy: None,
            udp_precision: "n".to_owned(),
            udp_read_buffer_bytes: 4 << 20,
            graphite: None,
            graphite_database: "graphite".to_owned(),
            graphite_retention_policy: None,
            graphite_templates: Vec::new(),
            graphite_tags: Vec::new(),
            graphite_separator: ".".to_owned(),
            collectd: None,
            collectd_database: "collectd".to_owned(),
            collectd_retention_policy: None,
            collectd_typesdb: "/usr/share/collectd/types.db".into(),
            collectd_parse_multivalue_plugin: "split".to_owned(),
            late_points_s: 86_400,
            subscriptions: true,
            timeout_ms: 4_000,
            head_timeout_ms: 10_000,
            body_timeout_ms: 30_000,
            idle_timeout_ms: 300_000,
            tls_poll_ms: 30_000,
            stop_timeout_ms: 5_000,
            max_connections: 4_096,
            max_head_bytes: 64 << 10,
            max_body_bytes: 32 << 20,
            max_unpacked_bytes: 64 << 20,
            buffer_bytes: 96 << 20,
            budget_bytes: 32 << 20,
            known_series_bytes: 64 << 20,
            known_series_copies: 0,
            known_series_wait_ms: 50,
            query: Limits::default(),
            graphite_files: None,
            trusts_local_proxies: false,
        }
    }
}

impl GatewayConfig {
    /// The settings of a client that writes for a gateway with these.
    #[must_use]
    pub fn client_config(&self) -> ClientConfig {
        ClientConfig { budget_bytes: self.budget_bytes as usize, ..ClientConfig::default() }
    }

    pub(crate) const fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    pub(crate) const fn head_timeout(&self) -> Duration {
        Duration::from_millis(self.head_timeout_ms)
    }

    pub(crate) const fn body_timeout(&self) -> Duration {
        Duration::from_millis(self.body_timeout_ms)
    }

    pub(crate) const fn idle_timeout(&self) -> Duration {
        Duration::from_millis(self.idle_timeout_ms)
    }

    pub(crate) const fn tls_poll(&self) -> Duration {
        Duration::from_millis(self.tls_poll_ms)
    }

    pub(crate) const fn stop_timeout(&self) -> Duration {
        Duration::from_millis(self.stop_timeout_ms)
    }
}

/// Serialises a consistency level as its name.
mod level {
    use quorate_protocol::consistency::Level;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(level: &Level, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(level.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Level, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
