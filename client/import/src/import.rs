//! The phases of an import.
//!
//! Invariants: a slice is skipped only if it was copied completely into the same policy, and InfluxDB's counts and sums
//! for it are unchanged. Equal counts on both sides are not enough, because the cluster may have other points. Every
//! slice is compared, whether it was copied or skipped.

use std::{mem, sync::Arc};

use quorate_client::Client;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    catalog,
    compare::{compare, repair},
    copy::copy,
    create::create,
    error::Error,
    influx::Influx,
    options::{Event, ImportOptions, Phase},
    plan::{self, Place, Plan, Table},
    report::{Counts, MeasurementReport, Report},
    slices::{self, Slice},
    span::Span,
    state::State,
    work::{Pool, Sides},
};

/// Some counts of the table at a position in the plan.
type Partial = (usize, Counts);

/// An import that has passed its check.
#[derive(Debug)]
pub struct Import {
    sides: Arc<Sides>,
    plan: Plan,
}

impl Import {
    /// Reads the schema of InfluxDB, and checks it against the cluster. This changes nothing.
    ///
    /// # Errors
    /// [`Error::Problems`] with everything that cannot be copied as it is. Other errors if an option is invalid, or one of
    /// the sides does not answer.
    pub async fn plan(
        influx: Influx,
        client: &Client,
        options: ImportOptions,
    ) -> Result<Self, Error> {
        check(&options).map_err(|text| Error::Options(text.to_owned()))?;
        let sides = Arc::new(Sides { influx, client: client.clone(), options });
        let databases = catalog::read(&sides).await?;
        let map = client.current_map(client.options().timeout).await?;
        let mut plan = plan::plan(&databases, &map, &sides.options);
        if !plan.problems.is_empty() {
            return Err(Error::Problems(plan.problems));
        }
        for warning in mem::take(&mut plan.warnings) {
            sides.options.emit(Event::Warning(&warning));
        }
        Ok(Self { sides, plan })
    }

    /// The names in Quorate of the databases that the import copies.
    #[must_use]
    pub fn databases(&self) -> Vec<&str> {
        self.plan.schemas.iter().map(|schema| schema.name.as_str()).collect()
    }

    /// Creates the databases, policies and fields that are missing, and copies no points. New databases and policies need
    /// the role `admin`.
    ///
    /// # Errors
    /// If the cluster refuses one of them.
    pub async fn create(&self) -> Result<(), Error> {
        for schema in &self.plan.schemas {
            self.sides.retry(|| create(&self.sides.client, schema)).await?;
        }
        Ok(())
    }

    /// Counts the values on both sides, and changes nothing.
    ///
    /// # Errors
    /// If one of the sides fails for more than a minute.
    pub async fn dry_run(&self) -> Result<Report, Error> {
        let (slices, mut partials) = self.count().await?;
        partials.extend(self.compare(slices, false).await?);
        Ok(self.report(partials))
    }

    /// Creates what is missing, copies the values, and compares the counts.
    ///
    /// Success does not mean that every value was copied: see [`Counts::missing`].
    ///
    /// # Errors
    /// If one of the sides refuses a request, or fails for more than a minute. Another run with the same state file
    /// continues the import.
    pub async fn run(&self) -> Result<Report, Error> {
        let state = self.sides.options.state.as_deref().map(State::open).transpose()?;
        let state = Arc::new(state.unwrap_or_default());
        self.create().await?;
        let (slices, mut partials) = self.count().await?;
        partials.extend(self.copy(&slices, &state).await?);
        partials.extend(self.compare(slices, true).await?);
        Ok(self.report(partials))
    }

    /// Returns the slices of all tables, and the counts of the expired values.
    async fn count(&self) -> Result<(Vec<Slice>, Vec<Partial>), Error> {
        let steps = self.plan.tables.iter().map(|table| table.spans.len() as u64).sum();
        let mut pool = self.begin(Phase::Counting, steps);
        for table in &self.plan.tables {
            for span in table.spans.iter() {
                pool.spawn(count_span(Arc::clone(&self.sides), Arc::clone(table), *span)).await?;
            }
        }
        let (slices, partials): (Vec<Vec<Slice>>, Vec<Partial>) =
            pool.finish().await?.into_iter().unzip();
        let mut slices = slices.concat();
        // In this order the cluster fills one shard group after another, and compacts each only once.
        slices.sort_by_key(|slice| (slice.span, slice.table.index));
        Ok((slices, partials))
    }

    async fn copy(&self, slices: &[Slice], state: &Arc<State>) -> Result<Vec<Partial>, Error> {
        let mut due = slices.to_vec();
        due.retain(|slice| self.sides.options.again || !state.has(key(&self.sides, slice)));
        let mut pool = self.begin(Phase::Copying, slices::values(&due));
        for slice in due {
            pool.spawn(copy_slice(Arc::clone(&self.sides), slice, Arc::clone(state))).await?;
        }
        pool.finish().await
    }

    /// Compares all slices. If it `repairs`, it copies those that lack values once more.
    async fn compare(&self, slices: Vec<Slice>, repairs: bool) -> Result<Vec<Partial>, Error> {
        let mut pool = self.begin(Phase::Comparing, slices::values(&slices));
        for slice in slices {
            pool.spawn(compare_slice(Arc::clone(&self.sides), slice, repairs)).await?;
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
        Report { measurements }
    }
}

fn check(options: &ImportOptions) -> Result<(), &'static str> {
    match &options.rename {
        Some(_) if options.database.is_none() => Err("--as needs --database"),
        Some(name) if !plan::is_label(name) => {
            Err("--as needs a name of 1 to 64 letters, digits, '.', '_' and '-'")
        }
        _ if options.span.first > options.span.last => Err("--from must be before --to"),
        _ => Ok(()),
    }
}

async fn count_span(
    sides: Arc<Sides>,
    table: Arc<Table>,
    span: Span,
) -> Result<(Vec<Slice>, Partial), Error> {
    let horizon = sides.options.horizon(table.retention);
    let old = slices::count(&sides, &table, span.clip(i64::MIN, horizon.saturating_sub(1))).await?;
    let slices = slices::count(&sides, &table, span.clip(horizon, i64::MAX)).await?;
    sides.options.emit(Event::Advanced(1));
    Ok((slices, (table.index, Counts { expired: slices::values(&old), ..Counts::default() })))
}

async fn copy_slice(sides: Arc<Sides>, slice: Slice, state: Arc<State>) -> Result<Partial, Error> {
    let key = key(&sides, &slice);
    let counts = copy(&sides, &slice, 0).await?;
    if counts.refusal.is_none() && counts.copied >= slice.values {
        state.record(key)?;
    }
    Ok((slice.table.index, counts))
}

async fn compare_slice(sides: Arc<Sides>, slice: Slice, repairs: bool) -> Result<Partial, Error> {
    let mut counts = compare(&sides, &slice).await?;
    if repairs && counts.missing > 0 {
        counts = repair(&sides, &slice).await?;
    }
    sides.options.emit(Event::Advanced(slice.values));
    Ok((slice.table.index, counts))
}

/// Identifies a slice in the state file. A policy that is dropped and created again gets a new id, and thus new keys.
fn key(sides: &Sides, slice: &Slice) -> u64 {
    let Slice { table, span, fingerprint, .. } = slice;
    let (Table { source, target, .. }, map) = (&**table, sides.client.map());
    let database = map.database_named(&target.database);
    let policy = database.and_then(|database| database.policy_named(Some(&target.policy)));
    let (cluster, policy) = (map.cluster.0, policy.map_or(0, |policy| policy.id.0));
    let from = format!("{} {:?} {source}", sides.influx, source.database);
    xxh3_64(format!("{from} {cluster} {policy} {target} {span} {fingerprint}").as_bytes())
}
