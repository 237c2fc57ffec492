//! The *baseline* of a continuous query lists the results that a backfill must keep. It is taken before a change of the
//! source, because afterwards nothing shows whether a result differs by that change or by an earlier one.
//!
//! Invariant: a stored result is absent from the baseline only if the source gave that result, or if the write rule
//! allowed to replace it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, Query as Read};
use quorate_influxql::continuous::Finding;
use quorate_protocol::ranges::Ranges;
use serde::{Deserialize, Serialize};

use super::{
    Result,
    auditor::{Auditor, Reason, selection_of},
    followers::Defined,
    impact::Impact,
    points::Track,
    windows::Windows,
};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Baseline {
    /// The id of the query.
    pub(super) query: u64,
    /// The cluster's time when it was taken.
    pub(super) taken_at: i64,
    /// Whether all results were compared.
    pub(super) is_whole: bool,
    /// Ascending by series.
    pub(super) kept: Vec<Kept>,
    /// The series that get the values of others, and had results of their own.
    pub(super) joined: BTreeSet<Bytes>,
    /// The results that differed from their source without a reason to keep them, as after a late point.
    pub(super) outdated: BTreeSet<Outdated>,
    /// The windows in which the source gave results. A later process does not need them.
    #[serde(skip)]
    pub(super) computed: BTreeMap<Track, Windows>,
}

/// The results of one field and series that a backfill must keep for one reason.
#[derive(Serialize, Deserialize)]
pub(super) struct Kept {
    pub(super) series: Bytes,
    pub(super) field: Bytes,
    pub(super) reason: Reason,
    pub(super) windows: Ranges,
}

/// A stored result, with the other number that its source gave.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Outdated {
    series: Bytes,
    field: Bytes,
    window_start: i64,
    computed_bits: u64,
}

impl Outdated {
    fn of(series: &Bytes, finding: &Finding) -> Option<Self> {
        finding.stored.filter(|stored| !stored.is_equal)?;
        Some(Self {
            series: series.clone(),
            field: finding.field.clone(),
            window_start: finding.window.start,
            computed_bits: finding.number?.to_bits(),
        })
    }
}

impl Baseline {
    /// Whether this result of `series` differed in the same way before the change, which has thus not affected it.
    pub(super) fn is_outdated(&self, series: &Bytes, finding: &Finding) -> bool {
        Outdated::of(series, finding).is_some_and(|result| self.outdated.contains(&result))
    }

    pub(super) fn of_series(&self, series: &Bytes) -> impl Iterator<Item = &Kept> {
        let first = self.kept.partition_point(|kept| kept.series < *series);
        self.kept[first..].iter().take_while(move |kept| kept.series == *series)
    }
}

/// The windows to keep, while a baseline is taken.
type Draft = BTreeMap<(Track, Reason), Ranges>;

impl Auditor<'_> {
    /// Takes the baseline of the results that a change will affect. A failure does not stop the change. It only makes the
    /// advice more careful.
    pub(super) async fn baseline(&self, defined: &Defined, impact: &Impact) -> Baseline {
        let mut draft = Draft::new();
        let mut outdated = BTreeSet::new();
        let mut computed = BTreeMap::<Track, Windows>::new();
        let mut visit = |series: &Bytes, finding: &Finding| {
            let track = Track { series: series.clone(), field: finding.field.clone() };
            if let Some(reason) = self.reason_to_keep(&defined.query, finding) {
                draft.entry((track.clone(), reason)).or_default().add(finding.window.clone());
            } else {
                outdated.extend(Outdated::of(series, finding));
            }
            computed.entry(track).or_default().add(finding.window.clone());
        };

        // A measurement that cannot be computed gives no results, so all of its stored ones count as orphans.
        let mut is_whole = self.audit(defined, &impact.results, &mut visit).await.is_ok();
        for times in self.spans(&defined.query, &impact.results).as_slice() {
            is_whole = is_whole
                && self.add_orphans(defined, impact, times, &computed, &mut draft).await.is_ok();
        }

        let tracks = computed.keys().chain(draft.keys().map(|(track, _)| track));
        let series = tracks.map(|track| &track.series);
        let joined = series.filter(|key| impact.origins.contains_key(*key)).cloned().collect();
        draft.retain(|(track, _), _| impact.concerns(&defined.query, &track.field));
        let kept = draft.into_iter().map(|((Track { series, field }, reason), windows)| Kept {
            series,
            field,
            reason,
            windows,
        });
        Baseline {
            query: defined.id,
            taken_at: self.now(),
            is_whole,
            kept: kept.collect(),
            joined,
            outdated,
            computed,
        }
    }

    /// Adds the *orphans*: the stored results in whose windows the source gives none, because it has no points left.
    async fn add_orphans(
        &self,
        defined: &Defined,
        impact: &Impact,
        times: &Range<i64>,
        computed: &BTreeMap<Track, Windows>,
        draft: &mut Draft,
    ) -> Result<()> {
        let query = &defined.query;
        let (database, policy) = query.target();
        let map = self.client.map();
        let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
        let selection = selection_of(&impact.results);

        for name in selection.measurements {
            if schema.measurement(name.as_bytes()).is_none() {
                continue;
            }
            let read = Read {
                policy: Some(policy.clone()),
                measurement: Some(name.clone().into()),
                tags: selection.tags.clone(),
                from: times.start,
                to: times.end.min(self.now()).max(times.start + 1),
                ..Read::all(database)
            };

            let mut stream = self.client.query(read).await?;
            while let Some((key, rows)) = stream.next().await.transpose()? {
                let series = defined.project(&key);
                if !impact.results.series.contains_key(&series) {
                    continue;
                }
                for column in &rows.columns {
                    let field = String::from_utf8_lossy(&column.name);
                    if !query.writes(query.target(), &name, Some(&field)) {
                        continue;
                    }

                    let field = Bytes::copy_from_slice(&column.name);
                    let track = Track { series: series.clone(), field };
                    let known = computed.get(&track);
                    for (row, &time) in rows.times.iter().enumerate() {
                        let is_computed = known.is_some_and(|own| own.overlaps(&(time..time + 1)));
                        if column.get(row).is_some() && !is_computed {
                            let windows = draft.entry((track.clone(), Reason::Lost)).or_default();
                            windows.add(query.schedule.window(time));
                        }
                    }
                }
            }
        }
        Ok(())
    }
}
