//! The result of an import.
//!
//! Invariant: all numbers count values, and a point has one value for each of its fields. InfluxDB
//! cannot count points without reading them all.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The counts of one measurement, or of several together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// The values that InfluxDB had when the import counted them, without the expired ones.
    pub influx: u64,
    /// The values that the cluster has in the same portions. It can have more, if senders write to
    /// it too.
    pub quorate: u64,
    /// The values that the cluster lacks. A surplus in one portion, series or field does not make
    /// up for a lack in another.
    pub missing: u64,
    /// The values that this run has written.
    pub copied: u64,
    /// The values that this run has left out, because a sender has written another value into
    /// Quorate for the same series, field and time.
    pub kept: u64,
    /// The values that this run has left out, because Quorate has the same value, or has computed
    /// that result itself.
    pub(crate) equal: u64,
    /// After the copy of one portion from a running InfluxDB, a hash of all values that were read.
    pub(crate) content: Option<u64>,
    /// The values that InfluxDB still has although they are beyond the retention. They are not
    /// copied.
    pub expired: u64,
    /// Why a value was refused, or would be after a dry run, and what to do about it, if that is
    /// known.
    pub refusal: Option<String>,
}

/// The [`Counts`] of a finished step, in the form that a checkpoint has.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecordedCounts {
    influx: u64,
    quorate: u64,
    missing: u64,
    refusal: Option<String>,
}

impl RecordedCounts {
    pub(crate) fn of(counts: &Counts) -> Self {
        let Counts { influx, quorate, missing, refusal, .. } = counts.clone();
        Self { influx, quorate, missing, refusal }
    }

    /// Converts the record into the counts for a later run, which itself has copied nothing of that
    /// step.
    pub(crate) fn into_counts(self) -> Counts {
        let Self { influx, quorate, missing, refusal } = self;
        Counts { influx, quorate, missing, refusal, ..Counts::default() }
    }
}

impl Counts {
    pub(crate) fn add(&mut self, other: Self) {
        self.influx += other.influx;
        self.quorate += other.quorate;
        self.missing += other.missing;
        self.copied += other.copied;
        self.kept += other.kept;
        self.equal += other.equal;
        self.expired += other.expired;
        self.refusal = self.refusal.take().or(other.refusal);
    }
}

/// The result for one measurement in one policy, by its names in Quorate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeasurementReport {
    /// The database.
    pub database: String,
    /// The retention policy.
    pub policy: String,
    /// The measurement.
    pub measurement: String,
    /// Its counts.
    pub counts: Counts,
    /// In an import of files, the times of its first and its last value there, in nanoseconds.
    pub times: Option<RangeInclusive<i64>>,
}

/// What an import of files has not copied, by class. Each entry is a text for the user.
///
/// Every other file that can hold values was copied and compared, or was found to have none. Values
/// that are past their retention are in [`Counts::expired`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Account {
    /// The shards that InfluxDB has dropped, and missing ones that are past their retention.
    pub dropped: Vec<String>,
    /// The databases, measurements, times and files that the options do not select.
    pub not_selected: Vec<String>,
    /// The remains that the options [accept](crate::ImportOptions::accept_remains).
    pub accepted: Vec<String>,
    /// The files and shards that are left out, missing or damaged, each with the way out. They are
    /// [obstacles](Report::obstacles) too.
    pub left_out: Vec<String>,
    /// Whether [accepting the remains](crate::ImportOptions::accept_remains) would take entries out
    /// of [`Self::left_out`].
    pub has_remains: bool,
}

/// The conclusion from a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The cluster has every value of the source.
    Complete,
    /// The cluster has every value of the source that is not past its retention.
    CompleteWithinRetention,
    /// The cluster has every value that the options select, but the files have more.
    Selection,
    /// The cluster may lack values that the options select.
    Incomplete,
}

/// The result of an import. The copy is complete if no value is [missing](Counts::missing), and
/// there is no [obstacle](Self::obstacles). [`Self::verdict`] decides that.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The measurements that have values in InfluxDB.
    pub measurements: Vec<MeasurementReport>,
    /// The reasons why the import is incomplete that concern no single measurement, each with
    /// advice. These are the databases that InfluxDB [may hide](crate::Import::hidden_databases),
    /// the rights that a dry run finds lacking, the files that are [left out](Account::left_out),
    /// and the continuous queries that cannot compute the window of the switch.
    pub obstacles: Vec<String>,
    /// In an import of files, the account of all that was not copied.
    pub account: Option<Account>,
    pub(crate) is_dry_run: bool,
}

impl Report {
    /// What the import has achieved, or after a dry run, what it would achieve.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let total = self.total();
        let lacks_values =
            if self.is_dry_run { total.refusal.is_some() } else { total.missing > 0 };
        let is_selection =
            |account: &Account| !account.not_selected.is_empty() || !account.accepted.is_empty();

        if lacks_values || !self.obstacles.is_empty() {
            Verdict::Incomplete
        } else if self.account.as_ref().is_some_and(is_selection) {
            Verdict::Selection
        } else if total.expired > 0 {
            Verdict::CompleteWithinRetention
        } else {
            Verdict::Complete
        }
    }

    /// The sum of all measurements.
    #[must_use]
    pub fn total(&self) -> Counts {
        let mut total = Counts::default();
        for measurement in &self.measurements {
            total.add(measurement.counts.clone());
        }
        total
    }
}
