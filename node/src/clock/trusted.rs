//! Maintains this node's trusted time, by which data expires: initialises it, takes the other
//! members' trusted times into account, and saves it in a file.
//!
//! Invariants: after a jump of the clocks, the node skips the waiting period only if an operator
//! confirms the new time, or most other members already trust it. A lost or outdated file makes the
//! node wait longer. [`super::trust`] has the rule itself.

use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;
use quorate_transport::env::Clock;

use super::{ClusterClock, format_span, trust::TrustedTimeState};
use crate::{
    data::{DataDir, DataError},
    meta::Meta,
};

const TRUSTED_TIME_FILE: &str = "time";

pub(super) struct TrustedClock {
    /// This node's wall clock and steady clock at its start.
    started: (u64, u64),
    /// The state, and the reading of the steady clock at which it was computed. A new node has none
    /// until it knows the median.
    state: Mutex<Option<(TrustedTimeState, u64)>>,
    /// The state that this process has saved last. The lock keeps the writes of the file in order.
    saved: tokio::sync::Mutex<Option<TrustedTimeState>>,
}

impl TrustedClock {
    pub(super) fn new(own: &dyn Clock) -> Self {
        let started = (own.wall_ns(), own.steady_ns());
        Self { started, state: Mutex::default(), saved: tokio::sync::Mutex::default() }
    }
}

/// A jump of the clocks that is not trusted yet.
pub(crate) struct PendingJump {
    pub(crate) median_ns: u64,
    pub(crate) trusted_ns: u64,
    wait_ns: u64,
}

impl PendingJump {
    /// Describes the jump for operators. `groups` is the number of shard groups that have expired
    /// only by the new time.
    pub(crate) fn describe(&self, groups: usize) -> String {
        let by = format_span(self.median_ns.saturating_sub(self.trusted_ns));
        let wait = format_span(self.wait_ns);
        let ending = if groups == 1 { "" } else { "s" };
        format!(
            "the clock has jumped ahead by {by}, or the cluster was off that long, so retention \
             keeps {groups} expired shard group{ending} for another {wait} of uptime. If the \
             clock is wrong, correct it before then. Otherwise wait, or run 'quorate node-ctl \
             confirm-time'"
        )
    }
}

impl ClusterClock {
    /// Continues from the saved time, or else from the newest time of the metadata. This call
    /// blocks.
    pub(crate) fn resume(&self, data: &DataDir, meta: &Meta) {
        let saved = data.read_json::<TrustedTimeState>(TRUSTED_TIME_FILE).unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the saved clock reading that retention uses; using the newest time \
                 in the metadata"
            );
            None
        });
        let trust = saved.or_else(|| {
            let trust = TrustedTimeState::new(meta.newest_time()?);
            // Save the file at once, because this start may write a wrong time into the metadata.
            if let Err(error) = data.write_json(TRUSTED_TIME_FILE, &trust) {
                tracing::warn!(
                    %error,
                    help = "check the disk",
                    "cannot save the clock reading that retention uses"
                );
            }
            Some(trust)
        });
        if let Ok(mut saved) = self.trusted_clock.saved.try_lock() {
            saved.clone_from(&trust);
        }
        *self.trusted_clock.state.locked() = trust.map(|trust| (trust, self.own.steady_ns()));
    }

    /// Saves the trusted time if the file is outdated, or in any case if `is_forced`.
    pub(crate) async fn save(&self, data: &Arc<DataDir>, is_forced: bool) -> Result<(), DataError> {
        let mut saved = self.trusted_clock.saved.lock().await;
        let Some((trust, _)) = self.trusted_clock.state.locked().clone() else { return Ok(()) };
        if is_forced || saved.as_ref().is_none_or(|saved| trust.needs_saving(saved)) {
            *saved = Some(
                data.run(move |data| data.update_json(TRUSTED_TIME_FILE, &trust).map(|()| trust))
                    .await?,
            );
        }
        Ok(())
    }

    /// The time by which this node may expire data. Returns `None` if too few clocks are known, or
    /// if they were reset.
    pub(crate) fn trusted(&self) -> Option<u64> {
        self.trusted_up_to(self.earliest().filter(|median| !self.is_unset(*median))?)
    }

    /// Whether this median shows that the clocks were reset.
    pub(super) fn is_unset(&self, median_ns: u64) -> bool {
        self.trusted_clock
            .state
            .locked()
            .as_ref()
            .is_some_and(|(trust, _)| trust.is_unset(median_ns))
    }

    /// Like [`Self::latest`], but returns the previously trusted time if the clocks were reset.
    pub(crate) fn latest_known(&self) -> u64 {
        let latest = self.latest();
        self.trusted_up_to(u64::MAX).filter(|_| self.is_unset(latest)).unwrap_or(latest)
    }

    /// For how long this node has run, in ns.
    pub(super) fn uptime_ns(&self) -> u64 {
        self.own.steady_ns().saturating_sub(self.trusted_clock.started.1)
    }

    /// The trusted time for clients and members. Without a median, this node's best estimate bounds
    /// it.
    pub(crate) fn trusted_for_others(&self) -> Option<u64> {
        self.trusted_up_to(self.earliest().unwrap_or_else(|| self.now()))
    }

    /// The trusted time, extrapolated to the present and capped at `limit`.
    fn trusted_up_to(&self, limit: u64) -> Option<u64> {
        let (time_ns, at_ns) =
            self.trusted_clock.state.locked().as_ref().map(|(trust, at)| (trust.time_ns(), *at))?;
        Some(limit.min(time_ns.saturating_add(self.own.steady_ns().saturating_sub(at_ns))))
    }

    /// The jump that is not trusted yet, if there is one.
    pub(crate) fn doubt(&self) -> Option<PendingJump> {
        let wait_ns = self.trusted_clock.state.locked().as_ref()?.0.wait_ns()?;
        let median_ns = self.earliest()?;
        let trusted_ns = self.trusted_up_to(median_ns)?;
        (trusted_ns < median_ns).then_some(PendingJump { median_ns, trusted_ns, wait_ns })
    }

    /// Trusts the median, unless it is later than `up_to_ns`.
    pub(crate) fn confirm(&self, up_to_ns: u64) {
        if let Some(median) = self.earliest().filter(|median| *median <= up_to_ns)
            && let Some((trust, _)) = &mut *self.trusted_clock.state.locked()
        {
            trust.trust_at_least(median);
        }
    }

    /// Advances the trusted time with the newest estimate of the median. `others` is the number of
    /// other members.
    pub(super) fn advance_trust(&self, others: usize) {
        let mut state = self.trusted_clock.state.locked();
        let now_ns = self.own.steady_ns();
        let (_, median) = self.median(&self.known.load());
        let bounds = median.earliest.zip(median.latest);
        let reported = self.trusted_by_peers(now_ns);
        if state.is_none() && bounds.is_some() {
            // A node that joins during a waiting period must not cut it short, so it begins with
            // the earliest trusted time of its peers.
            let (time_ns, at_ns) =
                reported.first().map_or(self.trusted_clock.started, |told_ns| (*told_ns, now_ns));
            *state = Some((TrustedTimeState::new(time_ns), at_ns));
        }

        let Some((trust, at_ns)) = &mut *state else { return };
        trust.advance(now_ns.saturating_sub(*at_ns), bounds);
        *at_ns = now_ns;

        let Some((earliest, _)) = bounds else { return };
        // Adopt the latest time that more than half of the other members trust.
        if let Some(shared) = reported.iter().rev().nth(others / 2) {
            trust.trust_at_least(earliest.min(*shared));
        }
        let lag = earliest.saturating_sub(trust.time_ns());
        metrics::gauge!("quorate_clock_unconfirmed_seconds").set(lag as f64 / 1e9);
    }

    /// The trusted times that other members have reported, ascending, and extrapolated to `now_ns`
    /// of the steady clock.
    fn trusted_by_peers(&self, now_ns: u64) -> Vec<u64> {
        let readings = self.readings.locked();
        let trusting = readings.values().filter(|reading| reading.trusted_ns > 0);
        let mut reported: Vec<_> = trusting
            .map(|reading| reading.trusted_ns.saturating_add(now_ns.saturating_sub(reading.at_ns)))
            .collect();
        reported.sort_unstable();
        reported
    }
}
