//! Finds the shards that may lack records which the journal has lost, and remembers them in a file
//! of the data directory.
//!
//! Invariants: each lost record is reported until its shards have durable repair marks, and never
//! again after that, so an accepted loss does not return while its segment still exists. A shard
//! that had folded past a lost record has lost nothing, unless a fold has skipped that record. So
//! the file is removed before a fold can skip a record that it does not list, and without the file
//! no shard is spared.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Mutex,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{NodeId, Sequence, ShardId},
    map::{ClusterMap, Shard},
};
use serde::{Deserialize, Serialize};

use super::RepairService;
use crate::{
    data::{DataDir, DataError},
    journal::{JournalDamage, Recovery},
    losses::{Losses, Owner},
    marks::{MarkReason, Marks},
    shard::ShardStore,
};

/// The name of the file in the data directory.
pub(crate) const LOST_RECORDS_FILE: &str = "lost-records.json";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LostRecordsFile {
    /// The first and the last sequence of each gap that the last start has found in the journal.
    gaps: Vec<(Sequence, Sequence)>,
    /// The shards that may lack lost records.
    shards: BTreeSet<ShardId>,
    /// Whether some of those shards may have no repair mark yet.
    needs_marks: bool,
}

impl LostRecordsFile {
    fn lists(&self, damage: &JournalDamage) -> bool {
        let (first, last) = gap_of(damage);
        self.gaps.iter().any(|(from, to)| *from <= first && last <= *to)
    }

    /// Writes the file, or removes it if that fails, as on a full disk. This call blocks.
    fn save(&self, data: &DataDir) -> Result<(), DataError> {
        data.write_json(LOST_RECORDS_FILE, self).or_else(|error| {
            tracing::warn!(%error, "cannot save the list of the journal's lost records");
            remove_file(data)
        })
    }
}

fn remove_file(data: &DataDir) -> Result<(), DataError> {
    match data.remove(LOST_RECORDS_FILE) {
        Err(DataError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The first and the last sequence of the records in a damaged range.
const fn gap_of(damage: &JournalDamage) -> (Sequence, Sequence) {
    (Sequence(damage.after.0 + 1), Sequence(damage.after.0 + damage.records))
}

/// The gaps of a journal. Adjacent ones are joined, because the next start may split them in
/// another way.
fn gaps_of(recovery: &Recovery) -> Vec<(Sequence, Sequence)> {
    let mut gaps: Vec<(Sequence, Sequence)> = Vec::new();
    for (first, last) in recovery.damage.iter().filter(|damage| damage.records > 0).map(gap_of) {
        match gaps.last_mut() {
            Some((_, end)) if end.0 + 1 == first.0 => *end = last,
            _ => gaps.push((first, last)),
        }
    }
    gaps
}

/// What a start knows before it replays the journal.
pub(crate) struct BeforeReplay {
    file: Option<LostRecordsFile>,
    is_file_removed: bool,
    /// The last record that each shard has folded. It is empty if that proves nothing.
    folded: BTreeMap<ShardId, Sequence>,
    /// Whether the shards have data from a journal, which proves that a journal has existed.
    had_journal: bool,
}

impl BeforeReplay {
    /// Reads the file and the positions of the shards. This call blocks.
    pub(crate) fn read(data: &DataDir, shards: &ShardStore) -> Self {
        let file: Option<LostRecordsFile> = data.read_json(LOST_RECORDS_FILE).ok().flatten();
        let mut folded = BTreeMap::new();
        if file.is_some() {
            for shard in shards.shards() {
                folded.insert(shard, shards.last_record(shard));
            }
        }
        let had_journal = shards.found_applied() > Sequence(0);
        Self { file, is_file_removed: false, folded, had_journal }
    }

    /// Prepares for a fold during the replay, when the journal's gaps are not known yet. Returns
    /// whether the fold may begin. This call blocks.
    pub(crate) fn allow_fold(&mut self, data: &DataDir) -> bool {
        self.is_file_removed = self.is_file_removed || remove_file(data).is_ok();
        self.is_file_removed
    }

    /// Reports the shards of `node` that may lack lost records to `losses`, and saves them. This
    /// call blocks.
    pub(crate) fn report(
        self,
        data: &DataDir,
        recovery: &Recovery,
        map: &ClusterMap,
        node: NodeId,
        marks: &Marks,
        losses: &Losses,
    ) -> Result<LostRecords, DataError> {
        let mut file = self.file.clone().unwrap_or_default();
        if !file.needs_marks {
            file.shards.retain(|shard| marks.get((*shard, node, MarkReason::Damaged)).is_some());
        }

        let is_extent_unknown = self.log_loss(recovery);
        let is_new = |damage: &&JournalDamage| damage.records > 0 && !file.lists(damage);
        let new: Vec<_> = recovery.damage.iter().filter(is_new).collect();

        let mut unmarked = if file.needs_marks { file.shards.clone() } else { BTreeSet::new() };
        for place in map.shards().filter(|place| place.shard.owners.contains(&node)) {
            if is_extent_unknown || new.iter().any(|damage| self.may_lack(place.shard, damage)) {
                unmarked.insert(place.shard.id);
            }
        }
        // The files of these shards are intact, so they need no verification.
        losses.waiting().extend(unmarked.iter().map(|shard| ((Owner::Here, Some(*shard)), None)));
        file.needs_marks = !unmarked.is_empty();
        file.shards.extend(unmarked);

        // A node that has lost its metadata cannot list its shards, so it leaves the gaps for the
        // next start to find again.
        if map.node(node).is_none() && (is_extent_unknown || !new.is_empty()) {
            losses.note(Owner::Here, None, None);
            remove_file(data)?;
            return Ok(LostRecords::default());
        }

        file.gaps = gaps_of(recovery);
        if self.is_file_removed || self.file.as_ref() != Some(&file) {
            file.save(data)?;
        }
        Ok(LostRecords { file: Mutex::new(file), ..LostRecords::default() })
    }

    /// Logs what the journal has lost. Returns whether that is more than the described gaps.
    fn log_loss(&self, recovery: &Recovery) -> bool {
        let Recovery { damaged_records: records, unreadable_segments: segments, .. } = *recovery;
        // A journal always has at least one segment, so finding none means that it was lost.
        let is_gone = self.had_journal && recovery.segments + segments == 0;
        if is_gone {
            tracing::error!(
                "the journal is gone; this node's replicas that may lack points are marked for \
                 repair"
            );
        }
        if records + segments > 0 {
            tracing::error!(
                records,
                segments,
                "the journal was damaged, so replicas that may lack points are marked for repair, \
                 and the damaged records are in journal/quarantine"
            );
        }

        let described: u64 = recovery.damage.iter().map(|damage| damage.records).sum();
        is_gone || segments > 0 || described < records
    }

    /// Whether this node's copy of a shard may lack a record of a damaged range.
    fn may_lack(&self, shard: &Shard, damage: &JournalDamage) -> bool {
        // A damaged range names only the shard of its last record.
        let is_of_another = damage.records == 1 && damage.shard.is_some_and(|id| id != shard.id);
        let (_, last) = gap_of(damage);
        let is_folded = self.folded.get(&shard.id).is_some_and(|folded| *folded >= last);

        // A comparison with other owners ends a needless mark, and is the better proof.
        let is_spared = is_folded && shard.owners.len() == 1;
        !is_of_another && !is_spared
    }
}

/// The shards that may lack records of the journal, while the node runs.
#[derive(Debug, Default)]
pub(crate) struct LostRecords {
    file: Mutex<LostRecordsFile>,
    /// Keeps the writes of the file in the order of its changes.
    saving: tokio::sync::Mutex<()>,
}

impl RepairService {
    /// Whether a shard may lack records of the journal.
    pub(super) fn has_lost_records(&self, shard: ShardId) -> bool {
        self.lost_records.file.locked().shards.contains(&shard)
    }

    /// Records that the shards have their marks, if they do by now.
    pub(super) async fn note_marked_records(&self) {
        let waiting = self.shards.losses().waiting().clone();
        self.change_lost_records(|file| {
            let is_waiting = |shard: &ShardId| waiting.contains_key(&(Owner::Here, Some(*shard)));
            file.needs_marks &= file.shards.iter().any(is_waiting);
        })
        .await;
    }

    /// Records that a shard has its lost records back, or continues without them.
    pub(super) async fn forget_lost_records(&self, shard: ShardId) {
        self.change_lost_records(|file| _ = file.shards.remove(&shard)).await;
    }

    async fn change_lost_records(&self, change: impl FnOnce(&mut LostRecordsFile)) {
        let _saving = self.lost_records.saving.lock().await;
        let mut file = self.lost_records.file.locked().clone();
        change(&mut file);
        let before = std::mem::replace(&mut *self.lost_records.file.locked(), file.clone());
        if file == before {
            return;
        }

        // If this fails, the next start reports the loss again.
        let _ = self.replicas.data.run(move |data| file.save(data)).await;
    }
}
