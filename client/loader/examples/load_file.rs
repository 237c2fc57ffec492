//! Loads a file of line protocol or CSV. After Ctrl-C or a crash, the same command resumes the
//! load.
//!
//! Usage: `load_file DATABASE FILE`. `QUORATE_CONNECT` and `QUORATE_CERTS` name the cluster and a
//! client certificate. CSV needs a column `measurement`.

#![allow(clippy::print_stdout)]

use std::{env, error::Error};

use quorate_client::Client;
use quorate_loader::{Event, LoadOptions, Loader, Source};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let (database, file) = args.next().zip(args.next()).ok_or("usage: load_file DATABASE FILE")?;
    let options = LoadOptions::new(database).state(format!("{file}.state")).on_event(show);
    let loader = Loader::open(Source::file(file), &options)?;
    let client = Client::from_env().await?;

    let interrupter = loader.interrupter();
    tokio::spawn(async move {
        while tokio::signal::ctrl_c().await.is_ok() {
            interrupter.interrupt();
        }
    });
    let ended = loader.load(&client).await;
    client.close().await;

    if let Err(error) = &ended {
        error.cause.advice().iter().for_each(|advice| eprintln!("help: {advice}"));
    }
    let tally = ended.map_err(|error| error.to_string())?.tally;
    println!("{} points written", tally.points);
    if tally.is_complete() { Ok(()) } else { Err("some lines were not written".into()) }
}

fn show(event: Event<'_>) {
    match event {
        Event::Progress(progress) => eprintln!("{} points", progress.points),
        Event::Warning(text) => eprintln!("{text}"),
        Event::Rejected(line) => eprintln!("{line}"),
        Event::Retrying { error, .. } => eprintln!("{error}; trying again"),
        _ => {}
    }
}
