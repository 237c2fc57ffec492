//! Tests of whole clusters, with one directory for each subject and one module for each behaviour.

mod backup;
mod gateway;
mod transport;

/// The program whose subcommands are in `bin/helper/`.
const HELPER: &str = env!("CARGO_BIN_EXE_quorate-helper-under-test");

/// Certificates, grants and tokens, and peers that misbehave.
mod access {
    mod abuse;
    mod endless_certificates;
    mod garbage;
    mod grants;
    mod notices;
    mod private_files;
    pub(crate) mod revoked_certificates;
    mod rotation;
    mod tokens;
    mod wrong_certificates;
}

/// The command `quorate`, and the pages of the manual that use it.
mod command {
    mod advice;
    mod bench;
    mod csv_advice;
    mod deploy_guide;
    mod dev;
    mod help_width;
    mod journald;
    mod lists;
    mod manual;
    pub(crate) mod metrics_and_health;
    mod ql;
    mod runbook;
    mod status;
    mod status_surveys;
    mod system_calls;
    mod usage;
    mod write;
}

/// The promises to earlier releases.
mod compatibility {
    mod documented;
    mod oversized;
    mod released_tutorial;
    mod releases;
    mod session;
    mod tutorial;
    mod upgrade;
}

/// Deletions of points, series and databases.
mod deletions {
    mod dropped_databases;
    mod faults;
    mod index;
    mod jobs;
    mod mending;
    mod model;
    mod purging;
    mod safeguards;
}

/// Hints for nodes that were away.
mod handoff {
    mod age_and_rate;
    mod commands;
    mod delivery;
    mod delivery_limits;
    mod full_queues;
    mod holders;
    mod influxdb_queues;
    mod killed_holders;
    mod long_outage;
    mod only_copies;
    mod quarantine;
    pub(crate) mod refused_hint;
    mod returning_node;
}

/// The harness itself.
mod harness_checks {
    mod determinism;
    mod watchdog;
}

/// The client library, as applications use it.
mod library {
    mod cancellation;
    mod closing;
    mod early_start;
    mod embedded_cluster;
    mod errors;
    mod example_servers;
    mod examples;
    mod extreme_settings;
    mod field_devices;
    mod first_use;
    mod first_write;
    mod import_account;
    mod invitation_file;
    mod loader;
    mod log_crate;
    mod long_pause;
    mod metrics;
    mod serialized;
    mod short_jobs;
    mod slow_links;
    mod spool;
    mod stopped_runtime;
    mod translation;
    mod typed_influxql;
    mod typed_reads;
    mod typed_writes;
    mod write_history;
    mod writer;
}

/// Every stated limit is reached while small requests still work, and one step more is refused.
mod limits {
    mod connections;
    mod counts;
    mod counts_of_bytes;
    mod http;
    mod messages;
    pub(crate) mod notices;
    mod peers;
    mod queries;
    mod requests;
}

/// Nodes that found a cluster, join it, leave it or return to it.
mod membership {
    mod changed_addresses;
    mod copied_directories;
    pub(crate) mod directions;
    mod founding;
    mod killed_members;
    mod leaving;
    mod lost_majority;
    mod lost_revocations;
    mod restored_directories;
    mod restored_history;
    mod twins;
    mod votes;
}

/// Raft, the cluster map, policies and shard groups.
mod metadata {
    mod expired_names;
    mod failover;
    mod grown_groups;
    mod large_groups;
    mod many_fields;
    mod many_measurements;
    mod map_watchers;
    mod policies;
    mod policy_fields;
    mod second_copy;
    mod truncated_groups;
    mod without_majority;
}

/// Shards that change their owners.
mod moves {
    mod copies;
    mod dead_ends;
    mod interrupted;
    mod model;
    mod placement;
    mod remaining_copies;
    mod stale_readers;
    mod surplus_copies;
}

/// Slow and silent nodes, and exhausted budgets.
mod overload {
    mod exhausted_budgets;
    mod failing_node;
    mod mixed_load;
    mod silent_node;
    mod slow_owner;
    pub(crate) mod stopped_node;
}

/// Seeded sequences of faults, simulated in `events` and `network`, and with processes in `chaos`.
mod random_faults {
    mod chaos;
    mod events;
    mod network;
    mod outage;
    mod sick_node;
    mod small_limits;
    mod stalls;
    mod ten_years;
    pub(crate) mod workload;
    mod zones;
}

/// Queries and subscriptions.
mod reads {
    mod aggregates;
    mod changing_cluster;
    mod cut_off_node;
    mod expiring_groups;
    mod lists;
    mod many_shards;
    mod nearest_owners;
    mod pushdown;
    mod queries;
    mod refreshes;
    mod restarted_owner;
    mod subscriptions;
}

/// Replicas that lack rows, and how they get them back.
mod repair {
    mod anti_entropy;
    mod background;
    mod commands;
    mod concurrent_changes;
    mod damaged_shards;
    mod digests;
    mod erased_directories;
    mod interrupted;
    mod lost_records;
    mod marks;
    mod missing_rows;
    mod proved_replicas;
    mod replaced_disks;
    mod silent_loss;
    mod verification;
}

/// A node whose disk or link is slow, hangs or fails.
mod sick_node {
    mod asking;
    pub(crate) mod network_threads;
    mod slow_reads;
    mod stopping;
    mod withdrawal;
}

/// Journals and shard files under crashes and failing disks.
mod storage {
    mod copy_on_write;
    mod damaged_pages;
    mod file_writers;
    mod full_disks;
    mod idle_node;
    mod invalid_parts;
    mod killed_nodes;
    mod many_shards;
    mod real_syncs;
    mod shard_crash;
    mod shard_files;
    mod shard_sync;
    pub(crate) mod sync_order;
    mod torn_journals;
    mod unfinished_writes;
}

/// Consistency levels, and the order of writes.
mod writes {
    mod clock_jumps;
    mod consistency_grid;
    mod consistency_levels;
    mod converged;
    mod corrected_clocks;
    mod durability;
    mod floor_model;
    mod loopback;
    mod order;
    mod order_model;
    mod resend;
    mod series_limit;
    mod shared_calls;
    mod trusted_time;
    mod versions;
    mod wrong_clocks;
    mod years_of_history;
}
