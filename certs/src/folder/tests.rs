//! Tests which changes to a directory of certificates take effect.

use std::fs;
use std::time::Duration;

use super::*;
use crate::{Authority, Config, Existing, Role, Roles};

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000))
}

struct Fixture {
    dir: tempfile::TempDir,
    ca: Authority,
    watched: Folder,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create(dir.path(), "prod", Config::default(), now(), Existing::Refuse)
            .unwrap();
        for name in ["n1", "n2"] {
            ca.issue_node(dir.path(), name, &[], now(), Existing::Refuse).unwrap();
        }
        let watched = Folder::open(&dir.path().join("n1"), now(), None).unwrap();
        Self { dir, ca, watched }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join("n1").join(name)
    }

    /// The error that the second of two polls reports.
    fn wrong(&mut self) -> LoadError {
        assert!(self.watched.changed(now()).unwrap().is_none());
        assert!(self.watched.in_doubt());
        let error = self.watched.changed(now()).unwrap_err();
        assert!(!self.watched.in_doubt());
        error
    }
}

#[test]
fn what_is_renewed_is_taken_once() {
    let mut fixture = Fixture::new();
    assert!(fixture.watched.changed(now()).unwrap().is_none());
    let old = fixture.watched.credentials().chain().to_vec();
    fixture.ca.renew(fixture.dir.path(), "n1", now()).unwrap();
    let new = fixture.watched.changed(now()).unwrap().expect("a new certificate");
    assert_ne!(new.chain(), &old[..]);
    assert_eq!(new.chain(), fixture.watched.credentials().chain());
    assert!(fixture.watched.changed(now()).unwrap().is_none());
}

/// Every prefix of every file, as a look in the middle of a copy would find it.
#[test]
fn half_of_a_renewal_changes_nothing_and_is_told_once() {
    let mut fixture = Fixture::new();
    let old = fixture.watched.credentials().chain().to_vec();
    let serial = fixture.ca.serial(fixture.dir.path(), "n2").unwrap();
    fixture.ca.revoke(fixture.dir.path(), &[serial], now()).unwrap();
    fixture.watched.changed(now()).unwrap().expect("a list");
    fixture.ca.renew(fixture.dir.path(), "n1", now()).unwrap();
    let names = [LEAF_KEY, LEAF_CERT, CA_CERT, CRL];
    let new = names.map(|name| fs::read(fixture.file(name)).unwrap());
    fixture.ca.issue_node(fixture.dir.path(), "n1", &[], now(), Existing::Replace).unwrap();
    fixture.watched.changed(now()).unwrap().expect("it is whole");
    let last = fixture.watched.credentials().chain().to_vec();
    assert_ne!(last, old);
    let mut told = 0;
    for (name, content) in names.iter().zip(&new) {
        for end in (0..content.len()).step_by(61) {
            fs::write(fixture.file(name), &content[..end]).unwrap();
            assert!(fixture.watched.changed(now()).unwrap().is_none(), "{name} to {end}");
            told += usize::from(fixture.watched.changed(now()).is_err());
            assert!(fixture.watched.changed(now()).unwrap().is_none(), "{name} to {end}");
            assert_eq!(fixture.watched.credentials().chain(), &last[..], "{name} to {end}");
        }
        fs::write(fixture.file(name), content).unwrap();
    }
    assert!(told > 20, "{told}");
    let taken = fixture.watched.changed(now()).unwrap().expect("it is whole again");
    assert_eq!(taken.chain(), fixture.watched.credentials().chain());
    assert_ne!(taken.chain(), &last[..]);
}

/// Each rename of a renewal, with a look after it.
#[test]
fn a_look_between_the_files_of_a_renewal_tells_nothing() {
    let mut fixture = Fixture::new();
    let names = [LEAF_KEY, LEAF_CERT];
    let old = names.map(|name| fs::read(fixture.file(name)).unwrap());
    fixture.ca.renew(fixture.dir.path(), "n1", now()).unwrap();
    let new = names.map(|name| fs::read(fixture.file(name)).unwrap());
    for (name, content) in names.iter().zip(&old) {
        fs::write(fixture.file(name), content).unwrap();
    }
    fixture.watched.changed(now()).unwrap().expect("the old ones again");
    fs::write(fixture.file(LEAF_KEY), &new[0]).unwrap();
    assert!(fixture.watched.changed(now()).unwrap().is_none());
    assert!(fixture.watched.in_doubt(), "worth another look soon");
    fs::write(fixture.file(LEAF_CERT), &new[1]).unwrap();
    assert!(fixture.watched.changed(now()).unwrap().is_some());
    assert!(!fixture.watched.in_doubt());
}

#[test]
fn a_list_that_disappears_forgets_nobody() {
    let mut fixture = Fixture::new();
    let serial = fixture.ca.serial(fixture.dir.path(), "n2").unwrap();
    fixture.ca.revoke(fixture.dir.path(), std::slice::from_ref(&serial), now()).unwrap();
    fixture.watched.changed(now()).unwrap().expect("a list");
    fs::remove_file(fixture.file(CRL)).unwrap();
    let still = fixture.watched.changed(now()).unwrap().expect("another state of the files");
    assert!(still.revocations().contains(&serial));
}

#[test]
fn whoever_is_revoked_is_out_even_if_the_rest_cannot_be_taken() {
    let mut fixture = Fixture::new();
    let serials = ["n1", "n2"].map(|name| fixture.ca.serial(fixture.dir.path(), name).unwrap());
    // A list signed by another CA is ignored.
    let other = Fixture::new();
    other.ca.revoke(other.dir.path(), &serials, now()).unwrap();
    fs::copy(other.dir.path().join(CRL), fixture.file(CRL)).unwrap();
    fixture.wrong();
    assert!(fixture.watched.revoked().is_none());

    // Its own certificate is on it, so the state as a whole is not taken.
    fixture.ca.revoke(fixture.dir.path(), &serials, now()).unwrap();
    assert!(fixture.watched.changed(now()).unwrap().is_none());
    let still = fixture.watched.revoked().expect("n2 is on it too, which counts at the first look");
    let error = fixture.watched.changed(now()).unwrap_err();
    assert!(matches!(error, LoadError::Revoked { .. }), "{error}");
    assert_eq!(still.identity().name(), "n1");
    assert!(serials.iter().all(|serial| still.revocations().contains(serial)));
    assert!(fixture.watched.revoked().is_none(), "nothing new");
}

#[test]
fn somebody_else_s_certificate_is_not_taken_but_other_roles_are() {
    let mut fixture = Fixture::new();
    for name in [LEAF_CERT, LEAF_KEY] {
        fs::copy(fixture.dir.path().join("n2").join(name), fixture.file(name)).unwrap();
    }
    let error = fixture.wrong();
    assert!(matches!(error, LoadError::OtherHolder { .. }), "{error}");
    assert_eq!(fixture.watched.credentials().identity().name(), "n1");

    let ca = &fixture.ca;
    let dir = fixture.dir.path();
    ca.issue_client(dir, "app", Roles::default(), now(), Existing::Refuse).unwrap();
    let mut app = Folder::open(&dir.join("app"), now(), None).unwrap();
    let admin = [Role::Admin].into_iter().collect();
    ca.issue_client(dir, "app", admin, now(), Existing::Replace).unwrap();
    let taken = app.changed(now()).unwrap().expect("other roles");
    assert!(taken.identity().permits(Role::Admin));
}

#[test]
fn what_is_not_valid_yet_is_taken_when_its_time_has_come() {
    let mut fixture = Fixture::new();
    let tomorrow = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000 + 86_400));
    fixture.ca.renew(fixture.dir.path(), "n1", tomorrow).unwrap();
    fixture.wrong();
    assert!(fixture.watched.changed(now()).unwrap().is_none());
    assert!(fixture.watched.changed(tomorrow).unwrap().is_some());
}
