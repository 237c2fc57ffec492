//! Finds everything in a status that needs attention, and summarises it in a few sentences.
//!
//! Invariants: errors come before warnings. The number of sentences grows with the number of nodes,
//! never with the number of databases or shards. Every reason for which `--wait healthy` would
//! still wait is among the problems.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{id::NodeId, map::ShardPlace, message::RaftRole};

use crate::{
    Health, Snapshot,
    words::{count, first_few},
};

/// Maximum number of databases that one sentence names.
const MAX_NAMED_DATABASES: usize = 3;

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Some part of the cluster cannot do its work.
    Error,
    /// The cluster works, but with less redundancy than it should have, or not for long.
    Warning,
}

impl Severity {
    /// The word that the output uses.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// All problems, the worst first.
pub fn problems(status: &Snapshot) -> Vec<(Severity, String)> {
    let mut errors = Vec::new();
    if status.survey.leader().is_none() {
        errors.push(
            "the cluster has no leader: more than half of the voting nodes must be up".to_owned(),
        );
    }
    errors.extend(shards_where(status, |place| !status.replicas.sound(place.shard).1).map(
        |shards| {
            format!(
                "no quorum for {shards}: reads and writes at quorum fail; see 'quorate shard ls'"
            )
        },
    ));
    errors.extend(failed_nodes(status));
    errors.extend(status.survey.unreached());
    let notices = status.notices_where(|notice| !notice.is_information());
    let (stopping, other): (Vec<_>, Vec<_>) = notices.into_iter().partition(|(_, stops)| *stops);
    errors.extend(stopping.into_iter().map(|(text, _)| text));
    errors.extend(unusable_replicas(status));

    let mut warnings: Vec<String> = other.into_iter().map(|(text, _)| text).collect();
    warnings.extend(missing_copies(status));
    warnings.extend(status.moves.iter().flat_map(|plan| plan.obstacles.iter().cloned()));
    warnings.extend(hint_problems(status));
    warnings.extend(replicas_behind(status));
    warnings.extend(status.survey.joining.iter().map(|name| format!("{name} is still joining")));
    warnings.extend(status.uncompared_line());
    warnings.extend(status.survey.unfinished_upgrade());

    let errors = errors.into_iter().map(|text| (Severity::Error, text));
    errors.chain(warnings.into_iter().map(|text| (Severity::Warning, text))).collect()
}

fn failed_nodes(status: &Snapshot) -> impl Iterator<Item = String> {
    let survey = &status.survey;
    survey.nodes.iter().filter_map(|(id, answer)| {
        let fault = match answer {
            None => {
                survey.reasons.get(id).map_or("is down".into(), |why| format!("is down: {why}"))
            }
            Some(node) if node.poisoned => {
                "stopped writing after a failed sync; see its log and its disk".to_owned()
            }
            // If there is no leader at all, one sentence says so for all nodes.
            Some(node) if node.role == RaftRole::Candidate || node.leader.is_none() => {
                survey.leader().map(|_| "sees no leader".to_owned())?
            }
            Some(_) => return None,
        };
        Some(format!("{} {fault}", survey.name(*id)))
    })
}

/// Shards with fewer copies than their policy wants, and the remedy for the first of them.
fn missing_copies(status: &Snapshot) -> Option<String> {
    let is_short = |place: &ShardPlace<'_>| status.missing_copies(place) > 0;
    let first = status.survey.map.shards().find(is_short)?;
    let shards = shards_where(status, is_short)?;
    let remedy = match status.copies_in_the_making() {
        0 => status.remedy_for_copies(&first),
        _ => "'quorate node-ctl moves' shows how they are made".to_owned(),
    };
    Some(format!(
        "fewer copies than the policy wants for {shards}; {remedy}; see 'quorate shard ls'"
    ))
}

/// Replicas that cannot be used although their node is up.
fn unusable_replicas(status: &Snapshot) -> impl Iterator<Item = String> {
    let mut found: BTreeMap<(NodeId, &str), AffectedShards<'_>> = BTreeMap::new();
    for place in status.survey.map.shards() {
        for (node, health) in status.replicas.healths(place.shard) {
            if !health.is_usable() && health != Health::Down {
                found.entry((node, health.word())).or_default().add(&place);
            }
        }
    }
    found.into_iter().map(|((node, word), shards)| {
        let node = status.survey.name(node);
        let shards = shards.describe();
        format!("{node} has {word} replicas of {shards}; see 'quorate shard ls'")
    })
}

/// Usable replicas that lack some writes.
fn replicas_behind(status: &Snapshot) -> impl Iterator<Item = String> {
    let mut found: BTreeMap<NodeId, AffectedShards<'_>> = BTreeMap::new();
    for place in status.survey.map.shards() {
        for (node, health) in status.replicas.healths(place.shard) {
            if health.is_usable() && status.replicas.behind(node, place.shard.id).is_behind() {
                found.entry(node).or_default().add(&place);
            }
        }
    }
    found.into_iter().map(|(node, shards)| {
        let node = status.survey.name(node);
        let shards = shards.describe();
        format!("{node} is behind in {shards}; see 'quorate hints ls'")
    })
}

fn hint_problems(status: &Snapshot) -> Option<String> {
    let survey = &status.survey;
    let counts = survey.queues().map(|(holder, queue)| survey.quarantined_now(holder, queue));
    let quarantined = usize::try_from(counts.sum::<u64>()).unwrap_or(usize::MAX);
    let hints = count(quarantined, "hint is", "hints are");
    (quarantined > 0).then(|| format!("{hints} in quarantine; see 'quorate hints ls'"))
}

/// Describes the shards that meet a condition, if there are any.
fn shards_where(status: &Snapshot, meets: impl Fn(&ShardPlace<'_>) -> bool) -> Option<String> {
    let mut shards = AffectedShards::default();
    for place in status.survey.map.shards().filter(meets) {
        shards.add(&place);
    }
    (shards.count > 0).then(|| shards.describe())
}

/// A number of shards, and the databases that they belong to.
#[derive(Default)]
struct AffectedShards<'a> {
    count: usize,
    databases: BTreeSet<&'a str>,
}

impl<'a> AffectedShards<'a> {
    fn add(&mut self, place: &ShardPlace<'a>) {
        self.count += 1;
        self.databases.insert(&place.database.name);
    }

    /// For example "12 shards (db1, db2, db3 and 9 more)".
    fn describe(&self) -> String {
        let databases: Vec<&str> = self.databases.iter().copied().collect();
        format!(
            "{} ({})",
            count(self.count, "shard", "shards"),
            first_few(&databases, MAX_NAMED_DATABASES)
        )
    }
}
