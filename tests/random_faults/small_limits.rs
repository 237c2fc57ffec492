//! Limits that a seed draws, small enough for its load to reach them.
//!
//! Invariants: every seed has at least one small limit. The limits have their own dice, so they do
//! not change the faults that a seed draws.

use quorate_client::config::ClientConfig;
use quorate_node::config::NodeConfig;
use quorate_tests::harness::{cluster::Plan, dice::Dice};

/// The size of a segment of a hint queue. It has room for about ten hints of the load.
const HINT_SEGMENT_BYTES: u64 = 4 << 10;

/// The limits of one seed. `None` leaves a limit at its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SmallLimits {
    /// The bytes of the hints for one target.
    hint_bytes: Option<u64>,
    /// The bytes of the hints for all targets.
    total_hint_bytes: Option<u64>,
    hint_age_s: Option<u64>,
    /// The budget of each client. A small part with three owners takes just over 8 KiB.
    budget_bytes: Option<u64>,
    /// The bytes that may wait for the journal's disk, and for that of the hint queues.
    queue_bytes: Option<u64>,
    /// The bytes that may wait for a fold.
    fresh_bytes: Option<u64>,
    /// The bytes that some disks take before they are full. Only a simulated disk can have this
    /// limit.
    pub(super) free_bytes: Option<u64>,
}

impl SmallLimits {
    /// Draws the limits of a test in which calls may fail.
    pub(super) fn draw(seed: u64) -> Self {
        let dice = Dice::new(seed.rotate_left(24) ^ 0x11);
        Self {
            budget_bytes: maybe(&dice, &[20 << 10, 64 << 10, 256 << 10]),
            queue_bytes: maybe(&dice, &[512, 4 << 10]),
            fresh_bytes: maybe(&dice, &[64 << 10, 256 << 10]),
            free_bytes: maybe(&dice, &[10 << 10, 50 << 10, 200 << 10]),
            ..Self::of_hints(seed)
        }
    }

    /// Draws only the limits of hints, which must never fail or delay a write at quorum.
    pub(super) fn of_hints(seed: u64) -> Self {
        let dice = Dice::new(seed.rotate_left(24));
        // A limit of one byte has room for no hint.
        let sizes = [1, HINT_SEGMENT_BYTES, 4 * HINT_SEGMENT_BYTES];
        loop {
            let limits = Self {
                hint_bytes: maybe(&dice, &sizes),
                total_hint_bytes: maybe(&dice, &sizes[1..]),
                hint_age_s: maybe(&dice, &[1, 5]),
                ..Self::default()
            };
            if limits != Self::default() {
                return limits;
            }
        }
    }

    /// Applies the limits to the nodes and clients of a simulated cluster, after all other
    /// settings.
    pub(super) fn apply(self, plan: Plan) -> Plan {
        let client = self.client(plan.client.clone());
        Plan { client, ..plan }.configured(move |_, config| self.configure(config))
    }

    /// Applies the limits to the settings of a client.
    pub(super) fn client(self, mut config: ClientConfig) -> ClientConfig {
        if let Some(bytes) = self.budget_bytes {
            config.budget_bytes = bytes as usize;
        }
        config
    }

    fn configure(self, config: &mut NodeConfig) {
        let handoff = &mut config.handoff;
        handoff.segment_bytes = HINT_SEGMENT_BYTES;
        handoff.max_bytes = self.hint_bytes.unwrap_or(handoff.max_bytes);
        handoff.max_total_bytes = self.total_hint_bytes.unwrap_or(handoff.max_total_bytes);
        if let Some(seconds) = self.hint_age_s {
            handoff.max_age_seconds = seconds;
            config.expiry_s = seconds;
        }
        if let Some(bytes) = self.queue_bytes {
            handoff.queue_bytes = bytes as usize;
            config.journal.queue_bytes = bytes as usize;
        }
        config.shard.fresh_bytes = self.fresh_bytes.unwrap_or(config.shard.fresh_bytes);
    }

    /// Adds the limits to the text of a node's configuration file, which must have the tables that
    /// they belong to.
    pub(super) fn add_to_file(self, text: &str) -> String {
        let settings = [
            ("", "expiry_s", self.hint_age_s),
            ("[handoff]\n", "segment_bytes", Some(HINT_SEGMENT_BYTES)),
            ("[handoff]\n", "max_bytes", self.hint_bytes),
            ("[handoff]\n", "max_total_bytes", self.total_hint_bytes),
            ("[handoff]\n", "max_age_seconds", self.hint_age_s),
            ("[handoff]\n", "queue_bytes", self.queue_bytes),
            ("[journal]\n", "queue_bytes", self.queue_bytes),
            ("[shard]\n", "fresh_bytes", self.fresh_bytes),
        ];
        let mut text = text.to_owned();
        for (table, name, value) in settings {
            if let Some(value) = value {
                let at = text.find(table).unwrap() + table.len();
                text.insert_str(at, &format!("{name} = {value}\n"));
            }
        }
        text
    }
}

/// One of these values in half of all draws.
fn maybe(dice: &Dice, values: &[u64]) -> Option<u64> {
    dice.one(values).filter(|_| dice.below(2) == 0)
}
