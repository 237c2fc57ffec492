//! Lists the grants, which say which databases each client may read and write. Any node can answer.
//!
//! Invariant: the list includes every change of grants that this client has made.

use std::time::Duration;

use quorate_protocol::{boxed, code::Code, grant::ClientGrants, message::Grants};

use super::Admin;
use crate::error::Error;

impl Admin<'_> {
    /// Lists the grants of all clients if this client is an admin, otherwise the grants that apply
    /// to it. A client without an entry is limited only by its certificate, unless there is an
    /// entry [`OTHERS`](quorate_protocol::grant::OTHERS).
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
        postcard::from_bytes(&list).map_err(|why| Error::refused(Code::Malformed, why.to_string()))
    }
}
