//! Tells continuous queries that a shard has lost points for good, before it answers reads again.
//!
//! The news travels as the record of a deletion, because queries already heed those, and backups keep them.
//!
//! Invariant: the record covers no value. It has the version 0, and requires a tag that only names the shard.

use quorate_protocol::{
    change::Change,
    deletion::{DeletionRequest, Predicate},
    id::Version,
    map::ShardPlace,
    message::Failure,
    select::Condition,
};

use super::rebuild::propose;
use crate::context::Context;

/// Records the loss, unless the cluster has no query whose results it could spoil.
pub(super) async fn record(cx: &Context, place: &ShardPlace<'_>) -> Result<(), Failure> {
    if !cx.meta.map().definitions.iter().any(|it| it.as_query().is_some()) {
        return Ok(());
    }
    let predicate = Predicate {
        policy: Some(place.policy.id),
        measurement: None,
        field: None,
        tags: Condition::tag("_lost_shard", place.shard.id.to_string()),
        from: place.group.start,
        to: place.group.end,
    };
    let (nonce, database) = (cx.env.next_u128(), place.database.id);
    let request = DeletionRequest { nonce, database, predicate, drops: false };
    propose(cx, Change::Delete { request, version: Version(0) }).await.map(drop)
}
