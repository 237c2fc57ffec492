//! Turns the bytes of a load's input into UTF-8.
//!
//! Invariants: a byte-order mark overrides the encoding that the user has named, except for
//! [`Encoding::Bytes`]. Bytes that should be UTF-8 but are not stay invalid, so that the parser
//! rejects their lines. Text that was read before an error is delivered before that error.

use std::io::{self, Read};

use encoding_rs::{UTF_16LE, WINDOWS_1252};
use encoding_rs_io::DecodeReaderBytesBuilder;
use memchr::memmem;
use quorate_protocol::text::Encoding;

use super::BLOCK_BYTES;

/// Returns a reader of the text in `source`. It consumes no bytes yet.
pub(super) fn decode(
    source: impl Read + Send + 'static,
    encoding: Encoding,
) -> io::Result<Box<dyn Read + Send>> {
    let named = match encoding {
        Encoding::Bytes => return Ok(Box::new(source)),
        Encoding::Auto | Encoding::Utf8 => None,
        Encoding::Utf16 => Some(UTF_16LE),
        Encoding::Latin1 => Some(WINDOWS_1252),
    };

    // With `utf8_passthru`, the mark of UTF-8 would not override a named encoding. Rejects files
    // rely on that mark.
    let text = DecodeReaderBytesBuilder::new()
        .encoding(named)
        .utf8_passthru(named.is_none())
        .strip_bom(true)
        .bom_override(true)
        .build_with_buffer(source, vec![0; BLOCK_BYTES])?;
    Ok(if encoding == Encoding::Latin1 { Box::new(NoReplacements(text)) } else { Box::new(text) })
}

/// Makes U+FFFD invalid again. Latin-1 has no such character, so the decoder has put it in the
/// place of invalid bytes after the mark of UTF-8.
struct NoReplacements<R>(R);

impl<R: Read> Read for NoReplacements<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        let mut rest = &mut buffer[..length];
        while let Some(at) = memmem::find(rest, "\u{fffd}".as_bytes()) {
            rest = &mut rest[at..];
            rest[0] = 0xff;
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Failing;

    impl Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("gone"))
        }
    }

    #[test]
    fn everything_before_an_error_is_delivered() {
        for (bytes, encoding) in [
            (&b"\xef\xbb\xbf\xc3\xbc\n"[..], Encoding::Auto),
            (b"\xff\xfe\xfc\0\n\0", Encoding::Auto),
            (b"\xfc\0\n\0", Encoding::Utf16),
        ] {
            let mut text = Vec::new();
            let ended = decode(bytes.chain(Failing), encoding).unwrap().read_to_end(&mut text);
            assert_eq!(ended.unwrap_err().to_string(), "gone");
            assert_eq!(text, "ü\n".as_bytes());
        }
    }
}
