//! Settings of connections and certificates, shared by nodes and clients.
//!
//! Invariant: the comment of every limit gives its unit, its default and its trade-off. Unknown keys are refused.

mod certificates;
mod duration;
mod transport;

pub use certificates::CertificatesConfig;
pub use transport::TransportConfig;

/// Source code of the settings. A node copies its doc comments into the configuration file that it prints.
#[doc(hidden)]
pub const TRANSPORT_SOURCE: &str = include_str!("config/transport.rs");
#[doc(hidden)]
pub const CERTIFICATES_SOURCE: &str = include_str!("config/certificates.rs");
