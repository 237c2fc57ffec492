//! `quorate delete`, `drop-field`, `drop-measurement` and `deletions`.

use std::fs;

use quorate_tests::harness::{limit::real, process::Processes};

use super::{script, terminal};

pub(super) async fn start() -> Processes {
    let cluster = Processes::start(env!("CARGO_BIN_EXE_quorate-under-test"), 1).await;
    script(&cluster, "db create m").await;
    cluster
}

/// Writes lines with the command. Returns what it said if it failed.
pub(super) async fn write(cluster: &Processes, lines: &str) -> Result<(), String> {
    let file = cluster.root().join("lines.lp");
    fs::write(&file, lines).unwrap();
    let ended = cluster.quorate(&["write", "m", file.to_str().unwrap(), "--precision", "ns"]).await;
    if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
}

#[test]
fn a_field_with_a_wrong_type_is_converted_with_the_command_that_the_conflict_names() {
    real(async {
        let cluster = start().await;
        write(&cluster, "temp value=\"21.5\",other=1 1\n").await.unwrap();
        // The type outlives the only point.
        script(&cluster, "rp delete-group m 1 --yes").await;
        let said = write(&cluster, "temp value=21.5 2\n").await.unwrap_err();
        let advice = "rewrite --as float --rp autogen --measurement temp --field value m";
        assert!(
            said.contains(&format!("'quorate {advice}'")) && !said.contains("drop-field"),
            "{said}"
        );
        let saved = tempfile::tempdir().unwrap();
        script(&cluster, &format!("{advice} --save-in {}", saved.path().display())).await;
        write(&cluster, "temp value=21.5 2\n").await.unwrap();
        assert_eq!(script(&cluster, "export m").await.0, "temp value=21.5 2\n");
        script(&cluster, "drop-measurement m temp").await;

        // A float in an integer field gets a command that keeps the values.
        write(&cluster, "temp -n=1i 1\n").await.unwrap();
        let said = write(&cluster, "temp -n=2.5 2\n").await.unwrap_err();
        let advice = "rewrite --as float --rp autogen --measurement temp --field=-n m";
        assert!(said.contains(&format!("'quorate {advice}'")), "{said}");
        script(&cluster, &format!("{advice} --yes --save-in {}", saved.path().display())).await;
        write(&cluster, "temp -n=2.5 2\ntemp -n=3i 3\n").await.unwrap();
        assert_eq!(
            script(&cluster, "export m").await.0,
            "temp -n=1 1\ntemp -n=2.5 2\ntemp -n=3 3\n"
        );
        script(&cluster, "drop-measurement m temp").await;
        write(&cluster, "temp other=true 3\n").await.unwrap();
        assert_eq!(script(&cluster, "export m").await.0, "temp other=true 3\n");
    });
}

#[test]
fn points_are_counted_before_they_are_deleted_and_mistakes_delete_nothing() {
    real(async {
        let cluster = start().await;
        let lines = "air,room=a t=1,u=1 1\nair,room=a t=2 2\nair,room=b t=3 1\nsea,room=a t=4 1\n";
        write(&cluster, lines).await.unwrap();

        let (out, _) = script(&cluster, "delete m --tag room=a --to 2 --dry-run --json").await;
        let first: serde_json::Value = serde_json::from_str(out.lines().next().unwrap()).unwrap();
        assert!(first["measurement"] == "air" && first["values"] == 2, "{out}");
        let (is_done, said) = terminal(&cluster, "delete m --tag room=a", "no").await;
        assert!(!is_done && said.contains("\"room\" = \"a\"") && said.contains("sea"), "{said}");

        for (words, code, text) in [
            (&["delete", "m"][..], 2, "--yes"),
            (&["delete", "m", "--not-tag", "room!=a"], 2, "has no '!='"),
            (&["delete", "m", "--measurement", "ari"], 1, "quorate schema m"),
            (&["drop-field", "m", "air", "x"], 1, "has no field"),
            (&["ql", "m", "DELETE FROM air WHERE t != 'x'"], 1, "fields not supported"),
        ] {
            let ended = cluster.quorate(words).await;
            assert!(ended.code == Some(code) && ended.stderr.contains(text), "{}", ended.stderr);
        }
        assert_eq!(script(&cluster, "export m").await.0, lines);

        let words = "delete m --measurement air --tag room=a --from 2";
        assert!(terminal(&cluster, words, "yes").await.0);
        script(&cluster, "delete m --measurement air --field u").await;
        let left = "air,room=a t=1 1\nair,room=b t=3 1\nsea,room=a t=4 1\n";
        assert_eq!(script(&cluster, "export m").await.0, left);

        let (out, _) = script(&cluster, "deletions m").await;
        assert!(out.lines().count() == 3 && out.contains("field \"u\" of \"air\""), "{out}");
    });
}
