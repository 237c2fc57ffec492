//! `quorate cq backfill`: has a continuous query compute past windows, and says what it has left
//! out.
//!
//! Invariant: a gateway does the work, and the cluster stores its progress, so a backfill goes on
//! without this command. `--overwrite` works in this process, so that nothing is replaced which the
//! user has not just confirmed. So does a backfill with selectors, which the cluster cannot store.

use std::{env, fs, ops::Range, path::PathBuf, sync::Mutex, time::Duration};

use clap::{Args, builder::NonEmptyStringValueParser};
use futures_util::StreamExt;
use indicatif::ProgressBar;
use quorate_client::{
    Client,
    admin::{ClusterMap, Definitions},
};
use quorate_influxql::continuous::{Outcome, Overwrite, Query, Selection, find};
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::{ContinuousQuery, Edit, QueryState, Tally},
    message::TagMatch,
    name::shell_word,
    shell,
};
use quorate_rewrite::{Advice, Choices, Job, Mend, Overwritten, Roots};
use serde_json::json;

use super::{
    NO_RUNNER,
    advice::{AdviceTense, add_results, conversion_command, result_lines, results},
};
use crate::{
    confirm::confirm,
    connect::{ConnectFlags, database, map_with},
    delete::{connection, explain_mend, usual_roots},
    fail::Fail,
    output::Output,
    progress::{LineThrottle, animate},
    query::tags::parse_tag,
    tell, tell_with_help,
    time::{Time, format_time, parse_time},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two lines of progress where there is no bar, and between two warnings.
const LINE_GAP: Duration = Duration::from_secs(10);

/// Compute the windows of a continuous query for points that are already stored
#[derive(Args, Debug)]
#[command(
    after_help = "A gateway does the work, and continues if this command is interrupted. It skips a result, and reports\nthat, if the result's source has lost points, if the result was deleted, or if somebody else has\nwritten it. With --overwrite, --measurement, --tag or --field, this command does the work itself.\n\nTo correct a mean after deleting a false reading:\n  quorate cq backfill metrics hourly --overwrite --from 2026-03-01T10:00:00Z --to 2026-03-01T11:00:00Z --tag room=attic"
)]
pub(crate) struct BackfillArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The continuous query
    name: String,
    /// Start of the time range: a date, RFC 3339, now-7d or ns [default: the oldest point]
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// End of the time range, excluded [default: now]
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    /// Also write the results that a backfill leaves out; needs --from and --to, counts them first,
    /// asks, and saves the old ones for an undo
    #[arg(long, requires_all = ["from", "to"])]
    overwrite: bool,
    /// With --overwrite, also delete the query's own results whose points were all deleted
    #[arg(long, requires = "overwrite")]
    prune: bool,
    /// Write only the results in this measurement of the target; may repeat
    #[arg(long, value_name = "M", value_parser = NonEmptyStringValueParser::new())]
    measurement: Vec<String>,
    /// Write only the results with this tag: KEY=VALUE, KEY=A|B or KEY=~REGEX; may repeat, all must
    /// hold
    #[arg(long, value_name = "K=V", value_parser = parse_tag)]
    tag: Vec<TagMatch>,
    /// Write only this field of the results; may repeat
    #[arg(long, value_name = "F", value_parser = NonEmptyStringValueParser::new())]
    field: Vec<String>,
    /// With --overwrite, save the old results below this directory [default: beside those of
    /// 'quorate rewrite']
    #[arg(long, value_name = "DIR", requires = "overwrite")]
    save_in: Option<PathBuf>,
    /// Do not ask for confirmation of --overwrite
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    pub(super) connect: ConnectFlags,
}

pub(super) async fn run(client: &Client, args: &BackfillArgs) -> Result<(), Fail> {
    let map = map_with(client, &args.database).await?;
    let known = client.admin().definitions().await?;
    let id = database(&map, &args.database)?.id;
    let query = known.queries().find(|query| query.database == id && query.name == args.name);
    let query = query.ok_or_else(|| args.unknown_query_error())?;
    let times = args.times(&known, query, &map)?;

    let BackfillSummary { tally, pruned, failure, advice, undo } = if args.overwrite {
        overwrite(client, args, query, times.clone()).await?
    } else if args.works_here() {
        compute(client, args, &known, query, times.clone()).await?
    } else {
        have_computed(client, args, query.id, times.clone()).await?
    };

    let mut out = Output::new();
    if args.connect.json {
        let counts = tally.map(|tally| {
            let left_out = json!({
                "incomplete": tally.incomplete, "deleted": tally.deleted, "foreign": tally.foreign, "unrepeatable": tally.unrepeatable,
            });
            json!({"added": tally.added, "replaced": tally.replaced, "pruned": pruned, "left_out": left_out})
        });
        let database = &args.database;
        let name = &args.name;
        let mut json = json!({"database": database, "name": name, "from": times.start, "to": times.end, "results": counts, "undo": undo});
        add_results(&mut json, &advice.results);
        out.json(&json)?;
    } else {
        let deletes = args.prune || pruned > 0;
        let deleted = if deletes { format!(", {pruned} deleted") } else { String::new() };
        let counts = tally.map(|tally| {
            format!(": {} added, {} replaced{deleted}", results(tally.added), tally.replaced)
        });
        let name = shell_word(&args.name);
        out.line(&format!("computed the past windows of {name}{}", counts.unwrap_or_default()))?;
        for line in result_lines(&advice.results, AdviceTense::Done) {
            out.line(&line)?;
        }
        if let Some(undo) = &undo {
            out.line(&format!("to undo this:\n  {undo}"))?;
        }
    }
    out.flush()?;

    let may_be_old = Query::parse(&query.text).is_ok_and(|query| query.may_have_old_results());
    args.explain_skipped(tally, may_be_old);
    for conversion in advice.conversions.iter().map(conversion_command) {
        tell(&format!(
            "another query stores nothing until its results are converted: {conversion}"
        ));
    }
    warn_of_retention(query, &map, times.start, known.now_ns);
    failure.map_or(Ok(()), |why| Err(Fail::failed(why)))
}

impl BackfillArgs {
    fn selection(&self) -> Selection {
        Selection {
            measurements: self.measurement.clone(),
            tags: self.tag.clone(),
            fields: self.field.clone(),
        }
    }

    /// Whether this process does the work, instead of a gateway.
    fn works_here(&self) -> bool {
        self.overwrite || self.selection() != Selection::default()
    }

    /// Refuses a selector that was meant for the source, because no result of the query has its
    /// name.
    fn check_selectors(&self, query: &ContinuousQuery) -> Result<(), Fail> {
        let query = Query::parse(&query.text).map_err(Fail::failed)?;
        let is_foreign = |name: &&String| !query.writes(query.target(), name, None);
        if let Some(name) = self.measurement.iter().find(is_foreign) {
            return Err(Fail::failed(format!("this query writes no measurement {name:?}"))
                .help("--measurement selects a measurement of the results, not of the source"));
        }
        if let Some(field) = self.field.iter().find(|field| !query.may_write_field(field)) {
            return Err(Fail::failed(format!("this query writes no field {field:?}"))
                .help("--field selects a field of the results, not of the source"));
        }
        if let Some(tag) = self.tag.iter().find(|tag| !query.keeps_tag(&tag.key)) {
            return Err(Fail::failed(format!(
                "this query does not group by {:?}",
                String::from_utf8_lossy(&tag.key)
            ))
            .help("omit --tag, which filters the query's results and not its source points"));
        }
        Ok(())
    }

    fn unknown_query_error(&self) -> Fail {
        let Self { database, name, .. } = self;
        Fail::failed(format!("database {database:?} has no continuous query {name:?}"))
            .help("'quorate cq ls' lists the continuous queries")
    }

    fn times(
        &self,
        known: &Definitions,
        query: &ContinuousQuery,
        map: &ClusterMap,
    ) -> Result<Range<i64>, Fail> {
        let now = known.now_ns;
        let to = self.to.map(|time| time.resolve(known.now_ns));
        let end = to.unwrap_or(now.cast_signed());
        let starts = map.policies().filter_map(|policy| Some(policy.groups.first()?.start));
        let oldest = starts.fold(end.saturating_sub(1), i64::min);
        let from = self.from.map_or(oldest, |time| time.resolve(now));
        if from >= end {
            return Err(Fail::failed("the time range is empty: its start must be before its end"));
        }
        // An unfinished backfill that covers these times goes on, because times such as "now" have
        // moved since it began.
        let unfinished = query.backfill.filter(|backfill| {
            !self.works_here() && known.runs.backfilled(query) < Some(backfill.to)
        });
        let covering = unfinished.filter(|backfill| {
            backfill.from <= from && to.map_or(backfill.to >= query.from, |to| to <= backfill.to)
        });
        Ok(covering.map_or(from..end, |backfill| backfill.from..backfill.to))
    }

    /// Says what was left out, and how to get it. `may_be_old` says whether the query may have
    /// results from other rules of its time zone.
    fn explain_skipped(&self, tally: Option<Tally>, may_be_old: bool) {
        let Some(Tally { incomplete, deleted, foreign, unrepeatable, .. }) = tally else {
            return tell("warning: no node has reported which results the backfill has skipped");
        };

        let of_foreign = if may_be_old {
            "that would replace a value that this query has not written, or a result from other \
             rules of its time zone"
        } else {
            "that would replace a value that this query has not written"
        };
        for (count, why) in [
            (incomplete, "whose source has lost points, by a deletion, its retention or a restore"),
            (deleted, "in time ranges in which results were deleted"),
            (foreign, of_foreign),
            (
                unrepeatable,
                "in windows that already have results, because this query cannot be computed \
                 twice; delete those, and then use --overwrite",
            ),
        ] {
            if count > 0 {
                tell(&format!("left out {} {why}", results(count)));
            }
        }

        if self.overwrite && incomplete > 0 {
            tell("their windows keep the results from other rules of the time zone");
        } else if !self.overwrite && incomplete + deleted + foreign > 0 {
            let flags = format!("--overwrite --from T --to T{}", connection());
            let arguments = shell::arguments(&[&self.database, &self.name], &flags);
            tell(&format!(
                "to write the skipped results anyway (this can be undone): quorate cq backfill \
                 {arguments}"
            ));
        }
    }

    fn bar(&self, template: &str) -> ProgressBar {
        let bar = if self.connect.json { ProgressBar::hidden() } else { ProgressBar::new(100) };
        animate(&bar, template);
        bar
    }

    /// The directories for the replaced results. Backfills have a root of their own, whose lock
    /// keeps no rewrite out. They also work for a user who has no writable home.
    fn roots(&self) -> Roots {
        let usual = usual_roots();
        let writable = || {
            let mut roots = usual.iter().map(|root| root.join("backfills"));
            roots.find(|root| fs::create_dir_all(root).is_ok())
        };
        let temporary = || {
            let user = rustix::process::getuid().as_raw();
            env::temp_dir().join(format!("quorate-mends-{user}"))
        };
        let chosen = self.save_in.clone().or_else(writable).unwrap_or_else(temporary);
        Roots { chosen, usual }
    }
}

/// Shows the percentage of a step as a bar, or as a line now and then.
struct PercentageBar<'a> {
    args: &'a BackfillArgs,
    bar: Mutex<Option<ProgressBar>>,
    lines: LineThrottle,
}

impl<'a> PercentageBar<'a> {
    fn new(args: &'a BackfillArgs) -> Self {
        Self { args, bar: Mutex::default(), lines: LineThrottle::new(LINE_GAP, LINE_GAP) }
    }

    fn show(&self, step: &'static str, done: u64, total: u64) {
        let percent = 100 * done / total.max(1);
        let mut bar = self.bar.locked();
        let bar = bar.get_or_insert_with(|| self.args.bar("{msg} {wide_bar} {pos}%"));
        bar.set_message(step);
        bar.set_position(percent);
        if bar.is_hidden() && self.lines.allows() {
            tell(&format!("{step}: {percent}%"));
        }
    }

    /// Takes the bar away, so that text can follow.
    fn clear(&self) {
        if let Some(bar) = self.bar.locked().take() {
            bar.finish_and_clear();
        }
    }

    /// Takes the bar away after a step, and words the step's error.
    fn finish_step<T>(&self, result: Result<T, quorate_rewrite::Error>) -> Result<T, Fail> {
        self.clear();
        result.map_err(|error| explain_mend(&error))
    }
}

/// Says which results `--prune` leaves, although their windows have no points.
fn explain_spared(planned: &Overwritten) {
    for (count, why) in [
        (planned.foreign, "that this query has not written"),
        (
            planned.unexplained,
            "whose points may have expired or moved, because nothing shows their deletion",
        ),
    ] {
        if count > 0 {
            tell_with_help(
                &format!("--prune keeps {} {why}", results(count)),
                &["'quorate delete' removes results"],
            );
        }
    }
}

/// Warns if the source has points from `from` on whose results the target would not keep.
fn warn_of_retention(query: &ContinuousQuery, map: &ClusterMap, from: i64, now_ns: u64) {
    let Ok(query) = Query::parse(&query.text) else { return };
    let Some((_, policy)) = find(map, query.target()).filter(|(_, policy)| policy.duration > 0)
    else {
        return;
    };
    if query.first_window(map, from) < now_ns.cast_signed().saturating_sub_unsigned(policy.duration)
    {
        tell(&format!(
            "left out the windows that are older than the retention of the policy {:?}",
            policy.name
        ));
    }
}

/// How a backfill has ended.
#[derive(Default)]
struct BackfillSummary {
    /// What it has done, if that is known.
    tally: Option<Tally>,
    /// The number of results that it has deleted.
    pruned: u64,
    /// Why some of its windows have failed.
    failure: Option<String>,
    /// What has happened to the queries that read its results.
    advice: Advice,
    /// The command that undoes it.
    undo: Option<String>,
}

impl BackfillSummary {
    fn of(Outcome { tally, failures }: Outcome) -> Self {
        let failure =
            failures.into_values().next().map(|why| format!("some windows have failed: {why}"));
        Self { tally: Some(tally), failure, ..Self::default() }
    }
}

/// Computes the selected results in this process, under the write rule.
async fn compute(
    client: &Client,
    args: &BackfillArgs,
    known: &Definitions,
    query: &ContinuousQuery,
    times: Range<i64>,
) -> Result<BackfillSummary, Fail> {
    args.check_selectors(query)?;
    let work = Overwrite::plain(client, known, query, times, &args.selection()).await;
    let work = work.map_err(Fail::failed)?;

    let percentage = PercentageBar::new(args);
    let outcome = work.run(true, |percent| percentage.show("computing", percent, 100)).await;
    percentage.clear();

    let outcome = outcome.map_err(|why| {
        Fail::failed(format!("computing has stopped: {why}"))
            .help("the same command starts the computation again")
    })?;
    Ok(BackfillSummary::of(outcome))
}

/// Overwrites the selected results in this process, as a run that can be undone.
async fn overwrite(
    client: &Client,
    args: &BackfillArgs,
    query: &ContinuousQuery,
    times: Range<i64>,
) -> Result<BackfillSummary, Fail> {
    args.check_selectors(query)?;
    let Selection { measurements, tags, fields } = args.selection();
    let typed = |time: Option<Time>| time.map_or(0, |time| time.resolve(0));
    let job = Job {
        times,
        typed_times: typed(args.from)..typed(args.to),
        backfill: Some(quorate_rewrite::Backfill {
            query: query.id,
            measurements,
            tags,
            fields,
            prunes: args.prune,
        }),
        ..Job::all(&args.database)
    };

    let percentage = PercentageBar::new(args);
    let progress = |step, done, total| percentage.show(step, done, total);
    let roots = args.roots();
    let mut run = percentage
        .finish_step(Mend::open(client, job, &roots, Choices::default(), &progress).await)?;
    if !run.is_new() {
        tell(&format!(
            "continuing an unfinished run, whose old results are saved in {}",
            run.directory().display()
        ));
    }

    let planned = percentage.finish_step(run.survey_backfill().await)?;
    explain_spared(&planned);
    if let Some(Range { start, end }) = planned.misaligned {
        tell_with_help(
            &format!(
                "the windows from {} to {} are left out, because their source has results of \
                 another query from other rules of its time zone, which would count in the wrong \
                 windows",
                format_time(start),
                format_time(end)
            ),
            &["overwrite the results of that query first, as far as its own source is complete"],
        );
    }
    let Tally { added, replaced, .. } = planned.outcome.tally;
    let deletes = args.prune || planned.pruned > 0;
    let deleted = if deletes { format!(", delete {}", planned.pruned) } else { String::new() };
    tell(&format!(
        "this would replace {}{deleted} and add {added}, from the points that the source has now",
        results(replaced)
    ));
    for line in result_lines(&planned.advice.results, AdviceTense::Planned) {
        tell(&line);
    }

    // Without a confirmation nothing is written, not even a result that has changed since it was
    // counted.
    if planned.changes_nothing() && run.is_new() {
        return Ok(BackfillSummary::of(planned.outcome));
    }
    if !args.yes {
        confirm(&args.name)?;
    }

    let Overwritten { outcome, pruned, advice, .. } =
        percentage.finish_step(run.apply_backfill().await)?;
    let undo = Some(run.undo_command() + &connection());
    Ok(BackfillSummary { pruned, advice, undo, ..BackfillSummary::of(outcome) })
}

/// Asks the gateway for a backfill, and waits for it.
async fn have_computed(
    client: &Client,
    args: &BackfillArgs,
    id: u64,
    times: Range<i64>,
) -> Result<BackfillSummary, Fail> {
    let admin = client.admin();
    let Range { start: from, end: to } = times;
    let database = args.database.clone();
    let name = args.name.clone();
    admin.define(Edit::Backfill { database, name, from, to }).await?;
    let mut known = admin.definitions().await?;

    let bar = args.bar("computing {wide_bar} {pos}%");
    let [lines, warnings] = [(); 2].map(|()| LineThrottle::new(LINE_GAP, LINE_GAP));
    loop {
        let query = known
            .queries()
            .find(|query| query.id == id)
            .ok_or_else(|| args.unknown_query_error())?;
        let asked = query.backfill.filter(|backfill| (backfill.from, backfill.to) == (from, to));
        let (asked, done) = asked
            .zip(known.runs.backfilled(query))
            .ok_or_else(|| Fail::failed("another backfill of this query has replaced this one"))?;
        let error = known.runs.of(id).and_then(|progress| progress.error.as_deref());

        if done >= to {
            bar.finish_and_clear();
            let state = final_state(client, id, (asked.id, done)).await;
            let has_failed = state.as_ref().is_some_and(|state| {
                state.failed.iter().any(|(_, windows)| windows.overlaps(&(from..to)))
            });
            let failure = has_failed.then(|| {
                format!(
                    "some windows have failed, and the gateway keeps trying them: {}",
                    error.unwrap_or("see 'quorate cq ls'")
                )
            });
            let tally = state.map(|state| state.backfill.1);
            return Ok(BackfillSummary { tally, failure, ..BackfillSummary::default() });
        }

        bar.set_position(
            (100 * u128::from(done.abs_diff(from)) / u128::from(to.abs_diff(from))) as u64,
        );
        let obstacle = match known.runs.turn_at(known.now_ns) {
            None => Some(format!("the backfill waits: {NO_RUNNER}")),
            Some(_) => error.map(|why| format!("the query fails: {why}")),
        };
        if let Some(obstacle) = obstacle.filter(|_| warnings.allows()) {
            bar.suspend(|| tell(&format!("warning: {obstacle}")));
        } else if bar.is_hidden() && lines.allows() {
            tell(&format!("{}% computed", bar.position()));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        if let Err(error) = admin.update_definitions(&mut known, LINE_GAP).await {
            bar.suspend(|| tell(&format!("warning: the progress is unknown: {error}")));
        }
    }
}

/// The state of a query from a node that has this progress of its backfill.
async fn final_state(client: &Client, id: u64, backfilled: (u64, i64)) -> Option<QueryState> {
    let mut answers = client.admin().checkpoints(LINE_GAP);
    while let Some((runs, checkpoint)) = answers.next().await {
        if runs.of(id).is_some_and(|progress| progress.backfilled == Some(backfilled)) {
            return checkpoint.of(id).filter(|state| state.backfill.0 == backfilled.0).cloned();
        }
    }
    None
}
