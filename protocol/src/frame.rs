//! The framing of all messages between clients and nodes. Each frame is
//! `u32 length | u16 header length | postcard header | raw payload`.
//!
//! Invariants: a frame's declared length is checked against the limit before anything is allocated.
//! Header bytes after the fields that this version knows are skipped. A stream that ends inside a
//! frame is an error, never a clean end. Every QUIC stream of clients and nodes uses this framing.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::codec::{Decoder, Encoder};

use crate::encoding::{self, EncodingError};

/// Largest frame, without its length field, in bytes.
pub const MAX_FRAME: u32 = 4 << 20;
/// The payload size in bytes that always fits into a frame: [`MAX_FRAME`] minus space for the
/// largest header.
pub const MAX_PAYLOAD: usize = MAX_FRAME as usize - (64 << 10);

/// Flag bits of a header. The low four are critical: a receiver that does not know one refuses
/// the request. The high four may be ignored.
pub mod flags {
    /// More frames follow for this request id.
    pub const MORE: u8 = 0x01;
    /// Critical bits that this version understands.
    pub(crate) const KNOWN_CRITICAL: u8 = MORE;
    /// All critical bits.
    pub(crate) const CRITICAL: u8 = 0x0f;
}

/// Why some bytes could not be decoded as a frame, or a frame as a message.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The length field is over the limit.
    #[error("frame of {length} bytes is larger than the limit of {limit} for one request")]
    TooLarge {
        /// Claimed length in bytes.
        length: u32,
        /// The limit in bytes.
        limit: u32,
    },
    /// Header length and frame length contradict each other.
    #[error("frame of {length} bytes cannot hold a header of {header} bytes")]
    HeaderLength {
        /// Frame length in bytes.
        length: u32,
        /// Claimed header length in bytes.
        header: u16,
    },
    /// The header or the body could not be encoded or decoded with postcard.
    #[error("header or body cannot be read: {0}")]
    Postcard(#[from] EncodingError),
    /// A critical flag this version does not know.
    #[error("a frame has the unknown critical flags {0:#04x}, so the peer speaks a later version")]
    CriticalFlags(u8),
    /// The stream ended inside a frame.
    #[error("stream ended inside a frame")]
    Truncated,
    /// The frame has another op than the expected one.
    #[error("expected a message of type {expected:#06x}, got {found:#06x}")]
    Op {
        /// The op this side waited for.
        expected: u16,
        /// The op that came.
        found: u16,
    },
    /// The transport failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// A message body that is identified by its op number.
pub trait Message: Serialize + DeserializeOwned {
    /// The op in the header; see `SPEC.md`, section "Ops".
    const OP: u16;
}

#[derive(Serialize, Deserialize)]
struct WireFrameHead {
    op: u16,
    id: u64,
    flags: u8,
}

/// One message: a decoded head, an undecoded body, and a payload that is never copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The op of the request or the answer.
    pub op: u16,
    /// Pairs a reply with its request; chosen by the requester, unique among its open requests.
    pub id: u64,
    /// See [`flags`].
    pub flags: u8,
    /// The postcard body of the op.
    pub body: Bytes,
    /// The raw payload, such as a batch, a command or rows.
    pub payload: Bytes,
}

impl Frame {
    /// A frame of this message.
    ///
    /// # Errors
    /// If the body cannot be encoded, which only a defect can cause.
    pub fn new<M: Message>(id: u64, message: &M, payload: Bytes) -> Result<Self, FrameError> {
        let body = encoding::to_vec(message)?.into();
        Ok(Self { op: M::OP, id, flags: 0, body, payload })
    }

    /// The same frame with these flags.
    #[must_use]
    pub fn with_flags(mut self, flags: u8) -> Self {
        self.flags = flags;
        self
    }

    /// The body as the message `M`.
    ///
    /// # Errors
    /// If the op is another one or the body cannot be read.
    pub fn message<M: Message>(&self) -> Result<M, FrameError> {
        self.split().map(|(message, _surplus)| message)
    }

    fn split<M: Message>(&self) -> Result<(M, &[u8]), FrameError> {
        if self.op != M::OP {
            return Err(FrameError::Op { expected: M::OP, found: self.op });
        }
        Ok(encoding::take_from_bytes(&self.body)?)
    }

    /// Appends `more` to the frame's body, after the message. Older receivers skip it, which lets a
    /// later minor version extend a message.
    ///
    /// # Errors
    /// If it cannot be encoded, which only a defect can cause.
    pub fn with_more<T: Serialize>(mut self, more: &T) -> Result<Self, FrameError> {
        self.body = encoding::to_extend(more, self.body.to_vec())?.into();
        Ok(self)
    }

    /// Decodes the body as the message `M`, and also the extension that [`Frame::with_more`]
    /// appended, if there is one.
    ///
    /// # Errors
    /// If the op is another one or the body cannot be read.
    pub fn message_with_more<M: Message, T: DeserializeOwned>(
        &self,
    ) -> Result<(M, Option<T>), FrameError> {
        let (message, more) = self.split()?;
        if more.is_empty() {
            return Ok((message, None));
        }
        let (more, _surplus) = encoding::take_from_bytes(more)?;
        Ok((message, Some(more)))
    }

    /// Whether more frames follow for the same id.
    #[must_use]
    pub const fn more(&self) -> bool {
        self.flags & flags::MORE != 0
    }

    /// Encodes everything that precedes the payload: the lengths, the header and the body.
    ///
    /// # Errors
    /// If the frame is over [`MAX_FRAME`] or its header over 64 KiB.
    pub fn head(&self) -> Result<Bytes, FrameError> {
        let head = WireFrameHead { op: self.op, id: self.id, flags: self.flags };
        let head = encoding::to_vec(&head)?;
        let header = head.len() + self.body.len();
        let length = 2 + header + self.payload.len();
        let too_large = || FrameError::TooLarge {
            length: u32::try_from(length).unwrap_or(u32::MAX),
            limit: MAX_FRAME,
        };
        let header = u16::try_from(header).map_err(|_| too_large())?;
        let length = u32::try_from(length).map_err(|_| too_large())?;
        if length > MAX_FRAME {
            return Err(too_large());
        }
        let mut out = BytesMut::with_capacity(6 + usize::from(header));
        out.put_u32_le(length);
        out.put_u16_le(header);
        out.put_slice(&head);
        out.put_slice(&self.body);
        Ok(out.freeze())
    }
}

/// A codec that splits a byte stream into frames, and writes frames to a byte stream.
#[derive(Debug)]
pub struct FrameCodec {
    limit: u32,
}

impl FrameCodec {
    /// A codec that refuses frames longer than `limit` bytes.
    #[must_use]
    pub const fn new(limit: u32) -> Self {
        Self { limit }
    }
}

impl Default for FrameCodec {
    fn default() -> Self {
        Self::new(MAX_FRAME)
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(mut prefix) = source.get(..4) else {
            source.reserve(4096);
            return Ok(None);
        };
        let length = prefix.get_u32_le();
        if length > self.limit {
            return Err(FrameError::TooLarge { length, limit: self.limit });
        }
        if length < 2 {
            return Err(FrameError::HeaderLength { length, header: 0 });
        }

        let total = 4 + length as usize;
        if source.len() < total {
            source.reserve(total - source.len());
            return Ok(None);
        }

        let mut frame = source.split_to(total).freeze();
        frame.advance(4);
        let header = frame.get_u16_le();
        if usize::from(header) > frame.len() {
            return Err(FrameError::HeaderLength { length, header });
        }

        let header = frame.split_to(usize::from(header));
        let (head, body): (WireFrameHead, &[u8]) = encoding::take_from_bytes(&header)?;
        let unknown = head.flags & flags::CRITICAL & !flags::KNOWN_CRITICAL;
        if unknown != 0 {
            return Err(FrameError::CriticalFlags(unknown));
        }
        let body = header.slice_ref(body);
        Ok(Some(Frame { op: head.op, id: head.id, flags: head.flags, body, payload: frame }))
    }

    fn decode_eof(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        match self.decode(source)? {
            Some(frame) => Ok(Some(frame)),
            None if source.is_empty() => Ok(None),
            None => Err(FrameError::Truncated),
        }
    }
}

impl Encoder<Frame> for FrameCodec {
    type Error = FrameError;

    fn encode(&mut self, frame: Frame, out: &mut BytesMut) -> Result<(), FrameError> {
        let head = frame.head()?;
        out.reserve(head.len() + frame.payload.len());
        out.put_slice(&head);
        out.put_slice(&frame.payload);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(frame: &Frame) -> BytesMut {
        let mut out = BytesMut::new();
        FrameCodec::default().encode(frame.clone(), &mut out).unwrap();
        out
    }

    fn frames() -> impl Strategy<Value = Frame> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
        (any::<u16>(), any::<u64>(), 0u8..2, bytes(), bytes())
            .prop_map(|(op, id, flags, body, payload)| Frame { op, id, flags, body, payload })
    }

    proptest! {
        #[test]
        fn frames_survive_any_chunking(list in prop::collection::vec(frames(), 0..5), cut in 1usize..50) {
            let mut bytes = BytesMut::new();
            for frame in &list {
                bytes.extend_from_slice(&encode(frame));
            }
            let mut codec = FrameCodec::default();
            let mut buffer = BytesMut::new();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(cut) {
                buffer.extend_from_slice(chunk);
                while let Some(frame) = codec.decode(&mut buffer).unwrap() {
                    seen.push(frame);
                }
            }
            prop_assert!(codec.decode_eof(&mut buffer).unwrap().is_none());
            prop_assert_eq!(seen, list);
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            let mut codec = FrameCodec::default();
            while let Ok(Some(_)) = codec.decode_eof(&mut buffer) {}
        }
    }

    #[test]
    fn absurd_length_is_refused_before_it_is_allocated() {
        let mut buffer = BytesMut::from(&[0xff, 0xff, 0xff, 0xff, 0, 0][..]);
        let error = FrameCodec::default().decode(&mut buffer).unwrap_err();
        assert!(matches!(error, FrameError::TooLarge { length: u32::MAX, .. }));
        assert!(buffer.capacity() < 1 << 16);
    }

    #[test]
    fn truncation_at_every_byte_is_an_error_at_the_end() {
        let frame = Frame {
            op: 7,
            id: 300,
            flags: 0,
            body: Bytes::from_static(b"body"),
            payload: Bytes::from_static(b"payload"),
        };
        let whole = encode(&frame);
        for cut in 1..whole.len() {
            let mut buffer = BytesMut::from(&whole[..cut]);
            let error = FrameCodec::default().decode_eof(&mut buffer).unwrap_err();
            assert!(matches!(error, FrameError::Truncated), "{cut}: {error}");
        }
    }

    #[test]
    fn unknown_critical_flags_are_refused_others_ignored() {
        let frame = Frame { op: 1, id: 1, flags: 0x80, body: Bytes::new(), payload: Bytes::new() };
        assert!(FrameCodec::default().decode(&mut encode(&frame)).unwrap().is_some());
        let frame = frame.with_flags(0x04);
        let error = FrameCodec::default().decode(&mut encode(&frame)).unwrap_err();
        assert!(matches!(error, FrameError::CriticalFlags(0x04)));
    }

    fn frame_of(body_bytes: usize, payload_bytes: usize) -> Frame {
        let body = vec![0; body_bytes].into();
        let payload = vec![0; payload_bytes].into();
        Frame { op: 1, id: 1, flags: 0, body, payload }
    }

    #[test]
    fn writer_and_reader_agree_on_the_largest_frame() {
        // The header's length takes two bytes, and its op, id and flags one each.
        let most = MAX_FRAME as usize - 5;
        for frame in [frame_of(0, most), frame_of(65_000, MAX_PAYLOAD)] {
            let decoded = FrameCodec::default().decode(&mut encode(&frame)).unwrap();
            assert!(decoded.is_some_and(|decoded| decoded == frame));
        }

        let written = frame_of(0, most + 1).head().unwrap_err();
        let mut prefix = BytesMut::from(&(MAX_FRAME + 1).to_le_bytes()[..]);
        let read = FrameCodec::default().decode(&mut prefix).unwrap_err();
        for error in [written, read] {
            assert!(matches!(error, FrameError::TooLarge { length: 4_194_305, limit: 4_194_304 }));
        }
    }

    #[test]
    fn a_frame_that_is_too_short_for_its_header_is_refused() {
        for (length, claimed) in [(0, 0), (1, 0), (2, 9), (10, 9)] {
            let mut buffer = BytesMut::new();
            buffer.put_u32_le(length);
            buffer.put_u16_le(9);
            buffer.put_bytes(0, 20);

            let error = FrameCodec::default().decode(&mut buffer).unwrap_err();
            let is_expected =
                matches!(error, FrameError::HeaderLength { header, .. } if header == claimed);
            assert!(is_expected, "{length}: {error}");
        }
    }

    #[test]
    fn a_buffer_grows_once_to_the_size_of_its_frame() {
        let whole = encode(&frame_of(100, 10_000));
        let enough = whole.len()..whole.len() + 100;
        assert!(enough.contains(&whole.capacity()));

        let mut buffer = BytesMut::new();
        for chunk in whole[..9_000].chunks(1_000) {
            buffer.extend_from_slice(chunk);
            assert!(FrameCodec::default().decode(&mut buffer).unwrap().is_none());
            assert!(enough.contains(&buffer.capacity()));
        }
    }
}
