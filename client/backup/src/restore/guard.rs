//! Keeps a restore from giving anybody access to the restored data who had none at the backup.
//!
//! Invariants: the cluster refuses the revoked certificates before any restored database is usable.
//! A client that the snapshot limits is never left to the default, which allows everything. The
//! cluster's own grants always stay as they are.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_protocol::{
    definition::{Certificate, Edit},
    grant::{Access, ClientGrants, OTHERS},
    restore::Metadata,
};

use crate::{
    directory::BackupDirectory,
    error::{Error, or_damage},
    transfer::TransferRun,
};

/// The revoked certificates of a cluster.
pub(crate) async fn revoked_in(client: &Client) -> Result<Vec<Certificate>, quorate_client::Error> {
    let definitions = client.admin().definitions().await?;
    Ok(definitions.certificates().filter(|certificate| certificate.is_revoked).cloned().collect())
}

/// The revocations of the restored snapshot, and of the newest undamaged one that has a list of
/// them. Returns `None` if no snapshot has one. This call blocks.
pub(super) fn read_revocations(
    directory: &BackupDirectory,
    restored: u64,
) -> Result<Option<Vec<Certificate>>, Error> {
    let mut newest = None;
    for number in directory.snapshots()?.into_iter().rev() {
        if let Ok(manifest) = or_damage(directory.manifest(number))?
            && manifest.revoked.is_some()
        {
            newest = manifest.revoked;
            break;
        }
    }

    // A cluster that was started from an old copy of its directories may have forgotten some.
    let own = directory.manifest(restored)?.revoked;
    Ok(newest.map(|newest| {
        let all = newest.into_iter().chain(own.into_iter().flatten());
        let by_serial: BTreeMap<_, _> =
            all.map(|certificate| (certificate.serial.clone(), certificate)).collect();
        by_serial.into_values().collect()
    }))
}

/// Revokes those of the certificates that the cluster still accepts.
pub(super) async fn revoke(run: &TransferRun, certificates: &[Certificate]) -> Result<(), Error> {
    if certificates.is_empty() {
        return Ok(());
    }

    let known = run.retry(|| revoked_in(&run.client)).await?;
    for certificate in certificates {
        if known.binary_search_by(|revoked| revoked.serial.cmp(&certificate.serial)).is_err() {
            let revocation = || Edit::RecordCertificate(certificate.clone());
            run.retry(|| run.client.admin().define(revocation())).await?;
        }
    }
    Ok(())
}

/// The clients that the snapshot limits in a restored database, and that a cluster with the grants
/// `living` does not limit at all.
pub(super) fn unlimited_clients(restored: &Metadata, living: &[ClientGrants]) -> Vec<String> {
    let has_entry = |client: &str| living.iter().any(|grants| grants.client == client);
    if has_entry(OTHERS) {
        return Vec::new();
    }

    let is_limited = |grants: &ClientGrants| {
        restored.databases.iter().any(|database| grants.access(database.id) != Access::ALL)
    };
    let limited = restored.grants.iter().filter(|grants| is_limited(grants));
    limited.map(|grants| grants.client.clone()).filter(|client| !has_entry(client)).collect()
}
