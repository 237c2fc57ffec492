//! Extracts the secret from a request, in any of the forms in which senders present it.
//!
//! Invariant: no type that holds a secret can be printed. A token is identified by its secret
//! alone, and the user name beside it is ignored.

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{HeaderMap, header::AUTHORIZATION};
use quorate_client::admin::{TokenHash, token_hash};

use crate::http::parameters::RequestParameters;

/// The user name and password that PyPI's `influxdb` sends by default.
const DEFAULT_LOGIN: (&str, &str) = ("root", "root");

/// A name, which may be empty, and a password or the secret of a token.
#[derive(Clone)]
pub(super) struct PresentedLogin {
    pub(super) user: String,
    pub(super) secret: String,
}

/// The hash of the first secret that the sender presented deliberately, in the URL or else in the
/// header. Returns `None` if there is no readable one.
pub(super) fn secret_hash(
    headers: &HeaderMap,
    parameters: &RequestParameters,
) -> Option<TokenHash> {
    logins(headers, parameters)
        .find(PresentedLogin::is_deliberate)
        .map(|login| token_hash(&login.secret))
}

/// Like [`secret_hash`], but returns the user name too. It falls back to [`DEFAULT_LOGIN`], because
/// a user may really have that name and password.
pub(super) fn login(headers: &HeaderMap, parameters: &RequestParameters) -> Option<PresentedLogin> {
    logins(headers, parameters).min_by_key(|login| !login.is_deliberate())
}

fn logins(
    headers: &HeaderMap,
    parameters: &RequestParameters,
) -> impl Iterator<Item = PresentedLogin> {
    let in_url = parameters
        .get("p")
        .and_then(|secret| PresentedLogin::new(parameters.get("u").unwrap_or_default(), secret));
    let header = headers.get(AUTHORIZATION).into_iter();
    in_url
        .into_iter()
        .chain(header.filter_map(|value| parse_authorization(&text(value.as_bytes()))))
}

/// Reads UTF-8, or else Latin-1, in which the HTTP libraries of Python and Node.js send headers.
fn text(bytes: &[u8]) -> Cow<'_, str> {
    let latin = |_| bytes.iter().copied().map(char::from).collect();
    std::str::from_utf8(bytes).map_or_else(latin, Cow::Borrowed)
}

fn parse_authorization(value: &str) -> Option<PresentedLogin> {
    let (scheme, encoded) = value.trim_ascii().split_once(' ')?;
    let encoded = encoded.trim_ascii();
    match scheme.to_ascii_lowercase().as_str() {
        "token" => {
            let (user, secret) = encoded.split_once(':').unwrap_or(("", encoded));
            PresentedLogin::new(user, secret)
        }
        "bearer" => PresentedLogin::new("", encoded),
        "basic" => {
            let bytes = STANDARD.decode(encoded).ok()?;
            let decoded = text(&bytes);
            let (user, password) = decoded.split_once(':')?;
            PresentedLogin::new(user, password)
        }
        _ => None,
    }
}

impl PresentedLogin {
    fn new(user: &str, secret: &str) -> Option<Self> {
        (!secret.is_empty()).then(|| Self { user: user.to_owned(), secret: secret.to_owned() })
    }

    /// Whether the login differs from the default that a client library sends unasked.
    fn is_deliberate(&self) -> bool {
        (self.user.as_str(), self.secret.as_str()) != DEFAULT_LOGIN
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn found(query: &str, header: Option<&str>) -> Option<TokenHash> {
        let mut headers = HeaderMap::new();
        if let Some(header) = header {
            headers.insert(AUTHORIZATION, HeaderValue::from_str(header).unwrap());
        }
        secret_hash(&headers, &RequestParameters::read(query))
    }

    fn basic(text: &str) -> String {
        format!("Basic {}", STANDARD.encode(text))
    }

    #[test]
    fn a_secret_is_found_in_every_form_and_whatever_the_user_is_called() {
        let secret = Some(token_hash("s3cret"));
        assert_eq!(found("u=user&p=s3cret&db=x", None), secret);
        assert_eq!(found("p=s3cret", None), secret);
        let one = basic("user:s3cret");
        let other = basic(":s3cret");
        for header in [
            "Token user:s3cret",
            "Token s3cret",
            "token  s3cret ",
            "Bearer s3cret",
            "BEARER s3cret",
            &one,
            &other,
        ] {
            assert_eq!(found("db=x", Some(header)), secret, "{header}");
        }
        // Only what is behind the first colon is the secret.
        assert_eq!(found("", Some(&basic("u:a:b"))), Some(token_hash("a:b")));
    }

    #[test]
    fn a_login_may_have_letters_outside_ascii_in_utf_8_or_latin_1() {
        for bytes in ["j\u{f6}rg:gr\u{fc}n\u{a0}".as_bytes(), b"j\xf6rg:gr\xfcn\xa0"] {
            let basic = format!("Basic {}", STANDARD.encode(bytes));
            for header in [[b"Token ", bytes].concat(), basic.into_bytes()] {
                let value = HeaderValue::from_bytes(&header).unwrap();
                let headers = HeaderMap::from_iter([(AUTHORIZATION, value)]);
                let PresentedLogin { user, secret } =
                    login(&headers, &RequestParameters::default()).unwrap();
                assert_eq!((&*user, &*secret), ("j\u{f6}rg", "gr\u{fc}n\u{a0}"));
            }
        }
    }

    #[test]
    fn the_url_comes_first_unless_nobody_meant_it() {
        assert_eq!(found("u=x&p=one", Some("Token two")), Some(token_hash("one")));
        for unset in ["", "u=x", "u=x&p=", "u=root&p=root"] {
            assert_eq!(found(unset, Some("Token two")), Some(token_hash("two")), "{unset}");
        }
        // What Vector sends.
        assert_eq!(found("u=x&p=one", Some("Token ")), Some(token_hash("one")));
    }

    #[test]
    fn what_nobody_meant_or_can_read_is_no_secret() {
        let unset = basic("root:root");
        let empty = basic("user:");
        for header in [
            "",
            "Token",
            "Token ",
            "Token user:",
            "Bearer ",
            "Basic",
            "Basic !!!!",
            "Basic dXNlcg==",
            "Digest username=x",
            "s3cret",
            &unset,
            &empty,
        ] {
            assert_eq!(found("db=x", Some(header)), None, "{header}");
        }
        assert_eq!(found("db=x", None), None);
        // Somebody may be called so, and mean it.
        assert_eq!(found("", Some(&basic("root:other"))), Some(token_hash("other")));
    }
}
