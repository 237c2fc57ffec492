//! What `quorate rewrite` and `quorate delete --where` show and ask. `quorate_rewrite` has
//! their rules.
//!
//! Invariant: a dry run shows what the question on a terminal shows. Each printed command can be
//! pasted into a shell.

use std::{
    collections::BTreeSet,
    io::IsTerminal,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{Client, Env, read::Condition};
use quorate_memory::MutexExt;
use quorate_rewrite::{Change, Choices, Error, Followers, Job, Mend, Outcome, Preview, Roots};
use rustix::fs::{Access, access};
use serde_json::{Value, json};

use super::{
    ExecutionFlags, SelectorFlags,
    advice::{connection, rerun_command, section},
    check_names, check_slips, describe,
};
use crate::{
    confirm::confirm,
    cq::advice::{AdviceTense, add_results, conversion_command, result_lines},
    fail::Fail,
    host::HostDirectory,
    output::print_result,
    progress::{LineThrottle, animate},
    table::{Table, count, grouped},
    tell, tell_with_help, user_directories,
};

/// The time between two lines of progress where there is no bar.
const LINE_GAP: Duration = Duration::from_secs(10);

// The options of the commands that save what they change.
#[derive(Args, Debug)]
pub(super) struct SavedRunFlags {
    /// Save the old values below this directory [default: in $QUORATE_DIR, $XDG_STATE_HOME or
    /// ~/.local/state]
    #[arg(long, value_name = "DIR")]
    save_in: Option<PathBuf>,
    /// Run a finished command once more; scaling a value again needs the number of the new run
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    again: Option<u32>,
    /// Continue if values have changed since they were saved, and leave those as they are
    #[arg(long)]
    keep_changed: bool,
}

impl SavedRunFlags {
    pub(super) const fn is_given(&self) -> bool {
        self.save_in.is_some() || self.again.is_some() || self.keep_changed
    }

    fn roots(&self) -> Result<Roots, Fail> {
        let usual = usual_roots();
        let chosen = self.save_in.as_ref().or(usual.first()).cloned();
        let chosen = chosen
            .ok_or_else(|| Fail::usage("name a directory for the old values with --save-in"))?;
        Ok(Roots { chosen, usual })
    }
}

/// The same command must find its files from any directory. In a container, only the node's
/// directory outlives it.
pub(crate) fn usual_roots() -> Vec<PathBuf> {
    let of_home = user_directories::state().map(|state| state.join("mends"));
    let is_writable = |root: &PathBuf| {
        root.parent().is_some_and(|parent| access(parent, Access::WRITE_OK).is_ok())
    };
    let of_host = HostDirectory::from_env().ok().and_then(|host| host.mends()).filter(is_writable);
    of_host.into_iter().chain(of_home).collect()
}

pub(super) struct RewriteConsole<'a> {
    env: &'a Env,
    procedure: &'a ExecutionFlags,
    saving: &'a SavedRunFlags,
    choices: Choices,
    bar: ProgressBar,
    lines: LineThrottle,
    /// The steps that have had a line.
    steps: Mutex<BTreeSet<&'static str>>,
}

impl<'a> RewriteConsole<'a> {
    pub(super) fn new(
        env: &'a Env,
        procedure: &'a ExecutionFlags,
        saving: &'a SavedRunFlags,
        choices: Choices,
    ) -> Self {
        let choices = Choices {
            dry_run: procedure.dry_run,
            again: saving.again,
            keep_changed: saving.keep_changed,
            ..choices
        };
        let bar = ProgressBar::new(0);
        let lines = LineThrottle::new(LINE_GAP, LINE_GAP);
        bar.finish_and_clear();
        Self { env, procedure, saving, choices, bar, lines, steps: Mutex::default() }
    }

    /// Rewrites the selected values, or deletes them if there is no change.
    pub(super) async fn run(
        &self,
        database: &str,
        selectors: &SelectorFlags,
        change: Option<Change>,
    ) -> Result<(), Fail> {
        let query = selectors.query(database, self.env.clock.wall_ns())?;
        let typed = selectors.scope.query(database, 0);
        let (verb, done) =
            if change.is_some() { ("rewrite", "rewrote") } else { ("delete", "deleted") };

        let job = Job {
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
            ..Job::all(database)
        };

        let matching = if job.filter.is_some() { " that match --where" } else { "" };
        let what = describe::values(&query) + matching;
        let roots = self.saving.roots()?;
        self.procedure.check_not_everything(selectors, verb)?;
        let progress = |step, done, total| self.progress(step, done, total);

        let work = async |client: &Client| {
            let mut mend =
                self.finish_step(Mend::open(client, job, &roots, self.choices, &progress).await)?;
            if mend.is_new() {
                check_names(&client.map(), &query)?;
                for field in selectors.filter.iter().flat_map(Condition::fields) {
                    check_names(&client.map(), &query.clone().field(field))?;
                }
                check_slips(client, &query, selectors).await?;
            } else {
                tell(&format!(
                    "continuing an unfinished run, which may have changed values; all are saved in {}",
                    mend.directory().display()
                ));
            }

            let preview = self.finish_step(mend.survey().await)?;
            let Some(shown) =
                self.preview_and_confirm(&mend, &preview, &format!("{verb} {what}")).await?
            else {
                return Ok(());
            };

            self.finish_step(mend.begin(&preview).await)?;
            let undo = mend.undo_command() + &connection();
            tell_with_help(
                &format!("the old values are saved in {}", mend.directory().display()),
                &[
                    "after an interruption, the same command continues",
                    &format!("to undo the change, run: {undo}"),
                ],
            );
            let outcome = self.finish_step(mend.apply().await)?;
            self.show_done(&mend, done, &outcome, shown, Some(undo))
        };

        self.procedure.connect.with(self.env, work).await
    }

    pub(super) async fn undo(&self, directory: &Path) -> Result<(), Fail> {
        let progress = |step, done, total| self.progress(step, done, total);
        let work = async |client: &Client| {
            let usual = usual_roots();
            let mut mend = self.finish_step(
                Mend::reopen(client, directory, &usual, self.choices, &progress).await,
            )?;
            let what = format!(
                "restore {} of {:?}, and remove the values that replaced them",
                if mend.job().backfill.is_some() { "results" } else { "values" },
                mend.job().database
            );
            let mut preview = Preview::default();
            preview.results = self.finish_step(mend.plan_undo().await)?;
            if self.choices.dry_run {
                preview.obstacles.extend(mend.check_undo().await.err());
            }
            let Some(shown) = self.preview_and_confirm(&mend, &preview, &what).await? else {
                return Ok(());
            };
            tell("after an interruption, the same command continues the undo");
            let outcome = self.finish_step(mend.undo().await)?;
            self.show_done(&mend, "restored", &outcome, shown, None)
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
    fn finish_step<T>(&self, result: Result<T, Error>) -> Result<T, Fail> {
        self.bar.finish_and_clear();
        result.map_err(|error| explain_mend(&error))
    }

    /// Shows what would happen. If the command goes on, returns the same as JSON.
    async fn preview_and_confirm(
        &self,
        mend: &Mend<'_>,
        preview: &Preview,
        what: &str,
    ) -> Result<Option<Value>, Fail> {
        let followers = self.finish_step(mend.followers().await)?;
        let text = in_words(mend, preview, &followers, what);
        let json = as_json(mend, preview, &followers);

        let has_nothing_to_do = mend.is_empty() && preview.obstacles.is_empty();
        if self.choices.dry_run || has_nothing_to_do {
            self.print(&json, &[text, "nothing was changed".to_owned()])?;
            return self.finish_step(preview.check()).map(|()| None);
        }

        // A flag that resolves an obstacle may decide on results too.
        if !preview.obstacles.is_empty() {
            for line in result_lines(&preview.results, AdviceTense::Planned) {
                tell(&line);
            }
        }
        self.finish_step(preview.check())?;
        if !self.procedure.yes && std::io::stdin().is_terminal() {
            tell(&text);
            confirm("yes")?;
        } else {
            for note in &preview.notes {
                tell(&format!("note: {note}"));
            }
        }
        Ok(Some(json))
    }

    fn show_done(
        &self,
        mend: &Mend<'_>,
        verb: &str,
        outcome: &Outcome,
        mut json: Value,
        undo: Option<String>,
    ) -> Result<(), Fail> {
        let Outcome { left, unwritten, .. } = *outcome;
        let values = |number: u64| count(number as usize, "value", "values");
        let total = mend.saved_values();
        let saved = mend.directory().to_string_lossy();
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
                ""
            } else {
                "; once the senders are corrected, repeat the command with --again"
            };
            lines.push(format!("left {}, skipped or newly arrived{advice}", values(left)));
        }

        let advice = &outcome.advice;
        let reruns: Vec<String> = advice.reruns.iter().map(rerun_command).collect();
        let conversions: Vec<String> = advice.conversions.iter().map(conversion_command).collect();
        lines.extend(result_lines(&advice.results, AdviceTense::Done));
        lines.extend(section(
            "to scale what senders have written since; if you correct them later, give that time as --to:",
            &reruns,
        ));
        lines.extend(section(
            "to convert the results of continuous queries, which store nothing until then:",
            &conversions,
        ));
        lines.extend(section("to undo this:", undo.as_slice()));

        add_results(&mut json, &advice.results);
        json["rewrites"] = json!(reruns);
        json["conversions"] = json!(conversions);
        json["saved"] = json!(saved);
        json["undo"] = json!(undo);
        json["left"] = json!(left);
        json["unwritten"] = json!(unwritten);
        self.print(&json, &lines)
    }

    fn print(&self, json: &Value, lines: &[String]) -> Result<(), Fail> {
        print_result(self.procedure.connect.json, json, &lines.join("\n"))
    }
}

fn in_words(mend: &Mend<'_>, preview: &Preview, followers: &Followers, what: &str) -> String {
    let mut lines = vec![format!("this would {what}")];
    let mut table = Table::new(&["policy", "measurement", ">series", ">values"]);
    for counts in mend.counts() {
        table.row([
            counts.policy.clone(),
            counts.measurement.clone(),
            grouped(counts.series),
            grouped(counts.values),
        ]);
    }
    let is_empty = mend.is_empty();
    if is_empty {
        lines.push("there is no value to change".to_owned());
    } else if mend.counts().is_empty() {
        lines.push(format!(
            "the backfill has saved {}",
            count(mend.saved_values() as usize, "result", "results")
        ));
    } else {
        lines.push(table.render().trim_end().to_owned());
    }

    for example in &preview.examples {
        let after = example.after.as_deref().unwrap_or("(deleted)");
        lines.push(format!("before  {}\nafter   {after}", example.before));
    }
    if preview.records > 0 {
        lines.push(format!(
            "it takes {}",
            count(preview.records, "deletion record", "deletion records")
        ));
    }

    for name in &followers.readers {
        lines.push(format!("the continuous query {name:?} reads these values"));
    }
    for name in &followers.writers {
        lines.push(format!("the continuous query {name:?} writes these values"));
    }
    for name in &followers.subscriptions {
        lines.push(format!(
            "the subscription {name:?} forwards the writes to its policy, but not deletions"
        ));
    }

    lines.extend(result_lines(&preview.results, AdviceTense::Planned));
    lines.extend(preview.notes.iter().map(|note| format!("note: {note}")));
    if !is_empty {
        let warning = "programs that write past timestamps, such as imports and replayed buffers, must be \
             stopped first";
        lines.push(warning.to_owned());
    }
    lines.join("\n")
}

/// The failure of a rewrite, a deletion with `--where` or a backfill, with its advice.
pub(crate) fn explain_mend(error: &Error) -> Fail {
    Fail::failed(error).advise(error.advice().to_vec())
}

fn as_json(mend: &Mend<'_>, preview: &Preview, followers: &Followers) -> Value {
    let counts = mend.counts().iter().map(|counts| {
        json!({"policy": counts.policy, "measurement": counts.measurement, "series": counts.series, "values": counts.values})
    });
    let examples = preview
        .examples
        .iter()
        .map(|example| json!({"before": example.before, "after": example.after}));
    let obstacles: Vec<String> = preview.obstacles.iter().map(Error::with_advice).collect();
    let mut json = json!({
        "counts": counts.collect::<Value>(), "examples": examples.collect::<Value>(), "records": preview.records,
        "notes": preview.notes, "obstacles": obstacles, "subscriptions": followers.subscriptions,
        "queries": followers.readers, "writing_queries": followers.writers,
        "rewrites": [], "conversions": [],
    });
    add_results(&mut json, &preview.results);
    json
}
