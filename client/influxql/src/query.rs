//! Runs a query in one call: takes a text with typed parameters, and returns the rows as values of
//! the application's type.
//!
//! Invariants: nothing runs unless the whole text is valid. Each execution takes its own `now()`.
//! Statements run in order, and none runs after one has failed.

#[cfg(feature = "blocking")]
pub mod blocking;
mod messages;
mod rows;
mod watch;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{Client, FromRow, Level, read::Deadline};
use quorate_protocol::boxed;

pub use self::rows::RowStream;
use self::{messages::MessageHandler, watch::ReadExtent};
use crate::{Bound, Chunks, Context, Engine, Error, Limits, Parameter, parse_with_minutes};

/// Adds the method [`influxql`](Self::influxql) to a [`Client`], to a blocking client and to an
/// [`Engine`].
///
/// A client runs each query within the default [`Limits`], so a query has two minutes, including
/// the time that its reader takes, unless it has a [`timeout`](Query::timeout). To choose other
/// limits, or to have all queries share them, keep an [`Engine`] and call the method on that.
pub trait InfluxQl {
    /// [`Query`], or its blocking form.
    type Query;

    /// Prepares a query. `database` is the database of the sources that name none. The query may do
    /// whatever the client may, so pass values from outside with [`Query::bind`], and never as a
    /// part of `text`.
    fn influxql(&self, database: impl Into<String>, text: impl Into<String>) -> Self::Query;
}

impl InfluxQl for Client {
    type Query = Query;

    fn influxql(&self, database: impl Into<String>, text: impl Into<String>) -> Query {
        let query = Engine::new(self.clone(), Limits::default()).influxql(database, text);
        Query { shares_engine: false, ..query }
    }
}

impl InfluxQl for Engine {
    type Query = Query;

    fn influxql(&self, database: impl Into<String>, text: impl Into<String>) -> Query {
        let context = Context { database: Some(database.into()), ..Context::default() };
        let timeout = self.cluster().ok().and_then(Client::read_timeout);
        Query {
            engine: self.clone(),
            shares_engine: true,
            text: text.into(),
            bound: Bound::default(),
            context,
            timeout,
            on_message: Arc::new(messages::log),
        }
    }
}

/// A query that has not run yet. [`InfluxQl::influxql`] returns it, and the
/// [crate's front page](crate) has an example. To run it more than once, clone it; `now()` is the
/// time at which each run is asked for.
///
/// # Rows
///
/// Rows become any type that implements [`FromRow`](trait@FromRow), such as
/// [`Row`](quorate_client::read::Row) or a struct with `#[derive(FromRow)]`:
///
/// - A member gets the column or the tag of `GROUP BY` that has its name. The column of
///   `mean(usage)` is `mean`, unless `AS` names it.
/// - The member with `#[point(time)]` gets the time of the row, which is the start of a window. In
///   a list, such as that of `SHOW TAG VALUES`, that time is 0.
/// - A null needs an `Option`. An empty window has nulls, unless the query says `fill(none)`.
/// - The measurement of the type plays no part.
///
/// If the text has several statements, their rows follow each other.
#[derive(Clone)]
#[must_use = "a query runs only when it is fetched or executed"]
pub struct Query {
    engine: Engine,
    /// Whether the application has chosen the limits of the engine.
    shares_engine: bool,
    text: String,
    bound: Bound,
    context: Context,
    timeout: Option<Duration>,
    on_message: MessageHandler,
}

impl Query {
    /// Gives the parameter `$name` a value. [`Parameter`] lists the types.
    pub fn bind(mut self, name: &str, value: impl Into<Parameter>) -> Self {
        self.bound = self.bound.bind(name, value);
        self
    }

    /// Sets the retention policy of the sources that name none. Default: the database's default
    /// policy.
    pub fn policy(mut self, name: impl Into<String>) -> Self {
        self.context.policy = Some(name.into());
        self
    }

    /// Sets the consistency level of reads, and of the writes of `INTO`. Default quorum.
    pub const fn level(mut self, level: Level) -> Self {
        self.context.level = level;
        self
    }

    /// Limits the whole run of all statements, from the moment when the query is fetched or
    /// executed until its last row is ready. Default: the client's
    /// [`read_timeout`](Client::read_timeout). This replaces the two minutes that a client allows,
    /// but the [`Limits`] of your own [`Engine`] still apply.
    ///
    /// A query that is late fails with [`Error::Cluster`], which has the code `DeadlineExceeded`
    /// and says what the query was waiting for. A statement that changes something may still take
    /// effect, in whole or in part. An `INTO` that has begun to write wraps that error in
    /// [`Error::Unfinished`].
    ///
    /// Rows that are ready are delivered before the error, and a query that has finished in time
    /// never fails afterwards. The last statement works one chunk ahead of its reader, so an answer
    /// of several chunks has to be taken in time.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Calls `handler` with the message of each statement that has one. A message explains an
    /// answer that may surprise, such as a call without a value. By default it is logged as a
    /// warning with `tracing`.
    ///
    /// Some messages are known only after the last row, so a reader that stops early may miss them.
    pub fn on_message(mut self, handler: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_message = Arc::new(handler);
        self
    }

    /// Returns the rows as a stream, which holds only a part of a large answer at a time. All
    /// errors come through the stream. The query runs while the stream is polled, and dropping the
    /// stream ends it.
    pub fn fetch<T: FromRow>(self) -> RowStream<T> {
        RowStream::new(self.chunks(ReadExtent::All))
    }

    /// Returns all rows.
    ///
    /// # Errors
    /// [`Error::Statement`] if the text is invalid or a parameter has no value, [`Error::Row`] if a
    /// row does not fit `T`, and any other [`Error`] of a statement.
    ///
    /// # Cancel safety
    /// Cancelling the call ends the query, and loses the rows so far. A statement that changes
    /// something may have taken effect in whole or in part, and later statements do not run.
    pub async fn fetch_all<T: FromRow>(self) -> Result<Vec<T>, Error> {
        self.fetch().try_collect().await
    }

    /// Returns the first row, and ends the query there. Even an aggregate has no row if no point
    /// matches.
    ///
    /// # Errors
    /// As [`Self::fetch_all`].
    ///
    /// # Cancel safety
    /// Cancelling the call ends the query, and loses the rows so far. A statement that changes
    /// something may have taken effect in whole or in part, and later statements do not run.
    pub async fn fetch_optional<T: FromRow>(self) -> Result<Option<T>, Error> {
        RowStream::<T>::new(self.chunks(ReadExtent::FirstRow)).next().await.transpose()
    }

    /// Runs the statements to their end and discards their rows. This suits `SELECT INTO`, `CREATE`
    /// and `DELETE`.
    ///
    /// # Errors
    /// As [`Self::fetch_all`].
    ///
    /// # Cancel safety
    /// Cancelling the call ends the query, and loses the rows so far. A statement that changes
    /// something may have taken effect in whole or in part, and later statements do not run.
    #[boxed]
    pub async fn execute(self) -> Result<(), Error> {
        let mut chunks = self.chunks(ReadExtent::All);
        while chunks.try_next().await?.is_some() {}
        Ok(())
    }

    /// The answers of all statements. The caller must stop at the first error.
    fn chunks(self, wanted: ReadExtent) -> Chunks {
        let Self { mut engine, shares_engine, text, bound, mut context, timeout, on_message } =
            self;
        if let Some(timeout) = timeout
            && !shares_engine
            && let Ok(client) = engine.cluster().cloned()
        {
            // Set the engine's own limit a little later than the deadline. It frees the memory of a
            // query that is no longer read.
            let timeout_ms = u64::try_from(timeout.as_millis() + 1_000).unwrap_or(u64::MAX);
            engine = Engine::new(client, Limits { timeout_ms, ..Limits::default() });
        }

        let deadline = timeout.map(|timeout| match engine.cluster() {
            Ok(client) => client.read_deadline(timeout),
            Err(_) => Deadline::after(timeout),
        });
        if let Some(deadline) = &deadline {
            engine = engine.until(deadline.clone());
        }

        let span = watch::span(&context);
        context.retentions_in_minutes = crate::retentions_in_minutes(&text, &bound);
        context.now = match engine.cluster() {
            Ok(client) => i64::try_from(client.env().clock.wall_ns()).unwrap_or(i64::MAX),
            Err(_) => Context::default().now,
        };

        match parse_with_minutes(&text, &bound) {
            Ok(commands) => {
                let statements = commands.into_iter().map(move |command| {
                    messages::execute(&engine, command, &context, Arc::clone(&on_message))
                });
                watch::watched(statements, wanted, span, deadline)
            }
            Err(error) => {
                let refusal: Chunks = stream::iter([Err(error.into())]).boxed();
                watch::watched(
                    std::iter::once((refusal, crate::WriteCounter::default())),
                    wanted,
                    span,
                    deadline,
                )
            }
        }
    }
}

/// Does not show the text, because it may hold a password.
impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query")
            .field("database", &self.context.database)
            .field("parameters", &self.bound)
            .finish_non_exhaustive()
    }
}
