//! Answers the request to rewrite a finished shard in the newest format.
//!
//! Invariant: nothing is converted while a member could not read the result.

use quorate_protocol::message::{Conversion, ConvertShard, Failure, ShardConverted};

use super::NodeServices;
use crate::shard::{self, FORMAT};

impl NodeServices {
    pub(super) async fn convert(&self, request: ConvertShard) -> Result<ShardConverted, Failure> {
        self.cx.owned(request.shard, request.meta_index).await?;
        self.cx.check_format(FORMAT)?;
        let converted = self.shards.convert(request.shard).await;
        let outcome = match converted.map_err(|error| self.replicas.shard_failure(&error))? {
            shard::Conversion::Done { before, after } => Conversion::Done { before, after },
            shard::Conversion::NotNeeded => Conversion::NotNeeded,
            shard::Conversion::Unfinished => Conversion::Unfinished,
            shard::Conversion::Postponed => Conversion::Postponed,
        };
        Ok(ShardConverted { outcome })
    }
}
