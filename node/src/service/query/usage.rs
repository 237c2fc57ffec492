//! Answers `Measure`: reports which data takes up the disk space of some shards.
//!
//! Invariants: a shard that cannot be read does not fail the others. The node works for at most
//! [`MeasurePermits::MAX_CONCURRENT`] such requests, which bounds their memory and leaves CPU cores
//! for writes. The node sends heartbeats while the requester waits.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    encoding,
    frame::MAX_PAYLOAD,
    id::{MetaIndex, ShardId},
    message::{Failure, Measure, Measured, Measures},
    usage::Footprint,
};
use tokio::{sync::Semaphore, time::timeout};

use crate::{service::NodeServices, session::ReplySink};

/// How often an empty frame shows that the node is still working.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The permits of requests that measure shards.
pub(crate) struct MeasurePermits(Semaphore);

impl MeasurePermits {
    const MAX_CONCURRENT: usize = 2;
}

impl Default for MeasurePermits {
    fn default() -> Self {
        Self(Semaphore::new(Self::MAX_CONCURRENT))
    }
}

impl NodeServices {
    /// Streams the footprint of some shards.
    pub(crate) async fn measure(&self, request: Measure, mut reply: ReplySink) {
        let mut work = pin!(self.encoded_measures(request));
        let mut payload = loop {
            match timeout(HEARTBEAT_INTERVAL, &mut work).await {
                Ok(Ok(payload)) => break payload,
                Ok(Err(failure)) => return reply.fail(failure).await,
                Err(_) if reply.more(&Measured {}, Bytes::new()).await.is_err() => return,
                Err(_) => {}
            }
        };
        while payload.len() > MAX_PAYLOAD {
            if reply.more(&Measured {}, payload.split_to(MAX_PAYLOAD)).await.is_err() {
                return;
            }
        }
        reply.send(&Measured {}, payload).await;
    }

    async fn encoded_measures(&self, request: Measure) -> Result<Bytes, Failure> {
        if request.shards.len() > Measure::MAX_SHARDS {
            let detail = format!("a request may name at most {} shards", Measure::MAX_SHARDS);
            return Err(self.cx.failure(Code::TooLarge, detail));
        }
        self.await_map(request.meta_index).await?;
        let mut measures = Measures::default();
        let _permit = self.usage_permits.0.acquire().await;
        for shard in request.shards {
            match self.footprint(shard, request.meta_index).await {
                Ok(footprint) => measures.footprint.add(footprint),
                Err(Failure { code, detail, .. }) if detail.is_empty() => {
                    measures.failed.push((shard, code.to_string()));
                }
                Err(failure) => measures.failed.push((shard, failure.detail)),
            }
        }
        let encoded = encoding::to_vec(&measures);
        encoded.map(Bytes::from).map_err(|why| self.cx.failure(Code::Internal, why.to_string()))
    }

    async fn footprint(&self, shard: ShardId, index: MetaIndex) -> Result<Footprint, Failure> {
        self.readable(shard, index).await?;
        self.shards.footprint(shard).await.map_err(|error| self.replicas.shard_failure(&error))
    }
}
