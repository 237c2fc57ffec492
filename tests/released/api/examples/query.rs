//! Reads the rows of one host into a struct, and aggregates them by the minute.
//!
//! Usage: `query [HOST]`. Needs a database `metrics`, `QUORATE_CONNECT` and `QUORATE_CERTS` as in
//! `quickstart`, which writes the points that this program reads.

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    time::{Duration, SystemTime},
};

use futures_util::TryStreamExt;
use quorate_client::{Client, FromRow, Level, Query};

#[derive(FromRow)]
struct Cpu {
    usage: f64,
    #[point(time)]
    time: SystemTime,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let host = env::args().nth(1).unwrap_or_else(|| "a".to_owned());
    let client = Client::from_env().await?;
    let read = run(&client, &host).await;
    client.close().await;
    let (rows, minutes) = read?;
    println!("{rows} rows in {minutes} minutes");
    Ok(())
}

/// Returns the number of rows, and the number of minutes that have a row.
pub(crate) async fn run(client: &Client, host: &str) -> Result<(usize, usize), Box<dyn Error>> {
    let query = Query::builder("metrics")
        .measurement("cpu")
        .tag("host", host)
        // A read at quorum sees every write that was acknowledged at quorum.
        .level(Level::Quorum)
        .build()?;
    // Every result is a `Stream`. A stream that ends without an error is complete.
    let rows: Vec<Cpu> = client.query_as(query.clone()).await?.try_collect().await?;
    for cpu in &rows {
        println!("{:?}: {}", cpu.time, cpu.usage);
    }
    let mut minutes = 0;
    let mut windows = client.aggregate_every(query, Duration::from_secs(60)).await?;
    while let Some(series) = windows.try_next().await? {
        for field in &series.fields {
            println!("host {:?}: {} windows", series.tags().get("host"), field.windows.len());
            minutes += field.windows.len();
        }
    }
    Ok((rows.len(), minutes))
}
