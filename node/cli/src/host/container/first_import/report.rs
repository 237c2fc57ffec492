//! Words the result of the import: the report in the volume, and the last lines of the log.
//!
//! Invariant: the log offers to remove InfluxDB's files only if Quorate has every value that they
//! have, and InfluxDB would not have kept them for longer.

use std::path::Path;

use quorate_import::{MeasurementReport, Report, Verdict};

use super::{
    files::InfluxDirectories,
    link::{FirstImportOutcome, InfluxFileListing},
};
use crate::table::{bytes, grouped, printable_lines};

/// Sums up an import that has run to its end. `remarks` are its notes and warnings.
pub(super) fn outcome(
    files: InfluxFileListing,
    counts: &Report,
    remarks: &[String],
) -> FirstImportOutcome {
    let total = counts.total();
    let values = total.influx.saturating_sub(total.missing);
    let losses = losses(counts);

    let mut report = format!(
        "The first start of this container has imported InfluxDB's files. Values copied: {}.\n",
        grouped(values)
    );
    let differences = [
        "The database _internal is never imported.".to_owned(),
        "The tuning in influxdb.conf has no effect, and Flux is not supported. The manual's page \"What does not \
         carry over\" lists all differences."
            .to_owned(),
    ];
    for (title, lines) in [
        ("Not copied", &losses[..]),
        ("Left out because they are past their retention", &expired(counts)[..]),
        ("Changed, or to be done by hand", remarks),
        ("In every import", &differences[..]),
    ] {
        if !lines.is_empty() {
            report += &format!("\n{title}:\n");
        }
        for line in lines {
            report += &format!("- {}\n", printable_lines(line));
        }
    }

    let is_complete =
        matches!(counts.verdict(), Verdict::Complete | Verdict::CompleteWithinRetention);
    FirstImportOutcome { files, values, expired: total.expired, is_complete, report }
}

/// Sums up a later import, which copies only from some time on. Its report lists the losses.
pub(super) fn outcome_of_meantime(files: InfluxFileListing, counts: &Report) -> FirstImportOutcome {
    let total = counts.total();
    FirstImportOutcome {
        files,
        values: total.copied,
        expired: total.expired,
        is_complete: counts.verdict() != Verdict::Incomplete,
        report: printable_lines(&losses(counts).join("\n")).into_owned(),
    }
}

fn losses(report: &Report) -> Vec<String> {
    let mut losses = Vec::new();
    for measurement in
        report.measurements.iter().filter(|measurement| measurement.counts.missing > 0)
    {
        let counts = &measurement.counts;
        let why = counts.refusal.as_deref().unwrap_or(
            "the final verification did not find these \
            values",
        );
        losses.push(format!(
            "{} lacks values ({}): {why}",
            name(measurement),
            grouped(counts.missing)
        ));
    }

    losses.extend(report.obstacles.iter().cloned());
    losses
}

fn expired(report: &Report) -> Vec<String> {
    let affected = report.measurements.iter().filter(|measurement| measurement.counts.expired > 0);
    affected
        .map(|measurement| {
            format!("{}: {}", name(measurement), grouped(measurement.counts.expired))
        })
        .collect()
}

fn name(report: &MeasurementReport) -> String {
    let MeasurementReport { database, policy, measurement, .. } = report;
    format!("{database}.{policy}: measurement {measurement:?}")
}

/// The lines with which the log ends the import. `paused_retention` names InfluxDB's
/// setting, if the user has accepted that Quorate ignores it.
pub(super) fn last_lines(
    outcome: &FirstImportOutcome,
    directories: &InfluxDirectories,
    report: &Path,
    paused_retention: Option<&str>,
) -> [String; 2] {
    let finished = format!(
        "note: the import has finished (values: {}); {} names what does not carry over",
        grouped(outcome.values),
        report.display()
    );

    let files = format!(
        "InfluxDB's files in {} are unchanged, and take {}",
        directories.list(),
        bytes(outcome.files.disk_bytes)
    );
    let advice = if let Some(pause) = paused_retention {
        format!(
            "warning: {files}. Keep them, because {pause}, and Quorate keeps no values \
             that are past their retention (left out so far: {})",
            grouped(outcome.expired)
        )
    } else if !outcome.is_complete {
        format!("warning: {files}. Keep them, because they have values that could not be copied")
    } else if outcome.expired > 0 {
        format!(
            "note: {files}. They have the only copy of the values that are past their retention ({})",
            grouped(outcome.expired)
        )
    } else {
        format!(
            "note: {files}. No value was left out, so after a backup they can be removed. You cannot go back to InfluxDB after that"
        )
    };
    [finished, advice]
}
