//! Opens and accepts the streams of a connection: in memory if both ends are in one process, and
//! otherwise over QUIC.
//!
//! A connection with streams in memory is called *direct*. Its handshake and its close still go
//! over QUIC, but its requests need no packets, encryption or acknowledgements. Everything above
//! the streams is the same for both kinds, including the node's session with its permissions and
//! limits.
//!
//! Invariants: the two ends find each other by a secret that they export from their TLS session
//! (exported keying material), so a pipe leads to the peer whose certificate was checked. The
//! dialler offers a direct connection before `Hello`, and the node accepts it before `Welcome`, so
//! both agree on the kind.

pub(crate) mod half;
mod pipe;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use quinn::ConnectionError;
use quorate_memory::MutexExt;
use tokio::sync::mpsc;

use self::{
    half::{RecvHalf, SendHalf},
    pipe::{MemoryPipe, PipeReader, PipeWriter},
};
use crate::{
    config::TransportConfig,
    lane::framed::{FrameReader, FrameWriter},
};

/// The label of the secret, as in RFC 5705.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-quorate-direct";
/// Streams that may wait for the node to accept them.
const ACCEPT_BACKLOG: usize = 64;

type DirectOfferSecret = [u8; 32];
/// The pipes of a stream's requests and of its answers.
type PipePair = (Arc<MemoryPipe>, Arc<MemoryPipe>);
type StreamHalves = (FrameWriter, FrameReader);

/// The diallers of one process that wait for `Welcome`.
#[derive(Default)]
pub struct Neighbours(Mutex<BTreeMap<DirectOfferSecret, mpsc::Receiver<PipePair>>>);

impl fmt::Debug for Neighbours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Neighbours").finish_non_exhaustive()
    }
}

fn secret(quic: &quinn::Connection) -> Option<DirectOfferSecret> {
    let mut secret = [0; 32];
    quic.export_keying_material(&mut secret, EXPORTER_LABEL, b"").ok()?;
    Some(secret)
}

fn halves(
    quic: &quinn::Connection,
    outgoing: Arc<MemoryPipe>,
    incoming: Arc<MemoryPipe>,
) -> StreamHalves {
    let writer = SendHalf::Pipe(PipeWriter::new(quic.clone(), outgoing));
    let reader = RecvHalf::Pipe(PipeReader::new(quic.clone(), incoming));
    (FrameWriter::over(writer), FrameReader::over(reader))
}

/// A dialler's offer of a direct connection. Dropping it withdraws the offer.
pub(crate) struct DirectOffer {
    neighbours: Arc<Neighbours>,
    secret: DirectOfferSecret,
    streams: mpsc::Sender<PipePair>,
}

impl DirectOffer {
    pub(crate) fn new(neighbours: Arc<Neighbours>, quic: &quinn::Connection) -> Option<Self> {
        let secret = secret(quic)?;
        let (streams, opened) = mpsc::channel(ACCEPT_BACKLOG);
        neighbours.0.locked().insert(secret, opened);
        Some(Self { neighbours, secret, streams })
    }

    fn is_accepted(&self) -> bool {
        !self.neighbours.0.locked().contains_key(&self.secret)
    }
}

impl Drop for DirectOffer {
    fn drop(&mut self) {
        self.neighbours.0.locked().remove(&self.secret);
    }
}

/// The bytes that a dialler's pipes have carried.
#[derive(Clone, Debug, Default)]
pub(crate) struct PipeByteCounts {
    sent: Arc<AtomicU64>,
    received: Arc<AtomicU64>,
}

impl PipeByteCounts {
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(crate) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

/// Opens the streams of a dialler.
#[derive(Clone)]
pub(crate) struct StreamOpener {
    pub(crate) quic: quinn::Connection,
    pub(crate) byte_counts: PipeByteCounts,
    /// Leads to the [`Acceptor`] of a direct connection.
    direct: Option<mpsc::Sender<PipePair>>,
    window: usize,
}

impl StreamOpener {
    /// The opener of a connection whose `Welcome` has arrived.
    pub(crate) fn new(
        quic: quinn::Connection,
        offer: Option<DirectOffer>,
        config: &TransportConfig,
    ) -> Self {
        let direct = offer.filter(DirectOffer::is_accepted).map(|offer| offer.streams.clone());
        Self {
            quic,
            byte_counts: PipeByteCounts::default(),
            direct,
            window: config.window_of_stream(),
        }
    }

    pub(crate) const fn is_direct(&self) -> bool {
        self.direct.is_some()
    }

    /// Opens a stream. This method is cancel safe.
    pub(crate) async fn open(&self) -> Result<StreamHalves, ConnectionError> {
        let Some(direct) = &self.direct else {
            let (send, recv) = self.quic.open_bi().await?;
            return Ok((FrameWriter::new(send), FrameReader::new(recv)));
        };
        if let Some(error) = self.quic.close_reason() {
            return Err(error);
        }
        let requests = MemoryPipe::new(self.window, Arc::clone(&self.byte_counts.sent));
        let answers = MemoryPipe::new(self.window, Arc::clone(&self.byte_counts.received));
        tokio::select! {
            biased;
            // This fails only if the session has ended, and the close of the connection then says
            // why.
            Ok(()) = direct.send((Arc::clone(&requests), Arc::clone(&answers))) => {}
            error = self.quic.closed() => return Err(error),
        }
        Ok(halves(&self.quic, requests, answers))
    }
}

/// Accepts the streams of a node's session.
#[derive(Debug)]
pub struct Acceptor {
    quic: quinn::Connection,
    direct: Option<mpsc::Receiver<PipePair>>,
}

impl Acceptor {
    /// Accepts the offer of a dialler among the `neighbours`, if it has made one. Call this between
    /// `Hello` and `Welcome`.
    #[must_use]
    pub fn new(quic: quinn::Connection, neighbours: Option<Arc<Neighbours>>) -> Self {
        let offered = neighbours.and_then(|neighbours| Some((neighbours, secret(&quic)?)));
        let direct = offered.as_ref().and_then(|(all, secret)| all.0.locked().remove(secret));
        Self { quic, direct }
    }

    /// Waits for the next stream. This method is cancel safe.
    ///
    /// # Errors
    /// If the connection is gone.
    pub async fn accept(&mut self) -> Result<(FrameWriter, FrameReader), ConnectionError> {
        let Self { quic, direct } = self;
        let Some(direct) = direct else {
            let (send, recv) = quic.accept_bi().await?;
            return Ok((FrameWriter::new(send), FrameReader::new(recv)));
        };
        let (requests, answers) = tokio::select! {
            biased;
            error = quic.closed() => return Err(error),
            Some(pipes) = direct.recv() => pipes,
        };
        Ok(halves(quic, answers, requests))
    }
}
