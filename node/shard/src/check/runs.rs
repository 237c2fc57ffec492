//! Verifies runs: each of their blocks, and their totals in the *state record*, which lists the
//! live runs. Each call of a `page` method checks about 1 MiB, so that read transactions stay
//! short.
//!
//! Invariants: a run is checked from its first block to its last while it is live. If it is merged
//! away meanwhile, its findings are dropped. Blocks are read from the file and not through the map,
//! together with the headers of their pages.

use std::{collections::BTreeSet, ops::Bound};

use heed::RoTxn;

use super::{
    PAGE_BYTES,
    report::{ProblemKind, VerifyReport},
};
use crate::{
    format::{
        block::{
            BlockView, ColumnStatistics, InvalidBlock, MAX_CELLS, RowGroup, SharedRunParts,
            VersionTable,
        },
        run::{self, BlockKey, RunEntries},
        series::{self, SeriesId},
        state::{SortedRun, StateRecord},
        tables::{ShardEnv, ShardTables},
    },
    lmdb::{EnvError, FileReader},
};

/// The shard whose runs are checked, within one read transaction.
pub(crate) struct RunsSnapshot<'a, 'env> {
    pub(crate) env: &'env ShardEnv,
    pub(crate) txn: &'a RoTxn<'a>,
    pub(crate) tables: &'a ShardTables,
    pub(crate) state: &'a StateRecord,
    pub(crate) file: &'a mut FileReader<'env>,
}

/// The check of all live runs.
#[derive(Default)]
pub(crate) struct RunsCheck {
    /// The runs that were checked to their end.
    finished_runs: BTreeSet<u32>,
    current: Option<RunCheck>,
    coverage: RunsCoverage,
}

/// What a check of the live runs covers.
#[derive(Default)]
enum RunsCoverage {
    #[default]
    Everything,
    /// Only the blocks after `block`, and only in the runs that exist at the first page.
    Behind {
        block: BlockKey,
        /// The newest run that existed at the first page.
        last_run: Option<u32>,
    },
    /// Everything but the encoding of the values.
    WithoutValues,
}

/// The check of one run, with its totals so far.
struct RunCheck {
    run: u32,
    /// The last block that was checked.
    after: BlockKey,
    versions: Option<VersionTable>,
    /// The last series and the last time of that block, and whether it had several series.
    last: Option<(SeriesId, i64, bool)>,
    blocks: u64,
    bytes: u64,
    rows: u64,
    values: u64,
    times: (i64, i64),
    report: VerifyReport,
    /// The first blocks were skipped, so the totals cannot be compared.
    is_partial: bool,
    /// Whether only the times and versions of each block are decoded. The block's checksum still
    /// covers the values.
    skips_values: bool,
}

impl RunsCheck {
    /// Continues an earlier check. Runs that are written later are left out: their rows have just
    /// been checked.
    pub(crate) fn behind(block: BlockKey) -> Self {
        Self { coverage: RunsCoverage::Behind { block, last_run: None }, ..Self::default() }
    }

    /// Checks everything but the encoding of the values.
    pub(crate) fn without_values() -> Self {
        Self { coverage: RunsCoverage::WithoutValues, ..Self::default() }
    }

    /// The last block that was checked in the current run, if that run has shown no problem.
    pub(crate) fn last_intact(&self) -> Option<BlockKey> {
        self.current.as_ref().filter(|run| run.report.is_good()).map(|run| run.after)
    }

    /// The next live run to check, if any is left.
    fn next_run(&mut self, state: &StateRecord) -> Option<u32> {
        let newest = state.runs.last()?.id;
        let wanted = match &mut self.coverage {
            RunsCoverage::Everything | RunsCoverage::WithoutValues => 0..=u32::MAX,
            RunsCoverage::Behind { block, last_run } => block.run..=*last_run.get_or_insert(newest),
        };
        state
            .runs
            .iter()
            .map(|run| run.id)
            .find(|id| wanted.contains(id) && !self.finished_runs.contains(id))
    }

    /// Checks some more blocks. Returns whether all live runs are done.
    pub(crate) fn page(
        &mut self,
        mut snapshot: RunsSnapshot<'_, '_>,
        report: &mut VerifyReport,
    ) -> Result<bool, EnvError> {
        let RunsSnapshot { env, txn, tables, state, .. } = snapshot;
        if self.current.as_ref().is_some_and(|current| !state.is_live(current.run)) {
            self.current = None;
        }

        let mut current = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(run) = self.next_run(state) else {
                    return Ok(true);
                };
                repair_shared_headers(&mut snapshot, run)?;
                let new = RunCheck::new(txn, tables, run).map_err(|error| env.wrap(error))?;
                match self.coverage {
                    RunsCoverage::Behind { block, .. } if block.run == run => {
                        RunCheck { after: block.max(new.after), is_partial: true, ..new }
                    }
                    RunsCoverage::WithoutValues => RunCheck { skips_values: true, ..new },
                    RunsCoverage::Everything | RunsCoverage::Behind { .. } => new,
                }
            }
        };

        if !current.page(snapshot)? {
            self.current = Some(current);
            return Ok(false);
        }

        self.finished_runs.insert(current.run);
        let recorded = state.runs.iter().find(|run| run.id == current.run && !current.is_partial);
        if let Some(run) = recorded {
            current.compare_totals(run);
        }
        current.add_to(report);

        Ok(false)
    }
}

/// Reads the entries that the blocks of a run share, which repairs the headers of their pages.
fn repair_shared_headers(snapshot: &mut RunsSnapshot<'_, '_>, run: u32) -> Result<(), EnvError> {
    let wrap = |error| snapshot.env.wrap(error);
    let first = BlockKey::versions(run).encode();
    let last = BlockKey::before_blocks(run).encode();
    let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));

    for entry in snapshot.tables.runs.range(snapshot.txn, &range).map_err(wrap)? {
        snapshot.file.read_value(entry.map_err(wrap)?.1)?;
    }
    Ok(())
}

impl RunCheck {
    fn new(txn: &RoTxn<'_>, tables: &ShardTables, run: u32) -> heed::Result<Self> {
        let after = BlockKey::before_blocks(run);
        let mut report = VerifyReport::default();
        let mut versions = None;
        if let Some(value) = tables.runs.get(txn, &BlockKey::versions(run).encode())? {
            match VersionTable::decode(value) {
                Ok(table) => versions = Some(table),
                Err(error) => {
                    report.problem(ProblemKind::Versions, || format!("run {run}: {error}"))
                }
            }
        }
        Ok(Self {
            run,
            after,
            versions,
            last: None,
            blocks: 0,
            bytes: 0,
            rows: 0,
            values: 0,
            times: (i64::MAX, i64::MIN),
            report,
            is_partial: false,
            skips_values: false,
        })
    }

    /// Checks some more blocks. Returns whether they were the last of the run.
    fn page(&mut self, snapshot: RunsSnapshot<'_, '_>) -> Result<bool, EnvError> {
        let RunsSnapshot { env, txn, tables, state, file } = snapshot;
        let wrap = |error| env.wrap(error);
        let from = self.after.encode();
        let rest = || tables.runs.range(txn, &(Bound::Excluded(&from[..]), Bound::Unbounded));

        // The blocks of the next page are asked for too, so that the disk works during this one.
        let mut ahead = 0;
        let following = rest().map_err(wrap)?.map_while(Result::ok);
        file.prefetch(&mut following.map_while(|(key, bytes)| {
            let is_wanted = ahead < 2 * PAGE_BYTES && key.starts_with(&self.run.to_be_bytes());
            ahead += bytes.len();
            is_wanted.then_some(bytes)
        }));

        let mut read = 0;
        for entry in rest().map_err(wrap)? {
            let (key, bytes) = entry.map_err(wrap)?;
            let Some(key) = BlockKey::decode(key) else {
                self.report.problem(ProblemKind::Order, || {
                    format!("{} is not a valid block key", key.escape_ascii())
                });
                continue;
            };
            if key.run != self.run {
                return Ok(true);
            }

            self.after = key;
            self.blocks += 1;
            self.bytes += bytes.len() as u64;
            self.block(txn, tables, state, key, file.read_value(bytes)?).map_err(wrap)?;

            read += bytes.len();
            if read >= PAGE_BYTES {
                return Ok(false);
            }
        }

        Ok(true)
    }

    fn problem(&mut self, kind: ProblemKind, key: BlockKey, detail: impl FnOnce() -> String) {
        let BlockKey { run, series, start } = key;
        self.report.problem(kind, || {
            format!("run {run}, block of series {series} from {start}: {}", detail())
        });
    }

    /// Checks one block: its encoding, order, versions and statistics, and that its series have
    /// keys.
    fn block(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        state: &StateRecord,
        key: BlockKey,
        bytes: &[u8],
    ) -> heed::Result<()> {
        let entries = RunEntries { txn, runs: &tables.runs, run: self.run };
        let shared = SharedRunParts { table: self.versions.as_ref(), entries: &entries };

        let read = BlockView::parse(bytes).and_then(|view| {
            self.report.oversized += u64::from(view.is_oversized());
            // A file from another node or a backup is untrusted, so it must keep to the limits.
            let view = if self.skips_values { view.within(MAX_CELLS)? } else { view };
            let groups = if self.skips_values && !view.is_sparse() {
                vec![view.decode(shared, &|_| false)?]
            } else {
                view.groups(shared)?
            };
            Ok((view, groups))
        });

        let (view, groups) = match read {
            Ok(read) => read,
            Err(error) => {
                let kind = match error {
                    InvalidBlock::NoVersionTable => ProblemKind::Versions,
                    _ => ProblemKind::Block,
                };
                self.problem(kind, key, || error.to_string());
                // The rows of the block are unknown, so the next block cannot be checked for an
                // overlap.
                self.last = None;
                return Ok(());
            }
        };

        self.check_order(key, &view, &groups);
        self.rows += view.rows() as u64;

        let columns = || {
            groups.iter().flat_map(|group| group.columns.iter().map(move |column| (group, column)))
        };
        self.values += columns().map(|(_, column)| column.present.count() as u64).sum::<u64>();
        let (first, last) = view.time_range();
        self.times = (self.times.0.min(first), self.times.1.max(last));

        let highest = groups.iter().flat_map(|group| &group.versions).max();
        if let Some(version) = highest.filter(|v| **v > state.highest_version) {
            let known = state.highest_version;
            self.problem(ProblemKind::Run, key, || {
                format!("version {version} is above the shard's highest, {known}")
            });
        }

        for (head, (group, column)) in view.heads().iter().zip(columns()) {
            if let Some(statistics) = &head.statistics
                && ColumnStatistics::of(column, &group.times).as_ref() != Some(statistics)
            {
                self.problem(ProblemKind::Statistics, key, || {
                    format!("the statistics of field {} do not match its values", head.field)
                });
            }
        }

        for span in view.spans() {
            if series::key_of(txn, tables, span.series)?.is_none() {
                self.problem(ProblemKind::Series, key, || {
                    format!("series {} has no key", span.series)
                });
            }
        }

        Ok(())
    }

    /// Checks that the block matches its key and follows the previous block.
    fn check_order(&mut self, key: BlockKey, view: &BlockView<'_>, groups: &[RowGroup]) {
        let Some(first) = view.spans().first() else { return };
        let Some(last) = view.spans().last() else { return };
        let packed = view.spans().len() > 1;
        if run::start_of(groups) != Some((key.series, key.start)) {
            self.problem(ProblemKind::Order, key, || "its first row does not match its key".into());
        }

        // A block must begin with a later series. It may continue the previous series only at a
        // later time, and only if neither block has other series.
        if let Some((series, time, several)) = self.last {
            let behind = first.series > series
                || (first.series == series && !several && !packed && key.start > time);
            if !behind {
                self.problem(ProblemKind::Order, key, || "it overlaps the block before".into());
            }
        }
        self.last = groups
            .iter()
            .filter_map(|group| group.times.last())
            .max()
            .map(|time| (last.series, *time, packed));
    }

    /// Compares the totals with those in the state record.
    fn compare_totals(&mut self, run: &SortedRun) {
        let seen = SortedRun {
            blocks: self.blocks,
            bytes: self.bytes,
            rows: self.rows,
            min_time: self.times.0,
            max_time: self.times.1,
            ..*run
        };
        // An unreadable block was already reported, and its rows cannot be counted.
        let unread = self
            .report
            .problems
            .iter()
            .any(|problem| matches!(problem.kind, ProblemKind::Block | ProblemKind::Versions));
        let same = if unread {
            (seen.blocks, seen.bytes) == (run.blocks, run.bytes)
        } else {
            seen == *run
        };
        if !same {
            self.report.problem(ProblemKind::Run, || {
                format!("run {}: recorded as {run:?}, found as {seen:?}", run.id)
            });
        }
    }

    fn add_to(self, report: &mut VerifyReport) {
        report.runs += 1;
        report.blocks += self.blocks;
        report.bytes += self.bytes;
        report.rows += self.rows;
        report.values += self.values;
        report.oversized += self.report.oversized;
        report.absorb(self.report);
    }
}

/// Counts the blocks of runs that are not live.
#[derive(Default)]
pub(crate) struct GarbageCheck {
    /// The last key that was visited.
    after: Vec<u8>,
}

impl GarbageCheck {
    /// Counts some more blocks. Returns whether they were the last.
    pub(crate) fn page(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        is_kept: &dyn Fn(u32) -> bool,
        report: &mut VerifyReport,
    ) -> heed::Result<bool> {
        let mut read = 0;

        loop {
            let found = if self.after.is_empty() {
                tables.runs.first(txn)?
            } else {
                tables.runs.get_greater_than(txn, &self.after)?
            };
            let Some((key, bytes)) = found else {
                return Ok(true);
            };
            self.after = key.to_vec();

            match BlockKey::decode(key) {
                Some(key) if is_kept(key.run) => {
                    // Skip the rest of this run.
                    let end = BlockKey { run: key.run, series: SeriesId::MAX, start: i64::MAX };
                    self.after = end.encode().to_vec();
                }
                _ => {
                    report.garbage_blocks += 1;
                    report.garbage_bytes += bytes.len() as u64;

                    // The block itself is not read, so it counts as a small fixed amount of work.
                    read += 256;
                }
            }

            if read >= PAGE_BYTES {
                return Ok(false);
            }
        }
    }
}
