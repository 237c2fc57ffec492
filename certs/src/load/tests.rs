//! Every way in which a directory of certificates can be wrong, each with its own answer.

use std::time::Duration;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};

use super::*;
use crate::{Authority, Config, Existing, Role, Roles};

const NOW_S: u64 = 1_800_000_000;

fn at(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

fn now() -> UnixTime {
    at(NOW_S)
}

struct Fixture {
    dir: tempfile::TempDir,
    ca: Authority,
}

impl Fixture {
    fn new(cluster: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::default();
        let ca = Authority::create(dir.path(), cluster, config, now(), Existing::Refuse).unwrap();
        ca.issue_node(dir.path(), "n1", &[], now(), Existing::Refuse).unwrap();
        Self { dir, ca }
    }

    fn node(&self) -> PathBuf {
        self.dir.path().join("n1")
    }

    fn load_at(&self, now: UnixTime) -> Result<Credentials, LoadError> {
        Credentials::load(&self.node(), now)
    }

    /// The error, whose message must be one line.
    fn refused(&self) -> LoadError {
        let error = self.load_at(now()).unwrap_err();
        assert_eq!(error.to_string().lines().count(), 1, "{error}");
        error
    }

    fn replace(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.node().join(name), content).unwrap();
    }

    fn take(&self, name: &str, other: &Self) {
        fs::copy(other.node().join(name), self.node().join(name)).unwrap();
    }
}

#[test]
fn a_missing_file_says_which_and_how_to_make_it() {
    for name in [CA_CERT, LEAF_CERT, LEAF_KEY] {
        let fixture = Fixture::new("c");
        fs::remove_file(fixture.node().join(name)).unwrap();
        let error = fixture.refused();
        let dir = fixture.dir.path();
        let node = fixture.node();
        assert!(matches!(error, LoadError::Missing { .. }));
        let advice = match name {
            CA_CERT => "copy ca.crt from the CA's directory, or from any node".to_owned(),
            _ => format!(
                "run 'quorate certs node --dir {} --name n1 --force' (or 'certs client')",
                dir.display()
            ),
        };
        assert_eq!(error.to_string(), format!("missing {}/{name}; help: {advice}", node.display()));
    }
    let host = tempfile::tempdir().unwrap();
    let requested = crate::request(host.path(), "ops", &[], Existing::Refuse).unwrap();
    let advice = Credentials::load(&requested, now()).unwrap_err().to_string();
    assert!(advice.contains("copy ops/tls.crt and ops/ca.crt"), "{advice}");
    let nowhere = Credentials::load(Path::new("nowhere"), now()).unwrap_err();
    assert_eq!(
        nowhere.to_string(),
        "missing nowhere/ca.crt; help: check the path, because there is no such directory; \
         'quorate certs --help' shows how to make one"
    );
}

#[test]
fn the_directory_of_the_ca_is_told_apart() {
    let fixture = Fixture::new("c");
    let error = Credentials::load(fixture.dir.path(), now()).unwrap_err();
    assert!(error.to_string().contains("/NAME"), "{error}");
}

#[test]
fn garbage_is_refused_by_file() {
    let long = vec![b'x'; 1024 * 1024 + 1];
    let der = "-----BEGIN CERTIFICATE-----\nMAMCAQA=\n-----END CERTIFICATE-----\n";
    let contents: [&[u8]; 8] = [
        b"",
        b"\0\xff\xfe",
        b"not PEM at all\n",
        b"-----BEGIN CERTIFICATE-----\n",
        b"-----BEGIN CERTIFICATE-----\n!!!!\n-----END CERTIFICATE-----\n",
        b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        der.as_bytes(),
        &long,
    ];
    for name in [CA_CERT, LEAF_CERT, LEAF_KEY] {
        for content in contents {
            let fixture = Fixture::new("c");
            fixture.replace(name, content);
            let error = fixture.refused();
            assert!(
                matches!(&error, LoadError::Damaged { file, .. } if file.ends_with(name)),
                "{error}"
            );
        }
        let fixture = Fixture::new("c");
        fs::remove_file(fixture.node().join(name)).unwrap();
        fs::create_dir(fixture.node().join(name)).unwrap();
        assert!(matches!(fixture.refused(), LoadError::Damaged { .. }));
    }
}

#[test]
fn a_cut_or_flipped_certificate_never_panics() {
    let fixture = Fixture::new("c");
    let good = fixture.load_at(now()).unwrap();
    let der = good.chain()[0].to_vec();
    for i in 0..der.len() {
        let _ = describe_and_identify(&der[..i]);
        for bit in [0x01, 0x80] {
            let mut flipped = der.clone();
            flipped[i] ^= bit;
            let _ = describe_and_identify(&flipped);
        }
    }
    assert!(describe_and_identify(&der));
}

fn describe_and_identify(der: &[u8]) -> bool {
    let der = CertificateDer::from(der);
    crate::describe(&der, now()).is_ok() && Identity::from_certificate(&der).is_ok()
}

#[test]
fn too_many_certificates_are_refused() {
    let fixture = Fixture::new("c");
    let one = fs::read_to_string(fixture.node().join(CA_CERT)).unwrap();
    fixture.replace(CA_CERT, one.repeat(MAX_CERTIFICATES));
    fixture.load_at(now()).unwrap();
    fixture.replace(CA_CERT, one.repeat(MAX_CERTIFICATES + 1));
    assert!(matches!(fixture.refused(), LoadError::Damaged { .. }));
}

#[test]
fn a_key_beside_a_certificate_in_one_file_is_refused() {
    let fixture = Fixture::new("c");
    let ca = fs::read_to_string(fixture.dir.path().join(CA_CERT)).unwrap();
    let key = fs::read_to_string(fixture.dir.path().join(CA_KEY)).unwrap();
    fixture.replace(CA_CERT, ca + &key);
    assert!(matches!(fixture.refused(), LoadError::Damaged { .. }));
}

#[test]
fn the_key_of_another_certificate_is_refused() {
    let fixture = Fixture::new("c");
    let other = Fixture::new("c");
    fixture.take(LEAF_KEY, &other);
    let error = fixture.refused();
    assert!(matches!(error, LoadError::KeyMismatch { .. }), "{error}");
    assert!(error.to_string().contains("--name n1 --force"), "{error}");
}

#[test]
fn another_ca_is_refused_whatever_its_name() {
    let fixture = Fixture::new("c");
    let namesake = Fixture::new("c");
    let stranger = Fixture::new("d");
    fixture.take(CA_CERT, &namesake);
    assert!(matches!(fixture.refused(), LoadError::OtherAuthority { .. }));
    fixture.take(CA_CERT, &stranger);
    let error = fixture.refused();
    assert!(matches!(&error, LoadError::OtherCluster { cluster, .. } if cluster == "d"), "{error}");
}

#[test]
fn a_leaf_is_not_a_ca() {
    let fixture = Fixture::new("c");
    fs::copy(fixture.node().join(LEAF_CERT), fixture.node().join(CA_CERT)).unwrap();
    assert!(matches!(fixture.refused(), LoadError::NotAnAuthority { .. }));
}

#[test]
fn the_wrong_time_is_said_with_its_date() {
    let fixture = Fixture::new("c");
    let year = 365 * 24 * 3600;
    fixture.load_at(at(NOW_S + year)).unwrap();
    let expired = fixture.load_at(at(NOW_S + year + 1)).unwrap_err();
    assert!(matches!(expired, LoadError::Expired { .. }));
    let text = expired.to_string();
    assert!(text.contains("tls.crt expired on 2028-01-15T08:00:00Z"), "{text}");
    assert!(text.contains("quorate certs node --dir"), "{text}");

    fixture.load_at(at(NOW_S - 3600)).unwrap();
    let early = fixture.load_at(at(NOW_S - 3601)).unwrap_err();
    assert!(matches!(early, LoadError::NotYetValid { .. }), "{early}");
}

#[test]
fn the_hint_for_a_client_keeps_its_roles() {
    let fixture = Fixture::new("c");
    let roles: Roles = [Role::Admin, Role::Read].into_iter().collect();
    let path =
        fixture.ca.issue_client(fixture.dir.path(), "app", roles, now(), Existing::Refuse).unwrap();
    let error = Credentials::load(&path, at(NOW_S * 2)).unwrap_err();
    assert!(error.to_string().ends_with("--name app --role admin --role read --force'"), "{error}");
}

#[test]
fn an_expired_root_beside_a_valid_one_is_left_out() {
    let fixture = Fixture::new("c");
    let short = Config { ca_validity_days: 1, ..Config::default() };
    let old = tempfile::tempdir().unwrap();
    let then = at(NOW_S - 30 * 24 * 3600);
    Authority::create(old.path(), "c", short, then, Existing::Refuse).unwrap();
    let old = fs::read_to_string(old.path().join(CA_CERT)).unwrap();
    let both = old.clone() + &fs::read_to_string(fixture.node().join(CA_CERT)).unwrap();
    fixture.replace(CA_CERT, both);
    fixture.load_at(now()).unwrap();
    fixture.replace(CA_CERT, old);
    let error = fixture.refused();
    assert!(
        matches!(&error, LoadError::Expired { file, .. } if file.ends_with(CA_CERT)),
        "{error}"
    );
}

/// A leaf that `Authority` would never make, signed by its key.
fn odd_leaf(fixture: &Fixture, change: impl FnOnce(&mut CertificateParams)) {
    let ca = authority(fixture.dir.path()).unwrap();
    let signer = KeyPair::try_from(&ca.key).unwrap();
    let issuer = Issuer::from_ca_cert_der(&ca.certificate, signer).unwrap();
    let mut params = CertificateParams::new(vec!["quorate-node".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "n1");
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let leaf = params.signed_by(&key, &issuer).unwrap();
    fixture.replace(LEAF_CERT, leaf.pem());
    fixture.replace(LEAF_KEY, key.serialize_pem());
}

fn uri(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}

#[test]
fn identities_of_other_tools_are_accepted_if_they_follow_the_rules_and_refused_if_not() {
    let fixture = Fixture::new("c");
    odd_leaf(&fixture, |p| p.subject_alt_names.push(uri("spiffe://c/node/n9")));
    assert_eq!(fixture.load_at(now()).unwrap().identity().name(), "n9");

    odd_leaf(&fixture, |_| ());
    assert!(matches!(
        fixture.refused(),
        LoadError::Identity { source: IdentityError::UriCount(0), .. }
    ));
    odd_leaf(&fixture, |p| {
        let two = [uri("spiffe://c/node/n1"), uri("spiffe://c/node/n2")];
        p.subject_alt_names.extend(two);
    });
    assert!(matches!(
        fixture.refused(),
        LoadError::Identity { source: IdentityError::UriCount(2), .. }
    ));
    odd_leaf(&fixture, |p| p.subject_alt_names.push(uri("https://c/node/n1")));
    assert!(matches!(fixture.refused(), LoadError::Identity { .. }));
    odd_leaf(&fixture, |p| p.subject_alt_names.push(uri("spiffe://d/node/n1")));
    assert!(matches!(fixture.refused(), LoadError::OtherCluster { .. }));
}

#[test]
fn a_node_that_may_not_serve_is_refused() {
    let fixture = Fixture::new("c");
    odd_leaf(&fixture, |p| {
        p.subject_alt_names.push(uri("spiffe://c/node/n1"));
        p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    assert!(matches!(fixture.refused(), LoadError::NotAccepted { .. }));
    odd_leaf(&fixture, |p| {
        p.subject_alt_names = vec![uri("spiffe://c/node/n1")];
    });
    let error = fixture.refused();
    assert!(matches!(error, LoadError::NotAccepted { .. }));
    assert!(error.to_string().contains("quorate-node"), "{error}");
}
