//! Choices that a test draws from a seed, and the record of what it did with them.
//!
//! Invariant: one seed gives one series of choices. A test that fails prints its seed and its
//! events.

use quorate_client::transport::env::Entropy;
use quorate_protocol::id::NodeId;

use super::seams::Seeded;

/// Draws from a seed.
#[derive(Debug)]
pub struct Dice(Seeded);

impl Dice {
    /// The choices of this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Seeded::new(seed))
    }

    /// A number below `end`, or 0.
    pub fn below(&self, end: u64) -> u64 {
        self.0.next_u64() % end.max(1)
    }

    /// Lower-case letters that do not compress.
    pub fn letters(&self, count: usize) -> String {
        let words = std::iter::repeat_with(|| self.0.next_u64().to_le_bytes());
        words.flatten().take(count).map(|byte| char::from(b'a' + byte % 26)).collect()
    }

    /// One node, a minority, a majority or all of them.
    pub fn some(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let all = nodes.len() as u64;
        let count = match self.below(8) {
            0..4 => 1,
            4 => all.saturating_sub(1) / 2,
            5 | 6 => all / 2 + 1,
            _ => all,
        };
        let mut left = nodes.to_vec();
        let draw = |_| left.swap_remove(self.below(left.len() as u64) as usize);
        let mut drawn: Vec<NodeId> = (0..count.clamp(1, all)).map(draw).collect();
        drawn.sort_unstable();
        drawn
    }

    /// One of these, if there is any.
    pub fn one<T: Clone>(&self, all: &[T]) -> Option<T> {
        all.get(self.below(all.len() as u64) as usize).cloned()
    }
}

/// What has happened so far. It is printed if the test fails.
#[derive(Debug)]
pub struct Story {
    seed: u64,
    events: Vec<String>,
}

impl Story {
    /// An empty story.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed, events: Vec::new() }
    }

    /// Adds an event. It is logged too, so that it stands between the lines of simulated nodes.
    pub fn tell(&mut self, event: String) {
        tracing::warn!("seed {}: {event}", self.seed);
        self.events.push(event);
    }
}

impl Drop for Story {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {} has failed after:\n  {}", self.seed, self.events.join("\n  "));
        }
    }
}
