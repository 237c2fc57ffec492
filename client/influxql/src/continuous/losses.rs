//! Finds which results of a continuous query have an incomplete source, and which results were
//! deleted. The write rule in `rule` needs both facts. They come from the cluster's deletion
//! records, and from the query's history, which covers *unrecorded* losses such as expiry.
//!
//! The engine does not report which value `fill(previous, 30d)` has repeated. So if points were
//! lost within the look-back, the run is first executed with a shorter look-back that stops at the
//! loss. Its results cannot depend on the loss, and only the other results are checked against the
//! whole look-back.
//!
//! Invariants: a deletion affects only the windows that had ended when it was made. When points
//! expire within the look-back of `fill(previous, 30d)`, only the results that were written before
//! the expiry are affected.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use quorate_protocol::{
    definition::History,
    deletion::{Deletion, Deletions, Reach},
    hlc::MAX_CLOCK_SKEW_NS,
    id::{DeletionId, MetaIndex, PolicyId, Version},
    map::{ClusterMap, DeleteReason},
    point::key::SeriesName,
    select::{Condition, Matcher},
};

use super::{
    LineageOrigin, MARK_BITS, Place, Purpose, Query, find, history::EXPIRY_GRACE_NS, is_ahead,
    signed, single_time_range,
};
use crate::schedule::LookBackCut;

/// The minimum time, in ns, for which the cluster map lists a deleted shard group while the cluster
/// has a continuous query.
const TOMBSTONE_LISTED_NS: i64 = 86_400_000_000_000;
/// The maximum number of *floors* of a run. A floor is a time after a loss at which the run cuts
/// its look-back short. Each floor costs one more statement.
pub(super) const MAX_FLOORS: usize = 16;

/// An artificial tag, which marks the deletions of results that have no points left. Their
/// condition requires that a series lacks it.
pub const PRUNED_TAG: &[u8] = b"_pruned";

/// The deletions of the databases that a query reads and writes, by the name of the database.
pub(super) type DeletionsByDatabase = BTreeMap<String, Arc<Deletions>>;

/// The losses of source points and of results that may affect the windows of a run.
pub(super) struct WindowLosses<'a> {
    query: &'a Query,
    history: &'a History,
    purpose: Purpose,
    present: PresentTimes,
    times: Range<i64>,
    /// The deletions that may have removed source points, each with the `FROM` entry that it
    /// affects and its compiled condition.
    of_source: Vec<(&'a LineageOrigin, &'a Deletion, &'a Matcher)>,
    /// The target's policy, and all deletions of its database.
    of_target: Option<(PolicyId, &'a Deletions)>,
    /// Whether drops of a result's field or measurement are ignored, because such a drop has fixed
    /// the failure that kept the result from being written.
    ignores_drops: bool,
    /// The time before which the run has read nothing, if its look-back was cut.
    floor: Option<i64>,
    expiry: Option<SourceExpiry>,
    /// No shard group of the source has expired since a result with this or a higher version was
    /// written.
    unexpired_from: Version,
}

/// Describes the expiry of source points, for a query with a look-back.
#[derive(Clone, Copy)]
struct SourceExpiry {
    /// Points before this time are older than the source's retention.
    expired_before: i64,
    /// The source has lost no shard group since any result with this or a higher version was
    /// written.
    lossless_from: Version,
}

impl SourceExpiry {
    /// Returns `None` if no source policy has a limited duration.
    fn of(query: &Query, map: &ClusterMap, present: PresentTimes) -> Option<Self> {
        let policies: Vec<_> =
            query.sources().filter_map(|place| Some(find(map, place)?.1)).collect();
        let kept =
            policies.iter().map(|policy| policy.duration).filter(|duration| *duration > 0).min()?;
        let tombstones = policies.iter().flat_map(|policy| &policy.deleted);
        let lossless_from =
            present.first_version_after(tombstones.map(|tombstone| tombstone.at_ns));
        Some(Self { expired_before: present.now.saturating_sub_unsigned(kept), lossless_from })
    }
}

/// The losses of one series of results.
pub(super) struct SeriesLosses<'a> {
    all: &'a WindowLosses<'a>,
    of_source: Vec<(&'a LineageOrigin, &'a Deletion)>,
    of_target: Vec<&'a Deletion>,
}

/// The current time, and the times at which a query was defined and resumed.
#[derive(Clone, Copy)]
pub(super) struct PresentTimes {
    pub(super) now: i64,
    /// The time from which the query has continued under the current lease on continuous queries.
    pub(super) resumed: i64,
    /// When the query was created or restored.
    pub(super) defined: i64,
}

impl PresentTimes {
    /// Returns a version above those of all results that were written before a shard group was
    /// deleted. `deleted_at` has the times of the deletions that the cluster map still lists.
    fn first_version_after(self, deleted_at: impl Iterator<Item = u64>) -> Version {
        // Add a margin, because a version may be ahead of the clocks. Also start no earlier than
        // the query's definition, because a restored policy does not list what it lost before the
        // backup.
        let lost =
            deleted_at.map(signed).fold(self.now.saturating_sub(TOMBSTONE_LISTED_NS), i64::max);
        let quiet = lost
            .saturating_add_unsigned(MAX_CLOCK_SKEW_NS)
            .max(self.defined.saturating_sub(1 << MARK_BITS));
        Version(quiet.max(0).unsigned_abs())
    }

    /// Returns when a deletion was made. A deletion dated in the future was made before the clock
    /// was set back. That ends a lease, so the deletion counts as made at `resumed`.
    fn made_at(self, deletion: &Deletion) -> i64 {
        Some(signed(deletion.at_ns)).filter(|at| !is_ahead(*at, self.now)).unwrap_or(self.resumed)
    }
}

/// Describes the run for which losses are collected.
pub(super) struct RunScope {
    /// Why the windows are computed.
    pub(super) purpose: Purpose,
    /// Whether a drop of a result's field or measurement does not count as a deletion of the
    /// result.
    pub(super) ignores_drops: bool,
    /// The time range of the windows.
    pub(super) times: Range<i64>,
    /// The index of the cluster map when the run began.
    pub(super) begun: MetaIndex,
    /// The current time, and when the query was defined and resumed.
    pub(super) present: PresentTimes,
}

fn overlaps(deletion: &Deletion, times: &Range<i64>) -> bool {
    deletion.predicate().from < times.end && times.start < deletion.predicate().to
}

/// Whether a deletion has pruned results that their source no longer yields. Like an overwrite,
/// that corrects the results. So their query may write them again, and a query that reads them has
/// lost nothing.
fn is_pruning(deletion: &Deletion) -> bool {
    fn is_marked(condition: &Condition) -> bool {
        match condition {
            Condition::All(parts) => parts.iter().any(is_marked),
            Condition::TagIn { key, values } => key == PRUNED_TAG && values[..] == [""],
            _ => false,
        }
    }
    is_marked(&deletion.predicate().tags)
}

impl<'a> WindowLosses<'a> {
    /// Collects the losses that concern the windows of a run. Returns `None` if their source has
    /// got a deletion since the run began, because the run may have read points that are deleted
    /// now.
    pub(super) fn of(
        query: &'a Query,
        history: &'a History,
        map: &ClusterMap,
        recorded: &'a DeletionsByDatabase,
        run: RunScope,
    ) -> Option<Self> {
        let RunScope { purpose, ignores_drops, times, begun, present } = run;
        let of_place = |place: &Place| Some((find(map, place)?.1.id, &**recorded.get(&place.0)?));
        let read = query.schedule.source_range(times.clone(), true);
        let mut of_source = Vec::new();
        let first_end = query.schedule.window(times.start).end;

        for origin in &query.lineage.origins {
            let Some((policy, set)) = of_place(&origin.place) else { continue };
            for (deletion, matcher) in set.within(Reach::of(&(read.start..=read.end), Version(0))) {
                let predicate = deletion.predicate();
                let name = predicate.measurement.as_deref().map(String::from_utf8_lossy);
                if !predicate.overlaps(policy, read.start, read.end)
                    || name.is_some_and(|name| !origin.name.matches(&name))
                {
                    continue;
                }

                // The deletion is newer than the map with which the run began.
                if deletion.index > begun {
                    return None;
                }

                // A deletion made before the first window ended affects none of these windows.
                if present.made_at(deletion) >= first_end && !is_pruning(deletion) {
                    of_source.push((origin, deletion, matcher));
                }
            }
        }

        let of_target = of_place(&query.target);
        let expiry = query
            .schedule
            .has_fill_lookback()
            .then(|| SourceExpiry::of(query, map, present))
            .flatten();

        let sources = query.sources().filter_map(|place| find(map, place));
        let tombstones = sources.flat_map(|(_, policy)| &policy.deleted);
        let expired = tombstones.filter(|tombstone| tombstone.reason == DeleteReason::Expired);
        // A query that was only created again still sees what its source has lost.
        let is_restored = history.restores().next().is_some();
        let defined = if is_restored { present.defined } else { i64::MIN };
        let unexpired_from = PresentTimes { defined, ..present }
            .first_version_after(expired.map(|tombstone| tombstone.at_ns));

        Some(Self {
            query,
            history,
            purpose,
            present,
            times,
            of_source,
            of_target,
            ignores_drops,
            floor: None,
            expiry,
            unexpired_from,
        })
    }

    /// Returns these losses for a run that reads nothing before `floor`.
    pub(super) fn above(self, floor: Option<i64>) -> Self {
        Self { floor, ..self }
    }

    /// Returns the start of the first window after each loss within the look-back of these windows,
    /// latest first. If a run still gives a result with its look-back cut at such a floor, the
    /// result does not depend on that loss.
    pub(super) fn floors(&self) -> Vec<i64> {
        let schedule = &self.query.schedule;
        let lost = self.history.incomplete.within(schedule.source_range(self.times.clone(), true));
        // Further points may expire while the run is under way.
        let lost = lost.flat_map(|range| [range.end, range.end.saturating_add(EXPIRY_GRACE_NS)]);
        let lost = lost.filter(|_| !self.purpose.is_scheduled());
        let ends =
            lost.chain(self.of_source.iter().map(|(_, deletion, _)| deletion.predicate().to));
        let ends = ends.filter(|end| *end < self.times.end);
        let floors: BTreeSet<_> =
            ends.map(|end| schedule.window(end.saturating_sub(1)).end).collect();
        floors.into_iter().rev().take(MAX_FLOORS).collect()
    }

    /// Whether the source of any window before this time may be incomplete.
    pub(super) fn concern_source(&self, before: i64) -> bool {
        let read = self.query.schedule.source_range(self.times.start..before, false);
        self.times.start < before
            && (!self.of_source.is_empty() || self.history.incomplete.overlaps(&read))
    }

    /// The losses of a series whose results lie from the time `first` to the time `last`.
    pub(super) fn of_series(
        &'a self,
        key: &[u8],
        name: &SeriesName,
        first: i64,
        last: i64,
    ) -> SeriesLosses<'a> {
        let touching = self.of_source.iter().filter(|(origin, deletion, matcher)| {
            // A lost shard may have held any series.
            deletion.is_accepted_loss()
                || self.query.lineage.is_touched(origin, deletion.predicate(), matcher, name)
        });
        let reach = Reach::of(&(first..=last), Version(0));
        let cover = self
            .of_target
            .map(|(policy, set)| set.cover_within(policy, key, reach).deletions().to_vec());
        let mut of_target = cover.unwrap_or_default();
        of_target.retain(|deletion| {
            first < self.present.made_at(deletion)
                && !(self.ignores_drops && deletion.request.drops)
        });
        let of_source = touching.map(|(origin, deletion, _)| (*origin, *deletion)).collect();
        SeriesLosses { all: self, of_source, of_target }
    }
}

impl SeriesLosses<'_> {
    /// Whether the source of a field's result in this window may have lost points. `stored` is the
    /// version of the result.
    pub(super) fn is_incomplete(&self, window: &Range<i64>, field: &[u8], stored: Version) -> bool {
        // A result that the query has computed since a deletion includes none of its points. The
        // record of a lost shard has no version that could show that.
        let is_settled = |deletion: &Deletion| {
            self.all.query.has_marked(stored)
                && stored > deletion.version
                && !deletion.is_accepted_loss()
        };
        self.has_unrecorded_loss(window, stored)
            || !self.source_deletions(window, field).all(is_settled)
    }

    /// The times of all points on which the results of a window may depend.
    fn source_range(&self, window: &Range<i64>) -> Range<i64> {
        let WindowLosses { query, floor, .. } = self.all;
        let whole = query.schedule.source_range(window.clone(), true);
        let all = match floor {
            Some(floor) if query.schedule.lookback_cut() == Some(LookBackCut::Anywhere) => {
                *floor..window.end
            }
            Some(floor) => *floor..whole.end,
            None => whole.clone(),
        };
        // The floor of a run that joins several scheduled runs may lie before the look-back of this
        // window.
        all.start.max(whole.start)..all.end
    }

    /// Whether the source of a window may have lost points without a deletion record.
    fn has_unrecorded_loss(&self, window: &Range<i64>, stored: Version) -> bool {
        let WindowLosses { query, history, purpose, present, expiry, .. } = self.all;

        // An open window follows its source, until points expire that its result may include.
        let has_result = stored != Version::default();
        if matches!(purpose, Purpose::Punctual(open) if window.start >= *open)
            && (!has_result || stored >= self.all.unexpired_from)
        {
            return false;
        }

        let own = query.schedule.source_range(window.clone(), false);
        let all = self.source_range(window);
        let read = match expiry {
            // The look-back of a function and the range of `RESAMPLE FOR` may always include
            // expired points. That must not block the newest windows, because their on-time runs
            // lack those points too.
            _ if window.end.saturating_add(EXPIRY_GRACE_NS) > present.now => window.clone(),
            _ if purpose.is_scheduled() => own,
            // The source has lost no shard group since the stored result was written. So ignore the
            // look-back before the retention, but still check the window's own points.
            Some(expiry) if stored >= expiry.lossless_from => {
                all.start.max(expiry.expired_before).min(own.start)..all.end
            }
            _ => all,
        };
        history.incomplete.overlaps(&read)
    }

    /// The deletions that may have taken points from the source of a field's result in this window.
    fn source_deletions(
        &self,
        window: &Range<i64>,
        field: &[u8],
    ) -> impl Iterator<Item = &Deletion> {
        let has_taken = move |(origin, deletion): &&(&LineageOrigin, &Deletion)| {
            let only = deletion.predicate().field.as_ref();
            window.end <= self.all.present.made_at(deletion)
                && overlaps(deletion, &self.source_range(window))
                && only.is_none_or(|deleted_field| {
                    self.all.query.lineage.is_input(origin, deleted_field, field)
                })
        };
        self.of_source.iter().filter(has_taken).map(|(_, deletion)| *deletion)
    }

    /// Whether a field's result at this time of a window may have been deleted.
    pub(super) fn is_deleted(&self, window: &Range<i64>, time: i64, field: &[u8]) -> bool {
        self.is_erased(time) || !self.result_deletions(window, time, field).all(is_pruning)
    }

    /// Whether the results of this time may have gone with their shard group or policy.
    fn is_erased(&self, time: i64) -> bool {
        self.all.history.erased.overlaps(&single_time_range(time))
    }

    /// The deletions that may have taken a field's result at this time of a window.
    pub(super) fn result_deletions(
        &self,
        window: &Range<i64>,
        time: i64,
        field: &[u8],
    ) -> impl Iterator<Item = &Deletion> {
        let has_taken = move |deletion: &&Deletion| {
            window.end <= self.all.present.made_at(deletion)
                && overlaps(deletion, &single_time_range(time))
                && deletion
                    .predicate()
                    .field
                    .as_ref()
                    .is_none_or(|deleted_field| deleted_field == field)
        };
        self.of_target.iter().copied().filter(has_taken)
    }

    /// Whether any deletion may have taken results of this series.
    pub(super) const fn has_result_deletions(&self) -> bool {
        !self.of_target.is_empty()
    }

    /// Ignores the deletions with these ids from now on.
    pub(super) fn ignore_deletions(&mut self, ids: &[DeletionId]) {
        self.of_target.retain(|deletion| !ids.contains(&deletion.id));
    }
}
