//! What Linux says about the memory of the machine and of this process. Other systems say nothing.

use std::{fmt, fs, path::Path};

use bytesize::ByteSize;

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
        Self::read_under(Path::new("/"))
    }

    /// The five eighths that a process should allocate at most. The rest is for the page cache, which holds the shards.
    #[must_use]
    pub const fn share(self) -> u64 {
        self.bytes / 8 * 5
    }

    fn read_under(root: &Path) -> Option<Self> {
        let bytes = kibibytes(&fs::read_to_string(root.join("proc/meminfo")).ok()?, "MemTotal:")?;
        let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        let limit = groups.lines().filter_map(|line| lowest_limit(root, line)).min();
        let limit = limit.filter(|limit| *limit < bytes);
        Some(Self { bytes: limit.unwrap_or(bytes), is_cgroup: limit.is_some() })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = if self.is_cgroup { "the cgroup allows" } else { "the machine has" };
        write!(out, "{subject} {}", ByteSize(self.bytes))
    }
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
    kibibytes(&fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

/// The bytes in a line such as `MemTotal:  1024 kB`.
fn kibibytes(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(rest.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
