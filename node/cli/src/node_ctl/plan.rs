//! Shows a plan of moves, as text or as JSON.
//!
//! Invariant: the text fits on one screen in a small cluster. It lists only the first moves, but
//! its sums count them all.

use quorate_client::admin::{MovePlan, PlannedMove};
use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, MoveStep},
    shell,
};
use quorate_status::describe_moves;

use crate::{
    fail::Fail,
    output::Output,
    table::{Table, bytes, count, grouped, printable_lines},
    time::format_duration,
};

/// Maximum number of moves in the text.
const MAX_LISTED_MOVES: usize = 12;

/// The occasion on which a plan is shown.
#[derive(Clone, Copy, Debug)]
pub(super) enum PlanOccasion<'a> {
    /// A wish was recorded, and this sentence says which.
    Wish(&'a str),
    DryRun,
    State,
    /// One of many reports in a log, which leaves the tables out.
    Progress,
}

pub(super) fn print(
    plan: &MovePlan,
    map: &ClusterMap,
    occasion: PlanOccasion<'_>,
    json: bool,
) -> Result<(), Fail> {
    let mut out = Output::new();
    if json {
        let mut object = describe_moves(plan, map);
        object["dry_run"] = matches!(occasion, PlanOccasion::DryRun).into();
        out.json(&object)?;
    } else {
        out.bytes(text(plan, map, occasion).as_bytes())?;
    }
    out.flush()
}

/// The plan in lines, with control characters shown as text.
pub(super) fn text(plan: &MovePlan, map: &ClusterMap, occasion: PlanOccasion<'_>) -> String {
    let mut lines = Vec::new();
    if plan.count > 0 && !matches!(occasion, PlanOccasion::Progress) {
        lines.extend([moves_table(plan, map), nodes_table(plan, map)]);
    }
    if matches!(occasion, PlanOccasion::State) {
        lines.extend(describe_requests(plan, map));
    }
    lines.extend(waits(plan));
    match occasion {
        PlanOccasion::DryRun => lines.push(format!("dry run: {}", summary(plan))),
        PlanOccasion::Wish(done) => lines.push(format!("{done}; {}", summary(plan))),
        PlanOccasion::State | PlanOccasion::Progress => lines.push(summary(plan)),
    }
    if matches!(occasion, PlanOccasion::Wish(_)) && plan.count > 0 {
        lines.push("'quorate node-ctl moves --watch' shows the progress".to_owned());
    }
    printable_lines(&(lines.join("\n") + "\n")).into_owned()
}

/// What is left to do, in a few words.
pub(crate) fn summary(plan: &MovePlan) -> String {
    if plan.count == 0 {
        let text = if plan.obstacles.is_empty() { "is to move" } else { "can move at present" };
        return format!("no shard {text}");
    }
    let moves = count(usize::try_from(plan.count).unwrap_or(usize::MAX), "move", "moves");
    let time = format_duration(plan.seconds.max(1).saturating_mul(1_000_000_000));
    format!("{moves} with {} to copy, in about {time}", bytes(plan.bytes))
}

/// What holds moves up, or keeps them from being planned.
pub(crate) fn waits(plan: &MovePlan) -> Vec<String> {
    let waiting = plan.moves.iter().filter_map(|planned| {
        Some(format!("shard {} waits: {}", planned.shard, planned.waits_for.as_ref()?))
    });
    waiting.take(MAX_LISTED_MOVES).chain(plan.obstacles.iter().cloned()).collect()
}

fn describe_requests(plan: &MovePlan, map: &ClusterMap) -> Vec<String> {
    let draining = plan.draining.iter().map(|draining| {
        let name = map.name_of(draining.node);
        if draining.leave {
            format!("node {name} leaves once it is empty")
        } else {
            format!(
                "node {name} gets no shards until 'quorate node-ctl drain {}'",
                shell::arguments(&[&name], "--stop")
            )
        }
    });
    draining.chain(plan.rebalance.then(|| "a rebalance is under way".to_owned())).collect()
}

fn moves_table(plan: &MovePlan, map: &ClusterMap) -> String {
    let name = |node: Option<NodeId>| node.map_or("-".to_owned(), |node| map.name_of(node));
    let mut table = Table::new(&[">shard", "database", "from", "to", "reason", ">size", "step"]);
    for planned in plan.moves.iter().take(MAX_LISTED_MOVES) {
        let database = map.shard(planned.shard).map(|place| place.database.name.clone());
        table.row([
            planned.shard.to_string(),
            database.unwrap_or_default(),
            name(planned.from),
            name(planned.to),
            planned.reason.name().to_owned(),
            bytes(planned.bytes),
            step(planned),
        ]);
    }
    match plan.count.saturating_sub(MAX_LISTED_MOVES as u64) {
        0 => table.render(),
        more => format!("{}and {} more\n", table.render(), grouped(more)),
    }
}

fn step(planned: &PlannedMove) -> String {
    match planned.step {
        None => "planned".to_owned(),
        Some(MoveStep::Filling) => {
            let percent = planned.copied_bytes.saturating_mul(100) / planned.bytes.max(1);
            format!("filling {}%", percent.min(99))
        }
        Some(step) => step.name().to_owned(),
    }
}

fn nodes_table(plan: &MovePlan, map: &ClusterMap) -> String {
    let free = |free: Option<u64>| free.map_or("unknown".to_owned(), bytes);
    let mut table = Table::new(&["node", ">data", ">afterwards", ">free disk", ">afterwards"]);
    for node in &plan.nodes {
        table.row([
            map.name_of(node.node),
            bytes(node.bytes),
            bytes(node.bytes_after),
            free(node.free_bytes),
            free(node.free_bytes_after),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::ShardId, map::MoveReason};

    use super::*;

    #[test]
    fn a_long_plan_shows_its_first_moves_and_all_its_sums() {
        let planned = |shard| PlannedMove {
            shard: ShardId(shard),
            from: None,
            to: Some(NodeId(2)),
            reason: MoveReason::LostCopy,
            step: (shard == 1).then_some(MoveStep::Filling),
            bytes: 2_048,
            copied_bytes: 512,
            waits_for: (shard == 1).then(|| "node \x1b is down".to_owned()),
        };
        let moves = (1..=20).map(planned).collect();
        let plan =
            MovePlan { moves, count: 2_000, bytes: 3 << 30, seconds: 90, ..MovePlan::default() };
        let text = text(&plan, &ClusterMap::default(), PlanOccasion::DryRun);
        for part in ["filling 25%", "and 1,988 more", r"shard 1 waits: node \u{1b} is down"] {
            assert!(text.contains(part), "{text}");
        }
        assert!(
            text.ends_with("dry run: 2,000 moves with 3.0 GiB to copy, in about 1m30s\n"),
            "{text}"
        );
    }
}
