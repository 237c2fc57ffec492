//! Says when a station gets too warm, and when that is over, as soon as the point is stored.
//!
//! Usage: `alerts [DEGREES]`, 30 by default, until ctrl-c. Needs a database `metrics`, `QUORATE_CONNECT` and
//! `QUORATE_CERTS` as in `quickstart`; `gateway` and `csv_import` write what this watches.

#![allow(clippy::print_stdout)]

use std::{collections::HashMap, env, error::Error, time::SystemTime};

use quorate_client::{Client, Event, Query, Rows, SubscribeOptions, Subscription, unix_ns};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let limit: f64 = env::args().nth(1).map_or(Ok(30.0), |degrees| degrees.parse())?;
    let client = Client::from_env().await?;
    let options = SubscribeOptions::default().measurement("weather");
    let subscription = client.subscribe_with("metrics", None, options).await?;
    let now = unix_ns(SystemTime::now());
    let watched = tokio::select! {
        watched = run(&client, subscription, limit, now, |alert| println!("{alert}")) => watched,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    client.close().await;
    watched
}

/// Tells of every change from now on, until the subscription ends.
pub(crate) async fn run(
    client: &Client,
    mut subscription: Subscription,
    limit: f64,
    now: i64,
    tell: impl Fn(String),
) -> Result<(), Box<dyn Error>> {
    let mut watch = Watch { limit, last: now, stations: HashMap::new() };
    while let Some(event) = subscription.next().await {
        match event? {
            Event::Batch(batch) => {
                for (series, rows) in batch.series()? {
                    watch.look(&series, &rows, &tell);
                }
            }
            // Something was missed here. It is stored all the same, so it can be read.
            Event::Gap(_) => {
                let missed = Query::builder("metrics").measurement("weather").range(watch.last..);
                let mut missed = client.query(missed.build()?).await?;
                while let Some(series) = missed.next().await {
                    let (series, rows) = series?;
                    watch.look(&series, &rows, &tell);
                }
            }
            _ => {}
        }
    }
    Ok(())
}

struct Watch {
    limit: f64,
    /// The time of the newest row.
    last: i64,
    /// The newest row of each station: its time, and whether it was too warm.
    stations: HashMap<Vec<u8>, (i64, bool)>,
}

impl Watch {
    fn look(&mut self, series: &[u8], rows: &Rows, tell: impl Fn(String)) {
        if !series.starts_with(b"weather,") {
            return;
        }
        let Some(column) = rows.column_named("temperature") else { return };
        let station = self.stations.entry(series.to_vec()).or_insert((i64::MIN, false));
        for (row, time) in rows.times.iter().enumerate() {
            let Some(degrees) = column.get(row).and_then(|value| value.as_f64()) else { continue };
            // Points may come late, and more than once.
            if *time <= station.0 {
                continue;
            }
            let is_warm = degrees > self.limit;
            if is_warm != station.1 {
                let what = if is_warm { "too warm" } else { "well again" };
                tell(format!("{}: {what}, {degrees} degrees", String::from_utf8_lossy(series)));
            }
            *station = (*time, is_warm);
            self.last = self.last.max(*time);
        }
    }
}
