//! Generates private keys.
//!
//! Invariant: every key that this crate writes is PKCS #8 version 1. Version 2 adds the public key, and OpenSSL 3.0
//! cannot load it, nor can the languages that use OpenSSL. Earlier releases wrote version 2, so both are read.

use aws_lc_rs::signature::Ed25519KeyPair;
use rcgen::{Error, KeyPair, PKCS_ED25519};

/// A new Ed25519 key.
pub(crate) fn generate() -> Result<KeyPair, Error> {
    version_1(&KeyPair::generate_for(&PKCS_ED25519)?)
}

/// The same Ed25519 key, encoded as version 1. Fails for a key of another algorithm.
pub(crate) fn version_1(key: &KeyPair) -> Result<KeyPair, Error> {
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.serialized_der());
    let der = pair.ok().and_then(|pair| pair.to_pkcs8v1().ok());
    let der = der.ok_or(Error::CouldNotParseKeyPair)?;
    KeyPair::from_pkcs8_der_and_sign_algo(&der.as_ref().into(), &PKCS_ED25519)
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use rustls_pki_types::{PrivatePkcs8KeyDer, UnixTime, pem::PemObject};

    use super::*;
    use crate::{Authority, Config, Credentials, Existing, Role, request};

    /// What RFC 8410 puts before the 32 bytes of an Ed25519 key in version 1.
    const VERSION_1: [u8; 16] =
        [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

    fn der(file: &Path) -> Vec<u8> {
        PrivatePkcs8KeyDer::from_pem_file(file).unwrap().secret_pkcs8_der().to_vec()
    }

    fn is_version_1(file: &Path) -> bool {
        der(file).strip_prefix(&VERSION_1).is_some_and(|seed| seed.len() == 32)
    }

    /// Rewrites a key file as earlier releases wrote it.
    fn make_version_2(file: &Path) {
        let old = Ed25519KeyPair::from_pkcs8(&der(file)).unwrap().to_pkcs8().unwrap();
        fs::write(file, KeyPair::try_from(old.as_ref()).unwrap().serialize_pem()).unwrap();
        assert!(!is_version_1(file));
    }

    fn authority(dir: &Path) -> Authority {
        Authority::create(dir, "c", Config::default(), UnixTime::now(), Existing::Refuse).unwrap()
    }

    #[test]
    fn every_key_file_is_written_as_version_1() {
        let (dir, now) = (tempfile::tempdir().unwrap(), UnixTime::now());
        let dir = dir.path();
        let ca = authority(dir);
        ca.issue_node(dir, "n1", &[], now, Existing::Refuse).unwrap();
        ca.issue_client(dir, "app", Role::Write.into(), now, Existing::Refuse).unwrap();
        request(dir, "n2", &[], Existing::Refuse).unwrap();
        for file in ["ca.key", "n1/tls.key", "app/tls.key", "n2/tls.key"] {
            assert!(is_version_1(&dir.join(file)), "{file}");
        }
        ca.roll_over(dir, now).unwrap();
        assert!(is_version_1(&dir.join("ca.key")));
    }

    #[test]
    fn keys_of_version_2_load_and_a_renewal_rewrites_them() {
        let (dir, now) = (tempfile::tempdir().unwrap(), UnixTime::now());
        let dir = dir.path();
        let node = authority(dir).issue_node(dir, "n1", &[], now, Existing::Refuse).unwrap();
        let files = [dir.join("ca.key"), node.join("tls.key")];
        let ca_key = der(&files[0]);
        files.iter().for_each(|file| make_version_2(file));
        Credentials::load(&node, now).unwrap();
        Authority::open(dir, Config::default()).unwrap().renew(dir, "n1", now).unwrap();
        assert!(files.iter().all(|file| is_version_1(file)));
        assert_eq!(der(&files[0]), ca_key, "the CA keeps its key");
        Credentials::load(&node, now).unwrap();
    }
}
