//! Reads the schema of a running InfluxDB: databases, policies, shard groups, field types, series
//! and tags.
//!
//! Invariants: the spans of a policy do not overlap, and cover all of its shard groups within the
//! times of the import. No `SHOW` statement is sent for each measurement, because InfluxDB looks at
//! all measurements to answer one.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use quorate_influxql::dates;
use quorate_protocol::{change::PolicySpec, schema::FieldType};

use super::{
    CatalogDatabase, CatalogMeasurement, CatalogPolicy, MeasurementOrigin, TagKeyFindings,
    TypesByField, choose_databases, is_excluded, note_tag, policy_spec, warn_of_write_limits,
};
use crate::{
    error::Error,
    influx::{AnswerRow, Influx, MsgpackToken},
    options::{Event, ImportOptions},
    quoting::{as_queryable, quote},
    reader::{KnownShardLayout, MeasurementReader, PeriodScope, SelectColumn, key},
    span::TimeSpan,
    tasks::ImportContext,
};

/// The keys of the series of each measurement.
type SeriesByMeasurement = HashMap<Vec<u8>, Vec<Bytes>>;
/// The times of the shard groups, by database and policy.
type ShardGroupSpans = BTreeMap<(String, String), Vec<TimeSpan>>;

/// The databases that InfluxDB shows to this user.
pub(crate) struct ServerCatalog {
    pub(crate) databases: Vec<CatalogDatabase>,
    /// Whether the user is an admin. InfluxDB shows any other user only the databases that were
    /// granted.
    pub(crate) sees_all: bool,
}

/// Reads the databases that the options choose.
pub(crate) async fn read(
    context: &ImportContext,
    influx: &Arc<Influx>,
) -> Result<ServerCatalog, Error> {
    let options = &context.options;
    let names = database_names(influx, options).await?;
    if names.is_empty() {
        options.emit(Event::Warning("InfluxDB lists no database that this user can import"));
    }

    let groups = shard_groups(influx, options).await?;
    let mut databases = Vec::new();
    for name in names {
        let mut database = CatalogDatabase { name, ..CatalogDatabase::default() };
        for spec in policy_specs(influx, options, &database.name).await? {
            let place = (database.name.clone(), spec.name.clone());
            let own = groups.as_ref().map(|all| all.get(&place).cloned().unwrap_or_default());
            let policy = read_policy(context, influx, &mut database, spec, own).await?;
            database.policies.push(policy);
        }
        databases.push(database);
    }
    Ok(ServerCatalog { databases, sees_all: groups.is_some() })
}

/// Reads the measurements of a policy, and adds their tags to its database. `groups` has the times
/// of its shard groups, and is `None` if the user cannot list them.
async fn read_policy(
    context: &ImportContext,
    influx: &Arc<Influx>,
    database: &mut CatalogDatabase,
    spec: PolicySpec,
    groups: Option<Vec<TimeSpan>>,
) -> Result<CatalogPolicy, Error> {
    let options = &context.options;
    let (groups, shards) = match groups {
        Some(groups) if have_overlap(&groups) => (groups, KnownShardLayout::Overlapping),
        Some(groups) if groups.len() > 1 => (groups, KnownShardLayout::Listed),
        Some(groups) => (groups, KnownShardLayout::One),
        None => (vec![TimeSpan::ALL], KnownShardLayout::Hidden(spec.group_duration)),
    };
    let spans: Arc<[TimeSpan]> = clip_to_disjoint(groups, options.span).into();

    let name = database.name.clone();
    let all = field_types(influx, options, &name, &spec.name).await?;
    let mut series = if all.is_empty() {
        SeriesByMeasurement::new()
    } else {
        series(influx, &name, &spec.name).await?
    };

    let mut measurements = BTreeMap::new();
    for (measurement, mut fields) in all {
        let keys = series.remove(&measurement[..]).unwrap_or_default();
        database.add_tags(&spec.name, &measurement, tags_of(&keys), &fields, options);

        let source =
            [spec.name.as_str(), &*String::from_utf8_lossy(&measurement)].map(quote).join(".");
        let kinds = fields.values().map(Vec::as_slice);
        let reader =
            Arc::new(MeasurementReader::new(influx, &name, source.clone(), shards, kinds, &keys));
        if as_queryable(&measurement).is_some() {
            let sorted = put_newest_types_first(context, &mut fields, &reader, &spans).await;
            sorted.map_err(|error| error.reading(&name, &source))?;
        }

        let origin = MeasurementOrigin::Server(reader);
        measurements
            .insert(measurement, CatalogMeasurement { fields, spans: Arc::clone(&spans), origin });
    }
    Ok(CatalogPolicy { spec, measurements })
}

async fn database_names(influx: &Influx, options: &ImportOptions) -> Result<Vec<String>, Error> {
    let mut answer = influx.query("", "SHOW DATABASES").await?;
    let mut known = Vec::new();
    while let Some(row) = answer.next().await? {
        known.push(row.text(0)?);
    }
    choose_databases(known, options)
}

/// The shard groups; none if the user may not list them, or if the server cannot.
async fn shard_groups(
    influx: &Influx,
    options: &ImportOptions,
) -> Result<Option<ShardGroupSpans>, Error> {
    let warning = match listed_groups(influx).await {
        Err(Error::Denied(_)) => {
            "this user is not an admin of InfluxDB, so InfluxDB may have databases that it does \
             not show. The import also needs more queries to find the shards, and sees no users \
             or listeners"
        }
        Err(error) if error.is_not_implemented() => {
            "this server appears to be InfluxDB 2, so the import sees only the buckets that are \
             mapped to a database and that the token may read. It copies no users or tasks, so \
             check the retentions afterwards"
        }
        groups => return groups.map(Some),
    };
    options.emit(Event::Warning(warning));
    Ok(None)
}

async fn listed_groups(influx: &Influx) -> Result<ShardGroupSpans, Error> {
    let mut answer = influx.query("", "SHOW SHARD GROUPS").await?;
    let mut groups = ShardGroupSpans::new();
    while let Some(row) = answer.next().await? {
        let span = group_span(&row.text(3)?, &row.text(4)?).ok_or_else(Error::malformed)?;
        groups.entry((row.text(1)?, row.text(2)?)).or_default().push(span);
    }
    Ok(groups)
}

/// The times of a shard group, whose bounds InfluxDB shows in whole seconds.
fn group_span(start: &str, end: &str) -> Option<TimeSpan> {
    const SECOND: i64 = 1_000_000_000;
    let seconds =
        |text: &str| i64::try_from(dates::parse_rfc3339(text)?.div_euclid(SECOND.into())).ok();
    let start = seconds(start)?;
    let end = seconds(end)?;
    // The start of the earliest possible group overflows when InfluxDB stores it.
    let first = if start < end { start.saturating_mul(SECOND) } else { i64::MIN };
    let last = if end < i64::MAX / SECOND { end.saturating_mul(SECOND) } else { i64::MAX };
    Some(TimeSpan { first, last: last.saturating_sub(1) })
}

fn have_overlap(groups: &[TimeSpan]) -> bool {
    let mut groups = groups.to_vec();
    groups.sort_unstable();
    groups.windows(2).any(|pair| pair[1].first <= pair[0].last)
}

/// Clips the groups to the range `within`, and removes their overlaps. Groups can overlap after
/// their duration was changed.
fn clip_to_disjoint(mut groups: Vec<TimeSpan>, within: TimeSpan) -> Vec<TimeSpan> {
    groups.sort_unstable();
    let mut spans: Vec<TimeSpan> = Vec::new();
    for group in groups {
        let first = spans.last().map_or(within.first, |before| before.last + 1);
        spans.extend(group.clip(first, within.last));
    }
    spans
}

async fn policy_specs(
    influx: &Influx,
    options: &ImportOptions,
    database: &str,
) -> Result<Vec<PolicySpec>, Error> {
    let statement = format!("SHOW RETENTION POLICIES ON {}", quote(database));
    let mut answer = influx.query(database, &statement).await?;
    let mut specs = Vec::new();
    while let Some(row) = answer.next().await? {
        let [_, _, _, MsgpackToken::Integer(copies), .., MsgpackToken::Boolean(is_default)] =
            row.cells[..]
        else {
            return Err(Error::malformed());
        };
        let duration = parse_duration_ns(&row.text(1)?)?;
        let group_duration = parse_duration_ns(&row.text(2)?)?;
        let copies = u32::try_from(copies).unwrap_or(0);
        let spec = policy_spec(row.text(0)?, duration, group_duration, copies);
        if let Some(limits) = write_limits(row) {
            warn_of_write_limits(options, database, &spec.name, &limits);
        }
        specs.insert(if is_default { 0 } else { specs.len() }, spec);
    }
    Ok(specs)
}

/// The write limits in a row of `SHOW RETENTION POLICIES`, if it has any. Older versions of
/// InfluxDB lack their two columns.
fn write_limits(row: &AnswerRow) -> Option<String> {
    let [_, _, _, _, MsgpackToken::Text(future), MsgpackToken::Text(past), _] = &row.cells[..]
    else {
        return None;
    };

    let mut limits = Vec::new();
    for (word, limit) in [("FUTURE", future), ("PAST", past)] {
        if &limit[..] != b"0s" {
            limits.push(format!("{word} LIMIT {}", String::from_utf8_lossy(limit)));
        }
    }
    (!limits.is_empty()).then(|| limits.join(" and "))
}

/// Reads a duration such as `168h0m0s`.
fn parse_duration_ns(text: &str) -> Result<u64, Error> {
    let duration = humantime::parse_duration(text).map_err(|_| Error::malformed())?;
    u64::try_from(duration.as_nanos()).map_err(|_| Error::malformed())
}

/// Runs a `SHOW` statement on all measurements of a policy, and passes each row to `each`.
///
/// The statement first uses an empty name, which stands for all measurements. A regular expression
/// is tried only if that gives no row, because InfluxDB then lists all measurements once for each
/// match.
async fn show(
    influx: &Influx,
    database: &str,
    policy: &str,
    what: &str,
    mut each: impl FnMut(&AnswerRow) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut has_rows = false;
    for (source, is_last) in [("\"\"", false), ("/(?s).*/", true)] {
        let statement = format!("SHOW {what} FROM {}.{source}", quote(policy));
        let read = async {
            let mut answer = influx.query(database, &statement).await?;
            while let Some(row) = answer.next().await? {
                has_rows = true;
                each(row)?;
            }
            Ok::<_, Error>(())
        };
        match read.await {
            Ok(()) if !has_rows => {}
            Err(Error::Statement(message))
                if message.contains("invalid measurement") && !is_last => {}
            ended => return ended,
        }
    }
    Ok(())
}

/// The fields of each measurement in a policy. InfluxDB lists a field once for each type that it
/// has in some shard.
async fn field_types(
    influx: &Influx,
    options: &ImportOptions,
    database: &str,
    policy: &str,
) -> Result<BTreeMap<Bytes, TypesByField>, Error> {
    let mut measurements = BTreeMap::<Bytes, TypesByField>::new();
    let add = |row: &AnswerRow| {
        let name = row.text(1)?;
        let kind = (0..).map_while(FieldType::from_u8).find(|kind| kind.name() == name);
        let fields = measurements.entry(row.name.clone()).or_default();
        let kinds = fields.entry(row.bytes(0)?).or_default();
        let kind = kind.ok_or_else(Error::malformed)?;
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
        Ok(())
    };
    show(influx, database, policy, "FIELD KEYS", add).await?;
    measurements.retain(|name, _| !is_excluded(options, name));
    Ok(measurements)
}

/// Lists the series keys of a policy, by measurement.
async fn series(
    influx: &Influx,
    database: &str,
    policy: &str,
) -> Result<SeriesByMeasurement, Error> {
    let mut series = SeriesByMeasurement::new();
    let add = |row: &AnswerRow| {
        let key = row.bytes(0)?;
        series.entry(key::measurement(&key)).or_default().push(key);
        Ok(())
    };
    show(influx, database, policy, "SERIES", add).await?;
    Ok(series)
}

/// The tags of the series with these keys.
fn tags_of(keys: &[Bytes]) -> TagKeyFindings {
    let mut tags = TagKeyFindings::new();
    for (key, value) in keys.iter().flat_map(|key| key::ParsedTags::of(key).pairs) {
        note_tag(&mut tags, &key, &value);
    }
    tags
}

/// For each field with several types, moves the type of its latest value to the front. It searches
/// backwards in time.
async fn put_newest_types_first(
    context: &ImportContext,
    fields: &mut TypesByField,
    reader: &Arc<MeasurementReader>,
    spans: &[TimeSpan],
) -> Result<(), Error> {
    let mut mixed = Vec::new();
    for (field, kinds) in fields {
        if let (Some(field), 2..) = (as_queryable(field), kinds.len()) {
            mixed.push((field, kinds));
        }
    }

    // `mixed` keeps the fields whose latest value has not been found yet.
    let mut spans = spans.to_vec();
    let mut periods = Vec::new();
    while !mixed.is_empty() {
        let Some(period) = periods.pop() else {
            let Some(span) = spans.pop() else { break };
            periods = reader.periods(span).await?;
            continue;
        };

        let scope = reader.scope(context, period).await?;
        for (field, kinds) in std::mem::take(&mut mixed) {
            match last_value(context, &scope, field, kinds, period.span).await? {
                Some(last) => {
                    let newest = last.kind(kinds);
                    kinds.sort_by_key(|kind| Some(*kind) != newest);
                }
                None => mixed.push((field, kinds)),
            }
        }
    }
    Ok(())
}

/// Reads the latest value of a field that has these types, in its stored type.
///
/// A query over several shards casts or ignores the values of all types but one. So this finds the
/// latest time of any type first, and then reads that time alone.
async fn last_value(
    context: &ImportContext,
    scope: &PeriodScope,
    field: &str,
    kinds: &[FieldType],
    span: TimeSpan,
) -> Result<Option<MsgpackToken>, Error> {
    let column = |cast: &str| SelectColumn::new(format!("last({}::{cast})", quote(field)), kinds);
    let mut latest = None;
    for kind in kinds {
        let last = last_in(context, scope, column(kind.name()), span).await?;
        latest = latest.max(last.map(|(time, _)| time));
    }
    let Some(time) = latest else { return Ok(None) };
    let last =
        last_in(context, scope, column("field"), TimeSpan { first: time, last: time }).await?;
    Ok(Some(last.map_or(MsgpackToken::Nil, |(_, value)| value)))
}

/// Runs a `last()` call for every series in a span, and returns the time and the value of the
/// latest row.
async fn last_in(
    context: &ImportContext,
    scope: &PeriodScope,
    column: SelectColumn,
    span: TimeSpan,
) -> Result<Option<(i64, MsgpackToken)>, Error> {
    let columns = [column];
    let mut last = None::<(i64, MsgpackToken)>;
    let mut read = scope.read(&columns, span, "*");
    while let Some(mut answer) = read.next(context).await? {
        while let Some(row) = answer.next().await? {
            let (time, cells) = row.split_time()?;
            if last.as_ref().is_none_or(|(latest, _)| time > *latest) {
                last = Some((time, cells.first().cloned().ok_or_else(Error::malformed)?));
            }
        }
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_reach_both_ends_of_time() {
        let within_all =
            |start, end| clip_to_disjoint(vec![group_span(start, end).unwrap()], TimeSpan::ALL)[0];
        for start in ["1677-09-20T00:00:00Z", "2262-04-10T23:34:33Z"] {
            assert_eq!(within_all(start, "1677-09-27T00:00:00Z").first, TimeSpan::ALL.first);
        }
        assert_eq!(
            within_all("2262-04-07T00:00:00Z", "2262-04-11T23:47:16Z").last,
            TimeSpan::ALL.last
        );
        let span = within_all("1969-12-31T23:59:59Z", "1970-01-01T00:00:00Z");
        assert_eq!(span, TimeSpan { first: -1_000_000_000, last: -1 });
    }

    #[test]
    fn only_write_limits_that_are_set_are_named() {
        let limits = |columns: &[&'static str]| {
            let text = |text: &'static str| MsgpackToken::Text(text.into());
            let mut cells =
                vec![text("raw"), text("0s"), text("168h0m0s"), MsgpackToken::Integer(1)];
            cells.extend(columns.iter().copied().map(text));
            cells.push(MsgpackToken::Boolean(true));
            write_limits(&AnswerRow { cells, ..AnswerRow::default() })
        };

        assert_eq!(limits(&[]), None);
        assert_eq!(limits(&["0s", "0s"]), None);
        assert_eq!(limits(&["0s", "6h0m0s"]).unwrap(), "PAST LIMIT 6h0m0s");
        assert_eq!(limits(&["1m0s", "2m0s"]).unwrap(), "FUTURE LIMIT 1m0s and PAST LIMIT 2m0s");
    }

    #[test]
    fn overlapping_groups_are_read_once() {
        let span = |(first, last)| TimeSpan { first, last };
        let groups = [(20, 29), (0, 9), (0, 4), (5, 7), (40, 49)].map(span).into();
        assert_eq!(clip_to_disjoint(groups, span((2, 24))), [(2, 4), (5, 9), (20, 24)].map(span));
    }
}
