//! The circumstances in which a write begins, and the faults that a search may add to them.

use std::time::Duration;

use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{BatchId, Epoch, MetaIndex, NodeId, ShardId, Version},
};
use tokio::time::Instant;

use crate::write::quorum::Plan;

/// The times that the clock shows, in seconds: the start, a time after all first pauses, the
/// deadline, and times at which copies are overdue.
pub(super) const TIMES: [u64; 6] = [0, 6, 10, 80, 90, 100];
pub(super) const DEADLINE: usize = 2;
pub(super) const OVERDUE: usize = 3;
pub(super) const FIRST_MAP: MetaIndex = MetaIndex(1);
pub(super) const NEXT_MAP: MetaIndex = MetaIndex(2);
pub(super) const VERSION: Version = Version(1);
pub(super) const MAX_OWNERS: usize = 5;

/// A set of nodes, with one bit for each.
pub(super) type Nodes = u8;

pub(super) const fn node(index: usize) -> NodeId {
    NodeId(index as u64)
}

pub(super) const fn bit(node: NodeId) -> Nodes {
    1 << node.0
}

pub(super) const fn count(nodes: Nodes) -> usize {
    nodes.count_ones() as usize
}

pub(super) fn members(mut nodes: Nodes) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = nodes.trailing_zeros() as usize;
        nodes &= nodes.checked_sub(1)?;
        Some(first)
    })
}

/// The circumstances of a write. Nodes are numbered from 0, and the owners come first.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scene {
    pub(super) level: Level,
    pub(super) owners: Nodes,
    /// The nodes that are no owners. They are up at the start.
    pub(super) others: Nodes,
    pub(super) down: Nodes,
    /// The nodes that are connected, but have failed lately. Their circuit breakers admit no copy.
    pub(super) doubted: Nodes,
    pub(super) are_queues_full: bool,
    pub(super) is_repeated: bool,
    began: Instant,
}

impl Scene {
    /// All scenes with these numbers of nodes, apart from the nodes' order.
    pub(super) fn all(owners: usize, others: usize, level: Level) -> Vec<Self> {
        let below = |index: usize| -> Nodes { (1 << index) - 1 };
        let usual = Self {
            level,
            owners: below(owners),
            others: below(others) << owners,
            down: 0,
            doubted: 0,
            are_queues_full: false,
            is_repeated: false,
            began: Instant::now(),
        };

        let mut scenes = Vec::new();
        for up in 0..=owners {
            for live in up..=owners {
                let down = below(owners) & !below(live);
                let doubted = below(live) & !below(up);
                let scene = Self { down, doubted, ..usual };
                scenes.push(scene);
                scenes.push(Self { are_queues_full: true, ..scene });
                scenes.push(Self { is_repeated: true, ..scene });
                if others > 0 {
                    scenes.push(Self { doubted: doubted | (1 << owners), ..scene });
                }
            }
        }
        scenes
    }

    /// The number of faults that the scene has from the start.
    pub(super) const fn faults(&self) -> u8 {
        count(self.down | self.doubted) as u8 + self.are_queues_full as u8 + self.is_repeated as u8
    }

    pub(super) fn owner_ids(&self) -> Vec<NodeId> {
        members(self.owners).map(node).collect()
    }

    /// The owner that leaves if the shard moves.
    pub(super) const fn last_owner(&self) -> Nodes {
        1 << (count(self.owners) - 1)
    }

    /// The number of owners that must store a write, as the manual defines the levels.
    pub(super) const fn needed(&self) -> usize {
        match self.level {
            Level::Any | Level::One => 1,
            Level::Quorum => (count(self.owners) + 1).div_ceil(2),
            Level::All => count(self.owners),
        }
    }

    /// The number of hints for an owner that is down, as SPEC defines it.
    pub(super) const fn hint_copies(&self) -> usize {
        if self.is_any() { 2 } else { 1 }
    }

    pub(super) const fn is_any(&self) -> bool {
        matches!(self.level, Level::Any)
    }

    pub(super) fn plan(&self) -> Plan {
        Plan {
            batch: BatchId(0),
            version: VERSION,
            shard: ShardId(1),
            epoch: Epoch(1),
            meta_index: FIRST_MAP,
            level: self.level,
            hint_copies: self.hint_copies(),
            deadline: self.time(DEADLINE),
            is_repeated: self.is_repeated,
        }
    }

    pub(super) fn time(&self, tick: usize) -> Instant {
        self.began + Duration::from_secs(TIMES[tick])
    }
}

/// Why a request fails as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Breakdown {
    /// The node takes no writes, because its disk is unhealthy.
    Withdrawn,
    /// The connection is lost after the request was sent.
    Lost,
    /// There is no answer until the deadline.
    Late,
    Corrupt,
    /// The node had no connection.
    Unsent,
}

/// Something that happens beside the answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    /// A node goes down.
    Crash,
    /// The nodes that were down come back.
    Return,
    /// The client needs the budget of an acknowledged part.
    Release,
    Close,
    /// The client's process is suspended, and loses all connections.
    Suspend,
    /// The part needs a higher version.
    Overtake,
}

/// The faults of one search. Several searches with related faults reach deeper than one with all.
#[derive(Debug)]
pub(super) struct Focus {
    pub(super) name: &'static str,
    pub(super) copy_errors: &'static [Code],
    pub(super) hint_errors: &'static [Code],
    pub(super) breakdowns: &'static [Breakdown],
    pub(super) incidents: &'static [Incident],
}

/// Nodes die, or their disks fail.
pub(super) const OUTAGES: Focus = Focus {
    name: "outages",
    copy_errors: &[Code::DiskFull],
    hint_errors: &[Code::QueueFull, Code::Io],
    breakdowns: &[Breakdown::Withdrawn, Breakdown::Lost],
    incidents: &[Incident::Crash, Incident::Return],
};

/// Nodes are slow, and the client cannot wait for them.
pub(super) const OVERLOAD: Focus = Focus {
    name: "overload",
    copy_errors: &[Code::Busy, Code::GroupClosing],
    hint_errors: &[Code::QueueFull, Code::Busy],
    breakdowns: &[Breakdown::Late, Breakdown::Lost],
    incidents: &[Incident::Release, Incident::Close],
};

/// Nodes refuse the part.
pub(super) const REFUSALS: Focus = Focus {
    name: "refusals",
    copy_errors: &[Code::ClockSkew, Code::SeriesLimit],
    hint_errors: &[Code::ClockSkew, Code::SeriesLimit],
    breakdowns: &[Breakdown::Withdrawn, Breakdown::Lost, Breakdown::Corrupt],
    incidents: &[],
};

/// The map changes, and the client learns of that later.
pub(super) const MAPS: Focus = Focus {
    name: "maps",
    copy_errors: &[Code::StaleEpoch, Code::NotOwner, Code::OutOfGroup, Code::ShardGone],
    hint_errors: &[Code::GroupClosing, Code::OutOfGroup],
    breakdowns: &[Breakdown::Lost],
    incidents: &[],
};

pub(super) const EVERYTHING: Focus = {
    use Breakdown::*;
    use Code::*;
    use Incident::*;
    Focus {
        name: "everything",
        copy_errors: &[
            Busy,
            GroupClosing,
            DiskFull,
            Io,
            ClockSkew,
            SeriesLimit,
            StaleEpoch,
            NotOwner,
            OutOfGroup,
            ShardGone,
        ],
        hint_errors: &[
            Busy,
            GroupClosing,
            QueueFull,
            DiskFull,
            Io,
            ShuttingDown,
            ClockSkew,
            SeriesLimit,
            OutOfGroup,
            ShardGone,
        ],
        breakdowns: &[Withdrawn, Lost, Late, Breakdown::Corrupt],
        incidents: &[Crash, Return, Release, Close, Suspend, Overtake],
    }
};
