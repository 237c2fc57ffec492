//! Predicts from the newest values of each series what its sender may write next.
//!
//! A *sender* is an application that writes points, and a *mend* is a `quorate rewrite` or `quorate
//! delete --where`. A sender that rounds its timestamps, say to minutes, may write the same point
//! several times within that minute.
//!
//! Invariant: a write can always arrive just after a read. So a mend avoids the values that a
//! sender is likely to replace, and drops no field that a sender is expected to write soon.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use quorate_client::{Bytes, Query};
use quorate_protocol::select::Grid;

use super::{
    Error, MINUTE, Mend, Preview, Result, SECOND, date, points::PointSet, survey::SurveyedSeries,
};

const HOUR: i64 = 60 * MINUTE;
/// The range of timestamps that live senders may write, relative to the present. A sender may lag,
/// or its clock may be fast.
pub(super) const LIVE_WRITE_RANGE: Range<i64> = -15 * MINUTE..15 * MINUTE;
/// The earliest time that a live sender may write if it rounds to hours, relative to the present.
pub(super) const EARLIEST_ROUNDED_WRITE: i64 = LIVE_WRITE_RANGE.start - HOUR;
/// How much history is used to estimate a sender's interval. It covers two values of a daily
/// sender.
pub(super) const INTERVAL_LOOKBACK: i64 = 49 * HOUR;

/// The newest points that senders with rounded times may still replace.
#[derive(Default)]
pub(super) struct UnsettledPoints {
    /// For each series, the times of such points that lie on a whole minute or hour.
    points: BTreeMap<Bytes, BTreeSet<i64>>,
    /// How long to wait until such points on a whole second can no longer be replaced.
    pub(super) wait: Duration,
}

impl UnsettledPoints {
    /// Moves these points from `selected` to `others`, and returns the number of their values.
    pub(super) fn hold_back(&self, selected: &mut PointSet, others: &mut PointSet) -> u64 {
        if self.points.is_empty() {
            return 0;
        }
        let held = selected.filter(&|track, time| {
            self.points.get(&track.series).is_some_and(|times| times.contains(&time))
        });
        selected.subtract(&held);
        let count = held.count();
        others.absorb(held);
        count
    }
}

impl Mend<'_> {
    /// Finds the newest selected points of a policy that their senders may still replace.
    pub(super) async fn find_unsettled(&self, policy: &str) -> Result<UnsettledPoints> {
        let now = self.now();
        let mut unsettled = UnsettledPoints::default();
        let from = now + EARLIEST_ROUNDED_WRITE;
        if self.job().times.end <= from {
            return Ok(unsettled);
        }
        let query =
            Query { from, to: now + LIVE_WRITE_RANGE.end, ..self.job().unfiltered_query(policy) };
        let mut stream = self.client.aggregate_by(query, Grid::WHOLE).await?;
        while let Some(found) = stream.next().await.transpose()? {
            for (_, window) in found.fields.iter().flat_map(|field| &field.windows) {
                let (time, _) = window.last;

                // Whether the time looks rounded to `unit`, and that unit ends after `until`.
                let lasts = |unit: i64, until: i64| time % unit == 0 && time + unit > until;
                if lasts(MINUTE, now + LIVE_WRITE_RANGE.start)
                    || lasts(HOUR, now + LIVE_WRITE_RANGE.start)
                {
                    let key = Bytes::copy_from_slice(&found.key);
                    unsettled.points.entry(key).or_default().insert(time);
                } else if lasts(SECOND, now - SECOND) {
                    unsettled.wait = Duration::from_secs(1);
                }
            }
        }
        Ok(unsettled)
    }

    /// Adds obstacles unless each series of the field has had no write for a minute, and no value
    /// for twice its usual interval.
    pub(super) async fn check_no_live_writes(
        &self,
        policy: &str,
        preview: &mut Preview,
    ) -> Result<()> {
        self.client.read_version_floor().await;
        let now = self.now();
        let present = self.client.new_version().0;
        let query = Query {
            from: now - INTERVAL_LOOKBACK,
            to: now + LIVE_WRITE_RANGE.end,
            ..self.job().query(policy)
        };

        // A version is the time of its write, so it reveals a write within the last minute.
        let mut stream = self.client.query_versions(query.clone()).await?;
        while let Some((key, rows)) = stream.next().await.transpose()? {
            if rows.versions.iter().any(|version| version.0.saturating_add_signed(MINUTE) > present)
            {
                preview.add_obstacle(
                    "written",
                    Error::new(format!(
                        "the field is being written, such as in series {:?}",
                        String::from_utf8_lossy(&key)
                    ))
                    .help(
                        "stop or correct the field's senders, and repeat the command after a \
                         minute",
                    ),
                );
                break;
            }
        }
        drop(stream);

        if self.choices.senders_stopped {
            return Ok(());
        }
        for SurveyedSeries { key, values, times } in self.series(query).await? {
            let last = times.end - 1;

            // The mean interval between the values of the series.
            let gap = (last - times.start) / (values.cast_signed() - 1).max(1);
            if gap > 0 && last + 2 * gap > now + LIVE_WRITE_RANGE.start {
                preview.add_obstacle(
                    "due",
                    Error::new(format!(
                        "series {:?} gets a value about every {} s, the last for {}, and further \
                         writes with the old type would be rejected",
                        String::from_utf8_lossy(&key),
                        (gap / SECOND).max(1),
                        date(last)
                    ))
                    .help("stop or correct the field's senders, and add --senders-stopped"),
                );
                break;
            }
        }
        Ok(())
    }
}
