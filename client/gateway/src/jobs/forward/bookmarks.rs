//! Finds the position in the owners' journals up to which a policy was forwarded.
//!
//! The follower of a policy puts *bookmarks* between the batches of its queues. A queue has reached
//! a bookmark when all earlier batches have left it.
//!
//! Invariants: a position is handed to the next gateway only for the queues that have reached it. A
//! lagging queue does not hold back the position of the others, because the nodes would no longer
//! have the batches that follow its older position.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use quorate_client::subscribe::Position;
use tokio::time::Instant;

/// A queue lags if it has not reached a bookmark of this age.
const MAX_LAG: Duration = Duration::from_secs(4);
/// The most bookmarks in one queue. Further ones replace the last.
const MAX_BOOKMARKS: usize = 8;

/// A position of a follower, which has queued all batches up to there.
pub(super) struct JournalBookmark {
    /// Later bookmarks of the follower have higher numbers.
    number: u64,
    at: Instant,
    pub(super) position: Position,
}

impl JournalBookmark {
    pub(super) fn new(number: u64, position: Position) -> Arc<Self> {
        Arc::new(Self { number, at: Instant::now(), position })
    }
}

/// The bookmarks of one queue, each with the number of batches that have come before it.
#[derive(Default)]
pub(super) struct QueueBookmarks(VecDeque<(u64, Arc<JournalBookmark>)>);

/// The latest bookmark that a queue has reached.
pub(super) struct ReachedBookmark {
    bookmark: Arc<JournalBookmark>,
    /// Whether the queue's next bookmark is older than `MAX_LAG`.
    is_lagging: bool,
}

impl QueueBookmarks {
    /// Adds a bookmark to a queue. `left` and `entered` count the batches that have ever left and
    /// entered the queue.
    pub(super) fn add(&mut self, bookmark: &Arc<JournalBookmark>, left: u64, entered: u64) {
        self.0.truncate(MAX_BOOKMARKS - 1);
        self.0.push_back((entered, Arc::clone(bookmark)));
        self.reached(left);
    }

    /// Returns the latest bookmark that the queue has reached after `left` batches have left it,
    /// and discards the earlier bookmarks.
    pub(super) fn reached(&mut self, left: u64) -> Option<ReachedBookmark> {
        while self.0.get(1).is_some_and(|(entered, _)| *entered <= left) {
            self.0.pop_front();
        }
        let (_, bookmark) = self.0.front().filter(|(entered, _)| *entered <= left)?;
        let is_lagging = self.0.get(1).is_some_and(|(_, next)| next.at.elapsed() > MAX_LAG);
        Some(ReachedBookmark { bookmark: Arc::clone(bookmark), is_lagging })
    }
}

/// Chooses the bookmark from which the next gateway should continue these queues of one policy.
/// Also returns the queues that have reached it.
pub(super) fn common<Q: Copy>(
    queues: &[(Q, ReachedBookmark)],
) -> Option<(Arc<JournalBookmark>, Vec<Q>)> {
    // Take the slowest queue that does not lag. If all queues lag, take the fastest.
    let all = queues.iter().map(|(_, reached)| reached);
    let slowest = all
        .clone()
        .filter(|reached| !reached.is_lagging)
        .min_by_key(|reached| reached.bookmark.number);
    let bookmark = &slowest.or_else(|| all.max_by_key(|reached| reached.bookmark.number))?.bookmark;
    let up_to_date =
        queues.iter().filter(|(_, reached)| reached.bookmark.number >= bookmark.number);
    Some((Arc::clone(bookmark), up_to_date.map(|(queue, _)| *queue).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_queue_holds_the_position_back_only_briefly_or_if_none_is_further() {
        let mut queues = [QueueBookmarks::default(), QueueBookmarks::default()];
        for number in 0..20 {
            let bookmark = JournalBookmark::new(number, Vec::new());
            for bookmarks in &mut queues {
                bookmarks.add(&bookmark, 0, 10 * number);
            }
        }
        assert!(queues.iter().all(|bookmarks| bookmarks.0.len() == MAX_BOOKMARKS));
        let mut common_after = |left: [u64; 2]| {
            let reached = [0, 1].map(|at| (at, queues[at].reached(left[at]).unwrap()));
            common(&reached).map(|(bookmark, queues)| (bookmark.number, queues)).unwrap()
        };
        assert_eq!(common_after([19, 30]), (1, vec![0, 1]));
        tokio::time::sleep(2 * MAX_LAG).await;
        assert_eq!(common_after([19, 30]), (3, vec![1]));
        assert_eq!(common_after([19, 190]), (19, vec![1]));
        assert_eq!(common_after([190, 190]), (19, vec![0, 1]));
    }
}
