//! Appends commands to the Raft log. It refuses a command that a revoked certificate has requested,
//! and skips a command that the state machine would refuse, if its presence in the log would lock
//! out nodes of earlier versions.
//!
//! A session runs each request as the [`Author`] of its connection. Every command that the request
//! causes therefore carries that author to the leader, whichever op it is and however long it has
//! waited on its way.
//!
//! Invariant: no command follows the revocation of one of its author's certificates in the log. The
//! leader checks and appends under one lock. It knows the revocations that it has appended itself,
//! and first applies all entries that it has inherited from earlier leaders.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::{
    async_runtime::WatchReceiver,
    errors::{ClientWriteError, ForwardReason, ForwardToLeader},
    impls::ProgressResponder,
};
use quorate_certs::Serial;
use quorate_protocol::{
    change::{Change, Outcome},
    definition::{Definition, DefinitionKey, Edit},
    id::MetaIndex,
    map::ClusterMap,
    message::Proposed,
};
use tokio::{sync::Mutex, time::Instant};

use super::{
    Meta, MetaError,
    command::{LogCommand, MetaRaft, Types},
    metrics::Observe,
    state, stopped,
};

tokio::task_local! {
    static AUTHOR: Author;
}

/// The serial numbers of the certificates that a request was made with.
#[derive(Clone, Debug)]
pub struct Author(Arc<[Serial]>);

impl FromIterator<Serial> for Author {
    fn from_iter<I: IntoIterator<Item = Serial>>(serials: I) -> Self {
        Self(serials.into_iter().collect())
    }
}

impl Author {
    /// The author of the request that this task answers. The node's own work has none.
    pub fn current() -> Option<Self> {
        AUTHOR.try_with(Clone::clone).ok()
    }

    /// Runs work for this author.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        AUTHOR.scope(self, work)
    }

    /// The serials of the certificates.
    pub fn serials(&self) -> &[Serial] {
        &self.0
    }

    /// Fails if the map, or `is_revoked`, has revoked one of the certificates.
    pub fn check(
        &self,
        map: &ClusterMap,
        is_revoked: impl Fn(&Serial) -> bool,
    ) -> Result<(), MetaError> {
        let is_refused = |serial: &&Serial| {
            let known = map.definition(&DefinitionKey::Certificate(serial.bytes().to_vec()));
            known
                .and_then(Definition::as_certificate)
                .is_some_and(|certificate| certificate.is_revoked)
                || is_revoked(serial)
        };
        let refused = self.0.iter().find(is_refused);
        refused.map_or(Ok(()), |serial| Err(MetaError::Revoked { serial: serial.to_string() }))
    }
}

/// The leader's state for checking authors. Its mutex is the lock under which the leader checks and
/// appends a command.
#[derive(Debug, Default)]
pub(super) struct AppendLock(Mutex<LeaderTermState>);

#[derive(Debug, Default)]
struct LeaderTermState {
    /// The term to which the other fields apply.
    term: Option<u64>,
    /// The end of the log when this process first appended a command in this term.
    inherited_log_end: u64,
    /// The certificates whose revocations this leader has appended in this term. The map may not
    /// show them yet.
    revoked: BTreeSet<Serial>,
}

/// The certificate that a change revokes.
pub fn revoked_by(change: &Change) -> Option<Serial> {
    match change {
        Change::Define { edit: Edit::RecordCertificate(certificate) } if certificate.is_revoked => {
            Some(Serial::new(&certificate.serial))
        }
        _ => None,
    }
}

impl Meta {
    /// Appends a command for the current author, and waits until it is applied.
    pub(super) async fn commit(
        &self,
        raft: &MetaRaft,
        command: LogCommand,
        deadline: Instant,
    ) -> Result<Proposed, MetaError> {
        let committed =
            tokio::time::timeout_at(deadline, self.append_when_confirmed(raft, command));
        tokio::select! {
            biased;
            committed = committed => committed.map_err(|_| MetaError::Deadline)?,
            // As after a deadline, it is unknown whether the next leader has the command.
            () = self.resigned() => Err(MetaError::Deadline),
        }
    }

    /// openraft appends nothing unless a majority has answered within an election timeout. A leader
    /// that is new, or whose followers are slow, waits here for the next answer.
    async fn append_when_confirmed(
        &self,
        raft: &MetaRaft,
        command: LogCommand,
    ) -> Result<Proposed, MetaError> {
        loop {
            let answered = raft.observe(|now| now.last_quorum_acked);
            if let Some(proposed) = self.append_checked(raft, command.clone()).await? {
                return Ok(proposed);
            }

            let news = raft.reaches(|now| now.last_quorum_acked != answered);
            let _ =
                tokio::time::timeout(Duration::from_millis(self.config.heartbeat_ms), news).await;
            if self.lease_has_expired() {
                return Err(MetaError::NoLeader);
            }
        }
    }

    /// Returns `None` if nothing was appended, for lack of a recent answer from a majority.
    async fn append_checked(
        &self,
        raft: &MetaRaft,
        command: LogCommand,
    ) -> Result<Option<Proposed>, MetaError> {
        if command.change.required_minor() > self.level() {
            // Even a refused command would keep nodes of earlier versions from reading the log. So
            // try it on a copy of the map first, and append it only if it is accepted.
            drop(self.settled_lead(raft).await?);
            let mut map = ClusterMap::clone(&self.map());
            let index = map.index;
            let outcome = state::apply(&mut map, index.0 + 1, &command);
            if matches!(outcome, Outcome::Refused { .. }) {
                return Ok(Some(Proposed { index, outcome }));
            }
        }

        // `is_first` is true if this command has added its certificate to
        // `LeaderTermState::revoked`. If the command is then refused, the certificate is removed
        // from there again.
        let author = Author::current();
        let revoked = revoked_by(&command.change);
        let (responder, answer) = ProgressResponder::complete_only();
        let (sent, is_first) = if author.is_none() && revoked.is_none() {
            (raft.client_write_ff(command, Some(responder)).await, false)
        } else {
            let mut term_state = self.settled_lead(raft).await?;
            if let Some(author) = author {
                author.check(&self.map(), |serial| term_state.revoked.contains(serial))?;
            }
            let is_first = revoked.clone().is_some_and(|serial| term_state.revoked.insert(serial));
            (raft.client_write_ff(command, Some(responder)).await, is_first)
        };

        sent.map_err(|error| stopped(&error))?;
        let Ok(answer) = answer.await else {
            return Err(MetaError::Stopped(self.failure().unwrap_or("shut down".to_owned())));
        };
        let proposed = match answer {
            Ok(response) => Some(Proposed {
                index: MetaIndex(response.data.index),
                outcome: response.data.outcome,
            }),
            Err(ClientWriteError::ForwardToLeader(to))
                if to.reason == ForwardReason::LeaseExpired =>
            {
                None
            }
            Err(ClientWriteError::ForwardToLeader(to)) => {
                return Err(self.forward(&to).unwrap_or(MetaError::NoLeader));
            }
            // Another node may still have the command and commit it. Every change can be repeated,
            // so the new leader may be asked, but `NoLeader` would deny that it was proposed.
            Err(ClientWriteError::LogEntryDiscarded(to)) => {
                return Err(self.forward(&to).unwrap_or(MetaError::Deadline));
            }
            Err(other) => return Err(MetaError::Stopped(other.to_string())),
        };

        // A revocation that was not appended stays noted, because a repeat of it may be by now.
        let is_refused = |proposed: &Proposed| matches!(proposed.outcome, Outcome::Refused { .. });
        let has_failed = proposed.as_ref().is_some_and(is_refused);
        if let Some(serial) = revoked.filter(|_| is_first && has_failed) {
            self.append_lock.0.lock().await.revoked.remove(&serial);
        }
        Ok(proposed)
    }

    /// The error that names the leader to ask instead, if one is known.
    fn forward(&self, to: &ForwardToLeader<Types>) -> Option<MetaError> {
        Some(MetaError::Forward { leader: self.peer(to.leader_id?, to.leader_node.as_ref()) })
    }

    /// Takes the lock once this leader has applied all entries that it has inherited from earlier
    /// leaders. Fails if this node does not lead.
    async fn settled_lead(
        &self,
        raft: &MetaRaft,
    ) -> Result<tokio::sync::MutexGuard<'_, LeaderTermState>, MetaError> {
        let mut metrics = raft.metrics();
        loop {
            let mut term_state = self.append_lock.0.lock().await;
            {
                let now = metrics.borrow_and_update();
                now.running_state.as_ref().map_err(stopped)?;
                if !now.state.is_leader() {
                    let other = now.current_leader.filter(|id| *id != now.id);
                    let members = now.membership_config.membership();
                    let leader =
                        other.and_then(|id| Some(self.peer(id, Some(members.get_node(&id)?))));
                    return Err(
                        leader.map_or(MetaError::NoLeader, |leader| MetaError::Forward { leader })
                    );
                }

                if term_state.term != Some(now.current_term) {
                    let inherited_log_end = now.last_log_index.unwrap_or_default();
                    *term_state = LeaderTermState {
                        term: Some(now.current_term),
                        inherited_log_end,
                        ..LeaderTermState::default()
                    };
                }
                if now.last_applied.is_some_and(|id| id.index >= term_state.inherited_log_end) {
                    return Ok(term_state);
                }
            }

            drop(term_state);
            metrics.changed().await.map_err(|_| MetaError::Stopped("shut down".to_owned()))?;
        }
    }
}
