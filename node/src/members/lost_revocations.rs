//! Revokes certificates and access rights again after a cluster was recovered from a lost majority.
//! The recovered metadata may lack revocations that only the lost nodes knew.
//!
//! When one of those nodes comes back and moves to the recovered cluster ([`super::succession`]),
//! it keeps its old metadata in a separate directory. It revokes the certificates that are revoked
//! there, and proposes the access rights of the lost cluster as an upper limit. The state machine
//! decides which rights that removes. The node applies the same limit to a copy of its map, to
//! learn what is left for an operator to decide.
//!
//! Invariants: a notice stays until the cluster has committed all these revocations. Each case that
//! needs an operator's decision, called a *doubt*, is written to a file before the old metadata
//! counts as settled. It stays a notice until an operator deletes that file. A node that was
//! removed meanwhile gets no map, and submits its revocations as a client would.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use quorate_certs::Serial;
use quorate_protocol::{
    change::{Change, Outcome},
    code::{Close, Code},
    definition::{Definition, Edit, Holder, Recovered},
    id::{ClusterId, DatabaseId, MetaIndex, NodeId},
    map::{ClusterMap, NextIds},
    message::{Failure, Notice, Propose, Proposed},
    succession::Kin,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{ClusterMembership, succession::FORMER_META_DIR};
use crate::{
    context::NodeContext,
    data::DataDir,
    disk::{self, SystemDisk},
    meta::{Former, Withdrawn, withdraw},
    notice::notice,
    proposals,
};

/// The name of a marker file in a directory of old metadata. It says that the recovered cluster has
/// been given that metadata's revocations.
const SETTLED_FILE: &str = "revocations-settled";
/// The name of the file, in a directory of old metadata, that lists the possible revocations that
/// an operator must decide on, one in each line.
const UNDECIDED_FILE: &str = "undecided.txt";
/// The pause before a failed attempt is repeated, and between two checks whether an operator has
/// deleted the `UNDECIDED_FILE` files.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often the node checks whether it has the map of its cluster yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a change of metadata may take, in ms.
const PROPOSE_MS: u32 = 10_000;
/// The most lines of the `UNDECIDED_FILE` file that a notice quotes.
const MAX_QUOTED_DOUBTS: usize = 3;

/// This node's progress in giving the recovered cluster the revocations from the node's old
/// metadata.
#[derive(Debug, Default)]
pub(crate) struct LostRevocations {
    stage: watch::Sender<RevocationStage>,
    /// The addresses of the members, once they have said that this node is no longer one of them.
    refused_by: OnceLock<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum RevocationStage {
    #[default]
    Starting,
    /// Revocations may still be missing, for this reason.
    Waiting(String),
    /// The recovered cluster has committed all revocations. If some cases still need an operator's
    /// decision, the string is the text of the notice that lists them.
    Committed(Option<String>),
}

impl ClusterMembership {
    /// Reports revocations that are not in force yet, or that an operator must decide on.
    pub(crate) fn revocations_notice(&self) -> Option<Notice> {
        let detail = match &*self.lost_revocations.stage.borrow() {
            RevocationStage::Starting => return None,
            RevocationStage::Waiting(why) => format!(
                "certificates, tokens and users that only the lost nodes had revoked may still \
                 work, because revoking them again has failed ({why}); the node keeps trying, and \
                 'quorate status' shows what is down"
            ),
            RevocationStage::Committed(doubts) => doubts.clone()?,
        };
        Some(notice("lost_revocations", false, detail))
    }

    /// Notes that the cluster at these addresses does not let this node join.
    pub(crate) fn note_refused_join(&self, addresses: &[String]) {
        self.lost_revocations.refused_by.get_or_init(|| addresses.to_vec());
    }

    /// Waits until this node, which was removed, has given the recovered cluster the revocations
    /// from its old metadata. This is the last chance, because a node never starts again once it
    /// has left.
    pub(crate) async fn submit_revocations_before_leaving(&self) {
        let map = Arc::clone(&self.cx.routing.current().map);
        let addresses: Vec<_> = map.active_nodes().map(|node| node.addr.clone()).collect();
        self.note_refused_join(&addresses);
        let mut stage = self.lost_revocations.stage.subscribe();
        // The wait cannot fail, because the channel's sender lives as long as `self`.
        let _ = stage.wait_for(|stage| matches!(stage, RevocationStage::Committed(_))).await;
    }
}

/// Gives the recovered cluster the revocations from this node's old metadata. Then keeps the notice
/// about undecided cases up to date, until an operator has deleted the files that list them.
pub(crate) async fn run(membership: Arc<ClusterMembership>) {
    let stage = &membership.lost_revocations.stage;
    let unsettled = membership.data.run(|data| {
        Ok(former_directories(data)
            .into_iter()
            .filter(|directory| !directory.join(SETTLED_FILE).exists())
            .collect::<Vec<_>>())
    });
    // This work fails only if the runtime is ending.
    let Ok(unsettled) = unsettled.await else { return };

    for directory in &unsettled {
        while let Err(why) = reapply_revocations(&membership, directory).await {
            stage.send_replace(RevocationStage::Waiting(why));
            sleep(RETRY_PAUSE).await;
        }
    }

    loop {
        let doubts = membership.data.run(|data| {
            Ok(former_directories(data)
                .iter()
                .find_map(|directory| undecided_notice(&directory.join(UNDECIDED_FILE))))
        });
        let Ok(doubts) = doubts.await else { return };
        let is_over = doubts.is_none();
        stage.send_replace(RevocationStage::Committed(doubts));
        if is_over {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The directories in which this node keeps the metadata of its earlier clusters, sorted by name.
fn former_directories(data: &DataDir) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join(FORMER_META_DIR)).into_iter().flatten().flatten();
    let mut former_directories: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    former_directories.sort_unstable();
    former_directories
}

/// The text of the notice that asks an operator to decide on the cases that `file` lists. Returns
/// `None` if the file cannot be read, as when it does not exist.
fn undecided_notice(file: &Path) -> Option<String> {
    let bytes = fs::read(file).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut quoted = text.lines().take(MAX_QUOTED_DOUBTS).collect::<Vec<_>>().join("; ");
    if let Some(more) = text.lines().count().checked_sub(MAX_QUOTED_DOUBTS + 1) {
        quoted += &format!("; and {} more", more + 1);
    }
    Some(format!(
        "after the recovery, this node cannot decide which access must stay revoked: {quoted}. \
         Check each line of {}, revoke what should not work, and then delete that file",
        file.display()
    ))
}

/// Gives the recovered cluster the revocations from one directory of old metadata, and marks that
/// directory as done.
async fn reapply_revocations(
    membership: &ClusterMembership,
    directory: &Path,
) -> Result<(), String> {
    let path = directory.to_owned();
    let former = membership.data.run(move |_| Ok(Former::read(&path))).await;
    let doubts = match former.map_err(|error| error.to_string())? {
        Ok(Some(former)) => repeat_revocations(membership, &former).await?,
        Ok(None) => Vec::new(),
        Err(error) => vec![format!(
            "its old metadata cannot be read ({error}), so any certificate, token, user or grant may have been revoked there"
        )],
    };
    let path = directory.to_owned();
    let recorded = membership.data.run(move |_| Ok(record(&path, &doubts))).await;
    recorded.map_err(|error| error.to_string())?
}

/// Writes the cases that an operator must decide on into a directory of old metadata, and then
/// marks the directory as done. This call blocks.
fn record(directory: &Path, doubts: &[String]) -> Result<(), String> {
    let write = |name: &str, text: String| {
        let file = directory.join(name);
        disk::replace(&SystemDisk, &file, text.as_bytes())
            .map_err(|why| format!("{}: {why}", file.display()))
    };
    if !doubts.is_empty() {
        for doubt in doubts {
            tracing::warn!("after the recovery: {doubt}");
        }
        write(UNDECIDED_FILE, doubts.join("\n") + "\n")?;
    }
    write(SETTLED_FILE, String::new())
}

/// Repeats the revocations of the old metadata `former` in the recovered cluster. Returns a
/// description of each case that an operator must decide on.
async fn repeat_revocations(
    membership: &ClusterMembership,
    former: &Former,
) -> Result<Vec<String>, String> {
    let cx = &membership.cx;
    // Only the metadata of a predecessor of this cluster counts. A node that has returned from a
    // refused recovery also has old metadata, but its revocations may have been made by admins who
    // were themselves revoked.
    if cx.cluster.kin(former.map.cluster) != Kin::Predecessor {
        return Ok(Vec::new());
    }

    while cx.meta.map().index.0 == 0 && membership.lost_revocations.refused_by.get().is_none() {
        sleep(POLL_INTERVAL).await;
    }

    let mut doubts = revoke_certificates(membership, &former.map).await?;
    let map = cx.meta.map();
    match map.recovery(former.map.cluster) {
        Some(recovery) => doubts.extend(limit_access(membership, former, recovery).await?),
        None if map.index.0 > 0 => doubts.extend(differences(cx, &map, former)),
        // A node that was removed gets no map, so it cannot compare users and tokens. It proposes
        // all old rights as limits, and lets the state machine decide.
        None => {
            for lost in former.access() {
                doubts.extend(commit(membership, Change::Withdraw { lost }).await?.map(|why| {
                    format!("tokens, users and grants that the lost nodes had revoked may still work ({why})")
                }));
            }
        }
    }
    Ok(doubts)
}

/// Revokes each certificate that the old map `former` lists as revoked. A revocation is never taken
/// back, so it does not matter which of the two maps is newer. Returns a description of each
/// revocation that the cluster has refused.
async fn revoke_certificates(
    membership: &ClusterMembership,
    former: &ClusterMap,
) -> Result<Vec<String>, String> {
    let cx = &membership.cx;
    let mut doubts = Vec::new();
    let known = former
        .definitions
        .iter()
        .filter_map(|definition| Some((definition.key(), definition.as_certificate()?)));

    for (key, revoked) in known.filter(|(_, certificate)| certificate.is_revoked) {
        let map = cx.meta.map();
        let serial = Serial::new(&revoked.serial);
        let now = map.definition(&key).and_then(Definition::as_certificate);
        if now.is_some_and(|certificate| certificate.is_revoked)
            || cx.pool.dialer().credentials().is_authority(&serial)
        {
            continue;
        }

        let change = Change::Define { edit: Edit::RecordCertificate(revoked.clone()) };
        match commit(membership, change).await? {
            Some(why) => {
                doubts.push(format!("the revoked certificate {serial} still works ({why})"))
            }
            None => tracing::warn!(
                %serial,
                name = revoked.name,
                "a certificate that the lost nodes had revoked is revoked again; the audit log shows what it did meanwhile"
            ),
        }
    }

    Ok(doubts)
}

/// Removes the rights that the old metadata `former` had revoked. Each limit is tried on a copy of
/// the map, and proposed only if it removes something. Returns the cases that an operator must
/// decide on.
async fn limit_access(
    membership: &ClusterMembership,
    former: &Former,
    recovery: &Recovered,
) -> Result<Vec<String>, String> {
    let cx = &membership.cx;
    let mut doubts = Withdrawn::default();
    for lost in former.access() {
        let mut tried = Withdrawn::default();
        withdraw(&mut ClusterMap::clone(&cx.meta.map()), recovery, &lost, &mut tried);
        if !tried.holders.is_empty() {
            doubts
                .doubts
                .extend(commit(membership, Change::Withdraw { lost: lost.clone() }).await?);
            let holders =
                tried.holders.iter().map(Holder::to_string).collect::<Vec<_>>().join(", ");
            tracing::warn!(holders, "access that the lost nodes had revoked is revoked again");
            // Try again on the current map to find undecided cases. The map of the first try may
            // have lacked rights that an admin has just set.
            withdraw(&mut ClusterMap::clone(&cx.meta.map()), recovery, &lost, &mut doubts);
        }
        doubts.doubts.extend(tried.doubts);
    }
    Ok(doubts.doubts.into_iter().collect())
}

/// Names the holders of rights, such as tokens and users, that have more rights now than the lost
/// cluster gave them. This is used when no record says whether the old or the current rights are
/// newer. That happens after a recovery that an earlier version has made, and after two separate
/// recoveries of one cluster.
fn differences(cx: &NodeContext, map: &ClusterMap, former: &Former) -> Vec<String> {
    let gap = cx.meta.gaps().into_iter().find(|gap| gap.cluster == former.map.cluster);
    // An old map from before the recovered one has no revocations that the recovery lacks.
    if gap.as_ref().is_some_and(|gap| is_behind(former.map.next, gap.from)) {
        return Vec::new();
    }

    // Apply the old rights as limits to a copy of the map, to see who would lose rights.
    let next_database = DatabaseId(gap.as_ref().map_or(u32::MAX, |gap| gap.to.database));
    let recovery = Recovered { index: u64::MAX, next_database, ..Recovered::default() };
    let mut copy = map.clone();
    let mut tried = Withdrawn::default();
    for lost in &former.access() {
        withdraw(&mut copy, &recovery, lost, &mut tried);
    }

    // Rights that were set after the recovery are deliberate, and raise no doubt.
    let is_new = |holder: &Holder| {
        let rights = match holder {
            Holder::Token(name) => {
                map.tokens.iter().find(|token| token.name == *name).map(AsRef::as_ref)
            }
            Holder::User(name) => map.user(name).map(|user| &user.rights),
            _ => None,
        };
        gap.is_some() && rights.is_some_and(|rights| rights.at_ns > recovered_at_ns(cx.cluster))
    };
    let older = tried.holders.iter().filter(|holder| !is_new(holder));
    older.map(|holder| format!("the lost nodes may have revoked the access of {holder}")).collect()
}

/// Whether a map with the next ids `own` is older than one with `other`.
const fn is_behind(own: NextIds, other: NextIds) -> bool {
    own.node < other.node
        || own.database < other.database
        || own.group < other.group
        || own.field < other.field
}

/// The time of the recovery that created this cluster, in ns since the Unix epoch. The cluster's id
/// contains it in seconds.
const fn recovered_at_ns(cluster: ClusterId) -> u64 {
    (cluster.0 >> 16) as u32 as u64 * 1_000_000_000
}

/// Commits a change. Returns the reason if the cluster refuses it for good, and fails if another
/// attempt may succeed.
async fn commit(membership: &ClusterMembership, change: Change) -> Result<Option<String>, String> {
    let cx = &membership.cx;
    let refused_by = membership.lost_revocations.refused_by.get();
    let is_member = refused_by.is_none();
    let asked = match refused_by {
        Some(members) => ask_members(cx, members, &change).await,
        None => proposals::propose(cx, change, PROPOSE_MS).await,
    };
    match asked {
        Ok(Proposed { outcome: Outcome::Refused { detail, .. }, .. }) => Ok(Some(detail)),
        // The detail of a partly applied change names undecided cases. Only a removed node needs
        // it, because a member finds those cases in its own map.
        Ok(Proposed { outcome: Outcome::Partly { detail, .. }, .. }) if !is_member => {
            Ok(Some(detail))
        }
        Ok(Proposed { index, .. }) => {
            if is_member {
                let _ = cx.meta.wait_for(index, deadline()).await;
            }
            Ok(None)
        }
        Err(Failure { code: Code::TooLarge | Code::Unauthorised, detail, .. }) => Ok(Some(detail)),
        Err(failure) => Err(failure.detail),
    }
}

/// Proposes a change to one member after another, as a client would. This is for a node that was
/// removed, and so knows no leader.
async fn ask_members(
    cx: &NodeContext,
    addresses: &[String],
    change: &Change,
) -> Result<Proposed, Failure> {
    let payload = change.encode().map_err(|why| cx.failure(Code::Internal, why.to_string()))?;
    // The highest index in `after` asks for no updates of the map.
    let request = Propose { deadline_ms: PROPOSE_MS, forwarded: false, after: MetaIndex(u64::MAX) };
    let request = &request;
    let payload = &payload;
    let ask = |address| async move {
        let member =
            cx.pool.dialer().dial(address, NodeId(0)).await.map_err(|why| why.to_string())?;
        let max_bytes = cx.config.transport.max_message as usize;
        let answer = member.exchange(request, payload.clone(), deadline(), max_bytes).await;
        member.close(Close::Done, "");
        answer.map_err(|why| why.to_string())
    };

    let mut reasons = Vec::new();
    for address in addresses {
        match ask(address.as_str()).await {
            Ok((proposed, _)) => return Ok(proposed),
            Err(why) => reasons.push(format!("{address}: {why}")),
        }
    }
    Err(cx.failure(Code::Unavailable, reasons.join("; ")))
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_millis(PROPOSE_MS.into())
}
