//! A slip of the hand deletes nothing, and the deletion that was meant still works.

use quorate_tests::harness::{limit::real, process::Processes};

use super::{
    commands::{start, write},
    script, terminal, terminal_with,
};

/// One point that has landed in 1970, and two of 2024.
const LINES: &str = "cpu,host=a v=1 1704067200\ncpu,host=a v=2 1704067200000000000\n\
                     cpu,host=b v=3 1704067200000000000\n";

/// Runs a command that must fail with these words.
async fn refused(cluster: &Processes, arguments: &[&str], words: &str) {
    let ended = cluster.quorate(arguments).await;
    assert!(ended.code == Some(1) && ended.stderr.contains(words), "{arguments:?}: {ended:?}");
}

async fn ql(cluster: &Processes, arguments: &[&str]) {
    let ended = cluster.quorate(&[&["ql", "m"], arguments].concat()).await;
    assert_eq!(ended.code, Some(0), "{arguments:?}: {ended:?}");
}

async fn points(cluster: &Processes, policy: &str) -> usize {
    script(cluster, &format!("export m --rp {policy}")).await.0.lines().count()
}

#[test]
fn a_start_that_means_1970_by_mistake_is_refused_and_1970_can_be_cleaned_up() {
    real(async {
        let cluster = start().await;
        let early = "air v=1 1704067200\n";
        write(&cluster, &format!("{early}{LINES}")).await.unwrap();
        for from in ["2024", "1704067200", "-7"] {
            refused(&cluster, &["delete", "m", "--from", from, "--yes"], "(2024-01-01)").await;
        }
        // `air` comes first, and alone it could be deleted.
        for text in
            ["DELETE FROM /./ WHERE time >= 2024-01-01", "DELETE WHERE 5 < time AND time < now()"]
        {
            refused(&cluster, &["ql", "m", text], "('2024-01-01')").await;
        }
        refused(&cluster, &["ql", "m", "DELETE WHERE 'time' > '2024-01-09'"], "two literals").await;
        assert_eq!(points(&cluster, "autogen").await, 4);
        script(&cluster, "delete m --measurement air --from 2024").await;
        ql(&cluster, &["DELETE WHERE time > 1 AND time < '1971-01-01'"]).await;
        assert_eq!(points(&cluster, "autogen").await, 2);
        script(&cluster, "delete m --tag host=a --from 0").await;
        ql(&cluster, &["DELETE WHERE time >= 0"]).await;
        assert_eq!(points(&cluster, "autogen").await, 0);
    });
}

#[test]
fn a_field_or_a_mistyped_key_is_not_taken_for_a_tag() {
    real(async {
        let cluster = start().await;
        write(&cluster, &format!("{LINES}job,v=x host=\"a\",v=1 1\n")).await.unwrap();

        for (options, words) in [
            ("--measurement cpu --tag v=1", "\"v\" is a field"),
            ("--measurement cpu --tag v=1", "--where"),
            ("--measurement cpu --not-tag v=1 --yes", "\"v\" is a field"),
            ("--measurement cpu --not-tag v::tag=1 --yes", "\"v\" is a field"),
            ("--not-tag host=a", "\"host\" is a field of \"job\""),
            ("--not-tag hots=a --dry-run", "no series has the tag \"hots\""),
            ("--not-tag hold::tag=a --not-tag keep=yes", "keep::tag"),
            ("--tag host=a --tag hots=~.*", "no series has the tag \"hots\""),
        ] {
            let arguments: Vec<_> = ["delete", "m"].into_iter().chain(options.split(' ')).collect();
            refused(&cluster, &arguments, words).await;
        }

        for options in
            ["--tag hots=a", "--tag host=c --not-tag hots=a", "--tag host=b --to 2020-01-01"]
        {
            let (out, _) = script(&cluster, &format!("delete m {options}")).await;
            assert!(
                out.starts_with("nothing matches") && out.contains("still recorded"),
                "{options}: {out}"
            );
        }
        assert_eq!(terminal(&cluster, "delete m --tag hots=a", "no").await, (true, String::new()));
        assert_eq!(points(&cluster, "autogen").await, 4);

        for options in ["--measurement cpu --not-tag host=a", "--measurement job --tag v=x"] {
            assert!(
                script(&cluster, &format!("delete m {options}")).await.0.starts_with("deleted")
            );
        }
        assert_eq!(points(&cluster, "autogen").await, 2);

        let misspelt = ["ql", "m", "DELETE WHERE hots != 'a'", "--yes"];
        refused(&cluster, &misspelt, "has the tag \"hots\"").await;
        assert_eq!(points(&cluster, "autogen").await, 2);

        // A confirmed key needs no series that has it, and spares those that get it later.
        let job = "delete m --not-tag keep::tag=yes";
        script(&cluster, job).await;
        assert_eq!(points(&cluster, "autogen").await, 0);
        write(&cluster, "cpu,keep=yes v=1 1\ncpu v=1 1\n").await.unwrap();
        script(&cluster, job).await;
        assert_eq!(points(&cluster, "autogen").await, 1);
    });
}

/// A cluster with [`LINES`] in the policies `autogen` and `scratch`.
async fn with_two_policies() -> Processes {
    let cluster = start().await;
    write(&cluster, LINES).await.unwrap();
    script(&cluster, "rp create m scratch").await;
    ql(&cluster, &["SELECT * INTO scratch.cpu FROM cpu GROUP BY *"]).await;
    cluster
}

#[test]
fn statements_delete_only_in_the_policy_that_the_command_names() {
    real(async {
        let cluster = with_two_policies().await;
        for (policy, text, words) in [
            ("scratch", "DROP MEASUREMENT cpu", "all retention policies"),
            ("scrach", "DELETE FROM cpu", "retention policy not found"),
            ("", "DELETE FROM cpu", "retention policy not found"),
        ] {
            refused(&cluster, &["ql", "m", "--rp", policy, text], words).await;
        }
        for (text, left) in [
            ("DELETE WHERE time < '1971-01-01'", 2),
            ("DROP SERIES FROM cpu WHERE host = 'a'", 1),
            ("DELETE FROM cpu", 0),
        ] {
            ql(&cluster, &["--rp", "scratch", text]).await;
            assert_eq!(points(&cluster, "scratch").await, left, "{text}");
        }
        assert_eq!(points(&cluster, "autogen").await, 3);
    });
}

#[test]
fn on_a_terminal_every_statement_that_destroys_data_asks_first() {
    real(async {
        let cluster = with_two_policies().await;
        let ask = async |text: &str, answer: &str| {
            terminal_with(&cluster, &["ql", "m", text], answer).await
        };

        for (text, words) in [
            ("DELETE WHERE host = 'a'", "scratch  cpu"),
            ("DROP SERIES FROM /c/ WHERE host = 'a'", "\"host\" = \"a\""),
            ("DROP MEASUREMENT cpu", "measurement \"cpu\""),
            ("DROP RETENTION POLICY scratch ON m", "dropping policy 'scratch' deletes"),
            ("ALTER RETENTION POLICY autogen ON m DURATION 1d", "a retention of 1d now deletes"),
            ("SHOW DATABASES; DROP DATABASE m; CREATE DATABASE other", "dropping database 'm'"),
        ] {
            let (is_done, said) = ask(text, "no").await;
            assert!(
                !is_done && said.contains(words) && said.contains("nothing was changed"),
                "{text}: {said}"
            );
        }

        let harmless = "DROP DATABASE other; DELETE FROM none; ALTER RETENTION POLICY scratch ON m DURATION INF";
        assert_eq!(ask(harmless, "no").await, (true, String::new()));
        assert_eq!(points(&cluster, "scratch").await, 3);

        // One answer counts for one statement.
        let (is_done, said) = ask("DELETE WHERE host = 'b'; DROP DATABASE m", "yes\nno").await;
        assert!(!is_done && said.contains("statement 2: nothing was changed"), "{said}");
        assert_eq!(points(&cluster, "autogen").await, 2);

        assert!(terminal_with(&cluster, &["ql", "m", "--yes", "DELETE FROM cpu"], "no").await.0);
        assert_eq!(points(&cluster, "autogen").await, 0);
    });
}
