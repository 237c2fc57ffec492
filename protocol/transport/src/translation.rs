//! Translates the addresses of nodes for a client that reaches them through a NAT, a tunnel or
//! published ports.
//!
//! Invariant: the dialler translates an address only in order to resolve it. The pool, the map and
//! all messages keep the advertised address, so a translated one never leaves this process. The
//! node that answers must still prove its identity.

use std::{collections::BTreeMap, env, fmt, net::SocketAddr, str::FromStr, sync::Arc};

use quorate_certs::advised::Advised;

/// The environment variable with a table.
#[doc(hidden)]
pub const VARIABLE: &str = "QUORATE_TRANSLATE";

type TranslateAddressFn = dyn Fn(&str) -> Option<String> + Send + Sync;

/// Tells a client where to dial a node that it cannot reach at its advertised address. The default
/// translates nothing.
///
/// Seeds are translated too, because those of an invitation are advertised addresses. Certificates
/// are checked as without a translation, so a wrong entry cannot lead to another node.
///
/// The text of a table is `ADVERTISED=REACHABLE,...`, with `HOST:PORT` on each side:
///
/// ```
/// use quorate_transport::translation::Translation;
///
/// let table: Translation = "10.0.0.1:7100=localhost:7101, 10.0.0.2:7100=localhost:7102".parse()?;
/// assert_eq!(table.of("10.0.0.2:7100").as_deref(), Some("localhost:7102"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
pub struct Translation(Option<Arc<TranslateAddressFn>>);

/// Why a table of addresses cannot be used.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct TranslationError {
    fault: String,
}

impl Advised for TranslationError {
    fn facts(&self) -> String {
        self.fault.clone()
    }

    fn remedy(&self) -> Option<String> {
        let remedy = "write ADVERTISED=REACHABLE once for each node, as in \
                      '10.0.0.1:7100=localhost:7101,10.0.0.2:7100=localhost:7102'";
        Some(remedy.to_owned())
    }
}

impl Translation {
    /// Translates by pairs of an advertised address, as `quorate status` shows it, and the address
    /// to dial in its place.
    ///
    /// # Errors
    /// If an address is not `HOST:PORT`, or an advertised address occurs twice.
    pub fn table(
        pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Result<Self, TranslationError> {
        let mut table = BTreeMap::new();
        for (advertised, reachable) in pairs {
            let advertised = advertised.as_ref();
            let reachable = reachable.as_ref();
            if table
                .insert(
                    canonical_address(checked_host_port(advertised)?),
                    checked_host_port(reachable)?.to_owned(),
                )
                .is_some()
            {
                return Err(TranslationError {
                    fault: format!("{advertised:?} is translated twice"),
                });
            }
        }
        Ok(Self::function(move |addr| table.get(&canonical_address(addr)).cloned()))
    }

    /// Translates by a function, which gets an advertised address or a seed. It returns the
    /// `HOST:PORT` to dial, or `None` to dial the address itself. The client calls it for every
    /// dial and for some errors, so it must not block.
    #[must_use]
    pub fn function(translate: impl Fn(&str) -> Option<String> + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(translate)))
    }

    /// Reads the table in `QUORATE_TRANSLATE`. Without that variable, nothing is translated.
    ///
    /// # Errors
    /// If the variable holds no table.
    pub fn from_env() -> Result<Self, TranslationError> {
        let table = env::var_os(VARIABLE).unwrap_or_default().to_string_lossy().parse::<Self>();
        table.map_err(|error| TranslationError { fault: format!("{VARIABLE}: {}", error.fault) })
    }

    /// The address that is dialled in place of `addr`, if there is one.
    #[must_use]
    pub fn of(&self, addr: &str) -> Option<String> {
        self.0.as_ref().and_then(|translate| translate(addr)).filter(|to| to != addr)
    }
}

impl FromStr for Translation {
    type Err = TranslationError;

    fn from_str(text: &str) -> Result<Self, TranslationError> {
        let mut pairs = Vec::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let Some((advertised, reachable)) = entry.split_once('=') else {
                return Err(TranslationError { fault: format!("{entry:?} has no '='") });
            };
            pairs.push((advertised.trim(), reachable.trim()));
        }
        Self::table(pairs)
    }
}

impl fmt::Debug for Translation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Translation").finish_non_exhaustive()
    }
}

/// Prints the same line as `{}`, so that a `main` that returns the error is readable.
impl fmt::Debug for TranslationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Refuses everything but `HOST:PORT`, such as a URL, or two entries that lack the comma between
/// them.
fn checked_host_port(addr: &str) -> Result<&str, TranslationError> {
    let is_in_name =
        |character: char| character.is_alphanumeric() || matches!(character, '.' | '-' | '_');
    let is_valid = addr.rsplit_once(':').is_some_and(|(host, port)| {
        let is_name = !host.is_empty() && host.chars().all(is_in_name);
        (is_name || addr.parse::<SocketAddr>().is_ok())
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if is_valid {
        Ok(addr)
    } else {
        Err(TranslationError { fault: format!("{addr:?} is not HOST:PORT") })
    }
}

/// The one spelling of an address by which a table finds it.
fn canonical_address(addr: &str) -> String {
    addr.parse::<SocketAddr>()
        .map_or_else(|_| addr.to_ascii_lowercase(), |parsed| parsed.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_finds_an_address_in_any_spelling_and_translates_it_once() {
        let table: Translation =
            " N1:7100 = n2:7100,n2:7100=[::1]:2, [fd00:0::3]:7100=gw:3,".parse().unwrap();
        assert_eq!(table.of("n1:7100").as_deref(), Some("n2:7100"));
        assert_eq!(table.of("N2:7100").as_deref(), Some("[::1]:2"));
        assert_eq!(table.of("[fd00::3]:7100").as_deref(), Some("gw:3"));
        assert_eq!(table.of("n1:7101"), None);
        assert_eq!("".parse::<Translation>().unwrap().of("n1:7100"), None);
    }

    #[test]
    fn a_mistyped_table_is_told_what_to_type() {
        for (text, fault) in [
            ("n1:7100", "\"n1:7100\" has no '='"),
            ("n1=gw:1", "\"n1\" is not HOST:PORT"),
            ("n1:7100=7101", "\"7101\" is not HOST:PORT"),
            ("n1:7100=gw:0", "\"gw:0\" is not HOST:PORT"),
            ("n1:7100=::1:7101", "\"::1:7101\" is not HOST:PORT"),
            ("n1:7100=udp://gw:1", "\"udp://gw:1\" is not HOST:PORT"),
            ("n1:7100=gw:1 n2:7100=gw:2", "\"gw:1 n2:7100=gw:2\" is not HOST:PORT"),
            ("n1:7100=gw:1,N1:7100=gw:2", "\"N1:7100\" is translated twice"),
        ] {
            let said = text.parse::<Translation>().unwrap_err().to_string();
            assert!(said.starts_with(fault) && said.contains("ADVERTISED=REACHABLE"), "{said}");
        }
    }
}
