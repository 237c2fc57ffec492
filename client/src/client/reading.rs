//! The methods of [`Client`] that read. Each delegates to `read` or `subscribe`.
//!
//! Invariant: the settings of a clone apply only to the reads of that clone.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use quorate_protocol::{aggregate::Windows, boxed};

use super::Client;
use crate::{
    admin::DeleteQuery,
    error::Error,
    read::{
        self, Affected, FromRow, Grid, Grouping, Listed, NameStream, Query, ReadOptions,
        ReducedStream, RowStream, TypedStream, WindowStream, run::TimeLimit,
    },
    subscribe::{self, SubscribeOptions, Subscription},
};

/// # Reading
impl Client {
    /// Reads rows, as columns for each series. [`Query::builder`] creates a query, and
    /// [`Self::query_as`] returns single rows instead.
    ///
    /// At quorum and all, the result includes every write that was acknowledged at quorum before
    /// this call. Without a majority of the voting nodes, such a read fails unless all its times
    /// lie in shard groups that the client knows.
    ///
    /// ```no_run
    /// use quorate_client::Query;
    ///
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let query = Query::builder("metrics").measurement("cpu").tag("host", "a").build()?;
    /// let mut results = client.query(query).await?;
    /// while let Some(series) = results.next().await {
    ///     let (key, rows) = series?;
    ///     println!("{}: {} rows", String::from_utf8_lossy(&key), rows.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Query`] if the query is invalid; nothing is sent then. [`Error::Refused`] if the
    /// database, policy or node does not exist. Failures to read come through the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn query(&self, query: Query) -> Result<RowStream, Error> {
        self.query_with(query, ReadOptions::default()).await
    }

    /// [`Self::query`] with options.
    ///
    /// # Errors
    /// As [`Self::query`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[doc(hidden)]
    #[boxed]
    pub async fn query_with(&self, query: Query, options: ReadOptions) -> Result<RowStream, Error> {
        read::query(&self.core, &query, &options, &options.time_limit(&self.read_time)).await
    }

    /// Reads rows as [`Self::query`] does, together with the version of each value. Values with the
    /// same time but different versions come in separate rows.
    ///
    /// # Errors
    /// As [`Self::query`]. The query may select only by measurement, tags, fields and times.
    #[doc(hidden)]
    #[boxed]
    pub async fn query_versions(&self, query: Query) -> Result<RowStream, Error> {
        read::query_versions(&self.core, &query, &self.read_time).await
    }

    /// Reads rows as values of your own type; see [`FromRow`]. If the query names no measurement,
    /// the type's measurement is read. With [`Row`](read::Row) as the type, tags and fields are
    /// looked up by name instead.
    ///
    /// ```no_run
    /// use quorate_client::{Query, read::Row};
    ///
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let query = Query::builder("metrics").measurement("cpu").build()?;
    /// let mut rows = client.query_as::<Row>(query).await?;
    /// while let Some(row) = rows.next().await {
    ///     let row = row?;
    ///     println!("{:?}: {}", row.tag("host"), row.get::<f64>("usage")?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::query`]. A row that does not fit the type comes through the stream as
    /// [`Error::Row`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    pub async fn query_as<T: FromRow>(&self, mut query: Query) -> Result<TypedStream<T>, Error> {
        let measurement = T::MEASUREMENT.map(|name| bytes::Bytes::from_static(name.as_bytes()));
        query.measurement = query.measurement.or(measurement);
        let newest_first = query.newest_first;
        Ok(TypedStream::new(self.query(query).await?, newest_first))
    }

    /// Aggregates the rows of a query over windows of length `every`, which are aligned like shard
    /// groups. A length of zero gives one window over all times. The time of a window is its start,
    /// even if the query begins within it.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use quorate_client::Query;
    ///
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let query = Query::builder("metrics").measurement("cpu").field("usage").build()?;
    /// let mut results = client.aggregate_every(query, Duration::from_secs(60)).await?;
    /// while let Some(series) = results.next().await {
    ///     for field in series?.fields {
    ///         for (start, window) in field.windows {
    ///             println!("{start}: {} values", window.count);
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::aggregate_by`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn aggregate_every(
        &self,
        query: Query,
        every: Duration,
    ) -> Result<WindowStream, Error> {
        self.aggregate(query, u64::try_from(every.as_nanos()).unwrap_or(u64::MAX)).await
    }

    /// Aggregates the rows of a query over windows of `every` nanoseconds.
    /// [`Self::aggregate_every`] does the same with a `Duration`.
    ///
    /// # Errors
    /// As [`Self::aggregate_by`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn aggregate(&self, query: Query, every: u64) -> Result<WindowStream, Error> {
        self.aggregate_by(query, Windows::new(every).into()).await
    }

    /// Aggregates the rows of a query over the windows of a grid, which may have an offset and a
    /// time zone.
    ///
    /// The nodes compute the windows. At quorum and all, the owners may disagree about a series.
    /// This client then fetches and merges the rows of that series itself.
    ///
    /// # Errors
    /// As [`Self::query`]. [`Error::Query`] if the query sets `pick` (a selector of rows), or reads
    /// newest first.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn aggregate_by(&self, query: Query, grid: Grid) -> Result<WindowStream, Error> {
        self.aggregate_with(query, grid, ReadOptions::default()).await
    }

    /// [`Self::aggregate_by`] with options.
    ///
    /// # Errors
    /// As [`Self::aggregate_by`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[doc(hidden)]
    #[boxed]
    pub async fn aggregate_with(
        &self,
        query: Query,
        grid: Grid,
        options: ReadOptions,
    ) -> Result<WindowStream, Error> {
        let time = options.time_limit(&self.read_time);
        read::aggregate(&self.core, &query, grid, &options, &time).await
    }

    /// Aggregates the rows of a query by group of series and by window. For many series this costs
    /// far less than [`Self::aggregate_by`], but the caller has to merge the partial aggregates of
    /// different shards and series.
    ///
    /// The nodes answer with tables, which have one cell of partial aggregates for each group of
    /// series and window. Some data comes series by series instead, if the owners disagree about it
    /// or cannot put it into a table. Such data normally comes as windows. The limits of the query
    /// are ignored.
    ///
    /// The query may set `pick`, which keeps only the rows that a selector such as `max` chooses in
    /// each window. The data that comes series by series is then those rows. The selector must use
    /// the same windows as `grouping`, and only the values that it chooses are meaningful in a
    /// table.
    ///
    /// # Errors
    /// As [`Self::query`]. [`Error::Query`] if the query reads newest first.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn reduce(&self, query: Query, grouping: Grouping) -> Result<ReducedStream, Error> {
        self.reduce_with(query, grouping, ReadOptions::default()).await
    }

    /// [`Self::reduce`] with options.
    ///
    /// # Errors
    /// As [`Self::reduce`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[doc(hidden)]
    #[boxed]
    pub async fn reduce_with(
        &self,
        query: Query,
        grouping: Grouping,
        options: ReadOptions,
    ) -> Result<ReducedStream, Error> {
        let time = options.time_limit(&self.read_time);
        read::reduce(&self.core, query, grouping, &options, &time).await
    }

    /// Lists the keys of the series that a query selects. This is [`Self::list`] with
    /// [`Listed::Series`].
    ///
    /// # Errors
    /// As [`Self::list`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn series(&self, query: Query) -> Result<NameStream, Error> {
        self.list(query, Listed::Series).await
    }

    /// Lists the keys, measurements, tag keys or tag values of the series that a query selects.
    ///
    /// The nodes answer from their index and read no values. So a series is included if it has rows
    /// in a shard group that overlaps the query's times, and if the conditions on tags do not rule
    /// it out. Fields are ignored. The query's limit applies to the number of names returned.
    ///
    /// # Errors
    /// As [`Self::aggregate_by`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[boxed]
    pub async fn list(&self, query: Query, listed: Listed) -> Result<NameStream, Error> {
        self.list_with(query, listed, ReadOptions::default()).await
    }

    /// [`Self::list`] with options.
    ///
    /// # Errors
    /// As [`Self::list`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call stops the read.
    #[doc(hidden)]
    #[boxed]
    pub async fn list_with(
        &self,
        query: Query,
        listed: Listed,
        options: ReadOptions,
    ) -> Result<NameStream, Error> {
        let time = options.time_limit(&self.read_time);
        read::list(&self.core, &query, &listed, &options, &time).await
    }

    /// Returns a clone whose reads each have `timeout` for their whole run, from the call until
    /// their last results have arrived. That includes the time for which a read waits for the
    /// application to take earlier results. It covers queries, aggregates, lists, previews of
    /// deletions, stored rows and InfluxQL, but no subscriptions.
    ///
    /// A read that times out stops, on the nodes too. The call or the stream then fails with
    /// [`Code::DeadlineExceeded`](crate::error::Code::DeadlineExceeded), and the error says what
    /// the read was waiting for. Results that were ready by then are delivered first; they are
    /// correct, but may be incomplete.
    ///
    /// A read that has finished in time never fails afterwards, however late you take its results.
    /// But a read works only [`read_ahead_bytes`](crate::config::ClientConfig::read_ahead_bytes)
    /// ahead of you, and an InfluxQL query only one chunk ahead. So you must consume a larger
    /// result within the timeout. A read of stored rows works only while you wait for it.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let impatient = client.with_read_timeout(std::time::Duration::from_secs(2));
    /// let rows = impatient.query(quorate_client::Query::all("metrics")).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_read_timeout(&self, timeout: Duration) -> Self {
        Self { read_time: TimeLimit::Each(timeout, Arc::downgrade(&self.core)), ..self.clone() }
    }

    /// The time that [`Self::with_read_timeout`] has given each read, if any.
    #[doc(hidden)]
    #[must_use]
    pub const fn read_timeout(&self) -> Option<Duration> {
        match &self.read_time {
            TimeLimit::Each(timeout, _) => Some(*timeout),
            TimeLimit::None | TimeLimit::Shared(_) => None,
        }
    }

    /// Returns a deadline that several reads of this client can share through their
    /// [`ReadOptions`].
    #[doc(hidden)]
    #[must_use]
    pub fn read_deadline(&self, timeout: Duration) -> read::Deadline {
        read::Deadline::after(timeout).of(Arc::downgrade(&self.core))
    }

    /// Returns the sensible range of [`ReadOptions::bytes`] for a query: from the minimum that
    /// it needs, to the size above which it gets no faster. The minimum is 48 KiB for each replica
    /// that is read. With more than 128 replicas it is about 4 MiB plus 288 bytes for each, and the
    /// read visits its shards a few at a time.
    #[doc(hidden)]
    #[must_use]
    pub fn read_bytes(&self, query: &Query) -> RangeInclusive<usize> {
        read::useful_bytes(&self.core, query)
    }

    /// The dry run of [`Admin::delete`](crate::admin::Admin::delete): counts the series and values
    /// that it would remove now, for each policy and measurement that has any. This reads at
    /// quorum, and needs only the role `read`.
    ///
    /// # Errors
    /// As [`Self::query`]. [`Code::Invalid`](crate::error::Code::Invalid) if the query tests a
    /// field or has no times.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn preview_delete(&self, query: &DeleteQuery) -> Result<Vec<Affected>, Error> {
        read::preview_delete(&self.core, query, &self.read_time).await
    }

    /// Follows the writes to a policy; `None` is the database's default policy. From now on, every
    /// batch that an owner has synced arrives at least once, or a gap is reported. See
    /// [`subscribe`].
    ///
    /// ```no_run
    /// use quorate_client::subscribe::Event;
    ///
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let mut subscription = client.subscribe("metrics", None).await?;
    /// while let Some(event) = subscription.next().await {
    ///     if let Event::Batch(batch) = event? {
    ///         for (key, rows) in batch.series()? {
    ///             println!("{}: {} new rows", String::from_utf8_lossy(&key), rows.len());
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Refused`] if the database or policy does not exist, if the nodes have too many
    /// subscribers (`Busy`), or if no owner of a shard is up (`Unavailable`).
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call ends the subscription.
    #[boxed]
    pub async fn subscribe(
        &self,
        database: &str,
        policy: Option<&str>,
    ) -> Result<Subscription, Error> {
        self.subscribe_with(database, policy, SubscribeOptions::default()).await
    }

    /// Follows the writes to a policy, as [`Self::subscribe`] does, with options that set a filter
    /// or other limits.
    ///
    /// # Errors
    /// As [`Self::subscribe`]. [`Error::Query`] if the condition is invalid.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call ends the subscription.
    #[boxed]
    pub async fn subscribe_with(
        &self,
        database: &str,
        policy: Option<&str>,
        options: SubscribeOptions,
    ) -> Result<Subscription, Error> {
        subscribe::Group::new(self, options).subscribe(database, policy).await
    }
}
