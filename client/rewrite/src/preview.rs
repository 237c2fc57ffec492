//! The preview that `quorate rewrite` shows before it changes anything: examples, notes, and
//! *obstacles*, which are reasons not to begin, with the flags that resolve them. The *survey*
//! fills the preview while it reads the selected values.
//!
//! Invariant: a problem in the data (a `ValueProblem`) is an obstacle unless a flag says how to
//! handle it. A run can be resumed only with the flags that resolved its problems.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Error, Mend, OnConflict, QueryReport, Result,
    job::RewriteProcedure,
    points::{SeriesField, TimedValue},
    repeat,
};

/// The findings of a survey, apart from the [`Counts`](super::Counts).
#[derive(Debug, Default)]
pub struct Preview {
    /// Some of the values that change.
    pub examples: Vec<Example>,
    /// The number of deletion records that the mend is expected to add.
    pub records: usize,
    /// Notes that the user should read before confirming.
    pub notes: Vec<String>,
    /// The reasons why the mend must not begin. Each names the flag that resolves it.
    pub obstacles: Vec<Error>,
    /// What happens to the results of continuous queries.
    pub results: Vec<QueryReport>,
    /// The total size of the expected deletion records, in bytes.
    pub(super) deletion_record_bytes: usize,
    pub(super) is_resumed: bool,
    findings: BTreeMap<ValueProblem, ProblemTally>,
    /// The kinds of the obstacles that are listed once, however many series have them.
    listed_obstacle_kinds: BTreeSet<&'static str>,
}

/// A value as a line, before and after.
#[derive(Debug)]
pub struct Example {
    /// The stored value.
    pub before: String,
    /// The new value, if there is one.
    pub after: Option<String>,
}

/// A problem with a single value, which may need a decision by the user. State files store the
/// variants by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum ValueProblem {
    /// An earlier run has scaled it.
    Scaled,
    /// An earlier run may have scaled it.
    Unclear,
    /// It is a result that may have been computed from scaled values.
    Recomputed,
    /// It is a result that its query, or a command for it, has computed from scaled values.
    Corrected,
    /// The retention of the target would drop it.
    Expired,
    /// Its own policy has kept it beyond the retention, and accepts no write at its time.
    Outlived,
    /// It cannot be converted.
    Invalid,
    /// It would lose digits in the target's type.
    Inexact,
    /// A value of another series has the same target and time.
    Merged,
    /// The target already has a different value at its time.
    Taken,
}

/// For each problem of a run, the flag that has resolved it.
pub(super) type ProblemDecisions = BTreeMap<ValueProblem, String>;

/// The count, an example and the time range of the values that have one problem.
#[derive(Debug)]
struct ProblemTally {
    count: u64,
    example: String,
    first: i64,
    last: i64,
}

/// A flag that resolves a problem.
struct RemedyFlag {
    flag: String,
    /// The flag's effect on the values, as the end of a sentence that begins with the flag.
    effect: &'static str,
    is_given: bool,
}

impl RemedyFlag {
    fn offer(&self) -> String {
        format!("{} {}", self.flag, self.effect)
    }
}

impl ValueProblem {
    const fn description(self) -> &'static str {
        match self {
            Self::Scaled => "came from an earlier command that has scaled them",
            Self::Unclear => {
                "may be scaled already, because an earlier command scaled the same data or its \
                 source before a rename or a restore"
            }
            Self::Recomputed => {
                "came from a continuous query after an earlier command had scaled its source"
            }
            Self::Corrected => {
                "will not be scaled, because their continuous query has recomputed them from \
                 scaled points"
            }
            Self::Expired => "would be dropped by the target's retention policy",
            Self::Outlived => "outlived the retention, and will expire under the old name",
            Self::Invalid => "cannot be converted",
            Self::Inexact => "would lose digits in the type of the target, which --as sets",
            Self::Merged => "would collide with a value of another series that has the same target",
            Self::Taken => {
                "would collide with a different value that the target has at the same timestamp"
            }
        }
    }
}

impl Preview {
    /// Records that a value has this problem.
    pub(super) fn record_problem(
        &mut self,
        problem: ValueProblem,
        track: &SeriesField,
        timed: &TimedValue,
    ) {
        let time = timed.time;
        let new = || ProblemTally { count: 0, example: track.show(timed), first: time, last: time };
        let finding = self.findings.entry(problem).or_insert_with(new);
        finding.count += 1;
        finding.first = finding.first.min(time);
        finding.last = finding.last.max(time);
    }

    pub(super) fn count(&self, problem: ValueProblem) -> u64 {
        self.findings.get(&problem).map_or(0, |finding| finding.count)
    }

    /// Adds an obstacle, unless an obstacle of the same kind is listed already.
    pub(super) fn add_obstacle(&mut self, kind: &'static str, why: Error) {
        if self.listed_obstacle_kinds.insert(kind) {
            self.obstacles.push(why);
        }
    }

    /// Fails if there are obstacles.
    pub fn check(&self) -> Result<()> {
        if !self.obstacles.is_empty() {
            return Err(Error::before_any_change(&self.obstacles, self.is_resumed));
        }
        Ok(())
    }
}

impl Mend<'_> {
    /// Turns each problem into a note if a flag has resolved it or it needs no flag, and otherwise
    /// into an obstacle.
    pub(super) fn report_troubles(&mut self, preview: &mut Preview) {
        for (&problem, finding) in &preview.findings {
            let ProblemTally { count, example, first, last } = finding;
            let plural = if *count == 1 { "" } else { "s" };
            let found =
                format!("{count} value{plural} {}, such as {example}", problem.description());

            let remedies = self.remedies(problem);
            if let Some(given) = remedies.iter().find(|remedy| remedy.is_given) {
                preview.notes.push(format!("{found}; {}", given.offer()));
                self.state.decisions.get_or_insert_default().insert(problem, given.flag.clone());
                continue;
            }
            if remedies.is_empty() {
                preview.notes.push(found);
                continue;
            }

            let mut obstacle = Error::new(found);
            if matches!(
                problem,
                ValueProblem::Scaled | ValueProblem::Unclear | ValueProblem::Recomputed
            ) {
                let way = match self.job().procedure() {
                    RewriteProcedure::Retype(_) => {
                        "change the type without --scale, and then scale other times"
                    }
                    _ => "choose other times with --from and --to",
                };
                let first = exact_date(*first);
                let last = exact_date(*last);
                obstacle =
                    obstacle.help(format!("those values lie from {first} to {last}, so {way}"));
            }
            preview
                .obstacles
                .push(remedies.iter().map(RemedyFlag::offer).fold(obstacle, Error::help));
        }
    }

    /// Adds an obstacle if results collide in a window that is not computed again, unless a flag
    /// decides. The reports on their queries list them.
    pub(super) fn report_conflicting_results(&mut self, preview: &mut Preview) {
        if !self.has_conflicting_results() {
            return;
        }

        let remedies = self.remedies(ValueProblem::Taken);
        if let Some(given) = remedies.into_iter().find(|remedy| remedy.is_given) {
            self.state.decisions.get_or_insert_default().insert(ValueProblem::Taken, given.flag);
            return;
        }
        preview.obstacles.push(
            Error::new("results of a continuous query would collide, and are not computed again")
                .help("--on-conflict skip leaves them as they are")
                .help("--on-conflict overwrite keeps one of the two results and does not add them"),
        );
    }

    /// Adds an obstacle if the saved values depend on flags that this command lacks or contradicts.
    pub(super) fn check_same_decisions(&self, preview: &mut Preview) -> Result<()> {
        let decisions = match &self.state.decisions {
            Some(decisions) => decisions.clone(),
            None => self.decisions_by_files()?,
        };
        let mut lacking = BTreeSet::new();
        for (problem, flag) in decisions {
            let given = self.remedies(problem).into_iter().find(|remedy| remedy.is_given);
            if given.is_none_or(|given| given.flag != flag) {
                lacking.insert(flag);
            }
        }
        if !lacking.is_empty() {
            let flags: Vec<String> = lacking.into_iter().collect();
            preview.obstacles.push(
                Error::new(format!("this run was started with {}", flags.join(" and "))).help(
                    format!(
                        "continue with the same choice, or undo the run with '{}' and begin again",
                        self.undo_command()
                    ),
                ),
            );
        }
        Ok(())
    }

    /// Infers the decisions of a run of 0.1.7, whose state does not record them. Its files reveal
    /// `--on-conflict overwrite`, the decision that destroys values.
    fn decisions_by_files(&self) -> Result<ProblemDecisions> {
        let mut decisions = ProblemDecisions::new();
        if self.job().procedure() != RewriteProcedure::Relocate || self.job().change.is_none() {
            return Ok(decisions);
        }
        for piece in &self.state.pieces {
            let saved = self.journal.files.load(piece)?;
            let has_merged = saved.after.points.count() < saved.before.points.count();
            if has_merged || !saved.replaced.points.missing_in(&saved.after.points).is_empty() {
                decisions.insert(ValueProblem::Taken, "--on-conflict overwrite".to_owned());
                break;
            }
        }
        Ok(decisions)
    }

    /// Returns the flags that can resolve a problem. If the user has given several, the first one
    /// applies.
    fn remedies(&self, problem: ValueProblem) -> Vec<RemedyFlag> {
        let choices = self.choices;
        let is_retype = matches!(self.job().procedure(), RewriteProcedure::Retype(_));
        let remedy =
            |flag: &str, effect, is_given| RemedyFlag { flag: flag.to_owned(), effect, is_given };
        let skips = if is_retype {
            "removes them, and keeps them only in the saved file"
        } else {
            "leaves them as they are"
        };
        let skip_invalid = remedy("--skip-invalid", skips, choices.skip_invalid);

        // Only `--again` with a number allows a second scaling. The first run counts as number 1.
        let given_number = choices.again.filter(|number| *number > 0);
        let next_number = repeat::next_number(&self.others, &self.state).max(2);
        let again = remedy(
            &format!("--again={}", given_number.unwrap_or(next_number)),
            "scales them once more",
            given_number.is_some(),
        );

        match problem {
            ValueProblem::Scaled | ValueProblem::Recomputed if !is_retype => {
                vec![remedy("--skip-scaled", skips, choices.skip_scaled), again]
            }
            // A change of type drops the field, so it cannot skip values. It must not scale the
            // values that the user wants skipped.
            ValueProblem::Scaled | ValueProblem::Recomputed if choices.skip_scaled => {
                vec![RemedyFlag {
                    effect: "without --skip-scaled scales them once more",
                    is_given: false,
                    ..again
                }]
            }
            ValueProblem::Scaled | ValueProblem::Recomputed | ValueProblem::Unclear => vec![again],
            ValueProblem::Expired => vec![remedy("--skip-expired", skips, choices.skip_expired)],
            ValueProblem::Outlived | ValueProblem::Corrected => Vec::new(),
            ValueProblem::Invalid => vec![skip_invalid],
            ValueProblem::Inexact => {
                vec![remedy("--round", "rounds them", choices.round), skip_invalid]
            }
            ValueProblem::Merged | ValueProblem::Taken => vec![
                remedy("--on-conflict skip", skips, choices.on_conflict == Some(OnConflict::Skip)),
                remedy(
                    "--on-conflict overwrite",
                    "writes them over the others",
                    choices.on_conflict == Some(OnConflict::Overwrite),
                ),
            ],
        }
    }
}

fn exact_date(ns: i64) -> String {
    quorate_influxql::dates::format(ns)
}
