//! The `process_*` metrics that the client libraries of Prometheus export, and that dashboards
//! expect.
//!
//! Invariant: they are read from `/proc/self` for every scrape; a value that the system does not
//! give is left out. They are written here and not by the recorder, whose counters cannot hold
//! fractions of a second.

use std::fs;

use procfs_core::{FromRead, process::Stat};
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

use crate::platform::boot_time;

/// The metrics of this process, in the text format of Prometheus.
pub(super) fn page() -> String {
    let stat = Stat::from_file("/proc/self/stat").ok();
    let field = |of: fn(&Stat) -> u64| stat.as_ref().map(|stat| of(stat) as f64);

    let seconds = |ticks: f64| ticks / clock_ticks_per_second() as f64;
    let cpu = field(|stat| stat.utime + stat.stime).map(seconds);
    let since_boot = field(|stat| stat.starttime).map(seconds);
    let started = boot_time().zip(since_boot).map(|(boot, since_boot)| boot + since_boot);
    let resident = field(|stat| stat.rss * page_size() as u64);
    let mapped = field(|stat| stat.vsize);
    let threads = field(|stat| stat.num_threads as u64);
    let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let most = getrlimit(Resource::Nofile).current.map(|files| files as f64);

    let metrics = [
        ("cpu_seconds_total", "counter", "User and system CPU time, in seconds.", cpu),
        ("max_fds", "gauge", "File descriptors that the process may have open.", most),
        ("open_fds", "gauge", "File descriptors that are open.", open),
        ("resident_memory_bytes", "gauge", "Resident memory, mapped files included.", resident),
        (
            "start_time_seconds",
            "gauge",
            "When the process started, in seconds since 1970.",
            started,
        ),
        ("threads", "gauge", "Threads of the process.", threads),
        ("virtual_memory_bytes", "gauge", "Address space, mapped files included.", mapped),
    ];

    let lines = metrics.into_iter().filter_map(|(name, kind, help, value)| {
        let name = format!("process_{name}");
        Some(format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {}\n\n", value?))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn the_usual_metrics_of_a_process_have_plausible_values() {
        let page = page();
        let value = |name: &str| -> f64 {
            let prefix = format!("process_{name} ");
            page.lines().find_map(|line| line.strip_prefix(&prefix)).expect(name).parse().unwrap()
        };
        let age = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - value("start_time_seconds");
        assert!((-2.0..86_400.0).contains(&age), "{page}");
        assert!(value("cpu_seconds_total") >= 0.0 && value("threads") >= 1.0, "{page}");
        assert!((3.0..value("max_fds")).contains(&value("open_fds")), "{page}");
        let memory = 1e6..value("virtual_memory_bytes");
        assert!(memory.contains(&value("resident_memory_bytes")), "{page}");
    }
}
