//! Reads the URL of an InfluxDB server.
//!
//! Invariant: an error never repeats the URL, which may have a password.

use hyper::Uri;
use percent_encoding::percent_decode_str;
use quorate_influxql::admin::DestinationUrl;

/// The parts of a URL. It has no `Debug`, because of the password.
pub(crate) struct InfluxAddress {
    pub(crate) is_https: bool,
    /// The host and the port as the URL spells them.
    pub(crate) authority: String,
    /// A name or an IP address, without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The path before `/query`, without a final slash. A proxy may need one.
    pub(crate) path: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
}

impl InfluxAddress {
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        Self::parse_components(url).ok_or_else(|| {
            "the URL must have the form http://HOST:8086 or https://HOST:8086, without \
             parameters; INFLUX_USERNAME and INFLUX_PASSWORD give the credentials"
                .to_owned()
        })
    }

    fn parse_components(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        // The credentials are split off by hand, because a password may contain characters such as
        // `/`, `?` or `#` unescaped. A URL library would end the authority there.
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| {
            (!text.is_empty()).then(|| percent_decode_str(text).decode_utf8_lossy().into_owned())
        };
        let url = format!("{}://{rest}", scheme.to_ascii_lowercase());
        let url = DestinationUrl::parse(&url).ok()?;
        let is_sendable = format!("{}/", url.path).parse::<Uri>().is_ok();
        (url.scheme != "udp" && url.parameters.is_empty() && is_sendable).then(|| Self {
            is_https: url.scheme == "https",
            authority: url.authority.to_owned(),
            host: url.host.to_owned(),
            port: url.port,
            path: url.path.trim_end_matches('/').to_owned(),
            user: decode(user),
            password: decode(password),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read() {
        let address = InfluxAddress::parse("HTTPS://me:a/b@c#%25@[::1]/influx/").unwrap();
        assert_eq!((address.is_https, address.host.as_str(), address.port), (true, "::1", 443));
        assert_eq!((address.authority.as_str(), address.path.as_str()), ("[::1]", "/influx"));
        assert_eq!(address.password.as_deref(), Some("a/b@c#%"));
        let address = InfluxAddress::parse("http://db:8086").unwrap();
        assert_eq!((address.port, address.path.as_str(), address.user), (8086, "", None));
    }

    #[test]
    fn a_wrong_url_is_not_repeated() {
        let hosts = ["db:99999", "db/?u=me&p=secret", "", ":8086", "me:secret", "db/a b"];
        let urls = hosts.map(|host| format!("http://{host}"));
        for url in
            urls.iter().map(String::as_str).chain(["me:secret@db:8086", "ftp://db", "udp://db:1"])
        {
            assert!(!InfluxAddress::parse(url).err().unwrap().contains("secret"), "{url}");
        }
    }
}
