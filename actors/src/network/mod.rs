//! The network under a node. A node knows nothing of sockets: it binds an [`Endpoint`] of a [`Network`] and sends and receives
//! through that. [`SystemNetwork`] is UDP and TCP; with the `testing` feature there is one in memory.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) mod channel;
pub(crate) mod fault;
#[cfg(feature = "testing")]
pub mod faulty;
#[cfg(feature = "testing")]
mod link;
#[cfg(feature = "testing")]
pub mod memory;
#[cfg(feature = "testing")]
mod random;
#[cfg(feature = "tls")]
pub(crate) mod secured;
mod system;

pub use system::SystemNetwork;

/// A stream of bytes in both directions, as TCP gives.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

/// A dial in progress.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn Connection>>> + Send>>;

/// A bind in progress.
pub type Binding = Pin<Box<dyn Future<Output = io::Result<Arc<dyn Endpoint>>> + Send>>;

/// A source of endpoints.
pub trait Network: Send + Sync + 'static {
    /// Takes `addr` for datagrams and streams alike. Port 0 means one port that is free for both.
    ///
    /// # Errors
    /// The system's error: the address is in use, is not this host's, or may not be taken.
    fn bind(&self, addr: SocketAddr) -> Binding;

    /// The host's addresses, for a node that is bound to all of them and has no setting for the one
    /// to advertise. None by default. It may not block for long.
    fn host(&self) -> Host {
        Host::default()
    }

    /// The node's wall clock. It dates the node's start and its writes to shared maps, and reveals that its host was
    /// suspended. A network in virtual time has its own clock.
    fn time_of_day(&self) -> SystemTime {
        SystemTime::now()
    }

    /// Notes that a node starts with this [`rng_seed`](crate::ClusterBuilder::rng_seed). Returns how often one of the same name
    /// has started with it before, since each start is an instance of its own. A network that is the world of a test counts,
    /// and one around another passes the call on. By default each start is the first.
    fn note_start(&self, _name: &str, _rng_seed: u64) -> u64 {
        0
    }

    /// The handle on its faults, if it is a [`Faulty`](faulty::Faulty) one. A node on such a network adds no faults of its own.
    #[cfg(feature = "testing")]
    fn faults(&self) -> Option<faulty::Faults> {
        None
    }
}

impl<N: Network + ?Sized> Network for Arc<N> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        (**self).bind(addr)
    }

    fn host(&self) -> Host {
        (**self).host()
    }

    fn time_of_day(&self) -> SystemTime {
        (**self).time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        (**self).note_start(name, rng_seed)
    }

    #[cfg(feature = "testing")]
    fn faults(&self) -> Option<faulty::Faults> {
        (**self).faults()
    }
}

/// The addresses of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The source addresses of packets by the default routes, one of each family at most. A temporary one is replaced by the
    /// lasting one of the same network.
    pub routed: Vec<IpAddr>,
    /// The addresses of each interface, in the system's order, temporary ones last.
    pub interfaces: Vec<Interface>,
}

/// One address of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// The address.
    pub ip: IpAddr,
    /// Whether the interface works and the address may be used, as far as the system says.
    pub up: bool,
}

/// Copies as much of a datagram as `buf` has room for. Returns how many bytes that are.
#[cfg(any(target_os = "linux", feature = "testing"))]
pub(crate) fn copy(datagram: &[u8], buf: &mut [u8]) -> usize {
    let len = datagram.len().min(buf.len());
    buf[..len].copy_from_slice(&datagram[..len]);
    len
}

/// Whether an error of a socket that serves all peers is about one of them alone. Examples are a
/// host that refuses an earlier datagram because nothing listens there any more (Windows), and a
/// stream that has ended before it was accepted. The next call may well succeed.
pub(crate) fn is_of_one_peer(error: &io::Error) -> bool {
    /// WSAENETRESET: the time to live of a datagram has expired. It has no kind.
    const TOO_FAR: i32 = 10052;
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
    ) || (cfg!(windows) && error.raw_os_error() == Some(TOO_FAR))
}

/// Sends datagrams that stand one after the other in a buffer, up to the first that cannot be sent.
/// Returns their number.
fn one_by_one(
    datagrams: &[u8],
    len: usize,
    mut send: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<usize> {
    let mut sent = 0;
    for datagram in datagrams.chunks(len.max(1)) {
        match send(datagram) {
            Ok(()) => sent += 1,
            Err(error) if sent == 0 => return Err(error),
            Err(_) => break,
        }
    }
    Ok(sent)
}

/// One bound address: datagrams and streams, in and out. It closes when the last reference is dropped.
///
/// The node calls it from one thread at a time. A call never blocks.
pub trait Endpoint: Send + Sync + 'static {
    /// The address taken, with its real port.
    fn local_addr(&self) -> SocketAddr;

    /// Ready when a datagram may be waiting. If not, the waker is called once one is.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Takes one waiting datagram: its length and where it came from. What does not fit into `buf` is cut off.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when none is waiting.
    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Hands one datagram to the network.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when the network takes no more just now; else the reason why it cannot be sent.
    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Hands several datagrams to the network that stand one after the other in a buffer, each
    /// `len` bytes long but for the last, which may be shorter. Returns how many of them it took,
    /// at least one. By default each goes by [`Endpoint::try_send`].
    ///
    /// # Errors
    /// That of the first one.
    fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        one_by_one(datagrams, len, |datagram| self.try_send(datagram, to))
    }

    /// Ready when the network may take a datagram. If not, the waker is called once it may. The node calls it after
    /// [`Endpoint::try_send`] has returned [`io::ErrorKind::WouldBlock`]. Always ready by default.
    fn poll_writable(&self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// The next stream that was dialled to this endpoint, and the address that it comes from.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>>;

    /// Opens a stream. The caller sets the time limit.
    fn dial(&self, to: SocketAddr) -> Dialing;

    /// Opens a stream, and calls `connected` as soon as the other host has taken the connection. By default that is
    /// when the stream is open; a network on which more follows, such as a TLS handshake, says so earlier. The node
    /// tells by it a process that stands still from a host that is gone.
    fn dial_and_report(&self, to: SocketAddr, connected: Box<dyn FnOnce() + Send>) -> Dialing {
        let dialing = self.dial(to);
        Box::pin(async move {
            let stream = dialing.await?;
            connected();
            Ok(stream)
        })
    }
}
