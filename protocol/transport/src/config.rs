//! Settings of connections and certificates, shared by nodes and clients.
//!
//! Invariant: the comment of every limit gives its unit, its default and its trade-off. Unknown
//! keys are refused.

mod certificates;
mod duration;
mod transport;

pub use certificates::CertificatesConfig;
#[doc(hidden)]
pub use transport::FEW_PEERS;
pub use transport::TransportConfig;
