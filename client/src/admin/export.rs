//! Exports the metadata that a backup keeps.
//!
//! Invariant: the export is a snapshot at one map index, and has every change that was complete
//! before the call.

use std::time::Duration;

use quorate_protocol::{
    boxed, code::Code, encoding, map::NotWhole, message::MetaExport, restore::Metadata,
};

use super::Admin;
use crate::{core::cluster::current::current_map, error::Error};

#[doc(hidden)]
impl Admin<'_> {
    /// Returns the metadata for a backup: the databases with their policies, groups and fields, and
    /// the deletions, grants, token hashes, users, continuous queries and subscriptions.
    ///
    /// # Errors
    /// [`Code::Unavailable`] if no majority confirms the map within `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn export_metadata(self, timeout: Duration) -> Result<Metadata, Error> {
        current_map(self.core, timeout).await?;
        self.export(timeout).await.map(|(metadata, _)| metadata)
    }

    /// Exports the metadata and lists the shards that are not fully replicated, from a map that is
    /// at least as new as the client's.
    pub(super) async fn export(
        self,
        timeout: Duration,
    ) -> Result<(Metadata, Vec<NotWhole>), Error> {
        let request = |meta_index| MetaExport { meta_index };
        let (_, payload) = self.core.ask_any(request, timeout).await?;
        let malformed =
            |why| Error::refused(Code::Malformed, format!("the metadata cannot be read: {why}"));
        let (mut metadata, not_whole, schemas, definitions, query_states): (Metadata, _, _, _, _) =
            encoding::from_bytes(&payload).map_err(malformed)?;
        metadata.schemas = schemas;
        metadata.definitions = definitions;
        metadata.query_states = query_states;
        Ok((metadata, not_whole))
    }
}
