//! Random points, random questions about them, and the cluster's answers as lines of text.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{
    Client, Level, Point, Query,
    read::{Comparison, Condition, Function, Grid, Listed, Pick, ReadOptions, Row, Selector},
};
use quorate_protocol::point::Value;
use quorate_tests::harness::{dice::Dice, load::EPOCH};

pub(super) const HOUR: i64 = 3_600_000_000_000;
/// Points lie in this many hours before [`EPOCH`], which are three weekly groups.
const HOURS: u64 = 12 * 24;
const FIELDS: [&str; 3] = ["n", "x", "s"];
const FUNCTIONS: [Function; 6] =
    [Function::Count, Function::First, Function::Last, Function::Min, Function::Max, Function::Sum];

/// The values of a row, by field.
pub(super) type Fields = BTreeMap<Bytes, Value>;

#[derive(Clone, Debug)]
pub(super) enum Form {
    Rows,
    Windows(Grid),
    Names(Listed),
}

#[derive(Clone, Debug)]
pub(super) struct Question {
    pub(super) query: Query,
    pub(super) form: Form,
}

fn one<T: Clone>(dice: &Dice, all: &[T]) -> T {
    dice.one(all).unwrap()
}

/// Returns the drawn value in one of `times` cases.
fn sometimes<T>(dice: &Dice, times: u64, draw: impl FnOnce() -> T) -> Option<T> {
    (dice.below(times) == 0).then(draw)
}

fn time(dice: &Dice) -> i64 {
    EPOCH - dice.below(HOURS).cast_signed() * HOUR
}

/// Values repeat, so that selectors meet ties. Floats are quarters, whose sums are exact.
fn value(dice: &Dice, field: &str) -> Value {
    let n = dice.below(9).cast_signed() - 4;
    match field {
        "n" => n.into(),
        "x" => (n as f64 / 4.0).into(),
        _ => format!("s{n}").as_str().into(),
    }
}

/// A point of one of `hosts` hosts. It has some of the fields, and may lack the tag `rack`.
pub(super) fn point(dice: &Dice, hosts: u64) -> Point {
    let host = dice.below(hosts);
    let mut point = Point::builder(if host % 5 == 4 { "cpu load" } else { "cpu" });
    point = point.tag("host", format!("h{host}"));
    if !host.is_multiple_of(3) {
        point = point.tag("rack", format!("h{}", host % 2));
    }
    let certain = one(dice, &["n", "n", "n", "x"]);
    for field in FIELDS {
        if field == certain || dice.below(if field == "s" { 30 } else { 2 }) == 0 {
            point = point.field(field, value(dice, field));
        }
    }
    point.at(time(dice)).unwrap()
}

/// Every pattern is `^` and a prefix.
fn condition(dice: &Dice, levels: u64, with_fields: bool) -> Condition {
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let part = || condition(dice, levels - 1, with_fields);
    if levels > 0 && dice.below(3) > 0 {
        return match dice.below(4) {
            0 => part().and(part()),
            1 | 2 => part().or(part()),
            _ => !part(),
        };
    }
    let key = one(dice, &["host", "rack"]);
    let field = one(dice, &FIELDS);
    if dice.below(12) == 0 {
        return Condition::MeasurementIn(vec![one(dice, &["cpu", "cpu load"]).into(), "a".into()]);
    }
    match dice.below(if with_fields { 9 } else { 4 }) {
        0 | 1 => Condition::tag(key, one(dice, &["", "h0", "h1", "h7"])),
        2 => Condition::tag_matches(key, one(dice, &["^h1", "^h", "^"])),
        3 => Condition::TagsEqual("host".into(), "rack".into()),
        4 => {
            let negated = dice.below(2) == 0;
            Condition::FieldMatches { name: "s".into(), pattern: "^s-".into(), negated }
        }
        _ => {
            let all = [Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual];
            Condition::field(field, one(dice, &all), value(dice, field))
        }
    }
}

fn grid(dice: &Dice) -> Grid {
    let every = one(dice, &[0, 0, 5, 24, 100, 240]) * HOUR;
    let grid = Grid::new(every.cast_unsigned(), dice.below(30).cast_signed() * HOUR);
    let change = time(dice);
    let ahead = |time| if time < change { 7_200 } else { 3_600 };
    if dice.below(2) == 0 { grid } else { grid.in_zone(change..change + 1, ahead) }
}

fn fields(dice: &Dice) -> Vec<Bytes> {
    FIELDS.into_iter().filter(|_| dice.below(3) == 0).map(Bytes::from).collect()
}

impl Question {
    pub(super) fn draw(dice: &Dice, level: Level) -> Self {
        let form = match dice.below(8) {
            0 => {
                let values = Listed::TagValues(vec!["rack".into()]);
                let all = [Listed::Series, Listed::Measurements, Listed::TagKeys, values];
                Form::Names(one(dice, &all))
            }
            1 | 2 => Form::Windows(grid(dice)),
            _ => Form::Rows,
        };

        let reads_values = !matches!(form, Form::Names(_));
        let mut query = Query {
            measurement: sometimes(dice, 2, || "cpu".into()),
            condition: (dice.below(4) > 0).then(|| condition(dice, 2, reads_values)),
            limit: sometimes(dice, 4, || 1 + dice.below(40) as usize),
            level,
            ..Query::all("db")
        };

        if reads_values {
            let one = time(dice);
            let other = time(dice);
            query.from = sometimes(dice, 3, || one.min(other)).unwrap_or(i64::MIN);
            query.to = sometimes(dice, 3, || one.max(other) + 1).unwrap_or(i64::MAX);
            query.fields = fields(dice);
            query.limit_per_series = sometimes(dice, 2, || 1 + dice.below(30) as usize);
        }

        if matches!(form, Form::Rows) {
            let selector =
                one(dice, &[Selector::Min, Selector::Max, Selector::First, Selector::Last]);
            query.newest_first = dice.below(2) == 0;
            query.pick =
                sometimes(dice, 2, || Pick { selector, fields: fields(dice), grid: grid(dice) });
        }
        Self { query, form }
    }

    /// The cluster's answer.
    pub(super) async fn ask(
        &self,
        client: &Client,
        options: ReadOptions,
    ) -> Result<Vec<String>, quorate_client::Error> {
        let query = self.query.clone();
        match &self.form {
            Form::Rows => {
                let line = |row: Row| {
                    let fields = row.fields();
                    let fields =
                        fields.map(|(name, value)| (name.into_owned().into(), value.to_value()));
                    row_line(row.series_key(), row.time(), &fields.collect())
                };
                let mut pieces = client.query_with(query, options).await?;
                let mut lines = Vec::new();
                while let Some((key, rows)) = pieces.try_next().await? {
                    let first = lines.len();
                    lines.extend(Row::split(key, rows).map(line));
                    // The rows of a piece always ascend.
                    if self.query.newest_first {
                        lines[first..].reverse();
                    }
                }
                Ok(lines)
            }
            Form::Names(listed) => {
                let names = client.list_with(query, listed.clone(), options).await?;
                names.map_ok(|name| String::from_utf8(name.into()).unwrap()).try_collect().await
            }
            Form::Windows(grid) => {
                let mut stream = client.aggregate_with(query, grid.clone(), options).await?;
                let mut lines = Vec::new();
                while let Some(series) = stream.next().await.transpose()? {
                    let mut windows = BTreeMap::new();
                    for field in &series.fields {
                        for (start, partial) in &field.windows {
                            let results =
                                FUNCTIONS.map(|function| partial.result(function).unwrap());
                            windows.insert((*start, &field.name), results);
                        }
                    }
                    let line =
                        |((start, name), results)| window_line(&series.key, start, name, &results);
                    lines.extend(windows.into_iter().map(line));
                }
                Ok(lines)
            }
        }
    }
}

pub(super) fn row_line(key: &Bytes, time: i64, fields: &Fields) -> String {
    let fields: Vec<_> = fields.iter().map(|(name, value)| (name, shown(value))).collect();
    format!("{key:?} {time} {fields:?}")
}

/// `results` are those of [`FUNCTIONS`].
pub(super) fn window_line(
    key: &Bytes,
    start: i64,
    field: &Bytes,
    results: &[Option<Value>; 6],
) -> String {
    let results: Vec<_> = results.iter().flatten().map(shown).collect();
    format!("{key:?} {start} {field:?} {results:?}")
}

/// A value, with a long string cut to its beginning and its length.
fn shown(value: &Value) -> String {
    match value.as_str() {
        Some(text) => format!("{text:.12}/{}", text.len()),
        None => format!("{value:?}"),
    }
}
