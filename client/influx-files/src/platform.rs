//! The calls that differ between operating systems. This is the crate's only unsafe code.

use std::{
    fs::{File, Metadata},
    io,
    path::Path,
};

/// Fills `buffer` from `offset`, so that several threads can share the file.
#[cfg(unix)]
pub(crate) fn read_at(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    std::os::unix::fs::FileExt::read_exact_at(file, buffer, offset)
}

#[cfg(windows)]
pub(crate) fn read_at(file: &File, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        let length = std::os::windows::fs::FileExt::seek_read(file, buffer, offset)?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        buffer = &mut buffer[length..];
        offset += length as u64;
    }
    Ok(())
}

/// The space that a file takes. InfluxDB's series files are sparse, so their length says too much.
pub(crate) fn allocated_bytes(metadata: &Metadata) -> u64 {
    #[cfg(unix)]
    return std::os::unix::fs::MetadataExt::blocks(metadata).saturating_mul(512);
    #[cfg(not(unix))]
    return metadata.len();
}

/// Whether any process has the file open for writing, also one in another container. `None` means
/// that the system does not tell.
///
/// Linux refuses a read lease on such a file. Only the file's owner may ask for one.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub(crate) fn is_open_for_writing(path: &Path) -> Option<bool> {
    use std::os::fd::AsRawFd;

    const F_SETSIG: libc::c_int = 10;
    /// NFS, CIFS and SMB2 also refuse a lease whenever their server has not delegated the file.
    const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xFF53_4D42, 0xFE53_4D42];

    let file = File::open(path).ok()?;
    let file_system = rustix::fs::fstatfs(&file).ok()?.f_type as u32;
    if NETWORK_FILE_SYSTEMS.contains(&file_system) {
        return None;
    }

    let control = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: `file` keeps the descriptor open, and both commands take an integer, so the call
        // touches no memory of this process.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
        if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };

    // A writer that comes during the lease makes the kernel send a signal. The usual SIGIO would
    // end this process, and SIGURG is ignored.
    control(F_SETSIG, libc::SIGURG).ok()?;

    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => {
            // Closing the file ends the lease too, so a failure does no harm.
            let _ = control(libc::F_SETLEASE, libc::F_UNLCK);
            Some(false)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some(true),
        Err(_) => None,
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_open_for_writing(_path: &Path) -> Option<bool> {
    None
}

/// Whether two paths lead to one file.
#[cfg(unix)]
pub(crate) fn is_same_file(left: &Path, right: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    let file_id = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    file_id(left).is_some_and(|found| Some(found) == file_id(right))
}

#[cfg(not(unix))]
pub(crate) fn is_same_file(_left: &Path, _right: &Path) -> bool {
    false
}
