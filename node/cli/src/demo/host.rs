//! Live metrics of this host as points: CPUs, memory, disks, network interfaces, load.
//!
//! Invariants: a file of `/proc` that cannot be read gives no points. All points of a sample have
//! the same time. A system without `/proc` gets a generated load instead.

use std::{f64::consts::TAU, fs, io};

use bytes::Bytes;
use procfs_core::{
    CpuTime, DiskStats, ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, LoadAverage,
    Meminfo, net::InterfaceDeviceStatus,
};
use quorate_protocol::point::{Point, PointBuilder, PointError};

use crate::{platform::HAS_HOST_METRICS, table::round};

/// What the demo calls the source of these points.
pub(super) const SOURCE: &str = if HAS_HOST_METRICS { "this machine" } else { "a model host" };

/// Ticks of one CPU since boot, in the order of `/proc/stat`.
type CpuTicks = [u64; 8];
const CPU_TICK_NAMES: [&str; 8] =
    ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// Positions of the ticks in which a CPU did nothing.
const IDLE_TICK_INDEXES: [usize; 2] = [3, 4];
/// Sectors of `/proc/diskstats` are of this size, whatever the disk's are.
const SECTOR_BYTES: u64 = 512;
/// The parser of `/proc/stat` asks for these only to convert ticks, which the demo does not do.
const UNUSED_SYSTEM_INFO: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 1,
    page_size: 1,
    is_little_endian: true,
};

/// Samples this host; remembers the last ticks of each CPU for its usage in between.
pub(super) struct HostMetricsSampler {
    name: Bytes,
    last: Vec<CpuTicks>,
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
        Ok(Self { name: Bytes::copy_from_slice(name.as_bytes()), last: Vec::new() })
    }

    /// All metrics of this host, as points at `now_ns`.
    pub(super) fn sample(&mut self, now_ns: i64) -> io::Result<Vec<Point>> {
        let points = if HAS_HOST_METRICS { self.read_kernel() } else { self.generate(now_ns) };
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

    fn read_kernel(&mut self) -> Vec<PointBuilder> {
        let mut points = self.cpus();
        points.extend(self.memory());
        points.extend(self.disks());
        points.extend(self.interfaces());
        points.extend(self.load());
        points
    }

    fn cpus(&mut self) -> Vec<PointBuilder> {
        let stats = KernelStats::from_file("/proc/stat", &UNUSED_SYSTEM_INFO);
        let now: Vec<_> = stats.iter().flat_map(|stats| &stats.cpu_time).map(ticks).collect();

        let mut points = Vec::new();
        for (number, ticks) in now.iter().enumerate() {
            let point = self.start("host_cpu").tag("cpu", format!("cpu{number}"));
            let mut point = with(point, CPU_TICK_NAMES.into_iter().zip(*ticks));
            if let Some(percent) = self.last.get(number).and_then(|last| usage(last, ticks)) {
                point = point.field("usage_percent", percent);
            }
            points.push(point);
        }
        self.last = now;
        points
    }

    fn memory(&self) -> Option<PointBuilder> {
        let memory = Meminfo::from_file("/proc/meminfo").ok()?;
        let bytes = [
            ("total", memory.mem_total),
            ("free", memory.mem_free),
            ("available", memory.mem_available?),
            ("buffers", memory.buffers),
            ("cached", memory.cached),
            ("dirty", memory.dirty),
        ];
        Some(with(self.start("host_memory"), bytes))
    }

    /// The disks and partitions that have been used, without RAM disks and loop devices.
    fn disks(&self) -> Vec<PointBuilder> {
        let Ok(DiskStats(mut disks)) = DiskStats::from_file("/proc/diskstats") else {
            return Vec::new();
        };
        disks.retain(|disk| disk.reads + disk.writes > 0);
        disks.retain(|disk| !disk.name.starts_with("ram") && !disk.name.starts_with("loop"));

        let points = disks.iter().map(|disk| {
            let counts = [
                ("reads", disk.reads),
                ("read_bytes", disk.sectors_read * SECTOR_BYTES),
                ("writes", disk.writes),
                ("written_bytes", disk.sectors_written * SECTOR_BYTES),
                ("io_ms", disk.time_in_progress),
            ];
            with(self.start("host_disk").tag("disk", &disk.name), counts)
        });
        points.collect()
    }

    fn interfaces(&self) -> Vec<PointBuilder> {
        let status = InterfaceDeviceStatus::from_file("/proc/net/dev");
        let points = status.iter().flat_map(|status| status.0.values()).map(|interface| {
            let counts = [
                ("received_bytes", interface.recv_bytes),
                ("received_packets", interface.recv_packets),
                ("receive_errors", interface.recv_errs),
                ("sent_bytes", interface.sent_bytes),
                ("sent_packets", interface.sent_packets),
                ("send_errors", interface.sent_errs),
            ];
            with(self.start("host_net").tag("interface", &interface.name), counts)
        });
        points.collect()
    }

    fn load(&self) -> Option<PointBuilder> {
        let load = LoadAverage::from_file("/proc/loadavg").ok()?;
        let mut point = self.start("host_load");
        for (name, average) in [("load1", load.one), ("load5", load.five), ("load15", load.fifteen)]
        {
            point = point.field(name, round(average.into(), 2));
        }
        Some(with(point, [("running", load.cur.into()), ("tasks", load.max.into())]))
    }

    fn start(&self, measurement: &str) -> PointBuilder {
        Point::builder(measurement).tag("host", &self.name)
    }
}

/// Adds counters as integer fields.
fn with(
    mut point: PointBuilder,
    fields: impl IntoIterator<Item = (&'static str, u64)>,
) -> PointBuilder {
    for (name, value) in fields {
        point = point.field(name, value.cast_signed());
    }
    point
}

fn ticks(cpu: &CpuTime) -> CpuTicks {
    let [iowait, irq, softirq, steal] =
        [cpu.iowait, cpu.irq, cpu.softirq, cpu.steal].map(Option::unwrap_or_default);
    [cpu.user, cpu.nice, cpu.system, cpu.idle, iowait, irq, softirq, steal]
}

/// Percent of the time between two samples in which a CPU was busy.
fn usage(before: &CpuTicks, now: &CpuTicks) -> Option<f64> {
    // The count of `iowait` can fall.
    let elapsed = |at: usize| now[at].saturating_sub(before[at]);
    let spent: u64 = (0..now.len()).map(elapsed).sum();
    let idle: u64 = IDLE_TICK_INDEXES.map(elapsed).iter().sum();
    (spent > 0).then(|| 100.0 * (spent - idle) as f64 / spent as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_the_share_of_ticks_that_are_not_idle() {
        let later = [4, 2, 3, 5, 5, 6, 7, 8];
        assert_eq!(usage(&[1, 2, 3, 4, 5, 6, 7, 8], &later), Some(75.0));
        assert_eq!(usage(&later, &later), None);
    }

    #[test]
    fn this_host_can_be_read() {
        let mut host = HostMetricsSampler::new().unwrap();
        let points = host.sample(5).unwrap();
        for start in ["host_cpu,cpu=cpu0,", "host_memory,", "host_net,", "host_load,"] {
            assert!(
                points.iter().any(|point| point.key().starts_with(start.as_bytes())),
                "{start}"
            );
        }
        assert!(points.iter().all(|point| point.time() == 5 && !point.fields().is_empty()));
    }
}
