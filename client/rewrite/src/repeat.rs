//! Decides whether a command resumes a saved run, begins a new run, or is refused as a repetition.
//!
//! Each `quorate rewrite` or `quorate delete --where` is saved on disk as a *run*. A repetition
//! matters because a second scaling would multiply the values again.
//!
//! Invariants: a command line that has finished is refused when it is typed again, unless it has a
//! bare `--again` and cannot scale a value twice. The module is pure.

use std::{path::PathBuf, sync::Arc};

use super::{
    Choices, Error, Job, date,
    job::RewriteProcedure,
    runs::SavedRun,
    state::{RewriteStage, RewriteState},
};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RepetitionVerdict {
    Begin,
    /// The command resumes the run in this directory.
    Continue(PathBuf),
    Refuse(Error),
}

/// Decides whether the `new` run may begin, given all saved runs.
pub(super) fn decide(
    runs: &[Arc<SavedRun>],
    new: &RewriteState,
    choices: Choices,
) -> RepetitionVerdict {
    let job = &new.job;

    // `own` has the runs of this database, and `same` those of them with an equivalent command.
    let own = runs.iter().filter(|run| run.state.owner == new.owner);
    let same = own.clone().filter(|run| run.state.job.is_same(job));

    if let Some(run) = same.clone().find(|run| run.state.stage == RewriteStage::Applying) {
        return RepetitionVerdict::Continue(run.files.directory.clone());
    }

    // A backfill gives the same results however often it runs.
    if job.backfill.is_some() {
        return RepetitionVerdict::Begin;
    }
    if let Some(run) = own.clone().find(|run| blocks_job(&run.state, job)) {
        return RepetitionVerdict::Refuse(
            Error::new(format!(
                "a command for these values stopped half-way at {}",
                date(run.state.at)
            ))
            .help(format!("repeat that command as it was typed, or run '{}'", run.undo_command())),
        );
    }

    // `--again=N` numbers each further run, so its command line is as safe to repeat as that of the
    // first run.
    let next = next_number(runs, new);
    let needs_number = job.scales_in_place() && !choices.skip_scaled;
    let is_allowed = match choices.again {
        None => false,
        Some(0) => !needs_number,
        Some(number) => number >= next,
    };

    // The user's number may also count scalings with other selectors, and scalings before a
    // restore.
    let scalings = runs.iter().filter(|run| run.state.job.scale().is_some()).count() as u32;
    let is_too_high = choices.again.is_some_and(|number| number > next.max(scalings + 1));

    let finished = same.clone().rfind(|run| run.state.stage == RewriteStage::Finished);
    if let Some(run) = finished.filter(|_| !is_allowed || is_too_high) {
        let flag = if needs_number {
            format!("--again={next} scales the same values")
        } else {
            "--again runs it".to_owned()
        };
        return RepetitionVerdict::Refuse(
            Error::new(format!("this command already ran, at {}", date(run.state.at)))
                .help(format!("{flag} once more, and '{}' undoes it", run.undo_command())),
        );
    }

    if is_too_high {
        let why = Error::new("this command has not run yet, or was undone");
        return RepetitionVerdict::Refuse(why.help("leave out --again"));
    }
    if choices.skip_scaled && !runs.iter().any(|run| run.state.job.scale() == job.scale()) {
        let why = Error::new("--skip-scaled finds no saved run that has scaled by this factor");
        return RepetitionVerdict::Refuse(
            why.help("name the directory of that run with --save-in"),
        );
    }
    RepetitionVerdict::Begin
}

/// The lowest number that `--again` can give the `new` run.
pub(super) fn next_number(runs: &[Arc<SavedRun>], new: &RewriteState) -> u32 {
    let finished = runs.iter().map(|run| &run.state).filter(|state| {
        state.owner == new.owner
            && state.stage == RewriteStage::Finished
            && state.job.is_same(&new.job)
    });

    // Each finished run has the number that `--again` gave it, or else the next free number.
    finished.fold(0, |last, state| state.again.max(last + 1)) + 1
}

/// Whether an unfinished run blocks `job`. It does if it has the same job and is half undone, or if
/// it has scaled or dropped only some of the values that `job` may select.
fn blocks_job(saved: &RewriteState, job: &Job) -> bool {
    if !matches!(saved.stage, RewriteStage::Applying | RewriteStage::Undoing) {
        return false;
    }
    let is_half_applied = match saved.job.procedure() {
        RewriteProcedure::Relocate => false,
        RewriteProcedure::Overwrite => true,
        // An unfinished undo does not block other commands, because the user may need one to move a
        // sender's new values away.
        RewriteProcedure::Retype(_) => saved.stage == RewriteStage::Applying,
    };
    let meets = |own: &Option<String>, new: &Option<String>| new.is_none() || own == new;
    let may_select =
        meets(&saved.job.measurement, &job.measurement) && meets(&saved.job.field, &job.field);
    saved.job.is_same(job) || (is_half_applied && may_select)
}
