//! Settings for reloading a certificate directory.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::duration;

/// Settings of a process's own certificates. Nodes and clients have the same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "documented", derive(documented::Documented, documented::DocumentedFields))]
#[serde(deny_unknown_fields, default)]
pub struct CertificatesConfig {
    /// How often the process checks the files for changes, including revocations. Default 30 s; at
    /// least 100 ms.
    #[serde(with = "duration")]
    pub poll: Duration,
    /// How long before the certificate expires the log warns of it, once a day. Default 30 days.
    #[serde(with = "duration")]
    pub warn_before: Duration,
}

impl Default for CertificatesConfig {
    fn default() -> Self {
        Self { poll: Duration::from_secs(30), warn_before: Duration::from_hours(30 * 24) }
    }
}
