//! Prints the lowest, mean and highest temperature of every station on one day.
//!
//! Usage: `daily_report [DAYS]`, for the day that is DAYS ago (UTC), yesterday by default. Needs a
//! database `metrics`, `QUORATE_CONNECT` and `QUORATE_CERTS` as in `quickstart`; `gateway` and
//! `csv_import` write its input.

#![allow(clippy::print_stdout)]

use std::{env, error::Error, time::SystemTime};

use quorate_client::{Client, Query, read::Function, write::unix_ns};

/// The length of a day, in ns.
const DAY: i64 = 86_400_000_000_000;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let days: u16 = env::args().nth(1).map_or(Ok(1), |days| days.parse())?;
    let client = Client::from_env().await?;
    let report = run(&client, unix_ns(SystemTime::now()) / DAY - i64::from(days)).await;
    client.close().await;
    print!("{}", report?);
    Ok(())
}

/// Builds the report for a day, which is given in days since 1970.
pub(crate) async fn run(client: &Client, day: i64) -> Result<String, Box<dyn Error>> {
    let query = Query::builder("metrics")
        .measurement("weather")
        .field("temperature")
        .range(day * DAY..(day + 1) * DAY)
        .build()?;
    let mut report = format!("{:30} {:>8} {:>8} {:>8}\n", "", "min", "mean", "max");
    // A length of 0 gives one window over the whole range.
    let mut stations = client.aggregate(query, 0).await?;
    while let Some(station) = stations.next().await {
        let station = station?;
        for (_, temperature) in station.fields.iter().flat_map(|field| &field.windows) {
            report += &format!("{:30}", String::from_utf8_lossy(&station.key));
            for function in [Function::Min, Function::Mean, Function::Max] {
                if let Some(degrees) =
                    temperature.result(function)?.and_then(|value| value.as_f64())
                {
                    report += &format!(" {degrees:8.1}");
                }
            }
            report += "\n";
        }
    }
    Ok(report)
}
