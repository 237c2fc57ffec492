//! Answers questions from raw rows, in the plainest way.
//!
//! Invariant: apart from the bounds of windows, the model shares no code with the evaluator that it
//! checks.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use quorate_client::{
    Point, Query,
    read::{Comparison, Condition, Grid, Listed, Pick, Selector, Tags},
};
use quorate_protocol::point::Value;

use super::question::{Fields, Form, Question, row_line, window_line};

type Row = (i64, Fields);

/// The newest value of every series, time and field.
#[derive(Default)]
pub(super) struct Model(BTreeMap<Bytes, BTreeMap<i64, Fields>>);

impl Model {
    pub(super) fn add(&mut self, points: &[Point]) {
        for point in points {
            let row = self.0.entry(point.key().clone()).or_default().entry(point.time());
            row.or_default().extend(point.fields().iter().cloned());
        }
    }

    /// Deletes the rows from a time on, of the series whose key ends with this tag.
    pub(super) fn delete(&mut self, tag: &str, from: i64) {
        for (_, rows) in self.0.iter_mut().filter(|(key, _)| key.ends_with(tag.as_bytes())) {
            rows.split_off(&from);
        }
    }

    pub(super) fn answer(&self, Question { query, form }: &Question) -> Vec<String> {
        let series = self.0.keys().map(|key| (key, self.rows(key, query)));
        let per_series = query.limit_per_series.unwrap_or(usize::MAX);
        // Limits count these items, and a window has a line for each field.
        let items: Vec<Vec<String>> = match form {
            Form::Rows => {
                let of_series = |(key, rows)| {
                    ordered(rows, query).into_iter().take(per_series).map(move |row| (key, row))
                };
                let rows = newest(series.flat_map(of_series).collect(), query);
                rows.iter()
                    .map(|(key, (time, fields))| vec![row_line(key, *time, fields)])
                    .collect()
            }
            Form::Windows(grid) => series
                .flat_map(|(key, rows)| aggregated(key, &rows, grid).into_iter().take(per_series))
                .collect(),
            Form::Names(listed) => {
                let keys = series.filter(|(_, rows)| !rows.is_empty());
                let names: BTreeSet<String> =
                    keys.flat_map(|(key, _)| names(key, listed)).collect();
                names.into_iter().map(|name| vec![name]).collect()
            }
        };
        items.into_iter().take(query.limit.unwrap_or(usize::MAX)).flatten().collect()
    }

    /// The rows of a series that a query selects, with the selected fields.
    fn rows(&self, key: &Bytes, query: &Query) -> Vec<Row> {
        let tags = Tags::parse(key);
        let picking = query.pick.as_ref().map_or(&[][..], |pick| &pick.fields);
        let is_wanted = |name: &Bytes| {
            query.fields.is_empty() || query.fields.contains(name) || picking.contains(name)
        };
        let rows = self.0[key].range(query.from..query.to);
        rows.filter(|_| {
            query.measurement.as_ref().is_none_or(|measurement| measurement == tags.measurement())
        })
        .filter(|(_, row)| {
            query.condition.as_ref().is_none_or(|condition| holds(condition, &tags, row))
        })
        .map(|(time, row)| -> Row {
            (*time, row.clone().into_iter().filter(|(name, _)| is_wanted(name)).collect())
        })
        .filter(|(_, row)| !row.is_empty())
        .collect()
    }
}

fn holds(condition: &Condition, tags: &Tags, row: &Fields) -> bool {
    let tag = |key: &Bytes| tags.get(str::from_utf8(key).unwrap()).unwrap_or_default();
    match condition {
        Condition::All(parts) => parts.iter().all(|part| holds(part, tags, row)),
        Condition::Any(parts) => parts.iter().any(|part| holds(part, tags, row)),
        Condition::Not(inner) => !holds(inner, tags, row),
        Condition::TagIn { key, values } => values.iter().any(|value| value == tag(key)),
        Condition::TagMatches { key, pattern } => tag(key).starts_with(&pattern[1..]),
        Condition::TagsEqual(one, other) => tag(one) == tag(other),
        Condition::MeasurementIn(names) => names.iter().any(|name| name == tags.measurement()),
        Condition::FieldMatches { name, pattern, negated } => {
            let text = row.get(name).and_then(Value::as_str);
            text.is_some_and(|text| text.starts_with(&pattern[1..]) != *negated)
        }
        Condition::Field { name, comparison, value } => {
            row.get(name).map(|found| order(found, value)).is_some_and(|order| match comparison {
                Comparison::Equal => order.is_eq(),
                Comparison::NotEqual => order.is_ne(),
                Comparison::Less => order.is_lt(),
                Comparison::LessOrEqual => order.is_le(),
                Comparison::Greater => order.is_gt(),
                Comparison::GreaterOrEqual => order.is_ge(),
            })
        }
    }
}

fn order(one: &Value, other: &Value) -> Ordering {
    (one.as_f64(), one.as_str()).partial_cmp(&(other.as_f64(), other.as_str())).unwrap()
}

/// For each window and field, the times and values in ascending order of time.
type Windows<'a> = BTreeMap<i64, BTreeMap<&'a Bytes, Vec<(i64, &'a Value)>>>;

fn windows<'a>(rows: &'a [Row], grid: &Grid) -> Windows<'a> {
    let mut windows = Windows::new();
    for (time, fields) in rows {
        let window = windows.entry(grid.bounds(*time).0).or_default();
        for (name, value) in fields {
            window.entry(name).or_default().push((*time, value));
        }
    }
    windows
}

/// The time and value that a selector chooses. `min_by` returns the first of equal values.
fn selected<'a>(values: &[(i64, &'a Value)], selector: Selector) -> (i64, &'a Value) {
    let chosen = match selector {
        Selector::Min => values.iter().min_by(|one, other| order(one.1, other.1)),
        Selector::Max => values.iter().min_by(|one, other| order(other.1, one.1)),
        Selector::First => values.first(),
        Selector::Last => values.last(),
    };
    *chosen.unwrap()
}

/// The rows that the query picks, in its order.
fn ordered(mut rows: Vec<Row>, query: &Query) -> Vec<Row> {
    if let Some(Pick { selector, fields, grid }) = &query.pick {
        let all = windows(&rows, grid).into_values().flatten();
        let picking = all.filter(|(name, _)| fields.is_empty() || fields.contains(name));
        let times: BTreeSet<i64> =
            picking.map(|(_, values)| selected(&values, *selector).0).collect();
        rows.retain(|(time, _)| times.contains(time));
    }
    if query.newest_first {
        rows.reverse();
    }
    rows
}

/// Keeps the newest rows of all series, if the query asks for that. Smaller keys win a tie.
fn newest<'a>(mut rows: Vec<(&'a Bytes, Row)>, query: &Query) -> Vec<(&'a Bytes, Row)> {
    if let Some(limit) = query.limit.filter(|_| query.newest_first) {
        rows.sort_by_key(|(_, (time, _))| std::cmp::Reverse(*time));
        rows.truncate(limit);
        rows.sort_by_key(|(key, _)| *key);
    }
    rows
}

/// The lines of each window.
fn aggregated(key: &Bytes, rows: &[Row], grid: &Grid) -> Vec<Vec<String>> {
    let results = |values: &[(i64, &Value)]| {
        let of = |selector| Some(selected(values, selector).1.clone());
        let total = values.iter().filter_map(|(_, value)| value.as_f64()).sum::<f64>();
        let (min, max, sum) = match values[0].1 {
            Value::Float(_) => (of(Selector::Min), of(Selector::Max), Some(total.into())),
            Value::Integer(_) => {
                (of(Selector::Min), of(Selector::Max), Some((total as i64).into()))
            }
            _ => (None, None, None),
        };
        [Some((values.len() as i64).into()), of(Selector::First), of(Selector::Last), min, max, sum]
    };
    let windows = windows(rows, grid);
    let lines = windows.iter().map(|(start, fields)| {
        fields
            .iter()
            .map(|(name, values)| window_line(key, *start, name, &results(values)))
            .collect()
    });
    lines.collect()
}

/// The names that a series adds to a list. No name in these tests has a comma.
fn names(key: &[u8], listed: &Listed) -> Vec<String> {
    let key = str::from_utf8(key).unwrap();
    let (measurement, tags) = key.split_once(',').unwrap();
    let tags = tags.split(',').map(|tag| tag.split_once('=').unwrap());
    match listed {
        Listed::Series => vec![key.to_owned()],
        Listed::Measurements => vec![measurement.to_owned()],
        Listed::TagKeys => tags.map(|(tag, _)| format!("{measurement},{tag}")).collect(),
        Listed::TagValues(wanted) => tags
            .filter(|(tag, _)| wanted.iter().any(|name| name == tag))
            .map(|(tag, value)| format!("{measurement},{tag}={value}"))
            .collect(),
    }
}
