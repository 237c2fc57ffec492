//! Finds the position in the owners' journals up to which a policy was forwarded.
//!
//! The follower of a policy puts *marks* between the batches of its queues. A queue has reached a mark when all earlier batches
//! have left it.
//!
//! Invariants: a position is handed on only with the queues that have reached it. A queue that lags holds no other one back, because
//! the nodes would no longer have the batches behind its position.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use quorate_client::subscribe::Position;
use tokio::time::Instant;

/// A queue lags if it has not reached a mark of this age.
const LAG: Duration = Duration::from_secs(4);
/// The most marks in one queue. Further ones replace the last.
const MOST: usize = 8;

/// A position of a follower, which has queued all batches up to there.
pub(super) struct Mark {
    /// Later marks of the follower have higher numbers.
    number: u64,
    at: Instant,
    pub(super) position: Position,
}

impl Mark {
    pub(super) fn new(number: u64, position: Position) -> Arc<Self> {
        Arc::new(Self { number, at: Instant::now(), position })
    }
}

/// The marks of one queue, each with the number of batches that have come before it.
#[derive(Default)]
pub(super) struct Marks(VecDeque<(u64, Arc<Mark>)>);

/// The latest mark that a queue has reached.
pub(super) struct Reached {
    mark: Arc<Mark>,
    lags: bool,
}

impl Marks {
    /// Adds a mark to a queue that so many batches have left, and to which so many have come.
    pub(super) fn add(&mut self, mark: &Arc<Mark>, (left, come): (u64, u64)) {
        self.0.truncate(MOST - 1);
        self.0.push_back((come, Arc::clone(mark)));
        self.reached(left);
    }

    pub(super) fn reached(&mut self, left: u64) -> Option<Reached> {
        while self.0.get(1).is_some_and(|(come, _)| *come <= left) {
            self.0.pop_front();
        }
        let (_, mark) = self.0.front().filter(|(come, _)| *come <= left)?;
        let lags = self.0.get(1).is_some_and(|(_, next)| next.at.elapsed() > LAG);
        Some(Reached { mark: Arc::clone(mark), lags })
    }
}

/// The mark from which a successor should go on with these queues of one policy, and the queues that have reached it.
pub(super) fn common<Q: Copy>(queues: &[(Q, Reached)]) -> Option<(Arc<Mark>, Vec<Q>)> {
    let all = queues.iter().map(|(_, reached)| reached);
    let slowest = all.clone().filter(|it| !it.lags).min_by_key(|it| it.mark.number);
    let mark = &slowest.or_else(|| all.max_by_key(|it| it.mark.number))?.mark;
    let there = queues.iter().filter(|(_, reached)| reached.mark.number >= mark.number);
    Some((Arc::clone(mark), there.map(|(queue, _)| *queue).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_queue_holds_the_position_back_only_briefly_or_if_none_is_further() {
        let mut queues = [Marks::default(), Marks::default()];
        for number in 0..20 {
            let mark = Mark::new(number, Vec::new());
            queues.iter_mut().for_each(|marks| marks.add(&mark, (0, 10 * number)));
        }
        assert!(queues.iter().all(|marks| marks.0.len() == MOST));
        let mut common_after = |left: [u64; 2]| {
            let reached = [0, 1].map(|at| (at, queues[at].reached(left[at]).unwrap()));
            common(&reached).map(|(mark, queues)| (mark.number, queues)).unwrap()
        };
        assert_eq!(common_after([19, 30]), (1, vec![0, 1]));
        tokio::time::sleep(2 * LAG).await;
        assert_eq!(common_after([19, 30]), (3, vec![1]));
        assert_eq!(common_after([19, 190]), (19, vec![1]));
        assert_eq!(common_after([190, 190]), (19, vec![0, 1]));
    }
}
