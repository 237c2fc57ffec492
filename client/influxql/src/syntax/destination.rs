//! Parses the URL of a subscription's destination, and prints it with its secrets redacted.
//!
//! Invariants: the statement that creates a subscription and the gateway that sends to it parse a
//! URL in the same way. An explicit port is never replaced by a default. No error message quotes
//! any part of the URL.

use std::net::Ipv6Addr;

use super::admin::REDACTED;

/// The parameters that are known not to be secret. This is an allow list, because destinations have
/// many names for passwords and tokens.
const PUBLIC_PARAMETERS: [&str; 5] = ["consistency", "db", "extra_label", "precision", "rp"];

/// The parts of a destination's URL, with their escapes as they were written. It has no `Debug`,
/// because it has secrets.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DestinationUrl<'a> {
    /// `http`, `https` or `udp`.
    pub scheme: &'a str,
    /// The text before the `@`, or nothing.
    pub login: &'a str,
    /// The host and the port as they were written.
    pub authority: &'a str,
    /// The name or the address, without brackets.
    pub host: &'a str,
    /// The port, or the default of the scheme.
    pub port: u16,
    /// The path, or nothing.
    pub path: &'a str,
    /// The text after the `?`, or nothing.
    pub parameters: &'a str,
}

/// Why a text is not the URL of a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid subscription URL: {0}")]
pub struct InvalidUrl(&'static str);

const INVALID_FORM: InvalidUrl =
    InvalidUrl("use http://HOST:PORT, https://HOST:PORT or udp://HOST:PORT");
const INVALID_PORT: InvalidUrl = InvalidUrl("the port must be a number from 1 to 65535");
const IPV6: InvalidUrl = InvalidUrl("write an IPv6 address in brackets, as in http://[::1]:9092");

impl<'a> DestinationUrl<'a> {
    /// Reads a URL.
    ///
    /// # Errors
    /// The scheme is unknown, or the host or the port is impossible.
    pub fn parse(url: &'a str) -> Result<Self, InvalidUrl> {
        let (scheme, rest) = url.split_once("://").ok_or(INVALID_FORM)?;
        let default_port = match scheme {
            "http" => Some(80),
            "https" => Some(443),
            "udp" => None,
            _ => return Err(INVALID_FORM),
        };
        let (login, rest) = split_login(rest)?;
        let rest = rest.split_once('#').map_or(rest, |(sent, _)| sent);
        let (place, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let authority = authority_of(place);
        let (host, port) = host_and_port(authority)?;
        let port = port.or(default_port).ok_or(INVALID_FORM)?;
        let path = &place[authority.len()..];
        Ok(Self {
            scheme,
            login: login.unwrap_or_default(),
            authority,
            host,
            port,
            path,
            parameters,
        })
    }
}

/// Splits the text after the scheme into the login and the rest. A password may have any character,
/// so the login ends at the last `@`, unless that is in the value of a parameter. Fails if it is
/// unclear which of the two was meant.
fn split_login(text: &str) -> Result<(Option<&str>, &str), InvalidUrl> {
    let split_before = |end: usize| match text[..end].rfind('@') {
        Some(at) => (Some(&text[..at]), &text[at + 1..]),
        None => (None, text),
    };
    // The parameters begin at the first `?` that has a `=` before the next `@`.
    let has_value =
        |at: &usize| text[*at..].split('@').next().is_some_and(|rest| rest.contains('='));
    let parameters = text.match_indices('?').map(|(at, _)| at).find(has_value);
    let usual = split_before(parameters.unwrap_or(text.len()));
    let last = split_before(text.len());
    match host_and_port(authority_of(usual.1)) {
        // The usual split gives no valid host, so the password itself may look like parameters.
        Err(error) if usual != last => match host_and_port(authority_of(last.1)) {
            Ok((_, Some(_))) => Ok(last),
            _ => Err(error),
        },
        _ => Ok(usual),
    }
}

fn authority_of(text: &str) -> &str {
    text.split(['/', '?', '#']).next().unwrap_or_default()
}

fn host_and_port(authority: &str) -> Result<(&str, Option<u16>), InvalidUrl> {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "-._~".contains(character);
    let (host, rest) = if let Some(bracketed) = authority.strip_prefix('[') {
        let (host, rest) = bracketed.split_once(']').ok_or(IPV6)?;
        let (address, zone) = host.split_once('%').unwrap_or((host, ""));
        if address.parse::<Ipv6Addr>().is_err() || !zone.chars().all(is_plain) {
            return Err(IPV6);
        }
        (host, rest)
    } else {
        if authority.matches(':').count() > 1 {
            return Err(IPV6);
        }
        let (host, rest) = authority.split_at(authority.find(':').unwrap_or(authority.len()));
        if host.is_empty() || !host.chars().all(is_plain) {
            return Err(INVALID_FORM);
        }
        (host, rest)
    };
    if rest.is_empty() {
        return Ok((host, None));
    }
    let digits =
        rest.strip_prefix(':').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let port = digits.and_then(|digits| digits.parse().ok()).filter(|port| *port > 0);
    Ok((host, Some(port.ok_or(INVALID_PORT)?)))
}

/// Returns a URL with any credentials redacted, whether they stand before the `@`, in its path or
/// among its parameters. The URL need not be valid.
#[must_use]
pub fn without_login(url: &str) -> String {
    let scheme = url.find("://").filter(|at| url[..*at].chars().all(char::is_alphanumeric));
    let (scheme, rest) = url.split_at(scheme.map_or(0, |at| at + "://".len()));
    let Ok((login, rest)) = split_login(rest) else { return format!("{scheme}{REDACTED}") };
    let login = login.map(|_| format!("{REDACTED}@")).unwrap_or_default();

    // A fragment is never sent, and webhooks have their secret in the path.
    let rest = rest.split_once('#').map_or(rest, |(sent, _)| sent);
    let (place, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let place = match place.split_once('/') {
        Some((authority, path)) if !path.is_empty() => format!("{authority}/{REDACTED}"),
        _ => place.to_owned(),
    };
    if parameters.is_empty() {
        return format!("{scheme}{login}{place}");
    }

    let shown = parameters.split('&').map(|parameter| match parameter.split_once('=') {
        Some((name, _)) if PUBLIC_PARAMETERS.contains(&name) => parameter.to_owned(),
        Some((name, _)) => format!("{name}={REDACTED}"),
        None => REDACTED.to_owned(),
    });
    format!("{scheme}{login}{place}?{}", shown.collect::<Vec<_>>().join("&"))
}
