//! The meaning of each metric of the client library, which a recorder shows as its description.
//!
//! Invariant: the table is sorted by name, and has every metric that a client counts. A test of the
//! command compares it with the sources.

use metrics::{describe_counter, describe_gauge, describe_histogram};

use self::ExportedMetricKind::{Counter, Gauge, Histogram};

/// The type of a metric.
#[derive(Clone, Copy, Debug)]
pub enum ExportedMetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// The name, type and meaning of a metric.
pub type MetricDescription = (&'static str, ExportedMetricKind, &'static str);

/// Describes these metrics to the current recorder.
pub fn describe(table: &[MetricDescription]) {
    for &(name, kind, help) in table {
        match kind {
            Counter => describe_counter!(name, help),
            Gauge => describe_gauge!(name, help),
            Histogram => describe_histogram!(name, help),
        }
    }
}

/// The metrics of a client.
pub const METRICS: &[MetricDescription] = &[
    (
        "quorate_client_breakers_opened_total",
        Counter,
        "Times that a node's circuit breaker opened and throttled writes to it. The node was \
         unresponsive, unstable or unable to store data.",
    ),
    (
        "quorate_client_budget_used_bytes",
        Gauge,
        "Encoded bytes of in-flight writes, summed over all clients in this process.",
    ),
    (
        "quorate_client_budget_wait_seconds",
        Histogram,
        "Time that per-shard parts of writes waited because the client's memory budget was full.",
    ),
    (
        "quorate_client_budget_waits_total",
        Counter,
        "Per-shard parts of writes that found the client's memory budget full, by whether they \
         were admitted in time.",
    ),
    (
        "quorate_client_converted_values_total",
        Counter,
        "Line-protocol integers that were converted to their field's type. Retries count again.",
    ),
    (
        "quorate_client_copies_abandoned_total",
        Counter,
        "Replica writes that were abandoned because no node accepted the write, a hint or a \
         repair mark.",
    ),
    (
        "quorate_client_copies_let_go_total",
        Counter,
        "Writes to slow replicas that were abandoned after the consistency level was met, by \
         cause: the limit that was reached, or a replica that was failing when the client closed.",
    ),
    (
        "quorate_client_copies_total",
        Counter,
        "Replica writes by outcome: stored, buffered, refused, failed, lost, hinted or \
         marked. One write may count under several outcomes.",
    ),
    (
        "quorate_client_copy_retries_total",
        Counter,
        "Replica writes that were retried because the replica was busy.",
    ),
    (
        "quorate_client_credit_waits_total",
        Counter,
        "Requests that waited for flow-control credit on their connection.",
    ),
    ("quorate_client_failed_reads_total", Counter, "Reads that failed, by kind and error code."),
    (
        "quorate_client_failed_rows_total",
        Counter,
        "Rows that failed to reach their consistency level, by error code and by whether they may still appear.",
    ),
    (
        "quorate_client_hedges_total",
        Counter,
        "Hedged requests: duplicates sent to another node because the first node was slow or had \
         stalled.",
    ),
    (
        "quorate_client_hints_total",
        Counter,
        "Hints that this client asked nodes to keep, by answer.",
    ),
    (
        "quorate_client_map_watch_lost_total",
        Counter,
        "Times that the stream of cluster map updates was lost.",
    ),
    (
        "quorate_client_marks_total",
        Counter,
        "Repair marks that this client asked nodes to keep, by answer.",
    ),
    (
        "quorate_client_meta_wait_seconds",
        Histogram,
        "Time that writes waited for new fields or shard groups.",
    ),
    (
        "quorate_client_meta_waits_total",
        Counter,
        "Waits for new fields or shard groups, by result, or because another write had asked for them.",
    ),
    (
        "quorate_client_new_versions_total",
        Counter,
        "Per-shard writes that were retried with a new version, because existing versions were \
         ahead of this client's clock.",
    ),
    (
        "quorate_client_peers",
        Gauge,
        "Nodes that this process keeps connections to, by state: connecting, up, trial, down.",
    ),
    (
        "quorate_client_probes_total",
        Counter,
        "Health probes of a node, sent because an answer was late or the node may have recovered.",
    ),
    (
        "quorate_client_queries_total",
        Counter,
        "Queries, by whether they read rows, windows or names.",
    ),
    (
        "quorate_client_query_compared_series_total",
        Counter,
        "Series whose answers a query compared, by whether the replicas agreed or differed.",
    ),
    (
        "quorate_client_query_owners_given_up_total",
        Counter,
        "Replicas that failed during a query and were replaced by others, by error code.",
    ),
    ("quorate_client_query_pages_total", Counter, "Pages that queries requested from replicas."),
    (
        "quorate_client_read_seconds",
        Histogram,
        "Time from the call of a read until its stream ended, failed or was dropped, by kind.",
    ),
    (
        "quorate_client_reads_total",
        Counter,
        "Reads, by whether they merged all their shards at once, read them in several passes, began \
         with the nearest shards, or got merged lists of names from the nodes.",
    ),
    ("quorate_client_rejected_lines_total", Counter, "Invalid lines in text given to write_lines."),
    (
        "quorate_client_requests_total",
        Counter,
        "Replica writes, page reads and metadata requests that this client sent, including hedged \
         requests and excluding health probes.",
    ),
    (
        "quorate_client_rerouted_total",
        Counter,
        "Times that rows of a write were routed again because their shard group or its replicas \
         had changed.",
    ),
    (
        "quorate_client_sick_nodes_total",
        Counter,
        "Times that a probe found a node much slower than the others.",
    ),
    ("quorate_client_spool_bytes", Gauge, "Bytes of the files in a writer's spool directory."),
    (
        "quorate_client_spool_damaged_records_total",
        Counter,
        "Records in writers' spool directories that could not be read.",
    ),
    (
        "quorate_client_spool_points",
        Gauge,
        "Points that wait for the cluster in a writer's spool directory.",
    ),
    (
        "quorate_client_spool_refused_points_total",
        Counter,
        "Points from writers' spool directories that the cluster refused permanently; they are kept in files.",
    ),
    (
        "quorate_client_spool_sent_points_total",
        Counter,
        "Points from writers' spool directories that the cluster has accepted.",
    ),
    (
        "quorate_client_write_seconds",
        Histogram,
        "Time from the call of a write to its result, by consistency level.",
    ),
    ("quorate_client_writer_batches_total", Counter, "Batches that writers have sent."),
    (
        "quorate_client_writer_dropped_points_total",
        Counter,
        "Points that writers dropped because they were older than the retention period.",
    ),
    (
        "quorate_client_writer_failed_points_total",
        Counter,
        "Points that writers could not store because of a permanent error or a timeout.",
    ),
    (
        "quorate_client_writer_given_up_points_total",
        Counter,
        "Points that were still pending in writers when the async runtime shut down.",
    ),
    ("quorate_client_writer_points_total", Counter, "Points given to writers."),
    ("quorate_client_writer_retried_points_total", Counter, "Points that writers have retried."),
    (
        "quorate_client_writer_spooled_points_total",
        Counter,
        "Points that writers synced to their spool directory for later delivery.",
    ),
    (
        "quorate_client_writer_written_points_total",
        Counter,
        "Points that writers stored at the requested consistency level.",
    ),
    ("quorate_client_writes_total", Counter, "Writes by consistency level and outcome."),
    (
        "quorate_recorder_lost_points_total",
        Counter,
        "Points of a metrics recorder that were invalid, did not fit into its writer's buffer, or failed.",
    ),
    (
        "quorate_recorder_refused_total",
        Counter,
        "Metric updates that a recorder ignored because it had reached max_series.",
    ),
    (
        "quorate_tls_reloads_total",
        Counter,
        "Reloads of the certificate directory, by whether the new files were accepted.",
    ),
];
