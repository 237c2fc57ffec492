//! Runs the phases of an import of InfluxDB. `Import::plan` checks InfluxDB's schema against the
//! cluster. `Import::run` then copies and compares the values, and creates the continuous queries
//! and the users.
//!
//! Invariants: nothing in the cluster changes before the check has passed. Users are created last.
//! An import of files succeeds only if they were at rest from its beginning to its end.

use std::{mem, sync::Arc};

use quorate_client::Client;
use quorate_protocol::boxed;

use crate::{
    account,
    catalog::{
        self, CatalogDatabase, MeasurementOrigin, files::FileCatalog, server::ServerCatalog,
    },
    create::{create, retention_overrun_note},
    dry_run,
    error::Error,
    files::{InfluxFiles, SourceFiles},
    gateway_check,
    influx::Influx,
    listeners,
    options::{Event, ImportOptions},
    plan::{self, ImportPlan, MeasurementName, PlannedTable},
    queries,
    recompute::{RecomputeFailures, WindowRecomputation},
    report::{Account, Counts, MeasurementReport, Report},
    source::InfluxSource,
    state::ImportStateFile,
    switch::{self, HeldBackTail, TablesByCopyPhase},
    tasks::ImportContext,
    transfer::{self, TableCounts, transfer},
    users,
};

const HIDDEN_DATABASES_MESSAGE: &str = "InfluxDB may have more databases than it shows this user; log in as an admin of \
                      InfluxDB, or name each database with --database";

const NO_PASSWORDS: &str = "a running InfluxDB reveals no passwords; for --passwords or \
                            --replace-user, name its directory or a backup instead of its URL";

/// An import that has passed its check.
#[derive(Debug)]
pub struct Import {
    context: Arc<ImportContext>,
    plan: ImportPlan,
    /// Whether the source shows all of its databases. A server does so only to an admin.
    sees_all: bool,
    is_from_gateway: bool,
    /// For files, what the check has found that is not copied, but does not stop the rest of the
    /// import.
    account: Option<Account>,
    queries: Vec<queries::ImportedQuery>,
    users: users::InfluxUsers,
}

impl Import {
    /// Reads the schema of InfluxDB, and checks it against the cluster. This changes nothing.
    ///
    /// # Errors
    /// [`Error::Problems`] with everything that cannot be copied as it is. Other errors if an
    /// option is invalid, the source is a gateway of the cluster itself, or one of the sides does
    /// not answer.
    #[boxed]
    pub async fn plan(
        influx: Influx,
        client: &Client,
        options: ImportOptions,
    ) -> Result<Self, Error> {
        check(&options)?;
        if options.keeps_passwords || !options.replaced_users.is_empty() {
            return Err(Error::Options(NO_PASSWORDS.to_owned()));
        }
        let influx = Arc::new(influx);
        let context =
            ImportContext::new(InfluxSource::Server(Arc::clone(&influx)), client, options).await?;

        // In MessagePack, InfluxDB leaves the durations out of this answer, and so makes it
        // malformed.
        let diagnostics = influx.query_json("SHOW DIAGNOSTICS").await;
        let is_from_gateway = gateway_check::check(&context, &influx, &diagnostics)?;
        let ServerCatalog { databases, sees_all } =
            catalog::server::read(&context, &influx).await?;
        let mut import = Self { sees_all, is_from_gateway, ..Self::new(context, databases).await? };

        // InfluxDB shows these only to an admin.
        if sees_all {
            queries::list_subscriptions(&import.context, &import.plan).await?;
            listeners::list(&import.context, &import.plan, diagnostics);
            import.users = users::read(&import.context, &import.plan).await?;
        }
        Ok(import)
    }

    /// Like [`Self::plan`], for the directory of a stopped InfluxDB, or a backup. This decodes all
    /// files once, and changes nothing. What it cannot copy goes into the [`Account`].
    ///
    /// # Errors
    /// [`Error::Problems`] with everything that cannot be copied as it is. [`Error::Files`] if
    /// InfluxDB is running on the files, or one of them cannot be read. Other errors if an option
    /// is invalid, or the cluster does not answer.
    #[boxed]
    pub async fn plan_files(
        files: InfluxFiles,
        client: &Client,
        options: ImportOptions,
    ) -> Result<Self, Error> {
        check(&options)?;
        let files = SourceFiles::new(files, &options).await?;
        options.state.as_deref().map(ImportStateFile::check).transpose()?;
        let context =
            ImportContext::new(InfluxSource::Files(Arc::clone(&files)), client, options).await?;

        // Only a first start records the survey. Any other import may turn out to be a dry run,
        // which must leave no file behind.
        let is_first_start = context.options.is_first_start;
        let checkpoints =
            if is_first_start { Arc::clone(&context.checkpoints) } else { Arc::default() };
        let FileCatalog { mut databases, mut damage } =
            catalog::files::read(&files, &context.options, &checkpoints).await?;
        files.check_at_rest().await?;
        if is_first_start {
            damage.extend(plan::cut_to_fit(&mut databases));
        }

        let mut import = Self::new(context, databases).await?;
        let account = account::classify_uncopied(&import.context, &files, &import.plan, damage);
        for entry in account.dropped.iter().chain(&account.accepted) {
            import.context.options.emit(Event::Note(entry));
        }
        import.account = Some(account);

        queries::list_subscriptions(&import.context, &import.plan).await?;
        import.users = users::read(&import.context, &import.plan).await?;
        Ok(import)
    }

    /// Checks a catalog against the cluster, and reads the continuous queries.
    async fn new(context: ImportContext, databases: Vec<CatalogDatabase>) -> Result<Self, Error> {
        let client = &context.client;
        let map = client.current_map(client.options().timeout).await?;
        let mut plan = plan::plan(&databases, &map, &context.options);
        if !plan.problems.is_empty() {
            return Err(Error::Problems(plan.problems));
        }

        for warning in mem::take(&mut plan.warnings) {
            context.options.emit(Event::Warning(&warning));
        }
        let growth = client.admin().growth().await;
        for schema in &plan.schemas {
            let specs = schema.policies.iter().map(|policy| &policy.spec);
            for note in
                specs.filter_map(|spec| retention_overrun_note(&map, &growth, &schema.name, spec))
            {
                context.options.emit(Event::Note(&note));
            }
        }

        let queries = match queries::read(&context, &plan).await {
            Err(error) if error.is_not_implemented() => Vec::new(),
            queries => queries?,
        };
        Ok(Self {
            context: Arc::new(context),
            plan,
            sees_all: true,
            is_from_gateway: false,
            account: None,
            queries,
            users: users::InfluxUsers::default(),
        })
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

    /// Returns a message with advice if the import is meant for all databases, but InfluxDB may
    /// hide some of them. That is the case if the user is not an admin of InfluxDB.
    #[must_use]
    pub fn hidden_databases(&self) -> Option<&'static str> {
        (!self.sees_all && self.context.options.databases.is_empty())
            .then_some(HIDDEN_DATABASES_MESSAGE)
    }

    /// Creates the databases, policies and fields that are missing, and copies no points. New
    /// databases and policies need the role `admin`.
    ///
    /// # Errors
    /// If the cluster refuses one of them.
    #[boxed]
    pub async fn create(&self) -> Result<(), Error> {
        for schema in &self.plan.schemas {
            self.context.retry(|| create(&self.context.client, schema)).await?;
        }
        Ok(())
    }

    /// Counts the values on both sides, and changes nothing. It also reads the portions that the
    /// cluster lacks, and reports what [`Self::run`] would refuse in [`Counts::refusal`] and
    /// [`Report::obstacles`].
    ///
    /// # Errors
    /// If one of the sides refuses a request, or fails for more than a minute.
    #[boxed]
    pub async fn dry_run(&self) -> Result<Report, Error> {
        self.context.options.state.as_deref().map(ImportStateFile::check).transpose()?;
        let switches = switch::find(&self.context, &self.plan, &self.queries).await?;
        let TablesByCopyPhase { mut tables, tails } =
            switch::divide(&self.context, &self.plan, &self.queries, &switches).await?;
        tables
            .extend(tails.into_iter().filter(|tail| tail.results.is_none()).map(|tail| tail.table));
        let partials = transfer::forecast(&self.context, &tables).await?;
        self.context.source.check_at_rest().await?;

        users::warn_of_differences(&self.context, &self.users).await?;
        if !self.queries.is_empty() || !self.users.copied.is_empty() {
            let queries = self.queries.len();
            let users = self.users.copied.len();
            let note = format!(
                "the import also copies continuous queries ({queries}) and users ({users})"
            );
            self.context.options.emit(Event::Note(&note));
        }
        let mut report = Report { is_dry_run: true, ..self.report(partials) };
        let probe = || dry_run::lacking_rights(&self.context.client, &self.plan.schemas);
        report.obstacles.extend(self.context.retry(probe).await?);
        Ok(report)
    }

    /// Creates what is missing, copies the values, and compares the counts. Then it creates the
    /// continuous queries and the users, or warns that the client may not.
    ///
    /// A value that was written into Quorate stays. From the window of InfluxDB's last point on,
    /// the results of a continuous query are computed from the points of both sides.
    ///
    /// Success does not mean that every value was copied: see [`Report::verdict`].
    ///
    /// # Errors
    /// If one of the sides refuses a request, or fails for more than a minute, or the cluster stays
    /// busy for ten. Another run with the same state file continues the import. [`Error::Files`] if
    /// InfluxDB's files have changed meanwhile.
    #[boxed]
    pub async fn run(&self) -> Result<Report, Error> {
        let state = self.context.options.state.as_deref().map(ImportStateFile::open).transpose()?;
        let state = Arc::new(state.unwrap_or_default());
        self.create().await?;

        // Copy everything except the *tails*, which are the results of continuous queries from the
        // time at which the senders switched to Quorate.
        let context = &*self.context;
        let queries = &self.queries[..];
        let mut switches = switch::find(context, &self.plan, queries).await?;
        switch::find_shared_windows(context, &self.plan, queries, &mut switches).await?;
        let TablesByCopyPhase { tables, tails } =
            switch::divide(context, &self.plan, queries, &switches).await?;
        let takeovers: Vec<_> = switches.iter().map(|switch| switch.start).collect();
        let earlier = queries::prepare(context, queries, &takeovers).await?;
        let mut partials = transfer(&self.context, &tables, &state).await?;
        context.source.check_at_rest().await?;

        // Compute those windows from the points of both sides, and only then copy the tails.
        let created = queries::create(context, queries, &takeovers).await?;
        let work = WindowRecomputation {
            context,
            queries,
            switches: &switches,
            earlier,
            created: &created,
        };
        let RecomputeFailures { failed, mut obstacles } = work.run().await?;
        let rest = self.tails_to_copy(tails, &created, &failed);
        if !rest.is_empty() {
            let later = transfer(&self.context, &rest, &state).await?;
            if later.iter().any(|(_, counts)| counts.copied > 0) {
                obstacles.extend(work.recompute_dependents(&failed).await?);
            }
            partials.extend(later);
        }

        context.source.check_at_rest().await?;
        users::create(context, &self.users).await?;
        context.checkpoints.remove();

        let mut report = self.report(partials);
        report.obstacles.extend(obstacles);
        Ok(report)
    }

    /// Returns the held-back results that are still to be copied, wherever the cluster has no value
    /// by now.
    fn tails_to_copy(
        &self,
        tails: Vec<HeldBackTail>,
        created: &[bool],
        failed: &[usize],
    ) -> Vec<Arc<PlannedTable>> {
        let mut rest = Vec::new();
        let mut left_out = 0;
        for HeldBackTail { table, writers, results } in tails {
            match results.filter(|_| writers.iter().all(|at| created[*at])) {
                Some(results) => left_out += results,
                // These are not copied. A partial result of InfluxDB would look like a manual
                // correction, and would stay when the query is computed later.
                None if writers.iter().any(|at| failed.contains(at)) => {}
                None => rest.push(table),
            }
        }
        if left_out > 0 {
            self.context.options.emit(Event::Note(&format!(
                "InfluxDB's results from the window of its last point on ({left_out}) are not \
                 copied for queries that select individual points, because Quorate computes those \
                 windows from all points"
            )));
        }
        rest
    }

    fn report(&self, partials: Vec<TableCounts>) -> Report {
        let empty = |table: &Arc<PlannedTable>| {
            let MeasurementName { database, policy, measurement } = table.target.clone();
            let times = match &table.origin {
                MeasurementOrigin::Server(_) => None,
                MeasurementOrigin::Files(extents) => extents.value_times(),
            };
            MeasurementReport { database, policy, measurement, counts: Counts::default(), times }
        };
        let mut measurements: Vec<_> = self.plan.tables.iter().map(empty).collect();
        for (index, counts) in partials {
            if let Some(measurement) = measurements.get_mut(index) {
                measurement.counts.add(counts);
            }
        }
        measurements.retain(|measurement| measurement.counts != Counts::default());

        let account = self.account.clone();
        let mut obstacles =
            account.as_ref().map(|account| account.left_out.clone()).unwrap_or_default();
        obstacles.extend(self.hidden_databases().map(str::to_owned));
        Report { measurements, obstacles, account, is_dry_run: false }
    }
}

fn check(options: &ImportOptions) -> Result<(), Error> {
    let text = match &options.rename {
        Some(_) if options.databases.len() != 1 => "--as needs one --database",
        Some(name) if !quorate_protocol::name::is_valid(name) => {
            "--as needs a name of 1 to 255 bytes of printable text, without / and \\"
        }
        _ if options.span.first > options.span.last => "--from must be before --to",
        _ => return Ok(()),
    };
    Err(Error::Options(text.to_owned()))
}
