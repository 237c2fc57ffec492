//! Finds what InfluxDB has changed since the first-start import, as after a return to its image,
//! and imports that on command.
//!
//! Invariants: no gateway starts while InfluxDB is known to have points or logins that are neither
//! imported nor skipped. The ledger takes a change only after one of those two. A start that finds
//! no change always goes on, even if it cannot read the files.

use std::{env, path::Path};

use quorate_client::Env;
use quorate_import::Logins;
use quorate_node::NodeConfig;
use quorate_protocol::shell;

use super::{
    FirstImport, full_disk,
    ledger::{self, FirstImportLedger, FirstImportStage},
    link::{
        FirstImportOutcome, InfluxFileListing, InfluxFilesSurvey, MeantimeScope, ShardComparison,
        text_of,
    },
};
use crate::{
    fail::Fail,
    host::{
        DIR_VARIABLE, HostRecord,
        container::{ContainerArgs, findings::StartupObstacles, first_start, volume},
        service::wait_for_member,
    },
    secret,
    table::grouped,
    tell,
    time::format_time,
};

/// The variable that names one change of InfluxDB's files, which the container then ignores.
const SKIP_VARIABLE: &str = "QUORATE_SKIP_INFLUXDB_CHANGE";

/// InfluxDB's files as this start finds them.
struct PresentFiles {
    meta_digest: u64,
    logins: Logins,
    shards: PresentShards,
}

enum PresentShards {
    Read {
        files: Box<InfluxFileListing>,
        comparison: ShardComparison,
    },
    /// The directories `data` and `wal` are both gone.
    Removed,
    Unread {
        why: String,
        needs_root: bool,
    },
}

impl PresentFiles {
    /// A time that no new point precedes, if there are new points.
    const fn first_new_ns(&self) -> Option<i64> {
        match &self.shards {
            PresentShards::Read { comparison, .. } => comparison.first_new_ns,
            _ => None,
        }
    }

    /// Why nothing is known about the shards, although InfluxDB has run. `meta.db` changes with
    /// each new shard.
    fn doubt(&self, ledger: &FirstImportLedger) -> Option<&str> {
        let has_new_meta = ledger.meta_digest.is_some_and(|digest| digest != self.meta_digest);
        match &self.shards {
            PresentShards::Unread { why, .. } if has_new_meta => Some(why),
            _ => None,
        }
    }

    const fn needs_root(&self) -> bool {
        matches!(self.shards, PresentShards::Unread { needs_root: true, .. })
    }

    fn changed_users(&self, ledger: &FirstImportLedger) -> Vec<String> {
        ledger.logins.as_ref().map(|known| self.logins.changed_since(known)).unwrap_or_default()
    }

    /// A clause for each kind of change that Quorate lacks.
    fn changes(&self, ledger: &FirstImportLedger) -> Vec<String> {
        let mut changes = Vec::new();
        if let Some(first_ns) = self.first_new_ns() {
            let first = format_time(first_ns);
            changes.push(format!(
                "it has new or deleted points, and no new one is older than {first}"
            ));
        }
        if let Some(why) = self.doubt(ledger) {
            changes.push(format!("it may have new points, but {why}"));
        }

        let users = self.changed_users(ledger);
        if !users.is_empty() {
            changes.push(format!("it has changed the logins of the users {users:?}"));
        }
        changes
    }

    /// Identifies this state of the files, so that skipping it skips no later one.
    fn id(&self) -> String {
        let of_shards = match &self.shards {
            PresentShards::Read { files, .. } => files.digest.wrapping_add(files.modified_s),
            _ => 0,
        };
        format!("{:016x}", self.meta_digest ^ of_shards)
    }

    /// Makes this state the one with which later starts compare.
    fn record(self, ledger: &mut FirstImportLedger, env: &Env) {
        if self.doubt(ledger).is_some() {
            // A later start as root must find only the files that are written from now on.
            ledger.shards = None;
            ledger.modified_s = env.unix_time().as_secs();
        }
        if let PresentShards::Read { files, comparison } = self.shards {
            ledger.record_files(&files, env);
            ledger.shards = comparison.inventory.or(ledger.shards.take());
        }

        ledger.meta_digest = Some(self.meta_digest);
        ledger.logins = Some(self.logins);
    }
}

impl FirstImport {
    /// Fails if InfluxDB has points or logins that Quorate lacks, unless the user skips them.
    pub(super) async fn check_meantime(
        &mut self,
        args: &ContainerArgs,
        env: &Env,
    ) -> Result<(), Fail> {
        let Some(present) = self.present_files().await else { return Ok(()) };
        let Some(ledger) = &mut self.ledger else { return Ok(()) };

        let changes = present.changes(ledger);
        if changes.is_empty() {
            let is_outdated = match &present.shards {
                PresentShards::Read { comparison, .. } => comparison.inventory.is_some(),
                PresentShards::Removed => false,
                PresentShards::Unread { why, .. } => {
                    tell(&format!(
                        "note: InfluxDB's meta.db shows no change, and its shards were not checked \
                         for newer points, because {why}"
                    ));
                    false
                }
            };
            if is_outdated || ledger.meta_digest != Some(present.meta_digest) {
                present.record(ledger, env);
                // A full disk must not stop this start. The next one compares again.
                let _ = ledger.save(&self.host);
            }
            return Ok(());
        }

        if secret::from_env(SKIP_VARIABLE)? == Some(present.id()) {
            tell(&format!(
                "note: as {SKIP_VARIABLE} says, Quorate goes on without what InfluxDB has changed: {}",
                changes.join("; ")
            ));
            present.record(ledger, env);
            return ledger.save(&self.host);
        }

        let users = present.changed_users(ledger);
        let needs_root = present.needs_root() && present.doubt(ledger).is_some();
        let mut findings =
            StartupObstacles { obstacles: changes, needs_root, ..Default::default() };
        findings.check_root(args);
        Err(self.refusal(&findings, &present, &users, args))
    }

    fn refusal(
        &self,
        findings: &StartupObstacles,
        present: &PresentFiles,
        users: &[String],
        args: &ContainerArgs,
    ) -> Fail {
        let head = format!(
            "InfluxDB has run on {} since the import, and Quorate lacks its changes",
            self.directories
        );
        let mut fail = Fail::failed(findings.message(&head, "Nothing was changed."));

        if present.needs_root() || matches!(present.shards, PresentShards::Read { .. }) {
            let user = if present.needs_root() { " --user 0" } else { "" };
            let command = import_command(args, users, present.needs_root());
            fail = fail
                .help(format!(
                    "to import them, run 'docker compose run --rm --use-aliases{user} --entrypoint \
                     quorate SERVICE {command}', and then start the service"
                ))
                .help(
                    "without Compose, give that command to a container with the same volumes and \
                     variables",
                )
                .help(
                    "the import also brings back points of those times that you have deleted only \
                     in Quorate",
                )
                .help("it deletes no points, so repeat InfluxDB's deletions in Quorate");
        }

        fail = fail.help(format!(
            "to go on without them, set {SKIP_VARIABLE}={}, which accepts only this one change",
            present.id()
        ));
        if users.is_empty() {
            return fail;
        }
        fail.help(format!(
            "the old logins of {users:?} then still work, so run SET PASSWORD for them in 'quorate \
             ql' at once, or the REVOKE or DROP USER that InfluxDB has got"
        ))
    }

    /// Returns `None` if InfluxDB's `meta.db` is gone or unusable.
    async fn present_files(&mut self) -> Option<PresentFiles> {
        if !self.directories.exist() {
            return None;
        }

        let shards = match self.present_shards().await {
            Ok(shards) => shards,
            Err(why) => PresentShards::Unread { why, needs_root: false },
        };
        let (meta_digest, mut logins) = match &shards {
            PresentShards::Read { files, .. } => (files.meta_digest, files.logins.clone()),
            // InfluxDB lets every user read `meta.db`.
            _ => match self.directories.paths.read_meta() {
                Ok(meta) => (self.directories.meta_digest(), Logins::of_files(&meta)),
                Err(error) => {
                    tell(&format!("note: InfluxDB's files were not checked for changes: {error}"));
                    return None;
                }
            },
        };

        if let Some(earlier) = self.ledger.as_ref().and_then(|ledger| ledger.logins.as_ref()) {
            logins.keep_vanished_grants(earlier);
        }
        Some(PresentFiles { meta_digest, logins, shards })
    }

    /// The error is a clause that says why not even root could read them.
    async fn present_shards(&mut self) -> Result<PresentShards, String> {
        let is_gone = |path: &Path| matches!(path.try_exists(), Ok(false));
        if is_gone(&self.directories.paths.data) && is_gone(&self.directories.paths.wal) {
            return Ok(PresentShards::Removed);
        }

        match self.reader.survey().await.map_err(text_of)? {
            InfluxFilesSurvey::Stopped(files) => {
                let comparison = self.reader.compare().await.map_err(text_of)?;
                Ok(PresentShards::Read { files: Box::new(files), comparison })
            }
            InfluxFilesSurvey::Denied(path) => Ok(PresentShards::Unread {
                why: format!("this container may not read {path}"),
                needs_root: !volume::has_had_root(),
            }),
            InfluxFilesSurvey::Running => Err("InfluxDB is running on its files".to_owned()),
            InfluxFilesSurvey::Unusable(why) => Err(why),
        }
    }

    /// Imports InfluxDB's new points, and the logins of these users, on a node without a gateway.
    pub(in crate::host::container) async fn import_meantime(
        &mut self,
        replaced_users: &[String],
        record: &HostRecord,
        config: NodeConfig,
        env: &Env,
    ) -> Result<(), Fail> {
        let ledger = FirstImportLedger::load(&self.host)?;
        let Some(mut ledger) = ledger.filter(|ledger| ledger.stage == FirstImportStage::Finished)
        else {
            return Err(Fail::failed(
                "no first start has imported InfluxDB's files on this volume",
            )
            .help("start the service, and run 'quorate import influx PATH' in it"));
        };
        let present = self.readable_files().await?;
        if present.first_new_ns().is_none() && replaced_users.is_empty() {
            tell("note: InfluxDB has no new points, so nothing was imported");
            return Ok(());
        }

        // Without a record of the logins, none counts as changed, which opens nothing.
        let mut logins = ledger.logins.clone().unwrap_or_else(|| present.logins.clone());
        let now_ns = i64::try_from(env.clock.wall_ns()).unwrap_or(i64::MAX);
        let scope = MeantimeScope {
            from_ns: present.first_new_ns().unwrap_or(now_ns),
            replaced_users: replaced_users.to_vec(),
            imported_users: ledger.users.iter().chain(logins.names()).cloned().collect(),
            logins: logins.clone(),
        };
        let outcome = self.copy_meantime(scope, record, config, env).await?;

        // A changed user whom the command has not named still stops the next start.
        logins.take_from(&present.logins, replaced_users);
        if outcome.is_complete {
            present.record(&mut ledger, env);
        }
        ledger.logins = Some(logins);
        ledger.save(&self.host)?;
        ledger::remove_state_files(&self.host);

        if !outcome.is_complete {
            return Err(Fail::failed(format!("not all was copied:\n{}", outcome.report))
                .help("remove the cause, and run this command again")
                .help("or start the service, which says how to go on without the rest"));
        }
        if outcome.expired > 0 {
            let expired = grouped(outcome.expired);
            tell(&format!("note: values past their retention were left out ({expired})"));
        }
        let values = grouped(outcome.values);
        tell(&format!("note: the import has finished (values: {values}); start the service"));
        Ok(())
    }

    /// Fails unless the reader can read InfluxDB's shards.
    async fn readable_files(&mut self) -> Result<PresentFiles, Fail> {
        let refuse = |why: &str| Fail::failed(format!("cannot import InfluxDB's files: {why}"));
        let Some(present) = self.present_files().await else {
            return Err(refuse(&format!("cannot read {}", self.directories.meta_file().display())));
        };

        match &present.shards {
            PresentShards::Read { .. } => Ok(present),
            PresentShards::Removed => Err(refuse("its directories data and wal are gone")
                .help("start the service, which says how to go on without them")),
            PresentShards::Unread { why, needs_root: true } => {
                Err(refuse(why).help("run the container with '--user 0'"))
            }
            PresentShards::Unread { why, .. } => Err(refuse(why)),
        }
    }

    /// Starts the node, lets the reader copy into it, and stops the node again.
    async fn copy_meantime(
        &mut self,
        scope: MeantimeScope,
        record: &HostRecord,
        config: NodeConfig,
        env: &Env,
    ) -> Result<FirstImportOutcome, Fail> {
        let data = config.data.clone();
        let least_free = config.journal.segment_bytes;
        let (node, client) = first_start::start_node(&self.host, config, env).await?;

        let copy = async {
            wait_for_member(&client, record).await.map_err(Fail::failed)?;
            self.reader.import(node.addr(), Some(scope), |_| {}).await
        };
        let ended = tokio::select! {
            copied = copy => copied,
            full = full_disk(&data, least_free) => Err(full),
        };

        client.close().await;
        node.shutdown().await;
        ended.map_err(|fail| fail.help("the same command continues the import"))
    }
}

/// The arguments of the program that import the changes. They replace the service's own, so they
/// repeat those that name its files.
fn import_command(args: &ContainerArgs, users: &[String], needs_root: bool) -> String {
    let mut words = vec!["container --import-newer".to_owned()];
    if env::var_os(DIR_VARIABLE).is_none_or(|dir| args.dir != Path::new(&dir)) {
        words.push(shell::option("--dir", &args.dir.to_string_lossy()));
    }
    if let Some(file) = &args.influxdb_config {
        words.push(shell::option("--influxdb-config", &file.to_string_lossy()));
    }

    // Root must give the directory to the user of the service, and to no other.
    let own = rustix::process::geteuid().as_raw().to_string();
    let is_default = env::var(volume::UID_VARIABLE).is_ok_and(|uid| uid == own);
    if (needs_root || env::var_os(volume::WAS_ROOT).is_some()) && !is_default {
        words.push(shell::option("--uid", &own));
    }

    words.extend(users.iter().map(|name| shell::option("--replace-user", name)));
    words.join(" ")
}
