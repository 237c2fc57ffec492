//! Times an *outage*, in which batches fail temporarily and none of them makes progress.
//!
//! Invariant: all batches of a load share one clock. So an outage delays the load by the retry
//! limit once, however many batches fail in it, and whatever other shards store meanwhile.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::id::ShardId;
use tokio::{sync::watch, time::Instant};

use crate::{options::LoadOptions, read::ReadingControl};

/// How long a load retries without progress, unless the user chooses.
const DEFAULT_LIMIT: Duration = Duration::from_secs(60);
/// How often a load reports an outage that lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

struct Outage {
    /// The time from which the limit counts.
    since: Instant,
    reported_at: Option<Instant>,
    /// The shards that have failed. It is empty if rows have failed before they had a shard.
    shards: BTreeSet<ShardId>,
}

/// What follows from a temporary failure.
pub(super) struct RetryOutlook {
    /// How long the load still retries. [`Duration::MAX`] means for as long as the stream is open.
    pub(super) time_left: Duration,
    /// An outage is reported when it begins, and then from time to time.
    pub(super) is_report_due: bool,
}

/// The outage of one load, if there is one.
pub(crate) struct OutageClock {
    /// The limit that the user has chosen.
    limit: Option<Duration>,
    /// The input, if it is a stream, whose lines cannot be read again.
    stream: Option<ReadingControl>,
    outage: Mutex<Option<Outage>>,
    /// The number of a stream's batches that wait for replicas which are down. They cost the nodes
    /// nothing, so they do not count as in flight.
    pub(super) parked: watch::Sender<usize>,
}

/// Counts a batch as parked until it is dropped.
pub(super) struct ParkedBatch<'a>(&'a watch::Sender<usize>);

impl Drop for ParkedBatch<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl OutageClock {
    pub(super) fn new(options: &LoadOptions, stream: Option<ReadingControl>) -> Self {
        Self {
            limit: options.retry,
            stream,
            outage: Mutex::new(None),
            parked: watch::Sender::new(0),
        }
    }

    /// Whether failed batches are sent again at all.
    pub(super) fn allows_retries(&self) -> bool {
        self.limit != Some(Duration::ZERO)
    }

    /// The stream, if an outage may have left it with a backlog.
    pub(crate) fn waiting_stream(&self) -> Option<&ReadingControl> {
        self.stream.as_ref().filter(|stream| stream.has_met_outage())
    }

    pub(super) fn is_running(&self) -> bool {
        self.outage.locked().is_some()
    }

    /// Parks a batch, if the input is a stream. A file loses nothing by waiting.
    pub(super) fn park(&self) -> Option<ParkedBatch<'_>> {
        self.stream.as_ref()?;
        self.parked.send_modify(|count| *count += 1);
        Some(ParkedBatch(&self.parked))
    }

    /// Ends the outage, because the cluster has created what batches were waiting for.
    pub(super) fn progressed(&self) {
        *self.outage.locked() = None;
    }

    /// Records that these shards have stored rows. That ends the outage if one of them had failed.
    pub(super) fn stored(&self, mut shards: impl Iterator<Item = ShardId>) {
        self.outage.locked().take_if(|outage| {
            shards.any(|shard| outage.shards.is_empty() || outage.shards.contains(&shard))
        });
    }

    /// Records a temporary failure in these shards.
    pub(super) fn failed(
        &self,
        now: Instant,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> RetryOutlook {
        let mut outage = self.outage.locked();
        let outage =
            outage.get_or_insert(Outage { since: now, reported_at: None, shards: BTreeSet::new() });
        outage.shards.extend(shards);

        let is_report_due = outage.reported_at.is_none_or(|at| now - at >= REPORT_INTERVAL);
        if is_report_due {
            outage.reported_at = Some(now);
        }

        if let Some(stream) = &self.stream {
            stream.note_outage();
            if self.limit.is_none() && stream.is_open() {
                outage.since = now;
                return RetryOutlook { time_left: Duration::MAX, is_report_due };
            }
        }
        let time_left = self.limit.unwrap_or(DEFAULT_LIMIT).saturating_sub(now - outage.since);
        RetryOutlook { time_left, is_report_due }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DOWN: ShardId = ShardId(1);
    const UP: ShardId = ShardId(2);

    #[test]
    fn the_minute_counts_for_the_whole_load_and_begins_anew_after_progress() {
        let clock = OutageClock::new(&LoadOptions::new("db"), None);
        let start = Instant::now();
        assert_eq!(clock.failed(start, [DOWN]).time_left, 60 * SECOND);
        clock.stored([UP].into_iter());
        assert_eq!(clock.failed(start + 45 * SECOND, [DOWN]).time_left, 15 * SECOND);
        assert_eq!(clock.failed(start + 61 * SECOND, [DOWN]).time_left, Duration::ZERO);

        clock.stored([UP, DOWN].into_iter());
        assert_eq!(clock.failed(start + 70 * SECOND, [DOWN]).time_left, 60 * SECOND);
    }

    #[test]
    fn a_stream_retries_while_it_is_open_and_for_a_minute_after_that() {
        let stream = ReadingControl::default();
        let clock = OutageClock::new(&LoadOptions::new("db"), Some(stream.clone()));
        let start = Instant::now();
        assert_eq!(clock.failed(start, [DOWN]).time_left, Duration::MAX);
        assert_eq!(clock.failed(start + 3_600 * SECOND, [DOWN]).time_left, Duration::MAX);

        stream.cut_off();
        assert_eq!(clock.failed(start + 3_610 * SECOND, [DOWN]).time_left, 50 * SECOND);
    }

    #[test]
    fn a_chosen_limit_holds_for_a_stream_too() {
        let options = LoadOptions::new("db").retry(5 * SECOND);
        let clock = OutageClock::new(&options, Some(ReadingControl::default()));
        assert_eq!(clock.failed(Instant::now(), [DOWN]).time_left, 5 * SECOND);
    }
}
