//! Examines the shards that no metadata knows. Their paths give their database and policy, and
//! their values give their times.
//!
//! Invariant: an unknown shard leaves the account only if it has joined a set, or was read to its
//! end without a value or a damaged place.

use std::{ops::RangeInclusive, path::Path, sync::atomic::AtomicBool};

use super::listing::UnknownShard;
use crate::{
    Block, Database, Error, Meta, Policy, PolicyName, Reason, ShardSet, Unread,
    error::fail_if_stopped, report::DisplayTimeRange, set::SourceShard,
};

/// The name and the group duration of the policy that InfluxDB gives to a new database.
const DEFAULT_POLICY: &str = "autogen";
const DEFAULT_GROUP_NS: u64 = 7 * 86_400 * 1_000_000_000;

/// What the files of an unknown shard have within a range of times.
#[derive(Default)]
struct UnknownShardContent {
    /// The times of the first and the last value that was read.
    times: Option<RangeInclusive<i64>>,
    damage: Option<String>,
}

impl UnknownShard {
    /// The entry for this shard if it is not recovered.
    pub(super) fn left_out(&self) -> Unread {
        let path = self.path.display();
        let text = match &self.live_times {
            None => format!(
                "{path} is left out, because InfluxDB's metadata does not list its shard for that \
                 database. The metadata may be older or newer than the files, and an import with \
                 --recover-shards copies them"
            ),
            Some(times) => format!(
                "{path} has values outside the times of its shard group ({}), which are left out. \
                 The metadata may be newer than those values, and an import with --recover-shards \
                 copies them into the database of that path",
                DisplayTimeRange(times.clone())
            ),
        };
        Unread::new(Reason::Remains, text).of(&self.owner)
    }

    /// The entry for this shard if the caller does not want its database.
    pub(super) fn unselected_entry(&self) -> Unread {
        Unread::new(Reason::Remains, self.path.display()).of(&self.owner)
    }

    /// Whether the files are proved to have no unknown value. Reading ends at the first one.
    pub(super) fn is_empty(&self, scratch: &Path, stop: &AtomicBool) -> Result<bool, Error> {
        for times in self.unknown_times() {
            let content = self.read(times, false, scratch, stop)?;
            if content.times.is_some() || content.damage.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a shard for each range of unknown times that has values. If damage hides all values
    /// of a range, this adds an entry to `unread` instead.
    pub(super) fn recover(
        &self,
        unread: &mut Vec<Unread>,
        scratch: &Path,
        stop: &AtomicBool,
    ) -> Result<Vec<SourceShard>, Error> {
        let mut shards = Vec::new();

        for times in self.unknown_times() {
            match self.read(times, true, scratch, stop)? {
                UnknownShardContent { times: Some(times), .. } => shards.push(self.within(times)),
                UnknownShardContent { damage: Some(text), .. } => {
                    unread.push(Unread::new(Reason::Missing, text).of(&self.owner));
                }
                UnknownShardContent { .. } => {}
            }
        }
        Ok(shards)
    }

    fn unknown_times(&self) -> Vec<RangeInclusive<i64>> {
        let all_times = i64::MIN..=i64::MAX;
        let Some(live) = &self.live_times else { return vec![all_times] };

        let before = live.start().checked_sub(1).map(|last| i64::MIN..=last);
        let after = live.end().checked_add(1).map(|first| first..=i64::MAX);
        before.into_iter().chain(after).collect()
    }

    fn within(&self, times: RangeInclusive<i64>) -> SourceShard {
        SourceShard { id: self.id, times, files: self.files.clone(), has_other_times: true }
    }

    fn read(
        &self,
        times: RangeInclusive<i64>,
        reads_all: bool,
        scratch: &Path,
        stop: &AtomicBool,
    ) -> Result<UnknownShardContent, Error> {
        let set = ShardSet::of(self.within(times.clone())).open(scratch, stop)?;
        let mut content = UnknownShardContent::default();

        // The live shard reports what is found when the same files are opened.
        if self.live_times.is_none() {
            content.damage = set.damage().first().map(ToString::to_string);
        }

        let mut keys = set.keys(b"")?;
        let mut block = Block::default();
        while let Some(mut column) = keys.next_column()? {
            fail_if_stopped(stop)?;
            column.restrict(times.clone());

            while column.next_block(&mut block)? {
                fail_if_stopped(stop)?;
                content.add(&block);
                if !reads_all {
                    return Ok(content);
                }
            }
            if content.damage.is_none() {
                content.damage = column.take_damage().first().map(ToString::to_string);
            }
        }
        Ok(content)
    }
}

impl UnknownShardContent {
    fn add(&mut self, block: &Block) {
        let Some((&first, &last)) = block.times.first().zip(block.times.last()) else { return };
        self.times = Some(match &self.times {
            Some(known) => first.min(*known.start())..=last.max(*known.end()),
            None => first..=last,
        });
    }
}

/// Adds a database and a policy without a retention, as far as the metadata lacks them.
pub(super) fn add_policy(meta: &mut Meta, name: &PolicyName) {
    let known = meta.databases.iter().position(|database| database.name == name.database);
    let position = known.unwrap_or(meta.databases.len());
    if known.is_none() {
        meta.databases.push(Database {
            name: name.database.clone(),
            default_policy: DEFAULT_POLICY.to_owned(),
            ..Database::default()
        });
    }

    let policies = &mut meta.databases[position].policies;
    if !policies.iter().any(|policy| policy.name == name.policy) {
        policies.push(Policy {
            name: name.policy.clone(),
            group_duration_ns: DEFAULT_GROUP_NS,
            replication: 1,
            ..Policy::default()
        });
    }
}
