//! Stores the metrics that an application records through the [`metrics`] crate in a Quorate
//! database. The `Recorder` collects them in memory, and periodically writes a *report*: the
//! current values of all metrics, as points. This module needs the feature `recorder`.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use quorate_client::{Client, recorder::Recorder};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // Install the recorder first, so that it also sees the metrics of the start-up.
//! let recorder = Recorder::builder().tag("service", "shop").tag("host", "a").install()?;
//!
//! let client = Client::from_env().await?;
//! let writer = client.writer("metrics", client.writer_config());
//! recorder.report_every(Duration::from_secs(10), &writer);
//!
//! metrics::counter!("orders_total", "country" => "fr").increment(1);
//! metrics::histogram!("checkout_seconds").record(0.25);
//!
//! client.close().await; // Writes a last report.
//! # Ok(())
//! # }
//! ```
//!
//! # The points
//!
//! A report has one point per series. The metric's name is the measurement, and its labels are the
//! tags. A label overrides a common tag with the same key, and a label with an empty value is left
//! out.
//!
//! | metric | fields |
//! |---|---|
//! | counter | `counter`: the total since the recorder was created |
//! | gauge | `gauge`: the current value, unless it is NaN or infinite |
//! | histogram | `count`, `sum`, `min`, `max`, `p50`, `p90`, `p99` and `p999` of the samples since the last report |
//!
//! Percentiles are accurate to 1 %. A histogram ignores samples that are NaN or infinite, and
//! writes no point for an interval without samples. Units and descriptions are not stored.
//!
//! # Cost and limits
//!
//! Recording only updates memory, and never waits for the cluster or the writer. Counters and
//! gauges are atomic; the lookup of a series and a histogram's sample each take a short lock.
//! Memory is bounded by [`RecorderBuilder::max_series`] and by the writer's budget.
//!
//! The client's own metrics (`quorate_client_*`) are recorded too. Writing a report changes their
//! values, but does not trigger another report, so there is no feedback loop.
//!
//! The recorder logs a warning when it loses data, and counts the loss:
//!
//! - `quorate_recorder_refused_total`: uses of a metric that were ignored because of `max_series`.
//! - `quorate_recorder_lost_points_total`: points that were invalid, did not fit into the writer's
//!   budget, or failed. The next report makes up for a lost point of a counter or gauge, but not of
//!   a histogram.

mod registry;
mod series;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

#[doc(no_inline)]
pub use metrics::SetRecorderError;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use quorate_protocol::boxed;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use self::registry::MetricRegistry;
use crate::{config::FOREVER, error::PushError, writer::Writer};

/// Aggregates metrics in memory, and writes them through a [`Writer`]. Clones share their metrics.
/// Needs the feature `recorder`.
#[derive(Clone)]
pub struct Recorder(Arc<MetricRegistry>);

/// Collects the settings of a [`Recorder`]. Needs the feature `recorder`.
#[derive(Clone, Debug)]
#[must_use = "no metrics are recorded until `install` or `build` is called"]
pub struct RecorderBuilder {
    tags: BTreeMap<String, String>,
    max_series: usize,
}

impl RecorderBuilder {
    /// Adds a tag to every point. Processes that write to the same database need a tag that
    /// distinguishes them, such as `host`; otherwise their values mix in one series.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Sets the maximum number of series, that is, of distinct combinations of name and labels.
    /// Default 10,000. The recorder never forgets a series, and ignores new series beyond the
    /// limit. A series takes a few hundred bytes; a histogram typically takes 1 to 4 KiB more, and
    /// at most about 64 KiB.
    pub const fn max_series(mut self, max_series: usize) -> Self {
        self.max_series = max_series;
        self
    }

    /// Creates the recorder without making it the global one. Use this with
    /// `metrics::with_local_recorder`, or to wrap it in another recorder.
    #[must_use]
    pub fn build(self) -> Recorder {
        Recorder(Arc::new(MetricRegistry::new(self.tags, self.max_series)))
    }

    /// Creates the recorder and installs it as the global recorder of the process.
    ///
    /// # Errors
    /// If the process already has a global recorder.
    pub fn install(self) -> Result<Recorder, SetRecorderError<Recorder>> {
        let recorder = self.build();
        metrics::set_global_recorder(recorder.clone())?;
        Ok(recorder)
    }
}

impl Recorder {
    /// Starts with no common tags and a limit of 10,000 series.
    pub fn builder() -> RecorderBuilder {
        RecorderBuilder { tags: BTreeMap::new(), max_series: 10_000 }
    }

    /// Writes the current values of all metrics (a report) at each `interval`, which is at least 1
    /// ms. This goes on until the writer or its client is closed, which writes a last report. Until
    /// then, the reports keep the writer and its client alive.
    ///
    /// The reports run on the writer's runtime, so this also works with the writer of a blocking
    /// client. Use one writer at a time: each sample of a histogram goes into only one report.
    pub fn report_every(&self, interval: Duration, writer: &Writer) {
        let interval = interval.clamp(Duration::from_millis(1), FOREVER);
        let recorder = self.clone();
        let last = self.clone();
        let target = writer.clone();
        let reports = async move {
            let mut ticks = interval_at(Instant::now() + interval, interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                recorder.report_in_background(&target);
            }
        };
        writer.feed(reports, move |writer| last.report_in_background(writer));
    }

    /// Writes the current values of all metrics now, and waits until each point is stored or has
    /// failed. This suits a process that may be frozen between requests.
    ///
    /// # Errors
    /// The error of one lost point, if any point of the report was lost. The other points are still
    /// written.
    ///
    /// # Cancel safety
    /// Cancelling the call loses the result, but the points of the report are still written.
    #[boxed]
    pub async fn report(&self, writer: &Writer) -> Result<(), PushError> {
        self.push_report(writer).await
    }

    /// Hands the current values of all metrics to the writer, without waiting until they are
    /// stored. The periodic writes therefore keep their interval while the writer retries.
    fn report_in_background(&self, writer: &Writer) {
        let results = self.push_report(writer);
        // The future logs and counts its own failures.
        writer.spawn(async { drop(results.await) });
    }

    /// Hands the current values of all metrics to the writer as points, before this function
    /// returns. The returned future only waits until the points are stored or have failed.
    fn push_report(&self, writer: &Writer) -> impl Future<Output = Result<(), PushError>> + use<> {
        let registry = Arc::clone(&self.0);
        // Collect all points first, and push them to the writer after the registry is unlocked. A
        // push records the client's own metrics, which needs the registry's lock too.
        let points = registry.take_points(writer.stamp());
        let pushes: Vec<_> = points.into_iter().map(|point| writer.try_push(&point?)).collect();
        async move {
            let mut lost = 0;
            let mut last_error = None;
            for push in pushes {
                if let Err(error) = async { push?.await }.await {
                    lost += 1;
                    last_error = Some(error);
                }
            }
            registry.note_lost(lost, last_error.as_ref());
            last_error.map_or(Ok(()), Err)
        }
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.0.series(key).map_or_else(Counter::noop, |series| series.counter())
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.0.series(key).map_or_else(Gauge::noop, |series| series.gauge())
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.0.series(key).map_or_else(Histogram::noop, |series| series.histogram())
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}
