//! Says when the loss of one zone or one voter would stop the cluster, and which command prevents
//! that.
//!
//! Invariants: the advice is a pure function of the map and the voters. It is given only if its
//! commands remove the risk, and for zones only with three named ones or more. It leaves out what
//! the cluster corrects by itself, such as votes that the leader is about to swap and shards that
//! are moving. It also leaves out shards with one or two copies, which lose their quorum with any
//! owner.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, Node, NodeState, ShardPlace},
    restore::Unfinished,
    shell,
    text::counted,
};

use super::zone_spread::FailureDomain;

/// The fewest zones, votes or copies among which a majority survives the loss of one.
const FEWEST_FOR_MAJORITY: usize = 3;
/// The most commands that the advice on votes names.
const NAMED_COMMANDS: usize = 8;

/// The voters of the metadata's group, and the rules by which they change.
pub(super) struct VoterConfig {
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) leader: NodeId,
    pub(super) max_voters: usize,
}

/// What the loss of a zone would cost, and what to do about it.
pub(super) fn zone_risk(map: &ClusterMap, votes: &VoterConfig) -> Option<String> {
    let zones: BTreeSet<&str> =
        map.active_nodes().filter_map(|node| node.zone.as_deref()).collect();
    if zones.len() < FEWEST_FOR_MAJORITY {
        return None;
    }

    let mut risks = Vec::new();
    risks.extend(majority_risk(map, votes));
    risks.extend(quorum_risks(map));
    (!risks.is_empty()).then(|| risks.join("; "))
}

/// Names the demoted members whose promotion would raise the voters to three.
pub(super) fn too_few_voters(map: &ClusterMap, max_voters: usize) -> Option<String> {
    let mut voters: Vec<&Node> = map.active_nodes().filter(|node| may_vote(node)).collect();
    let present = voters.len();
    if present >= FEWEST_FOR_MAJORITY || max_voters < FEWEST_FOR_MAJORITY {
        return None;
    }

    let mut demoted = promotable(map);
    let mut commands = Vec::new();
    while voters.len() < FEWEST_FOR_MAJORITY {
        let counts = ZoneCounts::of(voters.iter().copied());
        let emptiest = (0..demoted.len()).min_by_key(|at| counts.in_zone_of(demoted[*at]))?;
        commands.push(command("promote", demoted[emptiest]));
        voters.push(demoted.remove(emptiest));
    }

    Some(format!(
        "the cluster has only {}, so it would have no leader if a voter failed: run {}",
        counted(present as u64, "voter"),
        commands.join(" and ")
    ))
}

/// A number of nodes in each zone.
struct ZoneCounts<'m>(BTreeMap<FailureDomain<'m>, usize>);

impl<'m> ZoneCounts<'m> {
    fn of(nodes: impl IntoIterator<Item = &'m Node>) -> Self {
        let mut counts = BTreeMap::new();
        for node in nodes {
            *counts.entry(FailureDomain::of(node)).or_default() += 1;
        }
        Self(counts)
    }

    fn total(&self) -> usize {
        self.0.values().sum()
    }

    fn in_zone_of(&self, node: &'m Node) -> usize {
        self.0.get(&FailureDomain::of(node)).copied().unwrap_or(0)
    }

    /// The most even choice of up to `wanted` of these nodes, which takes one from each zone in
    /// turn. The leader's swaps and a rebalance both end at such a choice.
    fn spread(&self, wanted: usize) -> Self {
        let deepest = self.0.values().copied().max().unwrap_or(0);
        let turns = (0..deepest).flat_map(|turn| self.0.iter().filter(move |(_, n)| **n > turn));

        let mut chosen = BTreeMap::new();
        for (zone, _) in turns.take(wanted) {
            *chosen.entry(*zone).or_default() += 1;
        }
        Self(chosen)
    }

    /// A named zone without which the other nodes are no majority, and its number of nodes.
    fn decisive_zone(&self) -> Option<(&'m str, usize)> {
        let total = self.total();
        self.0.iter().find_map(|(zone, count)| match zone {
            FailureDomain::Named(name) if 2 * count >= total => Some((*name, *count)),
            _ => None,
        })
    }

    /// Whether a majority remains after the loss of any one zone, named or not.
    fn survives_any_loss(&self) -> bool {
        let total = self.total();
        total > 0 && self.0.values().all(|count| 2 * count < total)
    }
}

impl VoterConfig {
    /// The votes in each zone after the leader has made all its changes, if these nodes may vote.
    fn final_votes_by_zone<'m>(&self, eligible: &[&'m Node]) -> ZoneCounts<'m> {
        // The leader takes no vote away because `max_voters` was lowered.
        let staying = eligible.iter().filter(|node| self.voters.contains(&node.id)).count();
        ZoneCounts::of(eligible.iter().copied()).spread(self.max_voters.max(staying))
    }
}

fn may_vote(node: &Node) -> bool {
    node.state == NodeState::Active
}

/// The demoted members that are not draining.
fn promotable(map: &ClusterMap) -> Vec<&Node> {
    map.active_nodes().filter(|node| !may_vote(node) && !map.is_draining(node.id)).collect()
}

fn command(verb: &str, node: &Node) -> String {
    format!("'quorate node-ctl {verb} {}'", shell::operand(&node.name))
}

/// Says which zone has too many votes, if promotions and demotions can change that.
fn majority_risk(map: &ClusterMap, votes: &VoterConfig) -> Option<String> {
    let eligible: Vec<&Node> = map.active_nodes().filter(|node| may_vote(node)).collect();
    let settled = votes.final_votes_by_zone(&eligible);
    let (zone, count) = settled.decisive_zone()?;

    // Promotions come first, so that the number of voters is never lower than at the end.
    let wanted = safe_electorate(map, votes, eligible.clone())?;
    let promoted = wanted.iter().filter(|node| !may_vote(node));
    let demoted = eligible.iter().filter(|node| wanted.iter().all(|other| other.id != node.id));
    let mut commands: Vec<String> = promoted.map(|node| command("promote", node)).collect();
    commands.extend(demoted.map(|node| command("demote", node)));

    let more = match commands.len().saturating_sub(NAMED_COMMANDS) {
        0 => String::new(),
        more => format!(", and then {more} more commands, which this notice will name"),
    };
    commands.truncate(NAMED_COMMANDS);
    Some(format!(
        "without zone {zone}, which has {count} of {} votes, the cluster would have no leader: run {}{more}",
        settled.total(),
        commands.join(" and ")
    ))
}

/// Changes the nodes that may vote until their votes survive the loss of any zone. Returns `None`
/// if no choice of nodes does.
fn safe_electorate<'m>(
    map: &'m ClusterMap,
    votes: &VoterConfig,
    mut eligible: Vec<&'m Node>,
) -> Option<Vec<&'m Node>> {
    let mut demoted = promotable(map);

    // More voters survive more faults, so first use the demoted nodes of the other zones.
    while !votes.final_votes_by_zone(&eligible).survives_any_loss() {
        let most_votes = votes.final_votes_by_zone(&eligible).0.into_values().max().unwrap_or(0);
        let counts = ZoneCounts::of(eligible.iter().copied());
        let emptiest = (0..demoted.len()).min_by_key(|at| counts.in_zone_of(demoted[*at]));
        match emptiest {
            Some(at) if counts.in_zone_of(demoted[at]) < most_votes.max(2) => {
                eligible.push(demoted.remove(at));
            }
            _ => break,
        }
    }

    // Then thin out the fullest zone. The order prefers the node whose demotion changes the least.
    while !votes.final_votes_by_zone(&eligible).survives_any_loss() {
        let counts = ZoneCounts::of(eligible.iter().copied());
        let cost = |node: &Node| {
            (may_vote(node), votes.voters.contains(&node.id), node.id == votes.leader)
        };
        let first = (0..eligible.len()).min_by_key(|at| {
            let node = eligible[*at];
            (Reverse(counts.in_zone_of(node)), cost(node), Reverse(node.id))
        })?;
        eligible.remove(first);
    }
    Some(eligible)
}

/// The command that lets a shard survive the loss of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardRemedy {
    Rebalance,
    /// The zones cannot share the present number of copies evenly enough, but can share this one.
    Replication(usize),
}

/// A shard that would lose its quorum with one zone.
#[derive(Clone, Copy)]
struct ShardRisk<'m> {
    zone: &'m str,
    copies_in_zone: usize,
    remedy: ShardRemedy,
}

/// Names the shards that a rebalance would make safe, and those that need another replication.
fn quorum_risks(map: &ClusterMap) -> Vec<String> {
    // Many shards have the same owners, and so the same risk.
    let mut by_owners: BTreeMap<&[NodeId], Option<ShardRisk<'_>>> = BTreeMap::new();
    let mut unbalanced = Vec::new();
    let mut unshareable = Vec::new();
    for place in map.shards().filter(|place| keeps_its_owners(map, place)) {
        let owners = &place.shard.owners[..];
        match *by_owners.entry(owners).or_insert_with(|| shard_risk(map, owners)) {
            Some(risk) if risk.remedy != ShardRemedy::Rebalance => unshareable.push((place, risk)),
            Some(risk) if !map.wishes.rebalance => unbalanced.push((place, risk)),
            _ => {}
        }
    }

    [unbalanced, unshareable].iter().filter_map(|shards| describe_shards(shards)).collect()
}

/// Whether a shard has enough copies to survive a loss, and the cluster is not about to change its
/// owners.
fn keeps_its_owners(map: &ClusterMap, place: &ShardPlace<'_>) -> bool {
    let owners = &place.shard.owners;
    let wanted = map.copies_wanted(place.policy, place.group.id);
    let members = map.active_nodes().count();

    owners.len() >= FEWEST_FOR_MAJORITY
        && wanted.is_none_or(|copies| members.min(copies as usize) == owners.len())
        && map.move_of(place.shard.id).is_none()
        && !owners.iter().any(|owner| map.is_draining(*owner))
        && Unfinished::of(place.database).is_none()
}

/// The risk of a shard with these owners, if it has one that a command removes.
fn shard_risk<'m>(map: &'m ClusterMap, owners: &[NodeId]) -> Option<ShardRisk<'m>> {
    let owning = || owners.iter().filter_map(|owner| map.node(*owner));
    let (zone, copies_in_zone) = ZoneCounts::of(owning()).decisive_zone()?;

    let receivers = map.nodes_with_room().filter(|node| !owners.contains(&node.id));
    let possible = ZoneCounts::of(owning().chain(receivers));
    let is_safe = |copies: &usize| {
        *copies <= possible.total() && possible.spread(*copies).survives_any_loss()
    };

    let copies = owners.len();
    let remedy = if is_safe(&copies) {
        ShardRemedy::Rebalance
    } else {
        let mut others = [copies + 1].into_iter().chain((FEWEST_FOR_MAJORITY..copies).rev());
        ShardRemedy::Replication(others.find(is_safe)?)
    };
    Some(ShardRisk { zone, copies_in_zone, remedy })
}

/// Describes the first of these shards with its remedy, and counts them.
fn describe_shards(shards: &[(ShardPlace<'_>, ShardRisk<'_>)]) -> Option<String> {
    let (place, risk) = shards.first()?;
    let command = match risk.remedy {
        ShardRemedy::Rebalance => "quorate node-ctl rebalance".to_owned(),
        ShardRemedy::Replication(copies) => {
            let options = format!("--replication {copies} --existing");
            let arguments = shell::arguments(&[&place.database.name, &place.policy.name], &options);
            format!("quorate rp alter {arguments}")
        }
    };

    Some(format!(
        "the loss of one zone would leave {} without a quorum, such as shard {} with {} of its {} \
         copies in zone {}: run '{command}'",
        counted(shards.len() as u64, "shard"),
        place.shard.id,
        risk.copies_in_zone,
        place.shard.owners.len(),
        risk.zone,
    ))
}
