//! The tables and lines of which the overview consists.
//!
//! Invariant: while a node is down, no line makes a claim about all nodes.

use quorate_certs::validity::Validity;
use quorate_memory::format_size;
use quorate_protocol::{id::NodeId, map::Node, message::QueueStatus, shell};
use quorate_status::{PolicyName, PolicyTotals, Snapshot};

use crate::{
    node_ctl::plan,
    table::{Table, bytes, grouped},
    time::format_time,
};

/// Maximum number of moves of which the status says what they wait for.
const LISTED_WAITS: usize = 3;

/// The first line: the names of the cluster and of its leader.
pub(super) fn title(status: &Snapshot) -> String {
    let survey = &status.survey;
    let leader = survey.leader().map_or_else(|| "none".to_owned(), |id| survey.name(id));
    format!("cluster '{}', leader {leader}", survey.map.name)
}

/// The table of these nodes.
pub(super) fn node_table<'a>(
    status: &Snapshot,
    nodes: impl IntoIterator<Item = &'a Node>,
) -> Table {
    let header = [">id", "name", "address", "zone", "state", "role", ">lag", "version"];
    let mut table = Table::new(&header);
    for node in nodes {
        let answer = status.survey.answer(node.id);
        let state = match answer {
            None => "down",
            Some(answer) if answer.poisoned => "poisoned",
            Some(_) => "up",
        };
        table.row([
            node.id.to_string(),
            node.name.clone(),
            node.addr.clone(),
            node.zone.clone().unwrap_or_default(),
            state.to_owned(),
            answer.map_or("", |answer| answer.role.name()).to_owned(),
            status.survey.lag(node.id).map(grouped).unwrap_or_default(),
            answer.map(|answer| answer.version.clone()).unwrap_or_default(),
        ]);
    }
    table
}

/// The table of these queues.
pub(super) fn queue_table(status: &Snapshot, queues: &[(NodeId, &QueueStatus)]) -> Table {
    let mut table = Table::new(&["hints on", "for", ">pending", ">quarantined", ">size", "oldest"]);
    for (holder, queue) in queues {
        let oldest = i64::try_from(queue.oldest_ns).unwrap_or(i64::MAX);
        table.row([
            status.survey.name(*holder),
            status.survey.name(queue.target),
            grouped(queue.pending),
            grouped(status.survey.quarantined_now(*holder, queue)),
            bytes(status.survey.queue_size(*holder, queue)),
            if oldest == 0 { String::new() } else { format_time(oldest) },
        ]);
    }
    table
}

/// The protocol of the nodes, with their names if they differ.
pub(super) fn protocol_line(status: &Snapshot) -> Option<String> {
    let survey = &status.survey;
    let mut speakers = std::collections::BTreeMap::<_, Vec<_>>::new();
    for (node, minor) in &survey.minors {
        speakers.entry(*minor).or_default().push(survey.name(*node));
    }
    let with_names = |(minor, names): (&u16, &Vec<String>)| match speakers.len() {
        1 => format!("1.{minor}"),
        _ => format!("1.{minor} ({})", crate::table::first_few(names, 2)),
    };
    let all: Vec<_> = speakers.iter().map(with_names).collect();
    (!all.is_empty()).then(|| format!("protocol: {}", all.join(", ")))
}

/// The totals of all hint queues.
pub(super) fn hints_line(status: &Snapshot) -> String {
    let sum = status.survey.hints();
    let [pending, delivered, accepted] = [sum.pending, sum.delivered, sum.accepted].map(grouped);
    format!("hints: {pending} pending, {delivered} delivered of {accepted} accepted")
}

/// The moves that are left with what the first of them wait for, or else whether a rebalance would
/// help.
pub(super) fn move_lines(status: &Snapshot) -> Vec<String> {
    let Some(moves) = status.moves.as_ref().filter(|moves| moves.count > 0) else {
        return Vec::from_iter(status.rebalance_advice());
    };
    let summary = format!("moves: {}; see 'quorate node-ctl moves'", plan::summary(moves));
    let waits = plan::waits(moves).into_iter().filter(|line| !moves.obstacles.contains(line));
    [summary].into_iter().chain(waits.take(LISTED_WAITS)).collect()
}

/// The nodes whose acknowledged writes a power cut can lose, with their sync intervals in
/// milliseconds.
pub(super) fn late_syncs(status: &Snapshot) -> impl Iterator<Item = (&str, u64)> {
    status.survey.map.active_nodes().filter_map(|node| {
        let interval = status.survey.answer(node.id)?.sync_interval_ms;
        (interval > 0).then_some((&node.name[..], u64::from(interval)))
    })
}

/// Names the node whose certificate expires first.
pub(super) fn expiry_line(status: &Snapshot) -> Option<String> {
    let ends = status.survey.answers().map(|node| (node.certificate_expires_s, node.node));
    let (seconds, node) = ends.min()?;
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    if seconds >= Validity::ALWAYS.not_after.0 {
        let line = "certificates: the nodes' certificates never expire";
        return status.survey.complete().then(|| line.to_owned());
    }
    let at = seconds.saturating_mul(1_000_000_000);
    let name = status.survey.name(node);
    // A node that is down may have a certificate that expires earlier.
    let which = if status.survey.complete() { "the next one" } else { "one" };
    Some(format!("certificates: {which} expires on {} (node {name})", format_time(at)))
}

/// Names the node that uses the largest share of its memory.
pub(super) fn memory_line(status: &Snapshot) -> Option<String> {
    let all = &status.survey.memory;
    let (node, memory) = all
        .iter()
        .max_by_key(|(_, memory)| memory.used.saturating_mul(1_000) / memory.limit.max(1))?;
    let [used, limit] = [memory.used, memory.limit].map(format_size);
    let is_largest = all.len() > 1 && status.survey.complete();
    let others = if is_largest { "; no node uses a larger share" } else { "" };
    Some(format!("memory: {} uses {used} of {limit}{others}", status.survey.name(*node)))
}

/// The table of these policies.
pub(super) fn policy_table(policies: &[(PolicyName<'_>, PolicyTotals)]) -> Table {
    let mut table = Table::new(&[
        "database",
        "policy",
        ">groups",
        ">shards",
        ">replicas",
        ">in sync",
        ">behind",
        ">no quorum",
    ]);
    for ((database, policy), totals) in policies {
        table.row([
            (*database).to_owned(),
            (*policy).to_owned(),
            grouped(totals.groups),
            grouped(totals.shards),
            grouped(totals.replicas),
            grouped(totals.sound),
            grouped(totals.behind),
            grouped(totals.without_quorum),
        ]);
    }
    table
}

/// Breaks text into indented lines of at most `width` columns. A command stays on one line, however
/// long it is.
pub(super) fn wrap(text: &str, width: usize) -> String {
    let mut out = String::from(" ");
    let mut column = 1;
    for word in shell::unbreakable_pieces(text) {
        let length = console::measure_text_width(word);
        if column + 1 + length > width && column > 4 {
            out.push_str("\n   ");
            column = 3;
        }
        out.push(' ');
        out.push_str(word);
        column += 1 + length;
    }
    out
}
