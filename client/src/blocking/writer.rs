//! The blocking form of [`crate::Writer`].
//!
//! Invariant: a writer keeps the client and its background thread alive. So does each `Pending`,
//! the handle for the result of a pushed point.

use super::Client;
use crate::{
    error::{GivenUp, PushError},
    spool::SpoolStats,
    writer::{Pushed, Writable, WriterStats},
};

/// Collects single points from any number of threads into batches. Clones share the batches and the
/// memory budget. Needs the feature `blocking`.
///
/// [`Self::write`] waits for each point. A single thread is much faster if it pushes all points and
/// checks once:
///
/// ```no_run
/// use quorate_client::{Point, blocking};
///
/// # fn example(client: blocking::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let writer = client.writer("metrics", client.writer_config());
/// for second in 0..1_000 {
///     let point = Point::builder("cpu").field("usage", 12.5).at(second * 1_000_000_000)?;
///     writer.push(&point)?;
/// }
/// writer.finish()?; // Fails if any point has failed.
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Writer {
    writer: crate::writer::Writer,
    client: Client,
}

impl Writer {
    pub(super) const fn new(writer: crate::writer::Writer, client: Client) -> Self {
        Self { writer, client }
    }

    /// Writes a point, or a value that converts into one, and waits for its result.
    ///
    /// # Errors
    /// As [`crate::Writer::write`].
    pub fn write<Via>(&self, value: &impl Writable<Via>) -> Result<Pushed, PushError> {
        self.push(value)?.wait()
    }

    /// Queues a point, and waits only if the writer's memory budget is full.
    ///
    /// # Errors
    /// As [`crate::Writer::push`].
    pub fn push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        let point = self.writer.point(value)?;
        let pending = self.client.block_on(self.writer.push(&*point))?;
        Ok(Pending { pending, client: self.client.clone() })
    }

    /// Queues a point without waiting. Unlike [`Self::push`], this fails at once if the writer's
    /// memory budget is full.
    ///
    /// # Errors
    /// As [`crate::Writer::try_push`].
    pub fn try_push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        let pending = self.client.0.runtime.enter(|| self.writer.try_push(value))?;
        Ok(Pending { pending, client: self.client.clone() })
    }

    /// Sends all queued points, and waits until every point pushed so far has a result.
    pub fn flush(&self) {
        self.client.block_on(self.writer.flush());
    }

    /// Stops accepting points, and waits until all points have a result. Retries end early; see
    /// [`crate::Writer::close`].
    pub fn close(&self) {
        self.client.block_on(self.writer.close());
    }

    /// Stops accepting points, and waits until all points have a result. Unlike with
    /// [`Self::close`], every point gets its full time for retries.
    ///
    /// # Errors
    /// [`GivenUp`] if any point has failed since the writer was created.
    pub fn finish(&self) -> Result<(), GivenUp> {
        self.client.block_on(self.writer.finish())
    }

    /// Counts of points and batches since the writer was created.
    #[must_use]
    pub fn stats(&self) -> WriterStats {
        self.writer.stats()
    }

    /// Statistics of the writer's spool. All counts are zero for a writer without a spool.
    #[must_use]
    pub fn spool(&self) -> SpoolStats {
        self.writer.spool()
    }

    /// The wrapped async writer. For example, `recorder::Recorder` needs one to store the
    /// application's metrics.
    #[must_use]
    pub const fn as_async(&self) -> &crate::writer::Writer {
        &self.writer
    }
}

impl Drop for Writer {
    /// Dropping a blocking client closes it, but that would come too late for the spool of a writer
    /// that was dropped first.
    fn drop(&mut self) {
        if self.writer.is_last_of_spool() {
            self.close();
        }
    }
}

/// The future result of a pushed point. Dropping it does not cancel the write; [`Writer::finish`]
/// still reports a failure. Needs the feature `blocking`.
#[derive(Debug)]
pub struct Pending {
    pending: crate::writer::Pending,
    client: Client,
}

impl Pending {
    /// Waits for the result of the point.
    ///
    /// # Errors
    /// The reason why the point did not reach its consistency level.
    pub fn wait(self) -> Result<Pushed, PushError> {
        self.client.block_on(self.pending)
    }
}
