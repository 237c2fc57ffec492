//! The deadline of a stop, for the processes that serve.
//!
//! Invariant: a thread of its own receives the signals and keeps the time, and it never touches a
//! disk. So the process ends at the deadline whatever its other threads wait for, unless the kernel
//! cannot end one of them.

use std::{
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio_util::sync::CancellationToken;

use crate::{fail::Fail, signals::stop_signal};

/// The time for a stop with the default settings. `quorate.service` and `compose.yaml` allow 30 s.
pub(crate) const USUAL_LIMIT: Duration = Duration::from_secs(25);
/// The time for the last line of the log.
const LAST_LINE: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Clone)]
pub(crate) struct StopDeadline {
    begun: CancellationToken,
    awaited: Arc<Mutex<&'static str>>,
}

impl StopDeadline {
    /// Handles the events of [`stop_signal`] from now on, and ends the process `limit` after the
    /// first of them.
    pub(crate) fn within(limit: Duration, with_stdin: bool) -> Result<Self, Fail> {
        let stop =
            Self { begun: CancellationToken::new(), awaited: Arc::new(Mutex::new("its start")) };
        let own = stop.clone();
        let (report, handled) = mpsc::channel();
        let watch = move || match own.wait_for_signal(with_stdin, || drop(report.send(Ok(())))) {
            Ok(()) => own.cut_short_after(limit),
            Err(fail) => drop(report.send(Err(fail))),
        };
        let thread = thread::Builder::new().name("stop".to_owned()).spawn(watch);
        thread.map_err(|error| Fail::failed(format!("cannot start a thread: {error}")))?;
        handled.recv().map_err(Fail::failed)?.map(|()| stop)
    }

    /// Waits until the process is to stop.
    pub(crate) async fn requested(&self) {
        self.begun.cancelled().await;
    }

    /// Starts the time, for a process that stops of its own accord.
    pub(crate) fn begin(&self) {
        self.begun.cancel();
    }

    /// Records what the process is busy with, for the log of a stop that is cut short.
    pub(crate) fn waits_for(&self, what: &'static str) {
        *self.awaited.locked() = what;
    }

    fn wait_for_signal(&self, with_stdin: bool, handled: impl FnOnce()) -> Result<(), Fail> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        let runtime =
            runtime.map_err(|error| Fail::failed(format!("cannot handle signals: {error}")))?;
        runtime.block_on(async {
            let signal = stop_signal(with_stdin)?;
            handled();
            self.begun.run_until_cancelled(signal).await;
            self.begin();
            Ok(())
        })
    }

    fn cut_short_after(&self, limit: Duration) {
        thread::sleep(limit);
        let awaited = *self.awaited.locked();
        // The log may be what hangs.
        let _ = thread::Builder::new().spawn(move || {
            tracing::error!(
                "shutdown timed out after {limit:?} while waiting for {awaited}. \
                 This counts as a crash, so check the disk before the next start"
            );
        });
        thread::sleep(LAST_LINE);
        std::process::exit(1);
    }
}
