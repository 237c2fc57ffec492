//! Runs work that must not be cancelled inside a request that may be.
//!
//! Invariant: the work runs to its end unless it panics or the runtime stops, and the node's task
//! tracker counts it throughout. It costs a task of its own only if its request is dropped.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::FutureExt;
use quorate_transport::env::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

pub(super) struct Uncancelled<T: 'static> {
    /// `None` during a poll, so that work which has ended or panicked is not polled again.
    work: Option<BoxFuture<'static, T>>,
    token: TaskTrackerToken,
}

impl<T> Uncancelled<T> {
    pub(super) fn new(tasks: &TaskTracker, work: BoxFuture<'static, T>) -> Self {
        Self { work: Some(work), token: tasks.token() }
    }
}

impl<T> Future for Uncancelled<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(mut work) = self.work.take() else { return Poll::Pending };
        let poll = work.poll_unpin(context);
        if poll.is_pending() {
            self.work = Some(work);
        }
        poll
    }
}

impl<T> Drop for Uncancelled<T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take()
            && let Ok(runtime) = Handle::try_current()
        {
            self.token.task_tracker().spawn_on(work.map(drop), &runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropped_work_goes_on_and_its_tracker_waits_for_it() {
        let tasks = TaskTracker::new();
        tasks.close();
        let (go, gate) = oneshot::channel();
        let (end, mut ended) = oneshot::channel();
        let mut work = Uncancelled::new(&tasks, async { end.send(gate.await) }.boxed());

        assert!((&mut work).now_or_never().is_none() && !tasks.is_empty());
        drop(work);
        go.send(7).unwrap();
        tasks.wait().await;
        assert_eq!(ended.try_recv(), Ok(Ok(7)));
    }
}
