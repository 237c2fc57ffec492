//! Lists users, continuous queries and subscriptions for gateways, checks passwords, and reports
//! the queries and subscriptions that are not running.
//!
//! Invariants: no client gets the hash of a password here. A hash leaves the nodes only in a
//! backup. A client without the role admin learns only of the users who share a right with it, and
//! can try only their passwords. That client gets the other definitions only for the databases that
//! it may read. It never gets a subscription, because a destination may contain a password.

use std::{num::NonZeroU32, sync::Arc};

use aws_lc_rs::{
    constant_time::verify_slices_are_equal,
    pbkdf2::{PBKDF2_HMAC_SHA256, verify},
};
use bytes::Bytes;
use quorate_certs::{Identity, Role};
use quorate_protocol::{
    change::Change,
    code::Code,
    definition::{Definition, DefinitionKey, Edit, HashKind, PasswordHash, Runs, User},
    grant::Access,
    map::ClusterMap,
    message::{
        CheckPassword, DefinitionList, Failure, ListDefinitions, Notice, PasswordChecked, RaftRole,
    },
    restore::is_restoring,
};
use xxhash_rust::xxh3::xxh3_64;

use super::{NodeServices, grants::allows};
use crate::{meta::limits, notice::notice, session::Peer};

/// How long the continuous queries and subscriptions may be without a gateway that runs them before
/// operators get a notice, in ns. A normal takeover by another gateway takes less time.
const UNATTENDED_NS: u64 = 15_000_000_000;
/// How long the notice about a subscription's dropped batches stays after the last drop, in ns.
const DROPPED_NS: u64 = 600_000_000_000;
/// The longest key that bcrypt takes, in bytes.
const BCRYPT_MAX_KEY: usize = 72;

impl NodeServices {
    /// Answers with the progress of the continuous queries and subscriptions, followed by the
    /// definitions that the peer may see. The definitions are left out if the peer has the same
    /// list already.
    pub(super) async fn definition_list(
        &self,
        peer: &Peer,
        request: ListDefinitions,
    ) -> Result<(DefinitionList, Bytes), Failure> {
        self.cx.snapshot_for(request.meta_index).await.map_err(|code| self.cx.failure(code, ""))?;
        // The snapshot of the map is replaced only when the map's index changes, and progress does
        // not change the index. So the snapshot's progress may be stale, and the newest map is used
        // instead.
        let map = self.map_with_renewals();
        let list: Vec<_> = map
            .definitions
            .iter()
            .filter_map(|definition| visible(&map, definition, &peer.identity))
            .collect();

        let mut runs = Runs::clone(&map.runs);
        runs.progress.retain(|progress| {
            list.binary_search_by_key(&DefinitionKey::Job(progress.id), |definition| {
                definition.key()
            })
            .is_ok()
        });

        let runs = self.cx.encoded(&runs)?;
        let list = self.cx.encoded(&list)?;
        // The edition is a hash of the list. It is never 0, which a peer without a list sends.
        let edition = xxh3_64(&list).max(1);
        let is_admin = peer.identity.permits(Role::Admin);
        let answer =
            DefinitionList { index: map.index, edition, now_ns: self.cx.clocks.now(), is_admin };
        Ok((answer, if edition == request.edition { runs } else { [runs, list].concat().into() }))
    }

    /// Adds the current write version to a change that creates or restores continuous queries.
    pub(super) fn with_query_version(&self, change: Change) -> Change {
        match change {
            Change::Define { edit: edit @ Edit::CreateQuery { .. } } => {
                Change::DefineAt { edit, version: self.cx.version_now() }
            }
            Change::RestoreQueryStates { states } => {
                Change::RestoreQueryStatesAt { states, version: self.cx.version_now() }
            }
            other => other,
        }
    }

    /// Compares a password with that of a user.
    pub(super) async fn check_password(
        &self,
        peer: &Peer,
        request: CheckPassword,
        password: Bytes,
    ) -> Result<(PasswordChecked, Bytes), Failure> {
        let snapshot = self.cx.snapshot_for(request.meta_index).await;
        let map = &snapshot.map_err(|code| self.cx.failure(code, ""))?.map;
        let user = map
            .user(&request.name)
            .filter(|user| visible_user(map, user, &peer.identity).is_some());
        let Some(hash) = user.and_then(|user| user.password.clone()) else {
            return Ok((PasswordChecked { stamp: None }, Bytes::new()));
        };
        // The lock allows one password hash at a time. Hashing continues even if the request is
        // cancelled, so the guard moves into the closure.
        let turn = Arc::clone(&self.password_hashing).lock_owned().await;
        let checked = self.replicas.executor.run(move || {
            let _turn = turn;
            is_password(&hash, &password).then_some(hash.stamp)
        });
        let stamp =
            checked.await.map_err(|why| self.cx.failure(Code::ShuttingDown, why.to_string()))?;
        Ok((PasswordChecked { stamp }, Bytes::new()))
    }

    /// Reports continuous queries and subscriptions that fail, or that no gateway runs. Only the
    /// leader reports them, so that each notice appears once.
    pub(crate) fn job_notices(&self) -> Vec<Notice> {
        if self.cx.meta.role() != RaftRole::Leader {
            return Vec::new();
        }
        job_notices(&self.map_with_renewals(), self.cx.clocks.now())
    }
}

fn is_password(hash: &PasswordHash, password: &[u8]) -> bool {
    match hash.kind() {
        HashKind::Pbkdf2 { rounds, key } => NonZeroU32::new(rounds).is_some_and(|rounds| {
            verify(PBKDF2_HMAC_SHA256, rounds, &hash.salt, password, key).is_ok()
        }),
        HashKind::Bcrypt { cost, digest } => is_bcrypt_password(cost, hash.salt, digest, password),
    }
}

fn is_bcrypt_password(cost: u32, salt: [u8; 16], digest: &[u8; 23], password: &[u8]) -> bool {
    // The metadata accepts any cost that is a valid number of PBKDF2 rounds, and each step doubles
    // the work.
    if !PasswordHash::BCRYPT_COSTS.contains(&cost) {
        return false;
    }

    // InfluxDB appends a NUL, and ignores the rest of a long password instead of refusing it.
    let key: Vec<u8> = password.iter().copied().chain([0]).take(BCRYPT_MAX_KEY).collect();
    let computed = bcrypt::bcrypt(cost, salt, &key);

    verify_slices_are_equal(&computed[..digest.len()], digest).is_ok()
}

/// A copy of `user` without the password, and with only the rights that the peer `who` has too.
/// Returns `None` if they share no right.
fn visible_user(map: &ClusterMap, user: &User, who: &Identity) -> Option<User> {
    let roles = Access { read: who.permits(Role::Read), write: who.permits(Role::Write) };
    let rights = if who.permits(Role::Admin) {
        user.rights.clone()
    } else {
        user.rights.within(roles, limits(map, who))?
    };
    Some(User { rights, password: None })
}

/// The definition as the peer `who` may see it, or `None` if it is hidden from that peer.
fn visible(
    map: &ClusterMap,
    definition: &Arc<Definition>,
    who: &Identity,
) -> Option<Arc<Definition>> {
    let may_read = |id| who.permits(Role::Read) && allows(map, who, id, Access::READ);
    let is_visible = match &**definition {
        Definition::User(user) => {
            return Some(Arc::new(Definition::User(visible_user(map, user, who)?)));
        }
        other if other.is_for_nodes() => false,
        // This definition says that a policy allows shard groups of several weeks. A client that
        // may only write needs it too, to plan the groups of a bulk load.
        Definition::Growth { database, .. }
            if who.permits(Role::Write) && allows(map, who, *database, Access::WRITE) =>
        {
            true
        }
        Definition::Subscription(_) => who.permits(Role::Admin),
        other => who.permits(Role::Admin) || other.database().is_some_and(may_read),
    };
    is_visible.then(|| Arc::clone(definition))
}

/// At most three notices: that no gateway runs the jobs, the first failing query, and the first
/// failing subscription.
fn job_notices(map: &ClusterMap, now_ns: u64) -> Vec<Notice> {
    let mut oldest = u64::MAX;
    let mut queries = Vec::new();
    let mut subscriptions = Vec::new();
    for definition in &map.definitions {
        let (id, name, at_ns, problems) = match &**definition {
            Definition::Query(query) => (query.id, &query.name, query.at_ns, &mut queries),
            Definition::Subscription(subscription) => {
                (subscription.id, &subscription.name, subscription.at_ns, &mut subscriptions)
            }
            _ => continue,
        };

        let database = definition.database().filter(|id| !is_restoring(map, *id));
        let Some(database) = database.and_then(|id| map.database(id)) else { continue };
        oldest = oldest.min(at_ns);
        let Some(progress) = map.runs.of(id) else { continue };
        let dropped = definition.as_subscription().map(|_| progress.dropped_batches());
        let dropped = dropped
            .filter(|dropped| {
                dropped.count > 0 && now_ns.saturating_sub(dropped.last_ns) < DROPPED_NS
            })
            .map(|dropped| {
                format!(
                    "has dropped {} batch{}",
                    dropped.count,
                    if dropped.count == 1 { "" } else { "es" }
                )
            });

        let what: Vec<_> = dropped
            .into_iter()
            .chain(progress.error.iter().map(|why| format!("fails: {why}")))
            .collect();
        // If a destination has failed, the error begins with its URL, and advice is added here. Any
        // other error of a subscription already contains advice.
        let is_url =
            |why: &String| why.split(' ').next().is_some_and(|first| first.contains("://"));
        let advice = match definition.as_subscription() {
            Some(_) if progress.error.as_ref().is_none_or(is_url) => {
                "; check its destination, or end it with DROP SUBSCRIPTION"
            }
            Some(_) => "",
            None => "; 'quorate cq ls' shows all",
        };

        if !what.is_empty() {
            problems.push(format!(
                "{name:?} of database {:?} {}{advice}",
                database.name,
                what.join(", and ")
            ));
        }
    }

    // Jobs are unattended from the end of the last turn, or from the creation of the oldest job if
    // that is later.
    let since = oldest.max(map.runs.turn.as_ref().map_or(0, |turn| turn.until_ns));
    let unattended = (now_ns.saturating_sub(since) > UNATTENDED_NS).then(|| {
        let detail = "no gateway runs the continuous queries and subscriptions: start a node with \
                      --gateway, or a gateway with an admin certificate, on a machine whose clock \
                      is right";
        notice("no_runner", false, detail)
    });

    let first = |kind, what: &str, problems: &[String]| {
        let others = problems.len().checked_sub(1)?;
        let others =
            if others > 0 { format!(" ({others} more with problems)") } else { String::new() };
        Some(notice(kind, false, format!("{what} {}{others}", problems.first()?)))
    };
    let queries = first("continuous_query", "the continuous query", &queries);
    let subscriptions = first("subscription", "the subscription", &subscriptions);
    [unattended, queries, subscriptions].into_iter().flatten().collect()
}
