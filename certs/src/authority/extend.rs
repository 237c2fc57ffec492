//! Removes the time limits from a CA, and from the certificates whose keys are stored beside the
//! CA's key.
//!
//! Expiry protects little there, because an attacker who can take those keys can take the CA's key
//! too. Without time limits, neither age nor a wrong clock stops the holders, and nothing needs
//! renewing while they run.
//!
//! Invariants: no key changes, so everything that the CA has signed stays valid, including its
//! revocation list. A holder keeps its serial number, so a revocation covers both its old and its
//! new certificate. Old and new files work together, and a second run finishes an interrupted one.

use std::path::{Path, PathBuf};

use rcgen::{SerialNumber, SubjectPublicKeyInfo};

use super::{
    Authority, CA_CERT, IssueError, LEAF_CERT, leaf_params, renew::additional, rollover::section,
    root_params, serial,
};
use crate::{
    identity::{Identity, Kind, parse_der},
    load::read_certificates,
    publish::{Existing, NewFile, publish},
    revocation::Serial,
    validity::Validity,
};

impl Authority {
    /// Extends the CA in `dir`, and the certificates of these names in these directories. Returns
    /// whether a file has changed. It passes over a CA that another tool has made, and over
    /// certificates that are unreadable or of another CA or name.
    ///
    /// # Errors
    /// A file cannot be written.
    #[doc(hidden)]
    pub fn extend(self, dir: &Path, holders: &[(String, PathBuf)]) -> Result<bool, IssueError> {
        let Some(root) = self.extended_root()? else { return Ok(false) };
        let mut has_changed = self.replace_root(dir, &root)?;
        for (name, own) in holders {
            has_changed |= self.replace_root(own, &root)?;
            has_changed |= self.replace_root(&dir.join(name), &root)?;
            has_changed |= self.extend_leaf(dir, name, own)?;
        }
        Ok(has_changed)
    }

    /// The text of this CA's certificate without dates, if that can stand in for the present one.
    fn extended_root(&self) -> Result<Option<String>, IssueError> {
        let Some((at, old)) = self.roots.iter().enumerate().rfind(|(_, root)| self.is(root)) else {
            return Ok(None);
        };
        if self.validity == Validity::ALWAYS {
            return Ok(section(&self.pem, at));
        }
        let mut params = root_params(&self.cluster, Validity::ALWAYS)?;
        // A browser may refuse to store two certificates with one number.
        params.serial_number = Some(serial()?);
        let signed = params.self_signed(self.issuer.key())?;
        let old = parse_der(old)?;
        let new = parse_der(signed.der())?;
        let is_same = old.subject().as_raw() == new.subject().as_raw()
            && old
                .extensions()
                .iter()
                .map(|extension| extension.value)
                .eq(new.extensions().iter().map(|extension| extension.value));
        Ok(is_same.then(|| signed.pem()))
    }

    /// Replaces this CA in `dir/ca.crt`, and keeps the other CAs there.
    fn replace_root(&self, dir: &Path, new: &str) -> Result<bool, IssueError> {
        let Ok((roots, text)) = read_certificates(&dir.join(CA_CERT), &String::new) else {
            return Ok(false);
        };
        if !roots.iter().any(|root| self.is(root) && has_dates(root)) {
            return Ok(false);
        }
        let sections = roots.iter().enumerate();
        let sections = sections.filter_map(|(at, root)| {
            if self.is(root) { Some(new.to_owned()) } else { section(&text, at) }
        });
        let bundle: String = sections.collect();
        publish(dir, &[NewFile::public(CA_CERT, &bundle)], Existing::Replace)?;
        Ok(true)
    }

    /// Signs the certificate in `own` again, and replaces the CA's record of it too.
    fn extend_leaf(&self, dir: &Path, name: &str, own: &Path) -> Result<bool, IssueError> {
        let (chain, _) = read_certificates(&own.join(LEAF_CERT), &String::new).unwrap_or_default();
        let Some(leaf) = chain.first().filter(|leaf| has_dates(leaf) && self.has_signed(leaf))
        else {
            return Ok(false);
        };
        let old = parse_der(leaf)?;
        let identity = Identity::from_certificate(leaf)?;
        let template = match &identity.kind {
            _ if identity.name() != name => return Ok(false),
            Kind::Node { .. } => self.node(name, &additional(&old))?,
            Kind::Client { roles, .. } => self.client(name, *roles)?,
        };
        let number = Serial::new(old.raw_serial());
        let params =
            leaf_params(template, Validity::ALWAYS, SerialNumber::from_slice(number.bytes()))?;
        let text = params
            .signed_by(&SubjectPublicKeyInfo::from_der(old.public_key().raw)?, &self.issuer)?
            .pem();
        let files = [NewFile::public(LEAF_CERT, &text)];
        if dir.join(name) != own && self.serial(dir, name).is_ok_and(|recorded| recorded == number)
        {
            publish(&dir.join(name), &files, Existing::Replace)?;
        }
        publish(own, &files, Existing::Replace)?;
        Ok(true)
    }
}

fn has_dates(certificate: &[u8]) -> bool {
    parse_der(certificate).is_ok_and(|parsed| Validity::of(&parsed) != Validity::ALWAYS)
}
