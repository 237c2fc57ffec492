//! What any release has stored opens, whole.
//!
//! Invariant: the files in `tests/released/` are never edited. When one of these tests fails, the
//! product has to change.
//!
//! Each archive has the data directories of three nodes that were killed. They hold folded and
//! unfolded data of all types, a second policy, grants, and undelivered hints for the third node.
//! Beside them is the text that every replica must export once the cluster runs again. The archive
//! of 3e7cdcc also has a token, and a node that has replaced a lost one. That of d85c4fd0 adds
//! finished shards, a dropped field, deletions of which the third node has missed one, and a
//! backup. Those of ad405003 and 2d010386 add users, a continuous query, a subscription, and a
//! field with another type in each policy. Those of 5bd61798 and b73c4803 have the same contents,
//! with all their shards in format 2. That of ed3c11fa adds a saved rewrite, that of 8443fb9b the
//! place at which each directory has served, and that of 29020aae a database and a password that
//! were imported from InfluxDB's files. Those of 1c35bcdb, 83b8b550 and ce0c6ac5 have the same
//! contents.

use std::{collections::BTreeSet, path::Path};

use quorate_protocol::schema::MAX_FIELDS_AT_FIRST;
use quorate_tests::harness::{
    archive::extract,
    limit::{real, real_within},
    observe::{TIME_LIMIT, wait_drained, wait_for, wait_healthy, wait_until},
    process::Processes,
};
use tempfile::TempDir;

use crate::gateway::{
    http::{Request, ask},
    process::{BINARY, GatewayProcess},
};

/// The hints in an archive grow older every day, and must still be delivered.
const CONFIG: &str = "[handoff]\nmax_age_seconds = 1000000000\n";

/// Unpacks an archive into a directory of the test's own.
fn unpack(archive: &Path) -> TempDir {
    let root = extract(archive);
    for id in 1..=3 {
        let from = format!("n{id}");
        let to = format!("data-n{id}");
        std::fs::rename(root.path().join(from), root.path().join(to)).unwrap();
    }
    root
}

/// Runs a command that must succeed, and returns its output.
async fn succeed(cluster: &Processes, words: &[&str]) -> String {
    let ended = cluster.quorate(words).await;
    assert_eq!(ended.code, Some(0), "{words:?}: {}", ended.stderr);
    ended.stdout
}

/// Compares the output of `quorate export` with a file of the archive. `words` begin with the
/// database, and mean its default policy unless they name one.
async fn check_export(cluster: &Processes, words: &[&str], expected: &str) {
    let client = cluster.client().await;
    let map = client.current_map(client.options().timeout).await.unwrap();
    client.close().await;

    let mut arguments = [&["export"], words].concat();
    if !words.contains(&"--rp") {
        let default = map.database_named(words[0]).unwrap().policy_named(None).unwrap();
        arguments.extend(["--rp", default.name.as_str()]);
    }
    let ended = cluster.quorate(&arguments).await;
    assert_eq!(ended.code, Some(0), "{words:?}: {}", ended.stderr);
    let expected = std::fs::read_to_string(cluster.root().join(expected)).unwrap();
    assert!(!expected.is_empty() && ended.stdout == expected, "{words:?} differs");
}

/// Starts all nodes of a release's cluster with this version, compares every replica with the
/// expected export, and uses the cluster.
async fn reopen(release: &str) -> Processes {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("released/{release}.tar.zst"));
    let cluster = Processes::reopen(BINARY, unpack(&archive), 3, CONFIG).await;
    let client = cluster.client().await;
    let ids: Vec<_> = client.map().active_nodes().map(|node| node.id).collect();
    assert_eq!(ids.len(), 3);
    wait_healthy(&client, &ids).await;
    let hints = wait_drained(&client, &ids).await;
    assert!(hints.delivered > 0, "{hints:?}");
    client.close().await;

    for node in ["n1", "n2", "n3"] {
        check_export(&cluster, &["metrics", "--node", node], "metrics.lp").await;
        check_export(&cluster, &["events", "--node", node], "events.lp").await;
    }
    check_export(&cluster, &["metrics", "--rp", "weekly"], "weekly.lp").await;
    let grants = cluster.quorate(&["grants"]).await;
    assert!(grants.stdout.contains("app"), "{grants:?}");

    // The schema has survived: a field still accepts its own type and no other.
    let write = async |value: &str| {
        let file = cluster.root().join("new.lp");
        std::fs::write(&file, format!("cpu,host=new usage={value} 1800000000000000000\n")).unwrap();
        cluster.quorate(&["write", "metrics", file.to_str().unwrap()]).await
    };
    assert_eq!(write("1").await.code, Some(0));
    assert_ne!(write("\"text\"").await.code, Some(0));

    check_newest_metadata(&cluster).await;
    cluster
}

/// Uses what the metadata of the first release could not hold, in a database that is dropped again.
/// That includes the commands of the highest minor version, which let shard groups grow.
async fn check_newest_metadata(cluster: &Processes) {
    let name = "größer als zuvor";
    let write = async |policy: &str, line: String| {
        let file = cluster.root().join("newest.lp");
        std::fs::write(&file, format!("{line} 1700000000000000000\n")).unwrap();
        succeed(cluster, &["write", name, "--rp", policy, file.to_str().unwrap()]).await;
    };

    let create = format!(
        r#"CREATE DATABASE "{name}" WITH NAME numbers;
        CREATE RETENTION POLICY texts ON "{name}" DURATION INF REPLICATION 3"#
    );
    succeed(cluster, &["ql", "--yes", &create]).await;
    let fields: Vec<_> = (0..=MAX_FIELDS_AT_FIRST).map(|n| format!("f{n}=1")).collect();
    write("numbers", format!("m {}", fields.join(","))).await;
    write("texts", r#"m f0="text""#.to_owned()).await;
    let exported = succeed(cluster, &["export", name, "--rp", "numbers"]).await;
    assert_eq!(exported.matches("=1").count(), fields.len());

    succeed(cluster, &["ql", name, "--rp", "numbers", "--yes", "DELETE FROM m"]).await;
    assert_eq!(succeed(cluster, &["export", name, "--rp", "numbers"]).await, "");
    let kept = succeed(cluster, &["export", name, "--rp", "texts"]).await;
    assert_eq!(kept, "m f0=\"text\" 1700000000000000000\n");

    let client = cluster.client().await;
    let map = client.current_map(TIME_LIMIT).await.unwrap();
    let policy = map.database_named(name).unwrap().default_policy;
    wait_until("growing groups", async || client.admin().growth().await.contains_key(&policy))
        .await;
    client.close().await;

    succeed(cluster, &["db", "drop", name, "--yes"]).await;
}

#[test]
#[ignore = "slow"]
fn the_data_of_985a7b6_opens_whole() {
    real(async { drop(reopen("985a7b6").await) });
}

/// Checks that a gateway wants a token, and takes the one of the archive.
async fn check_token(cluster: &Processes) {
    let token = std::fs::read(cluster.root().join("token.json")).unwrap();
    let token: serde_json::Value = serde_json::from_slice(&token).unwrap();
    let gateway = GatewayProcess::start(cluster, &[]).await;
    let request = || Request::new("POST /write?db=metrics").body("cpu,host=token usage=2");
    let secret = format!("Token {}", token["secret"].as_str().unwrap());
    let answer = ask(gateway.addr(), &request().header("Authorization", &secret)).await.unwrap();
    assert_eq!(answer.status, 204, "{}", answer.text());
    assert_eq!(ask(gateway.addr(), &request()).await.unwrap().status, 401);
}

#[test]
#[ignore = "slow"]
fn the_data_of_3e7cdcc_opens_whole_and_its_token_is_valid() {
    real(async { check_token(&reopen("3e7cdcc").await).await });
}

/// Restores the backup of an archive under other names, and compares the result with the expected
/// exports.
async fn check_backup(cluster: &Processes) {
    let backup = cluster.root().join("backup");
    for database in ["metrics", "events"] {
        let name = format!("restored_{database}");
        let restore = ["restore", backup.to_str().unwrap(), "--database", database, "--as", &name];
        let ended = cluster.quorate(&restore).await;
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        check_export(cluster, &[&name], &format!("backup-{database}.lp")).await;
    }
}

#[test]
#[ignore = "slow"]
fn the_data_of_d85c4fd0_opens_whole_and_its_backup_restores() {
    real(async {
        let cluster = reopen("d85c4fd0").await;
        check_token(&cluster).await;
        check_backup(&cluster).await;
    });
}

/// Writes a line to a path that has a user and a password, and checks the status of the answer.
async fn check_password(gateway: &GatewayProcess, path: &str, line: &'static str, status: u16) {
    let request = Request::new(&format!("POST {path}")).body(line);
    // On a busy machine, the first check of a password can outlast its request.
    let answer = wait_for("a checked password", TIME_LIMIT, async || {
        let answer = ask(gateway.addr(), &request).await.unwrap();
        if answer.status == 503 { Err(answer.text()) } else { Ok(answer) }
    })
    .await;
    assert_eq!(answer.status, status, "{}", answer.text());
}

/// Checks an archive that also has users, a continuous query and a subscription.
async fn check_with_definitions(cluster: &Processes) {
    let read = |name| std::fs::read_to_string(cluster.root().join(name)).unwrap();
    let listed = cluster.quorate(&["ql", "--format", "csv", &read("definitions.iql")]).await;
    assert_eq!(listed.stdout, read("definitions.csv"), "{}", listed.stderr);
    // No gateway may forward to the port that the archive names, which is not this test's.
    let dropped = cluster.quorate(&["ql", r#"DROP SUBSCRIPTION alerts ON "zähler 1".year"#]).await;
    assert_eq!(dropped.code, Some(0), "{}", dropped.stderr);
    check_token(cluster).await;
    let gateway = GatewayProcess::start(cluster, &[]).await;
    for (password, status) in [("s%C3%A9cond", 204), ("first", 401)] {
        let path = format!("/write?db=metrics&u=meter&p={password}");
        check_password(&gateway, &path, "cpu,host=user usage=3", status).await;
    }
    check_backup(cluster).await;
}

#[test]
#[ignore = "slow"]
fn the_data_of_ad405003_opens_whole_with_its_users_queries_and_types() {
    real(async { check_with_definitions(&reopen("ad405003").await).await });
}

/// Adds a snapshot to the archive's backup, whose images have format 1, and restores that snapshot.
async fn check_later_backup(cluster: &Processes) {
    let backup = cluster.root().join("backup");
    let images = || -> BTreeSet<_> {
        let files = std::fs::read_dir(backup.join("data")).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|kind| kind == "image")).collect()
    };
    let released = images();
    let expected = succeed(cluster, &["export", "metrics", "--rp", "autogen"]).await;
    std::fs::write(cluster.root().join("later.lp"), expected).unwrap();

    // After the prune, only the files of the new snapshot are left.
    let directory = backup.to_str().unwrap();
    succeed(cluster, &["backup", directory]).await;
    let pruned = cluster.run(&["backup", "prune", directory, "--keep", "1"].map(Into::into)).await;
    assert_eq!(pruned.code, Some(0), "{}", pruned.stderr);
    assert!(!images().is_disjoint(&released), "no image was reused");

    succeed(cluster, &["restore", directory, "--database", "metrics", "--as", "later"]).await;
    check_export(cluster, &["later"], "later.lp").await;
}

#[test]
#[ignore = "slow"]
fn the_data_of_2d010386_opens_whole_and_a_later_backup_reuses_its_images() {
    // It does the work of two tests on one cluster, which takes long to start.
    real_within(std::time::Duration::from_secs(300), async {
        let cluster = reopen("2d010386").await;
        check_with_definitions(&cluster).await;
        check_later_backup(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_data_of_5bd61798_opens_whole_with_its_users_queries_and_types() {
    real(async { check_with_definitions(&reopen("5bd61798").await).await });
}

#[test]
#[ignore = "slow"]
fn the_data_of_b73c4803_opens_whole_with_its_users_queries_and_types() {
    real(async { check_with_definitions(&reopen("b73c4803").await).await });
}

/// Undoes the rewrite that a release has saved, and then checks the rest of its data.
async fn check_with_rewrite(cluster: &Processes) {
    let saved = cluster.root().join("mends/mend-1");
    let rewritten = cluster.quorate(&["export", "mended"]).await;
    assert!(rewritten.stdout.contains("kWh,id=1 "), "{}", rewritten.stderr);

    let ended = cluster.quorate(&["rewrite", "--undo", saved.to_str().unwrap(), "--yes"]).await;
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    check_export(cluster, &["mended"], "mended.lp").await;

    check_with_definitions(cluster).await;
}

#[test]
#[ignore = "slow"]
fn the_data_of_ed3c11fa_opens_whole_and_its_rewrite_is_undone() {
    real(async { check_with_rewrite(&reopen("ed3c11fa").await).await });
}

#[test]
#[ignore = "slow"]
fn the_data_of_8443fb9b_opens_whole_at_another_place() {
    real(async { check_with_rewrite(&reopen("8443fb9b").await).await });
}

/// Checks an archive that also has a database and a password from InfluxDB's files.
async fn check_with_import(cluster: &Processes) {
    check_export(cluster, &["moved"], "moved.lp").await;
    check_with_rewrite(cluster).await;

    let gateway = GatewayProcess::start(cluster, &[]).await;
    for (password, status) in [("th%C3%AFrd", 204), ("first", 401)] {
        let path = format!("/write?db=moved&u=roof&p={password}");
        check_password(&gateway, &path, "sun w=2", status).await;
    }
}

#[test]
#[ignore = "slow"]
fn the_data_of_29020aae_opens_whole_with_its_imported_database_and_password() {
    real_within(std::time::Duration::from_secs(300), async {
        check_with_import(&reopen("29020aae").await).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_data_of_1c35bcdb_opens_whole_and_its_rewrite_is_undone() {
    real_within(std::time::Duration::from_secs(300), async {
        check_with_import(&reopen("1c35bcdb").await).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_data_of_83b8b550_opens_whole_and_its_rewrite_is_undone() {
    real_within(std::time::Duration::from_secs(300), async {
        check_with_import(&reopen("83b8b550").await).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_data_of_ce0c6ac5_opens_whole_and_its_rewrite_is_undone() {
    real_within(std::time::Duration::from_secs(300), async {
        check_with_import(&reopen("ce0c6ac5").await).await;
    });
}
