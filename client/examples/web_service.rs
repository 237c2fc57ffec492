//! A web service that writes a point for every request it answers, and loses none.
//!
//! Usage: `web_service [ADDRESS]`, 127.0.0.1:8080 by default. Needs a database `metrics`, `QUORATE_CONNECT` and
//! `QUORATE_CERTS` as in `quickstart`. The requests share one [`Writer`], which sends their points together. Points
//! that the cluster does not take at once are kept in the directory `requests.spool`, even if the service is killed.

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    io,
    time::{Instant, SystemTime},
};

use quorate_client::{ClientBuilder, Point, Writer, spool::Spool};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The cluster may be down when the service starts.
    let client = ClientBuilder::from_env()?.connect_lazy()?;
    let writer = client.spooled_writer("metrics", Spool::at("requests.spool"))?;

    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    tokio::select! {
        stopped = serve(listener, &writer) => stopped?,
        _ = tokio::signal::ctrl_c() => {}
    }
    writer.close().await;
    client.close().await;
    println!("{} points wait in requests.spool", writer.spool().points);
    Ok(())
}

async fn serve(listener: TcpListener, writer: &Writer) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let writer = writer.clone();
        tokio::spawn(async move {
            if let Err(error) = answer(stream, &writer).await {
                eprintln!("{error}");
            }
        });
    }
}

async fn answer(stream: TcpStream, writer: &Writer) -> Result<(), Box<dyn Error + Send + Sync>> {
    let begun = Instant::now();
    let mut stream = BufReader::new(stream);
    let mut request = String::new();
    let mut lines = (&mut stream).take(8 << 10);
    // The headers end with an empty line.
    while !request.ends_with("\r\n\r\n") {
        if lines.read_line(&mut request).await? == 0 {
            return Err("a request without an end".into());
        }
    }
    // The raw path must not become a tag, because every new path would create a series.
    let (route, status, page) = match request.split(' ').nth(1) {
        Some("/") => ("/", "200 OK", "hello\n"),
        _ => ("other", "404 Not Found", "there is only /\n"),
    };
    let point = Point::builder("requests")
        .tag("route", route)
        .field("seconds", begun.elapsed().as_secs_f64())
        .at_time(SystemTime::now())?;
    // After this call the point is in the cluster or in the spool, so every answered request is counted.
    writer.write(&point).await?;

    let length = page.len();
    let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{page}");
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await?;
    Ok(())
}
