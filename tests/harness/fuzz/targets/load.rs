//! Points that wait in files: the inputs of the loader, and the records of a spool.
//!
//! The loader parses on threads of its own, whose memory is not counted. Only libFuzzer's limit
//! covers them.

use std::{
    io::Cursor,
    panic,
    sync::{
        Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use bytes::Bytes;
use quorate_client::spool;
use quorate_loader::{CsvOptions, Encoding, Format, LoadOptions, RepeatedHour, Source, dry_run};

use super::{MIB, assert_lines_parse, block_on};
use crate::harness::fuzz::Target;

pub(super) const PARSERS: &[Target] = &[
    Target { name: "CSV", bound: 64 * MIB, seeds: tables, read: table },
    Target { name: "export", bound: 64 * MIB, seeds: exports, read: export },
    Target { name: "spool", bound: 4 * MIB, seeds: records, read: record },
];

fn tables() -> Vec<Vec<u8>> {
    [
        "\ntime;floor;temp;ok\n2024-01-01;2;21,5;true\n2024-01-02T03:04:05.6+01:00;\"a;\"\"b\";1.234,5;f\n",
        "tags=floor;time=day,hour;format=%d.%m.%Y %H:%M;zone=Europe/Berlin;later=\nday,hour,floor,v\n27.10.2024,02:30,a,1e3\n",
        "header=time,v,s;delimiter=|;decimal=,;spreadsheet=\n1700000000|1,5|'=a\r\n1700000001||\"x\ny\"\r\n",
        "\n#group,false,false,false,false,true,true,true\n#datatype,string,long,dateTime:RFC3339,double,string,string,string\n\
         #default,_result,,,,,,\n,result,table,_time,_value,_field,_measurement,host\n,,0,2024-01-01T00:00:00Z,1.5,f,m,a\n\n",
        "\nsep=;\n#constant measurement,m\n#timezone -0500\n#concat,string,c,${h}\n\
         h|tag;n|long:strict;u|unsignedLong|7;b|boolean:y:n;d|duration;f|double:,.;t|dateTime:2006-01-02\na;1;;y;1h;1,5;2024-01-01\n",
        "columns=time,v;format=s\nname,tags,time,v\nm,\"a=b,c=d\",1700000000.5,1\n",
    ]
    .map(Vec::from)
    .into()
}

/// The first line of the input has the options.
fn table(input: &[u8]) {
    let (flags, file) =
        input.split_at(input.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1));
    let mut csv = CsvOptions::new().measurement("m");
    for (flag, value) in
        String::from_utf8_lossy(flags).trim_end().split(';').filter_map(|pair| pair.split_once('='))
    {
        csv = match flag {
            "tags" => csv.tags(value.split(',')),
            "time" => csv.time(value.split(',')),
            "header" => csv.header(value.split(',')),
            "columns" => csv.columns(value.split(',')),
            "format" => csv.time_format(value),
            "zone" => csv.timezone(value),
            "delimiter" => csv.delimiter(value),
            "decimal" => csv.decimal(value),
            "later" => csv.repeated_hour(RepeatedHour::Second),
            "spreadsheet" => csv.spreadsheet(true),
            _ => csv,
        };
    }
    load(file, LoadOptions::new("db").format(Format::Csv).csv(csv));
}

fn exports() -> Vec<Vec<u8>> {
    let export = "\0# DDL\nCREATE DATABASE db WITH NAME autogen\n# DML\n# CONTEXT-DATABASE:db\n\
                  # CONTEXT-RETENTION-POLICY:autogen\nm,t=ü s=\"a\nb\" 1\r\n# CONTEXT-RETENTION-POLICY:week\nm v=1i\n";
    let utf16 = "\u{feff}m,t=ü v=1 2\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    vec![
        export.into(),
        [&[4], &export.as_bytes()[1..]].concat(),
        [0].into_iter().chain(utf16).collect(),
    ]
}

/// The first byte of the input has the options.
fn export(input: &[u8]) {
    let Some((flags, file)) = input.split_first() else { return };
    let encoding = [Encoding::Auto, Encoding::Utf16, Encoding::Latin1, Encoding::Bytes]
        [usize::from(flags % 4)];
    let options = LoadOptions::new("db").encoding(encoding);
    load(file, if flags & 4 == 0 { options } else { options.create() });
}

fn load(file: &[u8], options: LoadOptions) {
    static HOOK: Once = Once::new();
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED
                .fetch_or(matches!(thread::current().name(), Some("read" | "parse")), Relaxed);
            report(info);
        }));
    });
    // Libraries unpack gzip and zstd, and a few bytes of them can stand for gigabytes.
    if let [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, b'*', b'M', 0x18, ..] =
        file
    {
        return;
    }
    let source = Source::reader("file", Cursor::new(file.to_vec()));
    let mut lines = Vec::new();
    drop(block_on(dry_run(source, &options.default_time(7).batch(3), &mut lines)));
    assert!(!HAS_PANICKED.swap(false, Relaxed), "a thread of the loader has panicked");
    assert_lines_parse(&lines);
}

fn records() -> Vec<Vec<u8>> {
    vec![[&[1; 28][..], b"\x06\0weeklydoor,room=7 open=true 5\n"].concat()]
}

fn record(input: &[u8]) {
    let again = spool::fuzzing::record(&Bytes::copy_from_slice(input));
    assert!(again.is_none_or(|again| again == input));
}
