//! Certificates and identities of a Quorate cluster, whose nodes and clients authenticate each
//! other by mutual TLS.
//!
//! A cluster has one certificate authority ([`authority`]). One URI in a certificate says who its
//! holder is and what the holder may do ([`identity`]). [`load`] reads and checks the certificates
//! that a process starts with, and [`folder`] reloads them while it runs. [`revocation`] reads the
//! lists of revoked certificates, [`credentials`] builds TLS configurations, [`invitation`] carries
//! an identity to its host, and [`mod@show`] describes certificates to people. `SPEC.md`, section
//! 2, is the normative text.
//!
//! Invariants: connections use only TLS 1.3, authenticate both sides, and allow neither session
//! resumption nor early data. A private key is never readable by other users, and is replaced only
//! on request. [`foreign`] is for servers outside the cluster, to which those invariants do not
//! apply.
//!
//! The modules that create certificates, [`authority`] and [`mod@request`], are behind the feature
//! `authority`, which is on by default. Only that feature needs `rcgen`. Without it, this crate
//! still loads, verifies and reloads certificates.
//!
//! The time is a parameter everywhere, but randomness is not. Keys come from the operating system's
//! generator through aws-lc, so two runs with the same seed have different keys. Keys in files are
//! P-256, which browsers accept. A CA in memory uses Ed25519, whose signatures have a fixed length,
//! so that simulations are repeatable.

#[doc(hidden)]
pub mod advised;
#[cfg(feature = "authority")]
pub mod authority;
pub mod credentials;
pub mod files;
pub mod folder;
pub mod foreign;
#[cfg(feature = "forge")]
pub mod forge;
pub mod identity;
pub mod invitation;
#[cfg(feature = "authority")]
mod key;
pub mod load;
#[cfg(feature = "authority")]
mod publish;
#[cfg(feature = "authority")]
pub mod request;
pub mod revocation;
pub mod show;
pub mod validity;
#[cfg(test)]
mod vectors;
mod verifier;

#[cfg(feature = "authority")]
pub use authority::{Authority, Config, IssueError};
pub use credentials::{Credentials, ExpiresSoon, PeerError, SERVER_NAME};
pub use folder::Folder;
pub use identity::{Identity, IdentityError, Kind, NameError, Role, Roles, peer_identity};
pub use invitation::{Invitation, InvitationError};
pub use load::LoadError;
#[cfg(feature = "authority")]
pub use publish::Existing;
#[cfg(feature = "authority")]
pub use request::{Bearer, request};
pub use revocation::{Revocations, Serial};
pub use rustls_pki_types::UnixTime;
pub use show::{CertificateInfo, describe, show};
