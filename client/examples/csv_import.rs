//! Loads a CSV file: a header line, then rows of a time in seconds since 1970, a station and a
//! temperature.
//!
//! Usage: `csv_import FILE`. Needs a database `metrics`, `QUORATE_CONNECT` and `QUORATE_CERTS` as
//! in `quickstart`. Loading a file twice changes nothing: a value of the same series and time is
//! overwritten.
//!
//! ```text
//! time,station,temperature
//! 1700000000,cellar,11.5
//! ```

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    fs::File,
    io::{BufRead, BufReader},
    time::Duration,
};

use quorate_client::{Batch, Client, Point, WriteOptions};

/// The number of rows in a batch.
const BATCH_ROWS: usize = 10_000;
/// How long a write is retried while the cluster is down.
const RETRY_FOR: Duration = Duration::from_hours(1);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let path = env::args().nth(1).ok_or("usage: csv_import FILE")?;
    let file = BufReader::new(File::open(path)?);
    let client = Client::from_env().await?;
    let loaded = run(&client, file).await;
    client.close().await;
    let (written, skipped) = loaded?;
    println!("{written} rows written, {skipped} lines skipped");
    Ok(())
}

/// Returns the numbers of written rows and of skipped lines.
pub(crate) async fn run(
    client: &Client,
    file: impl BufRead,
) -> Result<(usize, usize), Box<dyn Error>> {
    let options = WriteOptions { retry_for: RETRY_FOR, ..client.options().clone() };
    let mut batch = Batch::new();
    let mut written = 0;
    let mut skipped = 0;
    for (number, line) in (1..).zip(file.lines()).skip(1) {
        match point(&line?) {
            Ok(point) => batch.push(&point),
            Err(error) => {
                println!("line {number}: {error}");
                skipped += 1;
            }
        }
        if batch.rows() == BATCH_ROWS {
            written += client.write("metrics", &batch, &options).await?.rows();
            batch.clear_rows();
        }
    }
    written += client.write("metrics", &batch, &options).await?.rows();
    Ok((written, skipped))
}

fn point(line: &str) -> Result<Point, Box<dyn Error>> {
    let values: Vec<&str> = line.split(',').collect();
    let [seconds, station, temperature] = values[..] else {
        return Err(format!("{} values instead of 3", values.len()).into());
    };
    let point = Point::builder("weather")
        .tag("station", station)
        .field("temperature", temperature.parse::<f64>()?)
        .at(seconds.parse::<i64>()?.saturating_mul(1_000_000_000))?;
    Ok(point)
}
