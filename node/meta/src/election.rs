//! Makes sure that voters campaign in time, and that elections end.
//!
//! After openraft has seen a peer with a newer log, it makes the node wait two more election
//! timeouts, although that peer may be gone by then. So if a voter has followed a leader, and then
//! hears from no leader for its lease plus its timeout, this module starts its campaign, shortly
//! after openraft normally would.
//!
//! The timeouts of openraft are fixed. A candidate that cannot win may therefore always campaign
//! just before one that could, and each of its vote requests resets the timers of the voters that
//! it reaches. So a voter that has had no leader for longer than an election takes also campaigns
//! at times that differ by node and by round, like Raft's randomised timeouts.
//!
//! Invariant: these extra campaigns are rare enough for an election to end between them, even over
//! slow links.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use super::{MetaConfig, Ticks, command::MetaRaft, metrics::Observe};

/// The time when this node last heard from a leader, and the flags that keep it from campaigning.
pub(super) struct ElectionTimer {
    /// The start of the current silence. Messages of a leader and changes of the vote reset it.
    silent_since: Mutex<Instant>,
    /// The node has barred itself from campaigning, with `Meta::hold_elections`.
    is_held: AtomicBool,
    /// The node has stepped down, and reaches no majority ([`super::lease`]).
    is_isolated: AtomicBool,
    /// A leader has sent a message since this process started.
    is_led: AtomicBool,
    /// The node is unhealthy or slow, and leaves leadership to the others (see `resign.rs`).
    has_resigned: AtomicBool,
    /// The node waits for its disk, or has resigned ([`super::stall`]).
    is_paused: AtomicBool,
    /// The node follows a leader, and has not found out that the others miss it too
    /// ([`super::pre_vote`]).
    is_loyal: AtomicBool,
}

impl ElectionTimer {
    pub(super) fn new() -> Self {
        let [is_held, is_isolated, is_led, has_resigned, is_paused, is_loyal] =
            [false; 6].map(AtomicBool::new);
        Self {
            silent_since: Mutex::new(Instant::now()),
            is_held,
            is_isolated,
            is_led,
            has_resigned,
            is_paused,
            is_loyal,
        }
    }

    pub(super) fn hold(&self, held: bool) {
        self.is_held.store(held, Ordering::Relaxed);
    }

    pub(super) fn isolate(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    /// Whether this node must not campaign, even if its leader asks it to take over.
    pub(super) fn is_held(&self) -> bool {
        [&self.is_held, &self.is_isolated, &self.has_resigned]
            .iter()
            .any(|flag| flag.load(Ordering::Relaxed))
    }

    pub(super) fn resign(&self, has_resigned: bool) {
        self.has_resigned.store(has_resigned, Ordering::Relaxed);
    }

    pub(super) fn pause(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    pub(super) fn is_loyal(&self) -> bool {
        self.is_loyal.load(Ordering::Relaxed)
    }

    /// Sets `is_loyal`. If that changes, openraft's election timer is switched on or off to match.
    pub(super) fn set_loyal(&self, raft: &MetaRaft, is_loyal: bool) {
        if self.is_loyal.swap(is_loyal, Ordering::Relaxed) != is_loyal {
            self.apply_to(raft);
        }
    }

    /// Switches openraft's election timer on if this node may campaign, and otherwise off.
    pub(super) fn apply_to(&self, raft: &MetaRaft) {
        raft.runtime_config().elect(self.may_campaign());
    }

    /// Whether this node may campaign without being asked to.
    pub(super) fn may_campaign(&self) -> bool {
        !self.is_held() && !self.is_loyal() && !self.is_paused.load(Ordering::Relaxed)
    }

    /// Whether a leader has sent anything since the node has started.
    pub(super) fn is_led(&self) -> bool {
        self.is_led.load(Ordering::Relaxed)
    }

    /// Records a message from a leader.
    pub(super) fn follow(&self) {
        self.is_led.store(true, Ordering::Relaxed);
        self.note();
    }

    /// Restarts the timer that `silence` reads.
    pub(super) fn note(&self) {
        *self.silent_since.locked() = Instant::now();
    }

    /// The time since a leader was last heard from.
    pub(super) fn silence(&self) -> Duration {
        self.silent_since.locked().elapsed()
    }
}

/// Starts the extra campaigns that the module's header describes, until `cancel` fires.
pub(super) async fn watch(
    raft: MetaRaft,
    election_timer: Arc<ElectionTimer>,
    node: u64,
    config: Arc<MetaConfig>,
    ticks: Ticks,
    cancel: CancellationToken,
) {
    let timeout = config.raft(node).election_timeout_max;
    // openraft's own timer comes first.
    let limit = Duration::from_millis(2 * timeout + config.heartbeat_ms * 3 / 2);

    // The number of heartbeat ticks in two election timeouts.
    let election_ticks = 2 * timeout / config.heartbeat_ms.max(1);

    let mut timer = ticks.every(Duration::from_millis(config.heartbeat_ms));
    let mut vote = None;

    // The number of ticks for which there has been no leader.
    let mut leaderless = 0;

    loop {
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            () = timer.tick() => {}
        }

        let now = raft.observe(Clone::clone);
        // The stored vote of a former leader is committed, but that node does not lead any more.
        let is_led = now.current_leader.is_some();
        if vote != Some(now.vote) {
            vote = Some(now.vote);
            election_timer.note();
            // After a start, the leader of the stored vote may not have dialled this node yet.
            election_timer.set_loyal(&raft, is_led && !now.state.is_leader());
        }
        if !is_led || now.state.is_leader() {
            election_timer.set_loyal(&raft, false);
        }

        leaderless = if is_led { 0 } else { leaderless + 1 };

        // Campaign if the leader has fallen silent, or if the elections keep ending without a
        // winner.
        let silent = is_led && !now.state.is_leader() && election_timer.silence() > limit;
        let undecided = leaderless > election_ticks && stands_out(node, leaderless, election_ticks);
        let votes = now.membership_config.voter_ids().any(|voter| voter == node);
        if (silent || undecided) && votes && election_timer.may_campaign() {
            election_timer.note();
            tracing::info!("no metadata leader for {limit:?}; starting an election");
            if raft.trigger().elect(false).await.is_err() {
                return;
            }
        }
    }
}

/// Whether the node campaigns at this tick. One tick in `election_ticks` is chosen, by a hash of
/// the node and the tick, so that simulations are reproducible.
fn stands_out(node: u64, tick: u64, election_ticks: u64) -> bool {
    let mut drawn = [0; 16];
    drawn[..8].copy_from_slice(&node.to_le_bytes());
    drawn[8..].copy_from_slice(&tick.to_le_bytes());
    xxh3_64(&drawn).is_multiple_of(election_ticks.max(1))
}
