//! Field types, which the whole cluster agrees on.
//!
//! Invariant: in one retention policy, (measurement, field) has one type until it is dropped. The
//! first write of a field registers it through metadata.

use serde::{Deserialize, Serialize};

/// The maximum number of fields that a measurement may have in a policy, after
/// [`Change::AllowManyFields`](crate::change::Change::AllowManyFields).
pub const MAX_FIELDS: usize = 16_384;

/// The limit of fields per measurement before `Change::AllowManyFields`.
pub const MAX_FIELDS_AT_FIRST: usize = 1_024;

/// The maximum number of measurements that a database may have, after
/// [`Change::AllowManyMeasurements`](crate::change::Change::AllowManyMeasurements).
pub const MAX_MEASUREMENTS: usize = 100_000;

/// The limit of measurements per database before `Change::AllowManyMeasurements`.
pub const MAX_MEASUREMENTS_AT_FIRST: usize = 10_000;

/// The maximum bytes that the measurements and fields of a whole cluster may take in the map. It
/// applies after `Change::AllowManyMeasurements`.
pub const MAX_NAME_BYTES: usize = 128 << 20;

/// The bytes that a measurement counts towards `MAX_NAME_BYTES`, in addition to the length of its
/// name. This approximates its memory use. It counts once for its database, and once for each
/// policy that lists it separately.
#[doc(hidden)]
pub const MEASUREMENT_BYTES: usize = 128;

/// The bytes that a field counts towards `MAX_NAME_BYTES`, in addition to the length of its name.
/// It counts once for its database, and once for each policy that lists it separately.
#[doc(hidden)]
pub const FIELD_BYTES: usize = 64;

/// The type of a field's values. The discriminants are on the wire and on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum FieldType {
    /// A finite IEEE 754 double.
    Float = 0,
    /// A signed 64-bit integer (`1i`).
    Integer = 1,
    /// An unsigned 64-bit integer (`1u`).
    Unsigned = 2,
    /// `true` or `false`.
    Boolean = 3,
    /// Bytes, usually UTF-8.
    String = 4,
}

impl FieldType {
    /// The type with this discriminant, if there is one.
    #[doc(hidden)]
    #[must_use]
    pub const fn from_u8(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::Float,
            1 => Self::Integer,
            2 => Self::Unsigned,
            3 => Self::Boolean,
            4 => Self::String,
            _ => return None,
        })
    }

    /// The name shown to people.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Float => "float",
            Self::Integer => "integer",
            Self::Unsigned => "unsigned",
            Self::Boolean => "boolean",
            Self::String => "string",
        }
    }
}
