//! A sensor gateway that may be cut off from the cluster: devices send it readings, and get `ok`
//! once a reading is safe.
//!
//! Usage: `gateway [ADDRESS]`, 127.0.0.1:7000 by default. Needs a database `metrics`,
//! `QUORATE_CONNECT` and `QUORATE_CERTS` as in `quickstart`. A device connects over TCP and sends a
//! line for each reading, a name and a number; you can play a device with `nc 127.0.0.1 7000`:
//!
//! ```text
//! cellar 11.5
//! ok
//! ```
//!
//! While the cluster is away, readings are kept in the directory `readings.spool`, for as long as
//! that takes. On Ctrl-C or SIGTERM the gateway takes no more readings, answers those that it has
//! taken, and tries to empty the spool.

#![allow(clippy::print_stdout)]

use std::{env, error::Error, io, time::Duration};

use quorate_client::{
    ClientBuilder, Level, ToPoint, WriteOptions, Writer, spool::Spool, writer::Pushed,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::timeout,
};

/// The longest line that a device may send, in bytes.
const LONGEST_LINE: u64 = 256;
/// How long a stop waits for the answers to the last readings.
const LAST_ANSWERS: Duration = Duration::from_secs(15);

/// A reading has no time field, so the writer gives it the time of its arrival.
#[derive(ToPoint)]
struct Weather<'a> {
    #[point(tag)]
    station: &'a str,
    temperature: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The cluster may be down when the gateway starts.
    let builder = ClientBuilder::from_env()?.write_options(WriteOptions::at(Level::Quorum));
    let client = builder.connect_lazy()?;
    let spool = Spool::at("readings.spool").writer(client.writer_config());
    let writer = client.spooled_writer("metrics", spool)?;

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7000".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);

    // Each device's task holds a receiver, so the sender also learns when all of them have ended.
    let stop = watch::Sender::new(());
    let accepted = loop {
        tokio::select! {
            device = listener.accept() => match device {
                Ok((device, _)) => drop(tokio::spawn(serve(device, writer.clone(), stop.subscribe()))),
                Err(error) => break Err(error),
            },
            _ = interrupt.recv() => break Ok(()),
            _ = terminate.recv() => break Ok(()),
        }
    };

    drop(listener);
    stop.send_replace(());
    // A device that does not read its answer must not keep the gateway running.
    let _ = timeout(LAST_ANSWERS, stop.closed()).await;
    writer.close().await;
    let is_whole = client.close().await;
    println!("{} readings wait in readings.spool", writer.spool().points);
    accepted?;
    if is_whole { Ok(()) } else { Err("the client has given up some of its work".into()) }
}

/// Takes readings until the device hangs up or the gateway stops.
async fn serve(device: TcpStream, writer: Writer, mut stop: watch::Receiver<()>) -> io::Result<()> {
    let mut device = BufReader::new(device);
    loop {
        let mut line = String::new();
        let mut limited = (&mut device).take(LONGEST_LINE);
        tokio::select! {
            biased;
            _ = stop.changed() => return Ok(()),
            read = limited.read_line(&mut line) => read?,
        };
        // The device has hung up, perhaps in the middle of a number, or its line is too long.
        if !line.ends_with('\n') {
            return Ok(());
        }
        let answer = match store(&line, &writer).await {
            Ok(()) => "ok\n".to_owned(),
            Err(error) => format!("error: {error}\n"),
        };
        device.write_all(answer.as_bytes()).await?;
    }
}

/// Returns when the reading is in the cluster or synced in the spool.
async fn store(line: &str, writer: &Writer) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (station, degrees) = line.trim().split_once(' ').ok_or("send a name and a number")?;
    match writer.write(&Weather { station, temperature: degrees.parse()? }).await? {
        Pushed::Dropped => Err("the gateway's clock is behind the database's retention".into()),
        _ => Ok(()),
    }
}
