//! What `rewrite`, `delete --where` and `cq backfill` say about the results of continuous queries.
//!
//! Invariant: there is one line for each query, and one for each reason why some of its results may
//! be wrong.

use std::ops::Range;

use quorate_protocol::{name::shell_word, shell};
use quorate_rewrite::{Conversion, QueryReport, Remark};
use serde_json::{Value, json};

use crate::{delete::connection, query::tags::option, table::count, time::format_time};

/// The most ranges of windows that a line of text lists.
const MAX_LISTED_RANGES: usize = 5;

/// Whether a command has changed the results, or only shows what it would do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdviceTense {
    Planned,
    Done,
}

pub(crate) fn result_lines(reports: &[QueryReport], tense: AdviceTense) -> Vec<String> {
    let mut lines = Vec::new();
    for report in reports {
        let name = shell_word(&report.name);
        let computed = results(report.computed);
        match (tense, report.computed, report.removed) {
            (_, 0, 0) => {}
            (AdviceTense::Planned, ..) => {
                lines.push(format!("{name}: {computed} would be computed again"))
            }
            (AdviceTense::Done, _, 0) => lines.push(format!("{name}: {computed} computed again")),
            (AdviceTense::Done, _, removed) => lines.push(format!(
                "{name}: {computed} computed again, and {removed} without points removed"
            )),
        }
        lines.extend(report.remarks.iter().map(|remark| remark_line(report, remark)));
    }
    lines
}

/// Adds the reports to the JSON of a command.
pub(crate) fn add_results(json: &mut Value, reports: &[QueryReport]) {
    let counts = reports.iter().map(|QueryReport { database, name, computed, removed, .. }| {
        json!({"database": database, "name": name, "computed": computed, "removed": removed})
    });
    json["recomputed"] = counts.collect();

    for (key, stays) in [("left_out", true), ("notes_on_results", false)] {
        let remarks = reports.iter().flat_map(|report| {
            let own = report.remarks.iter().filter(move |remark| remark.stays == stays);
            own.map(move |remark| remark_json(report, remark))
        });
        json[key] = remarks.collect();
    }
}

/// The query is the only sender of its results, and it stores none until they are converted.
pub(crate) fn conversion_command(conversion: &Conversion) -> String {
    let Conversion { place: (database, policy), measurement, field, kind } = conversion;
    let flags = format!(
        "{}{}{} --as {} --senders-stopped{}",
        option("--rp", policy),
        option("--measurement", measurement),
        option("--field", field),
        kind.name(),
        connection()
    );
    format!("quorate rewrite {}", shell::arguments(&[database], &flags))
}

pub(super) fn results(number: u64) -> String {
    count(number as usize, "result", "results")
}

fn remark_line(report: &QueryReport, remark: &Remark) -> String {
    let Remark { series, fields, windows, why, .. } = remark;
    let verb = match (remark.stays, remark.count) {
        (false, _) => "may be wrong",
        (true, 1) => "stays",
        (true, _) => "stay",
    };

    let describe = |times: &Range<i64>| {
        format!("from {} to {}", format_time(times.start), format_time(times.end))
    };
    let times = match &windows[..] {
        [first, .., last] if windows.len() > MAX_LISTED_RANGES => {
            format!("in {} ranges {}", windows.len(), describe(&(first.start..last.end)))
        }
        _ => windows.iter().map(describe).collect::<Vec<_>>().join(", "),
    };

    let series = match &series[..] {
        [only] => format!("{only:?}"),
        all => format!("{} series", all.len()),
    };
    format!(
        "{}: {} {verb}, because {why}: {times} (field{} {} of {series} in policy {:?})",
        shell_word(&report.name),
        results(remark.count),
        if fields.len() == 1 { "" } else { "s" },
        fields.join(", "),
        report.policy
    )
}

fn remark_json(report: &QueryReport, remark: &Remark) -> Value {
    let Remark { count, series, fields, windows, why, .. } = remark;
    let windows: Vec<Value> =
        windows.iter().map(|times| json!({"from": times.start, "to": times.end})).collect();
    json!({
        "database": report.database, "name": report.name, "policy": report.policy, "results": count,
        "series": series, "fields": fields, "windows": windows, "why": why,
    })
}
