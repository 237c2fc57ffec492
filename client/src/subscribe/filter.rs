//! Filters the batches of a subscription by measurement, and checks its condition on tags.
//!
//! Invariants: a batch without a wanted measurement takes no space in the buffer. An unreadable
//! batch is delivered, so that the consumer sees the error. Nodes send all measurements, so the
//! filter saves work and memory, but no traffic.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    batch::EncodedBatch,
    encoding,
    message::FollowMatching,
    point::key::escape_measurement,
    select::{Condition, Matcher},
};

use crate::error::QueryError;

/// Compiles the condition of a subscription.
pub(super) fn compile(condition: &Condition) -> Result<Matcher, QueryError> {
    let matcher = Matcher::new(condition)?;
    if let Some(field) = condition.fields().first() {
        let field = String::from_utf8_lossy(field).into_owned();
        return Err(QueryError::FieldInSubscription { field });
    }

    let bytes = encoding::to_vec(condition).map_or(usize::MAX, |encoded| encoded.len());
    if bytes > FollowMatching::MAX_CONDITION_BYTES {
        return Err(QueryError::SubscriptionTooLarge { bytes });
    }
    Ok(matcher)
}

/// Escaped measurement names, or `None` for all measurements. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub(super) struct MeasurementFilter(Option<Arc<[Bytes]>>);

impl MeasurementFilter {
    /// Creates a filter from unescaped names. An empty list matches all measurements.
    pub(super) fn of(names: &[Bytes]) -> Self {
        let escape = |name: &Bytes| {
            let mut escaped = Vec::with_capacity(name.len());
            escape_measurement(&mut escaped, name);
            Bytes::from(escaped)
        };
        Self((!names.is_empty()).then(|| names.iter().map(escape).collect()))
    }

    pub(super) fn wants(&self, escaped: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|names| names.iter().any(|name| name == escaped))
    }

    /// Whether a batch has a wanted measurement.
    pub(super) fn matches_batch(&self, batch: &EncodedBatch) -> bool {
        let any = |names: Vec<&[u8]>| names.into_iter().any(|name| self.wants(name));
        self.0.is_none() || batch.measurement_names().map_or(true, any)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::{FieldId, NodeId, Sequence},
        point::Point,
    };

    use super::*;
    use crate::subscribe::StoredBatch;

    fn stored(measurements: &[&str], wanted: &[&'static str]) -> StoredBatch {
        let mut batch = Batch::new();
        for name in measurements {
            batch.push(&Point::builder(name).field("f", 1.0).at(0).unwrap());
        }
        let header = PartHeader::default();
        let bytes = encode_part(&batch, &header, Selection::All, &|_, _, _| Some(FieldId(1)));
        let wanted: Vec<Bytes> = wanted.iter().map(|name| Bytes::from(*name)).collect();
        let encoded = EncodedBatch::parse(bytes.unwrap()).unwrap();
        let filter = MeasurementFilter::of(&wanted);
        StoredBatch { encoded, node: NodeId(1), sequence: Sequence(1), filter }
    }

    #[test]
    fn only_what_is_wanted_comes_out_of_a_batch() {
        let lines = |batch: &StoredBatch| String::from_utf8(batch.lines().unwrap()).unwrap();
        let both = stored(&["cpu", "my disk"], &["my disk", "net"]);
        assert!(both.is_wanted());
        assert_eq!(lines(&both), "my\\ disk f=1 0\n");
        assert_eq!(both.series().unwrap().count(), 1);
        assert!(!stored(&["cpu", "my disk"], &["disk"]).is_wanted());
        let all = stored(&["cpu", "my disk"], &[]);
        assert!(all.is_wanted());
        assert_eq!(lines(&all).lines().count(), 2);
    }
}
