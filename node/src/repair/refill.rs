//! How far a node is with the shards that it makes whole, for whoever asks how it is.
//!
//! Invariant: told is what this node lacks by the map, so it ends when the map says so, whoever did the work.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use quorate_protocol::{
    id::ShardId,
    message::{Notice, Repaired},
};
use tokio::{sync::watch, time::Instant};

use crate::health::notices::notice;

/// How long owners may be away before somebody is told that they may be lost.
const LOST: Duration = Duration::from_secs(30);
/// The share of the work on a shard that is done when its rows have come: they are compared afterwards.
const FETCHED: f64 = 0.8;

/// Since when this node has been making shards whole, and what has come.
#[derive(Debug)]
pub(crate) struct Refill {
    progress: watch::Sender<Repaired>,
    state: Mutex<Option<State>>,
}

#[derive(Clone, Debug)]
struct State {
    since: Instant,
    /// Shards that were to be made whole, and those that are.
    shards: usize,
    done: usize,
    /// Of the shard that is being fetched: the rows that had come before it, and about how many it needs.
    fetching: Option<(u64, f64)>,
    /// One that cannot be made whole without somebody who says that something may be missing, and since when.
    stuck: Option<(ShardId, String, Instant)>,
}

impl Default for Refill {
    fn default() -> Self {
        Self { progress: watch::channel(Repaired::default()).0, state: Mutex::new(None) }
    }
}

impl Refill {
    pub(super) const fn progress(&self) -> &watch::Sender<Repaired> {
        &self.progress
    }

    /// So many are left. What was done before counts on, unless nothing was left then.
    pub(super) fn left(&self, left: usize) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if left == 0 {
            *state = None;
            return;
        }
        match state.as_mut() {
            Some(state) => state.shards = state.done + left,
            None => {
                self.progress.send_replace(Repaired::default());
                let since = Instant::now();
                *state = Some(State { since, shards: left, done: 0, fetching: None, stuck: None });
            }
        }
    }

    /// About so many rows of a shard begin to come.
    pub(super) fn expect(&self, rows: f64) {
        let before = self.progress.borrow().rows;
        self.change(|state| state.fetching = Some((before, rows)).filter(|_| rows >= 1.0));
    }

    pub(super) fn done(&self) {
        self.change(|state| (state.done, state.fetching) = (state.done + 1, None));
    }

    /// Why a shard cannot be made whole as things are; none if all can.
    pub(super) fn stuck(&self, why: Option<(ShardId, String)>) {
        self.change(|state| {
            let since = state.stuck.take().map_or_else(Instant::now, |(.., since)| since);
            state.stuck = why.map(|(shard, why)| (shard, why, since));
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(state) = state.as_mut() {
            change(state);
        }
    }

    /// That this node makes shards whole, how far it is, and what keeps it from going on.
    pub(crate) fn notice(&self) -> Option<Notice> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        let State { since, shards, done, fetching, stuck } = state;
        // Nodes that have just started, or are being started, are no loss.
        if let Some((shard, why, since)) = stuck.filter(|(.., since)| since.elapsed() >= LOST) {
            let minutes = since.elapsed().as_secs().div_ceil(60);
            let detail = format!(
                "shard {shard} has lost copies, and for {minutes} min {why}: start the nodes that are down; if they are lost too, \
                 'quorate repair {shard} --accept-loss' goes on with what is left"
            );
            return Some(notice("copies_lost", false, detail));
        }
        let took = since.elapsed();
        let Repaired { bytes, rows, .. } = *self.progress.borrow();
        let megabytes = bytes as f64 / 1e6;
        let rate = megabytes / took.as_secs_f64().max(1.0);
        let part = fetching.map_or(0.0, |(before, all)| rows.saturating_sub(before) as f64 / all);
        let back = (done as f64 + FETCHED * part.min(1.0)) / shards as f64;
        let left = match took.as_secs_f64() * (1.0 - back) / back {
            left if left.is_finite() => format!("about {:.0} s left", left.max(1.0)),
            _ => "the time left is not known yet".to_owned(),
        };
        let detail = format!(
            "this node gets what its shards lack from other owners: {:.0} % done, {done} of {shards} shards are whole, \
             {megabytes:.0} MB came at {rate:.0} MB/s, {left}; nothing to do, 'quorate status --wait healthy' waits",
            100.0 * back
        );
        // Most are over before anybody could read it.
        (took >= Duration::from_secs(2)).then(|| notice("refilling", false, detail))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_tells_how_much_is_back_the_rate_and_the_time_left() {
        let refill = Refill::default();
        let tells = |words: &[&str]| {
            let detail = refill.notice().unwrap().detail;
            assert!(words.iter().all(|word| detail.contains(word)), "{detail}");
        };
        let come = |rows| {
            refill.progress().send_modify(|so_far| {
                so_far.rows += rows;
                so_far.bytes += 100_000 * rows;
            });
        };
        refill.left(2);
        assert!(refill.notice().is_none(), "it may be over in a moment");
        advance(Duration::from_secs(10)).await;
        tells(&[" 0 % done, 0 of 2 shards", "not known yet"]);
        refill.expect(1_000.0);
        come(500);
        tells(&["20 % done", "50 MB came at 5 MB/s", "about 40 s left"]);
        // Live writes bring more than was expected.
        come(1_500);
        tells(&["40 % done"]);
        refill.done();
        refill.expect(100.0);
        come(50);
        tells(&["70 % done, 1 of 2 shards"]);
        refill.left(0);
        assert!(refill.notice().is_none());
    }
}
