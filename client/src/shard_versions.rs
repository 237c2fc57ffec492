//! The versions that one write has in its shards. [`crate::core::versions`] decides them, and the
//! error of a write carries them to its resend.
//!
//! Invariant: a write has exactly one version in each shard.

use quorate_protocol::id::{ShardId, Version};

/// The versions of one write, by shard. They can differ, because a write's version is not raised in
/// a shard where a later write of this client has already finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardVersions {
    pub(crate) highest: Version,
    /// The shards in which the write keeps a lower version than `highest`, each with that version,
    /// in ascending order of version. A shard of `None` stands for all shards.
    pub(crate) pinned_versions: Vec<(Option<ShardId>, Version)>,
}

impl ShardVersions {
    /// The version in a shard. Without a shard, the lowest one.
    pub(crate) fn of(&self, shard: Option<ShardId>) -> Version {
        let applies = |of: Option<ShardId>| of.is_none() || shard.is_none() || of == shard;
        self.pinned_versions
            .iter()
            .find(|(of, _)| applies(*of))
            .map_or(self.highest, |(_, version)| *version)
    }
}

/// The final versions of a failed write for which one version is not enough, and when its resend
/// uses them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResendVersions {
    /// The versions differ between shards, and each row is sent with the version of its shard.
    AtOnce(ShardVersions),
    /// A deletion may cover some rows. All rows are first sent with the receipt's version, which
    /// shows which rows are covered. The other rows are then sent again with these versions.
    IfUncovered(ShardVersions),
}
