//! Detects that this node's data directory was rolled back to an old copy, by comparing it with
//! what the other members remember of it.
//!
//! A restored directory has lost writes and votes that the node acknowledged, and the node cannot
//! detect that alone. So each member reports its *extent* (the end of its journal and its metadata
//! index) to the others, through [`super::contact`]. The extent that a member remembers of this
//! node is called its *opinion*. [`judge`] is pure.
//!
//! Invariants:
//! - A member stores the extents of others in its own directory, so backups of a whole cluster
//!   agree with each other.
//! - A directory is old only if some member remembers a larger extent, and the node and the members
//!   that agree with it are not a majority. If they are a majority, the whole cluster was restored.
//! - An old directory stays old, however far it grows again.
//! - A node with an old directory does not stand for election. It votes only if there is just one
//!   other voter, and then for that voter. It refuses reads that another owner can answer, and
//!   accepts writes until it continues under a new id ([`super::new_id`]).
//! - After a start, the node delays reads until enough members have answered, or for two seconds at
//!   most.
//! - If the node got a new id after the copy was made, it learns that from the members, and until
//!   then from [`super::cluster_file`]. Such a node serves no map, no read and no write.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    id::{ClusterId, MetaIndex, NodeId, Sequence, ShardId},
    map::Node,
    message::{Contacted, Extent, Failure, Lacking, Notice},
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

use super::ClusterMembership;
use crate::{
    data::DataDir,
    members::{cluster_file::ClusterFile, recovery},
    notice::notice,
};

/// The file in the data directory.
const EXTENTS_FILE: &str = "members.json";
/// The extents of other members are saved this long after a change, and when the node stops.
const WRITE_AFTER: Duration = Duration::from_secs(30);
/// How long a vote waits for the candidate's opinion of this directory. An answer takes a round
/// trip.
const OPINION_TIMEOUT: Duration = Duration::from_millis(400);
/// How long after the start reads wait for the members' opinions. A dial whose first packet is lost
/// takes half of this time. A node that is the only one running answers reads after this time.
const STARTUP_WAIT: Duration = Duration::from_secs(2);

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SavedExtents {
    /// The id of the members' cluster, in hexadecimal.
    cluster: String,
    /// The largest known extent of each member.
    members: BTreeMap<NodeId, Extent>,
    /// The data that this directory has lost, once that is known.
    lacks: Option<LostData>,
    /// Additional addresses of members, from the last start that named any.
    #[serde(default)]
    places: Vec<String>,
}

/// The data that an old directory has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LostData {
    /// The node id that has lost the data. Once the node has a new id, the map records its missing
    /// data.
    node: NodeId,
    /// The end of the journal when the directory was restored.
    journal: Sequence,
    /// Shards with lower ids may lack points.
    shards: ShardId,
}

/// What one member remembers of this node's directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RememberedExtent {
    known: Option<Extent>,
    next_shard: ShardId,
}

/// The judgement of a directory by the members' opinions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FreshnessVerdict {
    Newest,
    /// The directory is old, unless the members that have not answered yet were restored with it.
    Old,
    /// The directory is old, whatever the other members answer.
    CertainlyOld,
}

/// The judgement of this node's data directory, and the extents of the other members.
#[derive(Debug)]
pub(crate) struct DirectoryFreshness {
    node: NodeId,
    /// Whether the cluster file says that a later id has replaced this one.
    replaced: bool,
    /// Whether the map of a member says that a later id has replaced this one.
    superseded: AtomicBool,
    /// Whether the directory was an old copy in the node's previous cluster.
    pub(crate) was_old: bool,
    /// When the directory was opened.
    since: Instant,
    /// The end of the journal when the directory was opened.
    journal_end_at_open: Sequence,
    saved: Mutex<SavedExtents>,
    /// Since when `saved` has differed from the file.
    dirty_since: Mutex<Option<Instant>>,
    /// Wakes the task that writes the file, so that it writes at once.
    write_now: Notify,
    opinions: watch::Sender<BTreeMap<NodeId, RememberedExtent>>,
    /// The extent in the first opinion of each member since this node started, by the member's
    /// name.
    first_known: Mutex<BTreeMap<String, Option<Extent>>>,
    verdict: watch::Sender<FreshnessVerdict>,
    /// Why the node has no new id yet, if its directory is old.
    wait_reason: Mutex<Option<String>>,
}

/// Judges a directory with the extent `own` by the extents that other members remember, in a
/// cluster of `members` nodes.
fn judge(
    own: Extent,
    known: impl Iterator<Item = Option<Extent>>,
    members: usize,
) -> FreshnessVerdict {
    // The node itself counts as a member that has answered and agrees.
    let mut newer = 0;
    let mut agree = 1;
    let mut answered = 1;
    for known in known {
        answered += 1;
        match known {
            Some(known) if own.covers(&known) => agree += 1,
            Some(_) => newer += 1,
            None => {}
        }
    }

    let half = members / 2;
    let silent = members.saturating_sub(answered);
    if newer == 0 || agree > half {
        FreshnessVerdict::Newest
    } else if agree + silent > half {
        FreshnessVerdict::Old
    } else {
        FreshnessVerdict::CertainlyOld
    }
}

impl DirectoryFreshness {
    /// Reads the file. The extents of another cluster's members are dropped.
    pub(crate) fn open(
        data: &DataDir,
        cluster: ClusterId,
        node: NodeId,
        remembered: Option<&ClusterFile>,
        journal_end_at_open: Sequence,
    ) -> Self {
        let replaced = remembered.is_some_and(|file| file.has_replaced(node, cluster));
        let cluster = format!("{:032x}", cluster.0);
        let mut was_old = false;
        let mut saved = match data.read_json::<SavedExtents>(EXTENTS_FILE) {
            Ok(Some(saved)) if saved.cluster == cluster => saved,
            Ok(before) => {
                was_old = before.is_some_and(|before| before.lacks.is_some());
                SavedExtents { cluster, ..SavedExtents::default() }
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot read the saved log positions of the other nodes; starting without it"
                );
                SavedExtents { cluster, ..SavedExtents::default() }
            }
        };
        saved.lacks = saved.lacks.filter(|lacks| lacks.node == node);
        Self { replaced, was_old, journal_end_at_open, ..Self::of(node, saved) }
    }

    fn of(node: NodeId, saved: SavedExtents) -> Self {
        let before =
            if saved.lacks.is_some() { FreshnessVerdict::Old } else { FreshnessVerdict::Newest };
        Self {
            node,
            replaced: false,
            superseded: AtomicBool::new(false),
            was_old: false,
            since: Instant::now(),
            journal_end_at_open: Sequence::default(),
            saved: Mutex::new(saved),
            dirty_since: Mutex::default(),
            write_now: Notify::new(),
            opinions: watch::Sender::default(),
            first_known: Mutex::default(),
            verdict: watch::Sender::new(before),
            wait_reason: Mutex::default(),
        }
    }

    /// Whether this directory is an old one.
    pub(crate) fn is_old(&self) -> bool {
        *self.verdict.borrow() != FreshnessVerdict::Newest
    }

    /// Waits until it is known that this directory is an old one.
    pub(crate) async fn became_old(&self) {
        // `self` holds the sender, so the channel cannot close.
        let _ =
            self.verdict.subscribe().wait_for(|verdict| *verdict != FreshnessVerdict::Newest).await;
    }

    /// Whether it is certain that this directory has lost writes, whatever the remaining members
    /// answer.
    pub(crate) fn has_lost(&self) -> bool {
        self.lacking().is_some() && *self.verdict.borrow() == FreshnessVerdict::CertainlyOld
    }

    /// Takes note that the cluster has given this node's name to a later id.
    pub(crate) fn supersede(&self) {
        self.superseded.store(true, Ordering::Relaxed);
    }

    /// Records a member's opinion. Only the first answer describes the time before this node
    /// started. That is tracked by name too, because a member that gets a new id keeps its
    /// directory, with everything that this node has reported to the old id.
    fn record(&self, member: NodeId, name: &str, answer: &Contacted) {
        let first = *self.first_known.locked().entry(name.to_owned()).or_insert(answer.known);
        // Keep the first extent, unless it covers the present answer, which is then the earlier of
        // the two.
        let earlier =
            |(first, known): (Extent, _)| if first.covers(&known) { known } else { first };
        let opinion = RememberedExtent {
            known: first.zip(answer.known).map(earlier),
            next_shard: answer.next_shard,
        };
        self.opinions.send_modify(|all| {
            all.entry(member).or_insert(opinion);
        });
    }

    /// Records why the node has no new id yet.
    pub(crate) fn set_wait_reason(&self, why: String) {
        *self.wait_reason.locked() = Some(why);
    }

    /// Records the extent of another member. Returns the largest extent that was known before.
    pub(crate) fn remember(&self, node: NodeId, extent: Extent) -> Option<Extent> {
        let mut saved = self.saved.locked();
        let known = saved.members.get(&node).copied();
        let furthest = known.map_or(extent, |known| known.max(extent));
        if known != Some(furthest) {
            saved.members.insert(node, furthest);
            self.dirty_since.locked().get_or_insert_with(Instant::now);
        }
        known
    }

    /// Additional addresses of members: those named at this start, or else those saved by an
    /// earlier start.
    pub(crate) fn places(&self, named: Vec<String>) -> Vec<String> {
        let mut saved = self.saved.locked();
        if !named.is_empty() && saved.places != named {
            saved.places = named;
            self.dirty_since.locked().get_or_insert_with(Instant::now);
        }
        saved.places.clone()
    }

    /// Shards with ids below the result may lack points here.
    fn lacking(&self) -> Option<ShardId> {
        self.saved.locked().lacks.map(|lacks| lacks.shards)
    }
}

/// Saves the file for as long as the node runs. This is a separate task, so that no `Contact`
/// message waits for the disk.
pub(crate) async fn keep_saved(membership: Arc<ClusterMembership>) {
    let DirectoryFreshness { dirty_since, write_now, .. } = &membership.freshness;
    loop {
        let since = *dirty_since.locked();
        let due = since.unwrap_or_else(Instant::now) + WRITE_AFTER;
        // Save when woken, or when a change has waited long enough.
        if timeout_at(due, write_now.notified()).await.is_ok() || since.is_some() {
            membership.save_extents().await;
        }
    }
}

impl ClusterMembership {
    /// The extent of this node's directory. For an old directory, the journal counts only up to the
    /// restore.
    pub(crate) fn extent(&self) -> Extent {
        let lacks = self.freshness.saved.locked().lacks;
        let journal = lacks.map_or_else(|| self.feeds.durable(), |lacks| lacks.journal);
        Extent { journal, meta_index: self.cx.meta.map().index }
    }

    /// The extent at the time when the directory was opened. Unless the directory is old, no member
    /// remembers a larger one from before the start.
    fn extent_at_start(&self) -> Extent {
        let lacks = self.freshness.saved.locked().lacks;
        let journal = lacks.map_or(self.freshness.journal_end_at_open, |lacks| lacks.journal);
        Extent { journal, meta_index: self.cx.meta.map().index }
    }

    /// If this directory is an old copy, the highest metadata index that a member remembers of it.
    /// Otherwise 0.
    pub(crate) fn forgotten_index(&self) -> MetaIndex {
        if !self.freshness.is_old() {
            return MetaIndex(0);
        }
        let opinions = self.freshness.opinions.borrow();
        opinions
            .values()
            .filter_map(|opinion| Some(opinion.known?.meta_index))
            .max()
            .unwrap_or_default()
    }

    /// The extent to report to a member. Writes since the start count only after the member has
    /// given its opinion.
    pub(crate) fn extent_for(&self, member: NodeId) -> Extent {
        let has_answered = self.freshness.opinions.borrow().contains_key(&member);
        if has_answered { self.extent() } else { self.extent_at_start() }
    }

    /// Judges the directory by the answer of a member with this id and name.
    pub(crate) fn record_opinion(&self, member: NodeId, name: &str, answer: &Contacted) {
        // Only a member's first answer counts, and each judgement reads the opinions of all.
        if self.freshness.opinions.borrow().contains_key(&member) {
            return;
        }
        self.freshness.record(member, name, answer);
        self.judge_freshness();
    }

    /// Decides again whether the directory is old.
    pub(crate) fn judge_freshness(&self) {
        let map = &self.cx.routing.current().map;
        let own = self.extent_at_start();
        let mut opinions = self.freshness.opinions.borrow().clone();
        opinions.retain(|member, _| map.node(*member).is_none_or(Node::is_member));
        let known = opinions.values().map(|opinion| opinion.known);
        let verdict = judge(own, known.clone(), map.active_nodes().count());
        let is_old = verdict != FreshnessVerdict::Newest;
        let heard = opinions.values().filter(|opinion| opinion.known.is_some()).count();

        // Until a member has given an opinion, the saved verdict counts.
        if heard == 0 {
            return;
        }

        let mut saved = self.freshness.saved.locked();
        let before = saved.lacks;
        let journal = known.flatten().map(|known| known.journal).max().unwrap_or_default();
        // Record the loss once, when a member first remembers a longer journal. The record stays
        // for as long as the directory counts as old.
        saved.lacks = match before {
            None if is_old && own.journal < journal => {
                let shards = opinions.values().map(|opinion| opinion.next_shard).max();
                let shards = shards.unwrap_or_default().max(ShardId(map.next.shard));
                Some(LostData { node: self.freshness.node, journal: own.journal, shards })
            }
            lacks => lacks.filter(|_| is_old),
        };
        let changed = saved.lacks != before;
        drop(saved);

        if changed {
            self.freshness.dirty_since.locked().get_or_insert_with(Instant::now);
            self.freshness.write_now.notify_one();
        }

        // Only a change between "newest" and "old" affects elections.
        let mut was = verdict;
        self.freshness.verdict.send_if_modified(|now| {
            was = std::mem::replace(now, verdict);
            was != verdict
        });
        if (was != FreshnessVerdict::Newest) != is_old {
            self.hold_elections();
        }
    }

    /// Writes the file if it is outdated. Calls must not overlap.
    pub(crate) async fn save_extents(&self) {
        if self.freshness.dirty_since.locked().take().is_none() {
            return;
        }
        let saved = self.freshness.saved.locked().clone();
        if let Err(error) = self.data.run(move |data| data.update_json(EXTENTS_FILE, &saved)).await
        {
            tracing::warn!(%error, "cannot save the log positions of the other nodes; will retry");
            self.freshness.dirty_since.locked().get_or_insert_with(Instant::now);
        }
    }

    /// Whether this node may have forgotten entries of the metadata log, or votes.
    pub(crate) fn has_forgotten(&self) -> bool {
        self.freshness.is_old() || self.cx.meta.has_forgotten()
    }

    /// Refuses to vote if this node has forgotten earlier votes. It first waits briefly for the
    /// candidate's opinion.
    pub(crate) async fn may_vote(&self, asker: NodeId) -> Result<(), Failure> {
        let mut opinions = self.freshness.opinions.subscribe();
        let heard = opinions.wait_for(|all| all.contains_key(&asker));
        let _ = timeout(OPINION_TIMEOUT, heard).await;

        // With two voters, every majority has both. So the candidate has every committed entry, and
        // took part in every election that was won. A vote for it loses no entry and makes no
        // second leader, whatever this node has forgotten, and this node does not campaign itself.
        if !self.has_forgotten() || recovery::are_all_voters(&self.cx, asker).await {
            return Ok(());
        }
        Err(self.cx.failure(Code::NotReady, "the data directory of this node is an old copy"))
    }

    /// Returns the reason for refusing reads and writes if a later id has replaced this directory's
    /// id. If a leader accepts this id as a follower, the whole cluster was restored, and the
    /// cluster file does not count.
    pub(crate) fn replaced(&self) -> Option<String> {
        let is_replaced = self.freshness.superseded.load(Ordering::Relaxed)
            || (self.freshness.replaced && !self.cx.meta.has_been_led());
        is_replaced.then(|| {
            format!(
                "the data directory of this node is an old copy with the former id {}, so the node \
                 must rejoin under a new id; help: start the members that are down, or name one \
                 with --join HOST:PORT",
                self.cx.node
            )
        })
    }

    /// Just after the start, waits for the opinions of a majority, because until then a read could
    /// be answered from an old directory. Anti-entropy does not replace this wait: it covers
    /// neither reads at level one, nor fences, nor the metadata log.
    pub(crate) async fn await_freshness(&self) {
        let until = self.freshness.since + STARTUP_WAIT;
        if Instant::now() >= until {
            return;
        }
        let members = self.cx.routing.current().map.active_nodes().count();
        let mut opinions = self.freshness.opinions.subscribe();
        let heard = opinions.wait_for(|all| all.len() + 1 > members / 2);
        let _ = timeout_at(until, heard).await;
        // The opinions that have just arrived count too.
        self.judge_freshness();
    }

    /// Refuses a read of a shard that lacks points here.
    pub(crate) fn is_whole(&self, shard: ShardId) -> Result<(), Failure> {
        let lacks =
            self.freshness.is_old() && self.freshness.lacking().is_some_and(|end| shard < end);
        if !lacks {
            return Ok(());
        }
        let detail = format!(
            "shard {shard}: the data directory of this node is an old copy, so points are missing"
        );
        Err(self.cx.failure(Code::Io, detail))
    }

    /// The shards that lack points on this node, for the survey.
    pub(crate) fn lacking_here(&self) -> Vec<Lacking> {
        let end = self.freshness.lacking();
        let map = &self.cx.routing.current().map;
        if end.is_none() && map.not_whole.is_empty() {
            return Vec::new();
        }
        let own = map.shards().filter(|place| place.shard.owners.contains(&self.cx.node));
        let lacks = |shard: &ShardId| {
            end.is_some_and(|end| *shard < end) || map.is_lacking(*shard, self.cx.node)
        };
        let lacking = own.map(|place| place.shard.id).filter(lacks);
        lacking.map(|shard| Lacking { shard, owner: self.cx.node, hints: 0, marks: 1 }).collect()
    }

    /// Reports that the directory is an old copy, and names the remedy.
    pub(crate) fn old_copy_notice(&self) -> Option<Notice> {
        if let Some(why) = self.replaced() {
            return Some(notice("replaced_folder", true, why));
        }
        // Lost metadata has a notice of its own.
        if !self.freshness.is_old()
            || (self.cx.meta.has_forgotten() && self.freshness.lacking().is_none())
        {
            return None;
        }
        let name = self.cx.routing.current().map.node(self.cx.node).map(|node| node.name.clone());
        let name = name.unwrap_or_else(|| self.cx.node.to_string());
        let own = self.extent();
        let opinions = self.freshness.opinions.borrow().clone();
        let known = opinions.values().filter_map(|opinion| opinion.known);
        let missing = known.map(|known| known.journal.0).max().unwrap_or(0);
        let missing = missing.saturating_sub(own.journal.0);
        let next = match &*self.freshness.wait_reason.locked() {
            None => "which begins in a moment".to_owned(),
            Some(why) => format!("which is delayed because {why}"),
        };
        let detail = format!(
            "the data directory of {name} is an old copy that is missing {missing} batches. The \
             node accepts writes, but neither votes nor answers reads until its rebuild, {next}. \
             If its newest directory still exists, stop {name} and put that back"
        );
        Some(notice("old_copy", true, detail))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::MetaIndex;

    use super::*;

    const fn extent(journal: u64) -> Extent {
        Extent { journal: Sequence(journal), meta_index: MetaIndex(1) }
    }

    fn verdict(own: u64, known: &[Option<u64>], members: usize) -> FreshnessVerdict {
        judge(extent(own), known.iter().map(|known| known.map(extent)), members)
    }

    fn is_old(own: u64, known: &[Option<u64>], members: usize) -> bool {
        verdict(own, known, members) != FreshnessVerdict::Newest
    }

    #[test]
    fn what_silent_members_may_say_is_waited_for_only_if_it_matters() {
        assert_eq!(verdict(5, &[Some(9)], 3), FreshnessVerdict::Old, "the other may be as old");
        assert_eq!(verdict(5, &[Some(9), Some(9)], 3), FreshnessVerdict::CertainlyOld);
        assert_eq!(
            verdict(5, &[Some(9), None], 3),
            FreshnessVerdict::CertainlyOld,
            "it has never met it"
        );
        assert_eq!(verdict(5, &[Some(9)], 2), FreshnessVerdict::CertainlyOld);
        assert_eq!(verdict(5, &[Some(9), Some(9)], 5), FreshnessVerdict::Old);
        assert_eq!(verdict(5, &[Some(9), Some(9), Some(9)], 5), FreshnessVerdict::CertainlyOld);
        assert_eq!(verdict(5, &[Some(9), Some(9), Some(5)], 4), FreshnessVerdict::CertainlyOld);
    }

    #[test]
    fn a_directory_is_old_if_no_majority_is_as_old() {
        // An ordinary restart.
        assert!(!is_old(9, &[Some(9), Some(8)], 3));
        assert!(!is_old(9, &[], 3));
        assert!(!is_old(9, &[None, None], 3), "nobody remembers anything");
        // One of three was put back.
        assert!(is_old(5, &[Some(9), Some(9)], 3));
        assert!(is_old(5, &[Some(9)], 3), "the other is down");
        assert!(is_old(5, &[Some(9), None], 3), "the other has never met it");
        // Two of three were, or all.
        assert!(!is_old(5, &[Some(5), Some(9)], 3));
        assert!(!is_old(5, &[Some(5), Some(4)], 3));
        assert!(is_old(5, &[Some(9)], 2));
        assert!(is_old(5, &[Some(5), Some(9), Some(9), Some(9)], 5));
    }

    #[test]
    fn a_member_with_a_new_id_knows_no_more_than_its_name_did_at_first() {
        for (first, later, counted) in
            [(None, 9, None), (Some(5), 9, Some(5)), (Some(5), 3, Some(3))]
        {
            let freshness = DirectoryFreshness::of(NodeId(1), SavedExtents::default());
            for (id, known) in [(4, first), (5, Some(later))] {
                let known = known.map(extent);
                let next_shard = ShardId(1);
                freshness.record(
                    NodeId(id),
                    "n4",
                    &Contacted { known, next_shard, places: Vec::new() },
                );
            }
            assert_eq!(freshness.opinions.borrow()[&NodeId(5)].known, counted.map(extent));
        }
    }

    #[test]
    fn the_furthest_extent_is_remembered_and_told() {
        let freshness = DirectoryFreshness::of(NodeId(1), SavedExtents::default());
        let node = NodeId(3);
        assert_eq!(freshness.remember(node, extent(7)), None);
        assert!(freshness.dirty_since.locked().take().is_some());
        assert_eq!(freshness.remember(node, extent(7)), Some(extent(7)));
        assert_eq!(freshness.remember(node, extent(4)), Some(extent(7)));
        assert_eq!(freshness.remember(node, extent(7)), Some(extent(7)));
        assert!(freshness.dirty_since.locked().is_none(), "an idle cluster writes nothing");
    }
}
