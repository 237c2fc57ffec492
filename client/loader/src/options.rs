//! The options of a load.
//!
//! Invariant: every option has a default, and the defaults are those of `quorate write`.

use std::{fmt, path::PathBuf, time::Duration};

use quorate_client::{Env, Level, WriteOptions};
use quorate_influxql::mixed_types::MixedTypes;
use quorate_protocol::{
    line::{Options, Precision},
    text::Encoding,
};

use crate::{
    event::{Event, LoadObserver},
    input::{Format, ReadOptions},
    parse::csv::CsvOptions,
};

/// Where a load writes, how it reads its input, and what it does about failures.
///
/// Messages name options by the flags of `quorate write`. The methods have the same names, except
/// that [`Self::retention_policy`] is `--rp`.
#[derive(Clone)]
#[must_use]
pub struct LoadOptions {
    pub(crate) database: String,
    pub(crate) write: WriteOptions,
    pub(crate) precision: Precision,
    /// Whether the user has given the precision.
    pub(crate) has_precision: bool,
    pub(crate) reading: ReadOptions,
    pub(crate) default_time: Option<i64>,
    pub(crate) batch: Option<u32>,
    pub(crate) retry: Option<Duration>,
    pub(crate) rejects: Option<PathBuf>,
    pub(crate) rate: Option<u64>,
    pub(crate) state: Option<PathBuf>,
    pub(crate) trace: Option<Duration>,
    pub(crate) env: Env,
    pub(crate) observer: LoadObserver,
}

impl LoadOptions {
    /// The default options for a load into `database`.
    pub fn new(database: impl Into<String>) -> Self {
        Self {
            database: database.into(),
            write: WriteOptions::default(),
            precision: Precision::default(),
            has_precision: false,
            reading: ReadOptions::default(),
            default_time: None,
            batch: None,
            retry: None,
            rejects: None,
            rate: None,
            state: None,
            trace: None,
            env: Env::system(),
            observer: LoadObserver::default(),
        }
    }

    /// The retention policy. By default, the load writes to the database's default policy.
    pub fn retention_policy(mut self, name: impl Into<String>) -> Self {
        self.write.retention_policy = Some(name.into());
        self
    }

    /// The consistency level that each batch waits for. The default is quorum.
    pub fn consistency(mut self, level: Level) -> Self {
        self.write.consistency = level;
        self
    }

    /// How long one attempt to write a batch may take. The default is 10 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.write.timeout = timeout;
        self
    }

    /// The unit of numeric times. The default is nanoseconds, but without this option a load
    /// refuses times that look like seconds, milliseconds or microseconds.
    pub fn precision(mut self, precision: Precision) -> Self {
        self.precision = precision;
        self.has_precision = true;
        self
    }

    /// The format of the input. By default, a file named `*.csv` or `*.tsv` (also with `.gz` or
    /// `.zst` after it) is CSV, and any other input is line protocol.
    pub fn format(mut self, format: Format) -> Self {
        self.reading.format = Some(format);
        self
    }

    /// The encoding of the input. The default is UTF-8, or UTF-16 after a byte-order mark.
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.reading.encoding = encoding;
        self
    }

    /// Creates the database if it is missing, and the policies that the statements at the head of
    /// an export by `influx_inspect` name. The points of each policy then go into the policy of
    /// that name, unless [`Self::retention_policy`] names one. Databases and policies that exist
    /// keep their settings.
    pub fn create(mut self) -> Self {
        self.reading.create = true;
        self
    }

    /// Loads only one part, `DB` or `DB:POLICY`, of an export by `influx_inspect`. If `DB` has
    /// several policies, the load ends before the second one, unless [`Self::create`] keeps them
    /// apart.
    pub fn context(mut self, context: impl Into<String>) -> Self {
        self.reading.context = Some(context.into());
        self
    }

    /// Loads fields that have several types. By default, a field keeps its first type, and the
    /// other lines are rejected. The input must be a regular file, because the load first reads all
    /// of it, and reports that as progress without points.
    pub fn mixed_types(mut self, way: MixedTypes) -> Self {
        self.reading.mixed_types = Some(way);
        self
    }

    /// How CSV is read. These options are refused if the input is line protocol.
    pub fn csv(mut self, csv: CsvOptions) -> Self {
        self.reading.csv = csv;
        self
    }

    /// The time of lines without a time, in nanoseconds since the Unix epoch. The default is the
    /// start of the load. Lines from a stream get the time of their arrival instead, unless the
    /// load has a state file. A line without a time is rejected if it would replace another value
    /// of the load.
    pub fn default_time(mut self, time: i64) -> Self {
        self.default_time = Some(time);
        self
    }

    /// The number of lines in a batch, at least 1. By default, a batch has 5,000 lines, and more if
    /// its lines belong to many shards.
    pub fn batch(mut self, lines: u32) -> Self {
        self.batch = Some(lines.max(1));
        self
    }

    /// How long the load sends failed batches again while none makes progress. The default is one
    /// minute, which for a stream begins only when its input has ended. After that time, a load
    /// with a state file stops. A load without one, or with a `limit` of zero, counts the lines as
    /// failed and continues.
    pub fn retry(mut self, limit: Duration) -> Self {
        self.retry = Some(limit);
        self
    }

    /// A file for the lines that were not written, with their reasons. The corrected file can be
    /// loaded again. An existing file is replaced, unless the load resumes.
    pub fn rejects(mut self, path: impl Into<PathBuf>) -> Self {
        self.rejects = Some(path.into());
        self
    }

    /// The maximum number of points per second, at least 1. By default, there is no limit.
    pub fn rate(mut self, points_per_second: u64) -> Self {
        self.rate = Some(points_per_second);
        self
    }

    /// A file that records the progress. A load with the same input, options and state file resumes
    /// where this load ended, even after a crash.
    pub fn state(mut self, path: impl Into<PathBuf>) -> Self {
        self.state = Some(path.into());
        self
    }

    /// Reports an [`Event::Trace`] for each batch that fails or takes at least `slow`.
    pub fn trace(mut self, slow: Duration) -> Self {
        self.trace = Some(slow);
        self
    }

    /// The clock and the randomness, for simulations. The default is [`Env::system`].
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Calls `callback` with progress, warnings and rejected lines. It runs on the tasks of the
    /// load, so it should return quickly.
    pub fn on_event(mut self, callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        self.observer = LoadObserver::new(callback);
        self
    }

    /// The options of the parser. The default time is read from the clock, unless it was given.
    pub(crate) fn parser_options(&self) -> Options {
        let default_time = self.default_time.unwrap_or_else(|| now(&self.env));
        Options { precision: self.precision, default_time }
    }
}

/// The time in nanoseconds since the Unix epoch.
pub(crate) fn now(env: &Env) -> i64 {
    i64::try_from(env.clock.wall_ns()).unwrap_or(i64::MAX)
}

impl fmt::Debug for LoadOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadOptions")
            .field("database", &self.database)
            .field("write", &self.write)
            .field("reading", &self.reading)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
