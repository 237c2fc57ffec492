//! Establishes that the client's map is current, so that a read at quorum misses no group, field or database.
//!
//! Invariant: a map counts as current only if a node has confirmed it with a majority of the voters after the call
//! began. Without a majority, a read may still use the map if its known groups cover all of its times, since every time
//! lies in one group only. Nodes of earlier versions cannot confirm a map; the newest map of a majority of them stands in.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    map::{ClusterMap, Group, NodeState},
    message::MetaSync,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::{
    Client,
    connection::{Connection, RequestError},
    core::Core,
    error::Error,
    query::Query,
    several::Several,
    topology,
};

/// The longest time that a node gets to catch up.
const ATTEMPT: Duration = Duration::from_secs(2);
/// How much longer than that the client waits for the node's answer.
const GRACE: Duration = Duration::from_secs(1);
/// How long the first node may be silent before the others are asked too.
const HEDGE: Duration = Duration::from_millis(100);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Why a map was not confirmed.
struct Doubt {
    /// A majority has answered, but has changes that only a leader can deliver.
    is_pending: bool,
    reason: String,
}

impl Client {
    /// Returns a map that has every change of metadata which was complete before this call. [`Self::map`] may be a
    /// moment behind, or far behind if its node is cut off. Reads at quorum and all do this by themselves.
    ///
    /// # Errors
    /// [`Code::Unavailable`] if no majority of the voting nodes confirms a map within about `patience`.
    pub async fn current_map(&self, patience: Duration) -> Result<Arc<ClusterMap>, Error> {
        self.core.reached(Instant::now() + patience).await?;
        let confirmed = confirm(&self.core, patience, patience, |_| false).await;
        confirmed.map_err(|doubt| doubt.error(""))?;
        Ok(self.map())
    }
}

impl Doubt {
    fn new(reason: String) -> Self {
        Self { is_pending: false, reason }
    }

    fn error(&self, advice: &str) -> Error {
        let detail = format!("the cluster map may be out of date ({}){advice}", self.reason);
        Error::refused(Code::Unavailable, detail)
    }
}

/// Brings the map up to date for a read. Returns the error that the read must end with if the map may lack its data.
pub(crate) async fn prepare(core: &Core, query: &Query) -> Result<Option<Error>, Error> {
    query.check()?;
    let patience = core.config.connect_timeout;
    let deadline = Instant::now() + patience;
    core.reached(deadline).await?;
    if query.node.is_some() || matches!(query.level, Level::Any | Level::One) {
        topology::refresh(core, deadline).await;
        core.first_dials(deadline).await;
        return Ok(None);
    }
    let confirmed =
        confirm(core, patience, core.config.meta_timeout, |map| covers(map, query)).await;
    let advice =
        ", so the read could miss points; --consistency one (Level::One) reads what is known";
    match confirmed.err().map(|doubt| doubt.error(advice)) {
        // "Not found" would be a claim about the current map.
        Some(error) if groups(&core.topology.map(), query).is_none() => Err(error),
        doubt => Ok(doubt),
    }
}

/// Asks until the map is confirmed, or until it `suffices` while there is no majority. A majority has `patience` to
/// appear, and `election` to elect a leader if that is needed.
async fn confirm(
    core: &Core,
    patience: Duration,
    election: Duration,
    suffices: impl Fn(&ClusterMap) -> bool,
) -> Result<(), Doubt> {
    let begun = Instant::now();
    let mut asked = core.pool.up().len();
    let (mut confirmed, _) =
        tokio::join!(attempt(core, patience), core.first_dials(begun + patience));
    while let Err(doubt) = confirmed {
        let end = begun + if doubt.is_pending { election } else { patience };
        let is_late = Instant::now() >= end || core.cancel.is_cancelled();
        // A node that has connected since the attempt began may know better.
        if core.pool.up().len() <= asked {
            if (is_late || !doubt.is_pending) && suffices(&core.topology.map()) {
                return Ok(());
            }
            if is_late {
                return Err(doubt);
            }
            sleep(PAUSE).await;
        }
        asked = core.pool.up().len();
        confirmed = attempt(core, end.saturating_duration_since(Instant::now())).await;
    }
    Ok(())
}

/// Asks one node, and all others as soon as that one fails or is slow.
async fn attempt(core: &Core, patience: Duration) -> Result<(), Doubt> {
    let patience = patience.clamp(HEDGE, ATTEMPT);
    let mut up = core.pool.up();
    up.sort_by_key(|connection| core.rank(connection.node()));
    let is_able = |connection: &&Arc<Connection>| connection.welcome().minor >= MetaSync::MINOR;
    let able: Vec<&Arc<Connection>> = up.iter().filter(is_able).collect();
    let failed = &CancellationToken::new();
    let asked = able.iter().enumerate().map(|(turn, connection)| async move {
        if turn > 0 {
            let _ = timeout(HEDGE, failed.cancelled()).await;
        }
        sync(core, connection, patience).await
    });
    let mut asked = Several::new(asked, able.len());
    let mut worst = Doubt::new(core.last_failure().unwrap_or_else(|| "no node is up".to_owned()));
    while let Some(answer) = asked.next().await {
        let Err(doubt) = answer else { return Ok(()) };
        failed.cancel();
        if !worst.is_pending {
            worst = doubt;
        }
    }
    if able.len() < up.len() && !worst.is_pending {
        return newest_of_majority(core, &up, Instant::now() + patience + GRACE).await;
    }
    Err(worst)
}

/// Has one node confirm its map, and takes that map.
async fn sync(core: &Core, connection: &Arc<Connection>, patience: Duration) -> Result<(), Doubt> {
    let deadline = Instant::now() + patience + GRACE;
    let deadline_ms = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
    let request = MetaSync { after: core.topology.map().index, deadline_ms };
    let most = core.config.transport.max_message as usize;
    let (is_pending, reason) =
        match connection.exchange(&request, Bytes::new(), deadline, most).await {
            Ok((synced, updates)) => {
                topology::take(core, connection, &updates);
                if core.topology.reach(synced.index, deadline).await.is_some() {
                    return Ok(());
                }
                (true, "its map has not arrived".to_owned())
            }
            Err(RequestError::Failure(failure)) => {
                // A read within known groups needs the fields that their owners know.
                if failure.meta_index > core.topology.map().index {
                    topology::fetch(core, connection, Instant::now() + ATTEMPT + GRACE).await;
                }
                (failure.code == Code::DeadlineExceeded, failure.detail)
            }
            Err(error) => (false, error.to_string()),
        };
    Err(Doubt { is_pending, reason: format!("node {}: {reason}", core.name_of(connection.node())) })
}

/// Takes the newest map of all nodes that answer, who must be a majority. The owners that have acknowledged a write have
/// its group in their maps, so this misses a group only if all of them are silent.
async fn newest_of_majority(
    core: &Core,
    up: &[Arc<Connection>],
    mut deadline: Instant,
) -> Result<(), Doubt> {
    let asked = up.iter().map(|connection| async move {
        Some((connection.node(), topology::fetch(core, connection, deadline).await?))
    });
    let mut asked = Several::new(asked, up.len());
    let mut answers = Vec::new();
    let is_majority = |answers: &[_]| {
        let map = core.topology.map();
        let voters = map.nodes.iter().filter(|node| node.state == NodeState::Active);
        let heard = voters.clone().filter(|node| answers.iter().any(|(id, _)| *id == node.id));
        2 * heard.count() > voters.count()
    };
    while let Ok(Some(answer)) = timeout_at(deadline, asked.next()).await {
        answers.extend(answer);
        if is_majority(&answers) {
            deadline = deadline.min(Instant::now() + core.config.settle);
        }
    }
    let newest = answers.iter().map(|(_, index)| *index).max().unwrap_or_default();
    if is_majority(&answers) && core.topology.reach(newest, deadline).await.is_some() {
        return Ok(());
    }
    Err(Doubt::new("no majority of the voting nodes answers".to_owned()))
}

/// The groups of a query's policy, in order of time; none if the map lacks the policy.
fn groups<'m>(map: &'m ClusterMap, query: &Query) -> Option<&'m [Arc<Group>]> {
    Some(&map.database_named(&query.database)?.policy_named(query.policy.as_deref())?.groups)
}

/// Whether every time of a query lies in a group of this map, so that no newer group can have any of its points.
fn covers(map: &ClusterMap, query: &Query) -> bool {
    let mut covered = query.from;
    for group in groups(map, query).unwrap_or_default() {
        // A group that is being truncated may have got its nearer end, and a successor.
        let end = group.closing().map_or(group.end, |truncation| truncation.at);
        if group.start <= covered {
            covered = covered.max(end);
        }
    }
    covered > query.from && covered >= query.to
}
