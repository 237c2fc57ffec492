//! The *trusted time*, by which data expires. It is the median of the members' clocks with large
//! forward steps debounced, so that a clock which is wrong for some hours deletes nothing. NTP
//! treats a sudden offset similarly, with its stepout interval. The module is pure.
//!
//! Invariants:
//!
//! - The trusted time follows the median backwards at once, and forwards by steps of up to an hour.
//! - After a larger *jump*, it advances by the monotonic clock, until the new time has held for a
//!   day of running.
//! - Each jump has its own waiting period, so a machine that is off every night lags by a few days
//!   at most.
//! - A median before this program's release date comes from clocks that were reset. It counts as
//!   unknown.

use serde::{Deserialize, Serialize};

const MINUTE_NS: u64 = 60_000_000_000;
/// A forward step that is larger than this is a jump.
const JUMP_NS: u64 = 60 * MINUTE_NS;
/// How long the new time must hold after a jump before it is trusted.
const HOLD_NS: u64 = 24 * JUMP_NS;
/// The most jumps that are tracked. A further jump replaces the latest one, so it delays no earlier
/// one.
const MAX_JUMPS: usize = 32;
/// 2026-12-01, shortly before this release. A machine without a battery starts in 1970, or on the
/// day its system was built.
pub(super) const RELEASE_NS: u64 = 20_788 * 24 * 60 * MINUTE_NS;

/// The trusted time, and the jumps that are not trusted yet. This is also the content of the saved
/// file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TrustedTimeState {
    time_ns: u64,
    /// Ascending by time.
    jumps: Vec<UntrustedJump>,
    /// Whether the median has fallen behind the trusted time, and has not jumped since. Such a
    /// median does not count against the jumps. Otherwise a machine that starts with the same old
    /// date every morning would never finish a waiting period.
    #[serde(skip)]
    is_behind: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct UntrustedJump {
    /// The current time if this jump was correct.
    time_ns: u64,
    /// How long the median has been at least that late.
    held_ns: u64,
}

impl TrustedTimeState {
    pub(super) const fn new(time_ns: u64) -> Self {
        Self { time_ns, jumps: Vec::new(), is_behind: false }
    }

    pub(super) const fn time_ns(&self) -> u64 {
        self.time_ns
    }

    /// Whether this median shows that the clocks were reset. A cluster that has never trusted a
    /// later time uses such clocks anyway. Otherwise a cluster without a time source would fill its
    /// disks.
    pub(super) const fn is_unset(&self, median_ns: u64) -> bool {
        median_ns < RELEASE_NS && RELEASE_NS <= self.time_ns
    }

    /// The running time until the next jump is trusted, if a jump is pending.
    pub(super) fn wait_ns(&self) -> Option<u64> {
        let held = self.jumps.iter().map(|jump| jump.held_ns).max();
        held.filter(|_| !self.is_behind).map(|held| HOLD_NS.saturating_sub(held))
    }

    /// Advances by `ns` of the steady clock. `median` has the bounds of the median after that, if
    /// they are known.
    pub(super) fn advance(&mut self, ns: u64, median: Option<(u64, u64)>) {
        self.time_ns = self.time_ns.saturating_add(ns);
        for jump in &mut self.jumps {
            jump.time_ns = jump.time_ns.saturating_add(ns);
        }

        let median = median.filter(|(_, latest)| !self.is_unset(*latest));
        let Some((earliest, latest)) = median else { return };

        // Follow the median backwards at once. Until its next jump, the pending jumps keep their
        // state.
        self.is_behind |= latest.saturating_add(MINUTE_NS) < self.time_ns;
        self.time_ns = self.time_ns.min(latest);
        // A jump forwards ends that state.
        self.is_behind &= !is_jump(self.time_ns, earliest);
        if self.is_behind {
            self.time_ns = self.time_ns.max(earliest);
            return;
        }

        for jump in &mut self.jumps {
            // A jump's waiting period runs only while the median stays near its time, or beyond it.
            jump.time_ns = jump.time_ns.min(latest);
            if !is_jump(earliest, jump.time_ns) {
                // The step is capped, because the steady clock also counts a suspension, during
                // which nobody could correct the clock.
                jump.held_ns = jump.held_ns.saturating_add(ns.min(JUMP_NS));
            }
        }
        self.jumps.dedup_by(|later, earlier| !is_jump(earlier.time_ns, later.time_ns));

        // Trust the latest jump that has held for long enough.
        let held = self.jumps.iter().rfind(|jump| jump.held_ns >= HOLD_NS);
        self.trust_at_least(held.map_or(0, |jump| jump.time_ns));

        // A small step forwards moves the latest jump, or the trusted time if there is none. A
        // large step is a new jump.
        let last = self.jumps.last_mut().map_or(&mut self.time_ns, |jump| &mut jump.time_ns);
        if is_jump(*last, earliest) {
            self.jumps.truncate(MAX_JUMPS - 1);
            self.jumps.push(UntrustedJump { time_ns: earliest, held_ns: 0 });
        } else {
            *last = earliest.max(*last);
        }
    }

    /// Trusts that the time is at least `time_ns`.
    pub(super) fn trust_at_least(&mut self, time_ns: u64) {
        self.time_ns = self.time_ns.max(time_ns);
        self.jumps.retain(|jump| is_jump(self.time_ns, jump.time_ns));
    }

    /// Whether the state has moved too far from `saved` to be lost in a crash. A quick restart must
    /// not look like a jump, and short runs must add up to a day.
    pub(super) fn needs_saving(&self, saved: &Self) -> bool {
        let allowed = if self.wait_ns().is_some() { MINUTE_NS } else { 10 * MINUTE_NS };
        self.jumps.len() != saved.jumps.len() || self.time_ns.abs_diff(saved.time_ns) >= allowed
    }
}

const fn is_jump(from: u64, to: u64) -> bool {
    to.saturating_sub(from) > JUMP_NS
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 60 * MINUTE_NS;
    const DAY: u64 = 24 * HOUR;
    const NOW: u64 = RELEASE_NS + 100 * DAY;
    const WRONG: u64 = NOW + 1_000 * DAY;

    /// Starts a node whose clock says `from`, and runs it for `ns`. Returns the trusted time.
    fn run(trust: &mut TrustedTimeState, from: u64, ns: u64) -> u64 {
        trust.advance(0, Some((from, from)));
        for minute in 1..=ns / MINUTE_NS {
            let median = from + minute * MINUTE_NS;
            trust.advance(MINUTE_NS, Some((median, median)));
            assert!(trust.time_ns <= median || median < RELEASE_NS);
            assert!(trust.jumps.len() <= MAX_JUMPS);
        }
        trust.time_ns
    }

    #[test]
    fn an_hour_is_believed_at_once_and_more_after_a_day() {
        assert_eq!(run(&mut TrustedTimeState::new(NOW), NOW + HOUR, 0), NOW + HOUR);
        let late = NOW + HOUR + 1;
        assert_eq!(
            run(&mut TrustedTimeState::new(NOW), late, DAY - MINUTE_NS),
            NOW + DAY - MINUTE_NS
        );
        assert_eq!(run(&mut TrustedTimeState::new(NOW), late, DAY), late + DAY);
    }

    #[test]
    fn a_further_jump_neither_restarts_nor_shares_the_wait() {
        let mut trust = TrustedTimeState::new(NOW);
        run(&mut trust, NOW + 9 * DAY, 23 * HOUR);
        assert_eq!(run(&mut trust, WRONG, HOUR), NOW + 10 * DAY);
        assert_eq!(trust.wait_ns(), Some(23 * HOUR));
    }

    #[test]
    fn a_correction_ends_the_wait_and_the_belief() {
        for hours in [23, 25] {
            let mut trust = TrustedTimeState::new(NOW);
            let right = NOW + hours * HOUR;
            run(&mut trust, WRONG, hours * HOUR);
            assert_eq!((run(&mut trust, right, 0), trust.wait_ns()), (right, None));
            assert_eq!(run(&mut trust, WRONG + hours * HOUR, 23 * HOUR), right + 23 * HOUR);
        }
    }

    #[test]
    fn only_a_time_before_the_release_is_no_correction() {
        for (start, wait) in [(0, None), (RELEASE_NS - HOUR, None), (RELEASE_NS, Some(DAY))] {
            let mut trust = TrustedTimeState::new(NOW);
            run(&mut trust, start, MINUTE_NS);
            let time = run(&mut trust, NOW + HOUR, 0);
            assert_eq!((time == NOW + HOUR, trust.wait_ns()), (wait.is_none(), wait), "{start}");
        }
    }

    #[test]
    fn a_start_in_1970_protects_no_wrong_time_from_its_correction() {
        let mut trust = TrustedTimeState::new(WRONG);
        run(&mut trust, 0, MINUTE_NS);
        assert_eq!(run(&mut trust, NOW, 0), NOW);
        run(&mut trust, 0, MINUTE_NS);
        assert_eq!((run(&mut trust, WRONG, 0), trust.wait_ns()), (NOW + MINUTE_NS, Some(DAY)));
    }

    #[test]
    fn a_machine_that_is_off_every_night_keeps_up_also_if_it_starts_in_1970() {
        for (daily, lag) in [(8 * HOUR, 3 * DAY), (20 * MINUTE_NS, 120 * DAY)] {
            for start in [None, Some(0), Some(RELEASE_NS)] {
                let mut trust = TrustedTimeState::new(NOW);
                let mut reached = NOW;
                for morning in (1..400).map(|day| NOW + day * DAY) {
                    if let Some(start) = start {
                        run(&mut trust, start, MINUTE_NS);
                    }
                    reached = reached.max(run(&mut trust, morning, daily));
                    assert!(reached + lag >= morning, "{daily} {start:?} {trust:?}");
                }
            }
        }
    }

    #[test]
    fn a_disputed_median_an_unknown_one_and_a_suspension_finish_no_wait() {
        let mut trust = TrustedTimeState::new(NOW);
        run(&mut trust, WRONG, 0);
        for hour in 1..=48 {
            trust.advance(HOUR, (hour % 2 == 0).then_some((0, WRONG + hour * HOUR)));
        }
        trust.advance(DAY, Some((WRONG + 3 * DAY, WRONG + 3 * DAY)));
        assert_eq!((trust.time_ns, trust.wait_ns()), (NOW + 3 * DAY, Some(23 * HOUR)));
    }
}
