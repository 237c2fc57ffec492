//! Keeps a restore from giving anybody access to the restored data who had none at the backup.
//!
//! Invariants: the cluster refuses the revoked certificates before any restored database is usable.
//! A client that the snapshot limits is never left to a default that allows more. Data that logins
//! have protected is served without one only if the operator has chosen that. The cluster's own
//! grants and gateways always stay as they are.

use std::{collections::BTreeMap, time::Duration};

use quorate_client::Client;
use quorate_protocol::{
    definition::{Certificate, Edit},
    grant::{Access, ClientGrants, OTHERS},
    id::DatabaseId,
    message::OpenGateway,
    restore::Metadata,
};

use crate::{
    directory::BackupDirectory,
    error::{Error, or_damage},
    transfer::{CALL_TIMEOUT, TransferRun},
};

/// How long the members get to say whether their gateways are open.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Refuses if a client could do more in the restored databases than the snapshot allows, without a
/// grant of this cluster for it.
pub(super) async fn check_clients(
    run: &TransferRun,
    restored: &Metadata,
    is_new_cluster: bool,
    restores_grants: bool,
) -> Result<(), Error> {
    if restored.grants.is_empty() {
        return Ok(());
    }

    // A new cluster without grants gets all those of the snapshot.
    let living = run.retry(|| run.client.admin().grants(CALL_TIMEOUT)).await?;
    if is_new_cluster && living.is_empty() {
        return Ok(());
    }

    let clients = unlimited_clients(restored, &living, restores_grants);
    if clients.is_empty() { Ok(()) } else { Err(Error::Unlimited(clients)) }
}

/// The clients that the snapshot limits, and that would fall under a wider default in a cluster
/// with the grants `living`.
fn unlimited_clients(
    restored: &Metadata,
    living: &[ClientGrants],
    restores_grants: bool,
) -> Vec<String> {
    let living_entry = |client: &str| living.iter().find(|grants| grants.client == client);
    let restored_default = restored.grants.iter().find(|grants| grants.client == OTHERS);

    // The rights that a client without an entry would have although no admin has granted them here.
    let ungranted = |database: DatabaseId| match (living_entry(OTHERS), restored_default) {
        (None, _) => Access::ALL,
        (Some(own), Some(old)) if restores_grants => old.single(database).without(own.all),
        (Some(_), _) => Access::NONE,
    };
    let gains = |grants: &ClientGrants| {
        let mut databases = restored.databases.iter();
        databases.any(|database| !grants.access(database.id).covers(ungranted(database.id)))
    };

    let unknown = restored.grants.iter().filter(|grants| living_entry(&grants.client).is_none());
    unknown.filter(|grants| gains(grants)).map(|grants| grants.client.clone()).collect()
}

/// Refuses if logins have protected the data, and a gateway would serve it without one by default.
/// `needs_own_logins` says that the cluster must require a login already.
pub(super) async fn check_gateways(
    run: &TransferRun,
    restored: &Metadata,
    needs_own_logins: bool,
) -> Result<(), Error> {
    let has_users = restored.definitions.iter().any(|definition| definition.as_user().is_some());
    if restored.tokens.is_empty() && !has_users {
        return Ok(());
    }

    let admin = run.client.admin();
    let status = run.retry(|| admin.cluster_status(SURVEY_TIMEOUT)).await?;
    let mut is_open_by_choice = false;
    for (node, report) in status.members {
        match report.ok().and_then(|report| report.open_gateway) {
            Some(OpenGateway::ByInfluxFile) => {
                return Err(Error::OpenedByFile(run.client.map().name_of(node)));
            }
            Some(OpenGateway::Chosen) => is_open_by_choice = true,
            None => {}
        }
    }

    // The first password creates a token too, so a snapshot without one has locked nobody out.
    if !needs_own_logins || is_open_by_choice || restored.tokens.is_empty() {
        return Ok(());
    }
    let living = run.retry(|| admin.tokens_if_changed(0, CALL_TIMEOUT)).await?;
    if living.any { Ok(()) } else { Err(Error::NoLogins) }
}
