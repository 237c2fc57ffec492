//! Certificates and identities of a Quorate cluster, whose nodes and clients authenticate each
//! other by mutual TLS.
//!
//! A cluster has one certificate [`Authority`], which issues a certificate to each node and client.
//! One URI in a certificate has the holder's [`Identity`], with the [`Roles`] of a client. A
//! process loads its certificate and key as [`Credentials`], from a directory or an [`Invitation`].
//! The crate's README has an example, and `SPEC.md`, section 2, is the normative text.
//!
//! Connections use only TLS 1.3, authenticate both sides, and allow neither session resumption nor
//! early data. A private key is never readable by other users, and is replaced only on request.
//!
//! [`Authority`] needs the feature `authority`, which is on by default and adds `rcgen`. Without
//! it, this crate still loads, verifies and reloads certificates.

// The modules are public for Quorate's own crates. `load` reads and checks the certificates that a
// process starts with, and `folder` reloads them while it runs. `revocation` reads the lists of
// revoked certificates, `credentials` builds TLS configurations, and `show` describes certificates
// to people. `foreign` is for servers outside the cluster, to which the rules above do not apply.
//
// The time is a parameter everywhere, but randomness is not. Keys come from the operating system's
// generator through aws-lc, so two runs with the same seed have different keys. Keys in files are
// P-256, which browsers accept. A CA in memory uses Ed25519, whose signatures have a fixed length,
// so that simulations are repeatable.

#[doc(hidden)]
pub mod advised;
#[cfg(feature = "authority")]
#[doc(hidden)]
pub mod authority;
#[doc(hidden)]
pub mod credentials;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod folder;
#[doc(hidden)]
pub mod foreign;
#[cfg(feature = "forge")]
#[doc(hidden)]
pub mod forge;
#[doc(hidden)]
pub mod identity;
#[doc(hidden)]
pub mod invitation;
#[cfg(feature = "authority")]
mod key;
#[doc(hidden)]
pub mod load;
#[cfg(feature = "authority")]
mod publish;
#[cfg(feature = "authority")]
#[doc(hidden)]
pub mod request;
#[doc(hidden)]
pub mod revocation;
#[doc(hidden)]
pub mod show;
#[doc(hidden)]
pub mod validity;
#[cfg(test)]
mod vectors;
mod verifier;

#[cfg(feature = "authority")]
pub use authority::{Authority, Config, IssueError};
pub use credentials::Credentials;
#[doc(hidden)]
pub use credentials::{ExpiresSoon, PeerError, SERVER_NAME};
#[doc(hidden)]
pub use folder::Folder;
pub use identity::{Identity, Kind, NameError, Role, Roles};
#[doc(hidden)]
pub use identity::{IdentityError, peer_identity};
pub use invitation::{Invitation, InvitationError};
pub use load::LoadError;
#[cfg(feature = "authority")]
pub use publish::Existing;
#[cfg(feature = "authority")]
#[doc(hidden)]
pub use request::{Bearer, request};
#[doc(hidden)]
pub use revocation::{Revocations, Serial};
pub use rustls_pki_types::UnixTime;
#[doc(hidden)]
pub use show::{CertificateInfo, describe, show};
