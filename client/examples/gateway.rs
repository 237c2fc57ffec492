//! A gateway that may be cut off from the cluster: devices send it readings, and get `ok` once a reading is safe.
//!
//! Usage: `gateway [ADDRESS]`, 127.0.0.1:7000 by default. Needs a database `metrics`, `QUORATE_CONNECT` and
//! `QUORATE_CERTS` as in `quickstart`. A device connects over TCP and sends a line for each reading, a name and a
//! number; `nc 127.0.0.1 7000` is one, too:
//!
//! ```text
//! cellar 11.5
//! ok
//! ```
//!
//! While the cluster is away, readings are kept in the directory `readings.spool`, for as long as that takes.

#![allow(clippy::print_stdout)]

use std::{env, error::Error, io, time::SystemTime};

use quorate_client::{ClientBuilder, Point, Writer, spool::Spool};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = ClientBuilder::from_env()?.connect_lazy()?;
    let writer = client.spooled_writer("metrics", Spool::at("readings.spool"))?;

    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7000".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    loop {
        let (device, _) = listener.accept().await?;
        tokio::spawn(serve(device, writer.clone()));
    }
}

/// Takes readings until the device hangs up.
async fn serve(device: TcpStream, writer: Writer) -> io::Result<()> {
    let mut device = BufReader::new(device);
    let mut line = String::new();
    while device.read_line(&mut line).await? > 0 {
        let answer = match store(&line, &writer).await {
            Ok(()) => "ok\n".to_owned(),
            Err(error) => format!("error: {error}\n"),
        };
        device.write_all(answer.as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

async fn store(line: &str, writer: &Writer) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (station, degrees) = line.trim().split_once(' ').ok_or("send a name and a number")?;
    let point = Point::builder("weather")
        .tag("station", station)
        .field("temperature", degrees.parse::<f64>()?)
        .at_time(SystemTime::now())?;
    writer.write(&point).await?;
    Ok(())
}
