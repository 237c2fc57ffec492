//! Reads one portion of a scan into its collector, and reads it again if the answer shows that the
//! plan has assumed too much: of the tag keys, of the fields, or of the order of the series.
//!
//! Invariant: an attempt begins with an empty collector, so nothing of an abandoned one is kept.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{
    Query,
    read::{Reduced, SeriesWindows},
};
use quorate_protocol::{
    id::FieldId,
    point::key::{tags_of, unescaped_tag},
    select::{Listed, Table},
};

use super::ScanOperator;
use crate::{
    SeriesFilter,
    error::{Error, Limit},
    execute::{
        collect::{CollectorInput, GroupCollector, WhenFull},
        portions::{OverflowExtent, ScanPortion},
        shape,
    },
    limits::Budget,
    plan::tree::{ColumnSlot, ScanNode},
    source,
};

impl ScanOperator {
    /// Collects the rows of a portion's groups, or of all groups. A divisible read may drop its
    /// end. If that does not free enough memory, it stops, and returns the overflow with a key
    /// before which it has read all series.
    pub(super) async fn read(
        &mut self,
        portion: Option<&ScanPortion>,
    ) -> Result<Option<(OverflowExtent, Bytes)>, Error> {
        let mut portion = portion.cloned();
        loop {
            match self.try_read(portion.as_ref()).await? {
                ScanAttemptEnd::Done(overflow) => return Ok(overflow),
                ScanAttemptEnd::NewTag => {
                    self.leave_out_new_tags();
                    continue;
                }
                ScanAttemptEnd::OtherField => self.scan.filter_rows(),
                ScanAttemptEnd::NeedsRows => self.scan.read_all_rows(),
            }

            // Rows can be cut at any time, whereas areas could be cut only between windows.
            self.collector = GroupCollector::for_scan(&self.scan, &self.execution);
            let windows = self.scan.work.windows();
            if let Some(portion) = &mut portion {
                portion.refine(&windows);
            }
            if let Some(portions) = &mut self.portions {
                portions.refine(windows);
            }
        }
    }

    /// Restricts further reads to series whose tag keys are known. That filter needs the series
    /// keys, so the nodes no longer send aggregated tables.
    fn leave_out_new_tags(&mut self) {
        if let Some(known) = self.scan.known_tags.take() {
            let filter = SeriesFilter::new(move |series| has_only(&known, series));
            self.unfiltered_source =
                filter.over(Arc::clone(&self.execution.source), self.execution.budget.clone());
            self.source =
                self.scan.source(Arc::clone(&self.unfiltered_source), &self.execution.budget);
        }
    }

    /// Asks the index whether the measurement has a new tag key by now. An aggregated table does
    /// not show the keys of its series.
    async fn lists_new_tag(&mut self) -> Result<bool, Error> {
        if self.scan.known_tags.is_none() {
            return Ok(false);
        }
        let Query { database, policy, measurement, from, to, level, .. } = self.scan.query.clone();
        let query = Query { policy, measurement, from, to, level, ..Query::all(database) };
        let mut names = self.execution.read_ahead.alone().list(query, Listed::TagKeys);
        while let Some(name) = names.try_next().await? {
            if has_new_tag(&self.scan, &name) {
                return Ok(true);
            }
            self.execution.budget.pause().await;
        }
        Ok(false)
    }

    /// Makes one attempt to read a portion, or everything, into the collector.
    async fn try_read(&mut self, portion: Option<&ScanPortion>) -> Result<ScanAttemptEnd, Error> {
        let kept = Arc::new(AtomicUsize::new(0));
        let mut items = self.items(portion, Arc::clone(&kept));
        let expected = self.scan.expected_fields();
        let takes_partials =
            self.scan.grouping.as_ref().is_none_or(|grouping| grouping.grid_by_series().is_some());

        let Self { execution, scan, grouper, collector, .. } = self;
        collector.clear();
        let slots = &scan.shape.slots;
        let limits = execution.budget.limits();

        // `series` is the current series, `key` is its group, and `count` counts the changes of
        // series.
        let mut seen =
            ScanProgress { portion, is_resumable: false, earliest: i64::MAX, latest: i64::MIN };
        let mut count = 0;
        let mut series = Bytes::new();
        let mut key = &[][..];
        let mut is_wanted = false;

        // Each table has the running count of its shard's series. Track the greatest of those
        // counts, and their sum.
        let mut greatest = 0_u64;
        let mut sum = 0_u64;

        let mut overflow = None;
        let mut has_tables = false;
        let mut is_outdated = false;
        let mut ascending = 0;

        while let Some((resume_key, item)) = items.try_next().await? {
            execution.budget.pause().await;
            if expected.as_ref().is_some_and(|fields| !has_only_fields(&item, fields)) {
                return Ok(ScanAttemptEnd::OtherField);
            }

            if let Reduced::Rows(next, _) | Reduced::Windows(SeriesWindows { key: next, .. }) =
                &item
                && *next != series
            {
                is_outdated = has_new_tag(scan, next);
                if is_outdated {
                    break;
                }

                // A series may come again in each stretch, or to correct a table. So only keys in
                // an ascending run are certainly distinct.
                ascending = if *next > series { ascending + 1 } else { 1 };
                count += 1;
                series = next.clone();
                limits.check(Limit::Series, ascending)?;
                key = grouper.of(&series);
                is_wanted = seen.includes_group(key)
                    && shape::selects(&scan.selector, &series, &execution.budget).await?;
            }

            seen.is_resumable = !resume_key.is_empty();
            let fits = match item {
                Reduced::Groups(table) => {
                    has_tables = true;
                    limits.check(Limit::Series, table.series)?;
                    greatest = greatest.max(table.series);
                    sum = sum.saturating_add(table.series);

                    let fits = seen.add_table(&table, slots, collector, &execution.budget).await?;
                    limits.check(Limit::Series, collector.groups() as u64)?;
                    fits
                }
                Reduced::Rows(_, rows) => {
                    let Some((first, last)) = rows.time_range().filter(|_| is_wanted) else {
                        continue;
                    };
                    let mut frame =
                        shape::stored(&scan.shape, &series, rows, &execution.budget).await?;
                    if let Some(projection) = &scan.projection {
                        frame = shape::projected(projection, frame, &execution.budget).await?;
                    }

                    kept.fetch_add(frame.len(), Relaxed);
                    collector
                        .add(key, CollectorInput::Rows(frame), seen.when_full(first, last))
                        .await?
                }
                Reduced::Windows(_) if !takes_partials => return Ok(ScanAttemptEnd::NeedsRows),
                Reduced::Windows(mut windows) => {
                    let Some((first, last)) = starts(&windows).filter(|_| is_wanted) else {
                        continue;
                    };
                    let input = CollectorInput::Partials(slots, &mut windows.fields);
                    collector.add(key, input, seen.when_full(first, last)).await?
                }
            };

            if collector.is_interleaved() {
                return Ok(ScanAttemptEnd::NeedsRows);
            }
            if !fits {
                let ScanProgress { earliest, latest, .. } = seen;
                let seen = OverflowExtent { groups: collector.groups(), earliest, latest };
                overflow = Some((seen, Bytes::copy_from_slice(&resume_key)));
                break;
            }
        }

        drop(items);
        collector.sort_areas().await;
        if collector.is_interleaved() {
            return Ok(ScanAttemptEnd::NeedsRows);
        }
        if is_outdated || (has_tables && self.lists_new_tag().await?) {
            return Ok(ScanAttemptEnd::NewTag);
        }

        // The sum of running counts overstates the series. No shard has more than the greatest
        // count, which gives a second upper bound.
        if sum > greatest {
            let map = self.source.map();
            let groups = source::shard_groups(&map, &self.scan.query).iter();
            let shards: usize = groups.map(|group| group.shards.len()).sum();
            sum = sum.min(greatest.saturating_mul(shards.max(1) as u64));
        }

        self.count_series(sum.saturating_add(count)).await?;
        Ok(ScanAttemptEnd::Done(overflow))
    }
}

/// How one attempt to read has ended.
enum ScanAttemptEnd {
    /// The read has ended. If it ran out of memory, this has what it had seen, and its resume key.
    Done(Option<(OverflowExtent, Bytes)>),
    /// The collected rows may include a series with a new tag key.
    NewTag,
    /// The nodes have counted or reduced a field that the scan does not want.
    OtherField,
    /// The source's aggregates cannot give the answer, as when the series of an integral overlap in
    /// time.
    NeedsRows,
}

fn has_only_fields(item: &Reduced, fields: &BTreeSet<FieldId>) -> bool {
    match item {
        Reduced::Rows(_, rows) => rows.columns.iter().all(|column| fields.contains(&column.field)),
        Reduced::Windows(series) => {
            series.fields.iter().all(|windows| fields.contains(&windows.field))
        }
        Reduced::Groups(table) => {
            table.fields().iter().all(|column| fields.contains(&column.field))
        }
    }
}

/// Whether a series key, or a name in a list, has a tag key that the wildcards of the scan's
/// statement have missed.
pub(super) fn has_new_tag(scan: &ScanNode, series: &[u8]) -> bool {
    scan.known_tags.as_ref().is_some_and(|known| !has_only(known, series))
}

fn has_only(known: &BTreeSet<String>, series: &[u8]) -> bool {
    tags_of(series).all(|(key, _)| known.contains(&*String::from_utf8_lossy(&unescaped_tag(key))))
}

/// Tracks the earliest and the latest row time or window start that a read has collected.
struct ScanProgress<'a> {
    portion: Option<&'a ScanPortion>,
    /// Whether the last item came with a resume key, before which all series have been read.
    is_resumable: bool,
    earliest: i64,
    latest: i64,
}

impl ScanProgress<'_> {
    /// Whether a group belongs to the portion. A series that was created after the listing can
    /// belong to a group that an earlier portion has passed.
    fn includes_group(&self, group: &[u8]) -> bool {
        self.portion.is_none_or(|portion| *portion.ends[0] <= *group && *group <= *portion.ends[1])
    }

    /// Records the times of some input, and returns what to do if there is no memory for it.
    fn when_full(&mut self, first: i64, last: i64) -> WhenFull {
        self.earliest = self.earliest.min(first);
        self.latest = self.latest.max(last);
        match self.portion {
            Some(portion) if !portion.is_divisible(self.earliest, self.latest) => WhenFull::Grow,
            _ => WhenFull::Drop {
                seen: (self.earliest, self.latest),
                is_resumable: self.is_resumable && self.portion.is_none(),
            },
        }
    }

    /// Adds the wanted groups of a table. Returns false if the read overflows.
    async fn add_table(
        &mut self,
        table: &Table,
        slots: &[ColumnSlot],
        collector: &mut GroupCollector,
        budget: &Budget,
    ) -> Result<bool, Error> {
        for (group, cells) in table.groups() {
            budget.pause().await;
            // A group without a value does not appear in the answer.
            let has_value =
                |cell: &usize| table.fields().iter().any(|field| field.count(*cell) > 0);
            let ends = cells.clone().find(has_value).zip(cells.clone().rfind(has_value));
            let Some((first, last)) = ends.filter(|_| self.includes_group(group)) else { continue };
            let when_full = self.when_full(table.starts()[first], table.starts()[last]);
            if !collector
                .add(group, CollectorInput::Table(slots, table, first..last + 1), when_full)
                .await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The earliest and the latest start of a window.
fn starts(series: &SeriesWindows) -> Option<(i64, i64)> {
    let ends = series
        .fields
        .iter()
        .filter_map(|field| Some((field.windows.first()?.0, field.windows.last()?.0)));
    ends.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}
