//! Runs the InfluxQL statements of an HTTP request one after the other, as fast as the client reads
//! the response.
//!
//! Invariants: a failure never looks like a complete response. A permanent refusal of a statement
//! is an error inside a 200, and a temporary one makes the whole request 503.
//!
//! Until the HTTP status has been sent, an error status reports any failure that the body alone
//! would not reveal. After that, the body names the error. Clients parse plain JSON as a whole and
//! look for errors in it, so that format ends normally. Readers of chunks and of CSV may skip an
//! error, as the Python client does, so in those formats the gateway also breaks the connection.
//!
//! Unchunked MessagePack is sent only when it is complete, and counts as query memory until then. A
//! response that outgrows its share of that memory is sent as JSON if the client accepts JSON.
//! Otherwise it is refused with an error status.

use std::{
    mem::{replace, take},
    sync::Arc,
    time::Duration,
    vec,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use quorate_client::{Advice, Level, admin::ClusterMap};
use quorate_influxql::{
    Budget, Chunks, Command, Context, Engine, Held,
    admin::{Admin, List, UserAction},
    ast::Statement,
    format::{Encoder, Format, Style},
};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::reads_data;
use crate::{
    access::{
        UserUpdates,
        audit::{PendingAuditEntry, RequestAuthor},
    },
    http::{
        advice::{explain, explain_query},
        content::HELD_BYTES,
        refusal::HttpRefusal,
    },
    read::query_metrics::metered,
};

const TIMED_OUT: &str = "the cluster took longer than timeout_ms; retry the query";
/// The time that is added to the deadline of a statement that hashes a password, such as
/// `CREATE USER`. On a small, busy machine, hashing takes seconds, and a retry would take just as
/// long.
const HASHING_ALLOWANCE: Duration = Duration::from_secs(20);

/// How the statements of a request are answered.
pub(super) struct ReplyOptions {
    pub(super) style: Style,
    /// Whether CSV shows times as dates instead of numbers.
    pub(super) dates: bool,
    /// Whether the client also accepts JSON, although it has asked for MessagePack.
    pub(super) takes_json: bool,
    /// Whether a statement that changes something gets a warning, because it did not come by POST.
    pub(super) warns: bool,
    /// The deadline for statements that read no data. Statements that read data are not bound by
    /// it.
    pub(super) deadline: Instant,
    /// How far ahead `deadline` is set when it starts again, for example after a statement that has
    /// read data.
    pub(super) timeout: Duration,
    /// Who sent the request. The audit log of changes needs this, and the current map in `map`.
    pub(super) author: RequestAuthor,
    pub(super) map: watch::Receiver<Arc<ClusterMap>>,
    pub(super) users: UserUpdates,
}

/// The answer to a request, as far as it has been computed.
pub(super) struct StatementsReply {
    engine: Engine,
    context: Context,
    options: ReplyOptions,
    /// The statements that have not begun.
    pending_statements: vec::IntoIter<Command>,
    state: StatementPhase,
    encoder: Encoder,
    /// The memory reserved for the output that the encoder buffers until the answer is complete,
    /// and the budget that it is taken from.
    held: Option<(Held, Budget)>,
    /// The number of bytes of the response that were produced so far.
    sent_bytes: usize,
    /// Whether a statement has begun.
    has_begun: bool,
    /// Whether a `SELECT INTO` has begun. Running it twice may store other values, so the client
    /// must not be told to retry.
    has_written: bool,
    /// The audit log entry of the running statement, if the statement is administrative or deletes
    /// data.
    audit_entry: Option<PendingAuditEntry>,
    /// Keeps the memory of the parsed statements reserved until the reply is dropped.
    _memory: Box<dyn Send>,
}

#[derive(Default)]
enum StatementPhase {
    /// The next statement can begin.
    Ready,
    Running {
        statement: Command,
        chunks: Chunks,
        has_rows: bool,
    },
    /// A statement has failed. Later ones may depend on it, so they do not run.
    Failed,
    /// The connection must be broken once the output so far has been sent.
    Broken(HttpRefusal),
    #[default]
    Ended,
}

impl StatementsReply {
    pub(super) fn new(
        engine: Engine,
        context: Context,
        statements: Vec<Command>,
        options: ReplyOptions,
        memory: impl Send + 'static,
    ) -> Self {
        let encoder = Encoder::with_dates(options.style, options.dates);
        let pending_statements = statements.into_iter();
        let budget = encoder.is_holding().then(|| engine.governor().budget());
        Self {
            engine,
            context,
            options,
            pending_statements,
            state: StatementPhase::Ready,
            encoder,
            held: budget.map(|budget| (budget.hold(), budget)),
            sent_bytes: 0,
            has_begun: false,
            has_written: false,
            audit_entry: None,
            _memory: Box::new(memory),
        }
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = Result<Bytes, HttpRefusal>> + Send {
        stream::unfold(self, |mut reply| async { Some((reply.next().await?, reply)) })
    }

    /// Runs the statements until the first bytes of the response exist, after which its format
    /// cannot change. Returns that format and the whole response as a stream.
    pub(super) async fn settle(
        mut self,
    ) -> (Format, impl Stream<Item = Result<Bytes, HttpRefusal>> + Send) {
        let first = self.next().await;
        (self.encoder.format(), stream::iter(first).chain(self.into_stream()))
    }

    /// Reserves memory for the MessagePack output that the encoder buffers. If the output is too
    /// large, the response switches to JSON, or fails if the client does not accept JSON.
    fn count_held(&mut self) -> Result<(), HttpRefusal> {
        let Some((held, budget)) = &mut self.held else { return Ok(()) };
        let bytes = self.encoder.held_bytes();
        let may_be_too_much = self.encoder.is_holding() && bytes > HELD_BYTES.max(held.bytes());
        if may_be_too_much && self.options.takes_json {
            if bytes > budget.fair_bytes() || held.set(bytes).is_err() {
                self.encoder.release_as_json();
            }
        } else if may_be_too_much && let Err(error) = held.set(bytes) {
            let text = format!(
                "the answer is too large to hold as MessagePack, so ask with chunked=true, or for JSON: {}",
                explain_query(&error)
            );
            let may_pass = error.may_pass() && !self.has_written;
            return Err(if may_pass {
                HttpRefusal::temporary(text)
            } else {
                HttpRefusal::invalid(text)
            });
        }
        held.force(bytes);
        Ok(())
    }

    /// Drives the statements until the encoder has the next piece of the response.
    async fn next(&mut self) -> Option<Result<Bytes, HttpRefusal>> {
        loop {
            if let Err(refusal) = self.count_held() {
                self.log(Some(&refusal.text));
                self.encoder = Encoder::new(self.options.style);
                self.state = StatementPhase::Ended;
                return Some(Err(refusal));
            }

            let is_running = matches!(self.state, StatementPhase::Running { .. });
            let text = if is_running { self.encoder.pull_full() } else { self.encoder.pull() };
            if let Some(text) = text {
                self.sent_bytes = self.sent_bytes.saturating_add(text.len());
                return Some(Ok(text.into()));
            }

            self.state = match take(&mut self.state) {
                StatementPhase::Running { statement, chunks, has_rows } => {
                    self.advance(statement, chunks, has_rows).await
                }
                StatementPhase::Broken(refusal) => return Some(Err(refusal)),
                StatementPhase::Ended => return None,
                state => match (self.pending_statements.next(), state) {
                    (None, state) if self.encoder.is_holding() => {
                        self.encoder.release();
                        state
                    }
                    (None, _) => return Some(Ok(self.encoder.finish().into())),
                    (Some(statement), StatementPhase::Ready) => {
                        // Yield between statements. Otherwise many statements that each finish
                        // without waiting would keep other tasks from running.
                        if replace(&mut self.has_begun, true) {
                            yield_now().await;
                        }
                        self.begin(statement)
                    }
                    (Some(_), _) => {
                        self.encoder.end_statement(None, Some("not executed"));
                        StatementPhase::Failed
                    }
                },
            };
        }
    }

    fn begin(&mut self, statement: Command) -> StatementPhase {
        self.has_written |= reads_data(&statement) && statement.changes();
        let database = self.context.database.as_deref();
        let map = self.options.map.borrow().clone();
        self.audit_entry = self.options.author.begin_statement(&statement, database, &map);
        if let Command::Admin(Admin::User(_, action)) = &statement
            && matches!(action, UserAction::Create { .. } | UserAction::SetPassword(_))
        {
            self.options.deadline += HASHING_ALLOWANCE;
        }
        let chunks = self.engine.execute(&statement, &self.context);
        let chunks = if reads_data(&statement) { metered("query", chunks) } else { chunks };
        StatementPhase::Running { statement, chunks, has_rows: false }
    }

    /// Gives the next chunk of a statement to the encoder, or ends the statement.
    async fn advance(
        &mut self,
        statement: Command,
        mut chunks: Chunks,
        has_rows: bool,
    ) -> StatementPhase {
        let next = if reads_data(&statement) {
            let next = chunks.next().await;
            if next.is_none() {
                self.options.deadline = Instant::now() + self.options.timeout;
            }
            Ok(next)
        } else {
            timeout_at(self.options.deadline, chunks.next()).await
        };
        match next {
            Ok(Some(Ok(chunk))) => {
                self.encoder.push(chunk);
                StatementPhase::Running { statement, chunks, has_rows: true }
            }
            Ok(None) => {
                self.log(None);
                // Wait until this gateway knows of the changed user, because a script may log in as
                // that user with its next request.
                if matches!(statement, Command::Admin(Admin::User(..))) {
                    let index = self.options.map.borrow().index;
                    self.options.users.wait_for_index(index).await;
                }

                // A request may have a hundred administrative statements, so the deadline starts
                // again after each of them.
                if statement.as_statement().is_none() {
                    self.options.deadline = Instant::now() + self.options.timeout;
                }

                let warning = (self.options.warns && statement.changes()).then(|| {
                    format!("deprecated use of '{statement}' in a read only context, please use a POST request instead")
                });
                let warning = statement.warning(&self.options.map.borrow()).or(warning);
                let warning = self.context.messages.take().or(warning);
                self.encoder.end_statement(warning.as_deref(), None);
                StatementPhase::Ready
            }
            Ok(Some(Err(error))) => {
                let mut refusal = HttpRefusal::of_query(&error);
                refusal.text += statement.note_after(&error);
                self.fail(refusal, has_rows)
            }
            Err(_) => {
                let needs_majority = is_confirmed_list(&statement)
                    && !matches!(self.context.level, Level::Any | Level::One);
                let advice = needs_majority.then_some(Advice::ReadOneReplica);
                self.fail(HttpRefusal::temporary(explain(&TIMED_OUT, advice.as_slice())), has_rows)
            }
        }
    }

    fn log(&mut self, error: Option<&str>) {
        if let Some(audit_entry) = self.audit_entry.take() {
            audit_entry.end(error);
        }
    }

    /// Reports the failure of the running statement: by an error status, by breaking the
    /// connection, or in the body. The header of this file gives the rules.
    fn fail(&mut self, refusal: HttpRefusal, has_rows: bool) -> StatementPhase {
        self.log(Some(&refusal.text));
        let refusal = if self.has_written { HttpRefusal::invalid(refusal.text) } else { refusal };
        let has_status = self.sent_bytes >= HELD_BYTES;
        let is_temporary = refusal.retry_after().is_some();

        // Until the status is sent, an error of the stream replaces the whole answer.
        if is_temporary && !has_status {
            self.encoder = Encoder::new(self.options.style);
            return StatementPhase::Broken(refusal);
        }

        let is_read_whole = matches!(self.encoder.format(), Format::Json | Format::MessagePack);
        if !is_read_whole && (has_rows || has_status) {
            self.encoder.break_off(&refusal.text);
            return StatementPhase::Broken(refusal);
        }
        self.encoder.end_statement(None, Some(&refusal.text));
        StatementPhase::Failed
    }
}

/// Whether a statement lists metadata, which a majority confirms unless the level is one.
const fn is_confirmed_list(statement: &Command) -> bool {
    match statement {
        Command::Statement(Statement::ShowDatabases | Statement::ShowPolicies { .. }) => true,
        Command::Admin(Admin::Show(list)) => {
            !matches!(list, List::Queries | List::Stats(_) | List::Diagnostics(_))
        }
        _ => false,
    }
}
