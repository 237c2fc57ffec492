//! SIGINT, SIGTERM and SIGHUP, during a load and for processes that serve.
//!
//! Invariant: from the call of a function here on, the signals that it waits for no longer end the
//! process; the next caller that waits sees each of them once.

use std::{
    future::Future,
    io::{self, Read},
    thread,
};

use procfs_core::{FromRead, process::Status};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

use crate::fail::Fail;

/// Waits for SIGINT and SIGTERM.
#[derive(Debug)]
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub(crate) fn new() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Waits for SIGINT, SIGTERM or the loss of the terminal, for a command that must clean up. Under
/// `nohup`, SIGHUP stays ignored.
pub(crate) fn interruption() -> Result<impl Future<Output = ()>, Fail> {
    let cannot = |error| Fail::failed(format!("cannot handle signals: {error}"));
    let mut signals = StopSignals::new().map_err(cannot)?;
    let hangup = SignalKind::hangup();
    let mut hangups = if is_ignored(hangup) { None } else { Some(signal(hangup).map_err(cannot)?) };
    Ok(async move {
        tokio::select! {
            () = signals.next() => {}
            Some(()) = async { hangups.as_mut()?.recv().await } => {}
        }
    })
}

/// Whether the parent of this process has told it to ignore a signal.
fn is_ignored(kind: SignalKind) -> bool {
    let status = Status::from_file("/proc/self/status");
    status.is_ok_and(|status| status.sigign >> (kind.as_raw_value() - 1) & 1 == 1)
}

/// Waits for SIGTERM or SIGINT, or for the end of standard input.
pub(crate) fn stop_signal(with_stdin: bool) -> Result<impl Future<Output = ()>, Fail> {
    let handler = |kind| {
        signal(kind).map_err(|error| Fail::failed(format!("cannot handle signals: {error}")))
    };
    let mut terminate = handler(SignalKind::terminate())?;
    let mut interrupt = handler(SignalKind::interrupt())?;

    let (closed, stdin) = oneshot::channel();
    // If standard input is not watched, the future keeps the sender, so that the receiver never
    // resolves.
    let mut unwatched = Some(closed);
    if with_stdin && let Some(closed) = unwatched.take() {
        let wait = move || {
            let mut buffer = [0; 64];
            let mut input = io::stdin();
            while input.read(&mut buffer).is_ok_and(|length| length > 0) {}
            let _ = closed.send(());
        };
        thread::Builder::new()
            .name("stdin".to_owned())
            .spawn(wait)
            .map_err(|error| Fail::failed(format!("cannot start a thread: {error}")))?;
    }

    Ok(async move {
        let _unwatched = unwatched;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = stdin => {}
        }
    })
}
