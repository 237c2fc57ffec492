//! The commands that messages suggest, pasted into a shell. The database has a name that begins
//! with a dash.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_protocol::{id::NodeId, shell};
use quorate_tests::harness::{
    limit::real,
    observe::{TIME_LIMIT, wait_for},
    process::{Processes, isolated},
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const FIXING_DATA: &str = include_str!("../../docs/operating/fixing-data.md");
const DAY: u64 = 86_400;

/// Runs a line that must succeed in a shell, and returns all that it prints.
async fn paste(cluster: &Processes, line: &str) -> String {
    let ended = isolated("sh")
        .args(["-c", &format!("exec 2>&1; quorate() {{ \"$0\" \"$@\"; }}; {line}"), BINARY])
        .env("QUORATE_CONNECT", cluster.addr(NodeId(1)))
        .env("QUORATE_CERTS", cluster.pki().join("operator"))
        .stdin(std::process::Stdio::null())
        .output()
        .await
        .unwrap();
    let text = String::from_utf8(ended.stdout).unwrap();
    assert!(ended.status.success(), "{line}: {text}");
    text
}

/// The command that begins with these words, if one line of the text has all of it.
fn command(text: &str, start: &str) -> Option<String> {
    let mut pieces = text.lines().flat_map(shell::unbreakable_pieces);
    let piece = pieces.find(|piece| piece.starts_with(&format!("'quorate {start}")))?;
    Some(piece[1..piece.rfind('\'')?].to_owned())
}

async fn start() -> Processes {
    let cluster = Processes::start_with(BINARY, 1, "housekeeping_s = 1").await;
    // The first command issues the operator's certificate.
    cluster.quorate(&["db", "ls"]).await;
    paste(&cluster, "quorate db create --replication 1 --shard-duration 5200w -- -d").await;
    cluster
}

async fn write(cluster: &Processes, flags: &str, text: &str) -> String {
    paste(cluster, &format!("quorate write --precision s {flags} -- -d <<'END'\n{text}\nEND")).await
}

#[test]
fn the_deletion_for_a_held_group_removes_only_the_stray_point() {
    real(async {
        let cluster = start().await;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let ahead = now + 70 * DAY;
        let series = r"-door,k\=!=it's\ $a|b";
        let mut lines: Vec<String> =
            (0..14).map(|day| format!("{series} v=1 {}", now + day * DAY)).collect();
        lines.push(format!("{series},more=tags v=1 {ahead}\nweather v=1 {ahead}"));
        write(&cluster, "", &lines.join("\n")).await;
        let kept = paste(&cluster, "quorate export -- -d").await;
        write(&cluster, "", &format!("{series} v=0 {ahead}\n{series} v=0 {}", ahead + 1)).await;

        let alter = "quorate rp alter --duration 7d --shard-duration 1d -- -d autogen";
        let warning = paste(&cluster, alter).await;
        let deletion = wait_for("the notice", TIME_LIMIT, async || {
            let status = paste(&cluster, "quorate status --all").await;
            command(&status, "delete").ok_or(status)
        })
        .await;
        assert!(warning.contains(&deletion), "{warning}");
        paste(&cluster, &deletion).await;
        assert_eq!(paste(&cluster, "quorate export -- -d").await, kept);

        for (mistake, start) in [
            ("query -- -d absent", "schema"),
            ("rp delete-group --yes -- -d 99", "rp groups"),
            ("drop-field --rp absent -- -d weather v", "rp ls"),
            ("delete --tag v=1 -- -d", "ql"),
        ] {
            let refusal = paste(&cluster, &format!("! quorate {mistake}")).await;
            paste(&cluster, &command(&refusal, start).expect(&refusal)).await;
        }
    });
}

#[test]
fn a_load_that_makes_a_field_of_a_tag_names_the_way_back() {
    real(async {
        let cluster = start().await;
        write(&cluster, "", "temp,room=attic v=1 1700000000").await;
        let table = "time,room,v\n1700000000,attic,2";
        let said = write(&cluster, "--format csv --measurement temp", table).await;
        assert!(!said.contains("warning"), "{said}");
        let corrected = "temp,room=attic v=2 1700000000000000000\n";
        assert_eq!(paste(&cluster, "quorate export -- -d").await, corrected);

        let panel = "quorate ql --format csv -- -d \"SELECT v FROM temp WHERE room = 'attic'\"";
        let shown = paste(&cluster, panel).await;
        let as_field = "--format csv --measurement temp --columns room=field";
        let other = "time,room,v\n1700000000,cellar,3";
        for (flags, text) in [(as_field, other), ("", "temp room=\"cellar\" 1700000000")] {
            let warning = write(&cluster, flags, text).await;
            assert_eq!(paste(&cluster, panel).await, shown);
            assert!(paste(&cluster, "quorate export -- -d").await.contains("cellar"));
            paste(&cluster, &command(&warning, "drop-field").expect(&warning)).await;
            assert!(!paste(&cluster, "quorate export -- -d").await.contains("cellar"));
        }

        let (_, rest) = FIXING_DATA.split_once("\n## A field has the name of a tag\n").unwrap();
        let (section, _) = rest.split_once("\n## ").unwrap();
        write(&cluster, as_field, other).await;
        for line in section.lines().filter(|line| line.starts_with("quorate ")) {
            let line = line.replace(" --dry-run", "").replace("metrics", "-- -d");
            paste(&cluster, &line).await;
        }
        assert_eq!(paste(&cluster, "quorate export -- -d").await, corrected);
    });
}

#[test]
fn a_load_prints_each_remedy_once_however_many_lines_were_rejected_before() {
    real(async {
        let cluster = start().await;
        write(&cluster, "", "boiler pressure=2i 1").await;

        for malformed in [1, 12] {
            let lines =
                "boiler\n".repeat(malformed) + "boiler pressure=2.5 2\nboiler pressure=3.5 3";
            let said =
                paste(&cluster, &format!("! quorate write -- -d <<'END'\n{lines}\nEND")).await;
            assert_eq!(said.matches("--as float").count(), 1, "{said}");
            assert_eq!(said.contains("more lines were not written"), malformed > 10, "{said}");
        }
    });
}

#[test]
fn the_advice_for_a_wrong_directory_or_role_runs() {
    real(async {
        let cluster = start().await;
        let pki = cluster.pki().display().to_string();
        paste(&cluster, &format!("quorate certs client --dir {pki} --name reader --role read"))
            .await;

        let data = cluster.root().join("unused").display().to_string();
        for (mistake, facts) in [
            (format!("status --certs {pki}/operater"), "no such directory"),
            (
                format!("node --certs {pki}/m1 --data {data} --listen 127.0.0.1:0 --bootstrap"),
                "no such directory",
            ),
            (format!("db create other --certs {pki}/reader"), "role admin"),
        ] {
            let refusal = paste(&cluster, &format!("! quorate {mistake}")).await;
            assert!(refusal.contains(facts) && !refusal.contains("certs node"), "{refusal}");
            paste(&cluster, &command(&refusal, "").expect(&refusal)).await;
        }

        // An incomplete directory of a client is not to be overwritten with a node's certificate.
        std::fs::remove_file(cluster.pki().join("reader/tls.key")).unwrap();
        let refusal = paste(&cluster, &format!("! quorate status --certs {pki}/reader")).await;
        assert!(refusal.contains("tls.key") && !refusal.contains("certs node"), "{refusal}");
    });
}

#[test]
fn nodes_that_are_down_are_not_taken_for_another_fault() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        cluster.quorate(&["status", "--wait", "healthy", "--members", "3"]).await;
        paste(&cluster, "quorate db create --replication 3 -- -d").await;
        write(&cluster, "--consistency all", "m v=1 1").await;
        paste(&cluster, "quorate db create single --replication 1").await;
        paste(&cluster, "echo 'm v=1 1' | quorate write single").await;
        let query = "CREATE CONTINUOUS QUERY c ON \"-d\" BEGIN SELECT mean(v) INTO n FROM m \
                     GROUP BY time(1h) END";
        paste(&cluster, &format!("quorate ql -- -d '{query}'")).await;

        cluster.kill_all(&[NodeId(2), NodeId(3)]).await;
        let (shards, hints, queries, moves) = tokio::join!(
            paste(&cluster, "! quorate shard verify"),
            paste(&cluster, "! quorate hints verify"),
            paste(&cluster, "quorate cq ls --consistency one"),
            paste(&cluster, "quorate node-ctl moves"),
        );
        assert!(shards.ends_with(": 4 replicas could not be checked\n"), "{shards}");
        assert!(hints.ends_with(": 2 nodes could not be checked\n"), "{hints}");
        assert!(!queries.contains("certificate") && !queries.contains(" ok\n"), "{queries}");
        assert!(moves.contains("may be out of date"), "{moves}");

        // A shard whose replicas are all down has no known size.
        let listed = paste(&cluster, "quorate shard ls").await;
        let has_no_size = |row: &&str| row.split_whitespace().skip(5).take(3).eq(["-"; 3]);
        assert_eq!(listed.lines().filter(has_no_size).count(), 2, "{listed}");

        let status = command(&queries, "status").expect(&queries);
        let status = paste(&cluster, &format!("{status}; true")).await;
        assert!(status.contains("down"), "{status}");
    });
}
