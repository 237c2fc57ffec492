//! The options of an import, and the events that it reports to its caller while it runs.
//!
//! Invariant: every option has a default, and by default an import changes no name, type or value.

use std::{collections::BTreeSet, fmt, path::PathBuf, sync::Arc};

use quorate_client::Env;
use quorate_influxql::mixed_types::MixedTypes;

use crate::{error::Error, logins::Logins, names::INTERNAL_DATABASE, span::TimeSpan};

/// A phase of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// InfluxDB counts its values. A step is one measurement in one shard group.
    Counting,
    /// The values are copied. A step is one value.
    Copying,
    /// The cluster counts its values. A step is one value.
    Comparing,
    /// A dry run reads the values that the cluster lacks, to find those that it would refuse. A
    /// step is one value.
    Rehearsing,
    /// The continuous queries compute the windows in which InfluxDB got its last points. A step is
    /// one query.
    Computing,
    /// The check of an import of files decodes them once. A step is one byte of them.
    Reading,
}

/// Something that happened during an import; see [`ImportOptions::on_event`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A phase begins, which has this many steps.
    Began(Phase, u64),
    /// This many more steps of the current phase are done.
    Advanced(u64),
    /// Something gets another name or type, is left out, or differs between the two sides.
    Warning(&'a str),
    /// Something was copied that needs a further step, or was only listed. The text may have
    /// several lines.
    Note(&'a str),
    /// A request has failed, and is repeated. The event recurs while the request keeps failing.
    Retrying(&'a Error),
}

/// What an import copies, and how. Messages name options by the flags of `quorate import influx`.
/// The methods have the same names, except that [`Self::rename`] is `--as`.
#[derive(Clone)]
#[must_use]
pub struct ImportOptions {
    pub(crate) databases: Vec<String>,
    pub(crate) rename: Option<String>,
    pub(crate) excluded: BTreeSet<String>,
    pub(crate) span: TimeSpan,
    pub(crate) mixed_types: Option<MixedTypes>,
    pub(crate) fix_names: bool,
    pub(crate) state: Option<PathBuf>,
    pub(crate) again: bool,
    pub(crate) accepts_remains: bool,
    pub(crate) keeps_passwords: bool,
    pub(crate) replaced_users: Vec<String>,
    pub(crate) imported_users: Vec<String>,
    pub(crate) earlier_logins: Option<Logins>,
    pub(crate) is_first_start: bool,
    pub(crate) jobs: usize,
    pub(crate) env: Env,
    observer: Arc<dyn Fn(Event<'_>) + Send + Sync>,
}

impl Default for ImportOptions {
    fn default() -> Self {
        Self {
            databases: Vec::new(),
            rename: None,
            excluded: BTreeSet::new(),
            span: TimeSpan::ALL,
            mixed_types: None,
            fix_names: false,
            state: None,
            again: false,
            accepts_remains: false,
            keeps_passwords: false,
            replaced_users: Vec::new(),
            imported_users: Vec::new(),
            earlier_logins: None,
            is_first_start: false,
            jobs: 4,
            env: Env::system(),
            observer: Arc::new(|_| {}),
        }
    }
}

impl ImportOptions {
    /// Copies only this database. By default, all databases except `_internal` are copied.
    pub fn database(self, name: impl Into<String>) -> Self {
        self.databases([name])
    }

    /// Copies only these databases, or all if there are none.
    pub fn databases(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.databases = names.into_iter().map(Into::into).collect();
        self
    }

    /// The name in Quorate of the database that [`Self::database`] has chosen.
    pub fn rename(mut self, name: impl Into<String>) -> Self {
        self.rename = Some(name.into());
        self
    }

    /// Leaves out the measurements of this name. Each call adds a name.
    pub fn exclude(mut self, measurement: impl Into<String>) -> Self {
        self.excluded.insert(measurement.into());
        self
    }

    /// Copies only points at or after this time, in nanoseconds since the Unix epoch.
    pub fn from(mut self, time: i64) -> Self {
        self.span.first = time.max(TimeSpan::ALL.first);
        self
    }

    /// Copies only points before this time, in nanoseconds since the Unix epoch.
    pub fn to(mut self, time: i64) -> Self {
        self.span.last = time.saturating_sub(1);
        self
    }

    /// Copies fields of several types in this way. By default, such a field is a
    /// [`Problem`](crate::Problem).
    pub fn mixed_types(mut self, way: MixedTypes) -> Self {
        self.mixed_types = Some(way);
        self
    }

    /// Replaces each character that Quorate does not allow in a name with `_`. By default, such a
    /// name is a [`Problem`](crate::Problem).
    pub fn fix_names(mut self, fix: bool) -> Self {
        self.fix_names = fix;
        self
    }

    /// A file that records which portions were copied, so that a later run skips those that have
    /// not changed. Any number of imports can share one file. Without it, every run copies
    /// everything.
    ///
    /// An import of files keeps its temporary files in the same directory, or else in that of the
    /// system.
    pub fn state(mut self, path: impl Into<PathBuf>) -> Self {
        self.state = Some(path.into());
        self
    }

    /// Also copies the portions that the state file records.
    pub fn again(mut self, again: bool) -> Self {
        self.again = again;
        self
    }

    /// Accepts that the *remains* among [InfluxDB's files](crate::InfluxFiles) are not copied.
    /// Those are the files that may have values which InfluxDB does not show either, such as a
    /// shard that its metadata does not list. This also accepts a shard that lacks only its WAL
    /// directory. By default, both make the import incomplete.
    pub fn accept_remains(mut self, accept: bool) -> Self {
        self.accepts_remains = accept;
        self
    }

    /// Lets the users keep their passwords. Only [InfluxDB's files](crate::InfluxFiles) have them.
    /// By default, users are locked.
    ///
    /// Once a user has a password, gateways ask every sender to log in, unless they are open.
    pub fn passwords(mut self, keep: bool) -> Self {
        self.keeps_passwords = keep;
        self
    }

    /// Gives these users InfluxDB's password and grants, in the place of those that they have in
    /// Quorate. An imported user whom InfluxDB has dropped is dropped. Only
    /// [InfluxDB's files](crate::InfluxFiles) have the passwords. By default, a user who has a
    /// password is not changed, and a warning names it if it differs. This is `--replace-user`.
    pub fn replace_users(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.replaced_users = names.into_iter().map(Into::into).collect();
        self
    }

    /// Names the users that an earlier import of the same source has created.
    #[doc(hidden)]
    pub fn imported_users(mut self, names: Vec<String>) -> Self {
        self.imported_users = names;
        self
    }

    /// Gives the logins that InfluxDB had at the last import. Their users then get only what
    /// InfluxDB has changed since, and only if they are [replaced](Self::replace_users).
    #[doc(hidden)]
    pub fn earlier_logins(mut self, logins: Logins) -> Self {
        self.earlier_logins = Some(logins);
        self
    }

    /// Declares that this import of files fills a new cluster, which has no other writer, and that
    /// it runs unattended. Every phase then resumes where a killed run has stopped. Anything that
    /// exceeds a limit of the metadata is left out, and becomes an
    /// [obstacle](crate::Report::obstacles).
    #[doc(hidden)]
    pub fn first_start(mut self, is_first_start: bool) -> Self {
        self.is_first_start = is_first_start;
        self
    }

    /// How many queries InfluxDB gets at once, at least 1. The default is 4. Queries for many
    /// series wait for each other, so more jobs do not take more of InfluxDB's memory. From files,
    /// this many portions are copied at once.
    pub fn jobs(mut self, jobs: usize) -> Self {
        self.jobs = jobs.max(1);
        self
    }

    /// The clock and the randomness. The default is [`Env::system`].
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Calls `callback` with progress and warnings. It runs on the tasks of the import, so it
    /// should return quickly.
    pub fn on_event(mut self, callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        self.observer = Arc::new(callback);
        self
    }

    /// Whether the import copies the database with this name in InfluxDB.
    pub(crate) fn selects(&self, database: &str) -> bool {
        if self.databases.is_empty() {
            return database != INTERNAL_DATABASE;
        }
        self.databases.iter().any(|name| name == database)
    }

    pub(crate) fn emit(&self, event: Event<'_>) {
        (self.observer)(event);
    }

    pub(crate) fn now(&self) -> i64 {
        i64::try_from(self.env.clock.wall_ns()).unwrap_or(i64::MAX)
    }
}

impl fmt::Debug for ImportOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImportOptions")
            .field("databases", &self.databases)
            .field("rename", &self.rename)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
