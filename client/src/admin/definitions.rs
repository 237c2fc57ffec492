//! Manages the *definitions* in the cluster's metadata: users, continuous queries, and
//! subscriptions that forward writes. The crate `quorate-influxql` implements the InfluxQL
//! statements for them.
//!
//! Invariant: a new password is hashed here, so the Raft log never contains a password in plain
//! text.

use std::{num::NonZeroU32, time::Duration};

use aws_lc_rs::pbkdf2::{PBKDF2_HMAC_SHA256, derive};
use bytes::Bytes;
use quorate_protocol::{
    boxed,
    change::Change,
    code::Code,
    definition::{
        Certificate, ContinuousQuery, Definition, Edit, PasswordHash, Runs, Subscription, User,
    },
    encoding::{self, EncodingError},
    id::MetaIndex,
    message::{CheckPassword, ListDefinitions},
};

use super::Admin;
use crate::{config::deadline_in, error::Error};

/// The longest password, in bytes.
const MAX_PASSWORD: usize = 1 << 10;

/// The users, continuous queries, subscriptions and certificates that a client may see. Without the
/// role admin, it sees only the users who share a right with it, and the continuous queries of the
/// databases that it may read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Definitions {
    /// The index of the map that these definitions belong to.
    pub index: MetaIndex,
    /// The cluster's time when it answered, in ns since the Unix epoch.
    pub now_ns: u64,
    /// Whether the client has the role admin, and so may run queries and subscriptions.
    pub is_admin: bool,
    /// Users by name, and then queries and subscriptions in the order of their creation.
    /// Certificates come last.
    pub list: Vec<Definition>,
    /// Which gateway runs the queries and subscriptions, and their progress.
    pub runs: Runs,
    /// A number that identifies the content of `list`, so that a node need not send an unchanged
    /// list again. It is 0 before the first answer.
    pub edition: u64,
    /// The value of [`Admin::map_reloads`] when these definitions were last updated. If it has
    /// changed since, the cluster may have been restored.
    pub map_reloads: u64,
}

impl Definitions {
    /// The users, by name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.list.iter().filter_map(Definition::as_user)
    }

    /// The certificates that were recorded or revoked, by serial number.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.list.iter().filter_map(Definition::as_certificate)
    }

    /// The continuous queries, oldest first.
    pub fn queries(&self) -> impl Iterator<Item = &ContinuousQuery> {
        self.list.iter().filter_map(Definition::as_query)
    }

    /// The subscriptions, oldest first.
    pub fn subscriptions(&self) -> impl Iterator<Item = &Subscription> {
        self.list.iter().filter_map(Definition::as_subscription)
    }

    /// How far a continuous query is behind its schedule: the time since its oldest unfinished run
    /// became due.
    #[must_use]
    pub fn lag(&self, query: &ContinuousQuery) -> Duration {
        Duration::from_nanos(self.now_ns.saturating_sub(self.runs.due(query).max(0).unsigned_abs()))
    }
}

#[doc(hidden)]
impl Admin<'_> {
    /// Changes a user, a continuous query, a subscription, or the record of a certificate.
    ///
    /// # Errors
    /// As [`Self::change_metadata`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn define(self, edit: Edit) -> Result<(), Error> {
        self.change_metadata(Change::Define { edit }).await.map(drop)
    }

    /// Lists the users, continuous queries, subscriptions and certificates. The list has every
    /// change that was complete before the call.
    ///
    /// # Errors
    /// As [`Self::update_definitions`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn definitions(self) -> Result<Definitions, Error> {
        self.fresh_map().await?;
        let mut known = Definitions::default();
        self.core.pool.wake();
        self.update_definitions(&mut known, self.core.config.meta_timeout).await?;
        Ok(known)
    }

    /// Brings definitions up to date, for polling. The list is transferred only if it has changed.
    /// `known` never goes back to an older state, except if the cluster was restored.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last node that was asked, or [`Code::Unavailable`]
    /// if none is up in time.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call leaves the list in `known` as it was.
    #[boxed]
    pub async fn update_definitions(
        self,
        known: &mut Definitions,
        timeout: Duration,
    ) -> Result<(), Error> {
        let reloads = self.map_reloads();
        if std::mem::replace(&mut known.map_reloads, reloads) != reloads {
            known.index = known.index.min(self.core.topology.map().index);
        }

        let index = known.index;
        let edition = known.edition;
        let request = |own: MetaIndex| ListDefinitions { meta_index: own.max(index), edition };
        let (reply, payload) = self.core.ask_any(request, timeout).await?;

        let malformed = |why: EncodingError| Error::refused(Code::Malformed, why.to_string());
        let (runs, list) = encoding::take_from_bytes(&payload).map_err(malformed)?;
        if reply.edition != edition {
            known.list = encoding::from_bytes(list).map_err(malformed)?;
        }

        known.index = reply.index;
        known.edition = reply.edition;
        known.runs = runs;
        known.now_ns = reply.now_ns;
        known.is_admin = reply.is_admin;
        Ok(())
    }

    /// Hashes a new password on a blocking thread, which takes about a tenth of a second.
    ///
    /// # Errors
    /// [`Code::Invalid`] if the password is empty or longer than 1,024 bytes.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn hash_password(self, password: &str) -> Result<PasswordHash, Error> {
        if !(1..=MAX_PASSWORD).contains(&password.len()) {
            return Err(Error::refused(Code::Invalid, "a password must have 1 to 1,024 bytes"));
        }
        let [salt, one, other] = [(); 3].map(|()| self.core.env.next_u128().to_le_bytes());
        let stamp = std::array::from_fn(|at| if at < 16 { one[at] } else { other[at - 16] });
        let rounds = PasswordHash::ROUNDS;
        let password = password.to_owned();
        let hashed = tokio::task::spawn_blocking(move || {
            let mut key = [0; 32];
            let iterations = NonZeroU32::new(rounds).unwrap_or(NonZeroU32::MIN);
            derive(PBKDF2_HMAC_SHA256, iterations, &salt, password.as_bytes(), &mut key);
            PasswordHash { rounds, salt, key, stamp }
        });
        hashed.await.map_err(|_| Error::Closed)
    }

    /// Has a node compare a password with that of a user. Returns the user's
    /// [stamp](PasswordHash::stamp) if it is right.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last failure, if no node has answered in time.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn check_password(
        self,
        name: &str,
        password: &str,
        timeout: Duration,
    ) -> Result<Option<[u8; 32]>, Error> {
        if password.len() > MAX_PASSWORD {
            return Ok(None);
        }
        let request = |meta_index, _| CheckPassword { meta_index, name: name.to_owned() };
        let password = Bytes::from(password.to_owned());
        let deadline = deadline_in(timeout);
        let (_, (checked, _)) = self.core.ask_until(request, password, deadline).await?;
        Ok(checked.stamp)
    }
}
