//! Runs the phases of an import.
//!
//! Invariants: a portion is skipped only if it was copied completely into the same policy, and the
//! counts and sums of its series have since changed on neither side. Equal counts on both sides are
//! not enough, because the cluster may have other points. Every portion is compared, whether it was
//! copied or skipped.

use std::{mem, sync::Arc};

use quorate_client::Client;
use quorate_protocol::{boxed, cold::ColdSort};
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    catalog::{self, Catalog},
    compare::{Found, compare, compare_after, find},
    copy::{Mode, copy},
    create::{create, overstay},
    dry_run,
    error::Error,
    groups,
    influx::Influx,
    listeners,
    options::{Event, ImportOptions, Phase},
    plan::{self, Place, Plan, Table},
    portions::{self, Portion},
    queries,
    reader::CURSORS,
    recompute::{Findings, Recomputation},
    report::{Counts, MeasurementReport, Report},
    source,
    span::Span,
    state::State,
    switch::{self, Division, Tail},
    tasks::{Pool, Sides},
    users,
};

const HIDDEN: &str = "InfluxDB may have more databases than it shows this user; log in as an admin of \
                      InfluxDB, or name each database with --database";

/// Some counts of the table at a position in the plan.
type Partial = (usize, Counts);

/// An import that has passed its check.
#[derive(Debug)]
pub struct Import {
    sides: Arc<Sides>,
    plan: Plan,
    sees_all: bool,
    is_from_gateway: bool,
    queries: Vec<queries::Query>,
    users: Vec<users::User>,
}

impl Import {
    /// Reads the schema of InfluxDB, and checks it against the cluster. This changes nothing.
    ///
    /// # Errors
    /// [`Error::Problems`] with everything that cannot be copied as it is. Other errors if an option is invalid, the source
    /// is a gateway of the cluster itself, or one of the sides does not answer.
    #[boxed]
    pub async fn plan(
        influx: Influx,
        client: &Client,
        options: ImportOptions,
    ) -> Result<Self, Error> {
        check(&options).map_err(|text| Error::Options(text.to_owned()))?;
        let cursors = Semaphore::new(CURSORS);
        // Nodes of earlier versions tell no time.
        let skew = match client.admin().definitions().await?.now_ns {
            0 => 0,
            now => now.cast_signed().saturating_sub(options.now()),
        };
        client.read_version_floor().await;
        let trusted = client.admin().trusted_time(client.options().timeout).await;
        let lead = options.env.clock.wall_ns().saturating_sub(trusted.unwrap_or(0));
        let sides =
            Arc::new(Sides { influx, client: client.clone(), options, cursors, skew, lead });
        // In MessagePack, InfluxDB leaves the durations out of this answer, and so makes it malformed.
        let diagnostics = sides.influx.query_json("SHOW DIAGNOSTICS").await;
        let is_from_gateway = source::check(&sides, &diagnostics)?;
        let Catalog { databases, sees_all } = catalog::read(&sides).await?;
        let map = client.current_map(client.options().timeout).await?;
        let mut plan = plan::plan(&databases, &map, &sides.options);
        if !plan.problems.is_empty() {
            return Err(Error::Problems(plan.problems));
        }
        for warning in mem::take(&mut plan.warnings) {
            sides.options.emit(Event::Warning(&warning));
        }
        let growth = client.admin().growth().await;
        for schema in &plan.schemas {
            let specs = schema.policies.iter().map(|policy| &policy.spec);
            for note in specs.filter_map(|spec| overstay(&map, &growth, &schema.name, spec)) {
                sides.options.emit(Event::Note(&note));
            }
        }
        let queries = match queries::read(&sides, &plan).await {
            Err(error) if error.is_not_implemented() => Vec::new(),
            queries => queries?,
        };
        let mut users = Vec::new();
        // InfluxDB shows these only to an admin.
        if sees_all {
            queries::list_subscriptions(&sides, &plan).await?;
            listeners::list(&sides, &plan, diagnostics);
            users = users::read(&sides, &plan).await?;
        }
        Ok(Self { sides, plan, sees_all, is_from_gateway, queries, users })
    }

    /// Whether the source is a gateway of Quorate, and not InfluxDB.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_from_gateway(&self) -> bool {
        self.is_from_gateway
    }

    /// The names in Quorate of the databases that the import copies.
    #[must_use]
    pub fn databases(&self) -> Vec<&str> {
        self.plan.schemas.iter().map(|schema| schema.name.as_str()).collect()
    }

    /// Says so, with the way out, if the import is meant for all databases and cannot know that it sees them all. That is
    /// the case if the user is no admin of InfluxDB.
    #[must_use]
    pub fn hidden_databases(&self) -> Option<&'static str> {
        (!self.sees_all && self.sides.options.databases.is_empty()).then_some(HIDDEN)
    }

    /// Creates the databases, policies and fields that are missing, and copies no points. New databases and policies need
    /// the role `admin`.
    ///
    /// # Errors
    /// If the cluster refuses one of them.
    #[boxed]
    pub async fn create(&self) -> Result<(), Error> {
        for schema in &self.plan.schemas {
            self.sides.retry(|| create(&self.sides.client, schema)).await?;
        }
        Ok(())
    }

    /// Counts the values on both sides, and changes nothing. It also reads the portions that the cluster lacks, and reports
    /// what [`Self::run`] would refuse in [`Counts::refusal`] and [`Report::obstacles`].
    ///
    /// # Errors
    /// If one of the sides refuses a request, or fails for more than a minute.
    #[boxed]
    pub async fn dry_run(&self) -> Result<Report, Error> {
        self.sides.options.state.as_deref().map(State::check).transpose()?;
        let switches = switch::find(&self.sides, &self.plan, &self.queries).await?;
        let Division { mut tables, tails } =
            switch::divide(&self.sides, &self.plan, &self.queries, &switches).await?;
        tables
            .extend(tails.into_iter().filter(|tail| tail.results.is_none()).map(|tail| tail.table));
        let (portions, mut partials) = self.count(&tables).await?;
        let mut lacking = Vec::new();
        for (portion, counts) in self.compare(portions, None).await? {
            if counts.missing > 0 {
                lacking.push(portion.clone());
            }
            partials.push((portion.table.index, counts));
        }
        partials.extend(self.rehearse(lacking).await?);
        if !self.queries.is_empty() || !self.users.is_empty() {
            let queries = self.queries.len();
            let users = self.users.len();
            let note = format!(
                "the import also copies continuous queries ({queries}) and users ({users})"
            );
            self.sides.options.emit(Event::Note(&note));
        }
        let mut report = self.report(partials);
        let probe = || dry_run::lacking_rights(&self.sides.client, &self.plan.schemas);
        report.obstacles.extend(self.sides.retry(probe).await?);
        Ok(report)
    }

    /// Creates what is missing, copies the values, and compares the counts. Then it creates the continuous queries and
    /// the users, or warns that the client may not.
    ///
    /// A value that was written into Quorate stays. From the window of InfluxDB's last point on, the results of a continuous
    /// query are computed from the points of both sides.
    ///
    /// Success does not mean that every value was copied: see [`Counts::missing`] and [`Report::obstacles`].
    ///
    /// # Errors
    /// If one of the sides refuses a request, or fails for more than a minute, or the cluster stays busy for ten.
    /// Another run with the same state file continues the import.
    #[boxed]
    pub async fn run(&self) -> Result<Report, Error> {
        let state = self.sides.options.state.as_deref().map(State::open).transpose()?;
        let state = Arc::new(state.unwrap_or_default());
        self.create().await?;
        let sides = &*self.sides;
        let queries = &self.queries[..];
        let switches = switch::find(sides, &self.plan, queries).await?;
        let Division { tables, tails } =
            switch::divide(sides, &self.plan, queries, &switches).await?;
        let earlier = queries::prepare(sides, queries, &switches).await?;
        let mut partials = self.transfer(&tables, &state).await?;
        let created = queries::create(sides, queries, &switches).await?;
        let work =
            Recomputation { sides, queries, switches: &switches, earlier, created: &created };
        let Findings { failed, mut obstacles } = work.run().await?;
        let rest = self.rest_of(tails, &created, &failed);
        if !rest.is_empty() {
            let later = self.transfer(&rest, &state).await?;
            if later.iter().any(|(_, counts)| counts.copied > 0) {
                obstacles.extend(work.follow(&failed).await?);
            }
            partials.extend(later);
        }
        users::create(sides, &self.users).await?;
        let mut report = self.report(partials);
        report.obstacles.extend(obstacles);
        Ok(report)
    }

    /// The tails whose values are copied wherever the cluster has none by now.
    fn rest_of(&self, tails: Vec<Tail>, created: &[bool], failed: &[usize]) -> Vec<Arc<Table>> {
        let mut rest = Vec::new();
        let mut left_out = 0;
        for Tail { table, writers, results } in tails {
            match results.filter(|_| writers.iter().all(|at| created[*at])) {
                Some(results) => left_out += results,
                // A partial result would pass for a correction, and stay when the query is computed after all.
                None if writers.iter().any(|at| failed.contains(at)) => {}
                None => rest.push(table),
            }
        }
        if left_out > 0 {
            self.sides.options.emit(Event::Note(&format!(
                "InfluxDB's results from the window of its last point on ({left_out}) are not \
                 copied where a query chooses its own rows, because Quorate computes those windows \
                 from all points"
            )));
        }
        rest
    }

    /// Counts, copies and compares some tables.
    async fn transfer(
        &self,
        tables: &[Arc<Table>],
        state: &Arc<State>,
    ) -> Result<Vec<Partial>, Error> {
        let (portions, mut partials) = self.count(tables).await?;
        groups::create(&self.sides, &portions).await;
        partials.extend(self.copy(&portions, state).await?);
        let compared = self.compare(portions, Some(state)).await?;
        partials
            .extend(compared.into_iter().map(|(portion, counts)| (portion.table.index, counts)));
        Ok(partials)
    }

    /// Returns the portions of some tables, and the counts of the expired values.
    async fn count(&self, tables: &[Arc<Table>]) -> Result<(Vec<Portion>, Vec<Partial>), Error> {
        let steps = tables.iter().map(|table| table.spans.len() as u64).sum();
        let mut pool = self.begin(Phase::Counting, steps);
        let mut portions = Vec::new();
        let mut partials = Vec::new();
        let mut keep = |(found, expired): (Vec<Portion>, Option<Partial>)| {
            portions.extend(found);
            partials.extend(expired);
        };
        for table in tables {
            for span in table.spans.iter() {
                pool.spawn(count_span(Arc::clone(&self.sides), Arc::clone(table), *span)).await?;
                pool.drain().for_each(&mut keep);
            }
        }
        pool.finish().await?.into_iter().for_each(keep);
        // In this order the cluster fills one shard group after another. It keeps few open, and compacts each only once.
        portions.cold_sort_by(|a, b| order(a).cmp(&order(b)));
        Ok((portions, partials))
    }

    async fn copy(&self, portions: &[Portion], state: &Arc<State>) -> Result<Vec<Partial>, Error> {
        let mut due = portions.to_vec();
        due.retain(|portion| !is_skipped(&self.sides, portion, state));
        let mut pool = self.begin(Phase::Copying, portions::values(&due));
        for portion in due {
            let sides = Arc::clone(&self.sides);
            let state = Arc::clone(state);
            let copy = async move {
                Ok((portion.table.index, copy_portion(&sides, &portion, 0, &state).await?))
            };
            pool.spawn(copy).await?;
        }
        pool.finish().await
    }

    /// Reads portions as a copy would, and returns only the refusals.
    async fn rehearse(&self, portions: Vec<Portion>) -> Result<Vec<Partial>, Error> {
        let mut pool = self.begin(Phase::Rehearsing, portions::values(&portions));
        for portion in portions {
            let sides = Arc::clone(&self.sides);
            let rehearsal = async move {
                let refusal = copy(&sides, &portion, 0, Mode::Rehearse).await?.refusal;
                Ok((portion.table.index, Counts { refusal, ..Counts::default() }))
            };
            pool.spawn(rehearsal).await?;
        }
        pool.finish().await
    }

    /// Compares all portions. With the state of a real run, it copies those that lack values or have changed in the cluster.
    async fn compare(
        &self,
        portions: Vec<Portion>,
        state: Option<&Arc<State>>,
    ) -> Result<Vec<(Portion, Counts)>, Error> {
        let mut pool = self.begin(Phase::Comparing, portions::values(&portions));
        for portion in portions {
            pool.spawn(compare_portion(Arc::clone(&self.sides), portion, state.cloned())).await?;
        }
        pool.finish().await
    }

    fn begin<T: Send + 'static>(&self, phase: Phase, steps: u64) -> Pool<T> {
        self.sides.options.emit(Event::Began(phase, steps));
        Pool::new(self.sides.options.jobs)
    }

    fn report(&self, partials: Vec<Partial>) -> Report {
        let empty = |table: &Arc<Table>| {
            let Place { database, policy, measurement } = table.target.clone();
            MeasurementReport { database, policy, measurement, counts: Counts::default() }
        };
        let mut measurements: Vec<_> = self.plan.tables.iter().map(empty).collect();
        for (index, counts) in partials {
            if let Some(measurement) = measurements.get_mut(index) {
                measurement.counts.add(counts);
            }
        }
        measurements.retain(|measurement| measurement.counts != Counts::default());
        let obstacles = Vec::from_iter(self.hidden_databases().map(str::to_owned));
        Report { measurements, obstacles }
    }
}

fn check(options: &ImportOptions) -> Result<(), &'static str> {
    match &options.rename {
        Some(_) if options.databases.len() != 1 => Err("--as needs one --database"),
        Some(name) if !quorate_protocol::name::is_valid(name) => {
            Err("--as needs a name of 1 to 255 bytes of printable text, without / and \\")
        }
        _ if options.span.first > options.span.last => Err("--from must be before --to"),
        _ => Ok(()),
    }
}

fn order(portion: &Portion) -> (&str, &str, Span, usize) {
    let Table { target, index, .. } = &*portion.table;
    (&target.database, &target.policy, portion.span, *index)
}

/// The portions of a table within a span, and the count of its expired values if it has any.
async fn count_span(
    sides: Arc<Sides>,
    table: Arc<Table>,
    span: Span,
) -> Result<(Vec<Portion>, Option<Partial>), Error> {
    let horizon = sides.horizon(table.retention);
    let reader = &table.reader;
    let mut portions = Vec::new();
    let mut expired = 0;
    let periods = sides.retry(|| reader.periods(&sides, span)).await;
    for period in periods.map_err(|error| table.explain(error))? {
        let scope = sides.retry(|| reader.scope(&sides, period)).await;
        let scope = scope.map_err(|error| table.explain(error))?;
        let old = period.span.clip(i64::MIN, horizon.saturating_sub(1));
        expired += portions::values(&portions::count(&sides, &table, &scope, old).await?);
        let retained = period.span.clip(horizon, i64::MAX);
        portions.extend(portions::count(&sides, &table, &scope, retained).await?);
    }
    sides.options.emit(Event::Advanced(1));
    Ok((portions, (expired > 0).then(|| (table.index, Counts { expired, ..Counts::default() }))))
}

/// Copies a portion, and records it if that is complete. `shown` values count as progress already.
async fn copy_portion(
    sides: &Arc<Sides>,
    portion: &Portion,
    shown: u64,
    state: &State,
) -> Result<Counts, Error> {
    let key = key(sides, portion);
    let counts = copy(sides, portion, shown, Mode::Write).await?;
    let present = counts.copied + counts.kept + counts.equal;
    if counts.refusal.is_none() && present >= portion.values && sides.options.state.is_some() {
        state.record(key_of_result(key, &find(sides, portion).await?))?;
        state.record(key)?;
    }
    Ok(counts)
}

async fn compare_portion(
    sides: Arc<Sides>,
    portion: Portion,
    state: Option<Arc<State>>,
) -> Result<(Portion, Counts), Error> {
    let found = find(&sides, &portion).await?;
    let mut counts = compare(&sides, &portion, &found).await?;
    if let Some(state) = state {
        // The counts miss a value that was deleted in the cluster if its series has got another one there.
        let has_changed = is_skipped(&sides, &portion, &state)
            && !state.has(key_of_result(key(&sides, &portion), &found));
        if has_changed || counts.missing > 0 {
            let copy = copy_portion(&sides, &portion, portion.values, &state);
            counts = compare_after(&sides, &portion, copy).await?;
        }
    }
    sides.options.emit(Event::Advanced(portion.values));
    Ok((portion, counts))
}

/// Whether an earlier run has copied what InfluxDB has of a portion now.
fn is_skipped(sides: &Sides, portion: &Portion, state: &State) -> bool {
    !sides.options.again && state.has(key(sides, portion))
}

/// Identifies a portion together with what the cluster has of it.
fn key_of_result(key: u64, found: &Found) -> u64 {
    xxh3_64_with_seed(&found.fingerprint.to_le_bytes(), key)
}

/// Identifies a portion in the state file. A policy that is dropped and created again gets a new id, and thus new keys.
fn key(sides: &Sides, portion: &Portion) -> u64 {
    let Portion { table, span, fingerprint, .. } = portion;
    let Table { source, target, .. } = &**table;
    let map = sides.client.map();
    let database = map.database_named(&target.database);
    let policy = database.and_then(|database| database.policy_named(Some(&target.policy)));
    let cluster = map.cluster.0;
    let policy = policy.map_or(0, |policy| policy.id.0);
    let from = format!("{} {:?} {source}", sides.influx, source.database);
    xxh3_64(format!("{from} {cluster} {policy} {target} {span} {fingerprint}").as_bytes())
}
