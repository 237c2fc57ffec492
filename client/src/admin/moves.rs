//! Drains nodes, rebalances the cluster, changes the number of copies of existing data, and lists
//! the moves of shards.
//!
//! Invariant: a call only records a *wish*, which is the desired state. The nodes carry it out,
//! whether or not this client keeps running.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    code::Code,
    encoding,
    map::Wish,
    message::{ListMoves, MakeWish, MovePlan},
};
use tokio::time::Instant;

use super::Admin;
use crate::error::Error;

#[doc(hidden)]
impl Admin<'_> {
    /// Asks the cluster to move shards, and returns the plan of all moves. The call does not wait
    /// for the moves: [`Self::moves`] shows their progress.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// use quorate_client::admin::Wish;
    ///
    /// let mut plan = client.admin().wish(Wish::Rebalance).await?;
    /// while !plan.is_settled() {
    ///     println!("{} moves and {} bytes are left", plan.count, plan.bytes);
    ///     tokio::time::sleep(Duration::from_secs(5)).await;
    ///     plan = client.admin().moves(Duration::from_secs(5)).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::Invalid`] with the reason if the wish can never be fulfilled, because the other
    /// nodes are too few or too full. After a [retryable](Error::retryable) error, repeat the call.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn wish(self, wish: Wish) -> Result<MovePlan, Error> {
        self.send_wish(wish, false).await
    }

    /// The dry run of [`Self::wish`]: it returns the same plan or refusal, and changes nothing.
    ///
    /// # Errors
    /// As [`Self::wish`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn preview_wish(self, wish: Wish) -> Result<MovePlan, Error> {
        self.send_wish(wish, true).await
    }

    /// Lists the moves that are under way or still to come, and what they wait for.
    ///
    /// # Errors
    /// The code of the last failure if no node has answered within `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn moves(self, timeout: Duration) -> Result<MovePlan, Error> {
        let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let request = |meta_index| ListMoves { meta_index, deadline_ms };
        let (_, plan) = self.core.ask_any(request, timeout).await?;
        encoding::from_bytes(&plan).map_err(|why| {
            Error::refused(Code::Malformed, format!("cannot decode the list of shard moves: {why}"))
        })
    }

    async fn send_wish(self, wish: Wish, dry_run: bool) -> Result<MovePlan, Error> {
        let deadline = Instant::now() + self.core.config.meta_timeout;
        self.core.reached(deadline).await?;
        let request = |meta_index, deadline_ms| MakeWish { meta_index, deadline_ms, wish, dry_run };
        let (connection, (made, plan)) =
            self.core.ask_one_at_a_time(request, Bytes::new(), deadline).await?;
        // The wish has taken effect even if the new map does not arrive in time.
        self.core.topology.reach(made.index, deadline).await;
        self.decode(connection.node(), &plan)
    }
}
