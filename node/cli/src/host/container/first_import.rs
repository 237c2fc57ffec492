//! The first-start import: a container that founds its cluster beside InfluxDB's files copies them
//! before it serves.
//!
//! `files` finds InfluxDB's directories, and `check` says what the service lacks. `reader` is the
//! process that reads the files, and `link` talks to it. `ledger` records how far the import has
//! come, `attempt` discards a pending one whose files have changed, `progress` and `report` tell
//! the user, and `notices` lets the node show what is left to do. `meantime` finds and imports what
//! InfluxDB has changed afterwards.
//!
//! Invariants: the import begins only on a volume where no node has run, and is recorded as pending
//! before the node first starts. While it is pending, no gateway starts. Once it has ended, nothing
//! but a command imports again.

mod attempt;
mod check;
mod files;
mod ledger;
mod link;
mod meantime;
pub(crate) mod notices;
mod progress;
mod reader;
mod report;

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{Client, Env};
use quorate_influx_files::Inventory;
use quorate_memory::MutexExt;
use quorate_node::NodeConfig;
use tokio::time::sleep;

pub(in crate::host) use self::ledger::{REPORT, mark_reset};
pub(super) use self::{files::InfluxDirectories, link::InfluxReaderHandle, reader::serve};
use self::{
    ledger::{FirstImportLedger, FirstImportStage},
    link::{FirstImportOutcome, InfluxFilesSurvey},
    notices::ContainerNoticeKind,
};
use super::{
    ContainerArgs,
    configuration::{keys::AUTHENTICATION, own_switch},
    earlier_cluster,
    service::ServicePlan,
    variables::ContainerVariables,
};
use crate::{
    fail::Fail,
    host::{HostDirectory, write},
    http::{HealthSubject, MetricsServer},
    table::bytes,
    tell, tell_with_help,
};

/// The variable that turns the import off.
const IMPORT_SWITCH: &str = "QUORATE_FIRST_START_IMPORT";
/// How often the import measures the free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A compaction may fill the disk for a moment, so the import ends only after this many
/// measurements in a row.
const FULL_MEASUREMENTS: u32 = 5;

/// What a start has to do about InfluxDB's files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstImportAction {
    Nothing,
    /// Begin the import, or continue it.
    Import,
    /// End an unfinished import.
    Abandon,
}

/// The first-start import, as one start of a container sees it.
pub(super) struct FirstImport {
    host: HostDirectory,
    directories: InfluxDirectories,
    reader: InfluxReaderHandle,
    ledger: Option<FirstImportLedger>,
    task: FirstImportAction,
    /// The label of the switch that has paused InfluxDB's retention, if the import ignores it.
    paused_retention: Option<String>,
    /// The answer of `/ready` while the import runs.
    progress: Arc<Mutex<String>>,
}

impl FirstImport {
    pub(super) fn new(host: &HostDirectory, variables: &ContainerVariables) -> Result<Self, Fail> {
        let service = &variables.service;
        let directories = service.directories.clone();
        Ok(Self {
            host: host.clone(),
            reader: InfluxReaderHandle::new(host, &directories)?,
            directories,
            ledger: None,
            task: FirstImportAction::Nothing,
            paused_retention: service
                .paused
                .retention
                .clone()
                .filter(|_| service.accepts_differences),
            progress: Arc::new(Mutex::new("starting the node".to_owned())),
        })
    }

    /// Whether this start may read InfluxDB's files, so that root must leave a reader behind.
    pub(super) fn needs_reader(
        args: &ContainerArgs,
        host: &HostDirectory,
        directories: &InfluxDirectories,
    ) -> bool {
        let may_read =
            if host.has_run() { FirstImportLedger::exists(host) } else { founds_cluster(args) };
        may_read && directories.exist()
    }

    /// Whether root would fail to hand an import on to the node's user. [`Self::decide`] then says
    /// all that is missing.
    pub(super) fn root_lacks_capabilities(
        args: &ContainerArgs,
        host: &HostDirectory,
        directories: &InfluxDirectories,
    ) -> bool {
        !host.has_run()
            && Self::needs_reader(args, host, directories)
            && !check::capabilities_to_add().is_empty()
    }

    /// Decides what this start does, and fails with all that keeps a due import from running. It
    /// founds nothing.
    pub(super) async fn decide(
        &mut self,
        args: &ContainerArgs,
        variables: &ContainerVariables,
        env: &Env,
    ) -> Result<(), Fail> {
        let is_on = own_switch(IMPORT_SWITCH)?.unwrap_or(true);
        self.directories.warn_of_version_2();

        // The checks that follow explain a directory that this user cannot read.
        let Ok(record) = self.host.record() else { return Ok(()) };
        self.ledger = FirstImportLedger::load(&self.host)?;
        if let (Some(ledger), None) = (&mut self.ledger, &record)
            && ledger.stage != FirstImportStage::Reset
        {
            // The `reset` of 0.1.8 deletes the node, and leaves the files that it does not know.
            *ledger = FirstImportLedger::at(FirstImportStage::Reset);
            ledger.save(&self.host)?;
            ContainerNoticeKind::ALL
                .into_iter()
                .try_for_each(|kind| notices::end(&self.host, kind))?;
        }
        let is_finished = record.as_ref().is_some_and(|record| record.is_finished);
        let has_joined = record.as_ref().is_some_and(|record| !record.seeds.is_empty());

        match self.ledger.as_ref().map(|ledger| ledger.stage) {
            // Only a release without the import can have finished the first start meanwhile.
            Some(FirstImportStage::Pending) if is_finished => self.record_abandoned(Vec::new()),
            Some(FirstImportStage::Pending) if joins_cluster(args) => Err(Fail::failed(
                "this node has not finished the import of InfluxDB's files, so it cannot join a \
                 cluster",
            )
            .help("start the node as before to finish the import")
            .help(format!("or delete {} to discard the import", self.host.dir.display()))),
            Some(FirstImportStage::Pending) if !is_on => {
                self.task = FirstImportAction::Abandon;
                Ok(())
            }
            Some(FirstImportStage::Pending) => self.check(args, variables).await,
            Some(FirstImportStage::Finished) if self.host.has_run() => {
                self.check_meantime(args, env).await
            }
            Some(FirstImportStage::Finished | FirstImportStage::Abandoned) => Ok(()),
            Some(FirstImportStage::Reset) => {
                self.warn_not_imported("'quorate reset' has emptied this node")
            }
            None if !self.directories.exist() => {
                self.directories.warn_of_missing_meta();
                Ok(())
            }
            None if self.host.has_run() || is_finished => {
                self.warn_not_imported("this node has run before")
            }
            None if has_joined || !founds_cluster(args) => {
                self.warn_not_imported("this node is a pod, or joins a cluster")
            }
            None if !is_on => self.warn_not_imported(&format!("{IMPORT_SWITCH} is false")),
            None => self.check(args, variables).await,
        }
    }

    /// Says why the files are not imported, and names the command that imports them.
    fn warn_not_imported(&self, why: &str) -> Result<(), Fail> {
        if self.directories.exist() {
            tell_with_help(
                &format!(
                    "warning: {} has the files of an InfluxDB, which this start neither imports \
                     nor changes, because {why}",
                    self.directories
                ),
                &[
                    &format!(
                        "to copy their points and users, stop InfluxDB and run '{}'",
                        self.directories.command()
                    ),
                    "with --passwords, the users keep their passwords",
                    "if InfluxDB must keep running, give that command its URL instead of the path",
                ],
            );
        }
        Ok(())
    }

    /// Makes the import the task of this start, if it can run.
    async fn check(
        &mut self,
        args: &ContainerArgs,
        variables: &ContainerVariables,
    ) -> Result<(), Fail> {
        let survey = self.reader.survey().await?;
        if self.ledger.is_none() && matches!(survey, InfluxFilesSurvey::Running) {
            tell_with_help(
                &format!(
                    "warning: {} has the files of an InfluxDB that is running, so this start \
                     neither imports nor changes them",
                    self.directories
                ),
                &["to copy its points, run 'quorate import influx URL' in this container, with \
                     InfluxDB's address as URL"],
            );
            return Ok(());
        }

        check::everything(args, &self.host, &self.directories, variables, &survey)?;
        self.task = FirstImportAction::Import;
        Ok(())
    }

    /// Whether this start copies the files.
    pub(super) fn is_due(&self) -> bool {
        self.task == FirstImportAction::Import
    }

    /// Whether the databases are InfluxDB's. As in its image, scripts and `INFLUXDB_DB` then create
    /// nothing.
    pub(super) fn is_used_volume(&self) -> bool {
        self.is_due()
            || self.ledger.as_ref().is_some_and(|ledger| ledger.stage == FirstImportStage::Finished)
    }

    /// Whether the import has created this user.
    pub(super) fn has_user(&self, name: &str) -> bool {
        self.ledger.as_ref().is_some_and(|ledger| ledger.users.iter().any(|user| user == name))
    }

    /// Records a due import as pending. This must precede the first start of the node.
    pub(super) fn begin(&mut self) -> Result<(), Fail> {
        if self.is_due() && self.ledger.is_none() {
            self.ledger
                .insert(FirstImportLedger::at(FirstImportStage::Pending))
                .save(&self.host)?;
        }
        Ok(())
    }

    /// Serves `/ready` during the first start, so that the health check waits for its end.
    pub(super) async fn serve_progress(&self, config: &NodeConfig) -> Result<MetricsServer, Fail> {
        let http = MetricsServer::start(config.http, config.http_limits.clone()).await?;
        if self.is_due() {
            http.watch(HealthSubject::Importing(Arc::clone(&self.progress)));
        }
        Ok(http)
    }

    /// Does the task of this start, with the node at this address.
    pub(super) async fn run(
        &mut self,
        client: &Client,
        node: SocketAddr,
        env: &Env,
    ) -> Result<(), Fail> {
        let outcome = match self.task {
            FirstImportAction::Nothing => return Ok(()),
            FirstImportAction::Abandon => None,
            FirstImportAction::Import => {
                let show = |text| *self.progress.locked() = text;
                Some(self.reader.import(node, None, show).await?)
            }
        };

        // The variables create their users later, so all users are InfluxDB's now.
        let definitions = client.admin().definitions().await?;
        let users = definitions.users().map(|user| user.rights.name.clone()).collect();
        match outcome {
            Some(outcome) => {
                let shards = self.inventory_of(&outcome).await;
                self.record_finished(&outcome, users, shards, env)
            }
            None => self.record_abandoned(users),
        }
    }

    /// The inventory of the imported files. If there is none, the next start takes it.
    async fn inventory_of(&mut self, outcome: &FirstImportOutcome) -> Option<Inventory> {
        let comparison = self.reader.compare().await.ok()?;
        comparison.inventory.filter(|_| comparison.digest == outcome.files.digest)
    }

    fn record_finished(
        &mut self,
        outcome: &FirstImportOutcome,
        users: Vec<String>,
        shards: Option<Inventory>,
        env: &Env,
    ) -> Result<(), Fail> {
        let report = self.host.dir.join(REPORT);
        write(&report, &outcome.report)?;
        if !outcome.is_complete {
            let text = format!(
                "the first-start import could not copy everything from InfluxDB's files, so keep them. {} says what is \
                 missing",
                report.display()
            );
            notices::raise(&self.host, ContainerNoticeKind::Incomplete, &text)?;
        }

        // A kill may repeat these lines, but does not lose them.
        let paused_retention = self.paused_retention.as_deref();
        for line in report::last_lines(outcome, &self.directories, &report, paused_retention) {
            tell(&line);
        }

        let mut ledger = FirstImportLedger {
            users,
            shards,
            ..FirstImportLedger::at(FirstImportStage::Finished)
        };
        ledger.record_files(&outcome.files, env);
        self.end(ledger)
    }

    fn record_abandoned(&mut self, users: Vec<String>) -> Result<(), Fail> {
        let text = format!(
            "the history is incomplete, because the first-start import of InfluxDB's files was ended before it had \
             finished. To copy the rest, run '{} --passwords'",
            self.directories.command()
        );
        notices::raise(&self.host, ContainerNoticeKind::Incomplete, &text)?;

        self.end(FirstImportLedger { users, ..FirstImportLedger::at(FirstImportStage::Abandoned) })
    }

    fn end(&mut self, ledger: FirstImportLedger) -> Result<(), Fail> {
        ledger.save(&self.host)?;
        self.ledger = Some(ledger);
        self.task = FirstImportAction::Nothing;
        ledger::remove_state_files(&self.host);
        Ok(())
    }

    /// Adds the way on to a failure that has left the import pending. `least_free` is the space
    /// that the node needs for a write.
    pub(super) fn explain(&self, fail: Fail, least_free: u64) -> Fail {
        let (Fail::Failed(why) | Fail::Usage(why)) = &fail else { return fail };
        if !self.is_due() {
            return fail;
        }

        // The node's own advice for a full disk is to delete points, which is no remedy here.
        let data = self.host.data();
        let free = check::free_bytes(&data).filter(|free| *free < least_free);
        let rest = match free {
            Some(free) => format!(
                "the disk of {} is full ({} are free); enlarge it, or remove files, but not InfluxDB's. The next start \
                 continues the import",
                data.display(),
                bytes(free)
            ),
            None => format!(
                "{why}. The next start continues the import. To serve without the rest of the history, set {IMPORT_SWITCH}=false"
            ),
        };
        Fail::failed(format!("the import of InfluxDB's files has stopped: {rest}"))
    }

    /// Warns the user of a closed gateway who has never chosen that.
    pub(super) fn warn_of_passwords(&self, service: &ServicePlan) {
        if self.is_used_volume() && !service.is_open && !service.has_chosen_logins() {
            tell_with_help(
                "warning: senders and dashboards now need their passwords, although InfluxDB may \
                 have checked none",
                &[&format!(
                    "{AUTHENTICATION} decides whether Quorate checks passwords, and setting it \
                     ends this warning"
                )],
            );
        }
    }

    /// Ends the reader, so that no process of root stays beside the node.
    pub(super) fn close(self) {
        self.reader.close();
    }
}

/// Records that a node with this configuration file starts its gateway although an import is
/// pending. Only a node that was started by hand does that.
pub(crate) fn record_gateway(config: Option<&Path>) -> Result<(), Fail> {
    let Some(host) = HostDirectory::of_config(config) else { return Ok(()) };
    match FirstImportLedger::load(&host) {
        Ok(Some(ledger)) if ledger.stage == FirstImportStage::Pending => {
            FirstImportLedger { has_served: true, ..ledger }.save(&host)
        }
        _ => Ok(()),
    }
}

/// Whether the container is told to join a cluster, or is a pod.
const fn joins_cluster(args: &ContainerArgs) -> bool {
    args.join.is_some() || (args.invitations.is_some() && args.advertise.is_none())
}

/// Whether the container founds a cluster if its volume has no node.
fn founds_cluster(args: &ContainerArgs) -> bool {
    let returns = match (&args.invitations, &args.advertise) {
        (Some(dir), Some(advertised)) => earlier_cluster::has_invited_others(dir, advertised),
        _ => false,
    };
    !joins_cluster(args) && !returns
}

/// Returns once the disk of `data` has stayed too full for a write. The node would wait for space
/// for ever.
pub(super) async fn full_disk(data: &Path, least_free: u64) -> Fail {
    let mut measurements = 0;
    while measurements < FULL_MEASUREMENTS {
        sleep(SPACE_POLL_INTERVAL).await;
        let is_full = check::free_bytes(data).is_some_and(|free| free < least_free);
        measurements = if is_full { measurements + 1 } else { 0 };
    }
    Fail::failed(format!("the disk of {} is full", data.display()))
}
