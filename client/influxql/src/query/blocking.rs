//! Queries for programs without an async runtime. Needs the feature `blocking`.
//!
//! ```no_run
//! use quorate_client::{blocking::Client, read::Row};
//! use quorate_influxql::InfluxQl;
//!
//! # fn main() -> Result<(), quorate_client::Error> {
//! let client = Client::from_env()?;
//! for row in client.influxql("metrics", "SELECT max(usage) FROM cpu GROUP BY host").fetch::<Row>() {
//!     let row = row?;
//!     println!("{:?}: {}", row.tag("host"), row.get::<f64>("max")?);
//! }
//! # Ok(())
//! # }
//! ```

// Invariant: a query and its iterator keep their client, and so its background thread, alive.

use quorate_client::{
    FromRow, Level,
    blocking::{Client, Iter},
};

use crate::{Error, InfluxQl, Parameter, RowStream};

impl InfluxQl for Client {
    type Query = Query;

    fn influxql(&self, database: impl Into<String>, text: impl Into<String>) -> Query {
        Query { query: self.as_async().influxql(database, text), client: self.clone() }
    }
}

/// The blocking form of [`crate::Query`], whose methods it has. Needs the feature `blocking`.
#[derive(Clone, Debug)]
#[must_use = "a query runs only when it is fetched or executed"]
pub struct Query {
    query: crate::Query,
    client: Client,
}

impl Query {
    /// Gives the parameter `$name` a value. [`Parameter`] lists the types.
    pub fn bind(self, name: &str, value: impl Into<Parameter>) -> Self {
        Self { query: self.query.bind(name, value), ..self }
    }

    /// Sets the retention policy of the sources that name none. Default: the database's default
    /// policy.
    pub fn policy(self, name: impl Into<String>) -> Self {
        Self { query: self.query.policy(name), ..self }
    }

    /// Sets the consistency level of reads, and of the writes of `INTO`. Default quorum.
    pub fn level(self, level: Level) -> Self {
        Self { query: self.query.level(level), ..self }
    }

    /// Limits the whole run of the query; see [`crate::Query::timeout`].
    pub fn timeout(self, timeout: std::time::Duration) -> Self {
        Self { query: self.query.timeout(timeout), ..self }
    }

    /// Calls `handler` with the message of each statement; see [`crate::Query::on_message`].
    pub fn on_message(self, handler: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { query: self.query.on_message(handler), ..self }
    }

    /// Returns the rows as an iterator, which holds only a part of a large answer at a time. All
    /// errors come through it.
    pub fn fetch<T: FromRow + Send>(self) -> Iter<RowStream<T>> {
        self.client.block_on_stream(self.query.fetch())
    }

    /// Returns all rows.
    ///
    /// # Errors
    /// As [`crate::Query::fetch_all`].
    pub fn fetch_all<T: FromRow + Send>(self) -> Result<Vec<T>, Error> {
        self.client.block_on(self.query.fetch_all())
    }

    /// Returns the first row, and ends the query there.
    ///
    /// # Errors
    /// As [`crate::Query::fetch_all`].
    pub fn fetch_optional<T: FromRow + Send>(self) -> Result<Option<T>, Error> {
        self.client.block_on(self.query.fetch_optional())
    }

    /// Runs the statements to their end and discards their rows.
    ///
    /// # Errors
    /// As [`crate::Query::fetch_all`].
    pub fn execute(self) -> Result<(), Error> {
        self.client.block_on(self.query.execute())
    }
}
