//! Serves the web page at `/`, and its files under `/page/`. They are embedded from the directory
//! `page`.
//!
//! Invariants: the files hold no data, so they need no credentials. Every response carries the
//! content security policy. That policy lets the page contact only this gateway, forbids turning
//! text into markup or code, and forbids frames.

use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{
        CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, HeaderName, HeaderValue, IF_NONE_MATCH,
        REFERRER_POLICY, X_FRAME_OPTIONS,
    },
};

use crate::http::answer::{self, HttpAnswer};

const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// A file of the page.
pub(crate) struct PageAsset {
    name: &'static str,
    text: &'static str,
}

macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        &[$(PageAsset { name: $name, text: include_str!(concat!("../../page/", $name)) }),*]
    };
}

const INDEX: &PageAsset =
    &PageAsset { name: "index.html", text: include_str!("../../page/index.html") };
const FILES: &[PageAsset] = embed![
    "address.js",
    "api.js",
    "axes.js",
    "base.css",
    "builder.js",
    "cluster.js",
    "completion.js",
    "dom.js",
    "draw.js",
    "editor.css",
    "explore.js",
    "failure.js",
    "format.js",
    "highlight.js",
    "history.js",
    "icon.svg",
    "influxql.js",
    "legend.js",
    "lines.js",
    "login.js",
    "main.js",
    "picker.js",
    "plot.js",
    "range.js",
    "result.js",
    "schema.js",
    "storage.js",
    "suggestions.js",
    "syntax.js",
    "table.js",
    "tip.js",
    "toolbar.js",
    "unknown.js",
    "usage.js",
    "views.css",
    "zone.js",
];

/// The file at this path.
pub(crate) fn asset(path: &str) -> Option<&'static PageAsset> {
    if path == "/" {
        return Some(INDEX);
    }
    let name = path.strip_prefix("/page/")?;
    FILES.iter().find(|asset| asset.name == name)
}

/// Answers with a file, or confirms that the browser's copy of it is current.
pub(crate) fn answer(asset: &PageAsset, request: &HeaderMap) -> HttpAnswer {
    // The tag is weak, because the bytes differ when they are compressed.
    let tag = format!("W/\"{:08x}\"", crc32c::crc32c(asset.text.as_bytes()));
    let is_current = request.get(IF_NONE_MATCH).is_some_and(|known| *known == *tag);
    let (status, text) =
        if is_current { (StatusCode::NOT_MODIFIED, "") } else { (StatusCode::OK, asset.text) };
    let mut answer = answer::body(status, asset.media_type(), Bytes::from_static(text.as_bytes()));
    let fixed = [
        (CONTENT_SECURITY_POLICY, CSP),
        (X_FRAME_OPTIONS, "DENY"),
        // With `no-referrer`, a browser may hide the origin of the page's own requests from the
        // gateway.
        (REFERRER_POLICY, "same-origin"),
        // A site that opens the page gets no handle with which it could change the address later.
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
        // The browser asks each time, so that it never mixes the files of two versions.
        (CACHE_CONTROL, "no-cache"),
    ];
    let headers = answer.headers_mut();
    headers.extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.extend(HeaderValue::try_from(tag).ok().map(|tag| (ETAG, tag)));
    answer
}

impl PageAsset {
    fn media_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_directory_is_served_and_nothing_else() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/page")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let path = if name == INDEX.name { "/".to_owned() } else { format!("/page/{name}") };
            assert!(asset(&path).is_some(), "add {name} to FILES");
        }
        for path in ["", "/page/", "/page/index.html", "/main.js", "/page/../Cargo.toml"] {
            assert!(asset(path).is_none(), "{path}");
        }
    }

    #[test]
    fn a_browser_keeps_a_file_until_it_changes() {
        let tag = answer(INDEX, &HeaderMap::new()).headers()[ETAG].clone();
        let known = HeaderMap::from_iter([(IF_NONE_MATCH, tag)]);
        assert_eq!(answer(INDEX, &known).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(answer(&FILES[0], &known).status(), StatusCode::OK);
    }
}
