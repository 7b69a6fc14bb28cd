//! A network wrapper that runs all dialled and accepted streams over TLS. Datagrams do not use TLS.
//!
//! ```text
//!   accepted:  Handshaking ──► Open      the first read or write runs the handshake, under the caller's timeout
//!               ▲  └─────────► Failed    incoming bytes are discarded, and writes fail
//!             Detecting ─────► Plain     only if plaintext is also accepted; the first byte decides
//!   dialled:   Open                      the handshake is part of the dial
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
const HANDSHAKE: u8 = 0x16;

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
        let (binding, tls) = (self.inner.bind(addr), self.tls.clone());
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
        let raw = raw(stream);
        let (acceptor, how) = self.tls.server();
        let stage = match how {
            TlsUse::Required => Stage::Handshaking(Box::new(acceptor.accept(raw).into_fallible())),
            TlsUse::Allowed | TlsUse::Preferred => Stage::Detecting(Some((raw, acceptor))),
        };
        Poll::Ready(Ok((Box::new(TlsConnection { stage, with: canonical(from) }), from)))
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
    fn handshake(&self, dialing: Dialing, to: SocketAddr) -> Dialing {
        let tls = self.tls.clone();
        Box::pin(async move {
            let stream = dialing.await?;
            let Some((config, name)) = tls.client(to) else { return Ok(stream) };
            let stream = TlsConnector::from(config).connect(name, raw(stream)).await;
            let stream = stream.map_err(|error| to_tls_fault(error, to, true))?;
            let stage = Stage::Open(Box::new(TlsStream::Client(stream)));
            Ok(Box::new(TlsConnection { stage, with: to }) as Box<dyn Connection>)
        })
    }
}

/// A stream of the inner network, wrapped in a one-byte read buffer. The buffer allows peeking at the first
/// byte, which distinguishes TLS from plaintext.
type Raw = BufReader<Box<dyn Connection>>;

fn raw(stream: Box<dyn Connection>) -> Raw {
    BufReader::with_capacity(1, stream)
}

enum Stage {
    /// The connection is waiting for its first byte, which shows whether the peer uses TLS. The value is
    /// `None` only during the transition to the next stage.
    Detecting(Option<(Raw, TlsAcceptor)>),
    Plain(Raw),
    Handshaking(Box<FallibleAccept<Raw>>),
    Open(Box<TlsStream<Raw>>),
    Failed(Raw),
}

struct TlsConnection {
    stage: Stage,
    with: SocketAddr,
}

impl TlsConnection {
    /// Drives the TLS handshake to completion.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Detecting(first) = &mut self.stage {
            let Some((raw, _)) = first else { return Poll::Ready(Err(io::ErrorKind::NotConnected.into())) };
            let is_tls = ready!(Pin::new(raw).poll_fill_buf(cx))?.first() == Some(&HANDSHAKE);
            let Some((raw, acceptor)) = first.take() else { return Poll::Pending };
            self.stage = if is_tls {
                Stage::Handshaking(Box::new(acceptor.accept(raw).into_fallible()))
            } else {
                Stage::Plain(raw)
            };
        }
        if let Stage::Handshaking(accept) = &mut self.stage {
            match ready!(Pin::new(accept).poll(cx)) {
                Ok(stream) => self.stage = Stage::Open(Box::new(TlsStream::Server(stream))),
                Err((error, raw)) => {
                    self.stage = Stage::Failed(raw);
                    return Poll::Ready(Err(to_tls_fault(error, self.with, true)));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the stream that carries application data. This stream is available if the TLS handshake is
    /// complete, or if the connection is plaintext. Otherwise, the method fails with `NotConnected`.
    fn open(&mut self) -> io::Result<Pin<&mut dyn Connection>> {
        match &mut self.stage {
            Stage::Open(stream) => Ok(Pin::new(&mut **stream)),
            Stage::Plain(raw) => Ok(Pin::new(raw)),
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
        if let Stage::Failed(raw) = &mut self.stage {
            // The caller can drain the stream, but the unauthenticated bytes are zeroed.
            let before = buf.filled().len();
            let read = ready!(Pin::new(raw).poll_read(cx, buf));
            buf.filled_mut()[before..].fill(0);
            return Poll::Ready(read);
        }
        ready!(self.poll_open(cx))?;
        let with = self.with;
        self.open()?.poll_read(cx, buf).map_err(|error| to_tls_fault(error, with, false))
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        self.open()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        self.open()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Failed(raw) = &mut self.stage {
            return Pin::new(raw).poll_flush(cx);
        }
        ready!(self.poll_open(cx))?;
        self.open()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Stage::Failed(raw) = &mut self.stage {
            return Pin::new(raw).poll_shutdown(cx);
        }
        ready!(self.poll_open(cx))?;
        self.open()?.poll_shutdown(cx)
    }
}

/// Sends a TLS `close_notify` alert if that is possible without waiting. The alert tells the peer that the
/// stream was not truncated.
impl Drop for TlsConnection {
    fn drop(&mut self) {
        if let Stage::Open(stream) = &mut self.stage {
            let shutdown = std::future::poll_fn(|cx| Pin::new(&mut *stream).poll_shutdown(cx));
            let _ = pin!(unconstrained(shutdown)).poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

/// Converts a TLS error into a [`TlsFault`]. Errors of the inner network are returned unchanged.
fn to_tls_fault(error: io::Error, with: SocketAddr, handshake: bool) -> io::Error {
    let kind = match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) if handshake => TlsFaultKind::NoTls,
        Some(why @ (Error::InvalidCertificate(_) | Error::NoCertificatesPresented)) => {
            TlsFaultKind::Certificate(logs::text(why).to_string())
        }
        Some(Error::AlertReceived(alert)) => TlsFaultKind::Alert(format!("{alert:?}")),
        Some(why) => TlsFaultKind::Broken(logs::text(why).to_string()),
        None if error.kind() == io::ErrorKind::UnexpectedEof => TlsFaultKind::Cut,
        None => return error,
    };
    let linger = handshake && !matches!(kind, TlsFaultKind::Alert(_) | TlsFaultKind::Cut);
    // Avoid `UnexpectedEof`, which callers treat as an ordinary early close by the peer.
    io::Error::new(io::ErrorKind::InvalidData, TlsFault { with, kind, linger })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn tls_stream_reads_zeros_and_writes_nothing_after_a_failed_handshake() {
        let (stream, mut peer) = duplex(1000);
        let with = ([10, 0, 0, 1], 1).into();
        let mut stream = TlsConnection { stage: Stage::Failed(raw(Box::new(stream))), with };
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
