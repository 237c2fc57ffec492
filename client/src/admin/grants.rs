//! Manages the grants, which say which databases each client may read and write.
//!
//! Invariant: the list includes every change of grants that this client has made.

use std::time::Duration;

use quorate_protocol::{
    boxed,
    change::Change,
    code::Code,
    encoding,
    grant::{Access, ClientGrants, GrantScope},
    message::Grants,
};

use super::Admin;
use crate::error::Error;

impl Admin<'_> {
    /// Lets a client use a database, or with `None` all databases, including future ones. `client`
    /// is the name in its certificate, or `"*"` for every client without grants of its own.
    ///
    /// **The first grant limits the client:** from then on it may do only what is granted. It never
    /// gets more than the roles of its certificate allow, and an admin is never limited.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::admin::{Access, GrantScope};
    ///
    /// let admin = client.admin();
    /// admin.grant("app", Some("metrics"), Access::ALL).await?;
    /// admin.revoke("app", GrantScope::Database("metrics".into()), Access::WRITE).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::Unauthorised`], and [`Code::Invalid`] for a name that no
    /// client can have or for [`Access::NONE`]. Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn grant(
        self,
        client: &str,
        database: Option<&str>,
        access: Access,
    ) -> Result<(), Error> {
        let client = client.to_owned();
        let database = database.map(str::to_owned);
        self.change_metadata(Change::Grant { client, database, access }).await.map(drop)
    }

    /// Takes access away from a client. Its requests in progress finish, and its subscriptions end.
    ///
    /// A client with no grant left may do nothing, until [`Self::forget_grants`] is called. So
    /// [`GrantScope::Everything`] with [`Access::ALL`] locks it out, even if it never had a grant.
    ///
    /// # Errors
    /// As [`Self::grant`]. Also [`Code::Invalid`] if the client would keep the access, through a
    /// wider grant or because it has no grants.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn revoke(
        self,
        client: &str,
        scope: GrantScope,
        access: Access,
    ) -> Result<(), Error> {
        let client = client.to_owned();
        self.change_metadata(Change::Revoke { client, scope, access }).await.map(drop)
    }

    /// Lifts the limits of a client, by removing all its grants. The grants of `"*"` then apply to
    /// it, or only its certificate if there are none.
    ///
    /// # Errors
    /// As [`Self::grant`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn forget_grants(self, client: &str) -> Result<(), Error> {
        let client = client.to_owned();
        self.change_metadata(Change::ForgetGrants { client }).await.map(drop)
    }

    /// Lists the grants of all clients if this client is an admin, otherwise the grants that apply
    /// to it. A client without an entry is limited only by its certificate, unless there is an
    /// entry for `"*"`.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last node that was asked, [`Code::Unavailable`] if
    /// none is up within `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn grants(self, timeout: Duration) -> Result<Vec<ClientGrants>, Error> {
        let request = |meta_index| Grants { meta_index };
        let (_, list) = self.core.ask_any(request, timeout).await?;
        encoding::from_bytes(&list).map_err(|why| Error::refused(Code::Malformed, why.to_string()))
    }
}
