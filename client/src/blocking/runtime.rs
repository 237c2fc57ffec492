//! The background thread of a blocking client, and the way in which callers wait for it.
//!
//! Invariant: waiting never depends on a runtime of the caller. Timers, sockets and tasks belong to
//! the background thread, and Tokio's `block_on` is never called on a thread that is inside another
//! runtime.

use std::{
    io, panic,
    pin::pin,
    sync::mpsc,
    task::{Context, Poll, Waker},
    thread,
};

use quorate_protocol::code::Code;
use tokio::{
    runtime::{Builder, Handle},
    task::unconstrained,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{Error, Explanation};

/// A Tokio runtime on its own thread. Dropping this value ends the thread.
pub(super) struct BackgroundRuntime {
    handle: Handle,
    _stop: DropGuard,
}

impl BackgroundRuntime {
    pub(super) fn start() -> Result<Self, Error> {
        Self::spawn().map_err(|error| {
            let facts = format!("cannot start the client's background thread: {error}");
            let remedy = "check this process's limits on threads and open files";
            Error::refused(Code::Io, Explanation::with_remedy(facts, remedy))
        })
    }

    fn spawn() -> io::Result<Self> {
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let (started, handle) = mpsc::channel();
        // The thread also builds and drops the runtime, because dropping a runtime inside another
        // one panics.
        thread::Builder::new().name("quorate-client".into()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    runtime.block_on(stopped);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self { _stop: stop.drop_guard(), handle: handle.recv().map_err(io::Error::other)?? })
    }

    /// Calls a function that spawns tasks or opens sockets, which then belong to this runtime.
    pub(super) fn enter<T>(&self, call: impl FnOnce() -> T) -> T {
        let _entered = self.handle.enter();
        call()
    }

    pub(super) fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        if Handle::try_current().is_err() {
            return self.handle.block_on(future);
        }
        // Tokio may panic if this thread blocks, so a temporary thread waits instead. Most pushes
        // and most steps of an iterator are ready at once, and need no such thread.
        let mut future = pin!(future);
        // Poll without Tokio's cooperative budget, which limits the work that a task does before it
        // yields. If the caller's task had spent that budget, Tokio would postpone wake-ups until
        // the task yields. The task never yields while it blocks here, so it would hang.
        let first = self.enter(|| {
            pin!(unconstrained(future.as_mut())).poll(&mut Context::from_waker(Waker::noop()))
        });
        if let Poll::Ready(output) = first {
            return output;
        }
        thread::scope(|scope| scope.spawn(|| self.handle.block_on(future)).join())
            .unwrap_or_else(|panic| panic::resume_unwind(panic))
    }
}
