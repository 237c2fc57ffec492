//! Decodes the text encoding of a load's input, such as UTF-16 or Latin-1. If the input ends its
//! lines with single carriage returns, this module also turns those into newlines.
//!
//! Invariants: text that was read before an error is delivered before that error. The first line
//! decides whether single carriage returns end lines.

use std::io::{self, Read};

use quorate_protocol::{
    batch::Batch,
    line::{Options, parse_into},
    text::Decoder,
};

use super::{BLOCK_BYTES, read};
use crate::foreign::ForeignFileKind;

/// The meaning of a carriage return that no newline follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CarriageReturns {
    /// Undecided: the first row of CSV will show it.
    MayEndRows,
    /// Undecided: the first line of line protocol will show it.
    MayEndLines,
    EndLines,
    AreText,
}

impl CarriageReturns {
    /// Decides by the first output of the decoder, which contains the whole first line.
    fn decide(self, text: &[u8]) -> Self {
        if matches!(self, Self::EndLines | Self::AreText) || text.is_empty() {
            return self;
        }
        let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
        let first = memchr::memchr(b'\r', line).and_then(|at| line.get(..at));

        // A carriage return ends lines if the text before the first one is a complete row or line.
        let is_whole = |first: &[u8]| match self {
            Self::MayEndRows => memchr::memchr_iter(b'"', first).count().is_multiple_of(2),
            // A name or a string may contain a carriage return. Then the text before it is not a
            // valid line.
            _ => parse_into(&mut Batch::new(), first, Options::default()).errors.is_empty(),
        };
        if first.is_some_and(is_whole) { Self::EndLines } else { Self::AreText }
    }
}

/// A reader that decodes the bytes of another reader.
pub(crate) struct DecodingReader<R> {
    source: R,
    /// None at the end of the source.
    decoder: Option<Decoder>,
    returns: CarriageReturns,
    block: Vec<u8>,
    text: Vec<u8>,
    /// Number of bytes of `text` that the caller has read.
    delivered_bytes: usize,
    has_begun: bool,
}

impl<R: Read> DecodingReader<R> {
    pub(crate) fn new(source: R, decoder: Decoder, returns: CarriageReturns) -> Self {
        let block = vec![0; BLOCK_BYTES];
        Self {
            source,
            decoder: Some(decoder),
            returns,
            block,
            text: Vec::new(),
            delivered_bytes: 0,
            has_begun: false,
        }
    }

    /// Reads until some text is available or the source has ended.
    fn fill(&mut self) -> io::Result<()> {
        while self.delivered_bytes == self.text.len()
            && let Some(decoder) = &mut self.decoder
        {
            let length = read(&mut self.source, &mut self.block)?;

            // The first block shows whether the input is a kind of file that no load can read.
            if !std::mem::replace(&mut self.has_begun, true)
                && let Some(kind) = self.block.get(..length).and_then(ForeignFileKind::of_head)
            {
                return Err(io::Error::new(io::ErrorKind::Unsupported, kind.advice()));
            }

            self.text.clear();
            self.delivered_bytes = 0;
            if length == 0 {
                decoder.finish(&mut self.text);
                self.decoder = None;
            } else {
                decoder.push(self.block.get(..length).unwrap_or_default(), &mut self.text);
            }

            self.returns = self.returns.decide(&self.text);
            if self.returns == CarriageReturns::EndLines {
                for byte in self.text.iter_mut().filter(|byte| **byte == b'\r') {
                    *byte = b'\n';
                }
            }
        }
        Ok(())
    }
}

impl<R: Read> Read for DecodingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill()?;
        let mut rest = self.text.get(self.delivered_bytes..).unwrap_or_default();
        let length = rest.read(buffer)?;
        self.delivered_bytes += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::text::Encoding;

    use super::*;

    /// Gives a few bytes at a time, and then fails.
    struct Failing(Vec<u8>);

    impl Read for Failing {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.0.is_empty() {
                return Err(io::Error::other("gone"));
            }
            let length = buffer.len().min(3).min(self.0.len());
            buffer[..length].copy_from_slice(&self.0[..length]);
            self.0.drain(..length);
            Ok(length)
        }
    }

    #[test]
    fn everything_before_an_error_is_delivered() {
        let text = "\u{feff}a v=1\r\nb v=2\r\n";
        let mut decoded = DecodingReader::new(
            Failing(text.into()),
            Decoder::new(Encoding::Auto),
            CarriageReturns::MayEndLines,
        );
        let mut out = Vec::new();
        assert_eq!(decoded.read_to_end(&mut out).unwrap_err().to_string(), "gone");
        assert_eq!(out, b"a v=1\nb v=2\n");
        let mut whole = DecodingReader::new(
            text.as_bytes(),
            Decoder::new(Encoding::Auto),
            CarriageReturns::MayEndLines,
        );
        out.clear();
        whole.read_to_end(&mut out).unwrap();
        assert_eq!(out, b"a v=1\nb v=2\n");
    }
}
