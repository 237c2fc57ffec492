mod later_rows;

use quorate_protocol::{
    batch::Batch,
    id::{DatabaseId, FieldId, PolicyId},
    line::Options,
    map::{Field, Measurement},
    schema::FieldType,
};

use super::*;
use crate::parse::{csv::CsvOptions, cutter::ChunkCutter};

/// Reads a table in batches of `lines` rows, and resumes from a checkpoint after each batch.
/// Returns the points in canonical form, the reasons of rejected rows, and the error that ended the
/// load, if any.
fn read_in(
    tables: &CsvTables,
    text: &str,
    lines: usize,
) -> (Vec<String>, Vec<String>, Option<String>) {
    let mut points = Vec::new();
    let mut errors = Vec::new();
    let mut heading = tables.heading.clone();
    let mut cutter = ChunkCutter::new(tables.form().scan()).at(1, tables.form());
    cutter.push(text.as_bytes());

    while let Some(chunk) = cutter.take(lines).or_else(|| cutter.take_unterminated_line()) {
        let mut tables = tables.clone();
        tables.resume(&heading);
        let selection = tables.select(chunk);

        for row in selection.chunks.into_iter().flat_map(LineChunk::into_lines) {
            let mut batch = Batch::new();
            let found = row.read(&mut batch, Options::default());
            errors.extend(
                found.errors.into_iter().map(|bad| format!("{}: {}", bad.line, bad.reason)),
            );
            let row = batch.rows_iter().next().and_then(|(at, row, ..)| batch.point(at, row));
            points.extend(row.map(|point| String::from_utf8(point.to_line()).unwrap()));
        }

        if let Some(stop) = selection.stop {
            return (points, errors, Some(stop.reason));
        }

        // The context goes through JSON, as it does in the state file.
        let stored = serde_json::to_string(&tables.heading).unwrap();
        heading = serde_json::from_str(&stored).unwrap();
    }
    (points, errors, None)
}

fn tables(words: &[&str]) -> CsvTables {
    CsvTables::new(CsvSettings::of(words).unwrap())
}

/// The points of a table that has no fault.
fn points(words: &[&str], text: &str) -> Vec<String> {
    let (points, errors, stopped) = read_in(&tables(words), text, 100);
    assert_eq!((&errors, &stopped), (&vec![], &None), "{text}");
    points
}

fn stopped(words: &[&str], text: &str) -> String {
    let (points, _, stopped) = read_in(&tables(words), text, 100);
    assert_eq!(points, Vec::<String>::new(), "{text}");
    stopped.unwrap_or_else(|| panic!("{text}"))
}

const ROOMS: [&str; 2] =
    ["room,floor=1 open=true,temp=20.5 1000000000", "room,floor=2 temp=21 2000000000"];
const FLOORS: [&str; 6] = ["--measurement", "room", "--tags", "floor", "--time-format", "s"];

#[test]
fn a_table_means_the_same_however_it_is_written() {
    let plain = "time,floor,temp,open\n1,1,20.5,true\n2,2,21,\n";
    let quoted = plain.trim_end().lines().map(|row| format!("\"{}\"\n", row.replace(',', "\",\"")));
    let quoted: String = quoted.collect();
    for (what, text) in [
        ("plain", plain.to_owned()),
        ("semicolons", plain.replace(',', ";")),
        ("tabs", plain.replace(',', "\t")),
        ("decimal comma", plain.replace(',', ";").replace("20.5", "20,5")),
        ("spaces", plain.replace(',', ", ")),
        ("quotes", quoted),
        ("other case", plain.replace("time", "TIME")),
        ("a title", format!("Rooms,,,\n,,,\n{plain}")),
        ("comments", format!("# Exported: today\n# Device: x5\n{plain}")),
        ("a hint for spreadsheets", format!("sep=;\n{}", plain.replace(',', ";"))),
        ("empty rows", plain.replace("\n2,", "\n\n,,,\n2,")),
        ("an empty column", plain.replace('\n', ",\n")),
        ("joined files", plain.replace("\n2,", "\ntime,floor,temp,open\n2,")),
        ("a number sign before the header", format!("# {plain}")),
        ("roles in the header", plain.replace("time,floor,temp", "time|time,floor|tag,temp|float")),
    ] {
        assert_eq!(points(&FLOORS, &text), ROOMS, "{what}");
    }
}

#[test]
fn a_load_that_continues_anywhere_reads_the_same() {
    let text = "a title\ntime,floor,temp,open\n1,1,20.5,true\n2,2,21,\n";
    for lines in 1..6 {
        assert_eq!(
            read_in(&tables(&FLOORS), text, lines),
            (ROOMS.map(str::to_owned).to_vec(), vec![], None)
        );
    }
}

#[test]
fn tables_of_influxdb_need_no_word() {
    let annotations = "\
#datatype,string,long,dateTime:RFC3339,dateTime:RFC3339,dateTime:RFC3339,TYPE,string,string,string
#group,false,false,true,true,false,false,true,true,true
#default,_result,,,,,,,,
,result,table,_start,_stop,_time,_value,_field,_measurement,host
";
    let row = |value: &str, field: &str| {
        format!(
            ",,0,1970-01-01T00:00:00Z,1970-01-02T00:00:00Z,1970-01-01T00:00:01Z,{value},{field},cpu,a\n"
        )
    };
    let text = format!(
        "{}{}\n{}{}",
        annotations.replace("TYPE", "double"),
        row("5", "usage"),
        annotations.replace("TYPE", "long"),
        row("5", "procs"),
    );
    let expected = ["cpu,host=a usage=5 1000000000", "cpu,host=a procs=5i 1000000000"];
    assert_eq!(points(&[], &text), expected);
    // Without annotations, each table has a header of its own.
    let normalised: String = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| format!("{line}\n"))
        .collect();
    assert_eq!(points(&[], &normalised), expected.map(|line| line.replace("5i", "5")));

    let pivoted = "#datatype measurement,tag,double,long,dateTime:number\n\
                   m,host,usage,procs,time\ncpu,a,5,5,1\n";
    assert_eq!(points(&[], pivoted), ["cpu,host=a procs=5i,usage=5 1"]);
}

#[test]
fn what_queries_print_can_be_written_back() {
    for text in [
        "time,measurement,tags,temp\n5,room,\"floor=1,wing=a\\,b\",20.5\n",
        "name,tags,time,temp\nroom,\"floor=1,wing=a\\,b\",5,20.5\n",
    ] {
        assert_eq!(points(&[], text), ["room,floor=1,wing=a\\,b temp=20.5 5"]);
    }
    assert_eq!(points(&[], "name,time,temp\nroom,5,20.5\n"), ["room temp=20.5 5"]);
}

#[test]
fn whole_numbers_are_floats_unless_somebody_says_otherwise() {
    let text = "time,n\n1,5\n2,5.5\n";
    assert_eq!(points(&["--measurement", "m"], text), ["m n=5 1", "m n=5.5 2"]);
    let words = ["--measurement", "m", "--columns", "n=integer"];
    let (points, errors, _) = read_in(&tables(&words), text, 100);
    assert_eq!((points, errors.len()), (vec!["m n=5i 1".to_owned()], 1));
    assert!(errors[0].contains("\"5.5\" in column \"n\" is not a valid integer"), "{errors:?}");
}

#[test]
fn fields_keep_the_types_that_the_database_has() {
    let field = |name: &str, kind| Field { id: FieldId(1), name: name.to_owned().into(), kind };
    let fields = vec![field("n", FieldType::Integer), field("s", FieldType::String)];
    let database = Database {
        id: DatabaseId(1),
        name: "db".to_owned(),
        default_policy: PolicyId(1),
        policies: Vec::new(),
        measurements: vec![Arc::new(Measurement { name: "m".into(), fields })],
    };
    let mut tables = tables(&["--measurement", "m"]);
    tables.set_database(Some(&Arc::new(database)));
    let (points, errors, stopped) = read_in(&tables, "time,n,s,x\n1,5,7,9\n", 100);
    assert_eq!((points, errors, stopped), (vec!["m n=5i,s=\"7\",x=9 1".to_owned()], vec![], None));

    // The same holds where a column names the measurement.
    let mut by_column = self::tables(&[]);
    by_column.set_database(tables.settings.database.as_ref());
    let text = "time,measurement,n,s\n1,m,9007199254740993,007\n2,m,1,x\n3,other,2.5,y\n";
    let expected =
        ["m n=9007199254740993i,s=\"007\" 1", "m n=1i,s=\"x\" 2", "other n=2.5,s=\"y\" 3"];
    assert_eq!(read_in(&by_column, text, 100), (expected.map(str::to_owned).into(), vec![], None));
}

#[test]
fn date_and_clock_time_may_have_columns_of_their_own() {
    let expected = ["m v=1 1000000000"];
    assert_eq!(points(&["--measurement", "m"], "date,time,v\n1970-01-01,00:00:01,1\n"), expected);
    let words = ["--measurement", "m", "--time", "Uhrzeit,Datum"];
    assert_eq!(points(&words, "Uhrzeit;Datum;v\n00:00:01;01.01.1970;1\n"), expected);
}

#[test]
fn what_is_in_doubt_ends_the_load_before_its_first_row() {
    let m = &["--measurement", "m"][..];
    for (words, text, message) in [
        (&[][..], "time,v\n1,5\n", "--measurement NAME"),
        (m, "time,v\n1,5\n2,about 6\n", "--columns v=string"),
        (m, "time;v\n1;1,234\n", "--decimal"),
        (m, "time,v\n1,00042\n", "lose digits"),
        (m, "time,v\n01/02/2024,5\n", "--time-format"),
        (m, "time,v,v\n1,5,6\n", "two columns have the name \"v\""),
        (
            &["--measurement", "m", "--tags", "hots"][..],
            "time,host,v\n1,a,5\n",
            "no column \"hots\"",
        ),
        (m, "#constant measurement,cpu\ntime,v\n1,5\n", "#constant"),
    ] {
        let stopped = stopped(words, text);
        assert!(stopped.contains(message), "{text}: {stopped}");
    }
    let mut none = tables(m);
    assert!(select(&mut none, b"a,b\n1,2\n").chunks.is_empty());
    assert!(none.missing().unwrap().contains("--time COLUMN"));
    let latin1 = select(&mut tables(m), b"time;H\xf6he\n1;5\n").stop.unwrap().reason;
    assert!(latin1.contains("--encoding latin1"), "{latin1}");
}

#[test]
fn a_row_is_refused_alone() {
    let text = "\
time,host,temp,note
1,a,20.5,\"two
lines\"
2,a,21,x,more
yesterday,a,22,x
3,C:\\,23,x
,a,24,x
4,a,,
5,a,25,x
6,a,-,x
";

    let words = ["--measurement", "m", "--tags", "host"];
    let (points, errors, stopped) = read_in(&tables(&words), text, 100);

    let expected = [
        "m,host=a note=\"two\nlines\",temp=20.5 1",
        "m,host=a note=\"x\",temp=25 5",
        "m,host=a note=\"x\" 6",
    ];
    assert_eq!((&points[..], stopped), (&expected.map(str::to_owned)[..], None));

    for (error, message) in errors.iter().zip([
        "4: 5 cells, but the table has 4 columns",
        "5: the time \"yesterday\"",
        "6: a tag value must not end with a backslash",
        "7: the row has no time",
    ]) {
        assert!(error.starts_with(message), "{error}");
    }
    assert_eq!(errors.len(), 4, "{errors:?}");
}

/// The input has the form of a rejects file.
#[test]
fn rejected_rows_can_be_written_again_with_their_header() {
    let mut tables = tables(&FLOORS);
    let text = b"time,floor,temp\n1,1,20.5\n2,2,x\n3,2,y\n".to_vec();
    let chunk =
        LineChunk { text: text[..25].to_vec(), first_line: 1, format: tables.form(), source: None };
    let selection = tables.select(chunk);
    let [LineChunk { format: ChunkFormat::Rows(rows), .. }] = &selection.chunks[..] else {
        panic!("{selection:?}")
    };
    assert_eq!(rows.header(), "time|time,floor|tag,temp|float");
    let again = format!("{}\n# line 3 column 5: no float\n2,2,21\n", rows.header());
    assert_eq!(points(&["--measurement", "room", "--time-format", "s"], &again), ROOMS[1..]);
}

/// Selects the rows of the next chunk.
fn select(tables: &mut CsvTables, text: impl AsRef<[u8]>) -> SelectedLines {
    tables.select(LineChunk {
        text: text.as_ref().to_vec(),
        first_line: 1,
        format: tables.form(),
        source: None,
    })
}

#[test]
fn the_option_replaces_only_the_measurement() {
    for (text, expected) in [
        ("time,measurement,tags,v\n5,m,k=a,1\n", "new,k=a v=1 5"),
        ("name,tags,time,v\nm,k=a,5,1\n", "new,k=a v=1 5"),
        ("Name,Tags,Time\nAnn,,5\n", "new Name=\"Ann\" 5"),
        ("time,measurement,tags|tag\n5,1,a\n", "new,tags=a measurement=1 5"),
        ("time,measurement\n5,1\n", "new measurement=1 5"),
        ("name,time\nAnn,5\n", "new name=\"Ann\" 5"),
    ] {
        assert_eq!(points(&["--measurement", "new"], text), [expected]);
    }
}

#[test]
fn a_stored_tag_stays_a_tag_in_the_rejects_file() {
    let mut tables = tables(&["--measurement", "m"]);
    tables.set_tags(TagLookup::new(|_, key| key == "id"));
    let selection = select(&mut tables.clone(), "time,id,v\n1,007,1\n2,x,2\n");
    let ChunkFormat::Rows(rows) = &selection.chunks[0].format else { panic!("{selection:?}") };
    let (points, ..) = read_in(&tables, &format!("{}\n1,007,1\n", rows.header()), 1);
    assert_eq!(points, ["m,id=007 v=1 1"]);
}

#[test]
fn numbers_that_become_text_get_one_warning() {
    let mut tables = tables(&["--measurement", "m", "--columns", "code=string"]);
    let text = "time,code,phone,unit price,gain,late\n1,$1,(030) 123,$252,(87.5),\n";
    let notes = select(&mut tables, text).notes.concat();
    let expected =
        r#""unit price" has numbers such as "$252", and is stored as text (likewise "gain")."#;
    assert!(
        notes.contains(expected) && notes.ends_with(r#"--columns "unit price"=string"#),
        "{notes}"
    );
    assert!(select(&mut tables, "2,$2,,$3,(4),5 %\n").notes.is_empty());
}

#[test]
fn numbers_with_a_unit_get_the_warning_and_names_do_not() {
    let warning = |cell: &str| {
        let mut tables = tables(&["--measurement", "m"]);
        select(&mut tables, format!("time,v\n1,{cell}\n")).notes.concat()
    };
    for cell in ["21.5 °C", "-3°C", "300 W", "1.2 m³/h", "45%H", "12\u{a0}µs", "$1.5 K"] {
        assert!(warning(cell).contains("Formatted data"), "{cell}");
    }
    for cell in ["3a", "12 Main Street", "room 4", "1.2.3 beta"] {
        assert_eq!(warning(cell), "", "{cell}");
    }
}

#[test]
fn a_time_column_without_a_name_gets_its_option() {
    let text = ",temp\n2024-01-01 00:00:00,21.5\n";
    let mut unnamed = tables(&["--measurement", "m"]);
    select(&mut unnamed, text);
    assert!(unnamed.missing().unwrap().contains("add --time ''"));

    let words = ["--measurement", "m", "--time", ""];
    assert_eq!(points(&words, text), ["m temp=21.5 1704067200000000000"]);
}

#[test]
fn dashes_are_missing_values_and_decide_no_type() {
    let m = ["--measurement", "m"];
    let text = "time,a,b\n1,1,--\n2,---,\u{2014}\n3,3,12.5\n";
    for lines in [1, 2, 100] {
        let expected = vec!["m a=1 1".to_owned(), "m a=3,b=12.5 3".to_owned()];
        assert_eq!(read_in(&tables(&m), text, lines), (expected, vec![], None));
    }

    let text = "time,wind,v\n1,NE,1\n2,--,2\n";
    assert_eq!(points(&m, text), ["m v=1,wind=\"NE\" 1", "m v=2 2"]);
    let declared = ["--measurement", "m", "--columns", "wind=string"];
    assert_eq!(points(&declared, text)[1], "m v=2,wind=\"--\" 2");
    for result in ["name,tags,time,s\nm,,2,--\n", "time,measurement,tags,s\n2,m,,--\n"] {
        assert_eq!(points(&[], result), ["m s=\"--\" 2"]);
    }
}

#[test]
fn a_named_placeholder_costs_its_cell_and_never_a_tag() {
    let options = CsvOptions::new().measurement("m").missing(["MM", "-9999"]);
    let mut tables = CsvTables::new(CsvSettings::new(options).unwrap());
    tables.set_tags(TagLookup::new(|_, key| key == "id"));
    let text = "time,id,a,b,\n1,MM,1,MM,MM\n2,x,-9999,2,\n";
    for lines in [2, 100] {
        let expected = vec!["m,id=MM a=1 1".to_owned(), "m,id=x b=2 2".to_owned()];
        assert_eq!(read_in(&tables, text, lines), (expected, vec![], None));
    }
}

#[test]
fn a_numeric_placeholder_is_compared_as_a_number() {
    let options = CsvOptions::new().measurement("m").missing(["-9999"]);
    let tables = CsvTables::new(CsvSettings::new(options).unwrap());
    for text in ["time,a,b\n1,-9999.0,-9999.5\n", "time;a;b\n1;-9999,00;-9999,5\n"] {
        assert_eq!(read_in(&tables, text, 100), (vec!["m b=-9999.5 1".to_owned()], vec![], None));
    }
}

#[test]
fn a_column_of_text_may_have_a_label_if_the_time_has_one() {
    for units in ["TS,V,code\n,Avg,Smp\n", ",V,\n", ",V,-\n"] {
        let text = format!("time,v,s\n{units}1,1,a\n");
        assert_eq!(points(&["--measurement", "m"], &text), ["m s=\"a\",v=1 1"]);
    }
}

#[test]
fn rows_of_units_are_skipped_under_each_header() {
    let head = "time,n,air\nTS,1,\"\u{b0}C\"\n\n,,Avg\n";
    let text = format!("{head}1,1,-2.5\n{head}2,2,NAN\n");
    for lines in [1, 2, 3, 100] {
        let expected = vec!["m air=-2.5,n=1 1".to_owned(), "m n=2 2".to_owned()];
        assert_eq!(
            read_in(&tables(&["--measurement", "m"]), &text, lines),
            (expected, vec![], None)
        );
    }
}

#[test]
fn a_row_of_data_without_a_time_is_rejected_and_decides_no_type() {
    for (text, expected) in [
        ("time,a,b\n,x,5\n1,1,2\n", "m a=1,b=2 1"),
        ("time,a,b\n,start,\n1,stop,2\n", "m a=\"stop\",b=2 1"),
        ("time,a,b\n,ERR,boot\n1,1,up\n", "m a=1,b=\"up\" 1"),
        ("time,a\n2024-13-45,x\n1,1\n", "m a=1 1"),
        ("time,a\n1,1\nTotal,none yet\n", "m a=1 1"),
    ] {
        let (points, errors, stopped) = read_in(&tables(&["--measurement", "m"]), text, 100);
        assert_eq!((points, stopped), (vec![expected.to_owned()], None));
        assert!(matches!(&errors[..], [only] if only.contains("time")), "{errors:?}");
    }
}

#[test]
fn a_name_with_a_comma_can_be_given_to_every_option() {
    let header = "#,\"Date Time, GMT\",\"site, a\",\"Temp, C\",Temp\n";
    let row = "7,5,north,20,3\n";
    let expected = [r"m,site\,\ a=north #=7,Temp=3i,Temp\,\ C=20i 5"];
    let words = [
        ["--measurement", "m"],
        ["--time", "Date Time, GMT"],
        ["--tags", "site, a"],
        ["--columns", "Temp, C=integer,Temp=integer"],
    ];
    let words = words.as_flattened();
    assert_eq!(points(words, &format!("{header}{row}")), expected);
    assert_eq!(points(&[words, &["--header", header.trim_end()]].concat(), row), expected);

    // Quotes decide if the pieces are columns too.
    let text = "time,a,b,\"a,b\",v\n1,1,2,3,4\n";
    let with_tags = |tags| points(&["--measurement", "m", "--tags", tags], text);
    assert_eq!(with_tags("a,b"), [r"m,a=1,b=2 a\,b=3,v=4 1"]);
    assert_eq!(with_tags("\"a,b\",a"), [r"m,a=1,a\,b=3 b=2,v=4 1"]);
}
