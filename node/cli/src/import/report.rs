//! Prints the result of an import, or why it failed.
//!
//! Invariants: every problem and every missing value comes with the way out. The last line, the
//! JSON and the exit code all follow the verdict of the report.

use std::{collections::BTreeMap, time::Duration};

use quorate_import::{Account, Counts, Error, MeasurementReport, Problem, Report, Verdict};
use quorate_protocol::shell;
use serde_json::{Value, json};

use crate::{
    fail::Fail,
    output::Output,
    table::{Table, count, grouped, round},
    tell, tell_with_help,
    time::format_time,
};

pub(super) const RESUMES: &str = "the same command continues the import";
/// Three names and four numbers do not fit into 80 columns.
const TABLE_WIDTH: usize = 160;
/// The width of the two columns with times.
const TIMES_WIDTH: usize = 64;

/// Prints the counts by measurement, and their sum. `shows_times` adds the first and the last time
/// of each measurement, by which a user recognises a database that has only an id.
pub(super) fn print(
    report: &Report,
    source: &str,
    took: Duration,
    is_dry_run: bool,
    shows_times: bool,
    json: bool,
) -> Result<(), Fail> {
    let mut out = Output::new();
    let total = report.total();
    let seconds = took.as_secs_f64();

    if json {
        let measurements: Vec<Value> = report.measurements.iter().map(describe).collect();
        let mut head = json!({ "seconds": round(seconds, 3), "measurements": measurements, "obstacles": report.obstacles });
        if let Some(account) = &report.account {
            head["account"] = describe_account(account, report.verdict(), is_dry_run);
        }
        out.json(&with_counts(head, &total))?;
        return out.flush();
    }

    if total.expired > 0 {
        let expired = values(total.expired);
        tell(&format!("note: left out {expired} that InfluxDB still has beyond the retention"));
    }
    for MeasurementReport { database, policy, measurement, counts, .. } in &report.measurements {
        if counts.kept > 0 {
            tell(&format!(
                "note: {database}.{policy}: measurement {measurement:?} keeps {} written into \
                 Quorate, where InfluxDB has a different value",
                values(counts.kept)
            ));
        }
    }

    if !report.measurements.is_empty() {
        out.table(&table(report, shows_times))?;
    }

    let influx = values(total.influx);
    let copied = values(total.copied);
    let others = if total.copied < total.influx {
        " (the others were here already, or were computed here)"
    } else {
        ""
    };
    let new = grouped(total.missing);
    out.line(&match report.verdict() {
        Verdict::Incomplete if is_dry_run && report.account.as_ref().is_some_and(|account| !account.left_out.is_empty()) => {
            format!("dry run: the files that can be read have {influx}, of which {new} would be new here; nothing was changed")
        }
        _ if is_dry_run => {
            format!("dry run: {source} has {influx}, of which {new} would be new here; nothing was changed")
        }
        Verdict::Complete | Verdict::CompleteWithinRetention => {
            format!("copied {copied} in {seconds:.1} s{others}; Quorate has all {influx} of {source}")
        }
        Verdict::Selection => {
            format!("copied {copied} in {seconds:.1} s{others}; Quorate has all {influx} of the selection; keep the files for the rest")
        }
        _ => format!("copied {copied} in {seconds:.1} s"),
    })?;
    out.flush()
}

/// Says how to keep the values that were left out as expired. In an old backup, those can be all
/// values.
pub(super) fn tell_how_to_keep_expired(report: &Report, is_dry_run: bool) {
    let mut expired = BTreeMap::<(&str, &str), u64>::new();
    for MeasurementReport { database, policy, counts, .. } in &report.measurements {
        if counts.expired > 0 {
            *expired.entry((database, policy)).or_default() += counts.expired;
        }
    }

    let first = if is_dry_run { "import with --schema-only, " } else { "" };
    for ((database, policy), count) in expired {
        tell_with_help(
            &format!("note: {database}.{policy} has {} beyond its retention", values(count)),
            &[&format!(
                "to keep all its points for ever, {first}run 'quorate rp alter {}', and then run \
                 the import again",
                shell::arguments(&[database, policy], "--retention 0")
            )],
        );
    }
}

fn values(number: u64) -> String {
    count(usize::try_from(number).unwrap_or(usize::MAX), "value", "values")
}

fn table(report: &Report, shows_times: bool) -> Table {
    let mut header =
        vec!["database", "policy", "measurement", ">influxdb", ">quorate", ">missing", ">copied"];
    let mut width = TABLE_WIDTH;
    if shows_times {
        header.extend(["first", "last"]);
        width += TIMES_WIDTH;
    }

    let mut table = Table::new(&header).with_max_width(width);
    for MeasurementReport { database, policy, measurement, counts, times, .. } in
        &report.measurements
    {
        let mut cells =
            [counts.influx, counts.quorate, counts.missing, counts.copied].map(grouped).to_vec();
        if let Some(times) = times.as_ref().filter(|_| shows_times) {
            cells.extend([*times.start(), *times.end()].map(format_time));
        }
        table.row([database, policy, measurement].into_iter().chain(&cells));
    }
    table
}

fn describe(report: &MeasurementReport) -> Value {
    let MeasurementReport { database, policy, measurement, counts, times, .. } = report;
    let mut names = json!({ "database": database, "policy": policy, "measurement": measurement });
    if let Some(times) = times {
        names["first"] = format_time(*times.start()).into();
        names["last"] = format_time(*times.end()).into();
    }
    with_counts(names, counts)
}

fn describe_account(account: &Account, verdict: Verdict, is_dry_run: bool) -> Value {
    let Account { dropped, not_selected, accepted, left_out, .. } = account;
    let name = match verdict {
        Verdict::Complete => "complete",
        Verdict::CompleteWithinRetention => "complete_within_retention",
        Verdict::Selection => "selection",
        _ => "incomplete",
    };
    json!({
        "verdict": name, "removable": verdict == Verdict::Complete && !is_dry_run, "dropped": dropped,
        "not_selected": not_selected, "accepted": accepted, "left_out": left_out,
    })
}

fn with_counts(mut object: Value, counts: &Counts) -> Value {
    let Counts { influx, quorate, missing, copied, kept, expired, refusal, .. } = counts;
    let counts = json!({
        "influxdb": influx, "quorate": quorate, "missing": missing, "copied": copied,
        "kept": kept, "expired": expired, "refusal": refusal,
    });
    if let (Value::Object(object), Value::Object(counts)) = (&mut object, counts) {
        object.extend(counts);
    }
    object
}

/// Fails if the cluster lacks values, and says why for each measurement.
pub(super) fn verdict(report: &Report) -> Result<(), Fail> {
    for MeasurementReport { database, policy, measurement, counts, .. } in &report.measurements {
        if counts.missing > 0 {
            let why = counts.refusal.as_deref().unwrap_or(
                "run the import again. If that does not help, --fix-names may have joined two \
                 series, or InfluxDB's queries may hide values that an import of its directory \
                 finds",
            );
            let missing = values(counts.missing);
            tell(&format!(
                "{database}.{policy}: measurement {measurement:?} lacks {missing}: {why}"
            ));
        }
    }
    tell_obstacles(report);
    match report.total().missing {
        _ if report.verdict() != Verdict::Incomplete => Ok(()),
        0 => Err(Fail::failed("the copy may be incomplete")),
        missing => Err(Fail::failed(format!("the copy lacks {}", values(missing)))),
    }
}

/// Fails if a dry run has found something that the import would refuse, and says what for each
/// measurement.
pub(super) fn forecast(report: &Report) -> Result<(), Fail> {
    for MeasurementReport { database, policy, measurement, counts, .. } in &report.measurements {
        if let Some(why) = &counts.refusal {
            tell(&format!(
                "{database}.{policy}: measurement {measurement:?} would lack values: {why}"
            ));
        }
    }
    tell_obstacles(report);
    if report.verdict() != Verdict::Incomplete {
        return Ok(());
    }
    Err(Fail::failed("the import would not be complete"))
}

fn tell_obstacles(report: &Report) {
    for obstacle in &report.obstacles {
        tell(obstacle);
    }
    if report.account.as_ref().is_some_and(|account| account.has_remains) {
        tell(
            "note: --accept-remains skips, without an error, the files that InfluxDB does not show \
             either, and missing WAL directories. Use it if those files are stale leftovers, or if \
             those directories were empty",
        );
    }
}

/// Prints the result of `--schema-only`.
pub(super) fn schema(databases: &[&str], json: bool) -> Result<(), Fail> {
    let mut out = Output::new();
    if json {
        out.json(&json!({ "databases": databases }))?;
    } else {
        for database in databases {
            out.line(&format!("database {database} has the policies and field types of InfluxDB"))?;
        }
    }
    out.flush()
}

/// Turns an error into a message. `next` says how to go on after an outage.
pub(super) fn failure(error: Error, json: bool, next: Option<&str>) -> Fail {
    let next = match &error {
        Error::Problems(problems) => {
            list(problems, json);
            None
        }
        Error::Write(error) if error.retryable() || error.advice().is_empty() => next,
        Error::Connection(_) | Error::Statement(_) => next,
        _ => None,
    };
    match error {
        Error::Options(text) => Fail::usage(text),
        Error::Client(error) => (*error).into(),
        Error::Write(ref cause) => {
            with_own_advice(&error).advise(cause.advice()).help_all(next.map(str::to_owned))
        }
        other => next.into_iter().fold(with_own_advice(&other), Fail::help),
    }
}

/// The failure with the facts of an error and the advice of the import.
pub(super) fn with_own_advice(error: &Error) -> Fail {
    error.advice().into_iter().fold(Fail::failed(error), Fail::help)
}

/// Prints the problems of each kind, followed by their remedy.
fn list(problems: &[Problem], json: bool) {
    if json {
        let describe =
            |problem: &Problem| json!({ "problem": problem.text, "remedy": problem.remedy });
        let problems: Vec<Value> = problems.iter().map(describe).collect();
        let mut out = Output::new();
        // The command fails anyway, and says why on standard error.
        let _ = out.json(&json!({ "problems": problems })).and_then(|()| out.flush());
    }
    let mut problems: Vec<&Problem> = problems.iter().collect();
    problems.sort_by_key(|problem| problem.remedy);
    for kind in problems.chunk_by(|a, b| a.remedy == b.remedy) {
        for problem in kind {
            tell(&problem.text);
        }
        if let Some(problem) = kind.first() {
            tell(&format!("note: {}", problem.remedy));
        }
    }
}
