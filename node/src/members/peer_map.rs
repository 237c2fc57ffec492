//! Reads the map of a node that would refuse this one, by dialling it as a client does.
//!
//! Invariant: the dial names no cluster and no node, so it changes nothing at either end. The map
//! is not installed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, apply_updates},
    message::MetaGet,
};
use quorate_transport::connection::Dialer;
use tokio::time::Instant;

use crate::context::NodeContext;

/// How long the node may take to send its map.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the map of the node at `addr`, or `known` if that is at least as new. Returns `None` if
/// the node does not answer.
pub(super) async fn newer_at(
    cx: &NodeContext,
    addr: &str,
    known: &Arc<ClusterMap>,
) -> Option<Arc<ClusterMap>> {
    let own = cx.pool.dialer();
    let config = cx.config.transport.clone();
    let max_bytes = config.max_message as usize;
    let dialer =
        Dialer::new(cx.env.clone(), own.endpoint().clone(), own.credentials(), config).ok()?;

    let ask = async {
        let connection = dialer.dial(addr, NodeId(0)).await.ok()?;
        let request = MetaGet { after: known.index };
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let (_, updates) =
            connection.exchange(&request, Bytes::new(), deadline, max_bytes).await.ok()?;
        let newer = apply_updates(known, &updates).ok()?;
        Some(newer.unwrap_or_else(|| Arc::clone(known)))
    };
    let map = ask.await;

    dialer.shutdown().await;
    map
}
