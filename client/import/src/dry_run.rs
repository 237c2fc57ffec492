//! Asks the cluster, in a dry run, whether it would refuse the import. Only the nodes know their
//! settings and a client's rights.
//!
//! Invariant: no request of this module can change the cluster, whether it is accepted or refused.

use quorate_client::Client;
use quorate_protocol::{change::Change, code::Code, id::PolicyId};

use crate::{error::Error, plan::DatabaseSchema};

/// No policy has this id.
const NO_POLICY: PolicyId = PolicyId(0);

/// Whether the cluster would refuse a point at this time as too far in the future. The probe names
/// no real policy, which works because a node checks the time first.
pub(crate) async fn is_too_late(client: &Client, time: i64) -> Result<bool, Error> {
    if time <= client.env().clock.wall_ns().cast_signed() {
        return Ok(false);
    }
    let change = Change::CreateGroups { policy: NO_POLICY, times: vec![time] };
    is_refused(client.admin().change_metadata(change).await, Code::FutureTime)
}

/// Returns a message for each of these databases that the client lacks the rights to import.
pub(crate) async fn lacking_rights(
    client: &Client,
    schemas: &[DatabaseSchema],
) -> Result<Vec<String>, Error> {
    let map = client.map();
    let admin = client.admin();

    let mut lacking = Vec::new();
    let mut lacks_admin = None;
    for DatabaseSchema { name, policies, .. } in schemas {
        let is_ready = |known: &&quorate_protocol::map::Database| {
            policies.iter().all(|policy| known.policy_named(Some(&policy.spec.name)).is_some())
        };

        // Creating no shard groups tests the right to write. Exporting the metadata tests the role
        // admin.
        let (lacks, need) = if let Some(known) = map.database_named(name).filter(is_ready) {
            let change = Change::CreateGroups { policy: known.default_policy, times: Vec::new() };
            let lacks = is_refused(admin.change_metadata(change).await, Code::Unauthorised)?;
            (lacks, "writing to it needs the role write and a grant")
        } else {
            // The answer holds all metadata, so it is asked for only once.
            if lacks_admin.is_none() {
                let export = admin.export_metadata(client.options().timeout).await;
                lacks_admin = Some(is_refused(export, Code::Unauthorised)?);
            }
            (lacks_admin == Some(true), "creating it or its policies needs the role admin")
        };

        if lacks {
            lacking.push(format!(
                "this certificate cannot import database {name:?}: {need}; \
                 choose another certificate with --certs"
            ));
        }
    }
    Ok(lacking)
}

/// Whether the cluster has refused a request with this code. Any other final answer gives `false`,
/// and a temporary failure is an error.
fn is_refused<T>(answer: Result<T, quorate_client::Error>, code: Code) -> Result<bool, Error> {
    match answer {
        Err(error) if error.retryable() || error.blocked().is_some() => Err(error.into()),
        other => Ok(other.is_err_and(|error| error.code() == code)),
    }
}
