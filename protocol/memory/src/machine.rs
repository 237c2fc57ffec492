//! What Linux says about the memory of the machine and of this process. Other systems say nothing.

use std::{fmt, fs, path::Path};

use crate::format_size;

/// The memory that a process can get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// All of it, in bytes.
    pub bytes: u64,
    /// Whether `bytes` is the limit of a cgroup, and so less than the machine has.
    pub is_cgroup: bool,
}

impl Machine {
    /// The lowest limit of the process's cgroups, or else the memory of the machine.
    #[must_use]
    pub fn read() -> Option<Self> {
        Some(Self::read_under(Path::new("/"), physical_memory()?))
    }

    /// The five eighths that a process should allocate at most. The rest is for the page cache,
    /// which holds the shards.
    #[must_use]
    pub const fn share(self) -> u64 {
        self.bytes / 8 * 5
    }

    fn read_under(root: &Path, bytes: u64) -> Self {
        let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        // LXC sets its limit on a cgroup that the container cannot see, and shows it in a
        // replacement for this file.
        let shown = number_in(&root.join("proc/meminfo"), "MemTotal:").filter(|kib| *kib > 0);
        let limits = groups.lines().filter_map(|line| lowest_limit(root, line));
        let limit = limits.chain(shown.map(|kib| kib.saturating_mul(1 << 10))).min();
        let limit = limit.filter(|limit| *limit < bytes);
        Self { bytes: limit.unwrap_or(bytes), is_cgroup: limit.is_some() }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = if self.is_cgroup { "the cgroup allows" } else { "the machine has" };
        write!(out, "{subject} {}", format_size(self.bytes))
    }
}

/// Asks the kernel, because `/proc/meminfo` may be hidden, or show the limit of a container.
fn physical_memory() -> Option<u64> {
    #[cfg(target_os = "linux")]
    return {
        let info = rustix::system::sysinfo();
        (info.totalram as u128 * u128::from(info.mem_unit)).try_into().ok()
    };
    #[cfg(not(target_os = "linux"))]
    None
}

/// The lowest limit of the cgroup that a line of `/proc/self/cgroup` names, and of its ancestors.
/// In a container the named directory may not exist, and then the top one has the container's
/// limit.
fn lowest_limit(root: &Path, line: &str) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
    let (mount, files): (_, &[_]) = match controllers {
        "" => ("sys/fs/cgroup", &[("memory.max", ""), ("memory.high", "")]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            // The second one includes the ancestors that a container cannot see.
            (
                "sys/fs/cgroup/memory",
                &[("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")],
            )
        }
        _ => return None,
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let limits = groups.map(|group| root.join(mount).join(group)).flat_map(|group| {
        files.iter().filter_map(move |(file, label)| number_in(&group.join(file), label))
    });
    limits.min()
}

/// The number after a label at the start of a line of a file.
fn number_in(file: &Path, label: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The bytes of anonymous memory that this process uses now.
#[must_use]
pub fn used() -> Option<u64> {
    #[cfg(target_os = "linux")]
    if let Some(bytes) = resident_less_shared() {
        return Some(bytes);
    }
    anonymous_bytes()
}

fn anonymous_bytes() -> Option<u64> {
    Some(number_in(Path::new("/proc/self/status"), "RssAnon:")? << 10)
}

/// The same as [`anonymous_bytes`] for a tenth of its cost, which counts on a small machine that
/// measures at every write.
#[cfg(target_os = "linux")]
fn resident_less_shared() -> Option<u64> {
    use std::{os::unix::fs::FileExt, sync::LazyLock};

    // A sandbox that does not tell anonymous memory apart would count the mapped shards here.
    static FILE: LazyLock<Option<fs::File>> =
        LazyLock::new(|| anonymous_bytes().and_then(|_| fs::File::open("/proc/self/statm").ok()));
    let mut text = [0; 256];
    let len = FILE.as_ref()?.read_at(&mut text, 0).ok()?;
    let mut pages = str::from_utf8(&text[..len]).ok()?.split(' ').skip(1).map(str::parse::<u64>);
    let resident = pages.next()?.ok()?;
    let shared = pages.next()?.ok()?;
    Some(resident.checked_sub(shared)? * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory of a machine with 1,000 bytes, these cgroups, and these files under
    /// `/sys/fs/cgroup`.
    fn machine(groups: &str, files: &[(&str, &str)]) -> (u64, bool) {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(name, text)| (format!("sys/fs/cgroup/{name}"), *text));
        for (name, text) in files.chain([("proc/self/cgroup".to_owned(), groups)]) {
            let file = root.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{text}\n")).unwrap();
        }
        let machine = Machine::read_under(root.path(), 1_000);
        (machine.bytes, machine.is_cgroup)
    }

    #[test]
    fn the_lowest_limit_of_any_cgroup_counts() {
        assert_eq!(machine("0::/a/b", &[("a/b/memory.max", "max")]), (1_000, false));
        assert_eq!(machine("0::/a/b", &[("a/b/memory.max", "2000")]), (1_000, false));
        let nested = [("a/b/memory.max", "800"), ("a/memory.max", "500"), ("c/memory.max", "1")];
        assert_eq!(machine("0::/a/b", &nested), (500, true));
        assert_eq!(machine("0::/a", &[("a/memory.max", "800"), ("a/memory.high", "600")]).0, 600);
        assert_eq!(machine("0::/", &[("memory.max", "300")]), (300, true));
        let container = [("memory/memory.limit_in_bytes", "400")];
        assert_eq!(machine("5:cpu:/x\n4:memory:/docker/x\n0::/", &container), (400, true));
    }

    #[test]
    fn a_limit_counts_that_is_set_outside_the_container() {
        let stat = [("memory/memory.stat", "rss 0\nhierarchical_memory_limit 400")];
        assert_eq!(machine("4:memory:/task/one", &stat), (400, true));
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        for (kib, expected) in [(2, (2_048, true)), (4, (4_096, false)), (0, (4_096, false))] {
            fs::write(root.path().join("proc/meminfo"), format!("MemTotal:   {kib} kB\n")).unwrap();
            let machine = Machine::read_under(root.path(), 4_096);
            assert_eq!((machine.bytes, machine.is_cgroup), expected);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_uses_less_than_it_can_get() {
        assert!((1 << 10..Machine::read().unwrap().bytes).contains(&used().unwrap()));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn both_ways_to_measure_agree() {
        let _written = std::hint::black_box(vec![1_u8; 32 << 20]);
        let quick = resident_less_shared().unwrap();
        let slow = anonymous_bytes().unwrap();
        assert!(quick >= 30 << 20 && quick.abs_diff(slow) < 2 << 20, "{quick} and {slow}");
    }
}
