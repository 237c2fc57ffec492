//! `fleet`: the benchmarks' load on standard output, as line protocol or as requests of Prometheus.
//!
//! Used by the benchmarks of `benches/run`. It can also give the same rows to any other program.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use quorate_benches::{
    fleet::{Lines, Shape, Values},
    remote_write::{Requests, Sender},
};

const USAGE: &str = "\
usage: fleet ROWS [--hosts N] [--values integer|decimal|full] [--seed N]
             [--framed N [--remote-write [--queues N] [--churn]]]
Writes ROWS lines of the fleet load to standard output, by time, then host; with --framed in batches of
N lines, each behind two little-endian u32: how many lines, and how many bytes they are. With --remote-write
the batches are bodies of Prometheus remote write 1.0, with ten samples for each line, which are counted instead.
With --queues they are made as by a real Prometheus with N queues, and do not repeat their lists of series.
With --churn a tenth of the hosts is replaced after every six reports, which are a minute.";

struct Plan {
    rows: u64,
    shape: Shape,
    framed: Option<u64>,
    remote_write: Option<Sender>,
}

fn plan(args: &[String]) -> Option<Plan> {
    let mut args = args.iter();
    let rows = args.next()?.parse().ok()?;
    let mut shape = Shape::default();
    let mut framed = None;
    let mut remote_write = None::<Sender>;
    while let Some(option) = args.next() {
        let mut value = || args.next();
        match option.as_str() {
            "--hosts" => shape.hosts = value()?.parse().ok().filter(|hosts| *hosts > 0)?,
            "--values" => shape.values = Values::named(value()?)?,
            "--seed" => shape.seed = value()?.parse().ok()?,
            "--framed" => framed = Some(value()?.parse().ok().filter(|rows| *rows > 0)?),
            "--remote-write" => remote_write = Some(Sender::default()),
            "--queues" => remote_write.as_mut()?.queues = Some(value()?.parse().ok()?),
            "--churn" => remote_write.as_mut()?.churn = true,
            _ => return None,
        }
    }
    (framed.is_some() || remote_write.is_none()).then_some(Plan {
        rows,
        shape,
        framed,
        remote_write,
    })
}

/// What makes the bodies.
enum Source {
    Lines(Box<Lines>),
    Requests(Box<Requests>),
}

impl Source {
    /// Replaces the body by the next one of so many rows, and says how many points it has.
    fn fill(&mut self, rows: u64, body: &mut Vec<u8>) -> io::Result<u64> {
        body.clear();
        let count = usize::try_from(rows).unwrap_or(0);
        match self {
            Self::Lines(lines) => lines.append(count, body),
            Self::Requests(requests) => return requests.next(count, body),
        }
        Ok(rows)
    }
}

fn write(Plan { mut rows, shape, framed, remote_write }: Plan) -> io::Result<()> {
    let mut source = if let Some(sender) = remote_write {
        Source::Requests(Box::new(Requests::new(shape, sender)))
    } else {
        Source::Lines(Box::new(Lines::new(shape)))
    };
    let mut body = Vec::new();
    let mut out = io::stdout().lock();
    while rows > 0 {
        let some = rows.min(framed.unwrap_or(1_000));
        let points = source.fill(some, &mut body)?;
        if framed.is_some() {
            out.write_all(&[points as u32, body.len() as u32].map(u32::to_le_bytes).concat())?;
        }
        out.write_all(&body)?;
        rows -= some;
    }
    Ok(())
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let Some(plan) = plan(&args) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    match write(plan) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("fleet: cannot write to standard output: {error}");
            ExitCode::FAILURE
        }
    }
}
