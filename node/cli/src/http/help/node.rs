//! The metrics of a node, apart from those of its shards.
//!
//! Invariant: the table is sorted by name.

use super::{
    ExportedMetricKind::{Counter, Gauge},
    MetricDescription,
};

pub(super) const METRICS: &[MetricDescription] = &[
    (
        "quorate_clock_median_seconds",
        Gauge,
        "The median of the members' clocks, in seconds since 1970.",
    ),
    (
        "quorate_clock_offset_seconds",
        Gauge,
        "Seconds that this node's clock is ahead of the median of the members' clocks.",
    ),
    (
        "quorate_clock_unconfirmed_seconds",
        Gauge,
        "Seconds by which retention enforcement is delayed after an unconfirmed clock jump.",
    ),
    (
        "quorate_compare_hurried_total",
        Counter,
        "Requests from other replicas to prioritise a shard's anti-entropy comparison, because a \
         read is waiting for it.",
    ),
    (
        "quorate_compare_pending_shards",
        Gauge,
        "Shards on this node whose anti-entropy comparison after startup is pending or keeps \
         failing.",
    ),
    (
        "quorate_compare_proved_timestamp_seconds",
        Gauge,
        "When a shard was last verified to be in sync with all its other replicas; 0 if not since \
         the start.",
    ),
    (
        "quorate_compare_pulled_rows_total",
        Counter,
        "Rows that anti-entropy has pulled from other replicas.",
    ),
    (
        "quorate_compare_rounds_total",
        Counter,
        "Times that another node has reported recent writes to its shards.",
    ),
    (
        "quorate_compare_values_total",
        Counter,
        "Anti-entropy comparisons of a shard's values with one other replica, by cause and \
         outcome.",
    ),
    (
        "quorate_deletions",
        Gauge,
        "Deletions that the cluster keeps; 'quorate deletions' lists them.",
    ),
    (
        "quorate_deliveries_bytes",
        Gauge,
        "Bytes of hints that other nodes have sent and this node has not answered yet.",
    ),
    (
        "quorate_disk_blocked_read_seconds",
        Gauge,
        "The longest time that a running read has waited for the disk or the cluster map without \
         progress.",
    ),
    ("quorate_disk_free_bytes", Gauge, "Free bytes on the disk of the data directory."),
    (
        "quorate_disk_oldest_sync_seconds",
        Gauge,
        "The age of the oldest pending fsync or other disk operation, including those on shard \
         files.",
    ),
    (
        "quorate_disk_sync_seconds",
        Gauge,
        "The current latency of a small fsync; 0 if there was none in the last ten seconds.",
    ),
    ("quorate_feed_followers", Gauge, "Subscriptions that follow shards of this node."),
    (
        "quorate_feed_kept_bytes",
        Gauge,
        "Bytes of batches buffered for clients that subscribe to writes.",
    ),
    (
        "quorate_feed_missed_batches_total",
        Counter,
        "Batches that subscribers missed because they read too slowly.",
    ),
    ("quorate_feed_sent_bytes_total", Counter, "Bytes of batches sent to subscribers."),
    ("quorate_feed_told_batches_total", Counter, "Batches announced to followers."),
    (
        "quorate_groups_ended_early_total",
        Counter,
        "Shard groups that this node truncated because of their size, their duration or a nearly \
         full disk.",
    ),
    (
        "quorate_hints_accepted_total",
        Counter,
        "Hints accepted, by target: the sum of delivered, pending, quarantined, expired and discarded.",
    ),
    (
        "quorate_hints_delivered_total",
        Counter,
        "Hints that their target has acknowledged, by target.",
    ),
    (
        "quorate_hints_discarded_total",
        Counter,
        "Hints that were no longer needed or that an operator dropped, by target.",
    ),
    (
        "quorate_hints_expired_total",
        Counter,
        "Hints replaced by a repair mark because they were too old, by target.",
    ),
    ("quorate_hints_in_quarantine", Gauge, "Hints that are in quarantine now, by target."),
    ("quorate_hints_pending", Gauge, "Hints that wait for delivery, by target."),
    (
        "quorate_hints_quarantined_total",
        Counter,
        "Hints put into quarantine because they are damaged or refused permanently, by target.",
    ),
    ("quorate_hints_size_bytes", Gauge, "Bytes of the files of a hint queue, by target."),
    (
        "quorate_image_bytes_total",
        Counter,
        "Bytes of shard files that requests have read or written, by direction.",
    ),
    (
        "quorate_information",
        Gauge,
        "1 while this node has an informational notice that needs no action, by kind.",
    ),
    (
        "quorate_journal_failures_total",
        Counter,
        "Group commits that the journal could not write or sync.",
    ),
    ("quorate_journal_records_total", Counter, "Records appended to the journal."),
    ("quorate_journal_segments", Gauge, "Segment files of the journal."),
    ("quorate_journal_size_bytes", Gauge, "Bytes of the journal's segment files."),
    ("quorate_journal_syncs_total", Counter, "Syncs of the journal."),
    (
        "quorate_journal_unreadable_batches_total",
        Counter,
        "Batches of the journal that could not be read and were not applied.",
    ),
    ("quorate_journal_written_bytes_total", Counter, "Bytes of records appended to the journal."),
    (
        "quorate_marks_open",
        Gauge,
        "Repair marks on this node; each says that a replica may lack points of a shard.",
    ),
    ("quorate_memory_limit_bytes", Gauge, "The anonymous memory that this process may use."),
    (
        "quorate_memory_short_total",
        Counter,
        "Times that the process had too little free memory for a query or a write, by purpose.",
    ),
    ("quorate_memory_used_bytes", Gauge, "The anonymous memory that this process uses."),
    (
        "quorate_meta_applied_index",
        Gauge,
        "The index of the last metadata log entry that this node has applied.",
    ),
    (
        "quorate_meta_has_leader",
        Gauge,
        "1 if this node knows a metadata leader or is the leader, else 0.",
    ),
    (
        "quorate_meta_log_index",
        Gauge,
        "The index of the last metadata log entry that this node \
        has stored.",
    ),
    (
        "quorate_meta_news_bytes_total",
        Counter,
        "Bytes of the cluster map and its changes sent to clients and nodes that follow it.",
    ),
    (
        "quorate_meta_slow_handovers_total",
        Counter,
        "Times that this node stepped down as leader because it was far slower than others, by cause.",
    ),
    (
        "quorate_meta_term",
        Gauge,
        "The Raft term of this node. It grows with every election of a metadata leader.",
    ),
    (
        "quorate_meta_watchers",
        Gauge,
        "Clients that subscribe to cluster map updates from this \
        node.",
    ),
    ("quorate_moves", Gauge, "Moves of shards in the cluster, by step."),
    (
        "quorate_moves_copied_bytes_total",
        Counter,
        "Bytes that this node fetched for shard moves before it became a replica.",
    ),
    (
        "quorate_moves_offered_bytes_total",
        Counter,
        "Bytes of missing rows that this node sent to other replicas before it released a moved \
         shard.",
    ),
    (
        "quorate_moves_surplus_shards",
        Gauge,
        "Copies on this node that wait to be deleted after a move.",
    ),
    ("quorate_node_healthy", Gauge, "1 if /health would answer 200, else 0."),
    (
        "quorate_node_withdrawn",
        Gauge,
        "1 while a disk problem makes this node leave its work to other nodes, else 0.",
    ),
    ("quorate_notice", Gauge, "1 while something on this node needs attention, by kind."),
    ("quorate_session_answer_bytes", Gauge, "Bytes of answers to clients that are not sent yet."),
    (
        "quorate_session_busy_total",
        Counter,
        "Requests that had to wait or were refused because of a limit, by limit.",
    ),
    (
        "quorate_session_closed_total",
        Counter,
        "Connections that this node has closed, by reason: idle, stalled, protocol, credit, request_bytes or certificate.",
    ),
    (
        "quorate_session_connections",
        Gauge,
        "Open connections from clients and other nodes, handshakes included.",
    ),
    (
        "quorate_session_denied_total",
        Counter,
        "Requests refused because the peer's certificate or grants do not allow them.",
    ),
    ("quorate_session_handshakes", Gauge, "Handshakes in progress."),
    ("quorate_session_queries", Gauge, "Queries of clients in progress."),
    (
        "quorate_session_refused_total",
        Counter,
        "Connections that were refused, by limit or reason.",
    ),
    (
        "quorate_session_request_bytes",
        Gauge,
        "Bytes of clients' requests that are arriving or not answered yet.",
    ),
    (
        "quorate_session_retries_total",
        Counter,
        "Times that a peer had to pass QUIC address validation before its handshake.",
    ),
    (
        "quorate_tls_certificate_expiry_timestamp_seconds",
        Gauge,
        "When this node's certificate expires, in seconds since 1970.",
    ),
    (
        "quorate_tls_sessions_revoked_total",
        Counter,
        "Connections closed because the peer's certificate was revoked or its CA is no longer trusted.",
    ),
    ("quorate_write_copies_total", Counter, "Replica writes that this node received, by outcome."),
    (
        "quorate_write_covered_parts_total",
        Counter,
        "Writes and delivered hints that contained values covered by a deletion.",
    ),
    (
        "quorate_write_deliveries_total",
        Counter,
        "Hints that other nodes delivered to this one, by outcome.",
    ),
    ("quorate_write_hints_total", Counter, "Hints that this node was asked to keep, by outcome."),
    (
        "quorate_write_marks_total",
        Counter,
        "Repair marks that this node was asked to keep, by outcome.",
    ),
];
