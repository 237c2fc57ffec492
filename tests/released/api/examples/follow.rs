//! Follows a database: prints every row that is written, as it arrives, and reports gaps.
//!
//! Usage: `follow [BATCHES]`, or until ctrl-c. Needs a database `metrics`, `QUORATE_CONNECT` and
//! `QUORATE_CERTS` as in `quickstart`.

#![allow(clippy::print_stdout)]

use std::{env, error::Error};

use quorate_client::{
    Client,
    subscribe::{Event, Subscription},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let batches = env::args().nth(1).map_or(Ok(usize::MAX), |count| count.parse())?;
    let client = Client::from_env().await?;
    let mut subscription = client.subscribe("metrics", None).await?;
    let followed = tokio::select! {
        followed = run(&mut subscription, batches) => followed,
        _ = tokio::signal::ctrl_c() => Ok(0),
    };
    client.close().await;
    followed?;
    Ok(())
}

/// Prints this number of batches, and returns the number of their rows.
pub(crate) async fn run(
    subscription: &mut Subscription,
    batches: usize,
) -> Result<usize, Box<dyn Error>> {
    let mut rows = 0;
    let mut received = 0;
    while received < batches
        && let Some(event) = subscription.next().await
    {
        match event? {
            Event::Batch(batch) => {
                print!("{}", String::from_utf8_lossy(&batch.lines()?));
                rows += batch.header().rows as usize;
                received += 1;
            }
            // The missed batches are stored, so a query for these times can read them.
            Event::Gap(gap) => {
                println!("# {}: {:?}", gap.reason, subscription.take_missing_times())
            }
            _ => {}
        }
    }
    Ok(rows)
}
