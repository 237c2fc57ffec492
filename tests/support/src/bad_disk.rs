//! A real file system that has lost the end of its disk: reading there is an I/O error.
//!
//! Invariant: unmounted when this is dropped, also by a panic. Where nothing can be mounted, a line
//! says so, which `.ci/run` takes for a failure.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use tempfile::TempDir;

/// Bytes of the file system.
const SIZE: u64 = 64 << 20;

/// A file system in a file, gone with this.
#[derive(Debug)]
pub struct BadDisk {
    root: TempDir,
}

impl BadDisk {
    /// A sound one so far; none, with the reason printed, where nothing can be mounted.
    #[must_use]
    pub fn mount() -> Option<Self> {
        let disk = Self { root: TempDir::new().unwrap() };
        File::create(disk.image()).unwrap().set_len(SIZE).unwrap();
        fs::create_dir(disk.path()).unwrap();
        // Directories and files of some bytes have no pages of their own that could be lost.
        let words = ["-q", "-b", "4096", "-O", "^has_journal,inline_data"];
        let made = run("mkfs.ext4", &words, &[&disk.image()]);
        if made && disk.attach() {
            return Some(disk);
        }
        println!("SKIPPED: no file can be mounted here; it needs root, loop devices and mkfs.ext4");
        None
    }

    fn image(&self) -> PathBuf {
        self.root.path().join("image")
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.root.path().join("disk")
    }

    fn attach(&self) -> bool {
        run("mount", &["-o", "loop"], &[&self.image(), &self.path()])
    }

    /// Forgets what the system remembers of the disk, and returns where on it the page at `at` of
    /// this file is, which nobody has open.
    pub fn forget(&self, file: &Path, at: usize) -> u64 {
        let page = fs::read(file).unwrap()[at..at + 4096].to_vec();
        // Children of other tests have all files of this process open until they begin a program of
        // their own.
        let free = (0..500).any(|_| {
            run("umount", &[], &[&self.path()]) || {
                sleep(Duration::from_millis(20));
                false
            }
        });
        assert!(free, "{} is in use", self.path().display());
        let image = fs::read(self.image()).unwrap();
        let place = image.chunks(4096).position(|block| block == page).expect("it is on the disk");
        let device = Command::new("losetup").args(["-f", "--show"]).arg(self.image()).output();
        let device = String::from_utf8(device.unwrap().stdout).unwrap();
        let device = Path::new(device.trim());
        // Only what is asked for is read.
        let quiet = run("blockdev", &["--setra", "0"], &[device]);
        let mounted = run("mount", &[], &[device, &self.path()]);
        // It goes with the file system.
        assert!(run("losetup", &["-d"], &[device]) && quiet && mounted);
        place as u64 * 4096
    }

    /// Loses the disk from here on. What was read since [`Self::forget`] is still remembered.
    pub fn lose(&self, place: u64) {
        // What is written later would bring it back.
        assert!(run("sync", &["-f"], &[&self.path()]));
        File::options().write(true).open(self.image()).unwrap().set_len(place).unwrap();
    }
}

impl Drop for BadDisk {
    fn drop(&mut self) {
        if !run("umount", &["-l"], &[&self.path()]) {
            eprintln!("{} is still mounted", self.path().display());
        }
    }
}

fn run(program: &str, words: &[&str], paths: &[&Path]) -> bool {
    let mut command = Command::new(program);
    command.args(words).args(paths).stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}
