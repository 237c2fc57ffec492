//! An application that must lose nothing, in a process of its own, so that it can be killed.
//!
//! `service KIND CONNECT CERTS DB DIRECTORY FIRST`: until standard input ends, a `web` service
//! writes a point for each request, and answers when that is safe; a `gateway` pushes a reading
//! every few milliseconds. Points are numbered from FIRST on. Every number is told on standard
//! output when its point is safe, and every failure on standard error.

use std::{
    io::Read,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, Point, spool::Spool, writer::Pending};
use quorate_tests::harness::load::EPOCH;
use tokio::time::sleep;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Requests that are served at once.
const REQUESTS: usize = 8;
/// The time between two requests of one of them, and between two readings.
const REQUEST_PAUSE: Duration = Duration::from_millis(5);

pub fn run(args: &[String]) {
    let [kind, connect, certs, database, directory, first] = args else {
        panic!("KIND CONNECT CERTS DB DIRECTORY FIRST, not {args:?}")
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();

    runtime.block_on(async {
        let client = loop {
            let seeds = connect.split(',').map(str::to_owned);
            match Client::builder().seeds(seeds).certificates(certs).connect().await {
                Ok(client) => break client,
                Err(_) => sleep(REQUEST_PAUSE).await,
            }
        };
        let writer = client.spooled_writer(database, Spool::at(directory)).unwrap();

        // The service stops when its standard input ends.
        let stop = CancellationToken::new();
        let ended = stop.clone();
        std::thread::spawn(move || {
            let _ = std::io::stdin().read_to_end(&mut Vec::new());
            ended.cancel();
        });

        let next = Arc::new(AtomicI64::new(first.parse().unwrap()));
        let tasks = TaskTracker::new();
        let is_web = kind == "web";
        for _ in 0..if is_web { REQUESTS } else { 1 } {
            let writer = writer.clone();
            let next = Arc::clone(&next);
            let stop = stop.clone();
            let kind = kind.clone();
            let waiting = tasks.clone();
            tasks.spawn(async move {
                while !stop.is_cancelled() {
                    let n = next.fetch_add(1, Ordering::Relaxed);
                    let point = Point::builder(&kind).field("n", n).at(EPOCH + n).unwrap();
                    match writer.push(&point).await {
                        Ok(pending) if is_web => tell(n, pending).await,
                        Ok(pending) => drop(waiting.spawn(tell(n, pending))),
                        Err(error) => eprintln!("FAILED {n}: {error}"),
                    }
                    sleep(REQUEST_PAUSE).await;
                }
            });
        }

        stop.cancelled().await;
        tasks.close();
        tasks.wait().await;
        writer.close().await;
        client.close().await;
    });
}

async fn tell(n: i64, pending: Pending) {
    match pending.await {
        Ok(_) => println!("{n}"),
        Err(error) => eprintln!("FAILED {n}: {error}"),
    }
}
