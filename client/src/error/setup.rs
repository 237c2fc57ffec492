//! The error of creating a client.
//!
//! Invariant: nothing has been dialled when this error is returned.

use std::fmt;

use quorate_certs::{InvitationError, LoadError};
use quorate_transport::translation::TranslationError;

use super::{advice::Advice, explanation::Explanation};

/// Why a client cannot be created. `{:#}` and `{:?}` add the advice.
#[non_exhaustive]
pub enum SetupError {
    /// No seed was given.
    NoSeeds,
    /// A seed is not `HOST:PORT`.
    BadSeed(String),
    /// Neither a directory of certificates nor credentials were given.
    NoCertificates,
    /// The certificates cannot be used.
    Certificates(LoadError),
    /// The invitation cannot be used.
    Invitation(InvitationError),
    /// The budget is 0 bytes.
    NoBudget,
    /// There is no Tokio runtime.
    NoRuntime,
    /// An environment variable is missing or cannot be used.
    Variable {
        /// The name of the variable.
        name: &'static str,
        /// What is wrong with the variable.
        fault: &'static str,
        /// What the variable should contain.
        wanted: &'static str,
    },
    /// The table of translated addresses cannot be used.
    Translation(TranslationError),
}

impl SetupError {
    /// How to correct the setting.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        self.explanation().advice
    }

    /// Converts an error from loading a client's certificate directory.
    pub(crate) fn of_directory(error: LoadError) -> Self {
        Self::Certificates(error.for_client())
    }

    fn explanation(&self) -> Explanation {
        match self {
            Self::NoSeeds => Explanation::with_remedy(
                "the client has no seed",
                "give at least one seed, HOST:PORT",
            ),
            Self::BadSeed(seed) => Explanation::new(format!(
                "seed {seed:?} is not HOST:PORT, such as 'n1.example:7100' or '[::1]:7100'"
            )),
            Self::NoCertificates => Explanation::with_remedy(
                "the client has no certificate",
                "give the directory that 'quorate certs client' makes",
            ),
            Self::Certificates(error) => Explanation::of(error),
            Self::Invitation(error) => Explanation::of(error),
            Self::NoBudget => Explanation::with_remedy(
                "budget_bytes is 0, so nothing could be written",
                "raise it, for example to the default of 64 MiB",
            ),
            Self::NoRuntime => Explanation::with_remedy(
                "a client needs a Tokio runtime",
                "connect within one, such as in a function under #[tokio::main]",
            ),
            Self::Variable { name, fault, wanted } => {
                Explanation::with_remedy(format!("{name} {fault}"), format!("set it to {wanted}"))
            }
            Self::Translation(error) => Explanation::of(error),
        }
    }
}

impl fmt::Display for SetupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.explanation(), f)
    }
}

impl std::error::Error for SetupError {}

impl From<LoadError> for SetupError {
    fn from(error: LoadError) -> Self {
        Self::Certificates(error)
    }
}

impl From<InvitationError> for SetupError {
    fn from(error: InvitationError) -> Self {
        Self::Invitation(error)
    }
}

impl From<TranslationError> for SetupError {
    fn from(error: TranslationError) -> Self {
        Self::Translation(error)
    }
}
