//! Each option that an error about CSV advises makes the load succeed when it is pasted into a
//! shell. The loads are dry runs on a machine in Berlin.

use std::process::Stdio;

use quorate_tests::harness::{limit::real, process::isolated};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

/// Flags, a table that fails with them, and the options that the error advises.
#[rustfmt::skip]
const CASES: [(&str, &str, &[&str]); 27] = [
    ("", "time,a,b\n1,1,MM\n2,#DIV/0!,2", &[
        "--columns a=string --columns b=string", "--missing '#DIV/0!' --missing MM",
    ]),
    ("", "time,\"Temp, °C\",b\n1,1,1\n2,-x-,2", &[
        "--columns \"Temp, °C\"=string", "--missing=-x-",
    ]),
    ("--batch 2", "time,a,b\n1,1,1\n2,MM,2", &["--missing MM", "--columns a=string"]),
    ("--columns n=integer", "time,n\n1,5.5", &["--columns n=float"]),
    ("", "time,id\n1,007", &["--columns id=string"]),
    ("", "time,id\n1,18446744073709551615", &["--columns id=string", "--columns id=unsigned"]),
    ("--batch 2", "time,id\n1,1\n2,007", &["--columns id=float", "--columns id=string"]),
    ("", "time\tv\n1\t980\n2\t1.250", &["--decimal ','", "--decimal '.'"]),
    ("--batch 2", "time;v\n1;1.250\n2;20,5", &["--decimal ','"]),
    ("", "time;v\n1;20,5\n2;1.250", &["--decimal ','"]),
    ("", "time,v\n1,\"1,250\"\n2,2.5", &["--decimal '.'"]),
    ("", "time,v\n1704067200.5,1", &["--precision s", "--precision ns"]),
    ("--batch 2", "time,v\n0,1\n1704067200000,2", &["--precision ms", "--precision ns"]),
    ("", "time,v\n1704067200000000000,1\n1704067200,2", &["--precision ns"]),
    ("", "time,v\n2024-07-01 13:00,1", &["--timezone Europe/Berlin", "--timezone UTC"]),
    ("--timezone UTC", "time,v\n01/02/2024 10:00,1", &[
        "--time-format \"%d/%m/%Y %H:%M\"", "--time-format \"%m/%d/%Y %H:%M\"",
    ]),
    ("--timezone UTC", "time,v\n01/02/2024 1:00:00 PM,1\n01/13/2024 1:00:00 PM,1", &[
        "--time-format \"%m/%d/%Y %I:%M:%S %p\"",
    ]),
    ("--timezone UTC --batch 2", "time,v\n01.12.2024,1\n01.13.2024,2", &[
        "--time-format \"%m.%d.%Y\"",
    ]),
    ("--timezone UTC", "time,v\n202401311200,1", &[
        "--time-format '%Y%m%d%H%M'", "--time-format ms",
    ]),
    ("--timezone UTC", "time,v\n1998,1", &["--time-format '%Y'", "--time-format s"]),
    ("--timezone UTC", "time,v\n45292.25,1", &["--time-format spreadsheet", "--time-format s"]),
    ("--timezone UTC", "\"at, local\",time\n2024-01-01,35", &[
        "--time \"at, local\"", "--time-format s",
    ]),
    ("--timezone Europe/Berlin", "time,v\n2024-10-27 02:30,1\n2024-10-27 02:30,2", &[
        "--repeated-hour order",
    ]),
    ("", "time,site,\"room, no\",v\n1,a,x,1\n1,a,y,2\n1,b,x,3", &["--tags \"room, no,site\""]),
    ("", ",time,v\n0,1,5", &["--columns \"=ignore\""]),
    ("", "time,note,v\n1,\"5 inch,1\n2,pipe 5\",2", &["--multiline"]),
    ("", "\"Plot\"\n\"#\",time,v\n1,2024-01-01T00:00Z,MM\n2,2024-01-02T00:00Z,1", &[
        "--columns v=string", "--missing MM",
    ]),
];

/// Whether a dry run succeeds, and its messages without the warnings.
async fn load(flags: &str, table: &str) -> (bool, String) {
    let line = format!(
        "\"$0\" write db --dry-run --format csv --measurement m {flags} <<'END'\n{table}\nEND"
    );
    let ended = isolated("sh")
        .args(["-c", &line, BINARY])
        .env("TZ", "Europe/Berlin")
        .stdin(Stdio::null())
        .output()
        .await
        .unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    let errors: Vec<&str> = said.lines().filter(|line| !line.starts_with("warning: ")).collect();
    (ended.status.success(), errors.join(" "))
}

#[test]
fn every_advised_option_makes_the_load_succeed() {
    real(async {
        for (flags, table, options) in CASES {
            let (succeeded, said) = load(flags, table).await;
            assert!(!succeeded, "{table}: {said}");

            let mut rest = said.replace("--rejects FILE", "");
            for option in options {
                assert!(rest.contains(option), "{option} is not in: {said}");
                rest = rest.replace(option, "");

                let (succeeded, said) = load(&format!("{flags} {option}"), table).await;
                assert!(succeeded, "{table} with {option}: {said}");
            }
            assert!(!rest.contains(" --"), "an option is not tested: {said}");
        }
    });
}
