//! Keeps a pod from using the identity of a pod in another namespace, as after volumes or a Secret
//! were copied there.
//!
//! Invariant: only an address that names another namespace counts. Without the variable, or with
//! any other address, nothing is refused. The check dials nothing, so it also holds while the other
//! pod is down.

use std::{env, fs};

use crate::{fail::Fail, host::HostDirectory};

/// The manifest sets this variable to the pod's namespace.
const NAMESPACE_VARIABLE: &str = "POD_NAMESPACE";

/// The namespace in an address of the form `POD.SET-nodes.NAMESPACE.svc:PORT`.
fn namespace_of(address: &str) -> Option<&str> {
    let labels: Vec<&str> = address.split(['.', ':']).collect();
    match labels[..] {
        [_, service, namespace, "svc", ..] if service.ends_with("-nodes") => Some(namespace),
        _ => None,
    }
}

/// Names both namespaces if an address belongs to another one than this pod.
fn mismatch(address: &str) -> Option<String> {
    let own = env::var(NAMESPACE_VARIABLE).ok().filter(|own| !own.is_empty())?;
    let other = namespace_of(address).filter(|other| *other != own)?;
    Some(format!("belongs to the namespace {other}, and this pod runs in {own}"))
}

/// Refuses the invitation for this address if it is one of another namespace.
pub(super) fn check_invitation(address: &str) -> Result<(), Fail> {
    let Some(mismatch) = mismatch(address) else { return Ok(()) };
    Err(Fail::failed(format!(
        "the invitation of this pod {mismatch}, so it neither joins nor creates a cluster"
    ))
    .help(
        "run 'quorate pods invite' with a new directory and this pod's namespace, and replace the \
         Secrets here with its files",
    ))
}

impl HostDirectory {
    /// Refuses a directory whose node is a pod of another namespace.
    pub(in crate::host) fn check_namespace(&self) -> Result<(), Fail> {
        // A variable can change the advertised address, but not the identity. So only the file
        // counts.
        let text = fs::read_to_string(self.config()).unwrap_or_default();
        let settings: toml::Table = text.parse().unwrap_or_default();
        let address = settings.get("advertise").and_then(toml::Value::as_str);
        let Some(mismatch) = address.and_then(mismatch).filter(|_| self.has_run()) else {
            return Ok(());
        };
        Err(Fail::failed(format!(
            "the node in this pod's volume {mismatch}, so it serves nothing here"
        ))
        .help("run the volume in its own namespace")
        .help("or start a new cluster with empty volumes here and restore a backup into it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_address_of_a_pod_has_a_namespace() {
        assert_eq!(namespace_of("db-0.db-nodes.prod.svc:7100"), Some("prod"));
        assert_eq!(namespace_of("db-0.db-nodes.prod.svc.cluster.local:7100"), Some("prod"));
        for other in ["n1:7100", "10.0.0.1:7100", "db.prod.svc:7100", "a.b.example.org:7100"] {
            assert_eq!(namespace_of(other), None, "{other}");
        }
    }
}
