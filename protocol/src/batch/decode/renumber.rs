//! Reads and replaces the field ids in an encoded part. A node needs this when a field's id was
//! removed from the cluster map after the writer had looked it up.
//!
//! Invariant: a renumbered part has the same values, batch id and version as the original.

use bytes::Bytes;

use super::{DecodedBatch, EncodedBatch, subset::push_rows};
use crate::{
    batch::{Batch, DecodeError, EncodeError, PartHeader, Selection, encode_part},
    id::{FieldId, MetaIndex},
    map::Schema,
};

impl EncodedBatch {
    /// The ids of all columns.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    #[doc(hidden)]
    pub fn field_ids(&self) -> Result<Vec<FieldId>, DecodeError> {
        Ok(self
            .decode_times()?
            .iter()
            .flat_map(|measurement| &measurement.columns)
            .map(|column| column.field)
            .collect())
    }
}

impl DecodedBatch {
    /// Encodes the part again with the field ids of `schema`, which comes from the map at
    /// `meta_index`. The caller has checked that the schema lists every field with its type.
    ///
    /// # Errors
    /// The part has become too large.
    #[doc(hidden)]
    pub fn renumbered(
        self,
        schema: Schema<'_>,
        meta_index: MetaIndex,
    ) -> Result<Bytes, EncodeError> {
        let header = PartHeader { meta_index, ..self.header.part };
        let mut batch = Batch::new();
        for (key, _, rows) in self.into_rows() {
            push_rows(&mut batch, &key, &rows);
        }
        let id = |measurement: &[u8], field: &[u8], _| {
            schema.field(measurement, field).map(|known| known.id)
        };
        encode_part(&batch, &header, Selection::All, &id)
    }
}
