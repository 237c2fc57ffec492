//! Creates and renews the certificates of `quorate dev`, in an ordinary CA directory.
//!
//! Invariants: every step can be repeated, so an interrupted start leaves nothing to clean up. A CA
//! that is still valid is never replaced, because the user may have issued further certificates
//! with it.

use std::{fs, path::Path, time::Duration};

use quorate_certs::{
    Authority, Config, Credentials, Existing, IssueError, Role, UnixTime,
    files::{CA_CERT, LEAF_KEY},
    show,
};

use crate::{children::node_name, fail::Fail};

/// The name of the client that the gateway and other commands act as.
pub(super) const ADMIN: &str = "admin";
/// The name of the cluster.
const CLUSTER_NAME: &str = "dev";
/// A certificate is renewed this long before it expires, which is well before nodes and clients
/// warn about it.
const RENEW_BEFORE: Duration = Duration::from_hours(90 * 24);

/// Makes sure that the CA, the first `nodes` nodes and the client have valid certificates.
pub(super) fn ensure(pki: &Path, nodes: usize, now: UnixTime) -> Result<(), Fail> {
    let names = (0..nodes).map(node_name).chain([ADMIN.to_owned()]);
    let holders: Vec<_> = names.map(|name| (name.clone(), pki.join(name))).collect();
    // Without the CA's key, the certificates work until they end.
    let extend =
        || drop(Authority::open(pki, Config::default()).and_then(|ca| ca.extend(pki, &holders)));
    extend();
    issue_missing(pki, nodes, now).map(|()| extend()).map_err(|error| {
        let pki = pki.display();
        Fail::advised(error).map_facts(|why| format!("cannot create certificates: {why}")).help(
            format!("if you delete {pki}, the next start creates new ones and keeps the data"),
        )
    })
}

fn issue_missing(pki: &Path, nodes: usize, now: UnixTime) -> Result<(), IssueError> {
    let ca_file = pki.join(CA_CERT);
    // The certificates of an expired CA have expired with it, so a new CA locks nobody out.
    if !ca_file.exists() || show(&ca_file, now)?.iter().all(|ca| ca.status == "expired") {
        Authority::create(pki, CLUSTER_NAME, Config::default(), now, Existing::Replace)?;
    }
    for name in (0..nodes).map(node_name).chain([ADMIN.to_owned()]) {
        if is_current(pki, &name, now) {
            continue;
        }
        let ca = Authority::open(pki, Config::default())?;
        // A renewal keeps the host names that the user may have added to the certificate.
        if pki.join(&name).join(LEAF_KEY).exists() && ca.renew(pki, &name, now).is_ok() {
            continue;
        }
        if name == ADMIN {
            let roles = [Role::Admin].into_iter().collect();
            ca.issue_client(pki, &name, roles, now, Existing::Replace)?;
        } else {
            ca.issue_node(pki, &name, &[], now, Existing::Replace)?;
        }
    }
    Ok(())
}

/// Whether this node or client has a complete certificate of the present CA that lasts long enough.
fn is_current(pki: &Path, name: &str, now: UnixTime) -> bool {
    let dir = pki.join(name);
    let trusted = |dir: &Path| fs::read(dir.join(CA_CERT)).ok();
    let lasts = |found: Credentials| found.expires_soon(now, RENEW_BEFORE).is_none();
    trusted(&dir) == trusted(pki) && Credentials::load(&dir, now).is_ok_and(lasts)
}

#[cfg(test)]
mod tests {
    use quorate_certs::files::{CA_KEY, LEAF_CERT};

    use super::*;

    fn day(number: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(1_700_000_000 + number * 86_400))
    }

    /// Runs `ensure` on a day, checks the result, and returns the certificates of the CA and of n1.
    fn ensure_on(pki: &Path, number: u64) -> [Vec<u8>; 2] {
        ensure(pki, 2, day(number)).unwrap();
        for name in ["n1", "n2", ADMIN] {
            assert!(is_current(pki, name, day(number)), "{name} on day {number}");
        }
        [pki.join(CA_CERT), pki.join("n1").join(LEAF_CERT)].map(|file| fs::read(file).unwrap())
    }

    #[test]
    fn certificates_outlast_any_time_and_a_first_start_under_a_fast_clock() {
        let root = tempfile::tempdir().unwrap();
        let first = ensure_on(root.path(), 1_000);
        for number in [0, 1_300, 40_000] {
            assert_eq!(ensure_on(root.path(), number), first, "day {number}");
        }
    }

    #[test]
    fn files_that_an_interrupted_start_did_not_write_are_created() {
        let root = tempfile::tempdir().unwrap();
        ensure_on(root.path(), 0);
        for file in ["n2/tls.crt", "n2/ca.crt", "admin/tls.key", CA_CERT] {
            fs::remove_file(root.path().join(file)).unwrap();
            ensure_on(root.path(), 0);
        }
        fs::remove_file(root.path().join(CA_KEY)).unwrap();
        ensure_on(root.path(), 1);
        let Err(Fail::Failed(why)) = ensure(root.path(), 3, day(1)) else { panic!("it signed") };
        let why = why.to_string();
        assert!(why.contains("ca.key") && why.contains("keeps the data"), "{why}");
    }
}
