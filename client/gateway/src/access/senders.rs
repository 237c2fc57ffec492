//! Counts the points that each token has stored through this gateway.
//!
//! Invariant: there are at most [`MAX_TOKENS`] names and two other labels, so the metric has a
//! bounded number of series. A token appears only by its name.

use std::{cmp::Reverse, collections::BTreeMap, sync::Mutex};

use quorate_memory::MutexExt;

/// The number of tokens that are counted by name.
const MAX_TOKENS: usize = 256;
/// The labels of senders without a token, and of all further tokens. No token can have these names.
pub(crate) const NO_TOKEN: &str = "(none)";
const OTHER_SENDERS_LABEL: &str = "(others)";

/// The stored points by label, since the gateway started.
#[derive(Default)]
pub(crate) struct SenderPointCounts(Mutex<BTreeMap<String, u64>>);

impl SenderPointCounts {
    /// Counts points that have reached their consistency level.
    pub(crate) fn count(&self, token: Option<&str>, points: usize) {
        if points == 0 {
            return;
        }
        let mut counts = self.0.locked();
        let label = match token {
            None => NO_TOKEN,
            Some(name) if counts.len() < MAX_TOKENS || counts.contains_key(name) => name,
            Some(_) => OTHER_SENDERS_LABEL,
        };
        *counts.entry(label.to_owned()).or_default() += points as u64;
        drop(counts);
        metrics::counter!("quorate_gateway_points_total", "token" => label.to_owned())
            .increment(points as u64);
    }

    /// The labels with their points, the most points first.
    pub(crate) fn points(&self) -> Vec<(String, u64)> {
        let counts = self.0.locked().clone();
        let mut points: Vec<_> = counts.into_iter().collect();
        points.sort_by_key(|(_, points)| Reverse(*points));
        points
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_beyond_the_limit_share_a_label() {
        let senders = SenderPointCounts::default();
        for at in 0..MAX_TOKENS + 50 {
            senders.count(Some(&format!("t{at}")), 1);
        }
        senders.count(Some("t0"), 9);
        senders.count(None, 5);
        let points = senders.points();
        assert_eq!(points.len(), MAX_TOKENS + 2);
        assert_eq!(
            points[..3],
            [(OTHER_SENDERS_LABEL.into(), 50), ("t0".into(), 10), (NO_TOKEN.into(), 5)]
        );
    }
}
