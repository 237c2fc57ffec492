//! Reports when a station gets too warm and when it cools down again, as soon as the point is
//! stored.
//!
//! Usage: `alerts [DEGREES]`, 30 by default, until ctrl-c. Needs a database `metrics`,
//! `QUORATE_CONNECT` and `QUORATE_CERTS` as in `quickstart`; `gateway` and `csv_import` write the
//! points that it watches.

#![allow(clippy::print_stdout)]

use std::{collections::HashMap, env, error::Error, time::SystemTime};

use quorate_client::{
    Client, FromRow, Query,
    read::Row,
    subscribe::{Event, SubscribeOptions, Subscription},
    write::unix_ns,
};

#[derive(FromRow)]
struct Weather {
    #[point(tag)]
    station: String,
    temperature: f64,
    #[point(time)]
    time: i64,
}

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

/// Reports every change from now on, until the subscription ends.
pub(crate) async fn run(
    client: &Client,
    mut subscription: Subscription,
    limit: f64,
    now: i64,
    report: impl Fn(String),
) -> Result<(), Box<dyn Error>> {
    let mut watch = Watch { limit, stations: HashMap::new() };
    while let Some(event) = subscription.next().await {
        match event? {
            Event::Batch(batch) => {
                for (series, rows) in batch.series()? {
                    let rows =
                        Row::split(series, rows).filter(|row| row.measurement() == "weather");
                    // A row without a station or a temperature is of no interest here.
                    for weather in rows.filter_map(|row| Weather::from_row(&row).ok()) {
                        watch.check(weather, &report);
                    }
                }
            }
            // The subscription has missed batches. They are stored, so a query can read them.
            Event::Gap(_) => {
                for times in subscription.take_missing_times() {
                    // Rows from before the start are of no interest.
                    let times = times.start.max(now)..times.end;
                    if times.is_empty() {
                        continue;
                    }

                    let missed = Query::builder("metrics").range(times).build()?;
                    let mut missed = client.query_as::<Weather>(missed).await?;
                    while let Some(weather) = missed.next().await {
                        match weather {
                            Ok(weather) => watch.check(weather, &report),
                            Err(quorate_client::Error::Row(_)) => {}
                            Err(error) => return Err(error.into()),
                        }
                    }
                }
            }
            _ => {}
        }
    }

    Ok(())
}

struct Watch {
    limit: f64,
    /// The newest row of each station: its time, and whether it was too warm.
    stations: HashMap<String, (i64, bool)>,
}

impl Watch {
    fn check(&mut self, Weather { station, temperature, time }: Weather, report: impl Fn(String)) {
        let newest = self.stations.entry(station.clone()).or_insert((i64::MIN, false));
        // Points may come late, and more than once.
        if time <= newest.0 {
            return;
        }
        let is_warm = temperature > self.limit;
        if is_warm != newest.1 {
            let state = if is_warm { "too warm" } else { "well again" };
            report(format!("weather,station={station}: {state}, {temperature} degrees"));
        }
        *newest = (time, is_warm);
    }
}
