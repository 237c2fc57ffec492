//! The process that reads InfluxDB's files, and copies them as a client of the node. It may run as
//! root.
//!
//! Invariants: it writes only the import's state, which belongs to the owner of the node's
//! directory. It ends as soon as its parent has closed the socket.

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    sync::{Arc, Mutex},
    time::{Duration, Instant, UNIX_EPOCH},
};

use quorate_client::{Client, Env};
use quorate_import::{Error, Event, Import, ImportOptions, InfluxFiles, Logins, MixedTypes};
use quorate_influx_files::{Error as FileError, Meta, Source};
use quorate_memory::MutexExt;
use quorate_transport::local_node::LocalNode;
use rustix::process::geteuid;
use tokio::time::interval;

use super::{
    attempt::ImportAttempt,
    files::{InfluxDirectories, VARIABLES, denied_path},
    ledger::{self, FirstImportLedger},
    link::{
        FirstImportOutcome, ImportUpdate, InfluxFileListing, InfluxFilesSurvey, InfluxReaderHandle,
        InfluxUserKinds, JsonLineChannel, MeantimeScope, ReaderRequest, ShardComparison, text_of,
    },
    progress::FirstImportProgress,
    report,
};
use crate::{
    fail::Fail,
    host::{DIR_VARIABLE, HostDirectory, container::paused::PausedWork},
    progress::LineThrottle,
    table::bytes,
    tell,
};

/// How often `/ready` gets a new text, and how often the log does.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What the events of the import have said so far.
#[derive(Default)]
struct ImportEventLog {
    progress: FirstImportProgress,
    /// The notes and warnings, for the report.
    remarks: Vec<String>,
}

impl ImportEventLog {
    fn record(&mut self, event: Event<'_>) {
        match event {
            Event::Began(phase, steps) => self.progress.begin(phase, steps),
            Event::Advanced(steps) => self.progress.advance(steps),
            Event::Warning(text) => self.remark(format!("warning: {text}")),
            Event::Note(text) => self.remark(format!("note: {text}")),
            Event::Retrying(error) => tell(&format!("note: {error}; trying again")),
            _ => {}
        }
    }

    fn remark(&mut self, line: String) {
        tell(&line);
        self.remarks.push(line);
    }
}

/// Answers the requests on standard input.
pub(in crate::host::container) async fn serve(host: &HostDirectory, env: &Env) -> Result<(), Fail> {
    crate::files::raise();
    let directories = InfluxDirectories::of(host);
    let mut channel = JsonLineChannel::of_stdin().map_err(Fail::failed)?;

    // The socket fails only when the parent is done or gone.
    while let Ok(request) = channel.receive().await {
        let answered = match request {
            ReaderRequest::Survey => channel.send(&survey(host, &directories).await).await,
            ReaderRequest::Compare => {
                channel.send(&compare(host, &directories).map_err(text_of)).await
            }
            ReaderRequest::Import { node, meantime } => {
                report_on(&mut channel, host, &directories, node, meantime, env).await
            }
        };
        if answered.is_err() {
            break;
        }
    }
    Ok(())
}

async fn survey(host: &HostDirectory, directories: &InfluxDirectories) -> InfluxFilesSurvey {
    let source = match Source::open_directories(&directories.paths) {
        Ok(source) => source,
        Err(error) => return refusal(&error),
    };
    if source.contains(&host.dir) {
        return InfluxFilesSurvey::Unusable(format!(
            "{} lies inside InfluxDB's directories, which must not change; name another directory of a volume in {DIR_VARIABLE}",
            host.dir.display()
        ));
    }

    if source.check_stopped().is_err() || is_running_for_owner(host, directories).await {
        return InfluxFilesSurvey::Running;
    }
    InfluxFilesSurvey::Stopped(listing(&source, directories))
}

fn compare(host: &HostDirectory, directories: &InfluxDirectories) -> Result<ShardComparison, Fail> {
    let source = Source::open_directories(&directories.paths).map_err(Fail::failed)?;
    let ledger = FirstImportLedger::load(host)?;
    let digest = source.digest();

    let first_new_ns = match &ledger {
        Some(FirstImportLedger { shards: Some(known), .. }) => {
            source.first_time_since(known, &host.dir).map_err(Fail::failed)?
        }
        // A removed file changes only the digest, and a copy of the volume only the times.
        Some(ledger) if ledger.digest != digest => {
            source.first_time_modified_after(ledger.modified_s)
        }
        _ => None,
    };

    let is_known = first_new_ns.is_none() && ledger.is_some_and(|ledger| ledger.shards.is_some());
    let inventory =
        if is_known { None } else { Some(source.inventory(&host.dir).map_err(Fail::failed)?) };
    Ok(ShardComparison { digest, first_new_ns, inventory })
}

fn refusal(error: &FileError) -> InfluxFilesSurvey {
    if let Some(path) = denied_path(error) {
        return InfluxFilesSurvey::Denied(path.display().to_string());
    }

    // The survey travels to the container's main process as text.
    let mut clauses = vec![error.to_string()];
    clauses.extend(error.advice());
    if matches!(error, FileError::MissingDirectory { .. }) {
        let [_, data, wal] = VARIABLES;
        clauses.push(format!("set {data} and {wal} to the paths of InfluxDB's directories"));
    }
    InfluxFilesSurvey::Unusable(clauses.join("; "))
}

/// Only the owner of the files can see that InfluxDB has them open, because root in a container
/// lacks `CAP_LEASE`.
async fn is_running_for_owner(host: &HostDirectory, directories: &InfluxDirectories) -> bool {
    let Ok(meta) = fs::metadata(directories.meta_file()) else { return false };
    if !geteuid().is_root() || meta.uid() == 0 {
        return false;
    }

    let mut reader = InfluxReaderHandle::of_user(host, directories, meta.uid(), meta.gid());
    let survey = reader.survey().await;
    reader.close();
    matches!(survey, Ok(InfluxFilesSurvey::Running))
}

fn listing(source: &Source, directories: &InfluxDirectories) -> InfluxFileListing {
    let modified = source.last_modified().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    InfluxFileListing {
        value_bytes: source.value_bytes(),
        disk_bytes: source.disk_bytes(),
        digest: source.digest(),
        meta_digest: directories.meta_digest(),
        logins: Logins::of_files(source.meta()),
        modified_s: modified.unwrap_or_default().as_secs(),
        accounts: accounts(source.meta()),
        paused: PausedWork::of(source.meta()),
    }
}

pub(super) fn accounts(meta: &Meta) -> InfluxUserKinds {
    InfluxUserKinds {
        has_user: !meta.users.is_empty(),
        has_admin: meta.users.iter().any(|user| user.is_admin),
    }
}

/// Runs the import, and sends its progress and its end.
async fn report_on(
    channel: &mut JsonLineChannel,
    host: &HostDirectory,
    directories: &InfluxDirectories,
    node: SocketAddr,
    meantime: Option<MeantimeScope>,
    env: &Env,
) -> io::Result<()> {
    let events = Arc::new(Mutex::new(ImportEventLog::default()));
    let mut work = Box::pin(import(host, directories, node, meantime, &events, env));
    let mut ticks = interval(UPDATE_INTERVAL);
    let lines = LineThrottle::new(LOG_INTERVAL / 2, LOG_INTERVAL);

    let ended = loop {
        tokio::select! {
            ended = &mut work => break ended,
            closed = channel.receive::<ReaderRequest>() => return closed.map(drop),
            _ = ticks.tick() => {}
        }

        let text = events.locked().progress.describe(Instant::now());
        if lines.allows() {
            tell(&format!("note: importing InfluxDB's files: {text}"));
        }
        channel.send(&ImportUpdate::Progress(text)).await?;
    };

    let update = match ended {
        Ok(outcome) => ImportUpdate::Finished(outcome),
        Err(fail) => ImportUpdate::Failed(text_of(fail)),
    };
    channel.send(&update).await
}

async fn import(
    host: &HostDirectory,
    directories: &InfluxDirectories,
    node: SocketAddr,
    meantime: Option<MeantimeScope>,
    events: &Arc<Mutex<ImportEventLog>>,
    env: &Env,
) -> Result<FirstImportOutcome, Fail> {
    let source =
        Source::open_directories(&directories.paths).map_err(|error| explain(error.into()))?;
    let files = listing(&source, directories);

    let state = ledger::state_file(host);
    let recorded = Arc::clone(events);
    let options = ImportOptions::default()
        .mixed_types(MixedTypes::Float)
        .fix_names(true)
        .state(&state)
        .env(env.clone())
        .on_event(move |event| recorded.locked().record(event));

    let is_first_start = meantime.is_none();
    let options = match meantime {
        None => {
            tell(&format!(
                "note: importing InfluxDB's files in {directories}, which have {} of values; the gateway opens afterwards",
                bytes(files.value_bytes)
            ));
            options.first_start(true).passwords(true)
        }
        // Only InfluxDB's changes are copied, so whoever was locked out in Quorate stays out.
        Some(MeantimeScope { from_ns, replaced_users, imported_users, logins }) => options
            .from(from_ns)
            .replace_users(replaced_users)
            .imported_users(imported_users)
            .earlier_logins(logins),
    };

    let client = Client::builder().local_node(LocalNode::on_host(node, host.setting("advertise")));
    let client = client.certificates(host.certs()).env(env.clone()).connect().await?;
    let copy = async {
        let attempt = if is_first_start {
            Some(ImportAttempt::resume(host, &client, &files, source.meta()).await?)
        } else {
            None
        };
        for file in ledger::state_files(host).iter().chain([&state]) {
            host.create_for_owner(file)?;
        }

        let users = source.meta().users.iter().map(|user| user.name.clone()).collect();
        let plan = Import::plan_files(InfluxFiles::from_source(source), &client, options).await;
        let plan = plan.map_err(explain)?;
        if let Some(attempt) = attempt {
            attempt.record(host, &client, &plan.databases(), users).await?;
        }
        plan.run().await.map_err(explain)
    };
    let copied = copy.await;
    client.close().await;

    let counts = copied?;
    if is_first_start {
        Ok(report::outcome(files, &counts, &events.locked().remarks))
    } else {
        Ok(report::outcome_of_meantime(files, &counts))
    }
}

/// Words an error without the flags of the command, which a container cannot pass.
fn explain(error: Error) -> Fail {
    match error {
        Error::State { path, source } => {
            Fail::failed(format!("cannot use {}: {source}", path.display()))
        }
        Error::Problems(problems) => {
            let texts: Vec<_> = problems.into_iter().map(|problem| problem.text).collect();
            Fail::failed(texts.join("; "))
        }
        Error::Client(error) => (*error).into(),
        Error::Write(error) => Fail::from(quorate_client::Error::from(error))
            .map_facts(|facts| format!("Quorate did not store a batch: {facts}")),
        other => other.advice().into_iter().fold(Fail::failed(&other), Fail::help),
    }
}
