//! Requests that start shard moves and report their progress.
//!
//! Invariant: any node can answer these requests. That node asks the members for their disk usage
//! and progress, and runs the same planner as the leader does.

use serde::{Deserialize, Serialize};

use crate::{
    id::{MetaIndex, NodeId, ShardId},
    map::{Draining, MoveReason, MoveStep, Wish},
};

/// Asks to record an operator's wish, such as a drain. It is refused if it can never be fulfilled.
/// Op `0x0058`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeWish {
    /// The index of the map that the wish's ids come from.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// The wish.
    pub wish: Wish,
    /// Whether the node only plans, and records nothing.
    pub dry_run: bool,
}

/// The answer to `MakeWish`. The payload is a postcard-encoded [`MovePlan`], with the moves that
/// result once the operator's wish is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WishMade {
    /// The index of a map that has the wish, unless this was a dry run.
    pub index: MetaIndex,
}

/// Asks for the moves that are under way or still to come. Op `0x0059`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMoves {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to `ListMoves`. The payload is a postcard-encoded [`MovePlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
}

/// Asks a member for the disk usage and move progress that the planner needs. Op `0x005a`, on its
/// own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLoad {}

/// The answer to `ReadLoad`. The payload is a postcard-encoded [`Load`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadRead {}

/// A member's disk usage, and the progress of the moves that it runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The free bytes of its disk; `None` if the system does not say.
    pub free_bytes: Option<u64>,
    /// The free bytes that moves must leave, so that the node is not nearly full afterwards.
    pub reserved_bytes: u64,
    /// The size of each of the member's shards in bytes, including rows that are still only in the
    /// journal.
    pub shards: Vec<(ShardId, u64)>,
    /// The progress of the moves that the member runs.
    pub moves: Vec<MoveProgress>,
}

/// The progress of a move, as reported by the node that runs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveProgress {
    /// The shard.
    pub shard: ShardId,
    /// The bytes that the new owner has received.
    pub copied_bytes: u64,
    /// The rate of the copy so far; 0 if it is not known.
    pub bytes_per_second: u64,
    /// What the move is waiting for, worded to follow "waits:", such as "node n2 does not answer".
    pub waits_for: Option<String>,
}

/// The plan of all moves that are in progress or still to come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    /// The nodes that are being drained or stay empty.
    pub draining: Vec<Draining>,
    /// Whether a rebalance is under way.
    pub rebalance: bool,
    /// The moves in progress, followed by the planned moves in their planned order. At most
    /// [`Self::MAX_LISTED`] are listed.
    pub moves: Vec<PlannedMove>,
    /// The number of moves, listed or not.
    pub count: u64,
    /// The bytes that are still to be copied.
    pub bytes: u64,
    /// The estimated time for the remaining moves, in seconds.
    pub seconds: u64,
    /// The forecast for each member, ascending by id.
    pub nodes: Vec<NodeForecast>,
    /// The reasons why some moves cannot be planned now. Each is a human-readable line that says
    /// what to do.
    pub obstacles: Vec<String>,
}

impl MovePlan {
    /// The maximum number of moves that a plan lists.
    pub const MAX_LISTED: usize = 1_000;

    /// Whether nothing is left to do. All operators' wishes are then fulfilled, and every shard has
    /// its intended number of copies, as far as the number of nodes allows.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_leaving = self.draining.iter().any(|node| node.leave);
        self.count == 0 && self.obstacles.is_empty() && !self.rebalance && !is_leaving
    }
}

/// A move that is under way or still to come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    /// The shard.
    pub shard: ShardId,
    /// The owner that gives the shard up; `None` if the shard gets an additional copy.
    pub from: Option<NodeId>,
    /// The new owner; `None` if the shard loses a copy that it no longer wants.
    pub to: Option<NodeId>,
    /// Why the shard moves.
    pub reason: MoveReason,
    /// The step that the move is in; `None` if it has not begun.
    pub step: Option<MoveStep>,
    /// The size of the shard.
    pub bytes: u64,
    /// The bytes that the new owner has received.
    pub copied_bytes: u64,
    /// What holds the move up, as in [`MoveProgress`].
    pub waits_for: Option<String>,
}

/// A member's disk usage now, and as forecast after all moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeForecast {
    /// The member.
    pub node: NodeId,
    /// The bytes of the shards that it owns.
    pub bytes: u64,
    /// The bytes of the shards that the member will own after all moves.
    pub bytes_after: u64,
    /// The free bytes of its disk; `None` if it has not said.
    pub free_bytes: Option<u64>,
    /// The free bytes of the member's disk after all moves.
    pub free_bytes_after: Option<u64>,
}
