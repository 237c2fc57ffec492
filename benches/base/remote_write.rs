//! The fleet as Prometheus sends it: requests of remote write 1.0.
//!
//! Invariant: a row becomes a sample for each of its fields, whose series is `cpu_FIELD` with the
//! tags as labels, so that other systems get the same values as by lines.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
};

use quorate_cli_hot::fleet::{FIELDS, INTERVAL, MEASUREMENT, Row, Rows, Shape, tags};

const NS_PER_MS: i64 = 1_000_000;
/// A scrape takes up to this long, in milliseconds.
const SCRAPE_MS: u64 = 50;
/// With churn, each host lives for this many minutes.
const LIFE_MINUTES: usize = 10;

/// How the samples are sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sender {
    /// With none, all hosts report at once and in order, so that requests repeat their lists of
    /// series. Otherwise the sender works as Prometheus does: it spreads the scrapes over their
    /// interval, takes their samples as they end, and divides the series among this many queues,
    /// each of which sends a request whenever it is full.
    pub queues: Option<usize>,
    /// Whether a tenth of the hosts is replaced in every minute of the samples' time.
    pub churn: bool,
}

/// The requests of a fleet.
pub struct Requests {
    rows: Rows,
    sender: Sender,
    /// The number of the host in each place of the fleet, and its encoded labels for each field.
    hosts: Vec<(usize, [Vec<u8>; FIELDS.len()])>,
    /// The samples of this round that are in no queue yet, each as its row and field. The next one
    /// is last.
    scraped: Vec<(Row, usize)>,
    /// The message of each queue, and its number of samples.
    queues: Vec<(Vec<u8>, u64)>,
}

impl Requests {
    /// From the first report on.
    #[must_use]
    pub fn new(shape: Shape, sender: Sender) -> Self {
        Self {
            rows: Rows::new(shape),
            sender,
            hosts: (0..shape.hosts).map(|host| (host, labels(shape.seed, host))).collect(),
            scraped: Vec::new(),
            queues: vec![Default::default(); sender.queues.unwrap_or(1).max(1)],
        }
    }

    /// Appends the body of the next request that has the samples of `rows` rows, and returns its
    /// number of samples.
    ///
    /// # Errors
    /// If the request is too large for a block of snappy: 4 GiB.
    pub fn next(&mut self, rows: usize, out: &mut Vec<u8>) -> io::Result<u64> {
        loop {
            let Some((row, field)) = self.scraped.pop() else {
                self.scrape();
                continue;
            };
            let (host, labels) = &self.hosts[row.host];
            let queue = draw((host, field)) as usize % self.queues.len();
            let (message, samples) = &mut self.queues[queue];
            series(&labels[field], row.values[field], row.time, message);
            *samples += 1;
            if *samples >= (rows * FIELDS.len()) as u64 {
                out.extend(
                    snap::raw::Encoder::new().compress_vec(message).map_err(io::Error::other)?,
                );
                message.clear();
                return Ok(std::mem::take(samples));
            }
        }
    }

    /// Takes the next report of every host.
    fn scrape(&mut self) {
        let shape = *self.rows.shape();
        let mut rows: Vec<Row> = self.rows.by_ref().take(shape.hosts).collect();
        for row in rows.iter().filter(|_| self.sender.churn) {
            let minute = ((row.time - shape.start) / (60_000 * NS_PER_MS)) as usize;
            let host = row.host + (minute + row.host % LIFE_MINUTES) / LIFE_MINUTES * shape.hosts;
            if self.hosts[row.host].0 != host {
                self.hosts[row.host] = (host, labels(shape.seed, host));
            }
        }
        if self.sender.queues.is_some() {
            for row in &mut rows {
                row.time += (draw(row.host) % INTERVAL as u64) as i64;
            }
            let end =
                |row: &Row| row.time + (draw((row.host, row.time)) % SCRAPE_MS) as i64 * NS_PER_MS;
            rows.sort_by_cached_key(end);
        }
        let samples = |row: Row| (0..FIELDS.len()).map(move |field| (row, field));
        self.scraped.extend(rows.into_iter().flat_map(samples).rev());
    }
}

/// A number that looks random, and is the same in every run.
fn draw(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// The encoded labels of each series of a host.
fn labels(seed: u64, host: usize) -> [Vec<u8>; FIELDS.len()] {
    let mut tags = tags(seed, host);
    tags.sort_unstable();
    FIELDS.map(|field| {
        let mut labels = Vec::new();
        label("__name__", &format!("{MEASUREMENT}_{field}"), &mut labels);
        for (name, value) in &tags {
            label(name, value, &mut labels);
        }
        labels
    })
}

/// A series with one sample.
fn series(labels: &[u8], value: f64, time: i64, out: &mut Vec<u8>) {
    let mut sample = Vec::with_capacity(20);
    sample.push(0x09);
    sample.extend_from_slice(&value.to_le_bytes());
    sample.push(0x10);
    varint((time / NS_PER_MS) as u64, &mut sample);
    out.push(0x0a);
    varint((labels.len() + 2 + sample.len()) as u64, out);
    out.extend_from_slice(labels);
    bytes(0x12, &sample, out);
}

/// A label of a series.
fn label(name: &str, value: &str, out: &mut Vec<u8>) {
    let mut pair = Vec::new();
    bytes(0x0a, name.as_bytes(), &mut pair);
    bytes(0x12, value.as_bytes(), &mut pair);
    bytes(0x0a, &pair, out);
}

/// A field of bytes with its key.
fn bytes(key: u8, value: &[u8], out: &mut Vec<u8>) {
    out.push(key);
    varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

fn varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}
