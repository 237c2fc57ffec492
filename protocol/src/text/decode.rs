//! A streaming decoder for input files. It converts UTF-16 or Latin-1 to UTF-8, and Windows line
//! endings to plain newlines. The input may arrive in pieces of any size.
//!
//! Invariant: the result depends only on the text, and not on how it is split into pieces. An
//! invalid character becomes a byte that never occurs in UTF-8, so that the parser refuses only the
//! line with that character.

use super::{
    encoding::{DetectedEncoding, Encoding, detect},
    line_endings::LineEndings,
};

/// The replacement for an invalid character: a byte that never occurs in UTF-8.
const NO_CHARACTER: u8 = 0xff;

/// The characters of Windows-1252 for the bytes 0x80 to 0x9f. For all other bytes, that encoding
/// equals Latin-1. The five bytes that it leaves undefined map to control characters.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}',
    '\u{90}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

/// A streaming decoder for one text.
#[derive(Clone, Debug)]
pub struct Decoder {
    requested_encoding: Encoding,
    detected: Option<DetectedEncoding>,
    /// The first bytes of the text, which are buffered until its encoding can be detected.
    head: Vec<u8>,
    utf16: Utf16Remainder,
    ends: LineEndings,
}

impl Decoder {
    /// Creates a decoder for this encoding, or one that detects it.
    #[must_use]
    pub fn new(encoding: Encoding) -> Self {
        Self {
            requested_encoding: encoding,
            detected: None,
            head: Vec::new(),
            utf16: Utf16Remainder::default(),
            ends: LineEndings::default(),
        }
    }

    /// Also accepts a text whose lines end in carriage returns only, as some spreadsheets write
    /// them. Do not use this for line protocol, where a carriage return may be part of a value.
    #[must_use]
    pub fn with_bare_returns(mut self) -> Self {
        self.ends = LineEndings::perhaps_bare();
        self
    }

    /// Decodes the next bytes of the text, and appends the result to `out`.
    pub fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        if let Some(detected) = self.detected {
            return self.decode(detected, bytes, out);
        }
        self.head.extend_from_slice(bytes);
        self.begin(false, out);
    }

    /// Ends the text, and appends any buffered bytes to `out`.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if self.detected.is_none() {
            self.begin(true, out);
        }
        if std::mem::take(&mut self.utf16).is_cut_off() {
            self.ends.push(&[NO_CHARACTER], out);
        }
        self.ends.finish(out);
    }

    fn begin(&mut self, whole: bool, out: &mut Vec<u8>) {
        self.detected = detect(&self.head, self.requested_encoding, whole);
        if let Some(detected) = self.detected {
            let head = std::mem::take(&mut self.head);
            self.decode(detected, &head, out);
        }
    }

    fn decode(&mut self, detected: DetectedEncoding, bytes: &[u8], out: &mut Vec<u8>) {
        match detected {
            DetectedEncoding::Bytes => return out.extend_from_slice(bytes),
            DetectedEncoding::Utf8 => return self.ends.push(bytes, out),
            _ => {}
        }
        let mut text = Vec::with_capacity(bytes.len() * 3 / 2);
        if detected == DetectedEncoding::Latin1 {
            for byte in bytes.iter() {
                push_char(&mut text, latin1(*byte));
            }
        } else {
            self.utf16.push(bytes, detected == DetectedEncoding::Utf16Be, &mut text);
        }
        self.ends.push(&text, out);
    }
}

fn latin1(byte: u8) -> char {
    match byte {
        0x80..=0x9f => WINDOWS_1252[usize::from(byte - 0x80)],
        other => char::from(other),
    }
}

fn push_char(out: &mut Vec<u8>, character: char) {
    out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

/// The incomplete code unit or surrogate pair that a UTF-16 decoder carries over to the next piece.
#[derive(Clone, Copy, Debug, Default)]
struct Utf16Remainder {
    byte: Option<u8>,
    /// A high surrogate that waits for its low surrogate.
    high: Option<u16>,
}

impl Utf16Remainder {
    fn push(&mut self, bytes: &[u8], big_endian: bool, out: &mut Vec<u8>) {
        for &byte in bytes {
            let Some(first) = self.byte.take() else {
                self.byte = Some(byte);
                continue;
            };
            let pair = [first, byte];
            self.unit(
                if big_endian { u16::from_be_bytes(pair) } else { u16::from_le_bytes(pair) },
                out,
            );
        }
    }

    fn unit(&mut self, unit: u16, out: &mut Vec<u8>) {
        let before = self.high.take();
        let is_low = (0xdc00..0xe000).contains(&unit);
        match before {
            Some(high) if is_low => {
                return char::decode_utf16([high, unit]).flatten().for_each(|c| push_char(out, c));
            }
            Some(_) => out.push(NO_CHARACTER),
            None => {}
        }
        match char::from_u32(u32::from(unit)) {
            Some(character) => push_char(out, character),
            None if is_low => out.push(NO_CHARACTER),
            None => self.high = Some(unit),
        }
    }

    const fn is_cut_off(self) -> bool {
        self.byte.is_some() || self.high.is_some()
    }
}
