//! Holds the deadline and the tracing span of one read, and counts the read when it ends.
//!
//! Invariants: a read is counted once, whether it succeeds, fails or is dropped. Several reads can
//! share a deadline. They then all fail with the same timeout message, which says what the query
//! had been waiting for longest, such as a node's answer.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_core::future::BoxFuture;
use quorate_memory::MutexExt;
use quorate_protocol::{code::Code, id::NodeId};
use tokio::time::{Instant, sleep_until};
use tracing::{Level, Span, field::Empty};

use super::query::Query;
use crate::{
    config::deadline_in,
    core::ClientCore,
    error::{Error, Explanation},
    spans::if_traced,
};

/// Descriptions of what a read waits for while it brings the map up to date. A timeout error quotes
/// them.
pub const WAIT_FOR_CONNECTION: &str = "a connection to the cluster";
/// See [`WAIT_FOR_CONNECTION`].
pub const WAIT_FOR_MAJORITY: &str = "a majority of the voting nodes to confirm the cluster map";

/// How long the reads of a client may take.
#[derive(Clone, Default)]
pub(crate) enum TimeLimit {
    #[default]
    None,
    /// Each read gets this timeout.
    Each(Duration, Weak<ClientCore>),
    /// The reads are steps of one query, and share its deadline.
    Shared(Deadline),
}

impl TimeLimit {
    /// Starts the clock now, and returns a limit that all steps of one query can share.
    pub(super) fn shared(&self) -> Self {
        self.deadline().map_or(Self::None, Self::Shared)
    }

    fn deadline(&self) -> Option<Deadline> {
        match self {
            Self::None => None,
            Self::Each(timeout, core) => Some(Deadline::after(*timeout).of(Weak::clone(core))),
            Self::Shared(deadline) => Some(deadline.clone()),
        }
    }

    /// Begins a read. If the read has its own memory limit (`bytes`), it is one of many steps of a
    /// larger query, so its tracing span has the level debug instead of info.
    pub(super) fn begin(
        &self,
        query: &Query,
        kind: &'static str,
        bytes: Option<usize>,
    ) -> ReadContext {
        macro_rules! read_span {
            ($level:expr) => {
                tracing::span!(
                    $level,
                    "read",
                    db = query.database.as_str(),
                    kind,
                    level = query.level.name(),
                    shards = Empty,
                    outcome = Empty,
                    duration_us = Empty
                )
            };
        }
        let span = if bytes.is_some() {
            read_span!(Level::DEBUG)
        } else {
            if_traced(|| read_span!(Level::INFO))
        };
        ReadContext::new(Some(kind), span, self.deadline())
    }

    /// Begins work that has no span and no metrics of its own.
    pub(super) fn begin_quietly(&self) -> ReadContext {
        ReadContext::new(None, Span::none(), self.deadline())
    }
}

/// The deadline of a query, and the list of things that the query is waiting for. Clones share
/// both.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Deadline(Arc<ReadDeadlineState>);

#[derive(Debug)]
struct ReadDeadlineState {
    timeout: Duration,
    deadline: Instant,
    waits: Mutex<PendingWaits>,
    /// The client that runs the query. It knows which nodes do not answer, for the error text.
    core: OnceLock<Weak<ClientCore>>,
    /// The message of the timeout error. The first read that times out builds it from `waits`, and
    /// stores it for the other reads. They could not build the same message, because a read's
    /// entries leave `waits` when it ends.
    reason: OnceLock<Explanation>,
}

#[derive(Debug, Default)]
struct PendingWaits {
    begun: u64,
    /// The description and start time of each wait in progress, oldest first.
    open: BTreeMap<u64, (String, Instant)>,
}

/// A guard for one thing that a query is waiting for, such as a node's answer. Until the guard is
/// dropped, the query's timeout error can name that thing.
#[doc(hidden)]
#[derive(Debug)]
pub struct Wait(Deadline, u64);

impl Drop for Wait {
    fn drop(&mut self) {
        let Self(Deadline(timed), number) = &*self;
        timed.waits.locked().open.remove(number);
    }
}

impl Deadline {
    /// The deadline of a query that begins now.
    #[must_use]
    pub fn after(timeout: Duration) -> Self {
        let at = deadline_in(timeout);
        let core = OnceLock::new();
        let reason = OnceLock::new();
        Self(Arc::new(ReadDeadlineState {
            timeout,
            deadline: at,
            waits: Mutex::default(),
            core,
            reason,
        }))
    }

    /// Attaches the client that runs the query, so that the error can name unresponsive nodes.
    pub(crate) fn of(self, core: Weak<ClientCore>) -> Self {
        self.0.core.get_or_init(|| core);
        self
    }

    /// Waits until the deadline has passed, and returns the query's timeout error.
    #[doc(hidden)]
    pub fn passed(self) -> BoxFuture<'static, Error> {
        Box::pin(async move {
            if Instant::now() < self.0.deadline {
                sleep_until(self.0.deadline).await;
            }
            let reason = self.0.reason.get_or_init(|| self.explain()).clone();
            Error::refused(Code::DeadlineExceeded, reason)
        })
    }

    fn explain(&self) -> Explanation {
        let late = format!("the query has not ended within its timeout of {:?}", self.0.timeout);
        let oldest = self.0.waits.locked().open.values().next().cloned();
        let Some((what, since)) = oldest else {
            return Explanation::new(format!(
                "{late}; it was computing its results, or waiting for the application to take them"
            ));
        };
        let waited = format!("{late}; it had waited {} ms for", since.elapsed().as_millis());
        let Some(core) = self.0.core.get().and_then(Weak::upgrade) else {
            return format!("{waited} {what}").into();
        };
        match core.silent_seeds() {
            Some(why) => Explanation::new(format!("{waited} {WAIT_FOR_CONNECTION}")).join(why),
            None => core.with_silent_nodes(format!("{waited} {what}").into()),
        }
    }

    /// Records what the query is waiting for, until the returned guard is dropped.
    #[must_use]
    pub fn wait(&self, what: String) -> Wait {
        let mut waits = self.0.waits.locked();
        waits.begun += 1;
        let number = waits.begun;
        waits.open.insert(number, (what, Instant::now()));
        Wait(self.clone(), number)
    }
}

/// The deadline and the span of one read, from the call to the end of its stream. Every task of the
/// read has a clone.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadContext(Option<Arc<ReadContextState>>);

#[derive(Debug)]
struct ReadContextState {
    /// The label of the read's metrics, if it has any.
    kind: Option<&'static str>,
    span: Span,
    deadline: Option<Deadline>,
    began: Instant,
    has_ended: AtomicBool,
}

impl ReadContextState {
    fn end(&self, outcome: &'static str, failure: Option<Code>) {
        if self.has_ended.swap(true, Relaxed) {
            return;
        }
        let took = self.began.elapsed();
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.span.record("outcome", outcome).record("duration_us", micros);

        let Some(kind) = self.kind else { return };
        metrics::histogram!("quorate_client_read_seconds", "kind" => kind).record(took);
        if let Some(code) = failure {
            let labels = [("kind", kind), ("code", code.name())];
            metrics::counter!("quorate_client_failed_reads_total", &labels).increment(1);
        }
    }
}

impl Drop for ReadContextState {
    fn drop(&mut self) {
        self.end("dropped", None);
    }
}

impl ReadContext {
    fn new(kind: Option<&'static str>, span: Span, deadline: Option<Deadline>) -> Self {
        let began = Instant::now();
        let has_ended = AtomicBool::new(false);
        Self(Some(Arc::new(ReadContextState { kind, span, deadline, began, has_ended })))
    }

    /// The context of one of the smaller reads that this read consists of. Its requests belong to
    /// this read, but its end is not this read's end.
    pub(super) fn step(&self) -> Self {
        let step = self.0.as_deref().map(|whole| ReadContextState {
            kind: None,
            span: whole.span.clone(),
            deadline: whole.deadline.clone(),
            began: whole.began,
            has_ended: AtomicBool::new(true),
        });
        Self(step.map(Arc::new))
    }

    /// Records the number of shards in the span, unless this is one step of a larger read.
    pub(super) fn record_shards(&self, shards: usize) {
        if let Some(running) = self.0.as_ref().filter(|running| !running.has_ended.load(Relaxed)) {
            running.span.record("shards", shards);
        }
    }

    fn deadline(&self) -> Option<&Deadline> {
        self.0.as_ref()?.deadline.as_ref()
    }

    pub(super) fn span(&self) -> Span {
        self.0.as_ref().map_or_else(Span::none, |running| running.span.clone())
    }

    /// Creates the tracing span of one request to a node. The caller fills in the span's fields
    /// `shard` or `shards`, and `outcome`.
    pub(super) fn page_span(&self, node: NodeId) -> Span {
        match &self.0 {
            Some(running) if !running.span.is_disabled() => tracing::debug_span!(
                parent: &running.span,
                "page",
                owner = %node,
                shard = Empty,
                shards = Empty,
                outcome = Empty
            ),
            _ => Span::none(),
        }
    }

    /// Records what the read is waiting for, so that a timeout error can report it. The text is
    /// built only if there is a deadline.
    pub(super) fn wait(&self, what: impl FnOnce() -> String) -> Option<Wait> {
        self.deadline().map(|deadline| deadline.wait(what()))
    }

    /// Awaits `work` until the deadline.
    pub(super) async fn bound<T>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Unpin,
    ) -> Result<T, Error> {
        let Some(deadline) = self.deadline() else { return work.await };
        tokio::select! {
            biased;
            late = deadline.clone().passed() => Err(late),
            result = work => result,
        }
    }

    /// Records how the read has ended.
    pub(super) fn end(&self, error: Option<&Error>) {
        if let Some(running) = &self.0 {
            let code = error.map(Error::code);
            running.end(code.map_or("ok", Code::name), code);
        }
    }
}
