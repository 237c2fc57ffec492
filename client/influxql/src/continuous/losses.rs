//! Applies the deletions and the history of a query to its results: which have an incomplete source, and which were deleted.
//!
//! Invariant: a deletion concerns only the windows that had ended when it was made.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_protocol::{
    definition::History,
    deletion::{Deletion, Deletions, Reach},
    id::{MetaIndex, PolicyId, Version},
    map::ClusterMap,
    point::key::SeriesName,
    select::Matcher,
};

use super::{Origin, Place, Purpose, Query, find, moment, signed};

/// The deletions of the databases that a query reads and writes, by the name of the database.
pub(super) type Recorded = BTreeMap<String, Arc<Deletions>>;

/// The losses that may concern some windows.
pub(super) struct Losses<'a> {
    query: &'a Query,
    history: &'a History,
    purpose: Purpose,
    times: Range<i64>,
    of_source: Vec<(&'a Origin, &'a Deletion, &'a Matcher)>,
    of_target: Option<(PolicyId, &'a Deletions)>,
    /// Whether dropping a result's field or measurement has mended the failure that kept it from being written.
    ignores_drops: bool,
}

/// The losses of one series of results.
pub(super) struct SeriesLosses<'a> {
    all: &'a Losses<'a>,
    of_source: Vec<(&'a Origin, &'a Deletion)>,
    of_target: Vec<&'a Deletion>,
}

/// When a deletion was made. A restore gives it a new time, and keeps its version.
fn made_at(deletion: &Deletion) -> i64 {
    signed(deletion.at_ns.min(deletion.version.0))
}

fn overlaps(deletion: &Deletion, times: &Range<i64>) -> bool {
    deletion.predicate().from < times.end && times.start < deletion.predicate().to
}

impl<'a> Losses<'a> {
    /// The losses of the windows in `times`. Returns `None` if their source has got a deletion after the index `begun`,
    /// because the run may have read what is deleted now.
    pub(super) fn of(
        (query, history): (&'a Query, &'a History),
        (map, recorded): (&ClusterMap, &'a Recorded),
        (purpose, ignores_drops): (Purpose, bool),
        times: Range<i64>,
        begun: MetaIndex,
    ) -> Option<Self> {
        let of_place = |place: &Place| Some((find(map, place)?.1.id, &**recorded.get(&place.0)?));
        let (read, mut of_source) = (query.schedule.read_by(times.clone(), true), Vec::new());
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
                if deletion.index > begun {
                    return None;
                }
                if made_at(deletion) >= first_end {
                    of_source.push((origin, deletion, matcher));
                }
            }
        }
        let of_target = of_place(&query.target);
        Some(Self { query, history, purpose, times, of_source, of_target, ignores_drops })
    }

    /// Whether the source of any of the windows may be incomplete.
    pub(super) fn concern_source(&self) -> bool {
        !self.of_source.is_empty()
            || self
                .history
                .incomplete
                .overlaps(&self.query.schedule.read_by(self.times.clone(), false))
            || self.history.rolled_back.overlaps(&(self.times.start..i64::MAX))
    }

    pub(super) fn is_rolled_back(&self, version: Version) -> bool {
        self.history.rolled_back.overlaps(&moment(signed(version.0)))
    }

    pub(super) fn of_series(&'a self, key: &[u8], name: &SeriesName) -> SeriesLosses<'a> {
        let touching = self.of_source.iter().filter(|(origin, deletion, matcher)| {
            self.query.lineage.is_touched(origin, (deletion.predicate(), matcher), name)
        });
        let cover = self.of_target.map(|(policy, set)| set.cover(policy, key).deletions().to_vec());
        let mut of_target = cover.unwrap_or_default();
        of_target.retain(|it| !(self.ignores_drops && it.request.drops));
        let of_source = touching.map(|(origin, deletion, _)| (*origin, *deletion)).collect();
        SeriesLosses { all: self, of_source, of_target }
    }
}

impl SeriesLosses<'_> {
    /// Whether the source of a field's result in this window may have lost points.
    pub(super) fn is_incomplete(&self, window: &Range<i64>, field: &[u8]) -> bool {
        let Losses { query, history, purpose, .. } = self.all;
        // The range of `RESAMPLE FOR` may always reach into what has expired, and must not stop the newest windows.
        let is_scheduled = matches!(purpose, Purpose::Scheduled | Purpose::Resumed);
        let has_taken = |(origin, deletion): &(&Origin, &Deletion)| {
            let only = deletion.predicate().field.as_ref();
            window.end <= made_at(deletion)
                && overlaps(deletion, &query.schedule.read_by(window.clone(), true))
                && only.is_none_or(|it| query.lineage.is_input(origin, it, field))
        };
        history.incomplete.overlaps(&query.schedule.read_by(window.clone(), !is_scheduled))
            || self.of_source.iter().any(has_taken)
    }

    /// Whether a field's result at this time of a window may have been deleted.
    pub(super) fn is_deleted(&self, window: &Range<i64>, time: i64, field: &[u8]) -> bool {
        let has_taken = |deletion: &&Deletion| {
            window.end <= made_at(deletion)
                && overlaps(deletion, &moment(time))
                && deletion.predicate().field.as_ref().is_none_or(|it| it == field)
        };
        self.all.history.erased.overlaps(&moment(time)) || self.of_target.iter().any(has_taken)
    }
}
