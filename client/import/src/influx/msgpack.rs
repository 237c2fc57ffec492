//! Reads MessagePack from a stream, one token at a time.
//!
//! Invariant: the buffer holds at most one piece of the stream and one incomplete token.

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{TryStreamExt, stream::BoxStream};
use quorate_protocol::schema::FieldType;
use rmp::{Marker, decode};

use crate::error::Error;

/// Maximum size of a token. InfluxDB accepts no request of this size, so it has no such string.
const MAX_TOKEN: usize = 64 << 20;

/// A scalar, or the beginning of a container with its length.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MsgpackToken {
    Nil,
    Boolean(bool),
    /// Signed and unsigned integers have the same encoding where their ranges overlap.
    Integer(i128),
    Float(f64),
    /// A string, which need not be UTF-8.
    Text(Bytes),
    Array(u32),
    Map(u32),
}

impl MsgpackToken {
    /// The type of a value of a field that has these types. None if it is not a value, or has
    /// another type.
    pub(crate) fn kind(&self, kinds: &[FieldType]) -> Option<FieldType> {
        kinds.iter().copied().find(|kind| match (self, kind) {
            (Self::Float(_), FieldType::Float)
            | (Self::Boolean(_), FieldType::Boolean)
            | (Self::Text(_), FieldType::String) => true,
            (Self::Integer(number), FieldType::Integer) => i64::try_from(*number).is_ok(),
            (Self::Integer(number), FieldType::Unsigned) => u64::try_from(*number).is_ok(),
            _ => false,
        })
    }
}

/// The tokens of a stream.
pub(super) struct MsgpackTokenStream {
    pieces: BoxStream<'static, Result<Bytes, Error>>,
    buffer: BytesMut,
}

impl MsgpackTokenStream {
    pub(super) fn new(pieces: BoxStream<'static, Result<Bytes, Error>>) -> Self {
        Self { pieces, buffer: BytesMut::new() }
    }

    /// Whether the stream has ended after the last token. After true, no method may be called
    /// again.
    pub(super) async fn is_at_end(&mut self) -> Result<bool, Error> {
        while self.buffer.is_empty() {
            if !self.fill().await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn next(&mut self) -> Result<MsgpackToken, Error> {
        loop {
            let mut rest = &self.buffer[..];
            if let Some(token) = read(&mut rest)? {
                let length = self.buffer.len() - rest.len();
                self.buffer.advance(length);
                return Ok(token);
            }
            if self.buffer.len() > MAX_TOKEN {
                return Err(Error::malformed());
            }
            if !self.fill().await? {
                return Err(broken_off());
            }
        }
    }

    pub(super) async fn text(&mut self) -> Result<Bytes, Error> {
        let MsgpackToken::Text(text) = self.next().await? else { return Err(Error::malformed()) };
        Ok(text)
    }

    /// Reads the beginning of an array, and returns its length.
    pub(super) async fn array(&mut self) -> Result<u32, Error> {
        let MsgpackToken::Array(length) = self.next().await? else {
            return Err(Error::malformed());
        };
        Ok(length)
    }

    /// Reads the beginning of a map, and returns the number of its entries.
    pub(super) async fn map(&mut self) -> Result<u32, Error> {
        let MsgpackToken::Map(length) = self.next().await? else { return Err(Error::malformed()) };
        Ok(length)
    }

    /// Skips one value with everything in it.
    pub(super) async fn skip(&mut self) -> Result<(), Error> {
        let mut left = 1_u64;
        while left > 0 {
            left = (left - 1).saturating_add(match self.next().await? {
                MsgpackToken::Array(length) => u64::from(length),
                MsgpackToken::Map(length) => 2 * u64::from(length),
                _ => 0,
            });
        }
        Ok(())
    }

    /// Appends the next piece to the buffer; false at the end of the stream.
    async fn fill(&mut self) -> Result<bool, Error> {
        let Some(piece) = self.pieces.try_next().await? else { return Ok(false) };
        self.buffer.extend_from_slice(&piece);
        Ok(true)
    }
}

pub(super) fn broken_off() -> Error {
    Error::Connection("the answer ends too early".to_owned())
}

/// Reads a token from the beginning of `bytes`; none if it is incomplete.
fn read(bytes: &mut &[u8]) -> Result<Option<MsgpackToken>, Error> {
    use Marker as M;
    let Some(first) = bytes.first() else { return Ok(None) };
    // Each decoder gets only its own markers, so it fails only for lack of bytes.
    Ok(match Marker::from_u8(*first) {
        M::Null => decode::read_nil(bytes).ok().map(|()| MsgpackToken::Nil),
        M::True | M::False => decode::read_bool(bytes).ok().map(MsgpackToken::Boolean),
        M::FixPos(_) | M::U8 | M::U16 | M::U32 | M::U64 => decode::read_int::<u64, _>(bytes)
            .ok()
            .map(|number| MsgpackToken::Integer(number.into())),
        M::FixNeg(_) | M::I8 | M::I16 | M::I32 | M::I64 => decode::read_int::<i64, _>(bytes)
            .ok()
            .map(|number| MsgpackToken::Integer(number.into())),
        M::F32 => decode::read_f32(bytes).ok().map(|number| MsgpackToken::Float(number.into())),
        M::F64 => decode::read_f64(bytes).ok().map(MsgpackToken::Float),
        M::FixStr(_) | M::Str8 | M::Str16 | M::Str32 => read_text(bytes).map(MsgpackToken::Text),
        M::FixArray(_) | M::Array16 | M::Array32 => {
            decode::read_array_len(bytes).ok().map(MsgpackToken::Array)
        }
        M::FixMap(_) | M::Map16 | M::Map32 => {
            decode::read_map_len(bytes).ok().map(MsgpackToken::Map)
        }
        _ => return Err(Error::malformed()),
    })
}

fn read_text(bytes: &mut &[u8]) -> Option<Bytes> {
    let length = decode::read_str_len(bytes).ok()?;
    let (text, rest) = bytes.split_at_checked(length as usize)?;
    *bytes = rest;
    Some(Bytes::copy_from_slice(text))
}
