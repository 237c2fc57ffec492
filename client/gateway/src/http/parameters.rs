//! The parameters of a request, from its URL and from a form in its body.
//!
//! Invariant: parameters may hold passwords, so no type here can be printed.

use std::sync::Arc;

use percent_encoding::percent_decode_str;

use super::{
    memory_budget::{MemoryBudget, MemoryBudgetShare},
    refusal::HttpRefusal,
};

/// The most bytes of a form or a query string. A query and its bound values have 1 MiB each, and a
/// byte can be encoded as three.
pub(crate) const MAX_ENCODED_BYTES: usize = (6 << 20) + (64 << 10);
/// The most parameters that are read; no client sends as many.
const MAX_PARAMETERS: usize = 64;

/// Decoded names and values. An empty parameter counts as absent, because some clients always send
/// every parameter.
#[derive(Clone, Default)]
pub(crate) struct RequestParameters {
    pairs: Vec<Arc<(String, String)>>,
    /// The memory reserved for parameters from a long URL or a form. Clones share it, as they share
    /// the texts.
    shares: Vec<Arc<MemoryBudgetShare>>,
}

impl RequestParameters {
    /// Parses the query string of a URL, or a form.
    pub(crate) fn read(encoded: &str) -> Self {
        let mut all = Self::default();
        all.add(encoded);
        all
    }

    /// Adds the parameters of a form. Earlier parameters, such as the URL's, take precedence.
    pub(crate) fn add(&mut self, encoded: &str) {
        let capacity = MAX_PARAMETERS.saturating_sub(self.pairs.len());
        let pairs = encoded.split('&').filter(|pair| !pair.is_empty()).take(capacity);
        self.pairs.extend(pairs.map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Arc::new((decode(name), decode(value)))
        }));
    }

    /// Adds the parameters of a multipart form with the content type `kind`. Returns `None` if the
    /// form is malformed.
    pub(crate) fn add_multipart(&mut self, kind: &str, form: &str) -> Option<()> {
        let delimiter = format!("\r\n--{}", attribute(kind, "boundary")?);
        // The first delimiter needs no line break before it.
        let form = format!("\r\n{form}");
        let (parts, _) = form.split_once(&format!("{delimiter}--"))?;
        for part in
            parts.split(&delimiter).skip(1).take(MAX_PARAMETERS.saturating_sub(self.pairs.len()))
        {
            let (head, value) = part.split_once("\r\n\r\n")?;
            let mut headers = head.lines().filter_map(|line| line.split_once(':'));
            let (_, about) =
                headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
            self.pairs.push(Arc::new((attribute(about, "name")?.to_owned(), value.to_owned())));
        }
        Some(())
    }

    /// Adds the parameters of `encoded` by calling `add`, and reserves their memory.
    pub(crate) fn add_counted<T>(
        &mut self,
        encoded: &str,
        memory_budget: &MemoryBudget,
        add: impl FnOnce(&mut Self, &str) -> T,
    ) -> Result<T, HttpRefusal> {
        let mut share = memory_budget.share();
        let before = self.pairs.len();
        share.grow(decoded_length(encoded))?;
        let added = add(self, encoded);
        share.set(
            self.pairs[before..].iter().map(|pair| pair.0.capacity() + pair.1.capacity()).sum(),
        )?;
        self.shares.push(Arc::new(share));
        Ok(added)
    }

    /// The first value of this name that is not empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let values = self.pairs.iter().filter(|pair| pair.0 == name);
        values.map(|pair| pair.1.as_str()).find(|value| !value.is_empty())
    }
}

/// The value of `name=value` behind a semicolon in a header, without its quotes.
fn attribute<'h>(header: &'h str, name: &str) -> Option<&'h str> {
    let mut pairs = header.split(';').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

/// Decodes percent-encoding, and `+` as a space. An invalid escape stays as it is.
///
/// `form_urlencoded` would allocate a long text twice, and more than `add_counted` has reserved. So
/// this fills one buffer of the decoded length.
fn decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(decoded_length(text));
    for (index, piece) in text.split('+').enumerate() {
        if index > 0 {
            bytes.push(b' ');
        }
        for byte in percent_decode_str(piece) {
            bytes.push(byte);
        }
    }

    String::from_utf8_lossy_owned(bytes)
}

/// The length of a text after it is decoded, if its encoding is valid.
fn decoded_length(text: &str) -> usize {
    text.len().saturating_sub(2 * text.bytes().filter(|byte| *byte == b'%').count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_empty_ones_are_absent() {
        let all =
            RequestParameters::read("db=a%20b+c&rp=&precision=s&x&q=100%&u=%C3%A4%zz&db=second");
        assert_eq!(all.get("db"), Some("a b c"));
        assert_eq!((all.get("rp"), all.get("x"), all.get("nothing")), (None, None, None));
        assert_eq!((all.get("q"), all.get("u")), (Some("100%"), Some("ä%zz")));
    }

    #[test]
    fn a_form_adds_to_the_url_and_does_not_replace_it() {
        let mut all = RequestParameters::read("db=url&epoch=");
        all.add("db=form&q=SHOW+DATABASES&epoch=ms");
        assert_eq!((all.get("db"), all.get("epoch")), (Some("url"), Some("ms")));
        assert_eq!(all.get("q"), Some("SHOW DATABASES"));
    }

    #[test]
    fn what_nobody_needs_takes_no_memory() {
        let all = RequestParameters::read(&"a=1&".repeat(100_000));
        assert_eq!(all.pairs.len(), MAX_PARAMETERS);
    }
}
