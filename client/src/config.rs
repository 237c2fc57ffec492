//! The settings of a client and of a write.
//!
//! Each struct has public fields, and a chainable setter for each field. Invariant: the comment of
//! every limit gives its unit, its default and its trade-off.
//!
//! No value panics. [`Duration::MAX`] means no limit, here and for the timeout of any call.

pub(crate) mod writer;

use std::time::Duration;

use quorate_protocol::{consistency::Level, hlc::MAX_CLOCK_SKEW_NS, id::Version};
use tokio::{sync::Semaphore, time::Instant};

pub use quorate_transport::{
    config::{CertificatesConfig, TransportConfig},
    translation::Translation,
};

/// A duration that is longer than any process runs. Unlike [`Duration::MAX`], it can be added to a
/// time without overflow.
pub(crate) const FOREVER: Duration = Duration::from_hours(30 * 365 * 24);

/// The deadline for a timeout that the application has chosen.
pub(crate) fn deadline_in(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(FOREVER)
}

/// Caps these durations, so that adding them to a time cannot overflow.
pub(crate) fn bound<const N: usize>(durations: [&mut Duration; N]) {
    for duration in durations {
        *duration = FOREVER.min(*duration);
    }
}

/// Gives an options struct one chainable setter per field. A setter of an `Option` takes the plain
/// value.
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

/// The settings of a client. `Default` suits a service in the cluster's own network.
///
/// ```
/// use std::time::Duration;
///
/// use quorate_client::{Client, config::ClientConfig};
///
/// let config = ClientConfig::default().budget_bytes(16 << 20).close_timeout(Duration::from_secs(5));
/// let builder = Client::builder().config(config);
/// ```
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Maximum encoded bytes of writes in flight, including background copies. Each part and each
    /// replica's copy of it count 2 KiB extra. Default 64 MiB, and at most 4 GiB. When the budget
    /// is full, a write waits until its deadline. A larger budget rides out longer pauses of a
    /// node, but takes more memory. Small writes, of at most 1/512 of the budget, do not wait
    /// behind larger ones. Together they may exceed the budget by 1/128 of it, and by 1 MiB at
    /// most.
    ///
    /// A part is in memory once, whether it is queued, sent or hinted. Writing therefore takes at
    /// most this budget, plus about 16 MiB for the client itself, plus the callers' batches and 8
    /// bytes per row in flight. Copies for a node that has stopped answering can occupy the budget
    /// for the time `transport.mute_after`. Their share is then released.
    pub budget_bytes: usize,
    /// Bytes of `budget_bytes` that copies for one slow node may hold after their write has reached
    /// its level. Default half of `budget_bytes`. A node is slow if it has not answered such a copy
    /// within twice `mute_after`.
    ///
    /// Above this limit, or when a write waits for the budget, the client gives up the oldest
    /// copies for a slow node and leaves repair marks on another replica. It keeps waiting for a
    /// node that answers in time. A higher limit rides out longer pauses without the need for a
    /// repair. At `budget_bytes` or above, copies are given up only when the budget is full, so
    /// writes then wait until the marks are written.
    pub node_budget_bytes: Option<usize>,
    /// Maximum number of rows in one encoded part. Larger parts are split. Default 20,000.
    pub max_part_rows: usize,
    /// The client adopts a version from a node or another client only if it is at most this far
    /// ahead of the wall clock. Default 60 s, as on the nodes.
    pub max_clock_skew: Duration,
    /// How long a new client waits for its first map, and for each node's first connection. Default
    /// 5 s. If the nodes answer, but a round trip takes more than 100 ms, it waits up to ten times
    /// as long for the map.
    pub connect_timeout: Duration,
    /// Once a new client has connected to a majority of the nodes, how long a call waits for the
    /// connections to the other nodes. Default 500 ms, or five round trips on a slow link. A dead
    /// node delays each new client once by this time.
    pub settle: Duration,
    /// How long after a write's deadline the client keeps trying to place a copy or a hint that no
    /// node accepts. Default 60 s. The client then gives the copy up, and counts it in a metric.
    pub abandon_after: Duration,
    /// How long [`Client::close`](crate::Client::close) waits for writers and for copies in flight.
    /// Default 20 s, which is enough to leave a repair mark for a slow replica if the write has a
    /// timeout of 10 s. A shorter time closes sooner when no node is reachable, but gives up the
    /// copies that are still in flight.
    pub close_timeout: Duration,
    /// Bytes of the buffers of one query, including prefetched pages. Default 64 MiB. A higher
    /// limit reads many shards faster, and [`Client::read_bytes`](crate::Client::read_bytes)
    /// returns the minimum that a query needs. A query of plain rows, with nothing for the nodes to
    /// compute, takes a page of at least 256 KiB for each replica.
    pub query_bytes: usize,
    /// Bytes of decoded rows that a query buffers for its reader. Default 8 MiB. A larger buffer
    /// helps a reader that works in bursts. A series that exceeds the limit is buffered alone.
    pub read_ahead_bytes: usize,
    /// Timeout of a change of metadata, including the creation of shard groups and fields. Default
    /// 10 s.
    pub meta_timeout: Duration,
    /// The default write options, which [`Client::options`](crate::Client::options) returns.
    pub write: WriteOptions,
    /// How the client reloads its certificates, if the builder was given their directory.
    pub certificates: CertificatesConfig,
    /// The settings of the QUIC connections, including their flow-control windows and their lanes
    /// (long-lived streams that each carry many requests).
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

impl ClientConfig {
    /// The bytes by which small writes may exceed the budget.
    pub(crate) fn spare_bytes(&self) -> u32 {
        (self.budget_bytes / 128).min(1 << 20) as u32
    }
}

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

impl ClientConfig {
    /// Caps the settings at values that cannot overflow in the client's arithmetic.
    pub(crate) fn bounded(mut self) -> Self {
        // Closing acquires the whole budget at once, and a semaphore cannot hand out more permits
        // than this.
        self.budget_bytes = self.budget_bytes.min(u32::MAX as usize).min(Semaphore::MAX_PERMITS);
        bound([
            &mut self.max_clock_skew,
            &mut self.connect_timeout,
            &mut self.settle,
            &mut self.close_timeout,
            &mut self.meta_timeout,
            &mut self.transport.mute_after,
        ]);
        self
    }
}

/// Options of one write.
///
/// ```
/// use std::time::Duration;
///
/// use quorate_client::{Level, WriteOptions};
///
/// let options = WriteOptions::default()
///     .consistency(Level::All)
///     .retry_for(Duration::from_secs(60))
///     .retention_policy("week");
/// assert_eq!(options.retention_policy.as_deref(), Some("week"));
/// ```
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// How many durable copies to wait for. Default quorum.
    pub consistency: Level,
    /// How long to wait for the consistency level to be reached. Default 10 s.
    pub timeout: Duration,
    /// How long a write is retried, counted from its start; `timeout` then limits each attempt.
    /// Only rows with a retryable error are sent again, with the version of the first attempt. Rows
    /// are also retried if the cluster refuses the client's certificate, because the certificate
    /// may be renewed meanwhile. The default, 0, makes one attempt.
    pub retry_for: Duration,
    /// The retention policy. `None` means the database's default policy.
    pub retention_policy: Option<String>,
    /// Number of nodes that keep a hint for a replica that is down. The default, 0, means 2 at
    /// level `any` and 1 otherwise.
    pub hint_copies: usize,
    /// The version of an earlier attempt, from its receipt. With it, sending the batch again
    /// overwrites nothing that was written in between. The default, `None`, takes a new version.
    pub version: Option<Version>,
    /// Maximum size of the [`WriteHistory`](crate::write::WriteHistory) in the receipt or the
    /// error, which lists each message and its answer. The default, 0, keeps no history and costs
    /// nothing. 64 KiB hold about 800 steps, which is enough for most writes.
    pub history_bytes: usize,
    /// Whether an integer value is converted to the type that its field already has, such as float,
    /// if that type can represent the value exactly. The gateway and the loader set this for line
    /// protocol.
    #[doc(hidden)]
    pub convert_integers: bool,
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
            convert_integers: false,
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

    /// Returns these options with `history_bytes` set to 64 KiB.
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
