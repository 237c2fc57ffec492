//! `quorate import influx`: copies the databases of InfluxDB 1.x, from a server or from its files.
//!
//! Invariants: `quorate_import` does the copying. No flag takes a password, and a URL is never
//! printed as it was typed.

mod progress;
mod report;
mod source;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_client::{Client, Env};
use quorate_import::{Import as Plan, ImportOptions, MixedTypes};
use rustix::{
    fs::{Access, access},
    process::geteuid,
};
use tokio::time::Instant;

use self::{
    progress::ImportProgressBar,
    source::{InfluxImportSource, SourceArgs},
};
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    host::{HostDirectory, container::notices},
    signals::stop_signal,
    time::{Time, parse_time},
    user_directories,
    write::{MixedTypesFlag, WithFlag},
};

const USAGE: &str = "\
quorate import influx [OPTIONS] <URL>
       quorate import influx [OPTIONS] <PATH>";

const EXAMPLES: &str = "\
Examples:
  quorate import influx http://localhost:8086 --dry-run    checks and counts, and changes nothing
  quorate import influx http://localhost:8086              all databases except _internal
  quorate import influx /var/lib/influxdb --passwords      the directory of a stopped InfluxDB
  quorate import influx ./saved                            a portable or legacy backup
  quorate import influx ./influxdb --recover-shards        a directory that has lost its meta.db
  quorate import influx http://localhost:8086 --database old --as new
  INFLUX_USERNAME=admin INFLUX_PASSWORD=... quorate import influx https://db:8086 --ca ca.pem

The import copies databases, retention policies, field types, points, continuous queries and users from
InfluxDB 1.4 or a later 1.x, and changes nothing there. Users are locked until they get a password, unless
--passwords takes theirs from the files. Subscriptions are only listed. Databases, policies and users that
exist in Quorate keep their settings; the import names each user whose login differs, for --replace-user.
A value that was written into Quorate stays: the import replaces only values that an import has written.
From the window of InfluxDB's last point on, Quorate computes the results of continuous queries itself.

Run the same command again to continue after an interruption, or to catch up. The import copies only the
time ranges that have changed, and deletes nothing. From a running InfluxDB, it first copies the hours with
other counts or sums, and then reads all other values to find every edit. --from shortens that.

At the end the import compares the counts of each series and field. The exit code is 1 if Quorate lacks
a value, if a continuous query fails in that window, if a file or shard is left out, missing, damaged or
changes meanwhile, or if the user is not an admin of InfluxDB and --database does not name the databases.";

/// Copy data from another system
#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    Influx(Box<ImportInfluxArgs>),
}

/// Copy the databases of InfluxDB 1.x, from a server, its directory or a backup
#[derive(Args, Debug)]
#[command(override_usage = USAGE, after_help = EXAMPLES)]
pub(crate) struct ImportInfluxArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Copy only this database; may be repeated [default: all except _internal]
    #[arg(long, value_name = "DB")]
    database: Vec<String>,
    /// The name of that database in Quorate
    #[arg(long = "as", value_name = "NAME", requires = "database")]
    rename: Option<String>,
    /// Leave this measurement out; may be repeated
    #[arg(long, value_name = "MEASUREMENT")]
    exclude: Vec<String>,
    /// Copy only points at or after this time: a date, RFC 3339, now-7d or ns
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// Copy only points before this time
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    /// Copy fields that have several types: split puts each older type into a field of its own, and
    /// float also turns integers into floats
    #[arg(long, value_name = "WAY", value_enum)]
    mixed_types: Option<MixedTypesFlag>,
    /// Replace characters that Quorate does not allow in names with '_'
    #[arg(long)]
    fix_names: bool,
    /// Succeed although files are left out that InfluxDB does not show either, such as the remains
    /// of a dropped database, or although shards lack their WAL directories
    #[arg(long)]
    accept_remains: bool,
    /// Import the users' passwords too, which works only from files; all senders must then log in
    #[arg(long)]
    passwords: bool,
    /// Give this user InfluxDB's password and grants instead of those in Quorate, or drop it if
    /// InfluxDB has; works only from files, and may be repeated
    #[arg(long, value_name = "NAME")]
    replace_user: Vec<String>,
    /// How many queries InfluxDB gets at once, or how many parts of its files are copied at once
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// File that records what was copied [default: in $QUORATE_DIR, or quorate/import in
    /// $XDG_STATE_HOME or ~/.local/state]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Also copy what earlier runs have copied
    #[arg(long)]
    again: bool,
    /// Only create the databases, policies and field types
    #[arg(long)]
    schema_only: bool,
    /// Only count the values on both sides, and find what the import would refuse
    #[arg(long, conflicts_with_all = ["schema_only", "again"])]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl WithFlag for ImportOptions {}

impl ImportInfluxArgs {
    fn options(&self, env: &Env) -> ImportOptions {
        let time = |time: Time| time.resolve(env.clock.wall_ns());
        let is_recorded = !self.dry_run && !self.schema_only;
        self.exclude
            .iter()
            .fold(ImportOptions::default(), ImportOptions::exclude)
            .databases(&self.database)
            .with(self.rename.as_ref(), ImportOptions::rename)
            .with(self.from.map(time), ImportOptions::from)
            .with(self.to.map(time), ImportOptions::to)
            .with(self.mixed_types.map(MixedTypes::from), ImportOptions::mixed_types)
            .fix_names(self.fix_names)
            .accept_remains(self.accept_remains)
            .passwords(self.passwords)
            .replace_users(&self.replace_user)
            .jobs(self.jobs.into())
            .with(self.state.clone().or_else(|| default_state(is_recorded)), ImportOptions::state)
            .again(self.again)
            .env(env.clone())
    }

    async fn import(
        &self,
        source: InfluxImportSource,
        client: &Client,
        env: &Env,
    ) -> Result<(), Fail> {
        let json = self.connect.json;
        let started = Instant::now();
        let progress = ImportProgressBar::new(json);
        let mut options = progress.follow(self.options(env));

        let digest = match &source {
            InfluxImportSource::Server(_) => None,
            InfluxImportSource::Files(files) => Some(files.digest()),
        };
        if let Some(digest) = digest.filter(|_| !self.connect.seeds.are_given()) {
            options = options.imported_users(notices::imported_users(digest));
        }
        let plan = match source {
            InfluxImportSource::Server(influx) => Plan::plan(*influx, client, options).await,
            InfluxImportSource::Files(files) => Plan::plan_files(*files, client, options).await,
        };
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) => {
                drop(progress);
                return Err(report::failure(error, json, None));
            }
        };

        if self.schema_only {
            let created = plan.create().await;
            drop(progress);
            created.map_err(|error| report::failure(error, json, None))?;
            report::schema(&plan.databases(), json)?;
            return plan.hidden_databases().map_or(Ok(()), |why| Err(Fail::failed(why)));
        }

        let ended = if self.dry_run { plan.dry_run().await } else { plan.run().await };
        drop(progress);
        let resumes = (!self.dry_run).then_some(report::RESUMES);
        let counts = ended.map_err(|error| report::failure(error, json, resumes))?;

        let source = if plan.is_from_gateway() { "the Quorate gateway" } else { "InfluxDB" };
        let shows_times = self.dry_run && self.source.recover_shards;
        report::print(&counts, source, started.elapsed(), self.dry_run, shows_times, json)?;
        if digest.is_some() {
            report::tell_how_to_keep_expired(&counts, self.dry_run);
        }
        if self.dry_run {
            return report::forecast(&counts);
        }

        report::verdict(&counts)?;
        if let Some(digest) = digest.filter(|_| self.fills_own_cluster()) {
            let from = self.from.map(|time| time.resolve(env.clock.wall_ns()));
            notices::end_after_import(digest, from);
        }
        Ok(())
    }

    /// Whether the import copies all databases up to their last points, into the cluster of this
    /// host.
    fn fills_own_cluster(&self) -> bool {
        let is_whole = self.database.is_empty() && self.exclude.is_empty() && self.to.is_none();
        is_whole && !self.connect.seeds.are_given()
    }
}

/// One file serves all imports of a user, so the same command continues from any directory. In a
/// container, only the node's directory is writable and outlives it. A file that the user's home
/// already has stays in use. `is_recorded` says that the import will write the file.
fn default_state(is_recorded: bool) -> Option<PathBuf> {
    let of_home = user_directories::state().map(|state| state.join("import"));
    let is_writable = |file: &PathBuf| {
        let nearest = file.ancestors().find(|ancestor| ancestor.exists());
        nearest.is_some_and(|ancestor| access(ancestor, Access::WRITE_OK).is_ok())
    };
    let of_host = || {
        let host = HostDirectory::from_env().ok()?;
        let file = host.import_state().filter(is_writable)?;
        if is_recorded && geteuid().is_root() {
            // If this fails, the import creates the file itself, or says why it cannot.
            let _ = host.create_for_owner(&file);
        }
        Some(file)
    };
    of_home.clone().filter(|file| file.exists()).or_else(of_host).or(of_home)
}

pub(crate) async fn run(ImportCommand::Influx(args): ImportCommand, env: Env) -> Result<(), Fail> {
    let source = args.source.open()?;
    let import = async |client: &Client| {
        let stop = stop_signal(false)?;
        tokio::select! {
            ended = args.import(source, client, &env) => ended,
            () = stop => Err(Fail::failed("interrupted").help(report::RESUMES)),
        }
    };
    args.connect.with(&env, import).await
}
