//! Deletes points, drops fields and measurements, and lists the deletions that the cluster keeps.
//!
//! Invariants: all retries within one call carry the same request id, so the cluster records the
//! deletion only once. When a call has returned, this client's new writes have higher versions than
//! the deletion.

use std::{ops::RangeBounds, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    code::Code,
    deletion::{Deletion, DeletionRequest, Deletions, MEASUREMENT_KEY, Predicate},
    encoding,
    map::Database,
    message::{Delete, Deleted, ListDeletions, ListNewDeletions},
    select::Condition,
};
use tokio::time::Instant;

use super::Admin;
use crate::{
    error::{Advice, Error},
    lookup,
};

/// Limits the obsolete entries in a cached set of deletions. An update normally fetches only new
/// deletions, so the cache keeps deletions that the cluster has forgotten. The whole set is fetched
/// again once the obsolete entries exceed 1/`FORGOTTEN_SHARE` of the number of deletions that the
/// cluster keeps.
const FORGOTTEN_SHARE: u64 = 64;

/// Selects the values to delete. Names and values are unescaped.
///
/// ```
/// use quorate_client::admin::DeleteQuery;
///
/// let old = DeleteQuery::all("metrics").measurement("cpu").tag("host", "web1").range(..1_700_000_000_000_000_000);
/// assert_eq!(old.policy, None);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "nothing is deleted before Admin::delete"]
#[non_exhaustive]
pub struct DeleteQuery {
    /// Name of the database.
    pub database: String,
    /// Name of the retention policy. Unlike in a [`Query`](crate::Query), `None` means all
    /// policies.
    pub policy: Option<String>,
    /// Name of the measurement; `None` for all measurements.
    pub measurement: Option<Bytes>,
    /// Name of the field; `None` for all fields.
    pub field: Option<Bytes>,
    /// The condition that a series must meet. It may test only tags.
    pub condition: Condition,
    /// The start of the time range, in ns, inclusive.
    pub from: i64,
    /// The end of the time range, in ns, exclusive. `i64::MAX` means no end.
    pub to: i64,
}

impl DeleteQuery {
    /// Selects every value in all policies of a database. The other methods narrow the selection.
    pub fn all(database: impl Into<String>) -> Self {
        let Predicate { measurement, field, tags: condition, from, to, .. } = Predicate::default();
        Self { database: database.into(), policy: None, measurement, field, condition, from, to }
    }

    /// Deletes only the values in this retention policy.
    pub fn policy(self, name: impl Into<String>) -> Self {
        Self { policy: Some(name.into()), ..self }
    }

    /// Deletes only the values of this measurement.
    pub fn measurement(self, name: impl AsRef<[u8]>) -> Self {
        Self { measurement: Some(Bytes::copy_from_slice(name.as_ref())), ..self }
    }

    /// Deletes only the values of this field. The field keeps its type, unlike with
    /// [`Admin::drop_field`].
    pub fn field(self, name: impl AsRef<[u8]>) -> Self {
        Self { field: Some(Bytes::copy_from_slice(name.as_ref())), ..self }
    }

    /// Deletes only from series with this tag value. An empty value selects the series without the
    /// tag.
    pub fn tag(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.condition(Condition::tag(key, value))
    }

    /// Deletes only from series that meet this condition on tags. If you call it again, all
    /// conditions must hold.
    pub fn condition(self, condition: Condition) -> Self {
        Self { condition: self.condition.and(condition), ..self }
    }

    /// Deletes only these times, in ns since the Unix epoch: `from..to`, `from..`, `..=last`.
    pub fn range(self, times: impl RangeBounds<i64>) -> Self {
        let (from, to) = lookup::half_open(times);
        Self { from, to, ..self }
    }

    /// Checks the query, and returns its predicate for all policies.
    pub(crate) fn predicate(&self) -> Result<Predicate, Error> {
        let Self { measurement, field, condition: tags, from, to, .. } = self.clone();
        let predicate = Predicate { policy: None, measurement, field, tags, from, to };
        predicate.matcher().map_err(|why| Error::refused(Code::Invalid, why.to_string()))?;
        Ok(predicate)
    }
}

impl Admin<'_> {
    /// Deletes values permanently. Once this has returned, no read at quorum shows a selected value
    /// that was acknowledged before the call, and points can be written to the same series and
    /// times again. The nodes free the space in the background.
    /// [`Client::preview_delete`](crate::Client::preview_delete) is the dry run.
    ///
    /// To delete from several measurements at once, test [`MEASUREMENT_KEY`] in the condition. The
    /// dry run does not support this key.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::admin::DeleteQuery;
    ///
    /// client.admin().delete(&DeleteQuery::all("metrics").tag("host", "test")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::Invalid`] if the query tests a field or has no times. [`Code::DatabaseNotFound`],
    /// [`Code::PolicyNotFound`], [`Code::Unauthorised`]. After a [retryable](Error::retryable)
    /// error the deletion may or may not take effect, so repeat the call.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the deletion may still take effect. Reads may then show its values
    /// for a moment longer.
    #[boxed]
    pub async fn delete(self, query: &DeleteQuery) -> Result<Deleted, Error> {
        self.send_deletion(query, false).await
    }

    /// Deletes all values of a field in all policies, and forgets its type. The next write gives
    /// the name a new type. It is no error if the field does not exist.
    ///
    /// # Errors
    /// As [`Self::delete`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the deletion may still take effect. Reads may then show its values
    /// for a moment longer.
    pub async fn drop_field(
        self,
        database: &str,
        measurement: impl AsRef<[u8]>,
        field: impl AsRef<[u8]>,
    ) -> Result<Deleted, Error> {
        let query = DeleteQuery::all(database).measurement(measurement).field(field);
        self.send_deletion(&query, true).await
    }

    /// Deletes all values of a field in one retention policy, and forgets the field's type there.
    /// The other policies keep their values and their types. [`Self::drop_field`] drops a field in
    /// all policies.
    ///
    /// # Errors
    /// As [`Self::delete`]. [`Code::Invalid`] while the policies of the database still share their
    /// fields after an upgrade.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the deletion may still take effect. Reads may then show its values
    /// for a moment longer.
    pub async fn drop_field_in_policy(
        self,
        database: &str,
        policy: &str,
        measurement: impl AsRef<[u8]>,
        field: impl AsRef<[u8]>,
    ) -> Result<Deleted, Error> {
        let query = DeleteQuery::all(database).policy(policy).measurement(measurement).field(field);
        self.send_deletion(&query, true).await
    }

    /// Deletes all values of a measurement in all policies, and forgets the types of its fields.
    /// This is [`Self::drop_field`] for every field of the measurement.
    ///
    /// # Errors
    /// As [`Self::delete`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the deletion may still take effect. Reads may then show its values
    /// for a moment longer.
    pub async fn drop_measurement(
        self,
        database: &str,
        measurement: impl AsRef<[u8]>,
    ) -> Result<Deleted, Error> {
        self.send_deletion(&DeleteQuery::all(database).measurement(measurement), true).await
    }

    /// Drops several measurements, each as [`Self::drop_measurement`] does. It drops all of them or
    /// none.
    ///
    /// # Errors
    /// As [`Self::delete`]. [`Code::TooLarge`] if the names take about 1 MiB or more.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the deletion may still take effect. Reads may then show its values
    /// for a moment longer.
    #[doc(hidden)]
    #[boxed]
    pub async fn drop_measurements(
        self,
        database: &str,
        names: Vec<Bytes>,
    ) -> Result<Deleted, Error> {
        let listed = Condition::TagIn { key: Bytes::from_static(MEASUREMENT_KEY), values: names };
        self.send_deletion(&DeleteQuery::all(database).condition(listed), true).await
    }

    /// Lists the deletions and drops that the cluster keeps for a database, oldest first. The
    /// cluster forgets a deletion when its shard groups are gone, or when a later deletion includes
    /// it.
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::Unauthorised`]; the code of the last failure if no node
    /// has answered within [`meta_timeout`](crate::config::ClientConfig::meta_timeout).
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn deletions(self, database: &str) -> Result<Vec<Deletion>, Error> {
        let database = lookup::database(&*self.fresh_map().await?, database)?.id;
        let deadline = Instant::now() + self.core.config.meta_timeout;
        let request = |meta_index, _| ListDeletions { database, meta_index };
        let (connection, (_, list)) = self.core.ask_until(request, Bytes::new(), deadline).await?;
        self.decode(connection.node(), &list)
    }

    /// Returns the deletions of a database as an indexed set. If `known` is an earlier result from
    /// the same cluster, only the newer deletions are fetched. A large set may then still contain a
    /// few obsolete deletions, which the cluster has since replaced, or has forgotten because their
    /// time ranges have expired.
    ///
    /// # Errors
    /// As [`Self::deletions`].
    #[doc(hidden)]
    #[boxed]
    pub async fn deletion_set(
        self,
        of: &Database,
        known: Option<Arc<Deletions>>,
    ) -> Result<Arc<Deletions>, Error> {
        let database = of.id;
        if let Some(known) = known.clone() {
            self.fresh_map().await?;
            let after = known.newest();
            let deadline = Instant::now() + self.core.config.meta_timeout;
            let request = |meta_index, _| ListNewDeletions { database, meta_index, after };
            let (connection, (answer, list)) =
                self.core.ask_until(request, Bytes::new(), deadline).await?;
            let set = extended(known, self.decode(connection.node(), &list)?)?;
            let forgotten = (set.len() as u64).checked_sub(answer.kept);
            if forgotten.is_some_and(|count| count <= answer.kept / FORGOTTEN_SHARE) {
                return Ok(set);
            }
        }
        let list = self.deletions(&of.name).await?;
        match known.filter(|set| set.iter().eq(&list)) {
            Some(same) => Ok(same),
            None => extended(Arc::new(Deletions::new(database)), list),
        }
    }

    #[boxed]
    async fn send_deletion(self, query: &DeleteQuery, drops: bool) -> Result<Deleted, Error> {
        let predicate = query.predicate()?;
        let map = self.fresh_map().await?;
        let database = lookup::database(&map, &query.database)?;
        lookup::check_changeable(database)?;
        let policy = query.policy.as_deref().map(|name| lookup::policy(database, Some(name)));
        let predicate =
            Predicate { policy: policy.transpose()?.map(|policy| policy.id), ..predicate };
        let nonce = self.core.next_batch_id().0;
        let wanted = DeletionRequest { nonce, database: database.id, predicate, drops };
        let payload = encoding::to_vec(&wanted);
        let payload = payload.map_err(|why| Error::refused(Code::Internal, why.to_string()))?;
        let deadline = Instant::now() + self.core.config.meta_timeout;
        let request = |meta_index, deadline_ms| Delete { meta_index, deadline_ms };
        let answer = self.core.ask_one_at_a_time(request, payload.into(), deadline).await;
        let (connection, (deleted, _)) = answer.map_err(explain_deletion_error)?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.core.versions.move_past(deleted.version, &connection, timeout).await;
        if self.core.topology.map().index < deleted.index {
            // Request the new map now instead of waiting for it, because the node that streams map
            // changes to this client may be slow.
            crate::core::cluster::refresh(self.core, deadline).await;
        }
        // The deletion has taken effect even if the new map does not arrive in time.
        self.core.topology.reach(deleted.index, deadline).await;
        Ok(deleted)
    }
}

fn extended(mut set: Arc<Deletions>, new: Vec<Deletion>) -> Result<Arc<Deletions>, Error> {
    let inserted =
        new.into_iter().try_for_each(|deletion| Arc::make_mut(&mut set).insert(deletion));
    inserted.map(|()| set).map_err(|why| Error::refused(Code::Malformed, why.to_string()))
}

/// Adds to the error of a failed deletion what it means for the deletion.
fn explain_deletion_error(error: Error) -> Error {
    if !error.retryable() {
        return error;
    }

    let (code, why) = error.into_reason();
    let why = why.join("the deletion may not have taken effect".into());
    Error::refused(code, why.advise([Advice::TryAgain]))
}
