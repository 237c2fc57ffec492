//! The resource limits of queries, both per query and for all queries together.
//!
//! Invariant: a query that reaches a limit ends with an error that names the setting. Its answer is
//! never truncated silently.

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

mod account;
mod budget;
mod governor;
mod pool;
mod reads;
mod scheduler;

pub use self::{
    budget::{Budget, Held},
    governor::Governor,
    scheduler::Scheduler,
};
use crate::error::{Error, Limit};

/// What queries may use. The limits hold for InfluxQL and for remote read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// How many windows `GROUP BY time()` may make of a query's time range. Default 1,000,000. A
    /// query with `fill(none)` may span a thousand times more, because its empty windows cost
    /// nothing. Without a start, the windows count from the first point of each series, and with
    /// `LIMIT` only up to that.
    pub max_windows: u64,
    /// How many series a query may read from one measurement, and how many it may return. Default
    /// 1,000,000.
    pub max_series: u64,
    /// How many rows a query may return. Default 100,000,000. Answers are streamed, so more rows
    /// cost no more memory.
    pub max_rows: u64,
    /// How much memory one query may hold, in bytes, and at most three quarters of
    /// `total_memory_bytes`. Default: derived from `memory`. A query reads its data in portions of
    /// up to a quarter of this, so with less, large queries need more reads.
    pub memory_bytes: u64,
    /// How much memory all queries together may hold, in bytes. Default: derived from `memory`. A
    /// quarter of it is kept for cheap queries. Large queries wait for their share of the rest.
    pub total_memory_bytes: u64,
    /// How long a query may take, in milliseconds, including its waits and the sending of its
    /// answer. Default 120,000.
    pub timeout_ms: u64,
    /// How many queries that have taken more than a second run at once. Default 32. If there are
    /// more, they alternate. A query whose client does not read its answer does not count.
    pub max_running: u64,
    /// How many queries may be open beyond `max_running`. Default: derived from `memory`. Further
    /// ones are refused at once.
    pub max_waiting: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_windows: 1_000_000,
            max_series: 1_000_000,
            max_rows: 100_000_000,
            memory_bytes: 256 << 20,
            total_memory_bytes: 1 << 30,
            timeout_ms: 120_000,
            max_running: 32,
            max_waiting: 1_024,
        }
    }
}

impl Limits {
    /// Checks an amount against one of the limits.
    ///
    /// # Errors
    /// The amount is above the limit.
    pub fn check(&self, limit: Limit, amount: u64) -> Result<(), Error> {
        if amount > self.most(limit) { Err(self.exceeded(limit)) } else { Ok(()) }
    }

    fn exceeded(&self, limit: Limit) -> Error {
        Error::Limit { limit, most: self.most(limit) }
    }

    const fn most(&self, limit: Limit) -> u64 {
        match limit {
            Limit::Windows => self.max_windows,
            Limit::Series => self.max_series,
            Limit::Rows => self.max_rows,
            Limit::Memory => self.memory_bytes,
            Limit::TotalMemory => self.total_memory_bytes,
            Limit::Time => self.timeout_ms,
            Limit::Running => self.max_running,
            Limit::Waiting => self.max_waiting,
        }
    }
}

#[cfg(test)]
mod tests;
