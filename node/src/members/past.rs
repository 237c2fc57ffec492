//! Whether this node's folder is the newest that the node had, by what other members remember.
//!
//! A folder that was put back from an old copy has forgotten what the node acknowledged and promised since.
//! It cannot see that itself; the others can, since each member tells them how far its folder reaches.
//! Invariants: what a member remembers is on its disk, in its own folder, so that the copies of a whole cluster
//! agree with each other; a folder is held to be old only if members know more of it than it has, and those that
//! do not are no majority with the node itself: else the cluster was put back, not the node. What an old folder
//! lacks it lacks for good, however far it grows again. While it is old the node does not campaign, votes for nobody but
//! the only other voter, and answers no reads that another owner can answer; it takes writes, until it goes on under a
//! new id ([`crate::members::new_id`]). Who has just started answers no reads before others have spoken, unless nobody
//! does. One that got a new id since its folder was written hears so from the others, and until then from
//! [`crate::members::cluster_file`]. [`judge`] is pure; [`crate::members::contact`] brings the news.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_protocol::{
    code::Code,
    id::{ClusterId, NodeId, Sequence, ShardId},
    map::Node,
    message::{Contacted, Extent, Failure, Lacking, Notice},
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    core::Core,
    data::DataDir,
    health::notices::notice,
    members::{cluster_file::ClusterFile, recovery},
};

/// The file in the data directory.
const FILE: &str = "members.json";
/// What others tell of themselves is written down this long after it was heard, and at the end.
const WRITE_AFTER: Duration = Duration::from_secs(30);
/// How long a vote waits for what the member that asks for it remembers of this folder. An answer takes a round trip.
const HEAR: Duration = Duration::from_millis(400);
/// How long after the start reads wait for members to say what they remember: a dial whose first packet is lost takes
/// half of it. An only survivor answers after that.
const BEGINNING: Duration = Duration::from_secs(2);

/// What is on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Memory {
    /// The cluster whose members these are; hexadecimal.
    cluster: String,
    /// How far their folders were known to reach.
    members: BTreeMap<NodeId, Extent>,
    /// What this folder lacks, once that is known.
    lacks: Option<Lacks>,
    /// Further places to look for others, as the last start that named any did.
    #[serde(default)]
    places: Vec<String>,
}

/// What an old folder lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Lacks {
    /// Whose folder it was then: what the next id lacks stands in the map.
    node: NodeId,
    /// Its journal ended here when it was put back.
    journal: Sequence,
    /// Shards with lower ids may lack points.
    shards: ShardId,
}

/// What members remember of this node's folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Opinion {
    known: Option<Extent>,
    next_shard: ShardId,
}

/// What members' memories say of a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Newest,
    /// It is an old one, unless members that have not spoken yet were put back with it.
    Old,
    /// It is an old one, whatever they say.
    OldForGood,
}

/// What a node knows of its own past and of that of others.
#[derive(Debug)]
pub(crate) struct Past {
    node: NodeId,
    /// Whether what outlives the folder says that another id has taken the place of this one.
    replaced: bool,
    /// Whether the map of a member says so.
    superseded: AtomicBool,
    /// Whether it was an old one in the cluster before this one.
    pub(crate) was_old: bool,
    /// When the folder was opened.
    since: Instant,
    /// Where its journal ended then.
    opened: Sequence,
    memory: Mutex<Memory>,
    /// Since when something of it is not on the disk.
    unwritten: Mutex<Option<Instant>>,
    opinions: watch::Sender<BTreeMap<NodeId, Opinion>>,
    verdict: watch::Sender<Verdict>,
    /// Why the node has not got a new id yet, if its folder is an old one.
    waits: Mutex<Option<String>>,
}

/// Judges a folder of this extent by what other members remember of it, in a cluster of so many.
fn judge(own: Extent, known: impl Iterator<Item = Option<Extent>>, members: usize) -> Verdict {
    // The node itself has spoken, and knows no newer one.
    let (mut newer, mut agree, mut spoken) = (0, 1, 1);
    for known in known {
        spoken += 1;
        match known {
            Some(known) if own.covers(&known) => agree += 1,
            Some(_) => newer += 1,
            None => {}
        }
    }
    let (half, silent) = (members / 2, members.saturating_sub(spoken));
    if newer == 0 || agree > half {
        Verdict::Newest
    } else if agree + silent > half {
        Verdict::Old
    } else {
        Verdict::OldForGood
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Past {
    /// What the folder remembers; nothing of another cluster's members.
    pub(crate) fn open(
        data: &DataDir,
        (cluster, node): (ClusterId, NodeId),
        remembered: Option<&ClusterFile>,
        opened: Sequence,
    ) -> Self {
        let replaced = remembered.is_some_and(|file| file.has_replaced(node, cluster));
        let cluster = format!("{:032x}", cluster.0);
        let mut was_old = false;
        let mut memory = match data.read_json::<Memory>(FILE) {
            Ok(Some(memory)) if memory.cluster == cluster => memory,
            Ok(before) => {
                was_old = before.is_some_and(|before| before.lacks.is_some());
                Memory { cluster, ..Memory::default() }
            }
            Err(error) => {
                tracing::warn!(%error, "what is known of other members is forgotten");
                Memory { cluster, ..Memory::default() }
            }
        };
        memory.lacks = memory.lacks.filter(|lacks| lacks.node == node);
        Self { replaced, was_old, opened, ..Self::of(node, memory) }
    }

    fn of(node: NodeId, memory: Memory) -> Self {
        let before = if memory.lacks.is_some() { Verdict::Old } else { Verdict::Newest };
        Self {
            node,
            replaced: false,
            superseded: AtomicBool::new(false),
            was_old: false,
            since: Instant::now(),
            opened: Sequence::default(),
            memory: Mutex::new(memory),
            unwritten: Mutex::default(),
            opinions: watch::Sender::default(),
            verdict: watch::Sender::new(before),
            waits: Mutex::default(),
        }
    }

    /// Whether this folder is an old one.
    pub(crate) fn is_old(&self) -> bool {
        *self.verdict.borrow() != Verdict::Newest
    }

    /// Waits until it is known that this folder is an old one.
    pub(crate) async fn became_old(&self) {
        // The sender is in here, so it cannot be gone.
        let _ = self.verdict.subscribe().wait_for(|verdict| *verdict != Verdict::Newest).await;
    }

    /// Whether this folder lacks something that the node had, whatever members say that have not spoken yet.
    pub(crate) fn has_lost(&self) -> bool {
        self.lacking().is_some() && *self.verdict.borrow() == Verdict::OldForGood
    }

    /// Takes note that the cluster has given this node's name to a later id.
    pub(crate) fn supersede(&self) {
        self.superseded.store(true, Ordering::Relaxed);
    }

    /// Says why the node has not got a new id yet.
    pub(crate) fn waits_for(&self, why: String) {
        *locked(&self.waits) = Some(why);
    }

    /// Takes note of how far another member's folder reaches; the furthest that was known before.
    pub(crate) fn remember(&self, node: NodeId, extent: Extent) -> Option<Extent> {
        let mut memory = locked(&self.memory);
        let known = memory.members.get(&node).copied();
        let furthest = known.map_or(extent, |known| known.max(extent));
        if known != Some(furthest) {
            memory.members.insert(node, furthest);
            locked(&self.unwritten).get_or_insert_with(Instant::now);
        }
        known
    }

    /// Where others may be too: what this start names, or else an earlier one.
    pub(crate) fn places(&self, named: Vec<String>) -> Vec<String> {
        let mut memory = locked(&self.memory);
        if !named.is_empty() && memory.places != named {
            memory.places = named;
            locked(&self.unwritten).get_or_insert_with(Instant::now);
        }
        memory.places.clone()
    }

    /// Shards that may lack points here.
    fn lacking(&self) -> Option<ShardId> {
        locked(&self.memory).lacks.map(|lacks| lacks.shards)
    }

    fn write(&self, data: &DataDir) {
        let memory = locked(&self.memory).clone();
        *locked(&self.unwritten) = None;
        if let Err(error) = data.write_json(FILE, &memory) {
            tracing::warn!(%error, "what is known of other members could not be written down");
            locked(&self.unwritten).get_or_insert_with(Instant::now);
        }
    }
}

impl Core {
    /// How far this node's folder reaches; an old one no further than when it was put back.
    pub(crate) fn extent(&self) -> Extent {
        let lacks = locked(&self.past.memory).lacks;
        let journal = lacks.map_or_else(|| self.feeds.durable(), |lacks| lacks.journal);
        Extent { journal, meta_index: self.meta.map().index }
    }

    /// How far it reached when it was opened: no member remembers more of a newest one from before.
    fn found_extent(&self) -> Extent {
        let lacks = locked(&self.past.memory).lacks;
        let journal = lacks.map_or(self.past.opened, |lacks| lacks.journal);
        Extent { journal, meta_index: self.meta.map().index }
    }

    /// What a member is told: nothing that came since the start before it has said what it remembers.
    pub(crate) fn extent_for(&self, member: NodeId) -> Extent {
        let has_said = self.past.opinions.borrow().contains_key(&member);
        if has_said { self.extent() } else { self.found_extent() }
    }

    /// Takes what a member remembers of this node's folder. Only the first answer is from before the start.
    pub(crate) fn heard_of_past(&self, member: NodeId, said: &Contacted) {
        let opinion = Opinion { known: said.known, next_shard: said.next_shard };
        self.past.opinions.send_modify(|all| {
            all.entry(member).or_insert(opinion);
        });
        self.judge_past();
    }

    /// Decides anew whether the folder is an old one.
    pub(crate) fn judge_past(&self) {
        let map = &self.directory.current().map;
        let own = self.found_extent();
        let mut opinions = self.past.opinions.borrow().clone();
        opinions.retain(|member, _| map.node(*member).is_none_or(Node::is_member));
        let known = opinions.values().map(|opinion| opinion.known);
        let verdict = judge(own, known.clone(), map.active_nodes().count());
        let is_old = verdict != Verdict::Newest;
        let heard = opinions.values().filter(|opinion| opinion.known.is_some()).count();
        // Until others have spoken, what is written down counts.
        if heard == 0 {
            return;
        }
        let mut memory = locked(&self.past.memory);
        let before = memory.lacks;
        let journal = known.flatten().map(|known| known.journal).max().unwrap_or_default();
        memory.lacks = match before {
            None if is_old && own.journal < journal => {
                let shards = opinions.values().map(|opinion| opinion.next_shard).max();
                let shards = shards.unwrap_or_default().max(ShardId(map.next.shard));
                Some(Lacks { node: self.past.node, journal: own.journal, shards })
            }
            lacks => lacks.filter(|_| is_old),
        };
        let changed = memory.lacks != before;
        drop(memory);
        if changed {
            self.past.write(&self.data);
        }
        let mut was = verdict;
        self.past.verdict.send_if_modified(|now| {
            was = std::mem::replace(now, verdict);
            was != verdict
        });
        if (was != Verdict::Newest) != is_old {
            self.hold_elections();
        }
    }

    /// Writes down what has been heard for a while, or all of it.
    pub(crate) fn keep_past(&self, all: bool) {
        let since = *locked(&self.past.unwritten);
        if since.is_some_and(|since| all || since.elapsed() >= WRITE_AFTER) {
            self.past.write(&self.data);
        }
    }

    /// Whether this node may have forgotten entries of the metadata log, or votes.
    pub(crate) fn has_forgotten(&self) -> bool {
        self.past.is_old() || self.meta.has_forgotten()
    }

    /// Refuses a vote of a folder that has forgotten earlier ones. What the member that asks knows of it is waited for.
    pub(crate) async fn may_vote(&self, asker: NodeId, introduced: bool) -> Result<(), Failure> {
        if introduced {
            let mut opinions = self.past.opinions.subscribe();
            let heard = opinions.wait_for(|all| all.contains_key(&asker));
            let _ = timeout(HEAR, heard).await;
        }
        // Of two voters every majority has both: the one that asks has everything that was agreed on, and had its part in
        // each election that was won. So a vote for it loses no entry and makes no second leader, whatever this folder has
        // forgotten; and this node never campaigns with it.
        if !self.has_forgotten() || introduced && recovery::are_all_voters(self, asker).await {
            return Ok(());
        }
        Err(self.failure(Code::NotReady, "the folder of this node is an old copy"))
    }

    /// Why this node answers nobody who reads or writes: its folder is that of an id in whose place another one is. If a
    /// leader has this id follow, all folders were put back.
    pub(crate) fn replaced(&self) -> Option<String> {
        let is_replaced = self.past.superseded.load(Ordering::Relaxed)
            || self.past.replaced && !self.meta.has_been_led();
        is_replaced.then(|| {
            format!(
                "the data directory of this node is an old copy, from when it had id {}; it joins again under a new \
                 id when it reaches the other members: start those that are down, or name one with --join HOST:PORT",
                self.node
            )
        })
    }

    /// Waits, in the first moment after the start, until members have said what they remember: a read that was answered
    /// before could be of an old folder.
    pub(crate) async fn knows_past(&self) {
        let until = self.past.since + BEGINNING;
        if Instant::now() >= until {
            return;
        }
        let members = self.directory.current().map.active_nodes().count();
        let mut opinions = self.past.opinions.subscribe();
        let heard = opinions.wait_for(|all| all.len() + 1 > members / 2);
        let _ = timeout_at(until, heard).await;
        // What has just come counts.
        self.judge_past();
    }

    /// Refuses a read of a shard that lacks points here, if another owner can answer it.
    pub(crate) fn is_whole(&self, shard: ShardId, owners: &[NodeId]) -> Result<(), Failure> {
        let lacks = self.past.is_old() && self.past.lacking().is_some_and(|end| shard < end);
        if !lacks || owners.len() < 2 {
            return Ok(());
        }
        let detail =
            format!("shard {shard}: the folder of this node is an old copy, which lacks points");
        Err(self.failure(Code::Io, detail))
    }

    /// The shards that lack points here, as this node's part of [`crate::service::survey`].
    pub(crate) fn lacking_here(&self) -> Vec<Lacking> {
        let end = self.past.lacking();
        let map = &self.directory.current().map;
        if end.is_none() && map.not_whole.is_empty() {
            return Vec::new();
        }
        let own = map.shards().filter(|place| place.shard.owners.contains(&self.node));
        let lacks = |shard: &ShardId| {
            end.is_some_and(|end| *shard < end) || map.is_lacking(*shard, self.node)
        };
        let lacking = own.map(|place| place.shard.id).filter(lacks);
        lacking.map(|shard| Lacking { shard, owner: self.node, hints: 0, marks: 1 }).collect()
    }

    /// Says that the folder is an old one, and what helps.
    pub(crate) fn past_notice(&self) -> Option<Notice> {
        if let Some(why) = self.replaced() {
            return Some(notice("replaced_folder", true, why));
        }
        // Lost metadata has a notice of its own.
        if !self.past.is_old() || self.meta.has_forgotten() && self.past.lacking().is_none() {
            return None;
        }
        let name = self.directory.current().map.node(self.node).map(|node| node.name.clone());
        let name = name.unwrap_or_else(|| self.node.to_string());
        let own = self.extent();
        let opinions = self.past.opinions.borrow().clone();
        let known = opinions.values().filter_map(|opinion| opinion.known);
        let missing = known.map(|known| known.journal.0).max().unwrap_or(0);
        let missing = missing.saturating_sub(own.journal.0);
        let next = match &*locked(&self.past.waits) {
            None => "which begins in a moment".to_owned(),
            Some(why) => format!("which waits, since {why}"),
        };
        let detail = format!(
            "the data folder of {name} is an old copy: other members know of {missing} batches that it had \
             and lacks now; it takes writes, but does not vote and answers no reads before it has got back what the \
             others have, {next}; if its newest folder is still there, stop {name} and put that back"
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

    fn verdict(own: u64, known: &[Option<u64>], members: usize) -> Verdict {
        judge(extent(own), known.iter().map(|known| known.map(extent)), members)
    }

    fn is_old(own: u64, known: &[Option<u64>], members: usize) -> bool {
        verdict(own, known, members) != Verdict::Newest
    }

    #[test]
    fn what_silent_members_may_say_is_waited_for_only_if_it_matters() {
        assert_eq!(verdict(5, &[Some(9)], 3), Verdict::Old, "the other may be as old");
        assert_eq!(verdict(5, &[Some(9), Some(9)], 3), Verdict::OldForGood);
        assert_eq!(verdict(5, &[Some(9), None], 3), Verdict::OldForGood, "it has never met it");
        assert_eq!(verdict(5, &[Some(9)], 2), Verdict::OldForGood);
        assert_eq!(verdict(5, &[Some(9), Some(9)], 5), Verdict::Old);
        assert_eq!(verdict(5, &[Some(9), Some(9), Some(9)], 5), Verdict::OldForGood);
        assert_eq!(verdict(5, &[Some(9), Some(9), Some(5)], 4), Verdict::OldForGood);
    }

    #[test]
    fn a_folder_is_old_if_no_majority_is_as_old() {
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
    fn the_furthest_extent_is_remembered_and_told() {
        let past = Past::of(NodeId(1), Memory::default());
        let node = NodeId(3);
        assert_eq!(past.remember(node, extent(7)), None);
        assert!(locked(&past.unwritten).take().is_some());
        assert_eq!(past.remember(node, extent(7)), Some(extent(7)));
        assert_eq!(past.remember(node, extent(4)), Some(extent(7)));
        assert_eq!(past.remember(node, extent(7)), Some(extent(7)));
        assert!(locked(&past.unwritten).is_none(), "an idle cluster writes nothing");
    }
}
