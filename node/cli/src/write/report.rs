//! The final report of `write` and `hints import`: a sentence or JSON, warnings, and the exit code.
//!
//! Invariant: the command succeeds only if every line was written.

use std::path::Path;

use quorate_influxql::mixed_types::REMEDY;
use quorate_loader::{Precision, Report, Tally};
use serde_json::{Value, json};

use crate::{
    fail::Fail,
    table::{count, grouped, round},
    time::format_time,
};

/// The counts for `--json`.
pub(crate) fn describe(tally: &Tally, seconds: f64) -> Value {
    json!({
        "points": tally.points,
        "batches": tally.batches,
        "rejected": tally.rejected,
        "dropped": tally.dropped,
        "errors": tally.failed,
        "hints": tally.hints,
        "seconds": round(seconds, 6),
        "points_per_s": rate(tally, seconds),
    })
}

/// The counts as a sentence.
pub(crate) fn sentence(tally: &Tally, seconds: f64) -> String {
    let number = |count: usize| grouped(count as u64);
    let mut text = format!(
        "{} in {}, {seconds:.1} s, {} points/s",
        count(tally.points, "point", "points"),
        count(tally.batches, "batch", "batches"),
        grouped(rate(tally, seconds)),
    );

    if tally.hints > 0 {
        let hints = count(tally.hints, "hint for a node that is", "hints for nodes that are");
        text.push_str(&format!("; {hints} down"));
    }
    if tally.buffered > 0 {
        let copies = count(tally.buffered, "copy", "copies");
        text.push_str(&format!("; {copies} buffered, because their nodes sync at intervals"));
    }

    if tally.rejected > 0 {
        text.push_str(&format!("; {} rejected", number(tally.rejected)));
    }
    if let Some((min, max)) = tally.dropped_times {
        let min = format_time(min);
        let max = format_time(max);
        text.push_str(&format!(
            "; {} dropped, their policy does not keep data that old ({min} to {max})",
            number(tally.dropped)
        ));
    }
    if tally.failed > 0 {
        text.push_str(&format!("; {} failed, write them again", number(tally.failed)));
    }

    text
}

fn rate(tally: &Tally, seconds: f64) -> u64 {
    if seconds > 0.0 { (tally.points as f64 / seconds).round() as u64 } else { 0 }
}

/// The JSON object of `quorate write`.
pub(super) fn describe_load(report: &Report) -> Value {
    let mut object = describe(&report.tally, report.seconds);
    object["suggested_precision"] = report.suggested_precision.map(unit_name).into();
    object["repeated"] = report.tally.repeated.into();
    if !report.type_conflicts.is_empty() {
        object["type_conflicts"] = json!(report.type_conflicts);
    }
    if let Some(state) = report.state {
        object["state"] = json!({
            "finished": state.finished,
            "line": state.line,
            "offset": state.offset,
            "resumed_at_line": state.resumed_at_line,
        });
    }
    object
}

/// The value of `--precision` for a unit.
const fn unit_name(precision: Precision) -> &'static str {
    match precision {
        Precision::Nanoseconds => "ns",
        Precision::Microseconds => "us",
        Precision::Milliseconds => "ms",
        Precision::Seconds => "s",
        Precision::Minutes => "m",
        Precision::Hours => "h",
    }
}

/// Warnings about points that were written, but probably not as the user intended.
pub(super) fn warnings(report: &Report) -> Vec<String> {
    let tally = &report.tally;
    let mut warnings = Vec::new();
    if let Some((unit, (first, last))) = report.suggested_precision.zip(tally.times) {
        warnings.push(wrong_unit(unit, first, last));
    } else if report.times_near_epoch {
        warnings.push(
            "warning: all times lie within a year of 1970-01-01; if the column has durations or \
             counts, choose another column with --time, or set its format with --time-format"
                .to_owned(),
        );
    }
    warnings.extend(report.type_conflicts.iter().map(|conflict| format!("warning: {conflict}")));
    warnings
}

/// Fails if a dry run has found fields with several types.
pub(super) fn check_types(report: &Report) -> Result<(), Fail> {
    if report.type_conflicts.is_empty() {
        return Ok(());
    }
    let fields = count(report.type_conflicts.len(), "field has", "fields have");
    Err(Fail::failed(format!(
        "{fields} several types, so a load into a new database would reject lines"
    ))
    .help(REMEDY))
}

fn wrong_unit(unit: Precision, first: i64, last: i64) -> String {
    let first = format_time(first);
    let last = format_time(last);
    let name = unit_name(unit);
    format!("warning: all times lie between {first} and {last}; did you mean --precision {name}?")
}

/// The result of a command that read all of its input. `rejects` is the rejects file, if there is
/// one.
pub(crate) fn verdict(tally: &Tally, rejects: Option<&Path>) -> Result<(), Fail> {
    if tally.is_complete() {
        return Ok(());
    }
    let lost = count(tally.rejected + tally.dropped + tally.failed, "line", "lines");
    let outcome = match tally.in_doubt {
        0 => "not written".to_owned(),
        in_doubt => format!("failed, of which {in_doubt} may or may not be stored"),
    };
    let facts = format!("{lost} {outcome}");

    let fail = match rejects {
        // Dropped points would be dropped again, so they are not in the rejects file.
        _ if tally.rejected + tally.failed == 0 => {
            Fail::failed(format!("{facts}, because the policy does not keep data that old"))
        }
        Some(path) => {
            Fail::failed(facts).help(format!("lines and reasons are in {}", path.display()))
        }
        None => Fail::failed(facts).help("--rejects FILE keeps lines and reasons"),
    };
    if tally.failed > 0 {
        return Err(fail.help("'quorate status' shows the state of the nodes"));
    }
    Err(fail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_object_has_the_keys_of_the_contract() {
        let mut tally = Tally::default();
        tally.points = 10;
        tally.batches = 2;
        let object = describe(&tally, 0.5);
        let keys: Vec<&str> = object.as_object().unwrap().keys().map(String::as_str).collect();
        let expected = [
            "points",
            "batches",
            "rejected",
            "dropped",
            "errors",
            "hints",
            "seconds",
            "points_per_s",
        ];
        assert_eq!(keys, expected);
        assert_eq!(object["points_per_s"], 20);
        assert!(verdict(&tally, None).is_ok());
        assert_eq!(sentence(&tally, 0.5), "10 points in 2 batches, 0.5 s, 20 points/s");
        tally.buffered = 4;
        let buffered = sentence(&tally, 0.5);
        assert!(buffered.ends_with("; 4 copies buffered, because their nodes sync at intervals"));
    }

    #[test]
    fn the_warning_about_a_wrong_unit_shows_the_times_and_the_flag() {
        let warning = wrong_unit(Precision::Seconds, 1_533_441_720, 1_533_441_780);
        assert!(warning.contains("1970-01-01") && warning.contains("--precision s?"), "{warning}");
    }
}
