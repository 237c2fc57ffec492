//! Every CSV form of `SELECT *` loads back into its database without changing it.

use std::fs;

use proptest::{collection::vec, option, prelude::*, strategy::ValueTree, test_runner::TestRunner};
use quorate_client::{Batch, Point, WriteOptions};
use quorate_protocol::point::Value;
use quorate_tests::harness::{limit::real, observe::export, process::Processes};

use super::{
    http::ask,
    process::{GatewayProcess, start_cluster},
    queries::query,
};

/// Several of these names mean something else in other tables. `both` is a tag and a field.
const TAGS: [&str; 6] = ["host", "a b,c=d", "-k", "measurement", "_time", "both"];
const STRINGS: [&str; 6] = ["both", "date", "tags", "_field", "x|tag", " padded "];

/// The points of one measurement, whose text looks like numbers, missing values, formulas and the
/// syntax of CSV.
fn points(measurement: &'static str) -> impl Strategy<Value = Vec<Point>> {
    let tags = vec(option::of("[-+=@'\", ;#a1ä]{1,4}|007|true|N/A|time"), TAGS.len());
    let strings = vec(option::of("[-+=@'\", ;#a1ä\t\r\n\\\\]{0,5}|007|true|null"), STRINGS.len());
    let time = 1_700_000_000_000_000_000..1_700_000_100_000_000_000_i64;
    let numbers = any::<(f64, i64, u64, bool)>();
    let point = (tags, strings, numbers, time).prop_map(move |(tags, strings, numbers, time)| {
        let (float, integer, unsigned, boolean) = numbers;
        let mut point = Point::builder(measurement)
            .field("_value", float)
            .field("-n", integer)
            .field("name", Value::Unsigned(unsigned))
            .field("ok", boolean);
        for (key, value) in TAGS.into_iter().zip(tags) {
            if let Some(value) = value {
                point = point.tag(key, value);
            }
        }
        for (name, value) in STRINGS.into_iter().zip(strings) {
            if let Some(value) = value {
                point = point.field(name, value.as_str());
            }
        }
        point.at(time).unwrap()
    });
    vec(point, 100)
}

async fn run(cluster: &Processes, args: &[&str]) -> String {
    let ended = cluster.quorate(args).await;
    assert_eq!(ended.code, Some(0), "{args:?}: {}", ended.stderr);
    ended.stdout
}

async fn load(cluster: &Processes, table: &str, flags: &[&str]) {
    let file = cluster.root().join("table.csv");
    fs::write(&file, table).unwrap();
    let report =
        run(cluster, &[&["write", "metrics", file.to_str().unwrap()], flags].concat()).await;
    assert!(report.starts_with("100 points") || report.starts_with("101 points"), "{report}");
}

#[test]
fn every_form_loads_back_without_a_change() {
    real(async {
        let cluster = start_cluster(1).await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let client = cluster.client().await;
        let mut batch = Batch::new();
        for point in points("m").new_tree(&mut TestRunner::deterministic()).unwrap().current() {
            batch.push(&point);
        }
        // In this measurement, two names have the opposite roles.
        batch.push(&Point::builder("other").tag("date", "a").field("host", "b").at(5).unwrap());
        client.write("metrics", &batch, &WriteOptions::default()).await.unwrap();
        let before = export(&client, "metrics", None).await.unwrap();
        let check = async |form: &str, table: &str, flags: &[&str]| {
            load(&cluster, table, flags).await;
            let after = export(&client, "metrics", None).await.unwrap();
            let changed = after.lines().find(|line| !before.contains(line));
            assert!(after == before, "{form} with {flags:?} has written {changed:?}");
        };

        let statements = [
            "SELECT * FROM m",
            "SELECT * FROM m GROUP BY *",
            "SELECT * FROM m GROUP BY host tz('Asia/Kolkata')",
        ];
        let mut tables = Vec::new();
        for statement in statements {
            // The last parameters are those of the web page.
            for parameters in ["", "&dates=true", "&spreadsheet=true&dates=true"] {
                let request = query("POST", statement, parameters).header("Accept", "text/csv");
                let answer = ask(gateway.addr(), &request).await.unwrap();
                tables.push((format!("{statement} {parameters}"), answer.text()));
            }
        }
        for command in [["query", "metrics", "m"], ["ql", "metrics", statements[0]]] {
            for flags in [&[][..], &["--dates"], &["--spreadsheet"]] {
                let args = [&command[..], &["--format", "csv"], flags].concat();
                tables.push((args.join(" "), run(&cluster, &args).await));
            }
        }
        for (form, table) in &tables {
            let guards: &[&str] =
                if form.contains("spreadsheet") { &["--spreadsheet"] } else { &[] };
            check(form, table, guards).await;
            check(form, table, &[guards, &["--measurement", "m"]].concat()).await;
        }
        let both =
            run(&cluster, &["ql", "metrics", "SELECT * FROM m, other", "--format", "csv"]).await;
        check("two measurements", &both, &[]).await;

        // Under a new name, each column keeps its role and its type.
        let (_, table) = &tables[0];
        load(&cluster, table, &["--measurement", "copy"]).await;
        let copy = ["ql", "metrics", "SELECT * FROM copy GROUP BY *", "--format", "csv"];
        let (_, grouped) = &tables[3];
        assert_eq!(&run(&cluster, &copy).await.replace("\ncopy,", "\nm,"), grouped);
    });
}

#[test]
fn a_result_warns_before_it_creates_fields() {
    real(async {
        let cluster = start_cluster(1).await;
        let file = cluster.root().join("table.csv");
        let warnings = async |table: &str, flags: &[&str]| {
            fs::write(&file, table).unwrap();
            let args = [&["write", "metrics", file.to_str().unwrap()], flags].concat();
            let ended = cluster.quorate(&args).await;
            assert_eq!(ended.code, Some(0), "{table}: {}", ended.stderr);
            ended.stderr.matches("which columns were tags").count()
        };
        let result = |name: &str| format!("name,tags,time,sensor,temp\n{name},,5,hall,20\n");

        assert_eq!(warnings(&result("a"), &[]).await, 1);
        assert_eq!(warnings(&result("a"), &[]).await, 0, "the field exists");
        assert_eq!(warnings("name,time,sensor,temp\nb,5,hall,20\n", &[]).await, 1);
        assert_eq!(warnings(&result("c"), &["--tags", "sensor"]).await, 0);
        assert_eq!(warnings(&result("c"), &[]).await, 0, "the tag exists");
        assert_eq!(warnings(&result("d"), &["--columns", "sensor=string,temp=float"]).await, 0);
        assert_eq!(warnings("name,tags,time,id,kwh\ng,,5,101,0.5\n", &[]).await, 1);
        assert_eq!(warnings("name,tags,time,id,kwh\nh,room=a,5,101,0.5\n", &[]).await, 1);
        assert_eq!(warnings("time,measurement,tags,s\n5,e,,on\n", &[]).await, 0, "it has all tags");

        // One option names all columns, and keeps those that were given.
        fs::write(&file, "name,tags,time,floor,room,sensor,temp\nf,,5,top,hall,a,20\n").unwrap();
        let args = ["write", "metrics", file.to_str().unwrap(), "--tags", "floor"];
        let said = cluster.quorate(&args).await.stderr;
        assert_eq!(said.matches("--tags").count(), 1, "{said}");
        assert!(said.contains("'--tags floor,room,sensor'"), "{said}");
    });
}
