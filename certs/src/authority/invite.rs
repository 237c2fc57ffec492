//! Creates invitations, and installs them as directories of certificates.
//!
//! Invariants: the CA's directory keeps the certificate of an invitation, so that it can be renewed
//! and revoked, but never keeps its key. Installing an invitation never replaces a certificate from
//! another CA.

use std::path::Path;

use super::{Authority, CA_CERT, IssueError, LEAF_CERT, LEAF_KEY};
use crate::{
    Bearer, Invitation, UnixTime,
    identity::{parse_der, valid_name},
    invitation::certificates,
    load::read_certificates,
    publish::{Existing, NewFile, publish},
};

impl Authority {
    /// Makes a key and a certificate for a node or a client, and records the certificate as
    /// `dir/name/tls.crt`. The caller adds the addresses.
    ///
    /// # Errors
    /// A name that `dir` has for another kind of holder, or with its key; as [`Self::issue_node`].
    #[doc(hidden)]
    pub fn invite(
        &self,
        dir: &Path,
        name: &str,
        (bearer, sans): (Bearer, &[String]),
        now: UnixTime,
    ) -> Result<Invitation, IssueError> {
        let own = dir.join(valid_name(name)?);
        let is_other = |holder: super::renew::CertificateHolder| {
            holder.identity.is_node() != (bearer == Bearer::Node)
        };
        if own.join(LEAF_KEY).exists() || self.holder(dir, name).is_ok_and(is_other) {
            return Err(IssueError::NameTaken(own));
        }
        let leaf = match bearer {
            Bearer::Node => self.sign_node(name, sans, now)?,
            Bearer::Client(roles) => self.sign_client(name, roles, now)?,
        };
        let certificate = leaf.certificate.pem();
        let key = leaf.key.serialize_pem();
        self.place(dir, name, None, &certificate, Existing::Replace)?;
        Ok(Invitation {
            seeds: Vec::new(),
            advertise: None,
            ca: self.pem.clone(),
            certificate,
            key,
            file: None,
        })
    }
}

impl Invitation {
    /// Writes `dir/{ca.crt,tls.crt,tls.key}`, in the place of earlier files of the same CA.
    ///
    /// # Errors
    /// Files of another CA, or an I/O error.
    pub fn install(&self, dir: &Path) -> Result<(), IssueError> {
        if let Ok((trusted, _)) = read_certificates(&dir.join(CA_CERT), &String::new)
            && !certificates(&self.ca)
                .iter()
                .any(|root| trusted.iter().any(|known| key_of(known) == key_of(root)))
        {
            return Err(IssueError::OtherAuthority(dir.to_owned()));
        }
        let files = [
            NewFile::secret(LEAF_KEY, &self.key),
            NewFile::public(LEAF_CERT, &self.certificate),
            NewFile::public(CA_CERT, &self.ca),
        ];
        Ok(publish(dir, &files, Existing::Replace)?)
    }
}

/// The public key of a CA, which stays when the CA is extended.
fn key_of(root: &[u8]) -> Option<Vec<u8>> {
    Some(parse_der(root).ok()?.public_key().raw.to_vec())
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use super::*;
    use crate::{Config, Credentials, Roles};

    fn invite(pki: &Path, bearer: Bearer) -> Result<Invitation, IssueError> {
        let config = Config::default();
        let now = UnixTime::now();
        let ca = Authority::open(pki, config.clone());
        let ca = ca.or_else(|_| Authority::create(pki, "c", config, now, Existing::Refuse))?;
        let mut invitation = ca.invite(pki, "n2", (bearer, &[]), now)?;
        invitation.seeds = vec!["[::1]:7100".to_owned()];
        Ok(invitation)
    }

    #[test]
    fn an_invitation_survives_mail_and_editors_and_any_damage_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        let line = invite(root.path(), Bearer::Node).unwrap().reveal();

        let wrapped = line.as_bytes().chunks(70).collect::<Vec<_>>().join(&b"\r\n "[..]);
        let wide =
            format!("\u{feff}{line}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let noted = [b"warning: a\r\n", &wrapped[..], b"\r\nnote: secret\r\nbye\r\n"].concat();
        assert!(Invitation::parse(format!("{line}\n{line}\n").as_bytes()).is_err());
        for saved in [wrapped, wide, noted, format!("\u{feff}{line}\n").into_bytes()] {
            assert_eq!(Invitation::parse(&saved).unwrap().reveal(), line);
        }

        for at in 0..line.len() {
            let mut changed = line.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            assert!(
                Invitation::parse(&changed).is_err() && Invitation::parse(&changed[..at]).is_err(),
                "{at}"
            );
        }

        let invitation = Invitation::parse(line.as_bytes()).unwrap();
        assert_eq!(invitation.credentials(UnixTime::now()).unwrap().identity().name(), "n2");
        let late = UnixTime::since_unix_epoch(Duration::from_secs(1 << 33));
        assert!(invitation.credentials(late).unwrap_err().to_string().contains("expired"));
        let early = UnixTime::since_unix_epoch(Duration::from_secs(86_400));
        assert!(invitation.credentials(early).unwrap_err().to_string().contains("is 1970-01-02T"));

        let mistaken = Invitation::read(Path::new(&line)).unwrap_err();
        assert!(
            !format!("{invitation:?} {mistaken}").contains("PRIVATE")
                && mistaken.to_string().len() < 200
        );
    }

    #[test]
    fn an_invitation_replaces_only_certificates_of_its_ca_and_leaves_no_key_there() {
        let root = tempfile::tempdir().unwrap();
        let [pki, other, host] = ["pki", "other", "host"].map(|name| root.path().join(name));
        for _ in 0..2 {
            invite(&pki, Bearer::Node).unwrap().install(&host).unwrap();
        }
        assert_eq!(fs::read_dir(pki.join("n2")).unwrap().count(), 2);
        assert!(invite(&other, Bearer::Node).unwrap().install(&host).is_err());
        assert!(invite(&pki, Bearer::Client(Roles::default())).is_err());
        assert_eq!(
            fs::read(host.join(LEAF_CERT)).unwrap(),
            fs::read(pki.join("n2/tls.crt")).unwrap()
        );
        Credentials::load(&host, UnixTime::now()).unwrap();
    }
}
