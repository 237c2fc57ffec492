//! Gives new versions to the records of a spool (a writer's queue on disk) that were written while
//! the clock was too far ahead. Each correction of the clock adds one *renewal*, a rule that maps
//! old versions to new ones. The file `renewed` stores these rules.
//!
//! Invariant: a record is never rewritten. Its effective version is the stored one with all
//! renewals applied in order. A renewal identifies records by their *places*, which are their
//! positions in the order of the spool's writes. This module does no I/O.

use quorate_protocol::id::Version;
use quorate_segment::record;

use crate::core::versions::VersionRenewal;

/// The encoded size of one `VersionRenewal`, in bytes.
const RENEWAL_BYTES: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SpoolRenewals(Vec<VersionRenewal>);

impl SpoolRenewals {
    /// Adds the rule that replaces versions after one clock correction. If the spool is empty, the
    /// older rules are dropped first. Only the most recent of them is kept, because a record that
    /// is being appended right now may need it.
    pub(super) fn add(&mut self, renewal: VersionRenewal, is_empty: bool) {
        if is_empty {
            self.0.drain(..self.0.len().saturating_sub(1));
        }
        self.0.push(renewal);
    }

    /// The version with which a record is sent.
    pub(super) fn version(&self, place: u64, version: Version) -> Version {
        self.0.iter().fold(version, |version, renewal| renewal.apply(place, version))
    }

    /// The spool's highest version after all clock corrections. `recorded` is the highest version
    /// as stored on disk, and `last` is the corrected version of the last record.
    pub(super) fn highest(&self, recorded: Version, last: Version) -> Version {
        let after = |highest, renewal: &VersionRenewal| {
            if renewal.covers(highest) { renewal.top } else { highest }
        };
        self.0.iter().fold(recorded, after).max(last)
    }

    /// The position, in the order of the spool's writes, of the last record whose version may have
    /// been replaced.
    pub(super) fn last_place(&self) -> u64 {
        self.0.iter().map(|renewal| renewal.end.saturating_sub(1)).max().unwrap_or(0)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = self
            .0
            .iter()
            .flat_map(|renewal| [renewal.limit.0, renewal.highest.0, renewal.end, renewal.top.0]);
        let mut bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        bytes.extend(record::checksum(0, &bytes).to_le_bytes());
        bytes
    }

    /// Decodes the file, or returns `None` if it is damaged.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk()?;
        if record::checksum(0, body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let renewal = |bytes: &[u8]| {
            let number = |at: usize| Some(u64::from_le_bytes(*bytes.get(8 * at..)?.first_chunk()?));
            let version = |at| number(at).map(Version);
            let limit = version(0)?;
            let highest = version(1)?;
            let end = number(2)?;
            let top = version(3)?;
            Some(VersionRenewal { limit, highest, end, top })
        };
        body.chunks(RENEWAL_BYTES).map(renewal).collect::<Option<_>>().map(Self)
    }
}
