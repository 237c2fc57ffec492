//! Tells from the newest values of each series what its sender may write next.
//!
//! Invariant: no read can exclude a write just behind it, so a mend keeps away from the values that a sender is likely to replace,
//! and drops no field whose sender is due.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use quorate_client::{Bytes, Query};
use quorate_protocol::select::Grid;

use super::{
    MINUTE, Mend, Result, date,
    points::{Cursor, Points},
    stop,
};

const SECOND: i64 = MINUTE / 60;
const HOUR: i64 = 60 * MINUTE;
/// The times of live senders, relative to the present: they lag, or their clocks are fast.
pub(super) const RECENT: Range<i64> = -15 * MINUTE..15 * MINUTE;
/// How far back the pace of a sender is judged, which covers two values of a daily one.
const PACE: i64 = 49 * HOUR;

/// The newest points that senders with rounded times may still replace.
#[derive(Default)]
pub(super) struct Unsettled {
    /// The series and times of those on a whole minute or hour.
    points: BTreeSet<(Bytes, i64)>,
    /// How long to wait for those on a whole second.
    pub(super) wait: Duration,
}

impl Unsettled {
    /// Moves these points from `selected` to `others`, and returns the number of their values.
    pub(super) fn hold_back(&self, selected: &mut Points, others: &mut Points) -> u64 {
        let mut held = Points::default();
        for (track, values) in &selected.0 {
            let own = self
                .points
                .range((track.series.clone(), i64::MIN)..(track.series.clone(), i64::MAX));
            let found = own.filter_map(|it| Some((it.1, Cursor(values).at(it.1)?.clone())));
            held.add(track.clone(), found.collect());
        }
        selected.subtract(&held);
        let count = held.count();
        held.0.into_iter().for_each(|(track, values)| others.add(track, values));
        count
    }
}

impl Mend<'_> {
    pub(super) async fn unsettled(&self, policy: &str) -> Result<Unsettled> {
        let (now, mut unsettled) = (self.now(), Unsettled::default());
        let (from, to) = (now + RECENT.start - HOUR, now + RECENT.end);
        if self.job().times.end <= from {
            return Ok(unsettled);
        }
        let query = Query { from, to, ..self.job().unfiltered(policy) };
        let mut stream = self.client.aggregate_by(query, Grid::WHOLE).await?;
        while let Some(found) = stream.next().await.transpose()? {
            for time in found.fields.iter().flat_map(|it| &it.windows).map(|it| it.1.last.0) {
                let lasts = |unit: i64, until: i64| time % unit == 0 && time + unit > until;
                if lasts(MINUTE, now + RECENT.start) || lasts(HOUR, now + RECENT.start) {
                    unsettled.points.insert((Bytes::copy_from_slice(&found.key), time));
                } else if lasts(SECOND, now - SECOND) {
                    unsettled.wait = Duration::from_secs(1);
                }
            }
        }
        Ok(unsettled)
    }

    /// Refuses until each series of the field has been silent for a minute, and for twice its usual gap.
    pub(super) async fn check_quiet(&self, policy: &str) -> Result<()> {
        self.client.read_version_floor().await;
        let (now, version) = (self.now(), self.client.new_version().0);
        let query = Query { from: now - PACE, to: now + RECENT.end, ..self.job().query(policy) };
        let mut stream = self.client.query_versions(query.clone()).await?;
        while let Some((key, rows)) = stream.next().await.transpose()? {
            if rows.versions.iter().any(|it| it.0.saturating_add_signed(MINUTE) > version) {
                stop!(
                    "the field is being written, such as in series {:?}; stop or correct its senders, and repeat the command after a minute",
                    String::from_utf8_lossy(&key)
                );
            }
        }
        if self.choices.senders_stopped {
            return Ok(());
        }
        let mut stream = self.client.aggregate_by(query, Grid::WHOLE).await?;
        while let Some(found) = stream.next().await.transpose()? {
            for (_, it) in found.fields.iter().flat_map(|field| &field.windows) {
                let gap = (it.last.0 - it.first.0) / (it.count.cast_signed() - 1).max(1);
                if gap > 0 && it.last.0 + 2 * gap > now + RECENT.start {
                    stop!(
                        "series {:?} gets a value about every {} s, the last for {}, and a sender of the old type would lose its \
                         next ones; stop or correct the field's senders, and add --senders-stopped",
                        String::from_utf8_lossy(&found.key),
                        (gap / SECOND).max(1),
                        date(it.last.0)
                    );
                }
            }
        }
        Ok(())
    }
}
