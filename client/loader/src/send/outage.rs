//! Times an *outage*, in which batches fail temporarily and none makes progress.
//!
//! Invariant: all batches of a load share one clock. So an outage delays the load by the retry
//! limit once, however many batches fail in it.

use std::{sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::Instant;

use crate::{options::LoadOptions, read::ReadingControl};

/// How long a load retries without progress, unless the user chooses.
const DEFAULT_LIMIT: Duration = Duration::from_secs(60);
/// How often a load reports an outage that lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

struct Outage {
    /// The time from which the limit counts.
    since: Instant,
    reported_at: Option<Instant>,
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
}

impl OutageClock {
    pub(super) const fn new(options: &LoadOptions, stream: Option<ReadingControl>) -> Self {
        Self { limit: options.retry, stream, outage: Mutex::new(None) }
    }

    /// Whether failed batches are sent again at all.
    pub(super) fn allows_retries(&self) -> bool {
        self.limit != Some(Duration::ZERO)
    }

    /// The stream that is read ahead because of an outage, if there is one.
    pub(crate) fn waiting_stream(&self) -> Option<&ReadingControl> {
        self.stream.as_ref().filter(|_| self.outage.locked().is_some())
    }

    /// Ends the outage.
    pub(super) fn progressed(&self) {
        let mut outage = self.outage.locked();
        if let (Some(_), Some(stream)) = (outage.take(), &self.stream) {
            stream.set_outage(false);
        }
    }

    /// Records a temporary failure.
    pub(super) fn failed(&self, now: Instant) -> RetryOutlook {
        let mut outage = self.outage.locked();
        let outage = outage.get_or_insert(Outage { since: now, reported_at: None });

        let is_report_due = outage.reported_at.is_none_or(|at| now - at >= REPORT_INTERVAL);
        if is_report_due {
            outage.reported_at = Some(now);
        }

        if let Some(stream) = &self.stream {
            stream.set_outage(true);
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

    #[test]
    fn the_minute_counts_for_the_whole_load_and_begins_anew_after_progress() {
        let clock = OutageClock::new(&LoadOptions::new("db"), None);
        let start = Instant::now();
        assert_eq!(clock.failed(start).time_left, 60 * SECOND);
        assert_eq!(clock.failed(start + 45 * SECOND).time_left, 15 * SECOND);
        assert_eq!(clock.failed(start + 61 * SECOND).time_left, Duration::ZERO);

        clock.progressed();
        assert_eq!(clock.failed(start + 70 * SECOND).time_left, 60 * SECOND);
    }

    #[test]
    fn a_stream_retries_while_it_is_open_and_for_a_minute_after_that() {
        let stream = ReadingControl::default();
        let clock = OutageClock::new(&LoadOptions::new("db"), Some(stream.clone()));
        let start = Instant::now();
        assert_eq!(clock.failed(start).time_left, Duration::MAX);
        assert_eq!(clock.failed(start + 3_600 * SECOND).time_left, Duration::MAX);

        stream.cut_off();
        assert_eq!(clock.failed(start + 3_610 * SECOND).time_left, 50 * SECOND);
    }

    #[test]
    fn a_chosen_limit_holds_for_a_stream_too() {
        let options = LoadOptions::new("db").retry(5 * SECOND);
        let clock = OutageClock::new(&options, Some(ReadingControl::default()));
        assert_eq!(clock.failed(Instant::now()).time_left, 5 * SECOND);
    }
}
