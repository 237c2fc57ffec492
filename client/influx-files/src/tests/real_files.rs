//! Files that InfluxDB has written, compared with what InfluxDB answers for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::{
    Reading, assert_sentences, fixtures, remarks, unpack, unread,
    writer::{Point, Value},
};
use crate::{Grant, Kind, SeriesName, Source, series};

#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    database: String,
    policy: String,
    measurement: String,
    field: String,
    #[serde(default)]
    tags: BTreeMap<String, String>,
}

fn read_all(source: &Source) -> BTreeMap<Name, Vec<Point>> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let mut columns = BTreeMap::new();

    for database in &source.meta().databases {
        for policy in &database.policies {
            let reading = Reading::of(source, &database.name, &policy.name);
            assert_sentences(&reading.damage, &[]);

            for (key, points) in reading.contents {
                let (series, field) = series::split(&key);
                let series = SeriesName::parse(series);

                let name = Name {
                    database: database.name.clone(),
                    policy: policy.name.clone(),
                    measurement: text(&series.measurement),
                    field: text(field),
                    tags: series.tags.iter().map(|(key, value)| (text(key), text(value))).collect(),
                };
                columns.insert(name, points);
            }
        }
    }

    columns
}

/// A column as `make_fixtures.py` saves it, with numbers as text.
#[derive(Deserialize)]
struct Answer {
    #[serde(flatten)]
    name: Name,
    #[serde(rename = "type")]
    value_type: String,
    values: Vec<(String, serde_json::Value)>,
}

impl Answer {
    fn points(&self) -> Vec<Point> {
        let convert = |value: &serde_json::Value| match (self.value_type.as_str(), value.as_str()) {
            ("float", Some(text)) => Value::Float(text.parse::<f64>().unwrap().to_bits()),
            ("integer", Some(text)) => Value::Integer(text.parse().unwrap()),
            ("unsigned", Some(text)) => Value::Unsigned(text.parse().unwrap()),
            ("string", Some(text)) => Value::String(text.into()),
            _ => Value::Boolean(value.as_bool().unwrap()),
        };

        self.values.iter().map(|(time, value)| (time.parse().unwrap(), convert(value))).collect()
    }
}

#[test]
fn each_kind_of_source_has_the_values_that_influxdb_has_returned() {
    let fixtures = fixtures();
    let cases = [
        ("directory", Kind::Directory, "directory.json"),
        ("portable", Kind::PortableBackup, "backup.json"),
        ("legacy", Kind::LegacyBackup, "backup.json"),
    ];

    for (path, kind, answers) in cases {
        let source = Source::open(&fixtures.path().join(path)).unwrap();
        assert_eq!(source.kind(), kind);
        assert_sentences(&remarks(&source), &[]);
        assert_sentences(&unread(&source), &[]);

        let mut found = read_all(&source);
        let answers: Vec<Answer> =
            serde_json::from_slice(&fs::read(fixtures.path().join(answers)).unwrap()).unwrap();
        for answer in answers {
            assert_eq!(
                found.remove(&answer.name),
                Some(answer.points()),
                "{path}: {:?}",
                answer.name
            );
        }
        assert_eq!(found, BTreeMap::new(), "{path}");

        source.check_stopped().unwrap();
        source.check_unchanged().unwrap();
        assert!(source.disk_bytes() > 0 && source.last_modified().is_some());
    }
}

#[test]
fn the_metadata_is_read_and_its_secrets_are_not_shown() {
    const DAY: u64 = 86_400 * 1_000_000_000;
    let fixtures = fixtures();

    for path in ["directory", "portable", "legacy"] {
        let source = Source::open(&fixtures.path().join(path)).unwrap();
        let home = &source.meta().databases[0];
        assert_eq!((home.name.as_str(), home.default_policy.as_str()), ("home", "autogen"));
        assert!(home.queries[0].text.starts_with("CREATE CONTINUOUS QUERY hourly ON home"));

        let month = &home.policies[2];
        assert_eq!(
            (month.retention_ns, month.group_duration_ns, month.replication),
            (30 * DAY, DAY, 2)
        );
        assert!(month.subscriptions[0].to_all);
        assert_eq!(month.subscriptions[0].destinations, ["http://me:secret@127.0.0.1:9"]);

        let [admin, sender] = &source.meta().users[..] else { panic!("there are two users") };
        assert!(admin.is_admin && !sender.is_admin && admin.hash.starts_with("$2a$10$"));
        let write = Grant { database: "home".into(), read: false, write: true };
        let read = Grant { database: "küche.v1".into(), read: true, write: false };
        assert_eq!(sender.grants, [write, read]);

        let shown = format!("{source:?}");
        assert!(!shown.contains("$2a$") && !shown.contains("secret"));
    }
}

/// The totals of one field over all its series.
#[derive(Debug, Deserialize)]
struct Totals {
    set: String,
    #[serde(flatten)]
    name: Name,
    #[serde(rename = "type")]
    value_type: String,
    series: usize,
    count: usize,
    first_time: i64,
    last_time: i64,
    sum: Option<f64>,
}

impl Totals {
    fn check(&self, columns: &BTreeMap<Name, Vec<Point>>) {
        // If a field has integers in one shard and floats in another, InfluxDB's answer has floats
        // for both.
        let has_type = |(_, value): &&Point| match value {
            Value::Float(_) => self.value_type == "float",
            Value::Integer(_) => self.value_type == "integer" || self.value_type == "float",
            Value::Unsigned(_) => self.value_type == "unsigned",
            Value::Boolean(_) => self.value_type == "boolean",
            Value::String(_) => self.value_type == "string",
        };
        let place = |name: &Name| {
            [&name.database, &name.policy, &name.measurement, &name.field].map(String::clone)
        };

        let of_field = columns.iter().filter(|(name, _)| place(name) == place(&self.name));
        let series: Vec<Vec<_>> =
            of_field.map(|(_, points)| points.iter().filter(has_type).collect()).collect();
        assert_eq!(
            series.iter().filter(|points| !points.is_empty()).count(),
            self.series,
            "{self:?}"
        );

        let points = series.concat();
        let times = || points.iter().map(|(time, _)| *time);
        assert_eq!(
            (points.len(), times().min(), times().max()),
            (self.count, Some(self.first_time), Some(self.last_time)),
            "{self:?}"
        );

        if let Some(expected) = self.sum {
            let sum: f64 = points.iter().map(|(_, value)| number(value)).sum();
            assert!((sum - expected).abs() <= expected.abs() * 1e-9, "{sum}: {self:?}");
        }
    }
}

fn number(value: &Value) -> f64 {
    match *value {
        Value::Float(bits) => f64::from_bits(bits),
        Value::Integer(number) => number as f64,
        Value::Unsigned(number) => number as f64,
        Value::Boolean(flag) => f64::from(flag),
        Value::String(_) => 0.0,
    }
}

#[test]
#[ignore = "needs the files of other projects in QUORATE_DATA"]
fn the_files_of_other_projects_have_the_expected_totals() {
    let data =
        PathBuf::from(std::env::var_os("QUORATE_DATA").unwrap_or_default()).join("influxdb-files");
    let read = |path: &Path| {
        fs::read(path)
            .unwrap_or_else(|error| panic!("{}: {error}; set QUORATE_DATA", path.display()))
    };

    let expected = read(&data.join("expected.jsonl"));
    let expected: Vec<Totals> =
        serde_json::Deserializer::from_slice(&expected).into_iter().map(Result::unwrap).collect();
    let sets: BTreeSet<_> = expected.iter().map(|totals| totals.set.as_str()).collect();
    assert!(sets.len() >= 4);

    for set in sets {
        // An archive has either one source with its own name, or several.
        let (archive, directory) = set.split_once('/').unwrap_or((set, set));
        let unpacked = unpack(&read(&data.join(format!("{archive}.tar.gz"))));
        let source = Source::open(&unpacked.path().join(directory)).unwrap();
        assert_sentences(&unread(&source), &[]);
        let columns = read_all(&source);

        let of_set = || expected.iter().filter(|totals| totals.set == set);
        for totals in of_set() {
            totals.check(&columns);
        }
        assert_eq!(
            columns.values().map(Vec::len).sum::<usize>(),
            of_set().map(|totals| totals.count).sum::<usize>(),
            "{set}"
        );
    }
}
