//! The temporary bytes of one open set. They are only appended, and stay in memory until they
//! outgrow it.
//!
//! The file has no name, so nothing remains of it after a kill.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Seek, SeekFrom, Write},
    ops::Range,
    path::{Path, PathBuf},
};

use crate::{Error, platform};

/// Up to this size, no file is needed.
const MEMORY_BYTES: usize = 1 << 20;

pub(crate) struct ScratchFile {
    directory: PathBuf,
    file: Option<File>,
    file_bytes: u64,
    /// The bytes after those of the file.
    tail: Vec<u8>,
}

impl ScratchFile {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), file: None, file_bytes: 0, tail: Vec::new() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Appends bytes, and returns where they are.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<Range<u64>, Error> {
        let start = self.len();

        for piece in bytes.chunks(MEMORY_BYTES) {
            if self.tail.len() + piece.len() > MEMORY_BYTES {
                self.flush().map_err(|source| self.error(source))?;
            }
            self.tail.extend_from_slice(piece);
        }

        Ok(start..self.len())
    }

    /// Frees the memory that only appending needs.
    pub(crate) fn finish(&mut self) -> Result<(), Error> {
        if self.has_file() {
            self.flush().map_err(|source| self.error(source))?;
        }

        self.tail.shrink_to_fit();
        Ok(())
    }

    pub(crate) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Error> {
        let length_in_file = self.file_bytes.saturating_sub(offset).min(buffer.len() as u64);
        let (from_file, from_tail) = buffer.split_at_mut(length_in_file as usize);

        if let Some(file) = &self.file {
            platform::read_at(file, offset, from_file).map_err(|source| self.error(source))?;
        }

        let start = offset.saturating_sub(self.file_bytes) as usize;
        let bytes =
            self.tail.get(start..start + from_tail.len()).ok_or_else(|| self.corruption_error())?;
        from_tail.copy_from_slice(bytes);
        Ok(())
    }

    /// The error for bytes that are not those which were appended.
    pub(crate) fn corruption_error(&self) -> Error {
        self.error(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file's content differs from what was written",
        ))
    }

    fn flush(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                fs::create_dir_all(&self.directory)?;
                self.file.insert(tempfile::tempfile_in(&self.directory)?)
            }
        };

        // On Windows, a read moves the position.
        file.seek(SeekFrom::Start(self.file_bytes))?;
        file.write_all(&self.tail)?;
        self.file_bytes += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
    }

    fn error(&self, source: io::Error) -> Error {
        Error::Scratch { path: self.directory.clone(), source }
    }
}

impl fmt::Debug for ScratchFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Scratch")
            .field("directory", &self.directory)
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}
