//! Finds the highest write version among the hints when a node starts. Hints are not in the
//! journal, and clients must learn of their versions after a restart too.
//!
//! Invariant: everything that was accepted since the node last saved its highest version is
//! examined.

use std::io;

use quorate_protocol::{batch::EncodedBatch, id::Version};

use super::Handoff;
use super::queue::{HintQueue, HintSegment};
use crate::disk::{Disk, Open};
use crate::segment::{Found, Reader, header};

impl Handoff {
    /// The highest version of the hints, or `known` if that is higher. Older segments are read only
    /// while they have higher versions, because `known` covered all hints when it was saved.
    /// Versions beyond `limit` do not count.
    pub fn highest_version(&self, known: Version, limit: Version) -> Version {
        let highest = self.shared.all().into_iter().map(|queue| {
            queue.highest_version(&*self.disk, known, limit).unwrap_or_else(|error| {
                tracing::warn!(%error, target_node = %queue.target, "cannot read a hint queue to find its highest version; using the saved version");
                known
            })
        });
        highest.max().map_or(known, |highest| highest.max(known))
    }
}

impl HintQueue {
    fn highest_version(
        &self,
        disk: &dyn Disk,
        known: Version,
        limit: Version,
    ) -> io::Result<Version> {
        let segments: Vec<HintSegment> = self.state().segments.iter().cloned().collect();
        let mut highest = known;
        for segment in segments.iter().rev() {
            let file = self.open(disk, segment, Open::Read)?;
            let first = segment.header.first_sequence;
            let start = header::LENGTH;
            let end = segment.end;
            let mut reader = Reader::within(&*file, &segment.header, start, end, first);

            let mut found = None;
            loop {
                match reader.next_found()? {
                    Found::Record(record) => {
                        let batch = EncodedBatch::parse_verified(record.payload);
                        let version = batch.map(|batch| batch.header().part.version);
                        let version = version.ok().filter(|version| *version <= limit);
                        found = found.max(Some(version.unwrap_or(known)));
                    }
                    Found::Damaged(_) => {}
                    Found::End { .. } => break,
                }
            }

            // A segment without an intact hint says nothing about the older segments.
            let Some(found) = found else { continue };
            if found <= known {
                break;
            }
            highest = highest.max(found);
        }
        Ok(highest)
    }
}
