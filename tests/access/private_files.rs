//! Other users of the machine can read neither the points in journals, hints and spools, nor a
//! token that was saved by a redirection.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::{WriteOptions, spool::Spool};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{sample, write},
    observe::{TIME_LIMIT, create_database},
    process::{Processes, isolated},
};

use crate::gateway::process::{BINARY, connection};

const ONE: NodeId = NodeId(1);

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// The files with any content that other users can read, if they can reach `path`.
fn exposed(path: &Path) -> Vec<PathBuf> {
    if mode(path) & 0o077 == 0 || path.ends_with("LOCK") {
        Vec::new()
    } else if path.is_dir() {
        entries(path).iter().flat_map(|entry| exposed(entry)).collect()
    } else {
        vec![path.to_owned()]
    }
}

/// Gives files the modes of earlier releases.
fn open_up(path: &Path) {
    let usual = if path.is_dir() { 0o755 } else { 0o644 };
    fs::set_permissions(path, Permissions::from_mode(usual)).unwrap();
    if path.is_dir() {
        for entry in entries(path) {
            open_up(&entry);
        }
    }
}

#[test]
fn journals_hints_and_saved_tokens_are_private_and_the_files_of_others_stay() {
    real(async {
        let config = "[shard]\nfold_age_ms = 3600000\n";
        let mut cluster = Processes::start_with(BINARY, 3, config).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;

        let token = cluster.root().join("setup.token");
        let file = File::create(&token).unwrap();
        open_up(&token);
        assert_eq!(cluster.quorate(&["db", "ls"]).await.code, Some(0));
        let mut create = isolated(BINARY);
        create.args(["token", "create", "setup", "--role", "admin"]).args(connection(&cluster));
        assert!(create.stdout(file).status().await.unwrap().success());
        assert_eq!(mode(&token), 0o600);

        cluster.kill(NodeId(3)).await;
        let points = [sample(0, 0)];
        write(&client, "db", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        client.close().await;

        let mut holders = [ONE, NodeId(2)].into_iter();
        let holder = holders.find(|node| cluster.data(*node).join("handoff/3").exists()).unwrap();
        let [journal, hints] = ["journal", "handoff"].map(|name| cluster.data(holder).join(name));
        assert_eq!([exposed(&journal), exposed(&hints)].concat(), [] as [PathBuf; 0]);

        // The operator has moved the journal into a directory that also has another file.
        cluster.terminate(holder).await;
        let elsewhere = cluster.root().join("fast disk");
        fs::rename(&journal, &elsewhere).unwrap();
        symlink(&elsewhere, &journal).unwrap();
        fs::write(journal.join("notes.txt"), "mine").unwrap();
        open_up(&journal);
        open_up(&hints);
        cluster.restart(holder).await;
        assert_eq!([exposed(&journal), exposed(&hints)].concat(), [journal.join("notes.txt")]);
    });
}

#[test]
fn a_spool_is_private_also_in_a_directory_of_the_user() {
    real(async {
        let mut cluster = Processes::start(BINARY, 1).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        cluster.kill(ONE).await;

        let directory = cluster.root().join("shared");
        let notes = directory.join("notes.txt");
        fs::create_dir(&directory).unwrap();
        fs::write(&notes, "mine").unwrap();
        for number in 0..2 {
            open_up(&directory);
            let spool = Spool::at(&directory).close_timeout(Duration::ZERO);
            let writer = client.spooled_writer("db", spool).unwrap();
            writer.write(&sample(0, number)).await.unwrap();
            writer.close().await;
            assert_eq!(exposed(&directory), std::slice::from_ref(&notes));
        }
        client.close().await;
    });
}
