//! Records for continuous queries that a shard has permanently lost points, before the shard
//! answers reads again.
//!
//! Invariant: the record deletes nothing. `protocol/src/deletion/lost_shard.rs` has its encoding.

use quorate_protocol::{deletion::Deletion, map::ShardPlace, message::Failure};

use super::rebuild::propose;
use crate::context::NodeContext;

/// Records the loss, unless the cluster has no query whose results it could spoil.
pub(super) async fn record(cx: &NodeContext, place: &ShardPlace<'_>) -> Result<(), Failure> {
    if !cx.meta.map().definitions.iter().any(|definition| definition.as_query().is_some()) {
        return Ok(());
    }
    propose(cx, Deletion::record_loss(place, cx.env.next_u128())).await.map(drop)
}
