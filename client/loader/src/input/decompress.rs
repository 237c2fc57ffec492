//! Decompresses the input. The first bytes decide the format, not the name.
//!
//! Invariants: gzip files with any number of members, and zstd files with any number of frames, are
//! read completely. Data that ends too early or is damaged is an error, never the end of the input.
//! Everything before the error is still delivered.

use std::{
    io::{self, BufRead, BufReader, Cursor, Read},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use flate2::bufread::MultiGzDecoder;

/// Size of one read, in bytes.
pub(crate) const BLOCK_BYTES: usize = 256 << 10;

/// Counts the raw bytes of the input that have been read, before decompression.
#[derive(Clone, Debug, Default)]
pub(crate) struct ByteCounter(Arc<AtomicU64>);

impl ByteCounter {
    /// Bytes so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A reader that counts the bytes that are read from it.
struct CountingReader<R> {
    source: R,
    counter: ByteCounter,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.counter.0.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }
}

type BufferedSource = Box<dyn BufRead + Send>;

/// A reader that decompresses gzip and zstd, and passes other data through.
pub(crate) struct DecompressingReader(DetectedCodec);

enum DetectedCodec {
    /// The format is not known yet. Detection waits for the first read, because it may block.
    Unread(Option<BufferedSource>),
    Plain(BufferedSource),
    Gzip(Box<MultiGzDecoder<BufferedSource>>),
    // libzstd refuses windows above 128 MiB (`zstd --long=28` and more), which bounds its memory.
    Zstd(zstd::stream::read::Decoder<'static, BufferedSource>),
}

impl DecompressingReader {
    /// Wraps `source`, and returns a counter of the bytes that are read from it.
    pub(crate) fn new(source: impl Read + Send + 'static) -> (Self, ByteCounter) {
        let stored = ByteCounter::default();
        let source = BufReader::with_capacity(
            BLOCK_BYTES,
            CountingReader { source, counter: stored.clone() },
        );
        (Self(DetectedCodec::Unread(Some(Box::new(source)))), stored)
    }
}

/// The formats that the first bytes tell apart.
enum Format {
    Plain,
    Gzip,
    Zstd,
}

/// Returns the format of data that begins with `head`, or `None` if it takes more bytes to tell.
const fn format_of(head: &[u8]) -> Option<Format> {
    match head {
        [0x1f, 0x8b] => Some(Format::Gzip),
        // The second is a skippable frame, with which the output of `pzstd` begins.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Some(Format::Zstd),
        [] | [0x1f] => None,
        [0x28] | [0x28, 0xb5] | [0x28, 0xb5, 0x2f] => None,
        [0x50..=0x5f] | [0x50..=0x5f, 0x2a] | [0x50..=0x5f, 0x2a, 0x4d] => None,
        _ => Some(Format::Plain),
    }
}

/// Detects the format. It reads no more bytes than it needs, because a slow input may have no more
/// for now.
fn detect(mut source: BufferedSource) -> io::Result<DetectedCodec> {
    let mut head = Vec::new();
    let format = loop {
        if let Some(format) = format_of(&head) {
            break format;
        }
        if source.by_ref().take(1).read_to_end(&mut head)? == 0 {
            break Format::Plain;
        }
    };

    let all: BufferedSource = Box::new(Cursor::new(head).chain(source));
    Ok(match format {
        Format::Plain => DetectedCodec::Plain(all),
        Format::Gzip => DetectedCodec::Gzip(Box::new(MultiGzDecoder::new(all))),
        Format::Zstd => DetectedCodec::Zstd(zstd::stream::read::Decoder::with_buffer(all)?),
    })
}

impl Read for DecompressingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let DetectedCodec::Unread(source) = &mut self.0 {
            let Some(source) = source.take() else { return Ok(0) };
            self.0 = detect(source)?;
        }
        match &mut self.0 {
            DetectedCodec::Unread(_) => Ok(0),
            DetectedCodec::Plain(source) => source.read(buffer),
            DetectedCodec::Gzip(decoder) => {
                decoder.read(buffer).map_err(|error| describe_error("gzip", error))
            }
            DetectedCodec::Zstd(decoder) => {
                decoder.read(buffer).map_err(|error| describe_error("zstd", error))
            }
        }
    }
}

/// Names the fault in compressed data. Errors of the operating system pass unchanged.
fn describe_error(format: &str, error: io::Error) -> io::Error {
    if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::Interrupted {
        return error;
    }
    let text = match error.kind() {
        io::ErrorKind::UnexpectedEof => format!("the {format} data is cut off"),
        _ => format!("the {format} data is damaged ({error})"),
    };
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn gzip(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    fn zst(content: &[u8]) -> Vec<u8> {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).unwrap();
        encoder.include_checksum(true).unwrap();
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Gives a byte at a time, as a slow pipe may.
    struct Slow(Cursor<Vec<u8>>);

    impl Read for Slow {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let length = buffer.len().min(1);
            self.0.read(&mut buffer[..length])
        }
    }

    fn unpack(stored: Vec<u8>) -> (Vec<u8>, io::Result<usize>, u64) {
        let (mut unpack, count) = DecompressingReader::new(Slow(Cursor::new(stored)));
        let mut content = Vec::new();
        let ended = unpack.read_to_end(&mut content);
        (content, ended, count.bytes())
    }

    fn lines() -> Vec<u8> {
        (0..200).flat_map(|n| format!("cpu,host=h{n} v={}\n", n * 7919).into_bytes()).collect()
    }

    #[test]
    fn all_members_and_frames_are_read() {
        let lines = lines();
        let half = lines.len() / 2;
        let (front, back) = lines.split_at(half);
        let twice = |pack: fn(&[u8]) -> Vec<u8>| [pack(front), pack(b""), pack(back)].concat();
        // A skippable frame, which readers ignore.
        let skipped = [&[0x50, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 9, 9], &zst(back)[..]].concat();
        let skipping = [zst(front), skipped].concat();
        for stored in [lines.clone(), gzip(&lines), twice(gzip), zst(&lines), twice(zst), skipping]
        {
            let length = stored.len() as u64;
            let (content, ended, count) = unpack(stored);
            ended.unwrap();
            assert!(content == lines);
            assert_eq!(count, length);
        }
    }

    /// `pzstd` puts such a frame before each part of its output.
    #[test]
    fn zstd_may_begin_with_any_skippable_frame() {
        let lines = lines();
        for first in 0x50..=0x5f {
            let stored = [&[first, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 9, 9], &zst(&lines)[..]].concat();
            let (content, ended, _) = unpack(stored);
            ended.unwrap();
            assert!(content == lines, "{first:#x}");
        }
    }

    #[test]
    fn what_looks_compressed_only_at_first_is_plain() {
        for text in [&b""[..], b"\x1f", b"(", b"(\xb5\x2f", b"( v=1\n", b"\x1fa v=1\n", b"P*M v=1"]
        {
            let (content, ended, _) = unpack(text.to_vec());
            ended.unwrap();
            assert_eq!(content, text);
        }
    }

    /// Wherever the data is cut, even within a second member, the reader delivers a prefix and then
    /// an error.
    #[test]
    #[ignore = "slow"]
    fn data_that_is_cut_off_is_an_error() {
        let lines = lines();
        for pack in [gzip, zst] {
            let one = pack(&lines);
            let two = [one.clone(), one.clone()].concat();
            for length in (5..two.len()).filter(|length| *length != one.len()) {
                let (content, ended, _) = unpack(two[..length].to_vec());
                let error = ended.unwrap_err().to_string();
                assert!(error.ends_with("data is cut off"), "{length}: {error}");
                assert!([lines.clone(), lines.clone()].concat().starts_with(&content));
                assert!(length < one.len() || content.len() >= lines.len());
            }
        }
    }

    #[test]
    fn damaged_data_is_an_error() {
        let lines = lines();
        for pack in [gzip, zst] {
            let good = pack(&lines);
            for at in [good.len() / 2, good.len() - 2] {
                let mut bad = good.clone();
                bad[at] ^= 0x55;
                let (_, ended, _) = unpack(bad);
                let error = ended.unwrap_err().to_string();
                assert!(error.contains("data is "), "{error}");
            }
            let (content, ended, _) = unpack([pack(&lines), b"trailing".to_vec()].concat());
            assert!(content == lines);
            ended.unwrap_err();
        }
    }
}
