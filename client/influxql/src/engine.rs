//! Runs statements.
//!
//! Invariants: nothing happens before an answer is polled. Whatever reads points or the index runs under the engine's
//! [`Governor`]. A database that the caller may not see appears not to exist.

use std::{fmt, sync::Arc, time::SystemTime};

use futures_util::{StreamExt, TryFutureExt, stream};
use quorate_client::{Client, ClusterMap, Level};
use quorate_protocol::point::time::unix_ns;

use crate::{
    ast::{Statement, Unsupported},
    delete,
    error::Error,
    execute,
    limits::{Governor, Limits},
    loss::Loss,
    manage,
    result::{Chunk, Chunks},
    rights::{Need, Role},
    show::{self, catalog},
    source::Source,
};

/// What a request adds to its statements.
#[derive(Clone)]
pub struct Context {
    /// The database of sources that name none.
    pub database: Option<String>,
    /// The retention policy of sources that name none. Without it, they use the default policy.
    pub policy: Option<String>,
    /// The consistency level of reads, and of the writes of `INTO`. The default is quorum.
    pub level: Level,
    /// The value of `now()`, in nanoseconds since the Unix epoch. The default is the time of the system.
    pub now: i64,
    /// Whether the caller may know that a database exists. The default allows all. The engine checks no roles, so a
    /// server checks [`Statement::needs`] first.
    pub visible: Arc<dyn Fn(&str) -> bool + Send + Sync>,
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
    governor: Governor,
    /// Whether deletions keep to the policy of their context.
    deletes_in_policy: bool,
}

impl Engine {
    /// An engine for the cluster of this client.
    #[must_use]
    pub fn new(client: Client, limits: Limits) -> Self {
        Self { client: Some(client.clone()), ..Self::over(Arc::new(client), limits) }
    }

    /// An engine for any source. It cannot create, alter, drop or delete anything.
    #[must_use]
    pub fn over(source: Arc<dyn Source>, limits: Limits) -> Self {
        Self { source, client: None, governor: Governor::new(limits), deletes_in_policy: false }
    }

    /// Makes `DELETE` and `DROP SERIES` keep to [`Context::policy`] if there is one, and refuses `DROP MEASUREMENT` then.
    /// By default these statements apply to all policies, as in InfluxDB.
    #[must_use]
    pub fn deleting_in_policy(self) -> Self {
        Self { deletes_in_policy: true, ..self }
    }

    /// What enforces the limits. Other reads that run through it share them with the statements.
    #[must_use]
    pub const fn governor(&self) -> &Governor {
        &self.governor
    }

    /// Returns the answer to a statement, which runs while the answer is polled within a Tokio runtime. A failure is
    /// the last item of the answer.
    #[must_use = "a statement runs only while its answer is polled"]
    pub fn run(&self, statement: &Statement, context: &Context) -> Chunks {
        let (engine, statement, context) = (self.clone(), statement.clone(), context.clone());
        engine.start(statement, context).try_flatten_stream().boxed()
    }

    /// Returns what a statement would destroy if it ran now, so that a user can be asked first. This changes nothing.
    ///
    /// # Errors
    /// The statement is a deletion that would be refused, or the cluster cannot say what it has.
    pub async fn loss(
        &self,
        statement: &Statement,
        context: &Context,
    ) -> Result<Option<Loss>, Error> {
        check_visible(statement, context)?;
        match statement {
            Statement::Delete(statement) => {
                delete::loss(self.cluster()?, statement, context, self.deletion_policy(context))
                    .await
            }
            Statement::Manage(statement) => {
                // An older map could lack what the statement drops.
                self.source.confirm(Level::Quorum).await?;
                Ok(manage::loss(&self.source.map(), statement))
            }
            _ => Ok(None),
        }
    }

    fn deletion_policy<'c>(&self, context: &'c Context) -> Option<&'c str> {
        context.policy.as_deref().filter(|_| self.deletes_in_policy)
    }

    async fn start(self, statement: Statement, context: Context) -> Result<Chunks, Error> {
        check_visible(&statement, &context)?;
        let source = Arc::clone(&self.source);
        Ok(match statement {
            Statement::Select(select) => {
                self.governor.run(move |budget| execute::select(source, *select, context, budget))
            }
            Statement::Show(show) => {
                self.governor.run(move |budget| show::run(source, *show, context, budget))
            }
            Statement::ShowDatabases => only(catalog::databases(&*self.map().await?, &context)),
            Statement::ShowPolicies { database } => {
                only(catalog::policies(&*self.map().await?, database.as_deref(), &context)?)
            }
            Statement::ShowUsers => only(catalog::users()),
            Statement::Manage(statement) => {
                manage::run(self.cluster()?, &statement).await?;
                stream::empty().boxed()
            }
            Statement::Delete(statement) => {
                let policy = self.deletion_policy(&context);
                delete::run(self.cluster()?, &statement, &context, policy).await?;
                stream::empty().boxed()
            }
            Statement::Unsupported(Unsupported { words, advice }) => {
                return Err(Error::statement(format!("{words} is not supported: {advice}")));
            }
        })
    }

    async fn map(&self) -> Result<Arc<ClusterMap>, Error> {
        match &self.client {
            Some(client) => manage::fresh_map(client).await,
            None => Ok(self.source.map()),
        }
    }

    fn cluster(&self) -> Result<&Client, Error> {
        let no_cluster = || Error::statement("only an engine for a cluster can change databases");
        self.client.as_ref().ok_or_else(no_cluster)
    }
}

fn check_visible(statement: &Statement, context: &Context) -> Result<(), Error> {
    let hidden = |need: &Need| {
        matches!(need.role, Role::Read | Role::Write) && !(context.visible)(&need.database)
    };
    let found = statement.needs(context.database.as_deref()).into_iter().find(hidden);
    found.map_or(Ok(()), |need| Err(Error::DatabaseNotFound(need.database)))
}

fn only(chunk: Chunk) -> Chunks {
    stream::iter([Ok(chunk)]).boxed()
}
