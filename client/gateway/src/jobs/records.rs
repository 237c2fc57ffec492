//! Decides when the gateway stores the progress of continuous queries and subscriptions in the
//! cluster's metadata. Each store is a write to the nodes' disks, so only changed records are sent,
//! and rarely.
//!
//! The next gateway can recover from stale records: it resumes the runs that may have ended, and
//! reads the arrivals again. So most changes wait for minutes. A change is stored at once only if
//! it cannot be derived from the map later, or if a command waits for it.
//!
//! Invariant: the cursors are stored last, so they never pass a late point whose window is not
//! stored.

use std::{collections::BTreeMap, time::Duration};

use quorate_protocol::definition::{Checkpoint, Cursor, History, Progress, QueryState, Runs};
use tokio::time::Instant;

/// How long a change may wait before it is stored.
const STORE_INTERVAL: Duration = Duration::from_secs(300);
/// The most bytes of records in one command or renewal. By default, nodes accept four times as
/// much.
const COMMAND_BYTES: usize = 256 << 10;

/// Records of continuous queries and subscriptions.
#[derive(Clone, Default)]
pub(super) struct ChangedJobRecords {
    pub(super) progress: Vec<Progress>,
    pub(super) queries: Vec<QueryState>,
    /// How far each node's log of arrivals has been searched for late points. `None` leaves the
    /// stored cursors as they are.
    pub(super) cursors: Option<Vec<Cursor>>,
}

fn bytes_of(progress: &Progress) -> usize {
    size_of::<Progress>() + progress.error.as_ref().map_or(0, String::len)
}

impl ChangedJobRecords {
    /// Returns as many progress records as fit into the message that renews the gateway's lease.
    pub(super) fn latest_progress(&self) -> &[Progress] {
        let mut bytes = 0;
        let fits = |progress: &&Progress| {
            bytes += bytes_of(progress);
            bytes <= 2 * COMMAND_BYTES
        };
        &self.progress[..self.progress.iter().take_while(fits).count()]
    }

    /// Splits the records into one or more metadata commands of bounded size. The states of queries
    /// come first, then the progress that relies on them, and the cursors last.
    pub(super) fn commands(&self) -> Vec<Self> {
        let mut commands = Vec::new();
        let mut last = Self::default();
        let mut bytes = 0;
        let mut start_command_if_full = |last: &mut Self, more: usize| {
            bytes += more;
            if bytes > COMMAND_BYTES {
                commands.push(std::mem::take(last));
                bytes = more;
            }
        };

        for state in &self.queries {
            let History { policies, incomplete, erased, rolled_back, .. } = &state.history;
            let sets = [incomplete, erased, rolled_back, &state.candidates].into_iter();
            let failed = state.failed.iter().map(|(_, windows)| windows);
            let ranges: usize = sets.chain(failed).map(|set| set.as_slice().len()).sum();
            let names: usize = state.failed.iter().map(|(name, _)| name.len()).sum();
            // This is a rough estimate of the state's encoded size.
            start_command_if_full(&mut last, 100 + 20 * (ranges + policies.len()) + names);
            last.queries.push(state.clone());
        }

        for record in &self.progress {
            start_command_if_full(&mut last, bytes_of(record));
            last.progress.push(record.clone());
        }

        commands.push(Self { cursors: self.cursors.clone(), ..last });
        commands
    }
}

/// The records that the cluster has stored.
pub(super) struct StoredJobRecords {
    progress: BTreeMap<u64, Progress>,
    queries: BTreeMap<u64, QueryState>,
    cursors: Vec<Cursor>,
    stored_at: Instant,
}

impl StoredJobRecords {
    pub(super) fn new(runs: &Runs, checkpoint: &Checkpoint) -> Self {
        Self {
            progress: runs
                .progress
                .iter()
                .map(|progress| (progress.id, progress.clone()))
                .collect(),
            queries: checkpoint.queries.iter().map(|state| (state.id, state.clone())).collect(),
            cursors: checkpoint.cursors.clone(),
            stored_at: Instant::now(),
        }
    }

    /// Returns the records in `all` that differ from the stored ones.
    pub(super) fn changes(&mut self, mut all: ChangedJobRecords) -> ChangedJobRecords {
        all.progress.sort_by_key(|progress| progress.id);
        let exists =
            |id: &u64| all.progress.binary_search_by_key(id, |progress| progress.id).is_ok();
        self.progress.retain(|id, _| exists(id));
        self.queries.retain(|id, _| exists(id));
        all.progress.retain(|progress| self.progress.get(&progress.id) != Some(progress));
        all.queries.retain(|state| self.queries.get(&state.id) != Some(state));
        all.cursors.take_if(|cursors| *cursors == self.cursors);
        all
    }

    /// Whether `changes` must be stored now, because one of them is urgent or `STORE_INTERVAL` has
    /// passed.
    pub(super) fn are_due(&self, changes: &ChangedJobRecords) -> bool {
        let is_urgent = |new: &QueryState| {
            self.queries.get(&new.id).is_none_or(|old| {
                let is_corrected = old.corrected_from != new.corrected_from;
                let old = &old.history;
                let new = &new.history;
                is_corrected
                    || (&old.policies, old.newest_node, &old.rolled_back)
                        != (&new.policies, new.newest_node, &new.rolled_back)
            })
        };
        let has_backfilled = |new: &Progress| {
            self.progress.get(&new.id).and_then(|old| old.backfilled) != new.backfilled
        };

        let has_any = !changes.progress.is_empty()
            || !changes.queries.is_empty()
            || changes.cursors.is_some();
        (has_any && self.stored_at.elapsed() >= STORE_INTERVAL)
            || changes.queries.iter().any(is_urgent)
            || changes.progress.iter().any(has_backfilled)
    }

    /// Notes that the cluster has stored `changes`.
    pub(super) fn stored(&mut self, changes: ChangedJobRecords) {
        self.progress.extend(changes.progress.into_iter().map(|progress| (progress.id, progress)));
        self.queries.extend(changes.queries.into_iter().map(|state| (state.id, state)));
        if let Some(cursors) = changes.cursors {
            self.cursors = cursors;
        }
        self.stored_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_records_are_divided_and_the_cursors_come_last() {
        let error = Some("x".repeat(Progress::MAX_ERROR));
        let changes = ChangedJobRecords {
            progress: (0..2_000)
                .map(|id| Progress { id, error: error.clone(), ..Progress::default() })
                .collect(),
            queries: (0..2_000).map(|id| QueryState { id, ..QueryState::default() }).collect(),
            cursors: Some(vec![Cursor::default()]),
        };
        let commands = changes.commands();
        assert!(
            commands.iter().all(
                |command| command.progress.iter().map(bytes_of).sum::<usize>() <= COMMAND_BYTES
            )
        );
        assert!(commands.iter().flat_map(|command| &command.progress).eq(&changes.progress));
        assert!(commands.iter().flat_map(|command| &command.queries).eq(&changes.queries));
        assert_eq!(
            commands.iter().position(|command| command.cursors.is_some()),
            Some(commands.len() - 1)
        );
        assert!(commands.len() > 1 && ChangedJobRecords::default().commands().len() == 1);
    }
}
