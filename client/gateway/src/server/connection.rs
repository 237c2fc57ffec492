//! Serves the requests of one connection.
//!
//! Hyper owns a connection only while it is in use, because hyper never frees its buffers. Hyper
//! also hands the connection back when it cannot parse a request head. `http::head` then reads a
//! long or unencoded URL, and an invalid head gets an error response with a body.
//! `http::connection_memory` accounts for the memory of each state, and `places` bounds the number
//! of connections.
//!
//! Invariants: only hyper decides where a request ends. A connection passes to or from hyper only
//! between two requests, together with the bytes that were read but not yet used.

use std::{
    convert::Infallible,
    future::poll_fn,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use quorate_memory::MutexExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::{exchange, grpc, reject};
use crate::{
    http::{
        connection_memory::BufferReservation,
        head::{self, SplitHead},
        parameters::RequestParameters,
        refusal::HttpRefusal,
        timeouts::{PhaseTracker, PhaseTrackingStream},
        unencoded::PausingReader,
    },
    shared::{SharedGatewayState, refusals::GRPC_REASON},
};

mod places;
#[cfg(test)]
mod tests;

pub(crate) use self::places::{ConnectionSlots, HttpConnectionSlot};

/// How long an idle connection keeps its buffers while memory is plentiful.
const FREE_BUFFERS_AFTER: Duration = Duration::from_secs(2);

/// Why hyper has handed a connection back.
enum HandBack {
    /// No request is in progress.
    Idle,
    /// The next head does not fit into hyper's buffer, or its query string has unencoded
    /// characters.
    HeadToSplit,
    Refused(HttpRefusal),
    Closed,
}

/// A connection and the gateway that serves it.
pub(crate) struct ServedConnection<'a> {
    pub(crate) shared: &'a Arc<SharedGatewayState>,
    pub(crate) peer: SocketAddr,
    pub(crate) phase_tracker: &'a PhaseTracker,
    /// Cancelled when the gateway stops accepting requests, or needs the slot of this connection.
    pub(crate) stop: &'a CancellationToken,
}

impl ServedConnection<'_> {
    /// Answers requests until either side ends the connection.
    pub(crate) async fn serve<S>(&self, stream: S)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let stream = self.phase_tracker.clone().watch(stream);
        tokio::select! {
            // The requests are polled first, because they start the queries that `abandoned`
            // watches.
            biased;
            () = self.wait_and_serve(&stream, self.phase_tracker) => {}
            () = self.phase_tracker.overdue(&self.shared.config) => {}
            () = stream.clone().abandoned() => {}
        }
    }

    /// Alternates between waiting without buffers and serving.
    async fn wait_and_serve<S>(&self, stream: &PhaseTrackingStream<S>, phase_tracker: &PhaseTracker)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // The boxes keep the state of a waiting connection small.
        while self.stop.run_until_cancelled(stream.has_more()).await == Some(true) {
            match Box::pin(self.serve_until_idle(stream, phase_tracker)).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(refusal) => {
                    let _answering = phase_tracker.begin_request();
                    metrics::counter!(
                        "quorate_gateway_requests_total",
                        "endpoint" => "unknown",
                        "status" => refusal.status.as_str().to_owned(),
                    )
                    .increment(1);
                    let linger = self.shared.config.head_timeout();
                    let refusing = Box::pin(reject::refuse(stream.clone(), &refusal, linger));
                    self.stop.run_until_cancelled(refusing).await;
                    return;
                }
            }
        }
        let _ = stream.clone().shutdown().await;
    }

    /// Serves the requests that have begun to arrive. Returns whether the connection stays open.
    async fn serve_until_idle<S>(
        &self,
        stream: &PhaseTrackingStream<S>,
        phase_tracker: &PhaseTracker,
    ) -> Result<bool, HttpRefusal>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let SharedGatewayState { connections, memory_budget, config, .. } = &**self.shared;
        let mut buffers = connections.buffers(memory_budget)?;
        let mut parameters = None;
        let mut head_bytes = 0;
        loop {
            match self
                .run_hyper(stream, phase_tracker, &buffers, parameters.take(), head_bytes)
                .await
            {
                HandBack::Idle => return Ok(true),
                HandBack::Closed => return Ok(false),
                HandBack::Refused(refusal) => return Err(refusal),
                HandBack::HeadToSplit => {}
            }

            let reading = head::read(stream.clone(), memory_budget.for_query(), config);
            let Some(head) = self.stop.run_until_cancelled(reading).await else { return Ok(false) };
            let SplitHead { short, query, rest } = head?;
            head_bytes = short.len();
            buffers.widen(head_bytes, memory_budget)?;
            stream.unread(rest);
            stream.unread(short);
            parameters = Some(query);
        }
    }

    /// Lets hyper serve the connection. `first` are the parameters of the first request, if they
    /// were cut from its URL. `first_bytes` is then the length of its remaining head.
    async fn run_hyper<S>(
        &self,
        stream: &PhaseTrackingStream<S>,
        phase_tracker: &PhaseTracker,
        buffers: &BufferReservation,
        first: Option<RequestParameters>,
        first_bytes: usize,
    ) -> HandBack
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let first = Mutex::new(first);
        let take_first = || first.locked().take();
        let service = service_fn(|request| {
            let answering = phase_tracker.begin_request();
            let shared = Arc::clone(self.shared);
            let answer =
                exchange::answer(shared, self.peer, phase_tracker.clone(), request, take_first());
            answer
                .map(|answer| Ok::<_, Infallible>(answer.map(|body| body.for_sending(answering))))
                .boxed()
        });

        let step = buffers.step();
        // `PausingReader` sets this flag when it stops hyper at a URL with unencoded characters.
        let is_paused = AtomicBool::new(false);
        let reader =
            PausingReader::new(stream.in_steps(step), phase_tracker, &is_paused, first_bytes);
        let mut connection = http1::Builder::new()
            // `timeouts` enforces this timeout itself, and keeps idle connections open.
            .header_read_timeout(None)
            // Some senders close their side early and never retry. Their requests must still be
            // written.
            .half_close(true)
            // Some clients of InfluxDB look for its headers in exactly this spelling.
            .title_case_headers(true)
            .max_buf_size(buffers.head_bytes())
            .serve_connection(TokioIo::new(tokio::io::join(reader, stream.clone())), service);

        let mut idle = pin!(phase_tracker.idle_for(FREE_BUFFERS_AFTER));
        let mut stop = pin!(self.stop.cancelled());
        let mut is_stopping = false;
        // Drive hyper until it ends the connection (`Some`), or until the connection can be taken
        // back between two requests (`None`). A connection with large buffers stays with hyper for
        // a while when it is idle, but a connection with small buffers is taken back at once.
        let ended = poll_fn(|context| {
            let mut served = connection.poll_without_shutdown(context);
            if served.is_pending() && !is_stopping && stop.as_mut().poll(context).is_ready() {
                is_stopping = true;
                Pin::new(&mut connection).graceful_shutdown();
                served = connection.poll_without_shutdown(context);
            }
            match served {
                Poll::Ready(result) => Poll::Ready(Some(result)),
                Poll::Pending if is_paused.load(Relaxed) && phase_tracker.is_between_requests() => {
                    Poll::Ready(None)
                }
                Poll::Pending if buffers.is_wide() => idle.as_mut().poll(context).map(|()| None),
                Poll::Pending if phase_tracker.is_idle() => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        });
        let ended = ended.await;

        let http1::Parts { io, read_buf: unused, .. } = connection.into_parts();
        let (reader, _) = io.into_inner().into_inner();
        stream.unread(reader.into_held());
        // A head that hyper has consumed leaves less than one read step in the buffer, so the bytes
        // after it are never mistaken for a long head.
        let is_long = unused.len() >= step;
        // Some senders put a line break after a body, which does not belong to the next head.
        let line_breaks = unused.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        stream.unread(unused.slice(line_breaks..));

        match ended {
            None if is_paused.load(Relaxed) => HandBack::HeadToSplit,
            None => HandBack::Idle,
            // Hyper has already sent its own error response after another response, so it cannot be
            // replaced.
            Some(Err(_)) if !phase_tracker.is_between_requests() => HandBack::Closed,
            Some(Err(error)) if error.is_parse_too_large() => match take_first() {
                None if is_long => HandBack::HeadToSplit,
                _ => HandBack::Refused(head::too_many_headers()),
            },
            Some(Err(error)) if error.is_parse() && grpc::begins(&unused) => {
                self.shared.refusals.note_grpc(self.peer.ip());
                HandBack::Refused(HttpRefusal::invalid(GRPC_REASON))
            }
            Some(Err(error)) if error.is_parse() => HandBack::Refused(HttpRefusal::invalid(
                format!("the request is not valid HTTP/1.1: {error}"),
            )),
            // A sender that disconnects is not an error of the gateway.
            Some(Err(_)) => HandBack::Closed,
            Some(Ok(())) => {
                let _ = stream.clone().shutdown().await;
                HandBack::Closed
            }
        }
    }
}
