//! Live metrics of this host as points: CPUs, memory, disks, network interfaces, load.
//!
//! Invariant: pure functions parse what the kernel reports, and skip what they do not understand.
//! All points of a sample have the same time. A system without `/proc` gets a generated load
//! instead.

use std::{collections::HashMap, f64::consts::TAU, fs, io};

use bytes::Bytes;
use quorate_protocol::point::{Point, PointBuilder, PointError};

use crate::platform::HAS_HOST_METRICS;

/// What the demo calls the source of these points.
pub(super) const SOURCE: &str = if HAS_HOST_METRICS { "this machine" } else { "a model host" };

/// Ticks of one CPU since boot, in the order of `/proc/stat`.
type CpuTicks = [i64; 8];
const CPU_TICK_NAMES: [&str; 8] =
    ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// Positions of the ticks in which a CPU did nothing.
const IDLE_TICK_INDEXES: [usize; 2] = [3, 4];
/// Sectors of `/proc/diskstats` are of this size, whatever the disk's are.
const SECTOR_BYTES: i64 = 512;

/// Samples this host; remembers the last ticks of each CPU for its usage in between.
pub(super) struct HostMetricsSampler {
    name: Bytes,
    last: HashMap<String, CpuTicks>,
}

impl HostMetricsSampler {
    /// This host, by its name.
    pub(super) fn new() -> io::Result<Self> {
        let name = if HAS_HOST_METRICS {
            fs::read_to_string("/proc/sys/kernel/hostname")?
        } else {
            "generated".to_owned()
        };
        let name = name.trim();
        let name = if name.is_empty() { "localhost" } else { name };
        Ok(Self { name: Bytes::copy_from_slice(name.as_bytes()), last: HashMap::new() })
    }

    /// All metrics of this host, as points at `now_ns`.
    pub(super) fn sample(&mut self, now_ns: i64) -> io::Result<Vec<Point>> {
        let points = if HAS_HOST_METRICS { self.read_kernel()? } else { self.generate(now_ns) };
        let points: Result<Vec<Point>, PointError> =
            points.into_iter().map(|point| point.at(now_ns)).collect();
        points.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Load averages that rise and fall in waves of 1, 5 and 15 minutes.
    fn generate(&self, now_ns: i64) -> Vec<PointBuilder> {
        let minutes = now_ns as f64 / 60e9;
        let mut point = self.start("host_load");
        for (name, period) in [("load1", 1.0), ("load5", 5.0), ("load15", 15.0)] {
            point = point.field(name, 1.0 + (TAU * minutes / period).sin());
        }
        vec![point]
    }

    fn read_kernel(&mut self) -> io::Result<Vec<PointBuilder>> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{name}"));
        let mut points = Vec::new();

        for (cpu, ticks) in parse_cpu_ticks(&read("stat")?) {
            let mut point = self.start("host_cpu").tag("cpu", &cpu);
            for (name, count) in CPU_TICK_NAMES.iter().zip(ticks) {
                point = point.field(name, count);
            }
            if let Some(percent) = self.last.get(&cpu).and_then(|last| usage(last, &ticks)) {
                point = point.field("usage_percent", percent);
            }
            self.last.insert(cpu, ticks);
            points.push(point);
        }

        let memory = memory(&read("meminfo")?);
        points.push(with(self.start("host_memory"), memory));
        for (disk, counts) in parse_diskstats(&read("diskstats")?) {
            points.push(with(self.start("host_disk").tag("disk", disk), counts));
        }
        for (interface, counts) in parse_net_dev(&read("net/dev")?) {
            points.push(with(self.start("host_net").tag("interface", interface), counts));
        }

        if let Some((averages, running, tasks)) = load(&read("loadavg")?) {
            let mut point = self.start("host_load");
            for (name, average) in ["load1", "load5", "load15"].into_iter().zip(averages) {
                point = point.field(name, average);
            }
            points.push(point.field("running", running).field("tasks", tasks));
        }

        Ok(points)
    }

    fn start(&self, measurement: &str) -> PointBuilder {
        Point::builder(measurement).tag("host", &self.name)
    }
}

fn with(mut point: PointBuilder, fields: Vec<(&'static str, i64)>) -> PointBuilder {
    for (name, value) in fields {
        point = point.field(name, value);
    }
    point
}

/// `/proc/stat`: each CPU with its ticks, without the line of all together.
fn parse_cpu_ticks(text: &str) -> Vec<(String, CpuTicks)> {
    let cpu = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let name = words.next()?;
        if name == "cpu" || !name.starts_with("cpu") {
            return None;
        }
        let mut ticks = [0; 8];
        for slot in &mut ticks {
            *slot = words.next()?.parse().ok()?;
        }
        Some((name.to_owned(), ticks))
    };
    text.lines().filter_map(cpu).collect()
}

/// Percent of the time between two samples in which a CPU was busy.
fn usage(before: &CpuTicks, now: &CpuTicks) -> Option<f64> {
    let spent: i64 = now.iter().zip(before).map(|(now, before)| now - before).sum();
    let idle: i64 = IDLE_TICK_INDEXES.iter().map(|at| now[*at] - before[*at]).sum();
    (spent > 0).then(|| 100.0 * (spent - idle) as f64 / spent as f64)
}

/// `/proc/meminfo`, in bytes.
fn memory(text: &str) -> Vec<(&'static str, i64)> {
    const REPORTED_FIELDS: [(&str, &str); 6] = [
        ("MemTotal", "total"),
        ("MemFree", "free"),
        ("MemAvailable", "available"),
        ("Buffers", "buffers"),
        ("Cached", "cached"),
        ("Dirty", "dirty"),
    ];
    let entry = |line: &str| {
        let (name, rest) = line.split_once(':')?;
        let (_, field) = REPORTED_FIELDS.iter().find(|(wanted, _)| *wanted == name)?;
        let kib: i64 = rest.split_ascii_whitespace().next()?.parse().ok()?;
        Some((*field, kib.checked_mul(1024)?))
    };
    text.lines().filter_map(entry).collect()
}

/// `/proc/diskstats`: disks and partitions that have been used; no RAM disks, no loop devices.
fn parse_diskstats(text: &str) -> Vec<(&str, Vec<(&'static str, i64)>)> {
    let disk = |line| {
        let words: Vec<&str> = str::split_ascii_whitespace(line).collect();
        let name = *words.get(2)?;
        if name.starts_with("ram") || name.starts_with("loop") {
            return None;
        }
        let number = |at: usize| words.get(at)?.parse::<i64>().ok();
        let reads = number(3)?;
        let writes = number(7)?;
        if reads + writes == 0 {
            return None;
        }
        Some((
            name,
            vec![
                ("reads", reads),
                ("read_bytes", number(5)?.checked_mul(SECTOR_BYTES)?),
                ("writes", writes),
                ("written_bytes", number(9)?.checked_mul(SECTOR_BYTES)?),
                ("io_ms", number(12)?),
            ],
        ))
    };
    text.lines().filter_map(disk).collect()
}

/// `/proc/net/dev`: interfaces and what went through them.
fn parse_net_dev(text: &str) -> Vec<(&str, Vec<(&'static str, i64)>)> {
    const REPORTED_FIELDS: [(usize, &str); 6] = [
        (0, "received_bytes"),
        (1, "received_packets"),
        (2, "receive_errors"),
        (8, "sent_bytes"),
        (9, "sent_packets"),
        (10, "send_errors"),
    ];
    let interface = |line| {
        let (name, counts) = str::split_once(line, ':')?;
        let counts: Vec<i64> =
            counts.split_ascii_whitespace().map_while(|n| n.parse().ok()).collect();
        let fields = REPORTED_FIELDS.iter().map(|(at, field)| Some((*field, *counts.get(*at)?)));
        Some((name.trim(), fields.collect::<Option<Vec<_>>>()?))
    };
    text.lines().filter_map(interface).collect()
}

/// `/proc/loadavg`: averages, running tasks, all tasks.
fn load(text: &str) -> Option<([f64; 3], i64, i64)> {
    let mut words = text.split_ascii_whitespace();
    let mut averages = [0.0; 3];
    for slot in &mut averages {
        *slot = words.next()?.parse().ok()?;
    }
    let (running, tasks) = words.next()?.split_once('/')?;
    Some((averages, running.parse().ok()?, tasks.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_and_their_usage() {
        let text = "cpu  10 20 30 40 0 0 0 0 0 0\ncpu0 1 2 3 4 5 6 7 8 9 10\ncpu1 1 2\nintr 5 0\n";
        let found = parse_cpu_ticks(text);
        assert_eq!(found, [("cpu0".to_owned(), [1, 2, 3, 4, 5, 6, 7, 8])]);
        let later = [4, 2, 3, 5, 5, 6, 7, 8];
        assert_eq!(usage(&found[0].1, &later), Some(75.0));
        assert_eq!(usage(&later, &later), None);
    }

    #[test]
    fn memory_in_bytes() {
        let text = "MemTotal:        8 kB\nMemFree:         2 kB\nHugePages_Total:       0\nCached: x kB\n";
        assert_eq!(memory(text), [("total", 8192), ("free", 2048)]);
    }

    #[test]
    fn disks_that_are_used() {
        let text = "   7  0 loop0 1 0 0 0 1 0 0 0 0 0 0\n 254  0 vda 10 1 80 5 20 2 160 7 0 9 12 0 0\n \
                    254 16 vdb 0 0 0 0 0 0 0 0 0 0 0\n";
        let expected = vec![
            ("reads", 10),
            ("read_bytes", 80 * 512),
            ("writes", 20),
            ("written_bytes", 160 * 512),
            ("io_ms", 9),
        ];
        assert_eq!(parse_diskstats(text), [("vda", expected)]);
    }

    #[test]
    fn interfaces_and_load() {
        let text = "Inter-|   Receive          |  Transmit\n face |bytes packets errs\n    \
                    lo: 10 2 0 0 0 0 0 0 30 4 1 0 0 0 0 0\n";
        let expected = vec![
            ("received_bytes", 10),
            ("received_packets", 2),
            ("receive_errors", 0),
            ("sent_bytes", 30),
            ("sent_packets", 4),
            ("send_errors", 1),
        ];
        assert_eq!(parse_net_dev(text), [("lo", expected)]);
        assert_eq!(load("0.51 0.94 1.19 2/91 12944\n"), Some(([0.51, 0.94, 1.19], 2, 91)));
        assert_eq!(load("?"), None);
    }

    #[test]
    fn this_host_can_be_read() {
        let mut host = HostMetricsSampler::new().unwrap();
        let points = host.sample(5).unwrap();
        assert!(points.iter().any(|point| point.key().starts_with(b"host_cpu,")));
        assert!(points.iter().all(|point| point.time() == 5 && !point.fields().is_empty()));
    }
}
