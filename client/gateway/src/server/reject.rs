//! Sends one error response on a connection that is not served, and closes it.
//!
//! Invariants: the response has a JSON body with the reason. If the operator has to fix the
//! problem, the status is 503, because senders discard their data after a 4xx. Nothing of a request
//! is kept.

use std::{io, time::Duration};

use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::http::{answer::INFLUXDB, refusal::HttpRefusal};

/// The error text for a client that sends plain HTTP to an HTTPS port.
pub(crate) const PLAIN: &str = "this port takes HTTPS: the URL must begin with https://";

/// How long a client may take to begin its request. Clients handle a response best if it comes
/// after that.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most bytes of a request that are read and discarded, so that its sender goes on to read the
/// response.
const MAX_DISCARDED_BYTES: usize = 32 << 20;
/// How long a sender may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the beginning of a request, and responds with the refusal and a `Retry-After` of
/// `seconds`.
pub(crate) async fn reject_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    refusal: &HttpRefusal,
    seconds: u32,
) -> io::Result<()> {
    let _ = timeout(FIRST_BYTE_TIMEOUT, stream.read(&mut [0; 1_024])).await;
    answer(stream, refusal, Some(seconds), CLOSE_TIMEOUT).await
}

/// Refuses a request that has begun. Its sender may go on sending for `linger`.
pub(crate) async fn refuse(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    refusal: &HttpRefusal,
    linger: Duration,
) -> io::Result<()> {
    answer(stream, refusal, refusal.retry_after(), linger).await
}

async fn answer(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    refusal: &HttpRefusal,
    retry_after: Option<u32>,
    linger: Duration,
) -> io::Result<()> {
    let body = format!("{}\n", json!({ "error": refusal.text }));
    let retry =
        retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n")).unwrap_or_default();
    let answer = format!(
        "HTTP/1.1 {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         X-Influxdb-Version: {INFLUXDB}\r\nX-Influxdb-Build: OSS\r\n{retry}Connection: close\r\n\r\n{body}",
        refusal.status,
        body.len()
    );

    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await?;

    // If this side closed before reading everything, the sender would lose the response.
    let rest = async {
        let mut piece = vec![0; 2 << 10];
        let mut left = MAX_DISCARDED_BYTES;
        while let Ok(length @ 1..) = stream.read(&mut piece).await
            && length <= left
        {
            left -= length;
        }
    };
    let _ = timeout(linger, rest).await;
    Ok(())
}
