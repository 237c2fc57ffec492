//! What `quorate rewrite` and `quorate delete --where` show and ask. `quorate_loader::mend` has their rules.
//!
//! Invariant: a dry run shows what the question on a terminal shows. Each printed command can be pasted into a shell.

use std::{
    collections::BTreeSet,
    env,
    io::IsTerminal,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{Client, Env, read::Condition};
use quorate_loader::mend::{Change, Choices, Followers, Job, Mend, Outcome, Preview};
use quorate_memory::MutexExt;
use quorate_protocol::name::shell_word;
use rustix::fs::{Access, access};
use serde_json::{Value, json};

use super::{Procedure, Selectors, check_names, check_slips, describe};
use crate::{
    confirm::confirm,
    fail::Fail,
    host::Host,
    output::Output,
    progress::{Throttle, animate},
    table::{Table, count, grouped},
    tell,
    time::format_time,
};

/// The time between two lines of progress where there is no bar.
const LINE_GAP: Duration = Duration::from_secs(10);

// The options of the commands that save what they change.
#[derive(Args, Debug)]
pub(super) struct Saving {
    /// Save the old values below this directory [default: in $QUORATE_DIR, $XDG_STATE_HOME or ~/.local/state]
    #[arg(long, value_name = "DIR")]
    save_in: Option<PathBuf>,
    /// Run a finished command once more; scaling in place needs the number of the new run
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    again: Option<u32>,
    /// Go on if values have changed since they were saved, and leave those as they are
    #[arg(long)]
    keep_changed: bool,
}

impl Saving {
    pub(super) const fn is_given(&self) -> bool {
        self.save_in.is_some() || self.again.is_some() || self.keep_changed
    }

    /// The same command must find its files from any directory. In a container, only the node's directory outlives it.
    /// Returns the place for a new run, and the usual places.
    fn roots(&self) -> Result<(PathBuf, Vec<PathBuf>), Fail> {
        let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let home =
            absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")));
        let of_home = home.map(|it| it.join("quorate/mends"));
        let is_writable =
            |it: &PathBuf| it.parent().is_some_and(|it| access(it, Access::WRITE_OK).is_ok());
        let of_host = Host::from_env().ok().and_then(|it| it.mends()).filter(is_writable);
        let usual = Vec::from_iter(of_host.into_iter().chain(of_home));
        let root = self.save_in.as_ref().or(usual.first()).cloned();
        root.map(|it| (it, usual))
            .ok_or_else(|| Fail::usage("name a directory for the old values with --save-in"))
    }
}

pub(super) struct Command<'a> {
    env: &'a Env,
    procedure: &'a Procedure,
    saving: &'a Saving,
    choices: Choices,
    bar: ProgressBar,
    lines: Throttle,
    /// The steps that have had a line.
    steps: Mutex<BTreeSet<&'static str>>,
}

impl<'a> Command<'a> {
    pub(super) fn new(
        env: &'a Env,
        procedure: &'a Procedure,
        saving: &'a Saving,
        choices: Choices,
    ) -> Self {
        let choices = Choices {
            dry_run: procedure.dry_run,
            again: saving.again,
            keep_changed: saving.keep_changed,
            ..choices
        };
        let (bar, lines) = (ProgressBar::new(0), Throttle::new(LINE_GAP, LINE_GAP));
        bar.finish_and_clear();
        Self { env, procedure, saving, choices, bar, lines, steps: Mutex::default() }
    }

    /// Rewrites the selected values, or deletes them if there is no change.
    pub(super) async fn run(
        &self,
        database: &str,
        selectors: &Selectors,
        change: Option<Change>,
    ) -> Result<(), Fail> {
        let (query, typed) = (
            selectors.query(database, self.env.clock.wall_ns())?,
            selectors.scope.query(database, 0),
        );
        let (verb, done) =
            if change.is_some() { ("rewrite", "rewrote") } else { ("delete", "deleted") };
        let job = Job {
            database: database.to_owned(),
            policy: selectors.rp.clone(),
            measurement: selectors.measurement.clone(),
            field: selectors.field.clone(),
            tags: match query.condition.clone() {
                Condition::All(parts) => parts,
                other => vec![other],
            },
            filter: selectors.filter.clone(),
            times: query.from..query.to,
            typed_times: typed.from..typed.to,
            change,
        };
        let matching = if job.filter.is_some() { " that match --where" } else { "" };
        let (what, (root, usual)) = (describe::values(&query) + matching, self.saving.roots()?);
        self.procedure.check_not_everything(selectors, verb)?;
        let progress = |step, done, total| self.progress(step, done, total);
        let work = async |client: &Client| {
            let mut mend = self
                .ended(Mend::open(client, job, (&root, &usual), self.choices, &progress).await)?;
            if mend.is_new() {
                check_names(&client.map(), &query)?;
                for field in selectors.filter.iter().flat_map(Condition::fields) {
                    check_names(&client.map(), &query.clone().field(field))?;
                }
                check_slips(client, &query, selectors.numeric_start()).await?;
            } else {
                tell(&format!(
                    "continuing an unfinished run, which may have changed values; all are saved in {}",
                    mend.directory().display()
                ));
            }
            let preview = self.ended(mend.survey().await)?;
            let Some(shown) = self.ask(&mend, &preview, &format!("{verb} {what}")).await? else {
                return Ok(());
            };
            let outcome = self.ended(mend.apply(&preview).await)?;
            self.show_done(&mend, done, outcome, shown, Some(mend.undo_command() + &connection()))
        };
        self.procedure.connect.with(self.env, work).await
    }

    pub(super) async fn undo(&self, directory: &Path) -> Result<(), Fail> {
        let progress = |step, done, total| self.progress(step, done, total);
        let work = async |client: &Client| {
            let mut mend =
                self.ended(Mend::reopen(client, directory, self.choices, &progress).await)?;
            let what = format!(
                "restore values of {:?}, and remove those that were written for them",
                mend.job().database
            );
            let Some(shown) = self.ask(&mend, &Preview::default(), &what).await? else {
                return Ok(());
            };
            let outcome = self.ended(mend.undo().await)?;
            self.show_done(&mend, "restored", outcome, shown, None)
        };
        self.procedure.connect.with(self.env, work).await
    }

    fn progress(&self, step: &'static str, done: u64, total: u64) {
        if self.bar.is_finished() {
            self.bar.reset();
            animate(&self.bar, "{msg:9} {wide_bar} {human_pos}/{human_len} values");
        }
        self.bar.set_message(step);
        self.bar.set_length(total);
        self.bar.set_position(done);
        let is_first = !self.choices.dry_run && self.steps.locked().insert(step);
        if self.bar.is_hidden() && total > 0 && (is_first || self.lines.allows()) {
            tell(&format!("{step}: {} of {} values", grouped(done), grouped(total)));
        }
    }

    /// Takes the bar away, so that text can follow.
    fn ended<T>(&self, result: Result<T, quorate_loader::mend::Error>) -> Result<T, Fail> {
        self.bar.finish_and_clear();
        result.map_err(Fail::failed)
    }

    /// Shows what would happen. If the command goes on, returns the same as JSON, and the backfills.
    async fn ask(
        &self,
        mend: &Mend<'_>,
        preview: &Preview,
        what: &str,
    ) -> Result<Option<(Value, Vec<String>)>, Fail> {
        let followers = self.ended(mend.followers().await)?;
        let (text, json) =
            (in_words(mend, preview, &followers, what), as_json(mend, preview, &followers));
        if self.choices.dry_run || mend.counts().is_empty() && preview.obstacles.is_empty() {
            self.print(&json, &[text, "nothing was changed".to_owned()])?;
            return self.ended(preview.check()).map(|()| None);
        }
        self.ended(preview.check())?;
        if !self.procedure.yes && std::io::stdin().is_terminal() {
            tell(&text);
            confirm("yes")?;
        } else {
            preview.notes.iter().for_each(|it| tell(&format!("note: {it}")));
        }
        Ok(Some((json, backfills(&followers))))
    }

    fn show_done(
        &self,
        mend: &Mend<'_>,
        verb: &str,
        Outcome { left, unwritten }: Outcome,
        (mut json, backfills): (Value, Vec<String>),
        undo: Option<String>,
    ) -> Result<(), Fail> {
        let values = |number: u64| count(number as usize, "value", "values");
        let (total, saved) = (
            mend.counts().iter().map(|it| it.values).sum::<u64>(),
            mend.directory().to_string_lossy(),
        );
        let mut lines = vec![format!(
            "{verb} {}; a copy stays in {saved}",
            values(total.saturating_sub(unwritten))
        )];
        if unwritten > 0 {
            lines.push(format!(
                "did not write {}: skipped, expired, or changed by somebody else",
                values(unwritten)
            ));
        }
        if left > 0 {
            let advice = if mend.job().scales_in_place() {
                "--again, --skip-scaled, and the time of the correction as --to"
            } else {
                "--again"
            };
            lines.push(format!("left {}, skipped or newly arrived; once the senders are corrected, repeat the command with {advice}", values(left)));
        }
        if !backfills.is_empty() {
            lines.push("to correct the results of continuous queries:".to_owned());
            lines.extend(backfills.iter().map(|it| format!("  {it}")));
        }
        lines.extend(undo.iter().map(|it| format!("to undo this:\n  {it}")));
        (json["saved"], json["undo"], json["backfills"]) =
            (json!(saved), json!(undo), json!(backfills));
        (json["left"], json["unwritten"]) = (json!(left), json!(unwritten));
        self.print(&json, &lines)
    }

    fn print(&self, json: &Value, lines: &[String]) -> Result<(), Fail> {
        let mut out = Output::new();
        if self.procedure.connect.json {
            out.json(json)?
        } else {
            out.line(&lines.join("\n"))?
        }
        out.flush()
    }
}

fn in_words(mend: &Mend<'_>, preview: &Preview, followers: &Followers, what: &str) -> String {
    let mut lines = vec![format!("this would {what}")];
    let mut table = Table::new(&["policy", "measurement", ">series", ">values"]);
    for it in mend.counts() {
        table.row([
            it.policy.clone(),
            it.measurement.clone(),
            grouped(it.series),
            grouped(it.values),
        ]);
    }
    let is_empty = mend.counts().is_empty();
    lines.push(if is_empty {
        "there is no value to change".to_owned()
    } else {
        table.render().trim_end().to_owned()
    });
    for (before, after) in &preview.examples {
        lines
            .push(format!("before  {before}\nafter   {}", after.as_deref().unwrap_or("(deleted)")));
    }
    if preview.records > 0 {
        lines.push(format!(
            "it takes {}",
            count(preview.records, "deletion record", "deletion records")
        ));
    }
    lines.extend(
        followers
            .queries
            .iter()
            .map(|it| format!("the continuous query {:?} reads these values", it.name)),
    );
    lines.extend(followers.subscriptions.iter().map(|it| {
        format!("the subscription {it:?} forwards what is written to its policy, but no deletion")
    }));
    lines.extend(preview.notes.iter().map(|it| format!("note: {it}")));
    lines.extend((!is_empty).then(|| {
        "senders of old times, such as imports and replayed buffers, must be stopped first"
            .to_owned()
    }));
    lines.join("\n")
}

fn as_json(mend: &Mend<'_>, preview: &Preview, followers: &Followers) -> Value {
    let counts = mend.counts().iter().map(|it| json!({"policy": it.policy, "measurement": it.measurement, "series": it.series, "values": it.values}));
    let examples = preview.examples.iter().map(|it| json!({"before": it.0, "after": it.1}));
    json!({
        "counts": Value::from_iter(counts), "examples": Value::from_iter(examples), "records": preview.records,
        "notes": preview.notes, "obstacles": preview.obstacles, "subscriptions": followers.subscriptions,
        "queries": Value::from_iter(followers.queries.iter().map(|it| &*it.name)),
    })
}

fn backfills(followers: &Followers) -> Vec<String> {
    let mut lines = Vec::new();
    for query in &followers.queries {
        let names = format!("{} {}", shell_word(&query.database), shell_word(&query.name));
        for times in &query.windows {
            let flags = format!(
                "--overwrite --from {} --to {}{}",
                format_time(times.start),
                format_time(times.end),
                connection()
            );
            lines.push(match query.database.starts_with('-') || query.name.starts_with('-') {
                true => format!("quorate cq backfill {flags} -- {names}"),
                false => format!("quorate cq backfill {names} {flags}"),
            });
        }
    }
    lines
}

/// The flags by which this command line names its cluster, so that a printed command reaches the same one.
fn connection() -> String {
    let (mut words, mut flags) =
        (env::args_os().map(|it| it.to_string_lossy().into_owned()), String::new());
    while let Some(word) = words.next() {
        let (flag, value) =
            word.split_once('=').map_or((&*word, None), |it| (it.0, Some(it.1.to_owned())));
        if ["--connect", "--certs", "--invite", "--translate"].contains(&flag) {
            flags += &format!(
                " {flag} {}",
                shell_word(&value.or_else(|| words.next()).unwrap_or_default())
            );
        }
    }
    flags
}
