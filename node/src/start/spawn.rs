//! Spawns the background tasks of all modules, and hands each the handles that it needs.
//!
//! Invariant: every task belongs to the tracker of the node's context, and ends when the node
//! stops.

use std::sync::Arc;

use super::metadata_copy;
use crate::{
    anti_entropy, hint_delivery, leaving,
    members::{
        catch_up, cluster_file, contact, duplicates, lost_revocations, new_id, refused_recovery,
        rewrite_lost_shards, stale_directory, succession,
    },
    repair,
    service::NodeServices,
    tasks::{
        self, checksums, forgetting, grown_groups, large_groups, lifecycle, moves, notices,
        schemas, truncate, verify, withdrawal,
    },
};

/// Starts everything that runs for as long as the node does.
pub(super) fn spawn_tasks(services: &Arc<NodeServices>) {
    let NodeServices { cx, shards, handoff, marks, replicas, membership, repairs, .. } =
        &**services;
    cx.spawn(tasks::follow_map(Arc::clone(cx)));

    cx.spawn(ask_members(Arc::clone(services)));
    cx.spawn(stale_directory::keep_saved(Arc::clone(membership)));
    cx.spawn(tasks::directory::watch(
        Arc::clone(cx),
        Arc::clone(&services.data),
        Arc::clone(membership),
    ));

    cx.spawn(tasks::save_trusted_time(Arc::clone(cx), Arc::clone(&services.data)));
    cx.spawn(tasks::follow_floor(Arc::clone(replicas)));
    cx.spawn(tasks::follow_subscriptions(Arc::clone(replicas)));
    cx.spawn(tasks::housekeeping(Arc::clone(replicas)));
    cx.spawn(tasks::expire_hints(Arc::clone(cx), Arc::clone(handoff), Arc::clone(marks)));
    cx.spawn(tasks::hint_space::run(Arc::clone(cx), Arc::clone(handoff), Arc::clone(marks)));

    if let Some(report) = metadata_copy::report(services) {
        cx.spawn(report);
    }
    cx.spawn(repair::oversized::task(Arc::clone(repairs), &services.data));
    cx.spawn(repair::damage::keep_marks(Arc::clone(repairs)));
    cx.spawn(repair::marks::work_off(Arc::clone(repairs)));
    cx.spawn(repair::reset::run(Arc::clone(repairs)));
    cx.spawn(repair::lost::report(Arc::clone(repairs)));
    cx.spawn(repair::rebuild::run_rebuilds(Arc::clone(repairs)));
    cx.spawn(repair::moves::run(Arc::clone(repairs)));
    cx.spawn(repair::surplus::run(Arc::clone(repairs)));
    cx.spawn(checksums::keep(shards.clone()));

    let synced = Arc::clone(replicas);
    cx.spawn(async move { synced.journal.keep_synced().await });
    let watched = Arc::clone(services);
    cx.spawn(notices::watch(cx.ticks(), move || watched.notices()));
    cx.spawn(hint_delivery::run(Arc::clone(&services.deliveries)));
    cx.spawn(leaving::run(Arc::clone(&services.departure)));

    cx.spawn(duplicates::watch(Arc::clone(membership)));
    cx.spawn(succession::watch(Arc::clone(membership)));
    cx.spawn(refused_recovery::watch(Arc::clone(membership)));
    cx.spawn(catch_up::run(Arc::clone(membership)));
    cx.spawn(new_id::ask(Arc::clone(membership)));
    cx.spawn(rewrite_lost_shards::watch(Arc::clone(membership)));
    cx.spawn(lost_revocations::run(Arc::clone(membership)));
    cx.spawn(cluster_file::keep(Arc::clone(membership)));

    cx.spawn(lifecycle::expire(Arc::clone(cx)));
    cx.spawn(lifecycle::precreate(Arc::clone(cx), shards.clone()));
    cx.spawn(truncate::answer(Arc::clone(cx), Arc::clone(replicas), Arc::clone(handoff)));
    cx.spawn(tasks::strays::run(Arc::clone(replicas), Arc::clone(membership)));
    cx.spawn(truncate::reopen(Arc::clone(cx)));
    cx.spawn(large_groups::end_early(Arc::clone(cx), shards.clone()));
    cx.spawn(grown_groups::collect_sizes(Arc::clone(cx), shards.clone()));
    cx.spawn(grown_groups::end_outdated(Arc::clone(cx), shards.clone()));

    cx.spawn(moves::lead::run(Arc::clone(&services.moves)));
    cx.spawn(moves::inherit_drains::run(Arc::clone(cx), Arc::clone(membership)));
    cx.spawn(moves::low_space::run(Arc::clone(&services.moves), Arc::clone(&services.space_trend)));

    cx.spawn(verify::run(Arc::clone(cx), shards.clone()));
    cx.spawn(schemas::run(Arc::clone(&services.schemas)));
    cx.spawn(forgetting::run(Arc::clone(&services.field_gc)));

    cx.spawn(cx.disk.clone().run());
    cx.spawn(withdrawal::run(Arc::clone(&services.disk_health)));
    cx.spawn(withdrawal::probe::run(Arc::clone(&services.disk_health)));
    cx.spawn(withdrawal::slow_leader::run(Arc::clone(cx)));
    cx.spawn(withdrawal::slow_reads::sample(Arc::clone(&services.disk_health)));
    cx.spawn(withdrawal::slow_reads::compare(Arc::clone(&services.disk_health)));

    shards.keep_reserve();
    shards.start();
}

/// Runs the three loops that a new connection wakes. They share one task, so that their requests
/// always go out in the same order. Separate tasks would wake in a random order, and a simulation
/// would not be repeatable.
async fn ask_members(services: Arc<NodeServices>) {
    let clocks = tasks::follow_clocks(&services.cx);
    let contacts = contact::run(Arc::clone(&services.membership));
    let comparisons = anti_entropy::rounds::run(Arc::clone(&services.anti_entropy));
    tokio::join!(biased; clocks, contacts, comparisons);
}
