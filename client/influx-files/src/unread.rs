//! The files and shards of a source that are in no set of shards, each with the reason.
//!
//! Invariant: a file that can hold values is in a set, or was found to be empty, or has an entry
//! here. So has a shard that the source should have and lacks.

use std::{fmt, ops::RangeInclusive};

/// Why a file or shard is not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The metadata proves that InfluxDB has dropped the shard.
    Dropped,
    /// The user has named another run of the backup.
    OtherRun,
    /// It may have values, but InfluxDB does not show them either.
    Remains,
    /// The source should have it, but it is absent or cannot be read.
    Missing,
}

/// The names of a retention policy and its database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyName {
    /// The database.
    pub database: String,
    /// The policy.
    pub policy: String,
}

impl PolicyName {
    pub(crate) fn new(database: &str, policy: &str) -> Self {
        Self { database: database.to_owned(), policy: policy.to_owned() }
    }
}

/// A file or shard that is not read. It displays as a sentence with its name and the way out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unread {
    /// Why it is not read.
    pub reason: Reason,
    /// The policy of its values, if that is known.
    pub owner: Option<PolicyName>,
    /// The times that its values may have.
    pub times: RangeInclusive<i64>,
    /// Whether a shard lacks only its WAL directory, which is empty while the shard is idle.
    pub lacks_only_wal: bool,
    text: String,
}

impl Unread {
    /// An entry whose values may have any policy and time.
    pub(crate) fn new(reason: Reason, text: impl ToString) -> Self {
        let times = i64::MIN..=i64::MAX;
        Self { reason, owner: None, times, lacks_only_wal: false, text: text.to_string() }
    }

    pub(crate) fn of(self, owner: &PolicyName) -> Self {
        Self { owner: Some(owner.clone()), ..self }
    }

    pub(crate) fn within(self, times: &RangeInclusive<i64>) -> Self {
        Self { times: times.clone(), ..self }
    }
}

impl fmt::Display for Unread {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}
