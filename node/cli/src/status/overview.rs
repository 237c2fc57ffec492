//! The status as text: problems first, and then as many details as the screen has room for.
//!
//! Invariants: with a limit on lines, the overview fits into the given size. Each list begins with
//! its worst entries, and says how many it leaves out. Problems get their room before any table
//! does.

use std::cmp::Reverse;

use anstyle::Style;
use console::measure_text_width;
use quorate_protocol::{map::Node, shell};
use quorate_status::{PolicyTotals, Severity, Snapshot, problems};

use super::tables::{
    expiry_line, hints_line, late_syncs, memory_line, move_lines, node_table, policy_table,
    protocol_line, queue_table, title, wrap,
};
use crate::{
    style::{ERROR, GOOD, HEADING, PLAIN, WARNING},
    table::{Table, count, cut, first_few, grouped, printable},
};

/// A line of text and its colour.
pub(super) type StyledLine = (Style, String);

/// The room that the overview may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScreenSize {
    /// None for no limit.
    pub(super) lines: Option<usize>,
    pub(super) columns: usize,
}

/// A list of which the first entries are shown.
struct OverviewSection {
    header: Option<String>,
    /// An entry is shown with all of its lines, or not at all.
    entries: Vec<StyledLine>,
    /// The name of one entry and of several, for the line that counts the hidden ones.
    nouns: (&'static str, &'static str),
    shown: usize,
}

impl OverviewSection {
    fn new(entries: Vec<StyledLine>, nouns: (&'static str, &'static str)) -> Self {
        Self { header: None, entries, nouns, shown: 0 }
    }

    /// The section of a table whose rows have these styles.
    fn of_table(
        table: &Table,
        styles: impl Iterator<Item = Style>,
        nouns: (&'static str, &'static str),
    ) -> Self {
        let text = table.render();
        let mut lines = text.lines().map(str::to_owned);
        let header = lines.next();
        Self { header, ..Self::new(styles.zip(lines).collect(), nouns) }
    }

    /// The visible lines, after an empty one. A section without visible entries has no lines at
    /// all.
    fn lines(&self) -> Vec<StyledLine> {
        if self.shown == 0 {
            return Vec::new();
        }
        let mut lines = vec![(PLAIN, String::new())];
        lines.extend(self.header.clone().map(|header| (HEADING, header)));
        for (style, text) in &self.entries[..self.shown] {
            lines.extend(text.lines().map(|line| (*style, line.to_owned())));
        }
        if let hidden @ 1.. = self.entries.len() - self.shown {
            let noun = if hidden == 1 { self.nouns.0 } else { self.nouns.1 };
            lines.push((PLAIN, format!("  and {} more {noun}", grouped(hidden as u64))));
        }
        lines
    }
}

pub(super) fn overview(status: &Snapshot, size: ScreenSize) -> Vec<StyledLine> {
    let problems = problems(status);
    let mut sections = [
        problem_section(&problems, size.columns),
        node_section(status),
        policy_section(status),
        shard_section(status),
        queue_section(status),
        information_section(status, size.columns),
    ];

    let mut footer = footer(status, size.columns);
    for section in &mut sections {
        section.shown = section.entries.len();
    }
    let needed = 1 + height(&sections, size.columns) + rows(&footer, size.columns);
    if let Some(lines) = size.lines.filter(|lines| needed > *lines) {
        footer.push((PLAIN, "'quorate status --all' shows everything".to_owned()));
        let room = lines.saturating_sub(1 + rows(&footer, size.columns));
        share_lines(&mut sections, room, size.columns);
    }

    let body = sections.iter().flat_map(OverviewSection::lines);
    let all = [headline(status, &problems)].into_iter().chain(body).chain(footer);
    let all = all.map(|(style, text)| (style, printable(&text).into_owned()));
    // Without a limit on lines, nothing is cut: the terminal wraps long lines.
    let Some(mut room) = size.lines else { return all.collect() };

    let visible = all.map_while(|(style, text)| {
        let rows = rows_of_line(&text, size.columns);
        room = room.checked_sub(rows)?;
        let mut text = cut(&text, rows * size.columns);
        if rows > 1 {
            // A redraw clears only the first row of a line, so spaces overwrite the rest of its
            // last row.
            text += &" ".repeat((rows * size.columns).saturating_sub(measure_text_width(&text)));
        }
        Some((style, text))
    });
    visible.collect()
}

/// The rows of the screen that a line takes. A line is cut to one row, unless it is a command: a
/// part of a command could do more than the whole.
fn rows_of_line(text: &str, columns: usize) -> usize {
    let is_command = text.trim_start().starts_with("quorate ")
        || shell::unbreakable_pieces(text).next().is_some_and(|piece| piece.contains(' '));
    if is_command { measure_text_width(text).div_ceil(columns.max(1)) } else { 1 }
}

fn rows(lines: &[StyledLine], columns: usize) -> usize {
    lines.iter().map(|(_, text)| rows_of_line(text, columns)).sum()
}

fn height(sections: &[OverviewSection], columns: usize) -> usize {
    sections.iter().map(|section| rows(&section.lines(), columns)).sum()
}

/// Decides how many entries of each section are shown: first the problems, then the nodes and the
/// information, then the others in turn.
fn share_lines(sections: &mut [OverviewSection; 6], room: usize, columns: usize) {
    for section in sections.iter_mut() {
        section.shown = 0;
    }
    // The worst problem is shown even on a tiny screen, where it pushes the footer out.
    sections[0].shown = sections[0].entries.len().min(1);
    let mut grow = |index: usize| {
        sections[index].shown += 1;
        let is_valid = sections[index].shown <= sections[index].entries.len();
        let fits = is_valid && height(sections, columns) <= room;
        sections[index].shown -= usize::from(!fits);
        fits
    };
    while grow(0) {}
    while grow(1) {}
    while grow(5) {}
    while grow(2) | grow(3) | grow(4) {}
}

fn headline(status: &Snapshot, problems: &[(Severity, String)]) -> StyledLine {
    let (style, verdict) = match problems.first() {
        None => (GOOD, "healthy".to_owned()),
        Some((worst, _)) => (colour(*worst).bold(), count(problems.len(), "problem", "problems")),
    };
    (style, format!("{}: {verdict}", title(status)))
}

const fn colour(severity: Severity) -> Style {
    match severity {
        Severity::Error => ERROR,
        Severity::Warning => WARNING,
    }
}

fn problem_section(problems: &[(Severity, String)], columns: usize) -> OverviewSection {
    let entry = |(severity, text): &(Severity, String)| {
        let label = severity.word();
        (colour(*severity), wrap(&format!("{label}: {}", printable(text)), columns))
    };
    OverviewSection::new(problems.iter().map(entry).collect(), ("problem", "problems"))
}

fn information_section(status: &Snapshot, columns: usize) -> OverviewSection {
    let entry = |text: &String| (PLAIN, wrap(&format!("note: {}", printable(text)), columns));
    OverviewSection::new(status.information().iter().map(entry).collect(), ("note", "notes"))
}

fn node_section(status: &Snapshot) -> OverviewSection {
    let works = |node: &&Node| status.survey.answer(node.id).is_some_and(|answer| !answer.poisoned);
    let mut nodes: Vec<&Node> = status.survey.map.active_nodes().collect();
    nodes.sort_by_key(works);
    let styles = nodes.iter().map(|node| if works(node) { PLAIN } else { ERROR });
    OverviewSection::of_table(&node_table(status, nodes.iter().copied()), styles, ("node", "nodes"))
}

fn policy_section(status: &Snapshot) -> OverviewSection {
    let mut policies = status.policy_totals();
    policies.sort_by_key(|(_, totals)| {
        Reverse((totals.without_quorum, totals.replicas - totals.sound))
    });
    let styles = policies.iter().map(|(_, totals)| match totals {
        PolicyTotals { without_quorum: 1.., .. } => ERROR,
        _ if totals.sound < totals.replicas => WARNING,
        _ => PLAIN,
    });
    OverviewSection::of_table(&policy_table(&policies), styles, ("policy", "policies"))
}

fn shard_section(status: &Snapshot) -> OverviewSection {
    let entries = status.unsound_shards().into_iter().map(|line| (PLAIN, line)).collect();
    let header = Some("shards with replicas that are not in sync".to_owned());
    OverviewSection { header, ..OverviewSection::new(entries, ("shard", "shards")) }
}

fn queue_section(status: &Snapshot) -> OverviewSection {
    let queues = status.open_queues();
    let styles = queues.iter().map(|(holder, queue)| {
        if status.survey.quarantined_now(*holder, queue) > 0 { WARNING } else { PLAIN }
    });
    OverviewSection::of_table(&queue_table(status, &queues), styles, ("queue", "queues"))
}

/// The totals, which also count the entries that the sections leave out.
fn footer(status: &Snapshot, columns: usize) -> Vec<StyledLine> {
    let survey = &status.survey;
    let policies = status.policy_totals();
    let sum =
        |of: fn(&PolicyTotals) -> u64| policies.iter().map(|(_, totals)| of(totals)).sum::<u64>();
    let totals = format!(
        "{} of {} up; {}, {}; {} of {} in sync",
        survey.answers().count(),
        count(survey.nodes.len(), "node", "nodes"),
        count(survey.map.databases.len(), "database", "databases"),
        count(sum(|totals| totals.shards) as usize, "shard", "shards"),
        grouped(sum(|totals| totals.sound)),
        count(sum(|totals| totals.replicas) as usize, "replica", "replicas"),
    );

    let hints = if !survey.complete() {
        hints_line(status) + ", on nodes that are up"
    } else if survey.hints().accepted == 0 {
        "hints: none; no node keeps writes that another has missed".to_owned()
    } else {
        hints_line(status)
    };

    let mut lines = vec![String::new(), totals, hints];
    let late: Vec<String> =
        late_syncs(status).map(|(node, ms)| format!("{ms} ms on {node}")).collect();
    if !late.is_empty() {
        lines.push(format!("a power cut can lose the last {}", first_few(&late, 2)));
    }
    lines.extend(protocol_line(status));
    lines.extend(memory_line(status));
    lines.extend(expiry_line(status));
    for line in move_lines(status) {
        lines.extend(wrap(&line, columns).trim_start().lines().map(str::to_owned));
    }

    lines.into_iter().map(|line| (PLAIN, line)).collect()
}
