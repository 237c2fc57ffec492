//! Reads and decompresses the bodies of requests, within their limits.
//!
//! Invariants: a body is read whole or refused, and never truncated, because a truncated line can
//! still be valid. A buffer counts against the shared memory budget before it is allocated, also
//! during decompression. An oversized body is read to its end and discarded, within limits, because
//! most clients read no response until they have sent everything.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use http_body_util::BodyExt;
use hyper::{
    HeaderMap,
    body::{Body as _, Incoming},
    header::{CONTENT_ENCODING, EXPECT},
};
use tokio::time::{Instant, timeout_at};

use super::{
    causes::{RefusalCause, RefusalTallies},
    memory_budget::{MemoryBudget, MemoryBudgetShare},
    refusal::HttpRefusal,
};
use crate::config::GatewayConfig;

/// A body is decompressed in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;
/// The buffer of a body of known length grows by this factor.
const GROWTH_FACTOR: usize = 8;
/// A body of at least this size is processed on a blocking thread.
const BLOCKING_MIN_BYTES: usize = 256 << 10;

/// The body of a request, and its reservation in the memory budget.
#[derive(Debug)]
pub(crate) struct RequestBody {
    pub(crate) bytes: Bytes,
    pub(crate) share: MemoryBudgetShare,
}

impl RequestBody {
    /// An empty body.
    pub(crate) fn empty(memory_budget: &MemoryBudget) -> Self {
        Self { bytes: Bytes::new(), share: memory_budget.share() }
    }
}

/// A buffer for incoming bytes. It reserves memory only as they arrive, so that slow senders hold
/// little of the budget.
#[derive(Debug)]
pub(crate) struct ReceiveBuffer {
    bytes: Vec<u8>,
    share: MemoryBudgetShare,
    /// The final length that the sender has announced, and the largest length that the caller
    /// allows.
    expected: usize,
    limit: usize,
}

impl ReceiveBuffer {
    pub(crate) fn new(memory_budget: &MemoryBudget, expected: usize, limit: usize) -> Self {
        Self { bytes: Vec::new(), share: memory_budget.share(), expected, limit }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn push(&mut self, more: &[u8]) -> Result<(), HttpRefusal> {
        let needed = self.bytes.len() + more.len();
        if needed > self.bytes.capacity() {
            // The possible capacities are the expected length divided by powers of `GROWTH_FACTOR`,
            // and the smallest that fits is taken. So the last reallocation copies only a fraction
            // of the body. Beyond the expected length, the buffer grows by half.
            let steps =
                std::iter::successors(Some(self.expected), |step| Some(step / GROWTH_FACTOR));
            let step = steps.take_while(|step| *step >= needed).last();
            let wanted = step.unwrap_or(self.bytes.len() + self.bytes.len() / 2);
            self.share.reserve(&mut self.bytes, needed, wanted.min(self.limit))?;
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    fn finish(self) -> RequestBody {
        RequestBody { bytes: self.bytes.into(), share: self.share }
    }
}

/// Reads a body, and decompresses it if its encoding is gzip or deflate. A body in any other
/// encoding stays compressed.
pub(crate) async fn read(
    headers: &HeaderMap,
    incoming: Incoming,
    memory_budget: &MemoryBudget,
    config: &GatewayConfig,
) -> Result<RequestBody, HttpRefusal> {
    let encoding = encoding(headers).ok().flatten();
    let deadline = Instant::now() + config.body_timeout();
    let packed = collect(headers, incoming, memory_budget, config, deadline).await?;
    let Some(encoding) = encoding else { return Ok(packed) };
    let memory_budget = memory_budget.clone();
    let limit = config.max_unpacked_bytes as usize;
    work(packed.bytes.len(), move || unpack(packed, encoding, &memory_budget, limit)).await
}

/// Decompresses a body in Snappy's block format.
pub(crate) async fn unpack_snappy(
    packed: RequestBody,
    memory_budget: &MemoryBudget,
    config: &GatewayConfig,
) -> Result<RequestBody, HttpRefusal> {
    let memory_budget = memory_budget.clone();
    let limit = config.max_unpacked_bytes as usize;
    work(packed.bytes.len(), move || unpack_block(&packed.bytes, &memory_budget, limit)).await
}

/// Runs work whose cost grows with the length of a body. For a long body, it runs on a blocking
/// thread.
pub(crate) async fn work<T: Send + 'static>(
    length: usize,
    work: impl FnOnce() -> Result<T, HttpRefusal> + Send + 'static,
) -> Result<T, HttpRefusal> {
    if length < BLOCKING_MIN_BYTES {
        return work();
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|_| Err(HttpRefusal::temporary("the gateway is stopping")))
}

/// Reads and discards an unwanted body, within limits, so that its sender goes on to read the
/// response.
pub(crate) async fn discard(headers: &HeaderMap, mut incoming: Incoming, config: &GatewayConfig) {
    // With `Expect: 100-continue` the sender waits, and reading would ask it for the body.
    if headers.contains_key(EXPECT) {
        return;
    }
    let deadline = Instant::now() + config.body_timeout();
    let mut left = config.max_body_bytes as usize;
    while let Ok(Some(Ok(frame))) = timeout_at(deadline, incoming.frame()).await {
        let length = frame.data_ref().map_or(0, Bytes::len);
        if length > left {
            return;
        }
        left -= length;
    }
}

/// Reads a body into memory as it was sent, without decompressing it.
async fn collect(
    headers: &HeaderMap,
    mut incoming: Incoming,
    memory_budget: &MemoryBudget,
    config: &GatewayConfig,
    deadline: Instant,
) -> Result<RequestBody, HttpRefusal> {
    let limit = config.max_body_bytes as usize;
    let expected = usize::try_from(incoming.size_hint().lower()).unwrap_or(usize::MAX);
    let mut read = ReceiveBuffer::new(memory_budget, expected, limit);

    // A body that can never fit gets 413 instead of 503.
    let most = memory_budget.max_additional_bytes();
    let check = |length| match length {
        _ if length > limit => Err(too_large(limit, "max_body_bytes")),
        _ if length > most => Err(memory_budget.never_fits()),
        _ => Ok(()),
    };

    // After a refusal, the loop goes on and discards the body, so that the sender reads the
    // response. It does not if the sender has asked with `Expect`, or sends far too much.
    let mut refused = check(expected).err();
    let mut discarded = 0;
    loop {
        if refused.is_some() && (headers.contains_key(EXPECT) || discarded > 4 * limit) {
            break;
        }

        let frame = match timeout_at(deadline, incoming.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(_))) => {
                let text = "the body ended early";
                let losses = RefusalTallies::of_request(RefusalCause::Incomplete, text);
                return Err(HttpRefusal::invalid(text).with_losses(losses));
            }
            Err(_) => {
                let text = "the body took longer than body_timeout_ms";
                return Err(refused.unwrap_or_else(|| HttpRefusal::temporary(text)));
            }
        };

        let Ok(data) = frame.into_data() else { continue };
        if refused.is_none() {
            refused = check(read.bytes.len() + data.len()).and_then(|()| read.push(&data)).err();
        }
        if refused.is_some() {
            discarded += data.len();
            read = ReceiveBuffer::new(memory_budget, 0, 0);
        }
    }
    refused.map_or(Ok(read.finish()), Err)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentEncoding {
    Gzip,
    Deflate,
}

/// Returns the compression of a body, or an error if [`read`] cannot decompress it.
fn encoding(headers: &HeaderMap) -> Result<Option<ContentEncoding>, HttpRefusal> {
    let lists = headers.get_all(CONTENT_ENCODING).iter();
    let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let mut found = None;
    for name in names {
        found = match (&name.trim_ascii().to_ascii_lowercase()[..], found) {
            (b"" | b"identity", _) => found,
            (b"gzip" | b"x-gzip", None) => Some(ContentEncoding::Gzip),
            (b"deflate", None) => Some(ContentEncoding::Deflate),
            _ => {
                return Err(HttpRefusal::unsupported(
                    "this Content-Encoding is not supported; send the body compressed with gzip, or uncompressed",
                ));
            }
        };
    }
    Ok(found)
}

/// Refuses a body that [`read`] leaves compressed, because some of its bytes could pass for valid
/// lines.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), HttpRefusal> {
    encoding(headers).map(drop)
}

fn unpack(
    packed: RequestBody,
    encoding: ContentEncoding,
    memory_budget: &MemoryBudget,
    limit: usize,
) -> Result<RequestBody, HttpRefusal> {
    let source = &packed.bytes[..];
    if source.is_empty() {
        return Ok(packed);
    }

    let mut decoder: Box<dyn Read + '_> = match encoding {
        ContentEncoding::Gzip => Box::new(MultiGzDecoder::new(source)),
        ContentEncoding::Deflate => Box::new(ZlibDecoder::new(source)),
    };

    // The last four bytes of gzip data give the uncompressed length of its last member. That is
    // only a hint for the size of the buffer.
    let announced = source.last_chunk().filter(|_| encoding == ContentEncoding::Gzip);
    let mut bytes = ReceiveBuffer::new(
        memory_budget,
        announced.map_or(0, |length| u32::from_le_bytes(*length) as usize),
        limit,
    );

    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let length = match decoder.read(&mut piece) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) => return Err(damaged(encoding, &error)),
        };
        if bytes.bytes.len() + length > limit {
            return Err(too_large(limit, "max_unpacked_bytes"));
        }
        bytes.push(&piece[..length])?;
    }
    Ok(bytes.finish())
}

fn unpack_block(
    packed: &[u8],
    memory_budget: &MemoryBudget,
    limit: usize,
) -> Result<RequestBody, HttpRefusal> {
    let damaged =
        |error| HttpRefusal::invalid(format!("the body is not a valid Snappy block: {error}"));
    let mut body = RequestBody::empty(memory_budget);
    if packed.is_empty() {
        return Ok(body);
    }

    let length = snap::raw::decompress_len(packed).map_err(damaged)?;
    if length > limit {
        return Err(too_large(limit, "max_unpacked_bytes"));
    }
    // Three bytes of a block expand to at most 64. A larger announced length is false, so no memory
    // is reserved for it.
    if length / 22 > packed.len() {
        return Err(HttpRefusal::invalid(
            "the body is not a valid Snappy block: it is too short for its length",
        ));
    }

    body.share.grow(length)?;
    let mut bytes = vec![0; length];
    snap::raw::Decoder::new().decompress(packed, &mut bytes).map_err(damaged)?;
    body.bytes = bytes.into();
    Ok(body)
}

fn damaged(encoding: ContentEncoding, error: &std::io::Error) -> HttpRefusal {
    if error.kind() == std::io::ErrorKind::UnexpectedEof {
        return HttpRefusal::invalid("unexpected EOF");
    }
    let name = if encoding == ContentEncoding::Gzip { "gzip" } else { "deflate" };
    HttpRefusal::invalid(format!(
        "the body is not {name} data, although Content-Encoding says so: {error}"
    ))
}

/// The refusal of a body that is larger than a setting allows.
pub(crate) fn too_large(limit: usize, setting: &str) -> HttpRefusal {
    HttpRefusal::too_large(format!(
        "the body has more than {limit} bytes ({setting}); send less at once"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_counts_what_it_has_allocated() {
        for expected in [0, 70_000, 1_000_000, usize::MAX] {
            let mut buffer = ReceiveBuffer::new(&MemoryBudget::new(1_100_000), expected, 2_000_000);
            for _ in 0..1_000 {
                buffer.push(&[0; 1_000]).unwrap();
                assert_eq!(buffer.share.bytes(), buffer.bytes.capacity());
                assert!(
                    buffer.bytes.capacity() <= GROWTH_FACTOR * buffer.bytes.len() + GROWTH_FACTOR
                );
            }
            assert_eq!(buffer.push(&[0; 100_001]).unwrap_err().status.as_u16(), 413);
        }
    }

    #[test]
    fn a_block_of_snappy_is_unpacked_within_its_limits() {
        let plain = b"up{job=\"a\"} ".repeat(1_000);
        let packed = snap::raw::Encoder::new().compress_vec(&plain).unwrap();
        let memory_budget = MemoryBudget::new(plain.len() as u32);
        let body = unpack_block(&packed, &memory_budget, plain.len()).unwrap();
        assert_eq!(body.bytes, plain);
        // Its room is taken until it is gone.
        let other = memory_budget.for_request();
        assert_eq!(unpack_block(&packed, &other, plain.len()).unwrap_err().status.as_u16(), 503);
        drop(body);
        assert_eq!(
            unpack_block(&packed, &memory_budget, plain.len() - 1).unwrap_err().status.as_u16(),
            413
        );
        assert!(unpack_block(b"", &memory_budget, 10).unwrap().bytes.is_empty());
    }

    #[test]
    fn an_encoding_that_cannot_be_unpacked_is_refused() {
        let found = |values: &[&[u8]]| {
            let value = |bytes: &&[u8]| (CONTENT_ENCODING, (*bytes).try_into().unwrap());
            encoding(&values.iter().map(value).collect()).map_err(|refusal| refusal.status.as_u16())
        };
        assert_eq!([found(&[]), found(&[b""]), found(&[b"identity"])], [Ok(None); 3]);
        assert_eq!(found(&[b"identity, GZIP"]), Ok(Some(ContentEncoding::Gzip)));
        for unknown in [&b"snappy"[..], b"zstd", b"br", b"gzip, gzip", b"\xff"] {
            assert_eq!(found(&[unknown]), Err(415));
        }
        assert_eq!(found(&[b"gzip", b"zstd"]), Err(415));
    }

    #[test]
    fn a_false_length_gets_no_room() {
        // 64 MiB, says the head, and one byte follows.
        let false_length = b"\x80\x80\x80\x20\x00";
        let memory_budget = MemoryBudget::new(0);
        assert_eq!(
            unpack_block(false_length, &memory_budget, 64 << 20).unwrap_err().status.as_u16(),
            400
        );
        let cut = snap::raw::Encoder::new().compress_vec(b"no repetition").unwrap();
        let refusal =
            unpack_block(&cut[..cut.len() - 1], &MemoryBudget::new(100), 100).unwrap_err();
        assert_eq!(refusal.status.as_u16(), 400);
    }
}
