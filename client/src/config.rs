//! What can be set, one struct per subsystem.
//!
//! Invariant: every limit has a unit, a default and its trade-off written beside it. Read by whoever builds a
//! client.

use std::time::Duration;

use quorate_protocol::{consistency::Level, hlc::MAX_CLOCK_SKEW_NS, id::Version};

pub use quorate_transport::config::{CertificatesConfig, TransportConfig};

/// Longer than any process runs; unlike [`Duration::MAX`], it can be added to a time.
pub(crate) const FOREVER: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Gives an options struct one chainable setter per field. A setter of an `Option` takes the plain value.
macro_rules! setters {
    ($options:ident { $($field:ident $(in $inner:ident)?: $type:ty),* $(,)? }) => {
        impl $options {$(
            #[doc = concat!("Sets the field `", $(stringify!($inner), ".",)? stringify!($field), "`.")]
            #[must_use]
            pub fn $field(mut self, $field: $type) -> Self {
                self$(.$inner)?.$field = $field.into();
                self
            }
        )*}
    };
}
pub(crate) use setters;

/// How a client behaves. `Default` suits a service in the cluster's own network.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Encoded bytes of writes that may be under way, background work included, plus 2 KiB for each part and
    /// for each owner's copy of it. Default 64 MiB. A `write` waits for room until its deadline. More
    /// survives longer pauses of a node, but takes more memory. A client that writes takes at most this, what
    /// its callers hold (their batches, and 8 bytes for each row under way), and about 16 MiB for itself: a
    /// part is in memory once, whether it is queued, sent or hinted. So a stopped node costs at most this,
    /// for `mute_after`; then its share is free again.
    pub budget_bytes: usize,
    /// Bytes of `budget_bytes` that one node may hold with copies that still wait for it after their level
    /// was reached. Default half of `budget_bytes`. Beyond it, or when a write waits for room, the client
    /// gives up the oldest of these copies and leaves repair marks on a co-owner, but only if the node is
    /// slow: it has not answered for such a copy within twice `mute_after`. The client waits for a node that
    /// answers in time. More survives longer pauses of a node without marks, which need a repair. From
    /// `budget_bytes` on, writes must first find the budget full, and then wait until a mark is written.
    pub node_budget_bytes: Option<usize>,
    /// Most rows in one encoded part; larger parts are split. Default 20,000.
    pub max_part_rows: usize,
    /// How far a version from elsewhere may be ahead of the wall clock for the client to adopt it. Default 60
    /// s, as on the nodes.
    pub max_clock_skew: Duration,
    /// How long a new client waits for its first map, and for each node's first connection.
    /// Default 5 s.
    pub connect_timeout: Duration,
    /// How long a call waits for the first dials of a minority of the nodes. Default 500 ms. More suits slow
    /// networks, but a dead node costs a new client this much, once.
    pub settle: Duration,
    /// How long after a write's deadline its background work goes on when no node takes a copy or a hint.
    /// Default 60 s. Then the client gives the copy up, and counts it.
    pub abandon_after: Duration,
    /// How long [`Client::close`](crate::Client::close) waits for writers and for copies under way. Default 20 s: a
    /// copy that a slow owner does not store takes this long to be marked for repair, if its write has a
    /// timeout of 10 s. Less ends sooner when no node can be reached, but gives up what is under way then.
    pub close_timeout: Duration,
    /// Encoded bytes of all pages of a query together, those included that come before the ones before them have
    /// been read. Default 64 MiB. Each owner of a shard that is read has a page of at least 256 KiB, so a query of
    /// more than 256 of them takes more. More reads many shards faster; 1 reads nothing early.
    pub query_bytes: usize,
    /// Bytes of decoded rows that may wait for the reader of a query. Default 8 MiB. More helps a reader that
    /// works in bursts. A larger series waits alone.
    pub read_ahead_bytes: usize,
    /// Time for a change of metadata, new groups and fields included. Default 10 s.
    pub meta_timeout: Duration,
    /// The default write options, which [`Client::options`](crate::Client::options) returns.
    pub write: WriteOptions,
    /// How the client follows its certificates, if the builder was given their directory.
    pub certificates: CertificatesConfig,
    /// Connections, lanes and windows.
    pub transport: TransportConfig,
}

setters!(ClientConfig {
    budget_bytes: usize,
    node_budget_bytes: usize,
    max_part_rows: usize,
    max_clock_skew: Duration,
    connect_timeout: Duration,
    settle: Duration,
    abandon_after: Duration,
    close_timeout: Duration,
    query_bytes: usize,
    read_ahead_bytes: usize,
    meta_timeout: Duration,
    write: WriteOptions,
    certificates: CertificatesConfig,
    transport: TransportConfig,
});

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            budget_bytes: 64 << 20,
            node_budget_bytes: None,
            max_part_rows: 20_000,
            max_clock_skew: Duration::from_nanos(MAX_CLOCK_SKEW_NS),
            connect_timeout: Duration::from_secs(5),
            settle: Duration::from_millis(500),
            abandon_after: Duration::from_secs(60),
            close_timeout: Duration::from_secs(20),
            query_bytes: 64 << 20,
            read_ahead_bytes: 8 << 20,
            meta_timeout: Duration::from_secs(10),
            write: WriteOptions::default(),
            certificates: CertificatesConfig::default(),
            transport: TransportConfig::default(),
        }
    }
}

/// Options of one write.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// How many durable copies to wait for. Default quorum.
    pub consistency: Level,
    /// How long to wait for them. Default 10 s.
    pub timeout: Duration,
    /// How long a write is tried again, counted from its beginning; `timeout` then bounds one attempt. Only rows
    /// that may still succeed are sent again, with the version of the first attempt. 0, the default, tries once.
    pub retry_for: Duration,
    /// The retention policy; none for the database's default.
    pub retention_policy: Option<String>,
    /// Nodes that keep a hint for an owner that is down. 0, the default, means 1, or 2 for `any`.
    pub hint_copies: usize,
    /// The version of an earlier attempt, from its receipt, to send the batch again without overwriting
    /// anything that was written in between. None, the default, takes a new one.
    pub version: Option<Version>,
    /// Most bytes of history in the receipt or the error: what the client sent to whom, when, and the answer.
    /// 0, the default, keeps none and costs nothing; 64 KiB hold about 800 steps, enough for most writes. See
    /// [`WriteHistory`](crate::WriteHistory).
    pub history_bytes: usize,
}

setters!(WriteOptions {
    consistency: Level,
    timeout: Duration,
    retry_for: Duration,
    hint_copies: usize,
    version: Version,
    history_bytes: usize,
});

impl Default for WriteOptions {
    fn default() -> Self {
        Self {
            consistency: Level::Quorum,
            timeout: Duration::from_secs(10),
            retry_for: Duration::ZERO,
            retention_policy: None,
            hint_copies: 0,
            version: None,
            history_bytes: 0,
        }
    }
}

impl WriteOptions {
    /// The default options at this level.
    #[must_use]
    pub fn at(consistency: Level) -> Self {
        Self { consistency, ..Self::default() }
    }

    /// Sets the field `retention_policy`.
    #[must_use]
    pub fn retention_policy(self, name: impl Into<String>) -> Self {
        Self { retention_policy: Some(name.into()), ..self }
    }

    /// These options, with a history of 64 KiB.
    #[must_use]
    pub fn with_history(self) -> Self {
        Self { history_bytes: 64 << 10, ..self }
    }

    pub(crate) fn effective_hint_copies(&self) -> usize {
        match (self.hint_copies, self.consistency) {
            (0, Level::Any) => 2,
            (0, _) => 1,
            (copies, _) => copies,
        }
    }
}
