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

use super::{Origin, Place, Purpose, Query, find, history::GRACE, is_ahead, moment, signed};

/// The deletions of the databases that a query reads and writes, by the name of the database.
pub(super) type Recorded = BTreeMap<String, Arc<Deletions>>;

/// The losses that may concern some windows.
pub(super) struct Losses<'a> {
    query: &'a Query,
    history: &'a History,
    purpose: Purpose,
    present: Present,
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

/// Where a query stands in time.
#[derive(Clone, Copy)]
pub(super) struct Present {
    pub(super) now: i64,
    /// The time from which the query has gone on in this turn.
    pub(super) resumed: i64,
}

impl Present {
    /// When a deletion was made. One with a date in the future was made before the clock was set back, which ends a turn.
    fn made_at(self, deletion: &Deletion) -> i64 {
        Some(signed(deletion.at_ns)).filter(|at| !is_ahead(*at, self.now)).unwrap_or(self.resumed)
    }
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
        (begun, present): (MetaIndex, Present),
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
                if present.made_at(deletion) >= first_end {
                    of_source.push((origin, deletion, matcher));
                }
            }
        }
        let of_target = of_place(&query.target);
        Some(Self { query, history, purpose, present, times, of_source, of_target, ignores_drops })
    }

    /// Whether the source of any window before this time may be incomplete.
    pub(super) fn concern_source(&self, before: i64) -> bool {
        let read = self.query.schedule.read_by(self.times.start..before, false);
        self.times.start < before
            && (!self.of_source.is_empty() || self.history.incomplete.overlaps(&read))
    }

    /// The losses of a series whose results lie from the time `first` to the time `last`.
    pub(super) fn of_series(
        &'a self,
        key: &[u8],
        name: &SeriesName,
        (first, last): (i64, i64),
    ) -> SeriesLosses<'a> {
        let touching = self.of_source.iter().filter(|(origin, deletion, matcher)| {
            // A lost shard may have had any series.
            deletion.is_accepted_loss()
                || self.query.lineage.is_touched(origin, (deletion.predicate(), matcher), name)
        });
        let reach = Reach::of(&(first..=last), Version(0));
        let cover = self
            .of_target
            .map(|(policy, set)| set.cover_within(policy, key, reach).deletions().to_vec());
        let mut of_target = cover.unwrap_or_default();
        of_target.retain(|it| {
            first < self.present.made_at(it) && !(self.ignores_drops && it.request.drops)
        });
        let of_source = touching.map(|(origin, deletion, _)| (*origin, *deletion)).collect();
        SeriesLosses { all: self, of_source, of_target }
    }
}

impl SeriesLosses<'_> {
    /// Whether the source of a field's result in this window may have lost points.
    pub(super) fn is_incomplete(&self, window: &Range<i64>, field: &[u8]) -> bool {
        let Losses { query, history, purpose, present, .. } = self.all;
        // What a function looks back to, and the range of `RESAMPLE FOR`, may always have expired. That must not stop the
        // newest windows, which their punctual runs compute without it too.
        let read = match window.end.saturating_add(GRACE) > present.now {
            true => window.clone(),
            false => query.schedule.read_by(window.clone(), !purpose.is_scheduled()),
        };
        let has_taken = |(origin, deletion): &(&Origin, &Deletion)| {
            let only = deletion.predicate().field.as_ref();
            window.end <= self.all.present.made_at(deletion)
                && overlaps(deletion, &query.schedule.read_by(window.clone(), true))
                && only.is_none_or(|it| query.lineage.is_input(origin, it, field))
        };
        history.incomplete.overlaps(&read) || self.of_source.iter().any(has_taken)
    }

    /// Whether a field's result at this time of a window may have been deleted.
    pub(super) fn is_deleted(&self, window: &Range<i64>, time: i64, field: &[u8]) -> bool {
        let has_taken = |deletion: &&Deletion| {
            window.end <= self.all.present.made_at(deletion)
                && overlaps(deletion, &moment(time))
                && deletion.predicate().field.as_ref().is_none_or(|it| it == field)
        };
        self.all.history.erased.overlaps(&moment(time)) || self.of_target.iter().any(has_taken)
    }
}
