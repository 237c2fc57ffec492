//! The status as plain text, for pipes and files. Scripts read it, so its form stays as it was
//! released.
//!
//! Invariant: with ordinary names no line is wider than 80 columns. Only the first problems of each
//! kind are listed.

use std::collections::BTreeMap;

use quorate_protocol::shell;
use quorate_status::Snapshot;

use super::tables::{
    expiry_line, hints_line, late_syncs, memory_line, move_lines, node_table, policy_table,
    protocol_line, queue_table, title, wrap,
};
use crate::table::{WIDTH, count, cut};

/// Maximum number of listed nodes that are down, of unsound shards, and of hint queues.
const MAX_LISTED: usize = 10;

pub(super) fn report(status: &Snapshot) -> String {
    let late = late_syncs(status).map(|(node, ms)| {
        truncate_line(&format!(
            "note: {node} acknowledges writes before fsync, which runs every {ms} ms"
        ))
    });
    let last = [protocol_line(status), memory_line(status), expiry_line(status)];
    let notes: String = late.chain(last.iter().flatten().map(|line| truncate_line(line))).collect();
    let title = title(status);
    let nodes = nodes(status);
    let shards = shards(status);
    format!("{title}\n\n{nodes}\n{shards}\n{}{notes}", hints(status))
}

/// The table of nodes, followed by the reasons of those that are down, the directions that fail,
/// the notices, and the nodes that are joining.
fn nodes(status: &Snapshot) -> String {
    let survey = &status.survey;
    let mut text = node_table(status, survey.map.active_nodes()).render();
    let down = survey.reasons.iter().take(MAX_LISTED);
    text.extend(down.map(|(node, why)| paragraph(&format!("  {}: {why}", survey.name(*node)))));
    text.extend(survey.unreached().iter().map(|line| paragraph(line)));
    let information = status.information();
    let notices = status.notices().into_iter().filter(|(notice, _)| !information.contains(notice));
    text.extend(notices.map(|(notice, _)| paragraph(&notice)));
    text.extend(information.iter().map(|line| paragraph(&format!("note: {line}"))));
    text.extend(survey.joining.iter().map(|name| format!("  {name} is joining\n")));
    text.extend(survey.unfinished_upgrade().as_deref().map(paragraph));
    text
}

fn shards(status: &Snapshot) -> String {
    let policies = status.policy_totals();
    if policies.is_empty() {
        return "no shards yet: the first writes create them\n".to_owned();
    }
    let mut text = policy_table(&policies).render();
    let unsound = status.unsound_shards();
    text.extend(unsound.iter().take(MAX_LISTED).map(|line| truncate_line(line)));
    text += &more(unsound.len(), "quorate shard ls");
    text += &missing_copies(status);
    text.extend(status.uncompared_line().as_deref().map(paragraph));
    let obstacles = status.moves.iter().flat_map(|moves| &moves.obstacles);
    text.extend(move_lines(status).iter().chain(obstacles).map(|line| paragraph(line)));
    text
}

/// Lists the policies with shards that have fewer copies than the policy wants, even if those
/// copies are sound.
fn missing_copies(status: &Snapshot) -> String {
    let map = &status.survey.map;
    let mut counts: BTreeMap<(&str, &str, u32, usize), usize> = BTreeMap::new();
    for place in map.shards().filter(|place| status.missing_copies(place) > 0) {
        let policy = place.policy;
        let copies = place.shard.owners.len();
        let key = (&place.database.name[..], &policy.name[..], policy.replication, copies);
        *counts.entry(key).or_default() += 1;
    }
    let lines = counts.into_iter().map(|((database, policy, wanted, copies), shards)| {
        let remedy = if map.active_nodes().count() < wanted as usize {
            format!("add nodes until there are {wanted} ('quorate invite', then 'quorate join')")
        } else {
            let options = format!("--replication {wanted} --existing");
            let arguments = shell::arguments(&[database, policy], &options);
            format!(
                "if 'quorate node-ctl moves' plans no copies, run 'quorate rp alter {arguments}'"
            )
        };
        let shards = count(shards, "shard", "shards");
        paragraph(&format!(
            "{database}.{policy}: {shards} with {copies} of the {wanted} copies that the policy wants; {remedy}"
        ))
    });
    lines.collect()
}

fn hints(status: &Snapshot) -> String {
    let queues = status.open_queues();
    let mut text = String::new();
    if !queues.is_empty() {
        let table = queue_table(status, &queues[..queues.len().min(MAX_LISTED)]);
        text = format!("{}{}\n", table.render(), more(queues.len(), "quorate hints ls"));
    }
    text += &(hints_line(status) + "\n");
    if !status.survey.complete() {
        text += "note: nodes that are down may keep more hints\n";
    }
    text
}

fn more(all: usize, command: &str) -> String {
    match all.saturating_sub(MAX_LISTED) {
        0 => String::new(),
        more => format!("  and {more} more: see '{command}'\n"),
    }
}

fn paragraph(text: &str) -> String {
    wrap(text, WIDTH) + "\n"
}

/// One line, cut if it is too wide.
fn truncate_line(line: &str) -> String {
    cut(line, WIDTH) + "\n"
}
