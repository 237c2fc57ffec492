//! Checks and creates continuous queries.
//!
//! Invariant: the stored text of a query names every database and retention policy explicitly. So
//! changing the default policy later does not change where a query reads or writes.

use std::time::Duration;

use futures_util::TryStreamExt;
use quorate_protocol::{boxed, change::Change, definition::Edit, id::Version, map::ClusterMap};

use super::{edit_definitions, stale_flags};
use crate::{
    Bound, Command, Owner, Schedule,
    admin::{Admin, ContinuousQuery},
    ast::{Expr, Field, Input, Measurement, Select, Statement},
    continuous,
    engine::{Context, Engine},
    error::Error,
    manage::fresh_map,
    parse_commands, plan, source,
};

const DISTINCT_VALUES_COLLIDE: &str = "distinct() gives all values of a window the same time, so \
    only one of them would be stored. Store count(distinct(field)) or mode(field) instead";

impl ContinuousQuery {
    /// Reads a stored `CREATE CONTINUOUS QUERY`, without its [`Owner`].
    ///
    /// # Errors
    /// Fails if the text is not a single `CREATE CONTINUOUS QUERY` statement.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let commands = parse_commands(Owner::split(text).1, &Bound::default())
            .map_err(|why| Error::statement(why.to_string()))?;
        match <[Command; 1]>::try_from(commands) {
            Ok([Command::Admin(Admin::CreateQuery(query))]) => Ok(*query),
            _ => {
                Err(Error::statement("the text is not a single CREATE CONTINUOUS QUERY statement"))
            }
        }
    }

    /// Returns the measurements that the statement and its subqueries read.
    #[must_use]
    pub fn sources(&self) -> Vec<&Measurement> {
        fn of(select: &Select) -> Vec<&Measurement> {
            let each = select.from.iter().flat_map(|input| match input {
                Input::Measurement(source) => vec![source],
                Input::Subquery(inner) => of(inner),
            });
            each.collect()
        }
        of(&self.select)
    }

    /// Calls `change` with the database name and the policy name of the `INTO` target, and of each
    /// measurement in a `FROM` clause.
    ///
    /// # Errors
    /// The first error of `change`.
    pub fn change_places<E>(
        &mut self,
        mut change: impl FnMut(&mut Option<String>, &mut Option<String>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut selects = vec![&mut self.select];
        while let Some(Select { into, from, .. }) = selects.pop() {
            into.iter_mut()
                .try_for_each(|target| change(&mut target.database, &mut target.policy))?;
            for input in from {
                match input {
                    Input::Measurement(source) => change(&mut source.database, &mut source.policy)?,
                    Input::Subquery(inner) => selects.push(inner),
                }
            }
        }
        Ok(())
    }

    /// Warns if the query gives partial results, because its source keeps points too briefly, or
    /// because a column never gets any.
    #[must_use]
    pub fn warning(&self, map: &ClusterMap) -> Option<String> {
        continuous::Query::of(&self.resolved(map).ok()?, 0).ok()?.warning(map)
    }

    /// Returns why the results of the query cannot be right, if they cannot.
    fn why_wrong(&self, map: &ClusterMap) -> Option<String> {
        let query = continuous::Query::of(self, 0).ok()?;

        // A query without any result is refused later, even from an import.
        if query.schedule.no_results_reason().is_some() {
            return None;
        }

        let is_distinct =
            |field: &Field| matches!(&field.expr, Expr::Call { name, .. } if name == "distinct");
        if self.select.fields.iter().any(is_distinct) {
            return Some(DISTINCT_VALUES_COLLIDE.to_owned());
        }
        query.warning(map).or_else(|| stale_flags::reason(&self.select))
    }

    /// Returns a copy of the query in which every database and policy is named explicitly. Fails if
    /// one of them does not exist.
    fn resolved(&self, map: &ClusterMap) -> Result<Self, Error> {
        let mut query = self.clone();
        let own = source::database(map, Some(&self.database))?;
        query.change_places(|database, policy| {
            let found =
                source::database(map, Some(database.get_or_insert_with(|| own.name.clone())))?;
            *policy = Some(source::policy(found, policy.as_deref())?.name.clone());
            Ok::<_, Error>(())
        })?;
        Ok(query)
    }
}

/// What creates a continuous query.
#[derive(Clone, Copy)]
enum Creator<'a> {
    /// A statement, with its sender if that is a user who is no admin.
    Statement(Option<&'a Owner>),
    /// An import, whose queries must run as they did in InfluxDB.
    Import,
}

impl Creator<'_> {
    fn stored_text(self, query: &ContinuousQuery) -> Result<String, Error> {
        let mut statement = query.to_string();
        let Self::Statement(owner) = self else { return Ok(statement) };

        if continuous::Query::of(query, 0)?.may_collide() {
            statement = continuous::strict_statement(&statement);
        }
        Ok(match owner {
            Some(owner) => owner.join(&statement),
            None => statement,
        })
    }
}

impl Engine {
    pub(super) async fn create_query(
        &self,
        query: &ContinuousQuery,
        context: &Context,
    ) -> Result<(), Error> {
        // Only a new query is refused, because scripts create their queries at every start.
        let map = fresh_map(self.cluster()?).await?;
        let resolved = query.resolved(&map)?;
        if let Some(why) = resolved.why_wrong(&map)
            && !self.runs_already(&resolved).await?
        {
            return Err(Error::Statement(why));
        }

        self.create_for(Creator::Statement(context.owner.as_ref()), query, context.now, None).await
    }

    /// Creates a continuous query at the time `now`. Unlike the statement, this also takes a query
    /// whose results cannot all be right, so that an import leaves no query behind. If two of its
    /// rows collide, it stores one of them, as InfluxDB does.
    ///
    /// With `from`, the query also computes all past windows from that time on, and never writes an
    /// earlier window. It then also treats the results of any earlier query with the same text as
    /// its own, so it may replace them.
    ///
    /// # Errors
    /// Fails if the query could never write a result, if another query has its name, or if the
    /// cluster does not answer.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn create_continuous_query(
        &self,
        query: &ContinuousQuery,
        now: i64,
        from: Option<i64>,
    ) -> Result<(), Error> {
        self.create_for(Creator::Import, query, now, from).await
    }

    async fn create_for(
        &self,
        creator: Creator<'_>,
        query: &ContinuousQuery,
        now: i64,
        from: Option<i64>,
    ) -> Result<(), Error> {
        let map = fresh_map(self.cluster()?).await?;
        let query = query.resolved(&map)?;
        let schedule = Schedule::of(&query)?;
        plan::check_date_parts(&query.select)?;
        let target = query
            .select
            .into
            .as_ref()
            .ok_or_else(|| Error::statement("a continuous query needs INTO"))?;
        let policy = source::policy(
            source::database(&map, target.database.as_deref())?,
            target.policy.as_deref(),
        )?;
        if policy.duration > 0
            && Duration::from_nanos(policy.duration) <= schedule.first_result_after()
        {
            return Err(Error::statement(format!(
                "the target policy {:?} has a retention of at most one GROUP BY interval, so \
                 every result would expire at once. Lengthen its retention, or write into another \
                 policy",
                policy.name
            )));
        }

        // Check the statement with a trial run. The trial has no `INTO` and covers a window long
        // before any point, so it is planned but reads and writes nothing.
        let mut trial = schedule.statement(&schedule.window(i64::MIN / 2));
        if let Statement::Select(select) = &mut trial {
            select.into = None;
        }
        let mut answer = self.run(&trial, &Context { now, ..Context::default() });
        while answer.try_next().await?.is_some() {}

        if let Some(why) = schedule.no_results_reason() {
            return Err(Error::statement(format!("the query would never write, because {why}")));
        }

        let due = from.map_or(now, |from| schedule.next_due(from).min(now));
        let continues = from.is_some();
        let from = from.unwrap_or_else(|| schedule.times(now).start);
        let name = query.name.clone();
        let database = query.database.clone();
        let text = creator.stored_text(&query)?;
        // Check that the text to be stored can be parsed again. A bound parameter can have a value
        // that no InfluxQL literal can express.
        ContinuousQuery::parse(&text)?;

        let edit = Edit::CreateQuery { database, name, text, due, from };

        if continues {
            let change = Change::DefineAt { edit: edit.clone(), version: Version(0) };
            match self.cluster()?.admin().change_metadata(change).await {
                Ok(_) => return Ok(()),
                Err(error) if error.retryable() => return Err(error.into()),
                // The plain `Define` below is refused for the same cause, and explains it.
                Err(_) => {}
            }
        }

        match edit_definitions(self.cluster()?, edit).await {
            Err(Error::Statement(_)) if self.runs_already(&query).await? => Ok(()),
            created => created,
        }
    }

    /// Whether the same query already exists, possibly owned by another user. Creating it again
    /// then succeeds, and the query keeps its owner. This is allowed because scripts create their
    /// queries at every start.
    async fn runs_already(&self, query: &ContinuousQuery) -> Result<bool, Error> {
        let client = self.cluster()?;
        let known = client.admin().definitions().await?;
        let map = client.map();
        let id = source::database(&map, Some(&query.database))?.id;
        let text = query.to_string();
        let stored =
            known.queries().find(|stored| stored.database == id && stored.name == query.name);
        match stored
            .map(|stored| Owner::split(&stored.text))
            .filter(|(_, statement)| statement.eq_ignore_ascii_case(&text))
        {
            Some((Some(owner), _)) => match owner.check(&query.needs(), &known, &map) {
                Ok(()) => Ok(true),
                Err(why) => {
                    Err(Error::statement(format!("continuous query already exists, but {why}")))
                }
            },
            same => Ok(same.is_some()),
        }
    }
}
