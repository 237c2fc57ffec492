//! The flag of the commands that list metadata.
//!
//! Invariant: except at level one, a list has every change that was complete before the command
//! began.

use clap::Args;
use quorate_client::{Client, config::ClientConfig};
use quorate_protocol::consistency::Level;

use crate::fail::Fail;

#[derive(Args, Debug)]
pub(crate) struct ListLevel {
    /// quorum confirms the list with a majority of the nodes; one takes a single node's list, which
    /// may be out of date
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
}

impl ListLevel {
    /// Brings the client's map up to date, unless the level is one. Whatever the client lists
    /// afterwards is at least as new as its map.
    pub(crate) async fn confirm(&self, client: &Client) -> Result<(), Fail> {
        if matches!(self.consistency, Level::Any | Level::One) {
            return Ok(());
        }

        let current = client.current_map(ClientConfig::default().connect_timeout).await;
        current.map(drop).map_err(|doubt| {
            Fail::from(doubt)
                .help("--consistency one lists what a single node knows, which may be out of date")
        })
    }
}
