//! Commands that delete data say how much, and ask on a terminal. Reads name the other policies
//! that have points.

mod commands;
mod measurements;
mod policies;
mod slips;
mod writes;

use std::{fs::File, io::Write};

use quorate_client::{Batch, Point};
use quorate_tests::harness::{limit::real, process::Processes};

/// One node with a point of January 2024 in the policy `autogen` of the database `m`.
async fn with_old_point() -> Processes {
    let cluster = Processes::start(env!("CARGO_BIN_EXE_quorate-under-test"), 1).await;
    let client = cluster.client().await;
    client.admin().create_database("m").await.unwrap();
    let mut batch = Batch::new();
    batch.push(&Point::builder("air").field("v", 1.0).at(1_704_067_200_000_000_000).unwrap());
    client.write("m", &batch, client.options()).await.unwrap();
    client.close().await;
    cluster
}

/// Runs a command that must succeed, as a script does. Returns standard output and standard error.
async fn script(cluster: &Processes, words: &str) -> (String, String) {
    let ended = cluster.quorate(&words.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(ended.code, Some(0), "{words}: {}", ended.stderr);
    (ended.stdout, ended.stderr)
}

/// Runs a command on a terminal at which `answer` is typed. Returns whether it succeeded, and
/// standard error.
async fn terminal(cluster: &Processes, words: &str, answer: &str) -> (bool, String) {
    terminal_with(cluster, &words.split(' ').collect::<Vec<_>>(), answer).await
}

/// Like [`terminal`], for arguments that contain spaces.
async fn terminal_with(cluster: &Processes, arguments: &[&str], answer: &str) -> (bool, String) {
    // A pseudo-terminal echoes what is written to it, so the command reads the answer from the same
    // end.
    let mut terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    writeln!(terminal, "{answer}").unwrap();
    let child = cluster.spawn_quorate(arguments, terminal.into());
    let ended = child.wait_with_output().await.unwrap();
    (ended.status.success(), String::from_utf8(ended.stderr).unwrap())
}

#[test]
fn commands_say_what_they_delete_and_ask_only_on_a_terminal() {
    real(async {
        let cluster = with_old_point().await;
        let amount = "B of points in 1 shard group, from 2024-01-01T00:00:00Z";
        for words in ["db drop m", "rp alter m autogen --retention 6m"] {
            let (is_done, said) = terminal(&cluster, words, "no").await;
            assert!(
                !is_done && said.contains(amount) && said.contains("nothing was changed"),
                "{said}"
            );
            assert!(!said.contains("deletes 0 B"), "{said}");
        }
        assert_eq!(script(&cluster, "export m").await.0.lines().count(), 1);
        let (is_done, said) =
            terminal(&cluster, "rp alter m autogen --retention 200y", "yes").await;
        assert!(is_done && said.contains("deletes no points"), "{said}");
        let (is_done, said) = terminal(&cluster, "rp alter m autogen --retention 250y", "no").await;
        let is_note = |line: &str| line.contains("may outlive") || line.contains("help: ");
        assert!(is_done && said.lines().all(is_note), "{said}");
        let (out, said) = script(&cluster, "rp alter m autogen --retention 6m --yes").await;
        assert_eq!(out, "policy 'autogen' of 'm' is altered\n");
        assert!(said.contains(amount) && said.contains("not months"), "{said}");
        let (is_done, said) = terminal(&cluster, "db drop m --yes", "no").await;
        assert!(is_done && said.contains("dropping database 'm' deletes"), "{said}");
    });
}

#[test]
fn a_retention_that_may_mean_months_needs_a_confirmation() {
    real(async {
        let cluster = with_old_point().await;
        let alter = "ALTER RETENTION POLICY autogen ON m DURATION 12m";
        let before = script(&cluster, "rp ls m").await.0;
        for arguments in [
            &["rp", "alter", "m", "autogen", "--retention", "12m"][..],
            &["rp", "create", "m", "year", "--retention", "12m"],
            &["db", "create", "year", "--retention", "12m"],
            &["ql", alter],
            &["ql", "CREATE DATABASE year WITH DURATION 12m"],
        ] {
            let ended = cluster.quorate(arguments).await;
            assert!(ended.code == Some(1) && ended.stderr.contains("720s"), "{ended:?}");
        }
        assert_eq!(script(&cluster, "rp ls m").await.0, before);
        assert!(!script(&cluster, "db ls").await.0.contains("year"));

        // A script that has created such a policy may repeat its command.
        for command in ["rp create m short", "db create short"] {
            for retention in ["720s", "12m"] {
                script(&cluster, &format!("{command} --retention {retention}")).await;
            }
        }
        let agreed = cluster.quorate(&["ql", "CREATE DATABASE b WITH DURATION 12m", "--yes"]).await;
        assert_eq!(agreed.code, Some(0), "{agreed:?}");
        assert!(terminal_with(&cluster, &["ql", alter], "yes").await.0);
        assert!(terminal(&cluster, "rp alter m autogen --retention 6m", "yes").await.0);
    });
}

#[test]
fn reads_name_the_policies_that_have_the_points_they_ask_for() {
    real(async {
        let cluster = with_old_point().await;
        script(&cluster, "rp create m long").await;
        assert_eq!(script(&cluster, "export m").await.1, "", "the other policy is empty");
        script(&cluster, "rp alter m long --default").await;
        for words in ["query m air", "query m air --every 1h --agg max --to 2024-01-02"] {
            let (_, said) = script(&cluster, words).await;
            assert!(said.contains("use --rp autogen"), "{words}: {said}");
        }
        for words in ["query m air --from 2024-01-02", "query m air --rp autogen"] {
            assert_eq!(script(&cluster, words).await.1, "", "{words}");
        }

        // The default policy is exported in full before the export fails.
        let copy = cluster.quorate(&["ql", "m", "SELECT v INTO air FROM autogen.air"]).await;
        assert_eq!(copy.code, Some(0), "{copy:?}");
        let export = cluster.quorate(&["export", "m"]).await;
        assert_eq!((export.code, export.stdout.lines().count()), (Some(1), 1), "{export:?}");
        assert!(export.stderr.contains("use --rp autogen"), "{export:?}");
        assert_eq!(script(&cluster, "export m --rp long").await, (export.stdout, String::new()));
        script(&cluster, "export m --from 2024-01-02").await;

        let (_, said) = script(&cluster, "rp drop m autogen --yes").await;
        assert!(said.contains("of points in 1 shard group"), "{said}");
    });
}

#[test]
fn a_creation_may_be_repeated_but_gives_no_query_too_short_a_source() {
    real(async {
        let cluster = with_old_point().await;
        let ql = async |text: &str| cluster.quorate(&["ql", "m", text]).await;
        let set_up = "CREATE DATABASE e WITH DURATION 720s NAME \"default\"; \
            CREATE RETENTION POLICY raw ON m DURATION 7d REPLICATION 1; \
            CREATE CONTINUOUS QUERY daily ON m BEGIN \
            SELECT mean(v) INTO days FROM raw.air GROUP BY time(1d) END; \
            DROP RETENTION POLICY raw ON m";
        let ended = ql(set_up).await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
        script(&cluster, "db create e --retention 12m").await;

        for ended in [
            ql("CREATE RETENTION POLICY raw ON m DURATION 1h REPLICATION 1").await,
            cluster.quorate(&["rp", "create", "m", "raw", "--retention", "1h"]).await,
        ] {
            assert!(ended.stderr.contains("query daily needs"), "{ended:?}");
        }
        assert!(!script(&cluster, "rp ls m").await.0.contains("raw"));

        // The query does not follow the default policy.
        script(&cluster, "rp create m short --retention 1h --default").await;
        script(&cluster, "rp create m raw --retention 7d").await;
    });
}
