//! Configures a client's seeds and credentials from environment variables, such as
//! `QUORATE_CONNECT`. The command `quorate` uses the same variables.
//!
//! Invariant: a missing or invalid variable is reported by its name, before anything is dialled.

use std::{env, ffi::OsString, path::PathBuf};

use quorate_certs::Invitation;

use super::builder::ClientBuilder;
use crate::{config::Translation, error::SetupError};

const CONNECT_VARIABLE: &str = "QUORATE_CONNECT";
const CERTS_VARIABLE: &str = "QUORATE_CERTS";

impl ClientBuilder {
    /// Reads the environment variables of [`Client::from_env`](crate::Client::from_env), for
    /// applications that add other settings or call [`Self::connect_lazy`].
    ///
    /// # Errors
    /// [`SetupError::Variable`] if a variable is missing, [`SetupError::Invitation`] if an
    /// invitation is unreadable, and [`SetupError::Translation`] if the table of addresses is
    /// mistyped.
    pub fn from_env() -> Result<Self, SetupError> {
        let builder = Self::new().translate(Translation::from_env()?);
        let get = |name| env::var_os(name).filter(|value| !value.is_empty());
        if get(CERTS_VARIABLE).is_none()
            && let Some(mut invitation) = Invitation::from_env()?
        {
            if let Some(seeds) = get(CONNECT_VARIABLE) {
                invitation.seeds =
                    seeds.to_string_lossy().split(',').map(|seed| seed.trim().to_owned()).collect();
            }
            return Ok(builder.invitation(invitation));
        }
        builder.variables(|name| env::var_os(name))
    }

    fn variables(self, get: impl Fn(&str) -> Option<OsString>) -> Result<Self, SetupError> {
        let get = |name, wanted| {
            let value = get(name).filter(|value| !value.is_empty());
            let fault = "is not set";
            value.ok_or(SetupError::Variable { name, fault, wanted })
        };
        let wanted = "HOST:PORT[,HOST:PORT...], nodes of the cluster, or set QUORATE_INVITE_FILE";
        let seeds = get(CONNECT_VARIABLE, wanted)?.into_string();
        let fault = "is not text";
        let seeds =
            seeds.map_err(|_| SetupError::Variable { name: CONNECT_VARIABLE, fault, wanted })?;
        let certs = get(CERTS_VARIABLE, "the directory that 'quorate certs client' makes")?;
        Ok(self.seeds(seeds.split(',').map(str::trim)).certificates(PathBuf::from(certs)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refusal(variables: &[(&str, &str)]) -> String {
        let get = |name: &str| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into())
        };
        match ClientBuilder::new().variables(get) {
            Err(why) => format!("{why:#}"),
            Ok(builder) => builder.connect().await.unwrap_err().to_string(),
        }
    }

    #[tokio::test]
    async fn a_missing_or_wrong_variable_is_reported_by_its_name() {
        let unset = refusal(&[(CERTS_VARIABLE, "pki/app")]).await;
        assert!(
            unset.starts_with("QUORATE_CONNECT is not set; help: set it to HOST:PORT"),
            "{unset}"
        );
        let empty = refusal(&[(CONNECT_VARIABLE, "n1:7101"), (CERTS_VARIABLE, "")]).await;
        assert!(empty.starts_with("QUORATE_CERTS is not set"), "{empty}");
        let bad =
            refusal(&[(CONNECT_VARIABLE, "n1:7101, n2"), (CERTS_VARIABLE, "/nowhere/at/all")])
                .await;
        assert!(bad.contains("\"n2\" is not HOST:PORT"), "{bad}");
        let nowhere =
            refusal(&[(CONNECT_VARIABLE, "n1:7101, n2:7101"), (CERTS_VARIABLE, "/nowhere/at/all")])
                .await;
        assert!(nowhere.contains("/nowhere/at/all"), "{nowhere}");
    }
}
