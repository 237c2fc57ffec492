//! A `Writer`'s queue of batches for one shard, which decides when each batch is sent. It has no
//! clock and no tasks.
//!
//! Invariants: batches are sent in the order of their first points. The number of batches in flight
//! is bounded. The exception is a batch that was closed early because the client made a write
//! outside the writer, such as `Client::write`. A shard queue with points and no batch in flight
//! sends at once, or at the latest when the batch's linger time ends. [`super::Writer`] drives the
//! shard queues.

use std::collections::VecDeque;

/// A batch that has not been sent yet.
#[derive(Debug)]
struct UnsentBatch<B> {
    /// Identifies the batch within its shard queue.
    number: u64,
    batch: B,
    rows: usize,
    /// Whether the batch has waited long enough for more points (`WriterConfig::linger`).
    linger_elapsed: bool,
}

/// The batches of one shard.
#[derive(Debug)]
pub(super) struct ShardQueue<B> {
    full: VecDeque<UnsentBatch<B>>,
    filling: Option<UnsentBatch<B>>,
    in_flight: usize,
    /// The number of batches that may be in flight beyond the limit, because they were closed
    /// early. That happens when the client makes a write outside the writer, such as
    /// `Client::write`.
    extra_in_flight: usize,
    last_batch_number: u64,
}

impl<B> Default for ShardQueue<B> {
    fn default() -> Self {
        Self {
            full: VecDeque::new(),
            filling: None,
            in_flight: 0,
            extra_in_flight: 0,
            last_batch_number: 0,
        }
    }
}

impl<B> ShardQueue<B> {
    /// Counts one more row for the open batch, creating it if needed. Returns the batch, and
    /// its number if it is new.
    pub(super) fn fill(&mut self, new: impl FnOnce() -> B) -> (&mut B, Option<u64>) {
        let begun = self.filling.is_none().then(|| {
            self.last_batch_number += 1;
            self.last_batch_number
        });
        let number = self.last_batch_number;
        let filling = self.filling.get_or_insert_with(|| UnsentBatch {
            number,
            batch: new(),
            rows: 0,
            linger_elapsed: false,
        });
        filling.rows += 1;
        (&mut filling.batch, begun)
    }

    /// Closes the current batch if it has reached `max_rows`.
    pub(super) fn filled(&mut self, max_rows: usize) {
        if self.filling.as_ref().is_some_and(|filling| filling.rows >= max_rows.max(1)) {
            self.full.extend(self.filling.take());
        }
    }

    /// Ends the linger time of the batch with this number, or of the current batch if `number` is
    /// `None`.
    pub(super) fn due(&mut self, number: Option<u64>) {
        if let Some(filling) = &mut self.filling
            && number.is_none_or(|number| filling.number == number)
        {
            filling.linger_elapsed = true;
        }
    }

    /// Closes the current batch, so that the next row starts a new batch.
    pub(super) fn freeze(&mut self) {
        self.full.extend(self.filling.take());
    }

    /// Closes the current batch like [`Self::freeze`], but the batch does not count towards the
    /// in-flight limit. If batches are often closed early, many tiny batches would otherwise use up
    /// that limit.
    pub(super) fn cut(&mut self) {
        self.extra_in_flight += usize::from(self.filling.is_some());
        self.freeze();
    }

    /// The open batch, which takes the next row, if there is one.
    pub(super) fn filling(&mut self) -> Option<&mut B> {
        self.filling.as_mut().map(|filling| &mut filling.batch)
    }

    /// All batches that have not been sent.
    pub(super) fn waiting(&mut self) -> impl Iterator<Item = &mut B> {
        self.full.iter_mut().chain(&mut self.filling).map(|filling| &mut filling.batch)
    }

    /// Returns the next batch that may be sent now. After each event, the caller repeats this until
    /// it returns `None`. With `lingers`, even an idle queue waits for the end of the linger time.
    pub(super) fn send(&mut self, max_in_flight: usize, lingers: bool) -> Option<(u64, B)> {
        if self.in_flight >= max_in_flight.max(1) + self.extra_in_flight {
            return None;
        }
        let is_eager = self.in_flight == 0 && !lingers;
        let next = self
            .full
            .pop_front()
            .or_else(|| self.filling.take_if(|filling| filling.linger_elapsed || is_eager))?;
        self.in_flight += 1;
        Some((next.number, next.batch))
    }

    /// Records that a batch in flight has finished.
    pub(super) fn sent(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.extra_in_flight = self.extra_in_flight.saturating_sub(1);
    }

    /// Whether the batch with this number, or any batch if `number` is `None`, still takes rows.
    pub(super) fn is_filling(&self, number: Option<u64>) -> bool {
        let named = |filling: &UnsentBatch<B>| number.is_none_or(|number| filling.number == number);
        self.filling.as_ref().is_some_and(named)
    }

    /// Whether the shard queue has no waiting batch and no batch in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight == 0 && self.filling.is_none() && self.full.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(shard_queue: &mut ShardQueue<Vec<u32>>, row: u32, max_rows: usize) -> Option<u64> {
        let (batch, begun) = shard_queue.fill(Vec::new);
        batch.push(row);
        shard_queue.filled(max_rows);
        begun
    }

    #[test]
    fn an_idle_shard_queue_sends_at_once_and_a_busy_one_gathers() {
        let mut shard_queue = ShardQueue::default();
        assert_eq!(push(&mut shard_queue, 1, 10), Some(1));
        assert_eq!(shard_queue.send(2, false), Some((1, vec![1])));
        assert_eq!(push(&mut shard_queue, 2, 10), Some(2));
        assert_eq!(push(&mut shard_queue, 3, 10), None);
        assert_eq!(shard_queue.send(2, false), None, "it may still wait for others");
        shard_queue.due(Some(1));
        assert_eq!(shard_queue.send(2, false), None, "another one was meant");
        shard_queue.due(Some(2));
        assert_eq!(shard_queue.send(2, false), Some((2, vec![2, 3])));
        push(&mut shard_queue, 4, 10);
        shard_queue.due(None);
        assert_eq!(shard_queue.send(2, false), None, "two are under way");
        shard_queue.sent();
        assert_eq!(shard_queue.send(2, false), Some((3, vec![4])));
        shard_queue.sent();
        shard_queue.sent();
        assert!(shard_queue.is_empty());
    }

    #[test]
    fn a_frozen_batch_goes_as_it_is() {
        let mut shard_queue = ShardQueue::default();
        for row in 0..3 {
            push(&mut shard_queue, row, 2);
        }
        shard_queue.freeze();
        push(&mut shard_queue, 3, 2);
        assert_eq!(shard_queue.send(3, false), Some((1, vec![0, 1])));
        assert_eq!(shard_queue.send(3, false), Some((2, vec![2])));
        assert_eq!(shard_queue.send(3, false), None, "it may still wait for others");
    }

    #[test]
    fn a_batch_that_is_cut_short_takes_no_slot_from_the_others() {
        let mut shard_queue = ShardQueue::default();
        push(&mut shard_queue, 1, 10);
        assert_eq!(shard_queue.send(1, false), Some((1, vec![1])));
        push(&mut shard_queue, 2, 10);
        shard_queue.cut();
        push(&mut shard_queue, 3, 1);
        assert_eq!(shard_queue.send(1, false), Some((2, vec![2])));
        shard_queue.sent();
        assert_eq!(shard_queue.send(1, false), None, "the limit holds again");
        shard_queue.sent();
        assert_eq!(shard_queue.send(1, false), Some((3, vec![3])));
    }

    #[test]
    fn full_batches_go_in_order_and_the_rest_when_nothing_is_under_way() {
        let mut shard_queue = ShardQueue::default();
        for row in 0..5 {
            push(&mut shard_queue, row, 2);
        }
        assert_eq!(shard_queue.send(1, false), Some((1, vec![0, 1])));
        assert_eq!(shard_queue.send(1, false), None);
        shard_queue.sent();
        assert_eq!(shard_queue.send(1, false), Some((2, vec![2, 3])));
        shard_queue.sent();
        assert_eq!(shard_queue.send(1, false), Some((3, vec![4])), "no timer is needed");
        assert!(!shard_queue.is_empty());
    }
}
