//! The names of files in a directory of certificates.

/// The CA's certificate, in the CA's directory and beside every identity it made.
pub const CA_CERT: &str = "ca.crt";
/// The CA's private key.
pub const CA_KEY: &str = "ca.key";
/// A node's or client's certificate.
pub const LEAF_CERT: &str = "tls.crt";
/// A node's or client's private key.
pub const LEAF_KEY: &str = "tls.key";
