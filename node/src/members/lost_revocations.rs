//! Brings the revocations that only lost nodes knew into the recovered cluster.
//!
//! After its succession ([`super::succession`]), a node reads the metadata that it has put aside.
//! It revokes the certificates that are revoked there, and proposes the access rights of the lost
//! cluster as an upper limit. The state machine decides which rights that removes. The node tries
//! the same on a copy of its map, to learn what is left for an operator to decide.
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
    cold::ColdSort,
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

use super::{Membership, succession::FORMER};
use crate::{
    context::Context,
    data::DataDir,
    disk::{self, SystemDisk},
    meta::{Former, Withdrawn, withdraw},
    notice::notice,
    proposals,
};

/// The file in a directory of old metadata that says that its revocations have been brought.
const SETTLED: &str = "revocations-settled";
/// The file beside it that lists the doubts, one in each line.
const UNDECIDED: &str = "undecided.txt";
/// The pause before another attempt, and between two looks at the files with doubts.
const PAUSE: Duration = Duration::from_secs(1);
/// How often the node looks whether it has the map of its cluster yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a change of metadata may take, in ms.
const PROPOSE_MS: u32 = 10_000;
/// The most doubts that a notice quotes.
const MAX_QUOTED_DOUBTS: usize = 3;

/// How far this node is with the revocations of its old metadata.
#[derive(Debug, Default)]
pub(crate) struct LostRevocations {
    stage: watch::Sender<Stage>,
    /// The addresses of the members, once they have said that this node is no longer one of them.
    refused_by: OnceLock<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum Stage {
    #[default]
    Starting,
    /// Revocations may still be missing, for this reason.
    Waiting(String),
    /// All are committed. The text is that of a notice about doubts.
    Brought(Option<String>),
}

impl Membership {
    /// Reports revocations that are not in force yet, or that an operator must decide on.
    pub(crate) fn revocations_notice(&self) -> Option<Notice> {
        let detail = match &*self.lost_revocations.stage.borrow() {
            Stage::Starting => return None,
            Stage::Waiting(why) => format!(
                "certificates, tokens and users that only the lost nodes had revoked may still work, because this node \
                 has not told the recovered cluster yet ({why}); it keeps trying, and 'quorate status' shows what is down"
            ),
            Stage::Brought(doubts) => doubts.clone()?,
        };
        Some(notice("lost_revocations", false, detail))
    }

    /// Notes that the cluster at these addresses does not let this node join.
    pub(crate) fn note_refused_join(&self, addresses: &[String]) {
        self.lost_revocations.refused_by.get_or_init(|| addresses.to_vec());
    }

    /// Waits until this node, which was removed, has brought its revocations. It never starts again once it has left.
    pub(crate) async fn bring_revocations_before_leaving(&self) {
        let map = Arc::clone(&self.cx.routing.current().map);
        let addresses: Vec<_> = map.active_nodes().map(|node| node.addr.clone()).collect();
        self.note_refused_join(&addresses);
        let mut stage = self.lost_revocations.stage.subscribe();
        // The sender lives as long as `self`.
        let _ = stage.wait_for(|stage| matches!(stage, Stage::Brought(_))).await;
    }
}

/// Runs until all revocations are brought, and no doubt is left.
pub(crate) async fn run(membership: Arc<Membership>) {
    let stage = &membership.lost_revocations.stage;
    let unsettled = membership.data.run(|data| {
        Ok(directories(data)
            .into_iter()
            .filter(|directory| !directory.join(SETTLED).exists())
            .collect::<Vec<_>>())
    });
    // This work fails only if the runtime is ending.
    let Ok(unsettled) = unsettled.await else { return };
    for directory in &unsettled {
        while let Err(why) = settle(&membership, directory).await {
            stage.send_replace(Stage::Waiting(why));
            sleep(PAUSE).await;
        }
    }
    loop {
        let doubts = membership.data.run(|data| {
            Ok(directories(data).iter().find_map(|directory| doubts_in(&directory.join(UNDECIDED))))
        });
        let Ok(doubts) = doubts.await else { return };
        let is_over = doubts.is_none();
        stage.send_replace(Stage::Brought(doubts));
        if is_over {
            return;
        }
        sleep(PAUSE).await;
    }
}

/// The directories of old metadata, in order.
fn directories(data: &DataDir) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join(FORMER)).into_iter().flatten().flatten();
    let mut directories: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    directories.cold_sort();
    directories
}

/// The text of the notice about a file of doubts, if that exists.
fn doubts_in(file: &Path) -> Option<String> {
    let bytes = fs::read(file).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut quoted = text.lines().take(MAX_QUOTED_DOUBTS).collect::<Vec<_>>().join("; ");
    if let Some(more) = text.lines().count().checked_sub(MAX_QUOTED_DOUBTS + 1) {
        quoted += &format!("; and {} more", more + 1);
    }
    Some(format!(
        "after the recovery, this node cannot decide what is to stay revoked: {quoted}. Check each line of {}, revoke \
         what should not work, and then delete that file",
        file.display()
    ))
}

/// Brings the revocations of one directory, and records that.
async fn settle(membership: &Membership, directory: &Path) -> Result<(), String> {
    let path = directory.to_owned();
    let former = membership.data.run(move |_| Ok(Former::read(&path))).await;
    let doubts = match former.map_err(|error| error.to_string())? {
        Ok(Some(former)) => bring(membership, &former).await?,
        Ok(None) => Vec::new(),
        Err(error) => vec![format!(
            "its old metadata cannot be read ({error}), so any certificate, token, user or grant may have been revoked there"
        )],
    };
    let path = directory.to_owned();
    let recorded = membership.data.run(move |_| Ok(record(&path, &doubts))).await;
    recorded.map_err(|error| error.to_string())?
}

/// Writes the doubts of a directory down, and marks it as settled. This call blocks.
fn record(directory: &Path, doubts: &[String]) -> Result<(), String> {
    let write = |name: &str, text: String| {
        let file = directory.join(name);
        disk::replace(&SystemDisk, &file, text.as_bytes())
            .map_err(|why| format!("{}: {why}", file.display()))
    };
    if !doubts.is_empty() {
        doubts.iter().for_each(|doubt| tracing::warn!("after the recovery: {doubt}"));
        write(UNDECIDED, doubts.join("\n") + "\n")?;
    }
    write(SETTLED, String::new())
}

/// Returns the doubts.
async fn bring(membership: &Membership, former: &Former) -> Result<Vec<String>, String> {
    let cx = &membership.cx;
    // A node that has gone back from a refused recovery brings nothing, because its admins may have been revoked ones.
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
        // A node that was removed gets no users and tokens to compare, so it leaves all to the state machine.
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

/// A revocation is never taken back, so it counts whichever log is newer.
async fn revoke_certificates(
    membership: &Membership,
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

async fn limit_access(
    membership: &Membership,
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
            // The first map may have lacked what an admin has just set.
            withdraw(&mut ClusterMap::clone(&cx.meta.map()), recovery, &lost, &mut doubts);
        }
        doubts.doubts.extend(tried.doubts);
    }
    Ok(doubts.doubts.into_iter().collect())
}

/// Names the holders that have more than the lost cluster allowed, where no record says which of the two is newer. That is
/// so after a recovery with nodes of an earlier version, and after two separate recoveries of one cluster.
fn differences(cx: &Context, map: &ClusterMap, former: &Former) -> Vec<String> {
    let gap = cx.meta.gaps().into_iter().find(|gap| gap.cluster == former.map.cluster);
    if gap.as_ref().is_some_and(|gap| is_behind(former.map.next, gap.from)) {
        return Vec::new();
    }
    let next_database = DatabaseId(gap.as_ref().map_or(u32::MAX, |gap| gap.to.database));
    let recovery = Recovered { index: u64::MAX, next_database, ..Recovered::default() };
    let mut copy = map.clone();
    let mut tried = Withdrawn::default();
    former.access().iter().for_each(|lost| withdraw(&mut copy, &recovery, lost, &mut tried));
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

/// The time of the recovery that has made a cluster, in ns since the Unix epoch.
const fn recovered_at_ns(cluster: ClusterId) -> u64 {
    (cluster.0 >> 16) as u32 as u64 * 1_000_000_000
}

/// Commits a change. Returns the reason if the cluster refuses it for good, and fails if another attempt may succeed.
async fn commit(membership: &Membership, change: Change) -> Result<Option<String>, String> {
    let cx = &membership.cx;
    let refused_by = membership.lost_revocations.refused_by.get();
    let is_member = refused_by.is_none();
    let asked = match refused_by {
        Some(members) => ask_members(cx, members, &change).await,
        None => proposals::propose(cx, change, PROPOSE_MS).await,
    };
    match asked {
        Ok(Proposed { outcome: Outcome::Refused { detail, .. }, .. }) => Ok(Some(detail)),
        // A member finds all doubts in its own map.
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

/// Asks the members in turn for a change, as a client would. A node that was removed knows no leader.
async fn ask_members(
    cx: &Context,
    addresses: &[String],
    change: &Change,
) -> Result<Proposed, Failure> {
    let payload = change.encode().map_err(|why| cx.failure(Code::Internal, why.to_string()))?;
    let request = Propose { deadline_ms: PROPOSE_MS, forwarded: false, after: MetaIndex(u64::MAX) };
    let request = &request;
    let payload = &payload;
    let ask = |address| async move {
        let member =
            cx.pool.dialer().dial(address, NodeId(0)).await.map_err(|why| why.to_string())?;
        let most = cx.config.transport.max_message as usize;
        let answer = member.exchange(request, payload.clone(), deadline(), most).await;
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
