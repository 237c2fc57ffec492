//! Finds the newest time in the metadata, for a node that has saved no trusted time. That is the
//! time by which data expires, and it does not follow a jump of the clocks at once.
//!
//! Invariant: the result is the time of the last command. It is not the highest time, which a wrong
//! clock may have written long ago.

use openraft::EntryPayload;

use super::{Meta, command::MetaLogEntry, store::unseal};

impl Meta {
    /// The time of the last command in the log. It is 0 if the node has a map whose commands are
    /// gone, and `None` for a node without metadata. This call blocks.
    pub fn newest_time(&self) -> Option<u64> {
        let found = self.store().ok()?.read(|tables, txn| {
            let mut end = u64::MAX;
            while let Some((index, record)) = tables.log.last_before(txn, end)? {
                let entry: MetaLogEntry = unseal("log entry", record)?;
                if let EntryPayload::Normal(command) = entry.payload {
                    return Ok(Some(command.at_ns));
                }
                end = index;
            }
            Ok(None)
        });
        found.ok().flatten().or_else(|| (self.map().index.0 > 0).then_some(0))
    }
}
