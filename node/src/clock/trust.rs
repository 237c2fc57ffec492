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
//! - A jump of more than a month then remains as a [`LongJump`], until an operator confirms the
//!   time or the clocks come back.
//! - A median before this program's release date comes from clocks that were reset. It counts as
//!   unknown.

use serde::{Deserialize, Serialize};

use super::long_jump::{LongJump, is_long_jump};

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
    /// The latest long jump, unless it is confirmed.
    #[serde(default)]
    long_jump: Option<LongJump>,
    #[serde(default)]
    peak: Peak,
}

/// The latest time that needed no confirmation. A return to it is no long jump, or else a machine
/// that starts with an old date would need a confirmation after each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Peak {
    time_ns: u64,
    /// How long the median has been earlier. After an hour, the peak counts as a corrected error.
    below_ns: u64,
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
        let peak = Peak { time_ns: 0, below_ns: 0 };
        Self { time_ns, jumps: Vec::new(), is_behind: false, long_jump: None, peak }
    }

    /// The state of a new member, which takes over what another member trusts.
    pub(super) fn inherited(time_ns: u64, long_jump: Option<LongJump>) -> Self {
        Self { long_jump, ..Self::new(time_ns) }
    }

    pub(super) const fn long_jump(&self) -> Option<LongJump> {
        self.long_jump
    }

    /// Whether the step from the trusted time to this one would be a long jump.
    pub(super) fn is_long_jump_to(&self, time_ns: u64) -> bool {
        is_long_jump(self.time_ns.max(self.peak.time_ns), time_ns)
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
        if let Some(jump) = &mut self.long_jump {
            jump.unjumped_ns = jump.unjumped_ns.saturating_add(ns);
        }

        let median = median.filter(|(_, latest)| !self.is_unset(*latest));
        let Some((earliest, latest)) = median else { return };
        self.note_peak(ns, latest);

        // Follow the median backwards at once. Until its next jump, the pending jumps keep their
        // state.
        self.is_behind |= latest.saturating_add(MINUTE_NS) < self.time_ns;
        self.time_ns = self.time_ns.min(latest);
        self.long_jump = self.long_jump.and_then(|jump| jump.remainder_at(self.time_ns));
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
        let held = held.copied();
        if let Some(jump) = held.filter(|jump| self.is_long_jump_to(jump.time_ns)) {
            self.long_jump = Some(LongJump {
                from_ns: self.time_ns.saturating_sub(jump.held_ns),
                to_ns: jump.time_ns.saturating_sub(jump.held_ns),
                unjumped_ns: self.unjumped_ns(),
            });
        }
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

    /// The trusted time without the unconfirmed long jumps.
    fn unjumped_ns(&self) -> u64 {
        self.long_jump.map_or(self.time_ns, |jump| jump.unjumped_ns)
    }

    /// Updates the peak after `ns` of the steady clock, before the trusted time follows the median.
    fn note_peak(&mut self, ns: u64, median_ns: u64) {
        let is_below = is_jump(median_ns, self.peak.time_ns);
        self.peak.below_ns = if is_below { self.peak.below_ns.saturating_add(ns) } else { 0 };
        if self.peak.below_ns > JUMP_NS {
            self.peak = Peak::default();
        }
        self.peak.time_ns = self.peak.time_ns.max(self.unjumped_ns());
    }

    /// Trusts a time that most other members trust. `their_jump` is a long jump that any of them
    /// reports. Without one, a long step only shows that this node was down.
    pub(super) fn adopt(&mut self, time_ns: u64, their_jump: Option<LongJump>) {
        if self.is_long_jump_to(time_ns) {
            self.long_jump = their_jump.or(self.long_jump);
        }
        self.trust_at_least(time_ns);
    }

    /// Trusts a time that an operator has confirmed, here or on most other members.
    pub(super) fn confirm(&mut self, time_ns: u64) {
        self.long_jump.take_if(|jump| jump.to_ns <= time_ns);
        self.trust_at_least(time_ns);
    }

    /// Trusts that the time is at least `time_ns`.
    fn trust_at_least(&mut self, time_ns: u64) {
        self.time_ns = self.time_ns.max(time_ns);
        self.jumps.retain(|jump| is_jump(self.time_ns, jump.time_ns));
    }

    /// Whether the state has moved too far from `saved` to be lost in a crash. A quick restart must
    /// not look like a jump, and short runs must add up to a day.
    pub(super) fn needs_saving(&self, saved: &Self) -> bool {
        let allowed = if self.wait_ns().is_some() { MINUTE_NS } else { 10 * MINUTE_NS };
        self.jumps.len() != saved.jumps.len()
            || self.long_jump.is_some() != saved.long_jump.is_some()
            || self.time_ns.abs_diff(saved.time_ns) >= allowed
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
                    if daily > HOUR {
                        assert_eq!(trust.long_jump, None, "{start:?}");
                    }
                }
            }
        }
    }

    /// The bounds of the unconfirmed long jump.
    fn bounds(trust: &TrustedTimeState) -> Option<(u64, u64)> {
        trust.long_jump.map(|jump| (jump.from_ns, jump.to_ns))
    }

    #[test]
    fn a_jump_of_more_than_a_month_stays_until_it_is_confirmed() {
        for (days, is_long) in [(31, false), (32, true), (1_000, true)] {
            let mut trust = TrustedTimeState::new(NOW);
            let to = NOW + days * DAY;
            assert_eq!(run(&mut trust, to, 2 * DAY), to + 2 * DAY);
            // Neither a restart nor a week without power changes it.
            trust = serde_json::from_str(&serde_json::to_string(&trust).unwrap()).unwrap();
            run(&mut trust, to + 9 * DAY, 2 * DAY);
            trust.confirm(NOW);
            assert_eq!(bounds(&trust), is_long.then_some((NOW, to)), "{days} days");

            let saved = trust.clone();
            trust.confirm(to + 11 * DAY);
            assert_eq!((bounds(&trust), trust.needs_saving(&saved)), (None, is_long));
        }
    }

    #[test]
    fn a_long_jump_ends_when_the_clock_comes_back_and_begins_again_with_the_error() {
        let mut trust = TrustedTimeState::new(NOW);
        run(&mut trust, WRONG, 40 * DAY);
        run(&mut trust, 0, MINUTE_NS);
        assert_eq!(bounds(&trust), Some((NOW, WRONG)));

        run(&mut trust, NOW + 41 * DAY, 0);
        assert_eq!(bounds(&trust), None);
        run(&mut trust, WRONG + 41 * DAY, DAY);
        assert_eq!(bounds(&trust), Some((NOW + 41 * DAY, WRONG + 41 * DAY)));
    }

    #[test]
    fn the_correction_of_a_second_long_jump_leaves_the_first() {
        let mut trust = TrustedTimeState::new(NOW);
        run(&mut trust, NOW + 100 * DAY, 2 * DAY);
        run(&mut trust, WRONG, DAY);
        assert_eq!(bounds(&trust), Some((NOW + 102 * DAY, WRONG)));
        run(&mut trust, NOW + 103 * DAY, DAY);
        assert_eq!(bounds(&trust), Some((NOW + 102 * DAY, NOW + 103 * DAY)));
    }

    #[test]
    fn a_return_from_an_old_date_is_a_long_jump_only_after_hours() {
        for (behind, is_long) in [(MINUTE_NS, false), (2 * HOUR, true)] {
            let mut trust = TrustedTimeState::new(NOW);
            run(&mut trust, RELEASE_NS, behind);
            run(&mut trust, NOW + DAY, DAY);
            assert_eq!(trust.long_jump.is_some(), is_long);
        }
    }

    #[test]
    fn the_file_of_an_earlier_release_has_no_long_jump() {
        let read: TrustedTimeState = serde_json::from_str(r#"{"time_ns":7,"jumps":[]}"#).unwrap();
        assert_eq!(read, TrustedTimeState::new(7));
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
