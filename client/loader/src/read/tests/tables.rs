//! Tables that could be misread: each gives the right points, or says what is wrong.

use super::*;

const NEW_YEAR: i64 = 1_704_067_200;

fn words(flags: &str) -> Vec<&str> {
    ["--format", "csv", "--measurement", "m"].into_iter().chain(flags.split_whitespace()).collect()
}

fn table(flags: &str, text: &str) -> Loaded {
    read_once(&words(flags), text.as_bytes())
}

/// The line of a point: `text`, and a time `minutes` after the beginning of 2024.
fn at(text: &str, minutes: i64) -> String {
    format!("{text} {}000000000", NEW_YEAR + 60 * minutes)
}

#[test]
fn the_pattern_follows_the_order_of_the_named_columns() {
    for (columns, pattern, text) in [
        ("day,month,year", "%d %m %Y", "month,day,year,v\n1,2,2024,1\n"),
        ("at,day", "%H:%M %d/%m/%Y", "day,at,v\n02/01/2024,00:00,1\n"),
        ("at,day", "%d/%m/%Y %H:%M", "at,day,v\n00:00,02/01/2024,1\n"),
    ] {
        let words = [words(""), vec!["--time", columns, "--time-format", pattern]].concat();
        assert_eq!(points_of(&words, text.as_bytes()), [at("m v=1", 24 * 60)], "{pattern}");
    }
}

#[test]
fn what_would_be_misread_ends_the_load_with_the_way_out() {
    for (flags, text, way) in [
        ("--time year", "year,v\n1998,1\n1999,2\n", "--time-format '%Y'"),
        ("", "date,v\n202311,1\n", "--time-format '%Y%m'"),
        ("", "time;v\n45292,25;1\n", "--time-format spreadsheet"),
        ("", "time,v\n0.5,1\n1.0,2\n", "--time-format s"),
        ("", "timestamp,time\n1704067200,35\n", "--time timestamp"),
        ("", "created,time\n2024-01-01 10:00,35\n", "--time created"),
        ("", "timestamp,time\n2024-01-01 10:00,00:00:35\n", "--time timestamp"),
        ("", "date,time,v\n2024-01-01T10:00+01:00,35,1\n", "--time takes one of them"),
        ("", "time;v\n1;1.250\n2;980\n", "--decimal"),
        ("", "2024-01-01,1\n", "--header"),
        ("--time 2024-01-01", "2024-01-01,1\n2024-01-02,2\n", "--header"),
        ("--header a,b", "2024-01-01,1\n", "--time COLUMN"),
        ("", "#datatype dateTime,dobule\ntime,v\n1,1\n", "--columns v=KIND"),
        ("", "#timezone +0200\ntime,v\n1,1\n", "--timezone"),
        ("--decimal .", "time;v\n1;20,5\n", "does not match --decimal"),
        ("", "time,,b\n1,,2\n2,17.5,3\n", "line 3: column 2 has the value \"17.5\", but no name"),
        ("", "time,note,v\n1,\"5 inch,1\n2,pipe 5\",2\n", "line 2: a quote makes one cell"),
        ("", "time,site,v\n1,a,1\n1,b,2\n", "other values; --tags site tells"),
        ("", "time,id,v\n1,7,1\n1,8,2\n2,7,3\n2,8,4\n", "--tags id tells"),
        ("", "time,v\n1,1\n1,2\n", "line 3: the row has the tags and the time of an earlier row"),
    ] {
        let loaded = table(flags, text);
        assert!(loaded.points.is_empty(), "{text}: {loaded:?}");
        assert!(loaded.stopped.as_ref().is_some_and(|message| message.contains(way)), "{loaded:?}");
    }
    assert_eq!(table("", "time;v\n1;1.250\n2;980\n3;0.5\n").points.len(), 3);
    assert_eq!(table("--time-format ns", "time,v\n1998,1\n"), points(&["m v=1 1998"]));
}

#[test]
fn ordinary_tables_have_a_way_in() {
    for (flags, text) in [
        ("--header time,v", "2024-01-01,1250\n"),
        ("--header time,v", "sep=;\n\n2024-01-01;1250,0\n"),
        ("--header time,v", "time,v\n2024-01-01,1250\n"),
        ("--decimal .", "time,v\n2024-01-01,\"1,250\"\n"),
        ("--decimal ,", "time;v\n2024-01-01;1.250\n"),
        ("--decimal ,", "time;v\n2024-01-01;1 250\n"),
        ("", "date;time;v\n31.12.2023;24:00;1'250\n"),
        ("--time month", "month,v\n2024-01,1250\n"),
        ("--time-format spreadsheet", "time,v\n45292,1250\n"),
    ] {
        assert_eq!(table(flags, text), points(&[&at("m v=1250", 0)]), "{text}");
    }
    assert_eq!(table("", "time,v\n1,555 123 456\n"), points(&["m v=\"555 123 456\" 1"]));
}

#[test]
fn annotations_are_followed() {
    for text in [
        "#datatype tag,\"long:,.\",boolean:ja:nein,dateTime:01.02.2006\n\
         site,n,on,day\nnorth,1.250,ja,01.02.2024\n",
        "#datatype;string;long:strict,.;boolean:y,Y:;dateTime\n#group;true;false;false;false\n\
         #default;north;;;\n;site;n;on;time\n;;1.250,0;Y;2024-01-02\n",
        "site|tag|north,n|long|1250,on|boolean::no,day|dateTime:2006,at|dateTime:Jan 2\n\
         ,,yes,2024,Jan 2\n",
    ] {
        let expected = at("m,site=north n=1250i,on=true", 24 * 60);
        assert_eq!(table("", text), points(&[&expected]), "{text}");
        // The header that --rejects writes says the same without the annotations.
        let mut batches =
            start(open(&words(""), text.as_bytes()), BatchSize::new(None), Options::default());
        let parsed = batches.as_mut().unwrap().blocking_recv().unwrap().unwrap();
        let ChunkFormat::Rows(rows) = &parsed.chunks[0].format else { panic!("{parsed:?}") };
        let again = format!("{}\n{}", rows.header(), text.lines().last().unwrap());
        assert_eq!(table("", &again), points(&[&expected]), "{again}");
    }
}

/// Clocks in Berlin went back from 3:00 to 2:00 on 27 October 2024, at 1:00 in UTC.
#[test]
fn the_order_of_the_rows_tells_the_two_passes_of_the_repeated_hour_apart() {
    let clocks = ["01:30", "02:00", "02:30", "02:00", "02:30", "03:00"];
    let midnight = 300 * 24 * 60;
    let mut rows = Vec::new();
    for (step, clock) in (0..).zip(clocks) {
        for site in ["a", "b"] {
            let point = at(&format!("m,site={site} v={step}"), midnight + 30 * (step - 1));
            rows.push((format!("2024-10-27 {clock},{site},{step}\n"), point));
        }
    }
    let read = |flag: &str, rows: &[(String, String)]| {
        let text: String = rows.iter().map(|(row, _)| row.as_str()).collect();
        let flags = format!("--timezone Europe/Berlin --tags site {flag}");
        read_as(&words(&flags), format!("time,site,v\n{text}").as_bytes())
    };
    let refused = read("", &rows);
    assert_eq!((refused.points.len(), refused.errors.len()), (4, 8));
    assert!(
        refused.errors[0]
            .contains("twice that day, because of a clock change; --repeated-hour order"),
        "{refused:?}"
    );
    assert_eq!(read("--repeated-hour first", &rows[2..3]), points(&[&rows[2].1]));
    assert_eq!(read("--repeated-hour second", &rows[6..7]), points(&[&rows[6].1]));
    let thrice = [&rows[..10], &rows[6..7]].concat();
    assert_eq!(read("--repeated-hour order", &thrice).errors.len(), 1);
    for _ in ["oldest first", "newest first"] {
        let expected: Vec<&str> = rows.iter().map(|(_, point)| point.as_str()).collect();
        assert_eq!(read("--repeated-hour order", &rows), points(&expected));
        rows.reverse();
    }
}

#[test]
fn a_stray_quote_costs_its_own_row_only() {
    for (later, note) in [("\"new valve\"", "new valve"), ("5\" pipe", "5\\\" pipe")] {
        let text = format!("time,note,v\n1,\"5 inch,1\n2,ok,2\n3,{later},3\n");
        let loaded = read_as(&words(""), text.as_bytes());
        assert_eq!(loaded.points, ["m note=\"ok\",v=2 2", &format!("m note=\"{note}\",v=3 3")]);
        assert_eq!(loaded.errors.len(), 1);
        assert!(loaded.errors[0].starts_with("2:1 a quote is never closed"), "{loaded:?}");
    }
}

#[test]
fn nothing_is_left_out_without_a_word() {
    for (text, note) in [
        ("time,v\ns,kWh\n1,2\n", "rows of units under the header are skipped, such as \"s,kWh\""),
        ("time,s,v\n1,a,1\n2,--,2\n", "only dashes in column \"s\""),
        ("time,v\n1,\n2,3\n", "without a value"),
        ("2024-01-01,1\ntime,v\n2024-01-02,2\n", "\"2024-01-01,1\" comes before the header"),
    ] {
        let loaded = table("", text);
        assert!(matches!(&loaded.notes[..], [only] if only.contains(note)), "{text}: {loaded:?}");
    }
}

#[test]
fn a_late_number_that_would_lose_digits_is_rejected() {
    let late = |flags, number| {
        let text = format!("time,v\n1,1\n2,{number}\n");
        load(open(&words(flags), text.as_bytes()), 2, &InputCheckpoint::start(), |_, _| {})
    };
    for number in ["9007199254740993", "-9007199254740993.0", "00042"] {
        let loaded = late("", number);
        assert_eq!(loaded.points, ["m v=1 1"]);
        assert!(loaded.errors[0].contains("would lose digits"), "{loaded:?}");
        assert_eq!(late("--columns v=float", number).points.len(), 2);
    }
}

#[test]
fn an_empty_tag_is_left_out_and_the_others_stay() {
    let text = "name,tags,time,n\nc,\"a=,b=2\",1,1\nc,\"a=1,b=\",2,1\nc,\"a=,b=\",3,1\nc,\"red,b=2\",4,1\n";
    let loaded = read_once(&["--format", "csv"], text.as_bytes());
    assert_eq!(loaded.points, ["c,b=2 n=1 1", "c,a=1 n=1 2", "c n=1 3"]);
    assert!(loaded.errors[0].contains("is not KEY=VALUE"), "{loaded:?}");
}

#[test]
fn rows_that_would_replace_values_of_earlier_batches_are_rejected() {
    let text = b"time,a,b\n1,1,\n2,2,2\n1,1.0,\n1,,5\nnever,1,1\n2,2,3\n3,3,3\n1,,6\n";
    let loaded = load(open(&words(""), text), 3, &InputCheckpoint::start(), |_, _| {});

    assert_eq!(loaded.points, ["m a=1 1", "m a=2,b=2 2", "m a=1 1", "m b=5 1", "m a=3,b=3 3"]);
    let lines: Vec<_> = loaded.errors.iter().filter_map(|error| error.split(':').next()).collect();
    assert_eq!((lines, &loaded.stopped), (vec!["6", "7", "9"], &None));
    assert!(loaded.errors[1].contains("but other values; --tags"), "{loaded:?}");
}

#[test]
fn rows_that_would_replace_those_of_another_annotated_table_are_rejected() {
    let table = |(result, columns, cells)| {
        format!(
            "#default,{result},,,,,\n,result,table,_time,_measurement,{columns}\n\
             ,,0,2024-01-01T00:00:00Z,m,{cells}\n\n"
        )
    };
    let long = "_field,_value";
    let tables =
        [("min", long, "t,1"), ("min", long, "u,1"), ("max", long, "t,9"), ("wide", "t,u", "5,5")];
    let text = tables.map(table).concat();
    for (flags, lines, expected) in [("", 1, 2), ("", 4, 2), ("--tags result", 100, 0)] {
        let input = open(&words(flags), text.as_bytes());
        let mut batches = start(input, BatchSize::new(Some(lines)), Options::default()).unwrap();
        let batches = std::iter::from_fn(|| batches.blocking_recv());
        let repeated: usize = batches.map(|parsed| parsed.unwrap().repeated).sum();
        assert_eq!(repeated, expected, "{flags} in batches of {lines}");
    }

    let stopped = read_once(&words(""), text.as_bytes()).stopped.unwrap();
    assert!(stopped.contains("--tags result tells them apart"), "{stopped}");
}

#[test]
fn a_table_that_0_1_11_has_begun_is_refused_unless_it_is_complete() {
    let words = ["--format", "csv", "--measurement", "m"];
    let loaded = "time;v\n1;980\n";
    let mut last = serde_json::Value::Null;
    load(open(&words, loaded.as_bytes()), 100, &InputCheckpoint::start(), |checkpoint, _| {
        last = serde_json::to_value(checkpoint).unwrap();
    });
    let table = last["before"]["heading"]["table"].as_object_mut().unwrap();
    table.retain(|key, _| key != "assumptions" && key != "is_checked");
    let checkpoint: InputCheckpoint = serde_json::from_value(last).unwrap();

    let resume = |text: &str| open(&words, text.as_bytes()).skip(&checkpoint, Options::default());
    assert_eq!(resume(loaded), Ok(InputRemainder::Nothing));
    let refusal = resume(&format!("{loaded}2;1.250\n")).unwrap_err();
    assert!(refusal.contains("load the whole input again"), "{refusal}");
}

#[test]
fn a_column_of_only_placeholders_gets_a_note() {
    let words = ["--format", "csv", "--measurement", "m"];
    let loaded = read_once(&words, b"time,v,w,empty\n1,1,none,\n2,NA,--,\n");
    assert_eq!(loaded.points, ["m v=1 1"]);
    let advice: Vec<_> = loaded.notes.iter().filter(|note| note.contains("--columns")).collect();
    assert!(matches!(advice[..], [only] if only.contains("--columns w=string")), "{advice:?}");
}
