//! `quorate shard ls`: lists the shards of all databases with their time range, owners and size,
//! and says when their replicas were last proved equal.

use quorate_client::Env;
use quorate_protocol::message::ShardState;
use quorate_status::{Health, STATUS_TIMEOUT, Survey};
use serde_json::{Value, json};

use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{Table, bytes, grouped},
    time::format_time,
};

/// Scripts read columns by position, so new columns go at the end.
const HEADER: [&str; 10] = [
    ">id", "database", "policy", "from", "replicas", ">series", ">runs", ">size", "state",
    ">proved",
];

/// The age of a moment, in its largest whole unit.
fn ago(now_ns: u64, then_ns: i64) -> String {
    let seconds = now_ns.saturating_sub(then_ns.unsigned_abs()) / 1_000_000_000;
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds >= *length).unwrap_or((1, 's'));
    format!("{}{unit} ago", seconds / length)
}

pub(super) async fn run(connect: ConnectFlags, env: Env) -> Result<(), Fail> {
    let client = connect.open(&env).await?;
    let (survey, states) = Survey::with_replicas(&client, STATUS_TIMEOUT).await;
    client.close().await;

    let mut out = Output::new();
    let now = env.clock.wall_ns();
    let mut table = Table::new(&HEADER).with_max_width(100);
    let name = |id| survey.name(id);

    for place in survey.map.shards() {
        let group = place.group;
        let shard = place.shard;
        let replicas = || shard.owners.iter().map(|node| (*node, states.of(*node, shard.id)));

        if connect.json {
            let replicas: Vec<Value> = replicas()
                .map(|(node, (state, health))| {
                    let behind = states.behind(node, shard.id);
                    json!({
                        "node": node,
                        "name": name(node),
                        "state": health.word(),
                        "behind": behind.is_behind(),
                        "hints": behind.hints,
                        "marks": behind.marks,
                        "compared": !states.is_uncompared(node, shard),
                        "proved": states.proved(node, shard.id),
                        "series": state.map(|state| state.series),
                        "runs": state.map(|state| state.runs),
                        "bytes": state.map(|state| state.bytes),
                        "fresh_bytes": state.map(|state| state.fresh_bytes),
                    })
                })
                .collect();
            out.json(&json!({
                "id": shard.id,
                "database": place.database.name,
                "policy": place.policy.name,
                "group": group.id,
                "start": group.start,
                "end": group.end,
                "epoch": shard.epoch,
                "owners": shard.owners,
                "proved_equal": states.proved_equal(shard),
                "replicas": replicas,
            }))?;
            continue;
        }

        let is_unknown = replicas().all(|(_, (_, health))| health == Health::Down);
        let most = |of: fn(&ShardState) -> u64, format: fn(u64) -> String| {
            let most = replicas().filter_map(|(_, (state, _))| state.map(of)).max();
            if is_unknown { "-".to_owned() } else { format(most.unwrap_or_default()) }
        };
        let owners: Vec<String> = shard.owners.iter().map(|id| name(*id)).collect();
        let faults: Vec<String> = replicas()
            .filter_map(|(node, (_, health))| {
                let word = states.fault(node, shard, health)?;
                Some(format!("{} {word}", name(node)))
            })
            .collect();

        table.row([
            shard.id.to_string(),
            place.database.name.clone(),
            place.policy.name.clone(),
            format_time(group.start).trim_end_matches("T00:00:00Z").to_owned(),
            owners.join(","),
            most(|state| state.series, grouped),
            most(|state| state.runs, grouped),
            most(|state| state.bytes, bytes),
            if faults.is_empty() { "ok".to_owned() } else { faults.join(", ") },
            states.proved_equal(shard).map_or_else(|| "-".to_owned(), |proved| ago(now, proved)),
        ]);
    }

    if !connect.json {
        out.table(&table)?;
    }
    out.flush()
}
