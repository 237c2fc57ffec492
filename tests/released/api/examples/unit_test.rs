//! An application with a unit test: `cargo test` starts three nodes for it, and takes one away in
//! the middle.
//!
//! Usage: `unit_test PAGE` counts a visit of a page. Needs a database `metrics`, `QUORATE_CONNECT`
//! and `QUORATE_CERTS` as in `quickstart`. The test needs only one line in `Cargo.toml`:
//!
//! ```toml
//! [target.'cfg(any(target_os = "linux", target_os = "macos"))'.dev-dependencies]
//! quorate-node = { path = "../quorate/node" }
//! ```

#![allow(clippy::print_stdout)]

use std::{env, error::Error, time::SystemTime};

use quorate_client::{Batch, Client, Point, Query, write::unix_ns};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let page = env::args().nth(1).ok_or("usage: unit_test PAGE")?;
    let client = Client::from_env().await?;
    visit(&client, &page, unix_ns(SystemTime::now())).await?;
    println!("{page} had {} visits", visits(&client, &page).await?);
    client.close().await;
    Ok(())
}

async fn visit(client: &Client, page: &str, now_ns: i64) -> Result<(), Box<dyn Error>> {
    let mut batch = Batch::new();
    batch.push(&Point::builder("visits").tag("page", page).field("count", 1_i64).at(now_ns)?);
    client.write("metrics", &batch, client.options()).await?;
    Ok(())
}

async fn visits(client: &Client, page: &str) -> Result<u64, Box<dyn Error>> {
    let query = Query::builder("metrics").measurement("visits").tag("page", page).build()?;
    let mut pages = client.aggregate(query, 0).await?;
    let mut count = 0;
    while let Some(series) = pages.next().await {
        for (_, visits) in series?.fields.iter().flat_map(|field| &field.windows) {
            count += visits.count;
        }
    }
    Ok(count)
}

// The node does not build for Windows.
#[cfg(all(test, any(target_os = "linux", target_os = "macos")))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn visits_are_counted_while_a_node_is_down() -> Result<(), Box<dyn Error>> {
        let cluster = quorate_node::testing::start(3).await?;
        let client = Client::builder()
            .seeds(cluster.seeds())
            .credentials(cluster.credentials())
            .connect()
            .await?;
        client.admin().create_database("metrics").await?;

        visit(&client, "start", 1).await?;
        cluster.stop(2).await?;
        visit(&client, "start", 2).await?;
        visit(&client, "prices", 2).await?;
        assert_eq!(visits(&client, "start").await?, 2);
        Ok(())
    }
}
