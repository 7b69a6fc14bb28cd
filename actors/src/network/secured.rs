//! A network wrapper that runs all dialled and accepted streams over TLS. Datagrams do not use TLS.
//!
//! A dialled stream completes its TLS handshake as part of the dial, so it starts in the stage `Open`. An accepted
//! stream runs the handshake during its first read or write, so that the caller's timeout covers the handshake. It
//! starts in `Handshaking` if TLS is required, and in `Detecting` if plaintext is also accepted:
//!
//! ```text
//!   Detecting ──► Handshaking ──► Open
//!       │              └────────► Failed    incoming bytes are discarded, and writes fail
//!       └───────────────────────► Plain     if the first byte does not begin a TLS handshake
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use memberlist_protocol::membership::canonical;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::task::unconstrained;
use tokio_rustls::rustls::{Error, InvalidMessage};
use tokio_rustls::server::FallibleAccept;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::fault::{TlsFault, TlsFaultKind};
use super::{Binding, Connection, Dialing, Endpoint, Host, Network};
use crate::runtime::logs;
use crate::security::tls::{Tls, TlsUse};

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// A network whose streams go through TLS.
pub(crate) struct Secured {
    inner: Arc<dyn Network>,
    tls: Tls,
}

impl Secured {
    pub(crate) fn new(inner: Arc<dyn Network>, tls: Tls) -> Self {
        Self { inner, tls }
    }
}

impl Network for Secured {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let binding = self.inner.bind(addr);
        let tls = self.tls.clone();
        Box::pin(async move {
            let inner = binding.await?;
            Ok(Arc::new(SecuredEndpoint { inner, tls }) as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        self.inner.host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        self.inner.source_address(to)
    }

    fn time_of_day(&self) -> SystemTime {
        self.inner.time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.inner.note_start(name, rng_seed)
    }
}

struct SecuredEndpoint {
    inner: Arc<dyn Endpoint>,
    tls: Tls,
}

impl Endpoint for SecuredEndpoint {
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn has_movable_streams(&self) -> bool {
        self.inner.has_movable_streams()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.inner.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.inner.try_send(datagram, to)
    }

    fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        self.inner.try_send_many(datagrams, len, to)
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        let (stream, from) = ready!(self.inner.poll_accept(cx))?;
        let stream = peekable(stream);

        let (acceptor, tls_use) = self.tls.server();
        let stage = match tls_use {
            TlsUse::Required => Stage::start_handshake(&acceptor, stream),
            TlsUse::Allowed | TlsUse::Preferred => Stage::Detecting(Some((stream, acceptor))),
        };
        let connection = Box::new(TlsConnection { stage, peer: canonical(from) });
        Poll::Ready(Ok((connection, from)))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.handshake(self.inner.dial(to), to)
    }

    fn dial_and_report(&self, to: SocketAddr, connected: Box<dyn FnOnce() + Send>) -> Dialing {
        self.handshake(self.inner.dial_and_report(to, connected), to)
    }

    fn dial_and_report_source(&self, to: SocketAddr, source: Box<dyn FnOnce(SocketAddr) + Send>) -> Dialing {
        self.handshake(self.inner.dial_and_report_source(to, source), to)
    }

    fn dial_without_handshake(&self, to: SocketAddr) -> Dialing {
        self.inner.dial(to)
    }
}

impl SecuredEndpoint {
    /// Extends a dial with the client's TLS handshake, unless this node dials in plaintext.
    fn handshake(&self, dialing: Dialing, to: SocketAddr) -> Dialing {
        let tls = self.tls.clone();
        Box::pin(async move {
            let stream = dialing.await?;
            let Some((config, server_name)) = tls.client(to) else { return Ok(stream) };

            let result = TlsConnector::from(config).connect(server_name, peekable(stream)).await;
            let tls_stream = result.map_err(|error| to_tls_fault(error, to, Phase::Handshake))?;

            let stage = Stage::Open(Box::new(TlsStream::Client(tls_stream)));
            Ok(Box::new(TlsConnection { stage, peer: to }) as Box<dyn Connection>)
        })
    }
}

/// A stream of the inner network, wrapped in a one-byte read buffer. The buffer allows peeking at the first
/// byte, which distinguishes TLS from plaintext.
type PeekableStream = BufReader<Box<dyn Connection>>;

fn peekable(stream: Box<dyn Connection>) -> PeekableStream {
    BufReader::with_capacity(1, stream)
}

/// How far the TLS setup of a stream has progressed. The module's documentation shows the transitions.
enum Stage {
    /// The connection is waiting for its first byte, which shows whether the peer uses TLS. The value is
    /// `None` only during the transition to the next stage.
    Detecting(Option<(PeekableStream, TlsAcceptor)>),
    /// The peer does not use TLS, which this node allows.
    Plain(PeekableStream),
    Handshaking(Box<FallibleAccept<PeekableStream>>),
    Open(Box<TlsStream<PeekableStream>>),
    /// The handshake has failed. The stream stays open, so that the caller can drain it. Closing it with unread
    /// bytes would reset it, and the peer might not receive the TLS alert.
    Failed(PeekableStream),
}

impl Stage {
    fn start_handshake(acceptor: &TlsAcceptor, stream: PeekableStream) -> Self {
        let handshake = acceptor.accept(stream).into_fallible();
        Self::Handshaking(Box::new(handshake))
    }
}

struct TlsConnection {
    stage: Stage,
    peer: SocketAddr,
}

impl TlsConnection {
    /// Drives an accepted stream through the stages `Detecting` and `Handshaking`. Does nothing in other stages.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Detecting(parts) = &mut self.stage {
            // `parts` is borrowed until the first byte has arrived, and is then taken for the next stage. It is never
            // `None` here.
            let Some((stream, _)) = parts else {
                return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
            };
            let peeked = ready!(Pin::new(stream).poll_fill_buf(cx))?;
            let is_tls = peeked.first() == Some(&TLS_HANDSHAKE_BYTE);

            let Some((stream, acceptor)) = parts.take() else { return Poll::Pending };
            self.stage =
                if is_tls { Stage::start_handshake(&acceptor, stream) } else { Stage::Plain(stream) };
        }

        if let Stage::Handshaking(handshake) = &mut self.stage {
            match ready!(Pin::new(handshake).poll(cx)) {
                Ok(tls_stream) => self.stage = Stage::Open(Box::new(TlsStream::Server(tls_stream))),
                Err((error, stream)) => {
                    self.stage = Stage::Failed(stream);
                    let fault = to_tls_fault(error, self.peer, Phase::Handshake);
                    return Poll::Ready(Err(fault));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the stream that carries application data. This stream is available if the TLS handshake is
    /// complete, or if the connection is plaintext. Otherwise, the method fails with `NotConnected`.
    fn data_stream(&mut self) -> io::Result<Pin<&mut dyn Connection>> {
        match &mut self.stage {
            Stage::Open(stream) => Ok(Pin::new(&mut **stream)),
            Stage::Plain(stream) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Stage::Failed(stream) = &mut self.stage {
            // The caller can drain the stream, but the unauthenticated bytes are zeroed.
            let filled_before = buf.filled().len();
            let result = ready!(Pin::new(stream).poll_read(cx, buf));
            buf.filled_mut()[filled_before..].fill(0);
            return Poll::Ready(result);
        }

        ready!(self.poll_open(cx))?;
        let polled = self.data_stream()?.poll_read(cx, buf);
        polled.map_err(|error| to_tls_fault(error, self.peer, Phase::Data))
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        self.data_stream()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        self.data_stream()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Failed(stream) = &mut self.stage {
            return Pin::new(stream).poll_flush(cx);
        }
        ready!(self.poll_open(cx))?;
        self.data_stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Failed(stream) = &mut self.stage {
            return Pin::new(stream).poll_shutdown(cx);
        }
        ready!(self.poll_open(cx))?;
        self.data_stream()?.poll_shutdown(cx)
    }
}

/// Sends a TLS `close_notify` alert if that is possible without waiting. The alert tells the peer that the
/// stream was not truncated.
impl Drop for TlsConnection {
    fn drop(&mut self) {
        let Stage::Open(stream) = &mut self.stage else { return };

        // The shutdown is polled only once, so tokio's cooperative scheduling must not postpone it.
        let shutdown = std::future::poll_fn(|cx| Pin::new(&mut *stream).poll_shutdown(cx));
        let shutdown = pin!(unconstrained(shutdown));
        let mut cx = Context::from_waker(Waker::noop());
        let _ = shutdown.poll(&mut cx);
    }
}

/// The part of a connection's life in which an error occurred.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Handshake,
    Data,
}

/// Converts a TLS error into a [`TlsFault`]. Errors of the inner network are returned unchanged.
fn to_tls_fault(error: io::Error, peer: SocketAddr, phase: Phase) -> io::Error {
    let is_handshake = phase == Phase::Handshake;
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let kind = match tls_error {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) if is_handshake => {
            TlsFaultKind::NoTls
        }
        Some(cause @ (Error::InvalidCertificate(_) | Error::NoCertificatesPresented)) => {
            TlsFaultKind::Certificate(logs::text(cause).to_string())
        }
        Some(Error::AlertReceived(alert)) => TlsFaultKind::Alert(format!("{alert:?}")),
        Some(cause) => TlsFaultKind::Broken(logs::text(cause).to_string()),
        None if error.kind() == io::ErrorKind::UnexpectedEof => TlsFaultKind::Truncated,
        None => return error,
    };

    // Draining lets this node's alert reach the peer, which is pointless if the peer has ended the handshake.
    let is_ended_by_peer = matches!(kind, TlsFaultKind::Alert(_) | TlsFaultKind::Truncated);
    let fault = TlsFault { peer, kind, must_drain: is_handshake && !is_ended_by_peer };
    // Avoid `UnexpectedEof`, which callers treat as an ordinary early close by the peer.
    io::Error::new(io::ErrorKind::InvalidData, fault)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn tls_stream_reads_zeros_and_writes_nothing_after_a_failed_handshake() {
        let (stream, mut peer) = duplex(1000);
        let stage = Stage::Failed(peekable(Box::new(stream)));
        let mut stream = TlsConnection { stage, peer: ([10, 0, 0, 1], 1).into() };
        peer.write_all(b"secret").await.unwrap();
        let mut received = [1; 6];
        assert_eq!(stream.read_exact(&mut received).await.unwrap(), 6);
        assert_eq!(received, [0; 6]);
        assert_eq!(stream.write(b"answer").await.unwrap_err().kind(), io::ErrorKind::NotConnected);
        assert_eq!(
            stream.write_vectored(&[io::IoSlice::new(b"answer")]).await.unwrap_err().kind(),
            io::ErrorKind::NotConnected
        );
        stream.flush().await.unwrap();
        stream.shutdown().await.unwrap();
        let mut written = Vec::new();
        peer.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, b"");
    }
}
