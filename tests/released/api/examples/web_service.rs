//! A web service that writes a point for every request that it answers, loses none, and reports on
//! them.
//!
//! Usage: `web_service [ADDRESS]`, 127.0.0.1:8080 by default. Needs a database `metrics`,
//! `QUORATE_CONNECT` and `QUORATE_CERTS` as in `quickstart`. The requests share one [`Writer`],
//! which sends their points together. Points that the cluster does not take at once are kept in the
//! directory `requests.spool`, even if the service is killed.
//!
//! `/report` shows the last hour by route and minute, and `/report?minutes=5` a shorter time. It
//! reads with InfluxQL, which needs the crate `quorate-influxql`.

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    io,
    time::{Duration, Instant},
};

use quorate_client::{Client, ClientBuilder, FromRow, ToPoint, Writer, spool::Spool};
use quorate_influxql::InfluxQl;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

#[derive(ToPoint)]
#[point(measurement = "requests")]
struct Request {
    #[point(tag)]
    route: &'static str,
    seconds: f64,
}

/// A row of [`REPORT`]: the requests of one route in one minute.
#[derive(FromRow)]
struct Minute {
    #[point(tag)]
    route: String,
    requests: u64,
    slowest: f64,
    #[point(time)]
    since_1970: Duration,
}

const REPORT: &str = "SELECT count(seconds) AS requests, max(seconds) AS slowest FROM requests \
                      WHERE time > now() - $age GROUP BY time(1m), route fill(none)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The cluster may be down when the service starts.
    let client = ClientBuilder::from_env()?.connect_lazy()?;
    let spool = Spool::at("requests.spool").writer(client.writer_config());
    let writer = client.spooled_writer("metrics", spool)?;

    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    tokio::select! {
        stopped = serve(listener, &client, &writer) => stopped?,
        _ = tokio::signal::ctrl_c() => {}
    }
    writer.close().await;
    client.close().await;
    println!("{} points wait in requests.spool", writer.spool().points);
    Ok(())
}

async fn serve(listener: TcpListener, client: &Client, writer: &Writer) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let client = client.clone();
        let writer = writer.clone();
        tokio::spawn(async move {
            if let Err(error) = answer(stream, &client, &writer).await {
                eprintln!("{error}");
            }
        });
    }
}

async fn answer(
    stream: TcpStream,
    client: &Client,
    writer: &Writer,
) -> Result<(), Box<dyn Error + Send + Sync>> {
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
    let target = request.split(' ').nth(1).unwrap_or_default();
    // The raw path must not become a tag, because every new path would create a series.
    let (route, (status, page)) = match target.split_once('?').unwrap_or((target, "minutes=60")) {
        ("/", _) => ("/", ("200 OK", "hello\n".to_owned())),
        ("/report", parameters) => ("/report", report_page(client, parameters).await),
        _ => ("other", ("404 Not Found", "there are only / and /report\n".to_owned())),
    };
    // After this call the point is in the cluster or in the spool, so every answered request is
    // counted.
    writer.write(&Request { route, seconds: begun.elapsed().as_secs_f64() }).await?;

    let length = page.len();
    let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{page}");
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await?;
    Ok(())
}

/// The status and the body of `/report`.
async fn report_page(client: &Client, parameters: &str) -> (&'static str, String) {
    let Some(Ok(minutes)) = parameters.strip_prefix("minutes=").map(str::parse::<u16>) else {
        return ("400 Bad Request", "ask for /report?minutes=NUMBER\n".to_owned());
    };
    match report(client, Duration::from_secs(60) * minutes.into()).await {
        Ok(page) => ("200 OK", page),
        Err(error) if error.retryable() => ("503 Service Unavailable", format!("{error}\n")),
        Err(error) => ("500 Internal Server Error", format!("{error}\n")),
    }
}

async fn report(client: &Client, age: Duration) -> Result<String, quorate_client::Error> {
    let rows: Vec<Minute> = client.influxql("metrics", REPORT).bind("age", age).fetch_all().await?;
    let line = |Minute { route, requests, slowest, since_1970 }| {
        let minute = since_1970.as_secs() / 60;
        let hour = minute / 60 % 24;
        let minute = minute % 60;
        format!("{hour:02}:{minute:02} {route} {requests} requests, slowest {slowest:.3} s\n")
    };
    Ok(rows.into_iter().map(line).collect())
}
