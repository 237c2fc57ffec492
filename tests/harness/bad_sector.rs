//! A file of which one page cannot be read, like one on a disk with a bad sector.
//!
//! A thread serves the file through FUSE, mounted over its own path. The kernel caches and maps it
//! like any other file, so `read(2)` fails with `EIO` and a map raises `SIGBUS`.
//!
//! Invariant: the file is unmounted when this is dropped, also by a panic. Where nothing can be
//! mounted, a line says so, which `.ci/run` takes for a failure.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{Read, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use bytes::{Buf, BufMut};
use rustix::io::Errno;

/// The size of a page that is lost.
pub const PAGE_BYTES: u64 = 4096;
const MAX_WRITE_BYTES: u32 = 128 << 10;
const NO_PAGE: u64 = u64::MAX;

// The operations of FUSE.
const GET_ATTRIBUTES: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const RELEASE: u32 = 18;
const SYNC: u32 = 20;
const FLUSH: u32 = 25;
const INIT: u32 = 26;

/// A file that is served through FUSE.
#[derive(Debug)]
pub struct BadSector {
    /// The file's directory, which the node may rename.
    directory: File,
    name: OsString,
    lost_page: Arc<AtomicU64>,
}

impl BadSector {
    /// Takes over a file that no process has open. All of its pages are readable so far.
    #[must_use]
    pub fn mount(path: &Path) -> Option<Self> {
        let open = |path: &Path| File::options().read(true).write(true).open(path);
        let file = open(path).unwrap();
        let device = open(Path::new("/dev/fuse")).ok().filter(|device| {
            let options = "fd=0,rootmode=100600,user_id=0,group_id=0";
            let mut mount = Command::new("mount");
            mount.args(["-i", "-t", "fuse", "-o", options, "bad-sector"]).arg(path);
            mount.stdin(device.try_clone().unwrap()).status().is_ok_and(|status| status.success())
        });
        let Some(device) = device else {
            println!("SKIPPED: no file can be mounted here; it needs root and FUSE");
            return None;
        };

        let lost_page = Arc::new(AtomicU64::new(NO_PAGE));
        let server = Server { file, lost_page: Arc::clone(&lost_page) };
        thread::spawn(move || server.serve(device));
        let directory = File::open(path.parent().unwrap()).unwrap();
        Some(Self { directory, name: path.file_name().unwrap().to_owned(), lost_page })
    }

    /// Where the file is now.
    fn path(&self) -> PathBuf {
        let link = format!("/proc/self/fd/{}", self.directory.as_raw_fd());
        fs::read_link(link).unwrap().join(&self.name)
    }

    /// Fails all reads of a page from now on, until it is written again.
    pub fn lose(&self, page: u64) {
        self.lost_page.store(page, Ordering::SeqCst);
        // FUSE drops a file from the page cache and from all maps when it is opened.
        File::open(self.path()).unwrap();
    }
}

impl Drop for BadSector {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(self.path()).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is still mounted", self.path().display());
        }
    }
}

struct Server {
    file: File,
    lost_page: Arc<AtomicU64>,
}

impl Server {
    /// Answers requests until the file is unmounted.
    fn serve(&self, mut device: File) {
        let mut buffer = vec![0; 2 * MAX_WRITE_BYTES as usize];
        while let Ok(length) = device.read(&mut buffer) {
            let mut header = &buffer[4..];
            let operation = header.get_u32_ne();
            let id = header.get_u64_ne();
            let answer = self.answer(operation, &buffer[40..length]);

            let mut reply = Vec::new();
            let body = answer.as_deref().unwrap_or_default();
            reply.put_u32_ne(16 + u32::try_from(body.len()).unwrap());
            reply.put_i32_ne(answer.as_ref().map_or_else(|error| -error.raw_os_error(), |_| 0));
            reply.put_u64_ne(id);
            reply.put_slice(body);
            // The kernel refuses a reply to a request that needs none, or whose caller is gone.
            let _ = device.write_all(&reply);
        }
    }

    fn answer(&self, operation: u32, request: &[u8]) -> Result<Vec<u8>, Errno> {
        let mut answer = Vec::new();
        match operation {
            INIT => {
                // Version 7.26, no read-ahead, large writes, and the limits of background requests.
                for number in [7, 26, 0, 32, 0, MAX_WRITE_BYTES] {
                    answer.put_u32_ne(number);
                }
                answer.resize(64, 0);
            }
            GET_ATTRIBUTES => self.put_attributes(&mut answer),
            OPEN => answer.resize(16, 0),
            READ | WRITE => return self.transfer(operation, request),
            RELEASE | SYNC | FLUSH => {}
            _ => return Err(Errno::NOSYS),
        }
        Ok(answer)
    }

    fn transfer(&self, operation: u32, request: &[u8]) -> Result<Vec<u8>, Errno> {
        let mut numbers = &request[8..];
        let offset = numbers.get_u64_ne();
        let length = numbers.get_u32_ne();
        let pages = offset / PAGE_BYTES..(offset + u64::from(length)).div_ceil(PAGE_BYTES);
        let is_lost = pages.contains(&self.lost_page.load(Ordering::SeqCst));

        let mut answer = Vec::new();
        if operation == WRITE {
            self.file.write_all_at(&request[40..], offset).unwrap();
            if is_lost {
                self.lost_page.store(NO_PAGE, Ordering::SeqCst);
            }
            answer.put_u32_ne(length);
            answer.put_u32_ne(0);
        } else if is_lost {
            return Err(Errno::IO);
        } else {
            answer.resize(length as usize, 0);
            let read = self.file.read_at(&mut answer, offset).unwrap();
            answer.truncate(read);
        }
        Ok(answer)
    }

    /// The attributes of the file, which the kernel must not cache.
    fn put_attributes(&self, answer: &mut Vec<u8>) {
        let file = self.file.metadata().unwrap();
        let seconds = file.mtime().cast_unsigned();
        let nanoseconds = u32::try_from(file.mtime_nsec()).unwrap();

        answer.resize(16, 0);
        for number in [1, file.len(), file.blocks(), seconds, seconds, seconds] {
            answer.put_u64_ne(number);
        }
        for number in [nanoseconds, nanoseconds, nanoseconds, file.mode(), 1, 0, 0, 0, 4096, 0] {
            answer.put_u32_ne(number);
        }
    }
}
