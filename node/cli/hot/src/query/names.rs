//! Prints the names that `quorate series` lists.
//!
//! Invariant: each name takes one line.

use futures_util::future::LocalBoxFuture;
use quorate_client::read::{Listed, NameStream, Tags};
use serde_json::{Map, Value, json};

use crate::{fail::Fail, output::Output, table::printable};

/// Prints the names as text or as JSON. Returns whether there were none.
pub fn print(
    mut names: NameStream,
    listed: Listed,
    json: bool,
) -> LocalBoxFuture<'static, Result<bool, Fail>> {
    Box::pin(async move {
        let mut out = Output::new();
        let mut is_empty = true;
        while let Some(name) = names.next().await.transpose()? {
            is_empty = false;
            if json {
                out.json(&name_with_parts(&name, &listed))?;
            } else {
                out.line(&printable(&String::from_utf8_lossy(&name)))?;
            }
        }
        out.flush()?;
        Ok(is_empty)
    })
}

/// A name with its parts, unescaped.
fn name_with_parts(name: &[u8], listed: &Listed) -> Value {
    let parts = Tags::parse(name);
    let measurement = parts.measurement();
    let (tag, value) = parts.iter().next().unwrap_or_default();
    match listed {
        Listed::Series => {
            let tags: Map<String, Value> =
                parts.iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
            json!({"key": String::from_utf8_lossy(name), "measurement": measurement, "tags": tags})
        }
        Listed::Measurements => json!({"measurement": measurement}),
        Listed::TagKeys => json!({"measurement": measurement, "tag": tag}),
        Listed::TagValues(_) => json!({"measurement": measurement, "tag": tag, "value": value}),
    }
}
