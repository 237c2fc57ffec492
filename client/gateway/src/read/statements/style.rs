//! Chooses the format of a response from the parameters and the header `Accept`.
//!
//! Invariant: as in InfluxDB, an unusable value selects the default, except in `time_format`.

use std::num::NonZeroUsize;

use hyper::{
    HeaderMap,
    header::{ACCEPT, CONTENT_TYPE, USER_AGENT},
};
use quorate_influxql::format::{Epoch, Format, Style};

use crate::http::{answer::MESSAGE_PACK, parameters::RequestParameters, refusal::HttpRefusal};

pub(super) const JSON: &str = "application/json";
/// The default of `chunk_size`.
const CHUNK_ROWS: NonZeroUsize = NonZeroUsize::new(10_000).unwrap();

/// The content type of the answer, and its style.
pub(super) fn choose(
    parameters: &RequestParameters,
    headers: &HeaderMap,
) -> Result<(&'static str, Style), HttpRefusal> {
    let is_set = |name| parameters.get(name) == Some("true");
    let asked = preferred(headers);
    let rows = parameters.get("chunk_size").and_then(|rows| rows.parse().ok());
    let chunk_rows = is_set("chunked").then(|| rows.unwrap_or(CHUNK_ROWS));
    let wants_json = asked == MESSAGE_PACK && chunk_rows.is_some() && is_python(headers);
    let kind = if wants_json { JSON } else { asked };

    let format = if kind == MESSAGE_PACK {
        chunk_rows.map_or(Format::MessagePack, Format::PackedChunks)
    } else if kind != JSON {
        if is_set("spreadsheet") { Format::Spreadsheet } else { Format::Csv }
    } else {
        chunk_rows.map_or(Format::Json, Format::Chunked)
    };

    let epoch = parameters.get("epoch").map(Epoch::named);
    let text_times = match parameters.get("time_format").unwrap_or_default().trim() {
        "" | "epoch" => false,
        "rfc3339" => true,
        _ => return Err(HttpRefusal::invalid("time_format must be rfc3339 or epoch")),
    };

    let marks_floats = asked == MESSAGE_PACK;
    Ok((kind, Style { format, pretty: is_set("pretty"), epoch, marks_floats, text_times }))
}

/// Whether the client is the Python package. It asks for MessagePack, but follows the response's
/// content type, and can read chunks only as JSON. A program may override its `User-Agent`, but the
/// package also sends `Content-Type: application/json` with every query, even without a body.
pub(super) fn is_python(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"python-requests/"))
        || headers.get(CONTENT_TYPE).is_some_and(|content_type| content_type == JSON)
}

/// The first of the client's accepted content types that the gateway can produce.
pub(crate) fn preferred(headers: &HeaderMap) -> &'static str {
    let lists = headers.get_all(ACCEPT).iter().filter_map(|list| list.to_str().ok());
    let mut kinds = lists.flat_map(|list| list.split([',', ';']));
    let known = kinds.find_map(|kind| match kind.trim() {
        "text/csv" => Some("text/csv"),
        "application/csv" => Some("application/csv"),
        MESSAGE_PACK => Some(MESSAGE_PACK),
        JSON | "application/*" | "*/*" => Some(JSON),
        _ => None,
    });
    known.unwrap_or(JSON)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn the_format_is_the_first_that_the_client_accepts() {
        let two = Format::Chunked(NonZeroUsize::new(2).unwrap());
        let packed = Format::PackedChunks(NonZeroUsize::new(2).unwrap());
        for (parameters, accept, wanted) in [
            ("chunk_size=2", MESSAGE_PACK, (MESSAGE_PACK, Format::MessagePack)),
            ("chunked=true&chunk_size=2", MESSAGE_PACK, (MESSAGE_PACK, packed)),
            ("chunked=true&chunk_size=2", "*/*, text/csv", (JSON, two)),
            ("chunked=true&chunk_size=0", "", (JSON, Format::Chunked(CHUNK_ROWS))),
            ("chunked=true", "text/csv;q=1, application/json", ("text/csv", Format::Csv)),
            ("spreadsheet=true", "text/csv", ("text/csv", Format::Spreadsheet)),
            ("spreadsheet=true", "", (JSON, Format::Json)),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            let (kind, style) = choose(&RequestParameters::read(parameters), &headers).unwrap();
            assert_eq!((kind, style.format), wanted, "{parameters} {accept}");
        }
    }
}
