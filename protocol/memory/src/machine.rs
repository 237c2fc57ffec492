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

    /// The five eighths that a process should allocate at most. The rest is for the page cache, which holds the shards.
    #[must_use]
    pub const fn share(self) -> u64 {
        self.bytes / 8 * 5
    }

    fn read_under(root: &Path, bytes: u64) -> Self {
        let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        let limit = groups.lines().filter_map(|line| lowest_limit(root, line)).min();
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

/// Asks the kernel, because the systemd unit hides `/proc/meminfo`.
fn physical_memory() -> Option<u64> {
    #[cfg(target_os = "linux")]
    return {
        let info = rustix::system::sysinfo();
        (info.totalram as u128 * u128::from(info.mem_unit)).try_into().ok()
    };
    #[cfg(not(target_os = "linux"))]
    None
}

/// The lowest limit of the cgroup that a line of `/proc/self/cgroup` names, and of its ancestors. In a container the named
/// directory may not exist, and then the top one has the container's limit.
fn lowest_limit(root: &Path, line: &str) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
    let (mount, files): (_, &[_]) = match controllers {
        "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    groups
        .flat_map(|group| files.iter().map(move |file| root.join(mount).join(group).join(file)))
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// The bytes of anonymous memory that this process uses now.
#[must_use]
pub fn used() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory of a machine with 1,000 bytes, these cgroups, and these files under `/sys/fs/cgroup`.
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

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_uses_less_than_it_can_get() {
        assert!((1 << 10..Machine::read().unwrap().bytes).contains(&used().unwrap()));
    }
}
