//! The query engine, which runs parsed statements and returns their answers as streams.
//!
//! Invariants: nothing happens before an answer is polled. Every statement that reads points or the
//! index runs under the engine's [`Governor`]. A database that the caller may not see appears not
//! to exist.

mod explain;
mod policy_measurements;

use std::{fmt, sync::Arc, time::SystemTime};

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_client::{
    Advice, Client, Level,
    admin::{ClusterMap, Definitions},
    error::Code,
    read::{Deadline, ReadOptions, Wait},
};
use quorate_protocol::{boxed, point::time::unix_ns};
use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::{
    Command, Statistic,
    ast::{Select, Show, Statement, Unsupported},
    delete,
    error::{Error, Limit},
    execute,
    limits::{Governor, Held, Limits},
    loss::Loss,
    manage::{self, ShortRetentions},
    messages::Messages,
    owner::Owner,
    result::{Chunk, Chunks},
    rights::{Need, Role},
    running::{QueryRegistry, RunningQuery},
    show::{self, catalog},
    source::{ClusterSource, Source},
    syntax::{MOST_WORK, MinuteRetentions, SyntaxTreeSize, parse_counted, shorten},
    written::WriteCounter,
};

/// The maximum work of a parse that runs directly on a runtime thread. That much takes about a
/// millisecond.
const SHORT_WORK: usize = 1 << 20;
/// Texts above this length are parsed one after the other, because parsing takes more memory than
/// its result does.
const LONG_BYTES: usize = 32 << 10;
const TOO_LARGE: &str =
    "error parsing query: it is too large; split it, or use fewer or shorter regular expressions";

/// The settings of a request, which apply to all its statements.
///
/// A context has a fixed [`now`](Self::now), so make a new one for each request. With one that is
/// kept, `now()` stays at the moment when it was made, and queries miss all later windows. A
/// [`Query`](crate::Query) makes its own.
#[derive(Clone)]
pub struct Context {
    /// The database of sources that name none.
    pub database: Option<String>,
    /// The retention policy of sources that name none. Without it, they use the default policy.
    pub policy: Option<String>,
    /// The consistency level of reads, and of the writes of `INTO`. The default is quorum.
    pub level: Level,
    /// The value of `now()`, in nanoseconds since the Unix epoch. The default is the time at which
    /// it was made.
    pub now: i64,
    /// Whether the caller may know that a database exists. The default allows all. The engine
    /// checks no roles, so a server checks [`Statement::needs`] first.
    pub visible: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// Whether many short series may share a chunk, which is faster. Only an
    /// [`Encoder`](crate::format::Encoder) can read such chunks. The default is false.
    #[doc(hidden)]
    pub shares_chunks: bool,
    /// The caller, if it is a user who is no admin. The continuous queries that it creates run with
    /// its rights. By default they run with all rights.
    #[doc(hidden)]
    pub owner: Option<Owner>,
    /// Whether the caller may read a database that it may see. `SHOW MEASUREMENTS ON *.*` names no
    /// database whose role a server could check, so it leaves out the others. The default allows
    /// all.
    pub readable: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// Collects the messages that a statement attaches to its answer.
    #[doc(hidden)]
    pub messages: Messages,
    /// The retentions that the request writes in minutes, and so may mean as months.
    #[doc(hidden)]
    pub retentions_in_minutes: Vec<std::time::Duration>,
    /// Whether a row of `INTO` may replace another row of the same statement. An imported
    /// continuous query, or one of an earlier release, must keep running even then.
    #[doc(hidden)]
    pub allows_collisions: bool,
}

impl Default for Context {
    fn default() -> Self {
        let now = unix_ns(SystemTime::now());
        Self {
            database: None,
            policy: None,
            level: Level::Quorum,
            now,
            visible: Arc::new(|_| true),
            shares_chunks: false,
            owner: None,
            readable: Arc::new(|_| true),
            messages: Messages::default(),
            retentions_in_minutes: Vec::new(),
            allows_collisions: false,
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("database", &self.database)
            .field("policy", &self.policy)
            .field("level", &self.level)
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}

/// Runs statements within [`Limits`]. Clones share the limits.
#[derive(Clone)]
pub struct Engine {
    source: Arc<dyn Source>,
    /// The cluster behind the source, if there is one.
    client: Option<Client>,
    /// Whether that client is the source itself.
    reads_from_client: bool,
    /// The deadline that all reads of a query share, if it has one.
    deadline: Option<Deadline>,
    governor: Governor,
    /// Whether deletions are limited to the policy of their context.
    deletes_in_policy: bool,
    /// Whether `ALTER RETENTION POLICY` may shorten a retention to under an hour.
    short_retentions: ShortRetentions,
    /// The permit to parse a long text.
    parse_permit: Arc<Semaphore>,
    /// The statements that are running or waiting.
    pub(crate) running: QueryRegistry,
    pub(crate) started: SystemTime,
    /// Whether the engine's callers need no credentials.
    pub(crate) is_open: bool,
    pub(crate) server_statistics: Option<Arc<dyn Fn() -> Vec<Statistic> + Send + Sync>>,
}

impl Engine {
    /// An engine for the cluster of this client.
    #[must_use]
    pub fn new(client: Client, limits: Limits) -> Self {
        Self {
            client: Some(client.clone()),
            reads_from_client: true,
            ..Self::over(Arc::new(client), limits)
        }
    }

    /// An engine for any source. It cannot create, alter, drop or delete anything.
    #[must_use]
    pub fn over(source: Arc<dyn Source>, limits: Limits) -> Self {
        let governor = Governor::new(limits);
        let parse_permit = Arc::new(Semaphore::new(1));
        let running = QueryRegistry::default();
        let started = SystemTime::now();
        Self {
            source,
            client: None,
            reads_from_client: false,
            deadline: None,
            governor,
            deletes_in_policy: false,
            short_retentions: ShortRetentions::Allowed,
            parse_permit,
            running,
            started,
            is_open: false,
            server_statistics: None,
        }
    }

    /// The same engine, whose statements read and write through another source of the same cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn through(&self, source: Arc<dyn Source>) -> Self {
        Self { source, reads_from_client: false, ..self.clone() }
    }

    /// Returns the same engine, whose reads report to `deadline` what they are waiting for.
    pub(crate) fn until(mut self, deadline: Deadline) -> Self {
        self.deadline = Some(deadline);
        if let Some(cluster) = self.cluster_source().filter(|_| self.reads_from_client) {
            self.source = Arc::new(cluster);
        }
        self
    }

    /// Says that the callers need no credentials. The first user then need not be an admin.
    #[doc(hidden)]
    #[must_use]
    pub fn open(self, is_open: bool) -> Self {
        Self { is_open, ..self }
    }

    /// Adds the counters of a server to `SHOW STATS`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_statistics(
        self,
        of_server: impl Fn() -> Vec<Statistic> + Send + Sync + 'static,
    ) -> Self {
        Self { server_statistics: Some(Arc::new(of_server)), ..self }
    }

    /// The queries that are running or waiting, oldest first.
    #[doc(hidden)]
    #[must_use]
    pub fn running_queries(&self) -> Vec<RunningQuery> {
        self.running.list()
    }

    /// Limits `DELETE` and `DROP SERIES` to [`Context::policy`] if that is set, and then refuses
    /// `DROP MEASUREMENT`. By default these statements apply to all policies, as in InfluxDB, and
    /// are refused if the context names one policy while another would lose values.
    #[doc(hidden)]
    #[must_use]
    pub fn deleting_in_policy(self) -> Self {
        Self { deletes_in_policy: true, ..self }
    }

    /// Makes `ALTER RETENTION POLICY` refuse to shorten a retention to under an hour, or to minutes
    /// that are shorter than its groups, if the policy has older groups. The caller must fill
    /// [`Context::retentions_in_minutes`], because the engine then parses retentions in minutes.
    #[doc(hidden)]
    #[must_use]
    pub fn refusing_short_retentions(self) -> Self {
        Self { short_retentions: ShortRetentions::Refused, ..self }
    }

    /// Returns the governor, which enforces the limits. Other reads that run through it share the
    /// limits with the statements.
    #[doc(hidden)]
    #[must_use]
    pub const fn governor(&self) -> &Governor {
        &self.governor
    }

    /// Reads a query and the JSON of its parameters, as [`crate::parse_commands`] and
    /// [`Bound::read`](crate::Bound::read) do, within the [`Limits`] on memory. The statements
    /// count against them until the returned [`Held`] is dropped. A long query is read on a
    /// blocking thread, and its long chains of `OR` come back as regular expressions.
    ///
    /// # Errors
    /// [`Error::Statement`] if a text is invalid or too large, and [`Error::Limit`] if other
    /// queries keep the memory.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn parse(&self, text: &str, parameters: &str) -> Result<(Vec<Command>, Held), Error> {
        match self.parse_short(text, parameters) {
            Ok(Some(parsed)) => return Ok(parsed),
            Ok(None) | Err(Error::Limit { .. }) => {}
            Err(error) => return Err(error),
        }

        let bytes = text.len() + parameters.len();
        let budget = self.governor.budget();
        let permit = match bytes {
            ..LONG_BYTES => None,
            _ => Arc::clone(&self.parse_permit).acquire_owned().await.ok(),
        };
        let copies = budget.reserve(bytes).await?;
        // A blocking thread keeps running after its caller is cancelled, so it owns the permit and
        // the memory reservation.
        let input = Arc::new((text.to_owned(), parameters.to_owned(), permit, copies));

        let minutes = self.minute_retentions();
        let mut held = budget.hold();
        loop {
            let input = Arc::clone(&input);
            let work =
                move || (parse_counted(&input.0, &input.1, minutes, &mut held, MOST_WORK), held);
            let parsed;
            (parsed, held) = spawn_blocking(work).await.map_err(|_| Error::Interrupted)?;
            match parsed {
                // Other queries hold the memory. Wait for a larger reservation, and then parse
                // again.
                Err(error) if error.is_crowded() => {
                    let most = budget.most_bytes().saturating_sub(bytes);
                    let wanted = (2 * held.bytes() + SHORT_WORK).min(most);
                    if wanted <= held.bytes() {
                        return Err(error);
                    }
                    held.set(0)?;
                    held.reserve(wanted).await?;
                }
                Err(Error::Limit { limit: limit @ Limit::Memory, most }) => {
                    return Err(Error::statement(format!(
                        "error parsing query: the query needs too much memory (limit {} = {most}); use fewer \
                         terms, parameters or regular expressions{}",
                        limit.setting(),
                        quorate_memory::advice(),
                    )));
                }
                parsed => return Ok((parsed?.ok_or_else(|| Error::statement(TOO_LARGE))?, held)),
            }
        }
    }

    /// Like [`Self::parse`], but returns `None` for a query that takes more than about a
    /// millisecond or a mebibyte.
    ///
    /// # Errors
    /// As [`Self::parse`].
    #[doc(hidden)]
    pub fn parse_short(
        &self,
        text: &str,
        parameters: &str,
    ) -> Result<Option<(Vec<Command>, Held)>, Error> {
        let mut held = self.governor.budget().hold();
        let statements =
            parse_counted(text, parameters, self.minute_retentions(), &mut held, SHORT_WORK)?;
        Ok(statements.map(|statements| (statements, held)))
    }

    const fn minute_retentions(&self) -> MinuteRetentions {
        match self.short_retentions {
            ShortRetentions::Allowed => MinuteRetentions::Refused,
            ShortRetentions::Refused => MinuteRetentions::CheckedLater,
        }
    }

    /// Returns the answer to a statement, which runs while the answer is polled within a Tokio
    /// runtime. A failure is the last item of the answer.
    #[must_use = "a statement runs only while its answer is polled"]
    pub fn run(&self, statement: &Statement, context: &Context) -> Chunks {
        self.run_counted(statement, context).0
    }

    /// Like `run`, and also returns the counter of the rows that `INTO` has written. An error after
    /// such a write says how far the statement got.
    fn run_counted(&self, statement: &Statement, context: &Context) -> (Chunks, WriteCounter) {
        let counter = WriteCounter::default();
        let chunks = self.run_plainly(statement, context, counter.clone());
        let own = counter.clone();
        (chunks.map_err(move |error| own.explain(error)).boxed(), counter)
    }

    /// Like [`Self::execute`], for a caller that may end the statement itself, and must then say
    /// what it has written.
    #[doc(hidden)]
    pub fn execute_counted(&self, command: &Command, context: &Context) -> (Chunks, WriteCounter) {
        match command {
            Command::Statement(statement) => self.run_counted(statement, context),
            _ => (self.execute(command, context), WriteCounter::default()),
        }
    }

    /// Like [`Self::run`], but no error is [`Error::Unfinished`].
    pub(crate) fn run_plainly(
        &self,
        statement: &Statement,
        context: &Context,
        counter: WriteCounter,
    ) -> Chunks {
        let mut held = self.governor.budget().hold();
        // The caller, the governor and the running statement each have a copy of the context.
        let names = [&context.database, &context.policy].into_iter().flatten().map(String::len);
        if let Err(error) = held.set(SyntaxTreeSize::of(statement).tree + 3 * names.sum::<usize>())
        {
            return stream::iter([Err(error)]).boxed();
        }
        let engine = self.clone();
        let mut copy = statement.clone();
        copy.gather_chains();
        // The copy stays charged to the memory budget until the answer is dropped.
        let chunks = engine.start(copy, context.clone(), counter).try_flatten_stream();
        let chunks = chunks.inspect(move |_| _ = held.bytes()).boxed();
        self.running.track(
            shorten(format_args!("{statement}")),
            context.database.as_deref(),
            chunks,
        )
    }

    /// Like [`Self::run`], for a statement of any kind. A server first checks [`Command::needs`].
    #[must_use = "a statement runs only while its answer is polled"]
    pub fn execute(&self, command: &Command, context: &Context) -> Chunks {
        let chunks = match command {
            Command::Statement(statement) => return self.run(statement, context),
            Command::Explain(explain) => self
                .explain(command, explain, context)
                .unwrap_or_else(|error| stream::iter([Err(error)]).boxed()),
            Command::PolicyMeasurements(statement) => self
                .policy_measurements(command, statement, context)
                .unwrap_or_else(|error| stream::iter([Err(error)]).boxed()),
            Command::Admin(admin) => {
                let engine = self.clone();
                let admin = admin.clone();
                let own = context.clone();
                let chunks = async move {
                    let _wait = engine.wait_for_cluster();
                    let chunks = engine.administer(&admin, &own).await?;
                    Ok::<_, Error>(stream::iter(chunks.into_iter().map(Ok::<Chunk, Error>)))
                };
                chunks.try_flatten_stream().boxed()
            }
        };
        self.running.track(shorten(format_args!("{command}")), context.database.as_deref(), chunks)
    }

    /// Returns what a statement would destroy if it ran now, so that a user can be asked first.
    /// This changes nothing.
    ///
    /// # Errors
    /// The statement is a deletion that would be refused, or the cluster cannot say what it has.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn loss(
        &self,
        statement: &Statement,
        context: &Context,
    ) -> Result<Option<Loss>, Error> {
        check_visible(statement.needs(context.database.as_deref()), context)?;
        match statement {
            Statement::Delete(statement) => {
                delete::loss(self.cluster()?, statement, context, self.deletion_policy(context))
                    .await
            }
            Statement::Manage(statement) => {
                // An outdated map could lack the database or policy that the statement drops.
                self.source.confirm(Level::Quorum).await?;
                Ok(manage::loss(&self.source.map(), statement))
            }
            _ => Ok(None),
        }
    }

    fn deletion_policy<'c>(&self, context: &'c Context) -> Option<&'c str> {
        context.policy.as_deref().filter(|_| self.deletes_in_policy)
    }

    /// Checks that the caller may see the statement's databases, and starts it according to its
    /// kind.
    async fn start(
        self,
        statement: Statement,
        context: Context,
        counter: WriteCounter,
    ) -> Result<Chunks, Error> {
        check_visible(statement.needs(context.database.as_deref()), &context)?;
        let source = Arc::clone(&self.source);
        Ok(match statement {
            Statement::Select(select) => {
                let select: Arc<Select> = select.into();
                self.governor.run_repeatable(move |budget| {
                    execute::select(
                        Arc::clone(&source),
                        Arc::clone(&select),
                        context.clone(),
                        budget,
                        counter.clone(),
                    )
                })
            }
            Statement::Show(show) => {
                let show: Arc<Show> = show.into();
                self.governor.run_repeatable(move |budget| {
                    show::run(Arc::clone(&source), Arc::clone(&show), context.clone(), budget)
                })
            }
            Statement::ShowDatabases => {
                only(catalog::databases(&*self.map_to_list(context.level).await?, &context))
            }
            Statement::ShowPolicies { database } => {
                let map = self.map_to_list(context.level).await?;
                let mut known = Definitions::default();
                if let Some(client) = &self.client
                    && map.active_nodes().count() < manage::DEFAULT_COPIES as usize
                {
                    let _wait = self.wait_for_cluster();
                    client.admin().update_definitions(&mut known, client.options().timeout).await?;
                }
                only(catalog::policies(&map, database.as_deref(), &context, &known.list)?)
            }
            Statement::ShowUsers => only(catalog::users()),
            Statement::Manage(statement) => {
                let _wait = self.wait_for_cluster();
                let in_minutes = &context.retentions_in_minutes;
                manage::run(self.cluster()?, &statement, self.short_retentions, in_minutes).await?;
                stream::empty().boxed()
            }
            Statement::Delete(statement) => {
                let policy = self.deletion_policy(&context);
                let _wait = self.wait_for_cluster();
                delete::run(self.cluster()?, &statement, &context, policy).await?;
                stream::empty().boxed()
            }
            Statement::Unsupported(Unsupported { words, advice }) => {
                return Err(Error::statement(format!("{words} is not supported: {advice}")));
            }
        })
    }

    /// Tells the deadline that the statement is waiting for the cluster. This is for statements
    /// that read no rows.
    fn wait_for_cluster(&self) -> Option<Wait> {
        Some(self.deadline.as_ref()?.wait("the cluster to carry out the statement".to_owned()))
    }

    /// The engine's client as a source whose reads share the deadline.
    fn cluster_source(&self) -> Option<ClusterSource> {
        let options = ReadOptions { deadline: self.deadline.clone(), ..ReadOptions::default() };
        Some(ClusterSource { client: self.client.clone()?, options })
    }

    /// Returns the map for a list of metadata. Except at level one, a majority has confirmed it, so
    /// that the list has every change that was complete before.
    pub(crate) async fn map_to_list(&self, level: Level) -> Result<Arc<ClusterMap>, Error> {
        let Some(cluster) = self.cluster_source() else { return Ok(self.source.map()) };
        if matches!(level, Level::Any | Level::One) {
            return manage::fresh_map(&cluster.client).await;
        }

        cluster.confirm(level).await.map_err(|error| match error {
            Error::Cluster(
                error @ quorate_client::Error::Refused { code: Code::Unavailable, .. },
            ) => {
                let (code, why) = error.into_reason();
                quorate_client::Error::refused(code, why.advise([Advice::ReadOneReplica])).into()
            }
            other => other,
        })?;
        Ok(cluster.map())
    }

    pub(crate) fn cluster(&self) -> Result<&Client, Error> {
        let no_cluster = || {
            Error::statement("only an engine that is connected to a cluster can change databases")
        };
        self.client.as_ref().ok_or_else(no_cluster)
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("limits", self.governor.limits()).finish_non_exhaustive()
    }
}

/// Fails with "database not found" if the statement reads or writes a database that the caller may
/// not see.
fn check_visible(needs: Vec<Need>, context: &Context) -> Result<(), Error> {
    let hidden = |need: &Need| {
        matches!(need.role, Role::Read | Role::Write) && !(context.visible)(&need.database)
    };
    let found = needs.into_iter().find(hidden);
    found.map_or(Ok(()), |need| Err(Error::DatabaseNotFound(need.database)))
}

fn only(chunk: Chunk) -> Chunks {
    stream::iter([Ok(chunk)]).boxed()
}

#[cfg(test)]
mod tests;
