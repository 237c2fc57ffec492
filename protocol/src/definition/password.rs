//! The stored hash of a user's password.
//!
//! Quorate hashes new passwords with PBKDF2. Users who were imported from InfluxDB keep their
//! bcrypt hash, which is stored in the same fields.
//!
//! Invariant: only [`PasswordHash::kind`] and [`PasswordHash::from_bcrypt`] know how a bcrypt hash
//! is laid out. A node that does not know bcrypt refuses every password of such a user.

use std::{fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};

/// Follows the digest in the key of a bcrypt hash. A PBKDF2 key ends like this once in 2^72.
const BCRYPT_MARK: &[u8; 9] = b"\0bcrypt-1";

/// The hash of a password. [`kind`](Self::kind) says how it was computed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    /// The number of iterations, or the cost of bcrypt.
    pub rounds: u32,
    /// Random bytes, drawn for each password.
    pub salt: [u8; 16],
    /// The derived key.
    pub key: [u8; 32],
    /// A random value that changes with the password. It lets a gateway detect a change, and
    /// reveals nothing about the password.
    pub stamp: [u8; 32],
}

/// The function that made a [`PasswordHash`], with its parameter and its result.
#[derive(Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum HashKind<'a> {
    /// PBKDF2-HMAC-SHA256.
    Pbkdf2 {
        /// The number of iterations.
        rounds: u32,
        /// The derived key.
        key: &'a [u8; 32],
    },
    /// bcrypt, as InfluxDB stores it.
    Bcrypt {
        /// The base-2 logarithm of the number of iterations.
        cost: u32,
        /// The first 23 bytes of the result, which are all that bcrypt's text form has.
        digest: &'a [u8; 23],
    },
}

impl PasswordHash {
    /// The iterations of a new hash, as OWASP recommends them.
    pub const ROUNDS: u32 = 600_000;
    /// The maximum number of iterations that a node accepts, because it computes them for each
    /// login.
    pub const MAX_ROUNDS: u32 = 10 * Self::ROUNDS;
    /// The costs of bcrypt that a node computes. InfluxDB uses 10, and 14 takes about a second.
    #[doc(hidden)]
    pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

    /// Stores the three components of a bcrypt hash.
    #[doc(hidden)]
    #[must_use]
    pub fn from_bcrypt(cost: u32, salt: [u8; 16], digest: &[u8; 23], stamp: [u8; 32]) -> Self {
        let mut key = [0; 32];
        key[..digest.len()].copy_from_slice(digest);
        key[digest.len()..].copy_from_slice(BCRYPT_MARK);
        Self { rounds: cost, salt, key, stamp }
    }

    /// How this hash was computed.
    #[doc(hidden)]
    #[must_use]
    pub fn kind(&self) -> HashKind<'_> {
        match self.key.split_first_chunk() {
            Some((digest, mark)) if mark == BCRYPT_MARK => {
                HashKind::Bcrypt { cost: self.rounds, digest }
            }
            _ => HashKind::Pbkdf2 { rounds: self.rounds, key: &self.key },
        }
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordHash").finish_non_exhaustive()
    }
}
