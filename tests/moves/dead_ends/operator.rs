//! An operator at a simulated cluster, who types the commands that messages name.
//!
//! Invariant: commands go through the parser and the code of the `quorate` command, exactly as a
//! message spells them. The operator adds only the cluster's address, `--json` to keep the output
//! short, and `--yes` where a terminal would ask.

use std::{num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, Transfer, backup};
use quorate_certs::{Existing, Role, UnixTime};
use quorate_client::{Client, Env, Level, Point, WriteOptions, admin::MovePlan, error::WriteError};
use quorate_protocol::{id::NodeId, restore::Unfinished};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    load::{EPOCH, write},
    observe::{TIME_LIMIT, create_database, wait_for},
    seams::Skewed,
};
use tempfile::TempDir;
use tokio::time::timeout;

/// The room of a disk that takes writes, but has less than `low_space_bytes`.
pub const LOW_ROOM: Option<u64> = Some(1 << 30);

/// A cluster with the database `db`, which wants three copies.
pub struct Operator {
    pub cluster: Cluster,
    pub client: Client,
    certs: PathBuf,
    dir: TempDir,
}

/// The commands that a message names, in its order and without `quorate`. A node's start is
/// `node as NAME`.
pub fn commands(message: &str) -> Vec<String> {
    let command = |text: &str| match text.split_once('\'').unwrap() {
        ("node", rest) => format!("node as {}", rest.split(' ').nth(2).unwrap()),
        (command, _) => command.to_owned(),
    };
    let mut commands: Vec<String> = message.split("'quorate ").skip(1).map(command).collect();
    commands.dedup();
    commands
}

impl Operator {
    pub async fn start(nodes: u64, seed: u64) -> Self {
        Self::start_with(Plan::of(nodes), seed).await
    }

    pub async fn start_with(plan: Plan, seed: u64) -> Self {
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        let operator = Self::at(cluster, client);
        operator.create("db", 3).await;
        operator
    }

    /// An operator at a cluster that the test has set up.
    pub fn at(cluster: Cluster, client: Client) -> Self {
        let dir = TempDir::new().unwrap();
        let roles = [Role::Admin].into_iter().collect();
        let now = UnixTime::now();
        let authority = cluster.authority();
        let certs = authority.issue_client(dir.path(), "operator", roles, now, Existing::Refuse);
        Self { cluster, client, certs: certs.unwrap(), dir }
    }

    pub async fn create(&self, database: &str, copies: u32) {
        create_database(&self.client, database, copies).await;
        self.put(database, "v", EPOCH).await.unwrap();
    }

    /// Writes a field of sixteen series.
    pub async fn put(&self, database: &str, field: &str, time: i64) -> Result<(), WriteError> {
        let point = |n: i64| Point::builder("m").tag("host", n.to_string()).field(field, n);
        let points: Vec<_> = (0..16).map(|n| point(n).at(time).unwrap()).collect();
        let options = WriteOptions::at(Level::All);
        write(&self.client, database, &points, &options, &Ledger::new()).await.map(drop)
    }

    /// Runs a command. The error is its message.
    pub async fn type_in(&mut self, command: &str) -> Result<(), String> {
        if let Some(name) = command.strip_prefix("node as ") {
            let lost = self.member(name).unwrap();
            return self.cluster.try_replace(lost).await.1.map_err(|error| error.to_string());
        }
        let mut words: Vec<_> =
            format!("quorate {command}").split(' ').map(str::to_owned).collect();
        if command == "restore" {
            words.push(self.backups().display().to_string());
            words.extend(["--database", "db", "--as", "copy"].map(str::to_owned));
        }
        if command.starts_with("db drop") || command.ends_with("--accept-loss") {
            words.push("--yes".to_owned());
        }
        words.extend(["--connect".to_owned(), self.cluster.seeds().join(",")]);
        words.push("--json".to_owned());
        words.extend(["--certs".to_owned(), self.certs.display().to_string()]);
        // The command checks certificates by its own clock, and they were issued by the system's.
        let env = self.cluster.client_env();
        let ahead_ms = (Env::system().clock.wall_ns() - env.clock.wall_ns()) / 1_000_000;
        let clock = Arc::new(Skewed::new(env.clock, ahead_ms.cast_signed()));
        quorate::in_process::run(words, Env { clock, ..env }).await
    }

    pub async fn must(&mut self, command: &str) {
        let ended = self.type_in(command).await;
        assert_eq!(ended, Ok(()), "quorate {command}");
    }

    /// The id of the member with this name.
    pub fn member(&self, name: &str) -> Option<NodeId> {
        self.client.map().member_named(name).map(|node| node.id)
    }

    /// The number of owners of each shard of a database.
    pub fn copies(&self, database: &str) -> Vec<usize> {
        let map = self.client.map();
        let shards = map.shards().filter(|place| place.database.name == database);
        shards.map(|place| place.shard.owners.len()).collect()
    }

    pub async fn plan(&self) -> MovePlan {
        wait_for("a plan", TIME_LIMIT, async || {
            self.client.current_map(TIME_LIMIT).await.map_err(|error| error.to_string())?;
            self.client.admin().moves(TIME_LIMIT).await.map_err(|error| error.to_string())
        })
        .await
    }

    /// Waits for the obstacle with these words.
    pub async fn obstacle(&self, words: &str) -> String {
        wait_for(words, TIME_LIMIT, async || {
            let plan = self.plan().await;
            plan.obstacles
                .iter()
                .find(|obstacle| obstacle.contains(words))
                .cloned()
                .ok_or(format!("{plan:?}"))
        })
        .await
    }

    fn backups(&self) -> PathBuf {
        self.dir.path().join("backup")
    }

    pub async fn back_up(&self) {
        backup(&self.client, &self.backups(), &BackupOptions::default()).await.unwrap();
    }

    /// Begins to restore `db` as `copy`, and interrupts that. Returns the working name, if the
    /// restore could begin.
    pub async fn interrupt_restore(&self) -> Option<String> {
        let options = RestoreOptions {
            database: Some("db".to_owned()),
            rename: Some("copy".to_owned()),
            transfer: Transfer { rate: NonZeroU64::new(1), ..Transfer::default() },
            ..RestoreOptions::default()
        };
        let restore = Restore::prepare(&self.client, &self.backups(), options).await.ok()?;
        let ended = timeout(Duration::from_secs(3), restore.run()).await;
        assert!(ended.is_err(), "{ended:?}");
        let map = self.client.map();
        map.databases.iter().find_map(|database| Some(Unfinished::of(database)?.working_name()))
    }
}
