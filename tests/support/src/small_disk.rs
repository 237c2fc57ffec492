//! A real file system with little room.
//!
//! Invariant: unmounted when this is dropped, also by a panic. Where nothing can be mounted, a line
//! says so, which `.ci/run` takes for a failure.
//!
//! A deleted file keeps its room while any process has it open, and a child that another test is
//! starting has a copy of every descriptor until it runs its program. The room that a test sees
//! must not depend on such a child.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

/// A file system in memory, gone with this.
#[derive(Debug)]
pub struct SmallDisk {
    at: TempDir,
    sudo: bool,
}

impl SmallDisk {
    /// So many bytes; none, with the reason printed, where nothing can be mounted.
    #[must_use]
    pub fn mount(bytes: u64) -> Option<Self> {
        let at = TempDir::new().unwrap();
        let options = format!("size={bytes},mode=1777");
        for sudo in [false, true] {
            let mount = ["mount", "-t", "tmpfs", "-o", &options, "quorate-test"];
            if run(sudo, &mount, at.path()) {
                return Some(Self { at, sudo });
            }
        }
        println!("SKIPPED: no file system can be mounted here, not even by sudo");
        None
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.at.path()
    }

    /// Empties the file that takes the room. Unlike a deletion, this frees the room at once,
    /// whoever has it open.
    fn empty_ballast(&self) -> File {
        File::create(self.path().join("ballast")).unwrap()
    }

    /// Takes away all room but so many bytes, rounded up to pages.
    pub fn leave(&self, bytes: u64) {
        self.wait_for_deleted_files();
        let file = self.empty_ballast();
        loop {
            let stat = rustix::fs::statvfs(self.path()).unwrap();
            let room = (stat.f_bavail * stat.f_frsize).saturating_sub(bytes);
            if room == 0 {
                return;
            }

            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, room) {
                // A running node has taken some of the room meanwhile.
                Err(rustix::io::Errno::NOSPC) => file.set_len(0).unwrap(),
                result => return result.unwrap(),
            }
        }
    }

    /// Gives the room back.
    pub fn clear(&self) {
        self.empty_ballast();
    }

    /// Waits until no deleted file holds room, which would come back in the middle of the test.
    fn wait_for_deleted_files(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let stat = rustix::fs::statvfs(self.path()).unwrap();
            if (stat.f_blocks - stat.f_bfree) * stat.f_frsize <= bytes_below(self.path()) {
                return;
            }
            assert!(Instant::now() < deadline, "a deleted file is still open");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The room that the files below a directory take. A file that vanishes meanwhile counts as empty.
fn bytes_below(directory: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(bytes).sum()
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if !run(self.sudo, &["umount", "-l"], self.at.path()) {
            eprintln!("{} is still mounted", self.at.path().display());
        }
    }
}

fn run(sudo: bool, words: &[&str], path: &Path) -> bool {
    let sudo: &[&str] = if sudo { &["sudo", "-n"] } else { &[] };
    let mut words = sudo.iter().chain(words);
    let Some(program) = words.next() else { return false };
    let mut command = Command::new(program);
    command.args(words).arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
