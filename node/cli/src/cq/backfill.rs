//! `quorate cq backfill`: has a continuous query compute past windows, and says what it has left out.
//!
//! Invariant: a gateway does the work, and the cluster stores its progress, so a backfill goes on without this command. Only
//! `--overwrite` works in this process, so that nothing is replaced which the user has not just confirmed.

use std::{ops::Range, time::Duration};

use clap::{Args, builder::NonEmptyStringValueParser};
use futures_util::StreamExt;
use indicatif::ProgressBar;
use quorate_client::{Client, ClusterMap, admin::Definitions};
use quorate_influxql::continuous::{Outcome, Overwrite, Query, Selection, find};
use quorate_protocol::{
    definition::{ContinuousQuery, Edit, QueryState, Tally},
    message::TagMatch,
    name::shell_word,
    shell,
};
use serde_json::json;

use super::NO_RUNNER;
use crate::{
    confirm::confirm,
    connect::{Connect, database, map_with},
    fail::Fail,
    output::Output,
    progress::{Throttle, animate},
    query::tags::{option, parse_tag, tag_options},
    tell,
    time::{Time, format_time, parse_time},
};

const POLL: Duration = Duration::from_millis(500);
/// The time between two lines of progress where there is no bar, and between two warnings.
const LINE_GAP: Duration = Duration::from_secs(10);

/// Compute the windows of a continuous query for points that are already stored
#[derive(Args, Debug)]
#[command(
    after_help = "A gateway does the work, and goes on if this command is interrupted. It leaves a result as it is if its source\nhas lost points, if it was deleted, or if somebody else has written it, and says so.\n\nTo correct a mean after deleting a false reading:\n  quorate cq backfill metrics hourly --overwrite --from 2026-03-01T10:00:00Z --to 2026-03-01T11:00:00Z --tag room=attic"
)]
pub(crate) struct Backfill {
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
    /// Also write the results that a backfill leaves out; needs --from and --to, counts them first, and asks
    #[arg(long, requires_all = ["from", "to"])]
    overwrite: bool,
    /// Overwrite only the results in this measurement of the target; may repeat
    #[arg(long, value_name = "M", requires = "overwrite", value_parser = NonEmptyStringValueParser::new())]
    measurement: Vec<String>,
    /// Overwrite only the results with this tag: KEY=VALUE, KEY=A|B or KEY=~REGEX; may repeat, all must hold
    #[arg(long, value_name = "K=V", requires = "overwrite", value_parser = parse_tag)]
    tag: Vec<TagMatch>,
    /// Overwrite without asking
    #[arg(long, requires = "overwrite")]
    yes: bool,
    #[command(flatten)]
    pub(super) connect: Connect,
}

pub(super) async fn run(client: &Client, args: &Backfill) -> Result<(), Fail> {
    let map = map_with(client, &args.database).await?;
    let known = client.admin().definitions().await?;
    let id = database(&map, &args.database)?.id;
    let query = known.queries().find(|query| query.database == id && query.name == args.name);
    let query = query.ok_or_else(|| args.missing())?;
    let times = args.times(&known, query, &map)?;
    let (tally, failure) = match args.overwrite {
        true => overwrite(client, args, &known, query, times.clone()).await?,
        false => have_computed(client, args, query.id, times.clone()).await?,
    };
    let mut out = Output::new();
    if args.connect.json {
        let counts = tally.map(|tally| {
            let left_out = json!({
                "incomplete": tally.incomplete, "deleted": tally.deleted, "foreign": tally.foreign, "unrepeatable": tally.unrepeatable,
            });
            json!({"added": tally.added, "replaced": tally.replaced, "left_out": left_out})
        });
        let database = &args.database;
        let name = &args.name;
        out.json(&json!({"database": database, "name": name, "from": times.start, "to": times.end, "results": counts}))?;
    } else {
        let counts = tally
            .map(|tally| format!(": {} added, {} replaced", results(tally.added), tally.replaced));
        let name = shell_word(&args.name);
        out.line(&format!("computed the past windows of {name}{}", counts.unwrap_or_default()))?;
    }
    out.flush()?;
    args.explain(tally);
    if args.overwrite {
        name_followers(&known, query.id, times.clone(), &args.selection());
    }
    warn_of_retention(query, &map, times.start, known.now_ns);
    failure.map_or(Ok(()), |why| Err(Fail::failed(why)))
}

impl Backfill {
    fn selection(&self) -> Selection {
        Selection { measurements: self.measurement.clone(), tags: self.tag.clone() }
    }

    /// Refuses a selector that was meant for the source, because no result of the query has its name.
    fn check_selectors(&self, query: &ContinuousQuery) -> Result<(), Fail> {
        let query = Query::parse(&query.text).map_err(Fail::failed)?;
        let is_foreign = |name: &&String| !query.writes(query.target(), name, None);
        if let Some(name) = self.measurement.iter().find(is_foreign) {
            return Err(Fail::failed(format!(
                "this query writes no measurement {name:?}; --measurement names that of the results, and not that of the source"
            )));
        }
        if let Some(tag) = self.tag.iter().find(|tag| !query.keeps_tag(&tag.key)) {
            return Err(Fail::failed(format!(
                "this query does not group by {:?}; --tag selects results, and not the points of the source, so leave it out",
                String::from_utf8_lossy(&tag.key)
            )));
        }
        Ok(())
    }

    fn missing(&self) -> Fail {
        let Self { database, name, .. } = self;
        Fail::failed(format!(
            "database {database:?} has no continuous query {name:?}; 'quorate cq ls' lists them"
        ))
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
        // An unfinished backfill that covers these times goes on, because times such as "now" have moved since it began.
        let unfinished = query
            .backfill
            .filter(|backfill| !self.overwrite && known.runs.backfilled(query) < Some(backfill.to));
        let covering = unfinished.filter(|backfill| {
            backfill.from <= from && to.map_or(backfill.to >= query.from, |to| to <= backfill.to)
        });
        Ok(covering.map_or(from..end, |backfill| backfill.from..backfill.to))
    }

    /// Says what was left out, and how to get it.
    fn explain(&self, tally: Option<Tally>) {
        let Some(Tally { incomplete, deleted, foreign, unrepeatable, .. }) = tally else {
            return tell(
                "warning: what the backfill has left out is not known until all nodes and gateways are upgraded",
            );
        };
        for (count, why) in [
            (incomplete, "whose source has lost points, by a deletion, its retention or a restore"),
            (deleted, "in times in which results were deleted"),
            (foreign, "in whose place the target has a value that this query has not written"),
            (
                unrepeatable,
                "in windows that have some, because this query cannot be computed twice; delete those, and then use --overwrite",
            ),
        ] {
            if count > 0 {
                tell(&format!("left out {} {why}", results(count)));
            }
        }
        if incomplete + deleted + foreign > 0 {
            let arguments =
                shell::arguments(&[&self.database, &self.name], "--overwrite --from T --to T");
            tell(&format!("to write them all the same: quorate cq backfill {arguments}"));
        }
    }

    fn bar(&self, template: &str) -> ProgressBar {
        let bar = if self.connect.json { ProgressBar::hidden() } else { ProgressBar::new(100) };
        animate(&bar, template);
        bar
    }
}

/// The command line that overwrites the selected results of a query. `connection` has further flags, each after a space.
pub(crate) fn overwrite_command(
    database: &str,
    name: &str,
    windows: &Range<i64>,
    selection: &Selection,
    connection: &str,
) -> String {
    let from = format_time(windows.start);
    let to = format_time(windows.end);
    let mut flags = format!("--overwrite --from {from} --to {to}");
    for measurement in &selection.measurements {
        flags += &option("--measurement", measurement);
    }
    flags += &tag_options(&selection.tags);
    flags += connection;
    format!("quorate cq backfill {}", shell::arguments(&[database, name], &flags))
}

/// The results of a query that a backfill corrects.
struct Corrected {
    query: Query,
    windows: Range<i64>,
    selection: Selection,
}

/// The windows and the results of `follower` that depend on corrected results, if it reads any.
fn dependent(corrected: &[Corrected], follower: &Query) -> Option<(Range<i64>, Selection)> {
    let read = corrected.iter().filter_map(|feeder| {
        let selection = feeder.selection.passed_on(&feeder.query, follower)?;
        Some((follower.schedule.affected(feeder.windows.clone()), selection))
    });
    read.reduce(|(all, selection), (windows, more)| {
        (all.start.min(windows.start)..all.end.max(windows.end), selection.widened(more))
    })
}

fn results(count: u64) -> String {
    format!("{count} result{}", if count == 1 { "" } else { "s" })
}

/// Prints the same command for each query that reads the results of this one, directly or through others. A deletion in all
/// policies has made their sources incomplete too, so they may not follow by themselves.
fn name_followers(known: &Definitions, id: u64, times: Range<i64>, selection: &Selection) {
    let parsed = known.queries().filter_map(|query| Some((query, Query::parse(&query.text).ok()?)));
    let (mut reached, mut others): (Vec<_>, Vec<_>) =
        parsed.partition(|(definition, _)| definition.id == id);
    while let Some(at) =
        others.iter().position(|(_, query)| reached.iter().any(|(_, source)| source.feeds(query)))
    {
        reached.push(others.remove(at));
    }
    let mut named = Vec::<Corrected>::new();
    while !reached.is_empty() {
        // Each query comes after those that feed it, unless they form a circle.
        let is_ready = |(_, query): &(_, Query)| {
            named.is_empty() || !reached.iter().any(|(_, source)| source.feeds(query))
        };
        let at = reached.iter().position(is_ready).unwrap_or(0);
        let (definition, query) = reached.remove(at);
        if definition.id == id {
            let windows = query.schedule.window(times.start).start..times.end;
            named.push(Corrected { query, windows, selection: selection.clone() });
        } else if let Some((windows, selection)) = dependent(&named, &query) {
            let command =
                overwrite_command(query.database(), &definition.name, &windows, &selection, "");
            let name = shell_word(&definition.name);
            tell(&format!("{name} builds on these results; to correct it too: {command}"));
            named.push(Corrected { query, windows, selection });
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
            "left out the windows that are older than the policy {:?} keeps results",
            policy.name
        ));
    }
}

/// What a backfill has done, if that is known, and why some of its windows have failed.
type Report = (Option<Tally>, Option<String>);

async fn overwrite(
    client: &Client,
    args: &Backfill,
    known: &Definitions,
    query: &ContinuousQuery,
    times: Range<i64>,
) -> Result<Report, Fail> {
    args.check_selectors(query)?;
    let selection = args.selection();
    let work =
        Overwrite::selected(client, known, query, times, &selection).await.map_err(Fail::failed)?;
    let run = async |writes, doing: &str| {
        let bar = args.bar(&format!("{doing} {{wide_bar}} {{pos}}%"));
        let lines = Throttle::new(LINE_GAP, LINE_GAP);
        let show = |percent| {
            bar.set_position(percent);
            if bar.is_hidden() && lines.allows() {
                tell(&format!("{doing}: {percent}%"));
            }
        };
        let outcome = work.run(writes, show).await;
        bar.finish_and_clear();
        outcome.map_err(|why| {
            Fail::failed(format!("{doing} has stopped: {why}; the same command starts it again"))
        })
    };
    let Tally { added, replaced, .. } = run(false, "counting").await?.tally;
    tell(&format!(
        "this would replace {} and add {added}, from the points that the source has now; replaced values are gone for good",
        results(replaced)
    ));
    if added + replaced > 0 && !args.yes {
        confirm(&args.name)?;
    }
    // Without a confirmation nothing is written, not even a result that has changed since it was counted.
    let Outcome { tally, failures } = run(added + replaced > 0, "computing").await?;
    Ok((
        Some(tally),
        failures.into_values().next().map(|why| format!("some windows have failed: {why}")),
    ))
}

/// Asks the gateway for a backfill, and waits for it.
async fn have_computed(
    client: &Client,
    args: &Backfill,
    id: u64,
    times: Range<i64>,
) -> Result<Report, Fail> {
    let admin = client.admin();
    let Range { start: from, end: to } = times;
    let database = args.database.clone();
    let name = args.name.clone();
    admin.define(Edit::Backfill { database, name, from, to }).await?;
    let mut known = admin.definitions().await?;
    let bar = args.bar("computing {wide_bar} {pos}%");
    let [lines, warnings] = [(); 2].map(|()| Throttle::new(LINE_GAP, LINE_GAP));
    loop {
        let query = known.queries().find(|query| query.id == id).ok_or_else(|| args.missing())?;
        let asked = query.backfill.filter(|backfill| (backfill.from, backfill.to) == (from, to));
        let (asked, done) = asked.zip(known.runs.backfilled(query)).ok_or_else(|| {
            Fail::failed("another backfill of this query has taken the place of this one")
        })?;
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
            return Ok((state.map(|state| state.backfill.1), failure));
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
        tokio::time::sleep(POLL).await;
        if let Err(error) = admin.update_definitions(&mut known, LINE_GAP).await {
            bar.suspend(|| tell(&format!("warning: the progress is unknown: {error}")));
        }
    }
}

/// The state of a query from a node that has this progress of its backfill. Earlier versions store none.
async fn final_state(client: &Client, id: u64, backfilled: (u64, i64)) -> Option<QueryState> {
    let mut answers = client.admin().checkpoints(LINE_GAP);
    while let Some((runs, checkpoint)) = answers.next().await {
        if runs.of(id).is_some_and(|progress| progress.backfilled == Some(backfilled)) {
            return checkpoint.of(id).filter(|state| state.backfill.0 == backfilled.0).cloned();
        }
    }
    None
}
