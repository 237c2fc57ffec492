//! Reports which data uses the disk space of a database, as `quorate usage --json` and the web page
//! show it.
//!
//! Invariants: JSON keys may be added but never changed. A suggested command is always a dry run,
//! and any name that a user chose appears in it only as a quoted word.

use quorate_client::admin::{DatabaseUsage, Figure, MeasurementUsage};
use serde_json::{Value, json};

use quorate_protocol::shell;

use crate::words::{count, first_few, grouped};

/// A tag with at least this many values is pointed out, if it makes most series of its measurement.
const MANY_VALUES: u64 = 10_000;
/// The most tags that are pointed out.
const MAX_ADVICE: usize = 3;

/// A remark on a tag that may have been written by mistake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The remark.
    pub text: String,
    /// The command that would remove the series with this tag, unless a command line cannot name
    /// them.
    pub command: Option<String>,
}

/// A figure with grouped digits, prefixed with `~` if it is an estimate.
pub fn figure(Figure { value, is_estimate }: Figure) -> String {
    format!("{}{}", if is_estimate { "~" } else { "" }, grouped(value))
}

/// Points out the tags that make a new series for each point. Nothing is said while deleted series
/// may still be counted.
pub fn advice(usage: &DatabaseUsage) -> Vec<Advice> {
    if usage.unpurged_shards > 0 {
        return Vec::new();
    }
    let all =
        usage.measurements.iter().filter_map(|measurement| advise(&usage.database, measurement));
    all.take(MAX_ADVICE).collect()
}

fn advise(database: &str, measurement: &MeasurementUsage) -> Option<Advice> {
    let (tag, values) = measurement.tags.first()?;
    if values.value < MANY_VALUES.max(measurement.series.value / 2) {
        return None;
    }

    // The id of a device makes many series too, but each of those gets one point after another.
    // The margin is for estimates.
    let values_of_single_points =
        measurement.series.value.saturating_mul(measurement.fields as u64);
    if measurement.values.value > values_of_single_points.saturating_mul(3) / 2 {
        return None;
    }

    let key = String::from_utf8_lossy(tag);
    let name = String::from_utf8_lossy(&measurement.name);
    let text = format!(
        "The tag {key:?} has {} values, and accounts for most series of {name:?}.\nIf that is a mistake, write it as a \
         field, and delete the series that have the tag.",
        figure(*values)
    );
    Some(Advice { text, command: deletion_command(database, &measurement.name, tag) })
}

/// The dry run of the command that deletes the series of a measurement that have a tag.
fn deletion_command(database: &str, measurement: &[u8], tag: &[u8]) -> Option<String> {
    let measurement = shell::option("--measurement", shell::pasteable(measurement)?);
    let key = shell::pasteable(tag).filter(|key| !key.contains('='))?;
    let tag = shell::option("--tag", &format!("{key}=~."));
    let options = format!("{measurement} {tag} --dry-run");
    Some(format!("quorate delete {}", shell::arguments(&[database], &options)))
}

/// Says which parts of the database the figures leave out.
pub fn gaps(usage: &DatabaseUsage) -> Vec<String> {
    let mut gaps = Vec::new();
    if let Some((shard, reason)) = usage.unmeasured.first() {
        let missing = usage.unmeasured.len();
        let all = count(usage.shards, "shard", "shards");
        gaps.push(format!(
            "the measurements leave out {missing} of {all}; shard {shard}: {reason}"
        ));
    }
    if !usage.uncounted_nodes.is_empty() {
        let nodes = first_few(&usage.uncounted_nodes, 5);
        gaps.push(format!("the size on disk leaves out nodes that are down: {nodes}"));
    }
    gaps
}

/// The usage as one object, with at most this many measurements, and this many tags of each.
/// `quorate usage --help` explains its keys.
pub fn describe(usage: &DatabaseUsage, measurements: usize, tags: usize) -> Value {
    let listed = usage.measurements.iter().take(measurements).map(|used| measurement(used, tags));
    let unmeasured = usage.unmeasured.iter().map(|(id, why)| json!({"shard": id, "reason": why}));
    let advice = advice(usage)
        .into_iter()
        .map(|advice| json!({"text": advice.text, "command": advice.command}));
    json!({
        "database": usage.database,
        "bytes": usage.measurements.iter().map(|measurement| measurement.bytes).sum::<u64>(),
        "fresh_bytes": usage.fresh_bytes,
        "deleted_bytes": usage.deleted_bytes,
        "disk_bytes": usage.disk_bytes,
        "shards": usage.shards,
        "unpurged_shards": usage.unpurged_shards,
        "unmeasured": unmeasured.collect::<Value>(),
        "uncounted_nodes": usage.uncounted_nodes,
        "measurement_count": usage.measurements.len(),
        "measurements": listed.collect::<Value>(),
        "advice": advice.collect::<Value>(),
    })
}

fn measurement(measurement: &MeasurementUsage, tags: usize) -> Value {
    let tags = measurement.tags.iter().take(tags).map(|(key, values)| {
        let key = String::from_utf8_lossy(key);
        json!({"key": key, "values": values.value, "values_estimated": values.is_estimate})
    });
    json!({
        "name": String::from_utf8_lossy(&measurement.name),
        "series": measurement.series.value,
        "series_estimated": measurement.series.is_estimate,
        "values": measurement.values.value,
        "values_estimated": measurement.values.is_estimate,
        "bytes": measurement.bytes,
        "tags": tags.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_names_exactly_its_series_or_is_left_out() {
        assert_eq!(
            deletion_command("m", b"-it's $(x)", "größe".as_bytes()).unwrap(),
            r#"quorate delete m --measurement='-it'\''s $(x)' --tag "größe=~." --dry-run"#
        );
        for (measurement, tag) in [(&b"a\x1b"[..], &b"id"[..]), (b"a", b"\xff"), (b"a", b"x=y")] {
            assert_eq!(deletion_command("m", measurement, tag), None);
        }
    }
}
