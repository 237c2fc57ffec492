//! The commands as a shell runs them: what they show, SIGKILL at each step, and the lines that they
//! print.

use std::{fs::File, io::Write, process::Stdio};

use quorate_client::{Client, write::LineOptions};
use quorate_tests::harness::{
    limit::real,
    observe::export,
    process::{Processes, isolated},
    ql::ql,
};
use tokio::io::{AsyncBufReadExt, BufReader};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
/// A series and a text with all that has a meaning in line protocol or in a shell.
const SERIES: &str = r#"k\ W\,h,i\=d=$(a)\ 'b"\ü"#;
const TEXT: &str = "\"one\n# CONTEXT-DATABASE:two \\\"\\\\\"";

struct Shell {
    cluster: Processes,
    client: Client,
    save_in: String,
}

impl Shell {
    async fn start(lines: &str) -> Self {
        let cluster = Processes::start(BINARY, 1).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics").await;
        client.write_lines("metrics", lines, &LineOptions::default()).await.unwrap();
        Self {
            save_in: format!("--save-in={}/it's $HOME", cluster.root().display()),
            cluster,
            client,
        }
    }

    fn words<'a>(&'a self, command: &'a str) -> Vec<&'a str> {
        command.split(' ').chain(["metrics", "--measurement=k W,h", &self.save_in]).collect()
    }

    async fn lines(&self) -> String {
        export(&self.client, "metrics", None).await.unwrap()
    }

    async fn paste(&self, line: &str) {
        let script = format!("quorate() {{ \"$0\" \"$@\"; }}; {line}");
        let mut shell = isolated("sh");
        shell.args(["-c", &script, BINARY]).stdin(Stdio::null());
        let ended = shell.output().await.unwrap();
        assert!(ended.status.success(), "{line}: {}", String::from_utf8_lossy(&ended.stderr));
    }
}

#[test]
#[ignore = "slow"]
fn a_command_that_is_killed_at_each_step_continues_and_its_printed_undo_works() {
    real(async {
        let lines = |series: &str, one: &str, two: &str| {
            format!("{series} t={TEXT}{one} -1\n{series} {two} 2\n")
        };
        let before = lines(SERIES, ",v=7000i", "v=1000i");
        let moved = format!("{SERIES},z=a\\,b");
        let shell = Shell::start(&before).await;

        for (command, steps, after) in [
            (
                "delete --field v --where v>6000",
                "saving comparing deleting finishing",
                lines(SERIES, "", "v=1000i"),
            ),
            (
                "rewrite --set-tag z=a,b",
                "saving writing verifying comparing deleting finishing",
                lines(&moved, ",v=7000i", "v=1000i"),
            ),
            (
                "rewrite --field v --scale 0.1",
                "saving writing verifying finishing",
                lines(SERIES, ",v=700i", "v=100i"),
            ),
            (
                "rewrite --field v --as float --scale 0.1",
                "saving comparing dropping writing verifying finishing",
                lines(SERIES, ",v=700", "v=100"),
            ),
        ] {
            for step in steps.split(' ') {
                let mut child = shell.cluster.spawn_quorate(&shell.words(command), Stdio::null());
                let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
                let mut said_before = String::new();
                loop {
                    let line = said.next_line().await.unwrap().expect(step);
                    said_before += &line;
                    if line.starts_with(step) {
                        break;
                    }
                }
                let has_named_undo =
                    said_before.contains("same command") && said_before.contains("--undo");
                assert_eq!(has_named_undo, step != "saving", "{command} at {step}");

                child.kill().await.unwrap();
                let ended = shell.cluster.quorate(&shell.words(command)).await;
                assert_eq!(shell.lines().await, after, "{command} at {step}: {}", ended.stderr);

                // The signal may have come after the end.
                if let Some((_, rest)) = ended.stderr.split_once("once more, and '") {
                    let cluster = &shell.cluster;
                    let undo = rest.split_once("' undoes it").unwrap().0;
                    shell
                        .paste(&format!(
                            "{undo} --connect {} --certs {}/operator",
                            cluster.addr(cluster.ids()[0]),
                            cluster.pki().display()
                        ))
                        .await;
                } else {
                    shell
                        .paste(ended.stdout.split_once("to undo this:\n").expect(&ended.stderr).1)
                        .await;
                }
                assert_eq!(shell.lines().await, before, "{command} at {step}");
            }
        }
    });
}

#[test]
fn a_command_shows_first_and_then_corrects_its_results_and_prints_its_undo() {
    real(async {
        let hour = 1_704_067_200_000_000_000_i64;
        let before = format!("{SERIES} t={TEXT},v=7000 {hour}\n{SERIES} v=1 {}\n", hour + 1);
        let shell = Shell::start(&before).await;
        let cluster = &shell.cluster;
        let client = &shell.client;
        ql(client, "CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1").await;
        ql(client, r#"CREATE CONTINUOUS QUERY "it's" ON metrics BEGIN SELECT max(v) INTO long.top FROM "k W,h" GROUP BY time(1h) END"#).await;
        ql(client, r#"SELECT max(v) INTO long.top FROM "k W,h" WHERE time < '2024-01-02' GROUP BY time(1h)"#).await;

        let shown = cluster.quorate(&shell.words("delete --where v>6000 --dry-run")).await.stdout;
        for part in [
            "v=7000",
            "(deleted)",
            "1 deletion record",
            "query \"it's\"",
            "1 result would be computed again",
            "past timestamps",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
        let words = shell.words("delete --where v>6000 --from now-50y");
        let mut terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
        writeln!(terminal, "no").unwrap();
        let asked =
            cluster.spawn_quorate(&words, terminal.into()).wait_with_output().await.unwrap();
        let asked = String::from_utf8(asked.stderr).unwrap();
        assert!(shown.lines().skip(1).all(|line| asked.contains(line)), "{asked}");
        for (slip, text) in [
            ("delete --where x>1", "has no field"),
            ("rewrite", "changes nothing"),
            ("delete --again", "need --where"),
            ("rewrite --undo x", "cannot be used with"),
        ] {
            let said = cluster.quorate(&shell.words(slip)).await.stderr;
            assert!(said.contains(text), "{said}");
        }
        assert_eq!(shell.lines().await, before);

        let done = cluster.quorate(&words).await.stdout;
        let [undo] =
            done.lines().filter(|line| line.starts_with("  quorate ")).collect::<Vec<_>>()[..]
        else {
            panic!("{done}")
        };
        assert!(cluster.quorate(&words).await.stderr.contains("already ran"));
        assert!(done.contains("1 result computed again"), "{done}");
        assert_eq!(ql(client, "SELECT max FROM long.top").await, "1704067200 1.0");
        shell.paste(undo).await;
        assert_eq!(ql(client, "SELECT max FROM long.top").await, "1704067200 7000.0");
        assert_eq!(shell.lines().await, before);

        ql(client, "CREATE DATABASE copy").await;
        let saved = format!("{}/mend-1/before.lp.zst", shell.save_in.split_once('=').unwrap().1);
        let said = cluster.quorate(&["write", "copy", &saved]).await.stderr;
        assert_eq!(
            export(client, "copy", None).await.unwrap(),
            format!("{SERIES} t={TEXT},v=7000 {hour}\n"),
            "{said}"
        );
    });
}
