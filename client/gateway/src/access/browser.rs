//! Distinguishes browsers from other programs, and the gateway's own web page from other pages.
//! This defends against cross-site request forgery.
//!
//! Any page can make a browser send a request. The browser names the origin of every POST. To a GET
//! it adds `Sec-Fetch-Site`, but only over HTTPS or to its own machine. The remaining case is a
//! page that makes its own name resolve to the gateway's address (DNS rebinding). Its GET has
//! neither header, and differs from a GET by Grafana's server only in the headers that all browsers
//! send.
//!
//! Invariant: a page cannot make its request look like a program's. It can change `Accept-Language`
//! but cannot remove it, and it can set neither `Connection` nor a header that begins with `Sec-`.

use std::net::IpAddr;

use hyper::{
    HeaderMap, Method,
    header::{ACCEPT_LANGUAGE, CONNECTION, HOST, ORIGIN, REFERER, USER_AGENT},
    http::uri::Authority,
};

const FETCH_SITE_HEADER: &str = "sec-fetch-site";

/// Whether a browser has sent a request, or may have.
pub(crate) fn is_browser(method: &Method, headers: &HeaderMap) -> bool {
    if headers.contains_key(ORIGIN) {
        return true;
    }
    let agent = headers.get(USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
    // Grafana's proxy passes on some headers of its user's browser.
    let is_grafana = agent.starts_with(b"Grafana/") && !headers.contains_key(CONNECTION);
    if method == Method::POST || is_grafana {
        return false;
    }
    // Node's `fetch` names a language too, but sends `Sec-Fetch-Mode` without `Sec-Fetch-Site`,
    // which no browser does.
    let has_language =
        headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode");
    headers.contains_key(FETCH_SITE_HEADER) || has_language || agent.starts_with(b"Mozilla/")
}

/// Whether a browser may have sent a request for a page other than the server's own.
/// `allowed_hosts` has the server's names beside `localhost` and loopback addresses.
#[must_use]
pub fn is_foreign_page(method: &Method, headers: &HeaderMap, allowed_hosts: &[String]) -> bool {
    is_browser(method, headers) && !is_own_origin(headers, allowed_hosts)
}

/// Whether the headers give no sign that the request comes from a page other than the server's own.
pub(super) fn is_own_origin(headers: &HeaderMap, allowed_hosts: &[String]) -> bool {
    is_own_host(headers, allowed_hosts) && !is_from_other_origin(headers)
}

/// Whether the `Host` header is absent, or names a host that no attacker controls. This defends
/// against DNS rebinding: anybody can make a name resolve to 127.0.0.1, and for an image from such
/// a name a browser sends neither `Origin` nor `Sec-Fetch-Site`.
pub(super) fn is_own_host(headers: &HeaderMap, allowed_hosts: &[String]) -> bool {
    headers.get_all(HOST).iter().filter(|host| !host.is_empty()).all(|host| {
        let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
        let name = authority.host();
        let is = |own: &str| own.eq_ignore_ascii_case(name) || authority == *own;
        let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
        address.is_ok_and(|address| address.is_loopback())
            || is("localhost")
            || allowed_hosts.iter().any(|own| is(own))
    })
}

/// Whether the headers show that a request comes from a page whose origin is not the request's
/// host.
pub(super) fn is_from_other_origin(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).map_or(&[][..], |host| host.as_bytes());
    let is_other = |address: &[u8]| {
        let rest = address.strip_prefix(b"http://").or_else(|| address.strip_prefix(b"https://"));
        let authority = rest.and_then(|rest| rest.split(|byte| *byte == b'/').next());
        authority.is_none_or(|authority| !authority.eq_ignore_ascii_case(host))
    };
    let by_site = headers
        .get_all(FETCH_SITE_HEADER)
        .iter()
        .any(|site| site != "same-origin" && site != "none");
    let mut addresses = headers.get_all(ORIGIN).iter().chain(headers.get_all(REFERER));
    by_site || addresses.any(|address| is_other(address.as_bytes()))
}

/// Whether the headers show that a web page sent the request, rather than a program or the user of
/// a browser.
pub(super) fn is_from_page(headers: &HeaderMap) -> bool {
    // A browser sends no `Origin` for some requests, such as for an image.
    headers.contains_key(ORIGIN)
        || headers.get(FETCH_SITE_HEADER).is_some_and(|site| site != "none")
}
