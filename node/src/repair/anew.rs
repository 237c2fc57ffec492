//! Shards of this node that begin anew, because their files are damaged or gone.
//!
//! Invariants: damaged files are put aside only once every other owner of the shard has answered that it owns it, and
//! one that it can read it, so that there is somebody to get everything from; an only owner's stay where they are, and
//! the shard stays stopped. A shard that has begun anew answers no reads that another owner can answer, until a repair mark for all of it has
//! ended ([`super::marks`]). Damaged blocks are removed under the same conditions, and their shard then counts as
//! one that has begun anew.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    message::{Digest, Failure, Notice},
};
use tokio::time::{Instant, sleep};

use crate::{
    core::Core,
    handoff::{Mark, MarkReason},
    health::notices::notice,
};

/// How often it is looked whether the other owners are there, and what was put aside still is.
const LOOK: Duration = Duration::from_secs(1);
/// How long damaged blocks stay after the first was found. Removing them reads the whole shard and interrupts its reads,
/// so the read or verification that found them may finish first.
const BLOCKS_STAY: Duration = Duration::from_secs(5);
/// How long another owner may take to answer, and how much it may say.
const ANSWER: Duration = Duration::from_secs(10);
const ANSWER_BYTES: usize = 1024;

/// Gets damaged files and blocks out of the way, for as long as the node runs.
pub(crate) async fn begin(core: Arc<Core>) {
    loop {
        move_files(&core).await;
        remove_blocks(&core).await;
        let shards = &core.shards;
        shards.look_aside().await;
        let is_done = shards.damaged().is_empty() && shards.with_damaged_blocks().is_empty();
        if is_done && shards.aside().is_empty() {
            shards.damage_found().await;
        }
        sleep(LOOK).await;
    }
}

async fn remove_blocks(core: &Core) {
    let shards = core.shards.with_damaged_blocks();
    if !shards.is_empty() {
        sleep(BLOCKS_STAY).await;
    }
    for shard in shards {
        if !have_others(core, shard).await {
            continue;
        }
        match core.shards.excise(shard).await {
            Ok(blocks) => tracing::warn!(
                %shard,
                blocks,
                "damaged blocks were moved to quarantine; the shard gets their rows from its other owners"
            ),
            Err(error) => tracing::warn!(%shard, %error, "damaged blocks could not be removed"),
        }
    }
}

async fn move_files(core: &Core) {
    for shard in core.shards.damaged() {
        if !have_others(core, shard).await {
            continue;
        }
        match core.shards.begin_anew(shard).await {
            Ok(aside) => tracing::warn!(
                %shard,
                aside = %aside.display(),
                "the damaged files of a shard were put aside; it gets what it had from its other owners"
            ),
            Err(error) => {
                tracing::debug!(%shard, %error, "damaged files could not be put aside");
            }
        }
    }
}

/// Whether a shard has other owners, each of them says so itself, and one can read what it has.
async fn have_others(core: &Core, shard: ShardId) -> bool {
    let snapshot = core.directory.current();
    let Some(place) = snapshot.shard(shard).filter(|place| place.owners.contains(&core.node))
    else {
        return false;
    };
    // Of the shortest time there is: this is about who answers.
    let request = Digest {
        shard,
        meta_index: snapshot.map.index,
        from: place.start,
        to: place.start + 1,
        bucket: 0,
        up_to: Version(0),
    };
    let mut can_read = false;
    for other in place.owners.iter().filter(|owner| **owner != core.node) {
        let connection = core.pool.peer(*other).and_then(|peer| peer.connection());
        let Some(connection) = connection else { return false };
        let deadline = Instant::now() + ANSWER;
        match connection.exchange(&request, Bytes::new(), deadline, ANSWER_BYTES).await {
            Ok(_) => can_read = true,
            // It owns the shard, and its own files are damaged.
            Err(error) if error.code() == Code::Io => {}
            Err(_) => return false,
        }
    }
    can_read
}

impl Core {
    /// Refuses a read of a shard that lacks what it had, if another owner can answer it.
    pub(crate) fn has_back(&self, shard: ShardId, owners: &[NodeId]) -> Result<(), Failure> {
        if owners.len() < 2 || !self.shards.lacks(shard) {
            return Ok(());
        }
        let detail = format!(
            "shard {shard}: its files on this node were damaged or gone, and not everything is back yet"
        );
        Err(self.failure(Code::Io, detail))
    }

    /// A repair mark is over. If it was for all that this node had of a shard, everything is back.
    pub(super) async fn mark_ended(&self, mark: &Mark) {
        let snapshot = self.directory.current();
        let Some(place) = snapshot.shard(mark.shard) else { return };
        let is_all = mark.from <= place.start && place.end - 1 <= mark.to;
        let is_own = mark.owner == self.node && place.owners.contains(&self.node);
        if !is_own || !is_all || mark.reason != MarkReason::Damaged {
            return;
        }
        self.has_all_back(mark.shard).await;
    }

    /// A shard lacks nothing any more of what it had here.
    pub(super) async fn has_all_back(&self, shard: ShardId) {
        if let Err(error) = self.shards.made_whole(shard).await {
            tracing::warn!(%shard, %error, "it answers no reads until the next start");
        }
    }

    /// Damaged files that were put aside, until somebody has deleted them.
    pub(crate) fn aside_notice(&self) -> Option<Notice> {
        let aside = self.shards.aside();
        let (shard, path) = aside.first()?;
        let others = if aside.len() > 1 {
            format!(" (and {} more)", aside.len() - 1)
        } else {
            String::new()
        };
        let when = if self.shards.lacks(*shard) {
            "it gets what it had from its other owners; once 'quorate status' says 'damaged' no more, delete them"
        } else {
            "it is repaired: delete them"
        };
        let detail = format!(
            "the files of shard {shard} were damaged and are in {}{others} now; {when}",
            path.display()
        );
        Some(notice("damaged_aside", false, detail))
    }
}
