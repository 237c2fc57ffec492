//! Keeps the state file of a load, so that the load can resume after an interruption.
//!
//! Invariants: the state is on disk before the first line is sent, so that lines without a time
//! always get the same time. The rejects file is on disk before a checkpoint that counts its lines.
//! A state is never used with another input or other options.

mod file;

use std::{path::Path, sync::Arc, time::Duration};

use quorate_protocol::line::Options;
use quorate_segment::{disk::SystemDisk, lock::StateFileLock};

use self::file::{LoadPlan, LoadState, LoadStateStore};
use crate::{
    error::Error,
    event::Event,
    input::{InputCheckpoint, InputRemainder, OpenInput},
    options::LoadOptions,
    rejects::RejectsWriter,
    report::{SavedState, Tally},
};

/// Holds the lock on a state file, and saves the checkpoints of one run.
#[derive(Debug)]
pub(crate) struct LoadCheckpointer {
    store: LoadStateStore,
    state: LoadState,
    /// The line at which this run began, if it is not the first run.
    resumed_at_line: Option<usize>,
    /// The seconds that earlier runs took.
    seconds_before: f64,
    _lock: StateFileLock,
}

/// The files of a run with a state file.
pub(crate) struct OpenedLoadState {
    pub(crate) checkpointer: LoadCheckpointer,
    pub(crate) rejects: RejectsWriter,
    /// Whether earlier runs have loaded all of the input.
    pub(crate) finished: bool,
}

impl LoadCheckpointer {
    /// Creates the state file, or moves `input` to the checkpoint of an existing state file.
    pub(crate) fn open(
        path: &Path,
        options: &LoadOptions,
        parsing: Options,
        input: &mut OpenInput,
    ) -> Result<OpenedLoadState, Error> {
        let store = LoadStateStore::new(Arc::new(SystemDisk), path);
        let lock = StateFileLock::take(path)
            .map_err(|source| Error::Lock { path: path.to_owned(), source })?;
        let lock = lock.ok_or_else(|| Error::StateInUse(path.to_owned()))?;

        let plan = LoadPlan {
            database: options.database.clone(),
            policy: options.write.retention_policy.clone(),
            unit_ns: options.precision.nanoseconds(),
            rejects: options.rejects.clone(),
            reading: input.reading.clone(),
        };

        // A load that has not reached its first checkpoint may start again with other options.
        let usable = |state: &LoadState| state.plan == plan || state.checkpoint.offset > 0;
        let Some(state) = store.load().map_err(|error| Error::read(path, error))?.filter(usable)
        else {
            let state = LoadState {
                input: input.name.clone(),
                plan,
                default_time: parsing.default_time,
                checkpoint: InputCheckpoint::start(),
                finished: false,
                tally: Tally::default(),
                seconds: 0.0,
                rejects_length: 0,
            };
            let rejects = RejectsWriter::open(options)?;
            let checkpointer =
                Self { store, state, resumed_at_line: None, seconds_before: 0.0, _lock: lock };
            checkpointer.save()?;
            return Ok(OpenedLoadState { checkpointer, rejects, finished: false });
        };

        let mismatch = |reason: &str| Error::StateMismatch {
            path: path.to_owned(),
            reason: reason.to_owned(),
            input: state.input.clone(),
            database: state.plan.database.clone(),
        };
        if state.plan != plan {
            return Err(mismatch(
                "the database, --rp, --create, --precision, --rejects, or an option for reading \
                 the input differs from the earlier run",
            ));
        }
        if options.default_time.is_some_and(|time| time != state.default_time) {
            return Err(mismatch("--default-time differs from the earlier run"));
        }

        let parsing = Options { default_time: state.default_time, ..parsing };
        let remainder =
            input.skip(&state.checkpoint, parsing).map_err(|reason| mismatch(&reason))?;
        input.times.resume(state.tally.times);
        let finished = state.finished && remainder == InputRemainder::Nothing;
        let line = state.checkpoint.line;
        if !finished {
            options.observer.emit(Event::Resumed { line, points: state.tally.points });
        }

        let rejects = RejectsWriter::reopen(options, state.rejects_length)?;
        let seconds_before = state.seconds;
        let checkpointer =
            Self { store, state, resumed_at_line: Some(line), seconds_before, _lock: lock };
        Ok(OpenedLoadState { checkpointer, rejects, finished })
    }

    /// The state at the last checkpoint.
    pub(crate) const fn state(&self) -> &LoadState {
        &self.state
    }

    /// The seconds of all runs, if this run has taken `elapsed`.
    pub(crate) fn seconds(&self, elapsed: Duration) -> f64 {
        self.seconds_before + elapsed.as_secs_f64()
    }

    /// Saves a checkpoint. `tally` and `rejects` have the results of exactly the lines before it.
    pub(crate) fn advance(
        &mut self,
        checkpoint: &InputCheckpoint,
        tally: &Tally,
        rejects: &mut RejectsWriter,
        elapsed: Duration,
    ) -> Result<(), Error> {
        self.state.rejects_length = rejects.sync()?;
        self.state.checkpoint = checkpoint.clone();
        self.state.tally = tally.clone();
        self.state.seconds = self.seconds(elapsed);
        self.state.finished = false;
        self.save()
    }

    /// Records that the last checkpoint is the end of the input.
    pub(crate) fn finish(&mut self) -> Result<(), Error> {
        self.state.finished = true;
        self.save()
    }

    fn save(&self) -> Result<(), Error> {
        self.store.save(&self.state).map_err(|error| Error::write(self.store.path(), error))
    }

    /// The state for the report.
    pub(crate) const fn describe(&self) -> SavedState {
        SavedState {
            finished: self.state.finished,
            line: self.state.checkpoint.line,
            offset: self.state.checkpoint.offset,
            resumed_at_line: self.resumed_at_line,
        }
    }
}
