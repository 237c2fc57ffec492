//! Reads the schema of InfluxDB: databases, policies, shard groups, field types, and tags with unusual characters.
//!
//! Invariant: the spans of a policy do not overlap, and cover all of its shard groups within the times of the import.

use std::collections::BTreeMap;

use bytes::Bytes;
use chrono::DateTime;
use quorate_protocol::{change::PolicySpec, schema::FieldType};

use crate::{
    error::Error,
    influx::{Influx, Token, quote, sayable},
    options::{Event, ImportOptions},
    plan::fix_tag,
    span::Span,
    work::Sides,
};

/// The database of InfluxDB's own statistics.
const INTERNAL: &str = "_internal";

/// The types of each field of a measurement, with the newest type first.
pub(crate) type Fields = BTreeMap<Bytes, Vec<FieldType>>;
/// The times of the shard groups, by database and policy.
type Groups = BTreeMap<(String, String), Vec<Span>>;

/// What InfluxDB shows this user.
pub(crate) struct Catalog {
    pub(crate) databases: Vec<Database>,
    /// Whether the user is an admin. InfluxDB shows any other user only the databases that were granted.
    pub(crate) sees_all: bool,
}

/// A database of InfluxDB.
#[derive(Debug, Default)]
pub(crate) struct Database {
    pub(crate) name: String,
    /// The default policy comes first.
    pub(crate) policies: Vec<Policy>,
    pub(crate) tags: Vec<Tag>,
}

/// A retention policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) spec: PolicySpec,
    /// The times at which the policy may have points.
    pub(crate) spans: Vec<Span>,
    pub(crate) measurements: BTreeMap<Bytes, Fields>,
}

/// A tag key of a measurement.
#[derive(Debug)]
pub(crate) struct Tag {
    pub(crate) measurement: Bytes,
    pub(crate) key: Bytes,
    /// One of its values that Quorate does not allow, if it has any.
    pub(crate) odd_value: Option<Bytes>,
}

/// Reads the databases that the options choose.
pub(crate) async fn read(sides: &Sides) -> Result<Catalog, Error> {
    let Sides { influx, options, .. } = sides;
    let names = database_names(influx, options).await?;
    if names.is_empty() {
        options.emit(Event::Warning("InfluxDB shows this user no database to copy"));
    }
    let groups = shard_groups(influx, options).await?;
    let mut databases = Vec::new();
    for name in names {
        let mut policies = Vec::new();
        for spec in policy_specs(influx, &name).await? {
            let groups = match &groups {
                Some(all) => all.get(&(name.clone(), spec.name.clone())).cloned(),
                None => Some(vec![Span::ALL]),
            };
            let spans = disjoint(groups.unwrap_or_default(), options.span);
            let measurements = field_types(sides, &name, &spec.name).await?;
            let mut policy = Policy { spec, spans, measurements };
            put_newest_types_first(influx, &name, &mut policy).await?;
            policies.push(policy);
        }
        let tags = tags(sides, &name).await?;
        databases.push(Database { name, policies, tags });
    }
    warn_of_continuous_queries(sides, &databases).await?;
    Ok(Catalog { databases, sees_all: groups.is_some() })
}

async fn database_names(influx: &Influx, options: &ImportOptions) -> Result<Vec<String>, Error> {
    let (mut answer, mut known) = (influx.query("", "SHOW DATABASES").await?, Vec::new());
    while let Some(row) = answer.next().await? {
        known.push(row.text(0)?);
    }
    let chosen = &options.databases;
    if let Some(name) = chosen.iter().find(|name| !known.contains(name)) {
        return Err(Error::DatabaseNotFound { name: name.clone(), known });
    }
    known.retain(|name| if chosen.is_empty() { name != INTERNAL } else { chosen.contains(name) });
    Ok(known)
}

/// The shard groups; none if the user may not list them.
async fn shard_groups(influx: &Influx, options: &ImportOptions) -> Result<Option<Groups>, Error> {
    let mut answer = match influx.query("", "SHOW SHARD GROUPS").await {
        Err(Error::Denied(_)) => {
            options.emit(Event::Warning(
                "this user is no admin of InfluxDB, so InfluxDB may have databases that it does not \
                 show, and it must count all shards of a measurement at once, which is slow for a \
                 large database",
            ));
            return Ok(None);
        }
        answer => answer?,
    };
    let mut groups = Groups::new();
    while let Some(row) = answer.next().await? {
        let span = group_span(&row.text(3)?, &row.text(4)?).ok_or_else(Error::malformed)?;
        groups.entry((row.text(1)?, row.text(2)?)).or_default().push(span);
    }
    Ok(Some(groups))
}

/// The times of a shard group, whose bounds InfluxDB shows in whole seconds.
fn group_span(start: &str, end: &str) -> Option<Span> {
    const SECOND: i64 = 1_000_000_000;
    let seconds = |text: &str| Some(DateTime::parse_from_rfc3339(text).ok()?.timestamp());
    let (start, end) = (seconds(start)?, seconds(end)?);
    // The start of the earliest possible group overflows when InfluxDB stores it.
    let first = if start < end { start.saturating_mul(SECOND) } else { i64::MIN };
    let last = if end < i64::MAX / SECOND { end.saturating_mul(SECOND) } else { i64::MAX };
    Some(Span { first, last: last.saturating_sub(1) })
}

/// The parts of the groups that lie `within` a range. Groups can overlap after their duration was changed.
fn disjoint(mut groups: Vec<Span>, within: Span) -> Vec<Span> {
    groups.sort();
    let mut spans: Vec<Span> = Vec::new();
    for group in groups {
        let first = spans.last().map_or(within.first, |before| before.last + 1);
        spans.extend(group.clip(first, within.last));
    }
    spans
}

async fn policy_specs(influx: &Influx, database: &str) -> Result<Vec<PolicySpec>, Error> {
    let statement = format!("SHOW RETENTION POLICIES ON {}", quote(database));
    let (mut answer, mut specs) = (influx.query(database, &statement).await?, Vec::new());
    while let Some(row) = answer.next().await? {
        let [_, _, _, Token::Integer(copies), .., Token::Boolean(is_default)] = row.cells[..]
        else {
            return Err(Error::malformed());
        };
        let spec = PolicySpec {
            name: row.text(0)?,
            duration: nanoseconds(&row.text(1)?)?,
            group_duration: nanoseconds(&row.text(2)?)?,
            // A single InfluxDB shows 1 without anybody having chosen that. 0 stands for Quorate's default.
            replication: u32::try_from(copies).ok().filter(|copies| *copies > 1).unwrap_or(0),
        };
        specs.insert(if is_default { 0 } else { specs.len() }, spec);
    }
    Ok(specs)
}

/// Reads a duration such as `168h0m0s`.
fn nanoseconds(text: &str) -> Result<u64, Error> {
    let duration = humantime::parse_duration(text).map_err(|_| Error::malformed())?;
    u64::try_from(duration.as_nanos()).map_err(|_| Error::malformed())
}

fn is_excluded(options: &ImportOptions, measurement: &[u8]) -> bool {
    options.excluded.iter().any(|name| *name == String::from_utf8_lossy(measurement))
}

/// The fields of each measurement in a policy. InfluxDB lists a field once for each type that it has in some shard.
async fn field_types(
    sides: &Sides,
    database: &str,
    policy: &str,
) -> Result<BTreeMap<Bytes, Fields>, Error> {
    let statement = format!("SHOW FIELD KEYS FROM {}./(?s).*/", quote(policy));
    let mut answer = sides.influx.query(database, &statement).await?;
    let mut measurements = BTreeMap::<Bytes, Fields>::new();
    while let Some(row) = answer.next().await? {
        let name = row.text(1)?;
        let kind = (0..).map_while(FieldType::from_u8).find(|kind| kind.name() == name);
        let fields = measurements.entry(row.name.clone()).or_default();
        let kinds = fields.entry(row.bytes(0)?).or_default();
        let kind = kind.ok_or_else(Error::malformed)?;
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    measurements.retain(|name, _| !is_excluded(&sides.options, name));
    Ok(measurements)
}

async fn put_newest_types_first(
    influx: &Influx,
    database: &str,
    policy: &mut Policy,
) -> Result<(), Error> {
    for (measurement, fields) in &mut policy.measurements {
        for (field, kinds) in fields {
            let (Some(measurement), Some(field), 2..) =
                (sayable(measurement), sayable(field), kinds.len())
            else {
                continue;
            };
            let source = format!("{}.{}", quote(&policy.spec.name), quote(measurement));
            let last = last_value(influx, database, &source, (field, kinds), &policy.spans).await;
            let last = last.map_err(|error| error.reading(database, &source))?;
            let newest = last.kind(kinds);
            kinds.sort_by_key(|kind| Some(*kind) != newest);
        }
    }
    Ok(())
}

/// The latest value of a field that has these types, in the type that it is stored with.
///
/// A query over several shards casts or ignores the values of all types but one. So this finds the latest time of any type
/// first, and then reads that time alone.
async fn last_value(
    influx: &Influx,
    database: &str,
    source: &str,
    (field, kinds): (&str, &[FieldType]),
    spans: &[Span],
) -> Result<Token, Error> {
    for span in spans.iter().rev() {
        let mut latest = None;
        for kind in kinds {
            let last = last_in(influx, database, source, (field, kind.name()), *span).await?;
            latest = latest.max(last.map(|(time, _)| time));
        }
        if let Some(time) = latest {
            let moment = Span { first: time, last: time };
            let last = last_in(influx, database, source, (field, "field"), moment).await?;
            return Ok(last.map_or(Token::Nil, |(_, value)| value));
        }
    }
    Ok(Token::Nil)
}

/// The time and the value of the last point that a field has in a span, when it is read with this cast.
async fn last_in(
    influx: &Influx,
    database: &str,
    source: &str,
    (field, cast): (&str, &str),
    span: Span,
) -> Result<Option<(i64, Token)>, Error> {
    let statement = format!("SELECT last({}::{cast}) FROM {source} WHERE {span}", quote(field));
    let (mut answer, mut last) = (influx.query(database, &statement).await?, None);
    while let Some(row) = answer.next().await? {
        let (time, cells) = row.timed()?;
        last = Some((time, cells.first().cloned().ok_or_else(Error::malformed)?));
    }
    Ok(last)
}

async fn tags(sides: &Sides, database: &str) -> Result<Vec<Tag>, Error> {
    let (mut answer, mut tags) = (sides.influx.query(database, "SHOW TAG KEYS").await?, Vec::new());
    while let Some(row) = answer.next().await? {
        if !is_excluded(&sides.options, &row.name) {
            tags.push(Tag { measurement: row.name.clone(), key: row.bytes(0)?, odd_value: None });
        }
    }
    for own in tags.chunk_by_mut(|a, b| a.measurement == b.measurement) {
        let name = own.first().and_then(|tag| sayable(&tag.measurement));
        let Some(source) = name.map(quote) else { continue };
        let found = find_odd_values(&sides.influx, database, &source, own).await;
        found.map_err(|error| error.reading(database, &source))?;
    }
    Ok(tags)
}

/// Reads all values of the tags of a measurement. InfluxDB cannot filter them, because its conditions take keys such as
/// `Time` and `_name` for something else.
async fn find_odd_values(
    influx: &Influx,
    database: &str,
    source: &str,
    tags: &mut [Tag],
) -> Result<(), Error> {
    let statement = format!("SHOW TAG VALUES FROM {source} WITH KEY =~ /(?s).*/");
    let mut answer = influx.query(database, &statement).await?;
    while let Some(row) = answer.next().await? {
        let (key, value) = (row.bytes(0)?, row.bytes(1)?);
        if value != fix_tag(&value)
            && let Some(tag) = tags.iter_mut().find(|tag| tag.key == key)
        {
            tag.odd_value.get_or_insert(value);
        }
    }
    Ok(())
}

async fn warn_of_continuous_queries(sides: &Sides, databases: &[Database]) -> Result<(), Error> {
    let Some(first) = databases.first() else { return Ok(()) };
    let mut answer = sides.influx.query(&first.name, "SHOW CONTINUOUS QUERIES").await?;
    while let Some(row) = answer.next().await? {
        if let Some(database) = databases.iter().find(|it| it.name.as_bytes() == row.name) {
            sides.options.emit(Event::Warning(&format!(
                "the continuous query {:?} of database {:?} is not copied; run its SELECT INTO \
                 with 'quorate ql' on a timer",
                row.text(0)?,
                database.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_reach_both_ends_of_time() {
        let within_all = |start, end| disjoint(vec![group_span(start, end).unwrap()], Span::ALL)[0];
        for start in ["1677-09-20T00:00:00Z", "2262-04-10T23:34:33Z"] {
            assert_eq!(within_all(start, "1677-09-27T00:00:00Z").first, Span::ALL.first);
        }
        assert_eq!(within_all("2262-04-07T00:00:00Z", "2262-04-11T23:47:16Z").last, Span::ALL.last);
        let span = within_all("1969-12-31T23:59:59Z", "1970-01-01T00:00:00Z");
        assert_eq!(span, Span { first: -1_000_000_000, last: -1 });
    }

    #[test]
    fn overlapping_groups_are_read_once() {
        let span = |(first, last)| Span { first, last };
        let groups = [(20, 29), (0, 9), (0, 4), (5, 7), (40, 49)].map(span).into();
        assert_eq!(disjoint(groups, span((2, 24))), [(2, 4), (5, 9), (20, 24)].map(span));
    }
}
