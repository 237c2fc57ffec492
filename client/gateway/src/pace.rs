//! Ends connections whose sender is too slow.
//!
//! Invariants: an idle connection may stay for long, because senders reuse them; but once the first byte of a request has
//! come, the rest of its head must follow soon. Bodies have their own limit, in `body`.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, sleep_until},
};

use crate::config::GatewayConfig;

/// What a connection does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Nothing of a request has come.
    Idle,
    /// A part of a head has come.
    Head,
    /// The request is being answered.
    Request,
}

/// What a connection does, and since when.
#[derive(Clone, Debug)]
pub(crate) struct Pace(Arc<Mutex<(Phase, Instant)>>);

impl Pace {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new((Phase::Idle, Instant::now()))))
    }

    /// A head is complete.
    pub(crate) fn begins(&self) {
        self.set(Phase::Request);
    }

    /// An answer is there.
    pub(crate) fn ends(&self) {
        self.set(Phase::Idle);
    }

    fn set(&self, phase: Phase) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = (phase, Instant::now());
    }

    fn get(&self) -> (Phase, Instant) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bytes_came(&self) {
        if self.get().0 == Phase::Idle {
            self.set(Phase::Head);
        }
    }

    /// Returns when the connection has done the same thing for too long.
    pub(crate) async fn overdue(&self, config: &GatewayConfig) {
        loop {
            let (phase, since) = self.get();
            let time_limit = match phase {
                Phase::Idle => config.idle_timeout(),
                Phase::Head => config.head_timeout(),
                // Body, write and answer have limits of their own; this one is for a sender that does not read.
                Phase::Request => config.body_timeout() + config.timeout() + config.head_timeout(),
            };
            if since.elapsed() >= time_limit {
                return;
            }
            // A shorter limit may begin meanwhile.
            sleep_until((since + time_limit).min(Instant::now() + config.head_timeout())).await;
        }
    }

    /// Watches the bytes that come through a stream.
    pub(crate) const fn watch<S>(self, stream: S) -> Watched<S> {
        Watched { stream, pace: self }
    }
}

/// A stream whose bytes are noticed.
#[derive(Debug)]
pub(crate) struct Watched<S> {
    stream: S,
    pace: Pace,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.pace.bytes_came();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_connections_may_stay_but_a_slow_head_ends_one() {
        let config = GatewayConfig::default();
        let pace = Pace::new();
        let (mut sender, stream) = tokio::io::duplex(64);
        let mut stream = pace.clone().watch(stream);
        let begun = Instant::now();
        pace.overdue(&config).await;
        assert_eq!(begun.elapsed(), config.idle_timeout());

        pace.ends();
        let slow = async {
            // A byte every second does not help.
            loop {
                sender.write_all(b"G").await.unwrap();
                stream.read_u8().await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let begun = Instant::now();
        tokio::select! {
            () = slow => {}
            () = pace.overdue(&config) => {}
        }
        assert!(begun.elapsed() <= 2 * config.head_timeout(), "{:?}", begun.elapsed());
    }
}
