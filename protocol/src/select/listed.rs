//! Derives the names that a listing returns (series, measurements, tag keys or tag values) from
//! series keys, without reading any rows.
//!
//! Invariant: every name has the escaped form of a series key, with some tags or values left out.
//! For example, the tag key `host` of `cpu` is listed as `cpu,host`. So the lists of several owners
//! and shards can be merged in bytewise order, and [`crate::point::key::SeriesName::parse`] can
//! split any name.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::point::key::{measurement_of, tags_of, unescaped_tag};

/// Which names to list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listed {
    /// Canonical series keys, such as `cpu,host=a,region=eu`.
    Series,
    /// Measurements, such as `cpu`.
    Measurements,
    /// The tag keys of each measurement, such as `cpu,host`.
    TagKeys,
    /// The values of the tags with these unescaped keys, such as `cpu,host=a`. An empty list
    /// selects all tags.
    TagValues(Vec<Bytes>),
}

impl Listed {
    /// Calls `each` with every name that the series with this canonical key adds to the list.
    #[doc(hidden)]
    pub fn names(&self, series: &[u8], mut each: impl FnMut(&[u8])) {
        let measurement = measurement_of(series);
        match self {
            Self::Series => each(series),
            Self::Measurements => each(measurement),
            Self::TagKeys => {
                tags_of(series).for_each(|(key, _)| each(&[measurement, b",", key].concat()));
            }
            Self::TagValues(keys) => {
                for (key, value) in tags_of(series) {
                    if keys.is_empty() || keys.iter().any(|wanted| **wanted == *unescaped_tag(key))
                    {
                        each(&[measurement, b",", key, b"=", value].concat());
                    }
                }
            }
        }
    }
}
