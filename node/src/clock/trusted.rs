//! Maintains this node's trusted time, by which data expires: initialises it, takes the other
//! members' trusted times into account, and saves it in a file.
//!
//! Invariants: after a jump of the clocks, the node skips the waiting period only if an operator
//! confirms the new time, or most other members already trust it. A lost or outdated file makes the
//! node wait longer. [`super::trust`] has the rule itself.

use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::map::{ClusterMap, Group};
use quorate_transport::env::Clock;

use super::{ClusterClock, LongJump, format_span, trust::TrustedTimeState};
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
    /// Whether the groups from before the jump will wait for a confirmation.
    is_long: bool,
}

/// What another member trusts.
struct PeerTrust {
    time_ns: u64,
    long_jump: Option<LongJump>,
}

/// What decides which shard groups have expired.
#[derive(Clone, Copy)]
pub(crate) struct ExpiryTime {
    pub(crate) trusted_ns: u64,
    pub(crate) long_jump: Option<LongJump>,
}

impl ExpiryTime {
    /// Whether a group waits for the time to be confirmed, however old it is.
    pub(crate) fn spares(&self, group: &Group) -> bool {
        self.long_jump.is_some_and(|jump| jump.spares(group))
    }

    /// The groups that have been beyond their retention for `grace_ns`, whether spared or not.
    pub(crate) fn expired(self, map: &ClusterMap, grace_ns: u64) -> impl Iterator<Item = &Group> {
        map.policies().flat_map(move |policy| {
            let groups = policy.groups.iter().map(Arc::as_ref);
            groups.filter(move |group| policy.is_over(group, self.trusted_ns, grace_ns))
        })
    }

    /// Describes the groups that wait for operators, if there are any.
    pub(crate) fn describe_spared(self, map: &ClusterMap) -> Option<String> {
        let by = format_span(self.trusted_ns.saturating_sub(self.long_jump?.unjumped_ns));
        let groups = self.expired(map, 0).filter(|group| self.spares(group)).count();
        (groups > 0).then(|| describe_jump(&by, groups, UNTIL_CONFIRMED))
    }
}

const UNTIL_CONFIRMED: &str =
    "until the time is confirmed. If the clock is wrong, correct it. Otherwise";

fn describe_jump(by: &str, groups: usize, until: &str) -> String {
    let ending = if groups == 1 { "" } else { "s" };
    format!(
        "the clock has jumped ahead by {by}, or the cluster was off that long, so retention keeps \
         {groups} expired shard group{ending} {until} run 'quorate node-ctl confirm-time'"
    )
}

impl PendingJump {
    /// Describes the jump for operators. `groups` is the number of shard groups that have expired
    /// only by the new time.
    pub(crate) fn describe(&self, groups: usize) -> String {
        let by = format_span(self.median_ns.saturating_sub(self.trusted_ns));
        if self.is_long {
            return describe_jump(&by, groups, UNTIL_CONFIRMED);
        }

        let wait = format_span(self.wait_ns);
        let until = format!(
            "for another {wait} of uptime. If the clock is wrong, correct it before then. \
             Otherwise wait, or"
        );
        describe_jump(&by, groups, &until)
    }
}

/// Returns a time that the clocks have shown before any jump for which retention still waits.
/// `newest_ns` is the newest time of the metadata, which may be from after such a jump. A group
/// that should have expired long before it shows that retention has waited.
fn before_any_jump(map: &ClusterMap, newest_ns: u64) -> u64 {
    const OVERDUE_NS: u64 = 86_400_000_000_000;
    let overdue = map.policies().filter_map(|policy| {
        let oldest = policy.groups.first()?;
        policy.is_over(oldest, newest_ns, OVERDUE_NS).then_some(oldest.start.max(0).unsigned_abs())
    });
    overdue.min().unwrap_or(newest_ns)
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
            let trust = TrustedTimeState::new(before_any_jump(&meta.map(), meta.newest_time()?));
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

    /// As [`Self::trusted`], with the long jump that belongs to that time.
    pub(crate) fn expiry_time(&self) -> Option<ExpiryTime> {
        // Another thread may begin or end a long jump while the time is read.
        let before = self.long_jump();
        let trusted_ns = self.trusted()?;
        Some(ExpiryTime { trusted_ns, long_jump: self.long_jump().or(before) })
    }

    /// As [`Self::expiry_time`], for a leader that is about to delete. It also respects a long jump
    /// that most other members report, because it may have lost its own file.
    pub(crate) fn expiry_time_of_leader(&self) -> Option<ExpiryTime> {
        let mut time = self.expiry_time()?;
        let reported = self.trusted_by_peers(self.own.steady_ns());
        let mut jumps =
            reported.iter().filter_map(|peer| peer.long_jump?.remainder_at(time.trusted_ns));
        time.long_jump = time.long_jump.or_else(|| jumps.nth(reported.len() / 2));
        Some(time)
    }

    /// The unconfirmed long jump that this node's trusted time has followed.
    pub(crate) fn long_jump(&self) -> Option<LongJump> {
        self.trusted_clock.state.locked().as_ref()?.0.long_jump()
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
        let (trust, _) = self.trusted_clock.state.locked().clone()?;
        let wait_ns = trust.wait_ns()?;
        let median_ns = self.earliest()?;
        let trusted_ns = self.trusted_up_to(median_ns)?;
        let is_long = trust.is_long_jump_to(median_ns);
        (trusted_ns < median_ns).then_some(PendingJump { median_ns, trusted_ns, wait_ns, is_long })
    }

    /// Trusts the median, unless it is later than `up_to_ns`.
    pub(crate) fn confirm(&self, up_to_ns: u64) {
        if let Some(median) = self.earliest().filter(|median| *median <= up_to_ns)
            && let Some((trust, _)) = &mut *self.trusted_clock.state.locked()
        {
            trust.confirm(median);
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
        let their_jump = reported.iter().filter_map(|peer| peer.long_jump);
        let their_jump = their_jump.max_by_key(|jump| jump.to_ns);
        if state.is_none() && bounds.is_some() {
            // A node that joins during a waiting period must not cut it short, so it begins with
            // the earliest trusted time of its peers.
            let (time_ns, at_ns) =
                reported.first().map_or(self.trusted_clock.started, |peer| (peer.time_ns, now_ns));
            *state = Some((TrustedTimeState::inherited(time_ns, their_jump), at_ns));
        }

        let Some((trust, at_ns)) = &mut *state else { return };
        trust.advance(now_ns.saturating_sub(*at_ns), bounds);
        *at_ns = now_ns;

        let Some((earliest, _)) = bounds else { return };
        // Adopt the latest time that more than half of the other members trust.
        if let Some(shared) = reported.iter().rev().nth(others / 2) {
            trust.adopt(earliest.min(shared.time_ns), their_jump);
        }
        // A node that has missed a confirmation learns of it in the same way.
        let settled = reported.iter().rev().filter(|peer| peer.long_jump.is_none()).nth(others / 2);
        if let Some(settled) = settled {
            trust.confirm(earliest.min(settled.time_ns));
        }

        let lag = earliest.saturating_sub(trust.time_ns());
        metrics::gauge!("quorate_clock_unconfirmed_seconds").set(lag as f64 / 1e9);
    }

    /// The trusted times that other members have reported, ascending, and extrapolated to `now_ns`
    /// of the steady clock.
    fn trusted_by_peers(&self, now_ns: u64) -> Vec<PeerTrust> {
        let readings = self.readings.locked();
        let trusting = readings.values().filter(|reading| reading.trusted_ns > 0);
        let mut reported: Vec<_> = trusting
            .map(|reading| PeerTrust {
                time_ns: reading.trusted_ns.saturating_add(now_ns.saturating_sub(reading.at_ns)),
                long_jump: reading.long_jump,
            })
            .collect();
        reported.sort_unstable_by_key(|peer| peer.time_ns);
        reported
    }
}
