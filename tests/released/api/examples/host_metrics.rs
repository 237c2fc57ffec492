//! An agent: samples this host once a second and writes the samples through a `Layout`.
//!
//! Needs a database `metrics`, `QUORATE_CONNECT` and `QUORATE_CERTS` as in `quickstart`. Samples
//! `/proc/loadavg`, until ctrl-c or for `QUORATE_SAMPLES` times. While no write gets through it
//! keeps sampling: the failed samples are sent with the next batch, up to a bound.

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    time::{Duration, SystemTime},
};

use quorate_client::{
    Batch, Client,
    write::{Layout, unix_ns},
};
use tokio::time::{MissedTickBehavior, interval};

/// The number of samples that are kept while writes fail. Beyond it, the batch is dropped.
const MAX_KEPT_SAMPLES: usize = 3_600;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env().await?;
    let samples = env::var("QUORATE_SAMPLES").map_or(Ok(u64::MAX), |count| count.parse())?;
    let host = env::var("HOSTNAME").unwrap_or_else(|_| "localhost".to_owned());
    let sampled = tokio::select! {
        sampled = run(&client, &host, samples, now_ns) => sampled.map(|rows| println!("{rows} rows")),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    client.close().await;
    sampled
}

fn now_ns() -> i64 {
    unix_ns(SystemTime::now())
}

/// Returns the number of written rows.
pub(crate) async fn run(
    client: &Client,
    host: &str,
    samples: u64,
    now_ns: impl Fn() -> i64,
) -> Result<usize, Box<dyn Error>> {
    let load = Layout::builder("load").float("one").float("five").float("fifteen").build()?;
    let series = load.series(&[("host", host)])?;
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut batch = Batch::new();
    let mut written = 0;
    for _ in 0..samples {
        ticks.tick().await;
        let (one, five, fifteen) = averages()?;
        batch.fill(&load).push(&series, now_ns(), (one, five, fifteen))?;

        match client.write("metrics", &batch, client.options()).await {
            Ok(receipt) => {
                written += receipt.rows();
                // Clearing the rows keeps the series, so they need not be added again.
                batch.clear_rows();
            }
            Err(error) => {
                println!("{} samples wait: {error}", batch.rows());
                let is_refused = !error.retryable() && error.blocked().is_none();
                if is_refused || batch.rows() >= MAX_KEPT_SAMPLES {
                    batch.clear_rows();
                }
            }
        }
    }

    Ok(written)
}

fn averages() -> Result<(f64, f64, f64), Box<dyn Error>> {
    let text = std::fs::read_to_string("/proc/loadavg")?;
    let mut numbers = text.split_whitespace().map(str::parse::<f64>);
    let mut next = || numbers.next().ok_or("three averages were expected in /proc/loadavg");
    Ok((next()??, next()??, next()??))
}
