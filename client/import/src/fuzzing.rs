//! The readers of InfluxDB's answers and URLs, for the fuzz targets in `tests/harness/fuzz`.
//! Applications must not use this module, because it can change with any version.
//!
//! Invariant: nothing here opens a connection.

use std::fmt::Debug;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use quorate_protocol::schema::FieldType::{Boolean, Float, Integer, String as Text, Unsigned};

use crate::{
    error::Error,
    influx::{InfluxAnswer, address::InfluxAddress},
    reader::key,
};

/// Reads an answer that arrives in these pieces, and passes each row to `each`.
///
/// # Errors
/// The answer is malformed, is cut off, or reports an error.
pub async fn answer(pieces: Vec<Bytes>, mut each: impl FnMut(&dyn Debug)) -> Result<(), Error> {
    let mut answer = InfluxAnswer::new(stream::iter(pieces).map(Ok).boxed());
    while let Some(row) = answer.next().await? {
        let kinds = [Float, Integer, Unsigned, Boolean, Text];
        let kinds: Vec<_> = row.cells.iter().map(|cell| cell.kind(&kinds)).collect();
        let series = row.begins_series.then_some((&row.name, &row.tags));
        each(&(series, &row.cells, kinds, row.split_time().is_ok(), row.text(0).is_ok()));
    }
    Ok(())
}

/// The measurement of a series key, and the number of its tags.
#[must_use]
pub fn series_key(key: &[u8]) -> (Vec<u8>, usize) {
    (key::measurement(key), key::ParsedTags::of(key).pairs.len())
}

/// The host and the port of a URL.
#[must_use]
pub fn address(url: &str) -> Option<(String, u16)> {
    InfluxAddress::parse(url).ok().map(|address| (address.host, address.port))
}
