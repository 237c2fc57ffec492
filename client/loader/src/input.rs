//! The input of a load: a file or a stream, decompressed and decoded, from its beginning or from a
//! checkpoint.
//!
//! Invariant: a load resumes only if all text before the checkpoint is the same as last time, which
//! is checked by reading that text. So a file may be renamed, decompressed or extended between two
//! runs.

mod checkpoint;
mod decode;
mod decompress;
mod options;

use std::{
    fmt,
    fs::File,
    io::{self, BufReader, Cursor, Read},
    path::{Path, PathBuf},
};

use quorate_protocol::line::Options;
use xxhash_rust::xxh3::Xxh3;

pub use self::options::Format;
pub(crate) use self::{
    checkpoint::InputCheckpoint,
    decompress::{BLOCK_BYTES, ByteCounter, DecompressingReader},
    options::ReadOptions,
};
use crate::{
    error::Error,
    foreign::{self, ForeignFileKind},
    options::LoadOptions,
    parse::content::{LineSelector, ParserContext},
    read::{BlockQueue, LineTimes},
};

/// Where a load reads from. The first bytes show whether the data is compressed with gzip or zstd.
pub struct Source(InputOrigin);

enum InputOrigin {
    File(PathBuf),
    Reader(String, Box<dyn Read + Send>),
}

impl Source {
    /// A file. Its name decides the format, unless the options do.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(InputOrigin::File(path.into()))
    }

    /// Any stream, such as standard input. Messages call it `name`. It is read on a thread of its
    /// own, which ends after the load as soon as a pending read returns.
    pub fn reader(name: impl Into<String>, reader: impl Read + Send + 'static) -> Self {
        Self(InputOrigin::Reader(name.into(), Box::new(reader)))
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            InputOrigin::File(path) => f.debug_tuple("File").field(path).finish(),
            InputOrigin::Reader(name, _) => f.debug_tuple("Reader").field(name).finish(),
        }
    }
}

/// An open input.
pub(crate) struct OpenInput {
    /// The decoded text from the checkpoint on.
    pub(crate) source: Box<dyn Read + Send>,
    /// The queue that has taken over `source`, if reading has begun before the load.
    pub(crate) read_ahead: Option<BlockQueue>,
    /// The name for messages.
    pub(crate) name: String,
    /// The path of a regular file, which can be read twice.
    path: Option<PathBuf>,
    /// The size in raw bytes, if it is known.
    pub(crate) size: Option<u64>,
    /// The raw bytes that have been read.
    pub(crate) raw_bytes: ByteCounter,
    /// The position at which reading continues.
    pub(crate) checkpoint: InputCheckpoint,
    /// The hash of all text before the checkpoint.
    pub(crate) hash: Xxh3,
    /// The options, with the format decided.
    pub(crate) reading: ReadOptions,
    pub(crate) selector: LineSelector,
    pub(crate) times: LineTimes,
}

/// Whether any text follows a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputRemainder {
    Nothing,
    More,
}

impl OpenInput {
    /// Checks the options and opens the source. It consumes no bytes of a stream.
    pub(crate) fn open(source: Source, reading: &ReadOptions) -> Result<Self, Error> {
        let path = match &source.0 {
            InputOrigin::File(path) => Some(path.as_path()),
            InputOrigin::Reader(..) => None,
        };
        if let Some((path, reason)) = path.zip(path.and_then(foreign::recognise)) {
            return Err(Error::Content { name: path.display().to_string(), reason });
        }

        let reading = reading.for_file(path);
        let selector = reading.content()?;
        let (source, name, size, path) = match source.0 {
            InputOrigin::Reader(name, reader) => (reader, name, None, None),
            InputOrigin::File(path) => {
                let (file, size) = open_file(&path).map_err(|error| Error::read(&path, error))?;
                // On some systems, a second handle of `/dev/stdin` would share the position of the
                // first.
                let again = size.filter(|_| !path.starts_with("/dev")).map(|_| path.clone());
                (Box::new(file) as Box<dyn Read + Send>, path.display().to_string(), size, again)
            }
        };

        if reading.mixed_types.is_some() && path.is_none() {
            return Err(Error::Options(format!(
                "--mixed-types reads its input twice, so save {name} in a file, and load that"
            )));
        }

        let (source, raw_bytes) = DecompressingReader::new(source);
        // The buffer makes the first read large enough for the check.
        let source = ForeignHeadCheck { source, has_begun: false };
        let source = decode::decode(BufReader::new(source), reading.encoding)
            .map_err(|source| Error::Read { name: name.clone(), source })?;
        let checkpoint = InputCheckpoint::start();
        let hash = Xxh3::new();
        let times = LineTimes::default();
        Ok(Self {
            source,
            read_ahead: None,
            name,
            path,
            size,
            raw_bytes,
            checkpoint,
            hash,
            reading,
            selector,
            times,
        })
    }

    /// Opens the source of a load, with the rules for times that its options ask for.
    pub(crate) fn for_load(source: Source, options: &LoadOptions) -> Result<Self, Error> {
        let input = Self::open(source, &options.reading)?;
        let is_stream = input.size.is_none() && input.selector.contexts().is_some();
        Ok(Self { times: LineTimes::new(options, is_stream), ..input })
    }

    /// Opens the input a second time, if it is a regular file whose load begins at its start.
    pub(crate) fn reopen(&self) -> Option<Self> {
        let path = self.path.as_ref().filter(|_| self.checkpoint.offset == 0)?;
        self.open_again(path).ok()
    }

    /// Opens the input a second time if `--mixed-types` needs the types of all fields before the
    /// load.
    pub(crate) fn for_survey(&self) -> Result<Option<Self>, Error> {
        let path = self.path.as_ref().filter(|_| self.reading.mixed_types.is_some());
        path.map(|path| self.open_again(path)).transpose()
    }

    fn open_again(&self, path: &Path) -> Result<Self, Error> {
        Ok(Self { times: self.times.clone(), ..Self::open(Source::file(path), &self.reading)? })
    }

    /// Reads and verifies the text before a checkpoint, and finds out whether more text follows.
    pub(crate) fn skip(
        &mut self,
        to: &InputCheckpoint,
        parsing: Options,
    ) -> Result<InputRemainder, String> {
        let failed = |error: io::Error| format!("cannot read {}: {error}", self.name);
        let mut block = vec![0; BLOCK_BYTES];
        let mut has_ended = false;

        // The checkpoint counts the text of chunks, whose line ends are normalised.
        let mut cutter = self.selector.cutter(1);
        let mut left = to.offset;
        let mut rest = Vec::new();
        while left > 0 {
            let next = if has_ended { cutter.take_at_end() } else { cutter.take(usize::MAX) };
            let Some(mut chunk) = next else {
                if has_ended {
                    return Err(format!(
                        "{} has fewer lines than the earlier run loaded",
                        self.name
                    ));
                }
                let length = read(&mut self.source, &mut block).map_err(failed)?;
                cutter.push(block.get(..length).unwrap_or_default());
                has_ended = length == 0;
                continue;
            };

            let length = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.text.len());
            rest = chunk.text.split_off(length);
            left -= length as u64;
            self.hash.update(&chunk.text);
            if to.uses_default_time {
                self.times.replay(chunk, parsing);
            }
        }

        if self.hash.digest() != to.hash {
            return Err(format!("{} differs from the input that was already loaded", self.name));
        }
        self.checkpoint = to.clone();

        rest.extend(cutter.into_unread());
        if rest.is_empty() {
            let length = read(&mut self.source, &mut block).map_err(failed)?;
            rest.extend(block.iter().take(length));
        }
        if rest.is_empty() {
            return Ok(InputRemainder::Nothing);
        }
        if to.open {
            // The last line that was loaded had no newline, and has become longer.
            return Err(format!("{} has grown within the last line that was loaded", self.name));
        }
        if to.before.as_ref().is_some_and(ParserContext::has_unchecked_table) {
            return Err(
                "version 0.1.11 or earlier began it, and did not record its guesses about \
                        the table; finish it with version 0.1.12, or load the whole input again"
                    .to_owned(),
            );
        }

        let source = std::mem::replace(&mut self.source, Box::new(io::empty()));
        self.source = Box::new(Cursor::new(rest).chain(source));
        Ok(InputRemainder::More)
    }
}

/// A reader that fails if its first block shows a kind of file that no load can read.
struct ForeignHeadCheck {
    source: DecompressingReader,
    has_begun: bool,
}

impl Read for ForeignHeadCheck {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = read(&mut self.source, buffer)?;
        if !std::mem::replace(&mut self.has_begun, true)
            && let Some(kind) = buffer.get(..length).and_then(ForeignFileKind::of_head)
        {
            return Err(io::Error::new(io::ErrorKind::Unsupported, kind.advice()));
        }
        Ok(length)
    }
}

/// Opens a file, and returns its size if it is a regular file.
fn open_file(path: &Path) -> io::Result<(File, Option<u64>)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::Error::new(io::ErrorKind::IsADirectory, "it is a directory"));
    }
    Ok((file, metadata.is_file().then_some(metadata.len())))
}

/// Reads some bytes, and tries again if a signal interrupts the call.
pub(crate) fn read(source: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match source.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            ended => return ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(text: &str) -> OpenInput {
        let source = Source::reader("x", Cursor::new(text.to_owned()));
        OpenInput::open(source, &ReadOptions::default()).unwrap()
    }

    impl OpenInput {
        fn skip_to(&mut self, to: &InputCheckpoint) -> Result<InputRemainder, String> {
            self.skip(to, Options::default())
        }
    }

    fn checkpoint(text: &str) -> InputCheckpoint {
        let hash = xxhash_rust::xxh3::xxh3_64(text.as_bytes());
        let line = text.lines().count() + 1;
        InputCheckpoint {
            offset: text.len() as u64,
            line,
            hash,
            open: !text.is_empty() && !text.ends_with('\n'),
            ..InputCheckpoint::start()
        }
    }

    #[test]
    fn the_same_input_resumes_at_the_checkpoint() {
        let mut same = input("a v=1\nb v=2\n");
        assert_eq!(same.skip_to(&checkpoint("a v=1\n")), Ok(InputRemainder::More));
        let mut rest = String::new();
        same.source.read_to_string(&mut rest).unwrap();
        assert_eq!((rest.as_str(), same.checkpoint.line), ("b v=2\n", 2));
        assert_eq!(input("a v=1\n").skip_to(&checkpoint("a v=1\n")), Ok(InputRemainder::Nothing));
        assert_eq!(input("a v=1").skip_to(&checkpoint("a v=1")), Ok(InputRemainder::Nothing));
        assert_eq!(input("").skip_to(&InputCheckpoint::start()), Ok(InputRemainder::Nothing));
        assert_eq!(input("a").skip_to(&InputCheckpoint::start()), Ok(InputRemainder::More));
    }

    /// A byte-order mark and Windows line endings do not change the text.
    #[test]
    fn an_input_that_was_saved_again_goes_on() {
        let mut windows = input("\u{feff}a v=1\r\nb v=2\r\n");
        assert_eq!(windows.skip_to(&checkpoint("a v=1\n")), Ok(InputRemainder::More));
    }

    /// The checkpoints are those that version 0.1.11 saved at the end of these tables.
    #[test]
    fn a_table_resumes_whatever_its_line_ends_are() {
        for (table, loaded) in [
            ("\u{feff}time,s\r\n1,\"a\r\nb\"\r\n", "time,s\n1,\"a\nb\"\n"),
            ("time,s\r\r1,\"a\rb\"\r", "time,s\n\n1,\"a\nb\""),
        ] {
            let source = Source::reader("x", table.as_bytes());
            let mut input =
                OpenInput::open(source, &ReadOptions::by(&["--format", "csv"])).unwrap();
            assert_eq!(
                input.skip_to(&checkpoint(loaded)),
                Ok(InputRemainder::Nothing),
                "{table:?}"
            );
        }
    }

    #[test]
    fn another_input_is_refused() {
        let refused =
            |text: &str, loaded: &str| input(text).skip_to(&checkpoint(loaded)).unwrap_err();
        assert_eq!(
            refused("a v=2\nb v=2\n", "a v=1\n"),
            "x differs from the input that was already loaded"
        );
        assert_eq!(refused("a v=", "a v=1\n"), "x has fewer lines than the earlier run loaded");
        assert!(refused("a v=12\n", "a v=1").contains("has grown within"));
    }
}
