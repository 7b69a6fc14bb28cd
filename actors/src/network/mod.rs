//! The network abstraction that a node runs on.
//!
//! A node does not use sockets directly. It binds an [`Endpoint`] on a [`Network`], and sends and receives
//! through that endpoint. [`SystemNetwork`] uses UDP and TCP. The `testing` feature adds an in-memory
//! network.
//!
//! # Resource limits
//!
//! A node limits the resources that traffic from the network can use. The metric `memberlist_dropped` counts each
//! violation under the reason in parentheses. These limits are settings of [`Config`](crate::Config), which has
//! their defaults:
//!
//! - `max_stranger_answers`: answers to pings from non-members (`too_many_strangers`).
//! - `max_relays` and `max_relays_per_source`: indirect pings (`too_many_relays`, `too_many_relays_of_source`).
//! - `max_streams`: uploads, and separately all other connections except links and packet streams
//!   (`too_many_streams`).
//! - `max_streams_per_source`: connections from one address (`too_many_streams_of_source`).
//! - `tcp_timeout`: the duration of each step on a connection, which is extended for a large message. While other
//!   connections are queued, a connection may be idle for 1/40 of that time (`stream_timeout`).
//! - `max_state_size` and `max_message_size`: the size of a push/pull state and of a message (`too_long`).
//! - `max_state_size` again: the memory for push/pull responses in flight, beyond 64 KiB per response. A response
//!   waits for memory for at most half of `tcp_timeout` (`too_many_states`).
//! - `max_members`: the member table (`table_full`).
//! - `max_incarnation_step`: the increase of an incarnation in one step (`incarnation_step`).
//!
//! These limits are fixed:
//!
//! - The response to a datagram from a non-member is no larger than that datagram, and goes to its source address.
//!   Reflection attacks therefore have little effect, even without a key (`too_much_asked`).
//! - Up to 16,384 responses wait for room in one caller's queue, or 128 MiB if the caller has read nothing for 1 s
//!   (`answer_lost`).
//! - A node has up to 256 dialled and 512 accepted packet streams (`too_many_packet_streams`).
//! - A packet stream queues 64 KiB, plus 64 more packets (`packet_stream_full`).
//! - Decompressed data is at most 128 times as large as the compressed data (`compressed`).
//!
//! The memory for incoming data is four times the largest state or message, which is 80 MiB by default. One address
//! can use half of it, although its established links can exceed that. A quarter goes to one large message at a
//! time, so that partly read messages cannot block each other. When the memory is exhausted, a read waits until it
//! times out (`stream_timeout`). The limits per address do not apply to connections from loopback.
//!
//! If datagrams arrive faster than the node can read them, the kernel drops some of them, including those from
//! members. Probes then fall back to TCP. If you expect such floods, raise the host's `net.core.rmem_max`.
//!
//! # Firewalls and proxies
//!
//! A firewall that blocks UDP and rejects TCP with a reset makes a live member look like a crashed process. The
//! member is then declared dead almost immediately in a cluster of at least four members with the `lan` preset,
//! three with `local`, or six with `wan`. In smaller clusters, and in TCP-only mode, resets alone do not speed up a
//! death. Fast detection of crashes requires `count_refusals` and TCP pings, which are on by default.
//!
//! If a node recognises a proxy, `memberlist doctor` prints a hint, and `memberlist_proxied_streams` is above zero.
//! Behind a proxy, detecting a crash takes one more ping timeout.
//!
//! - A sidecar can restart without causing a death, because the member still answers over UDP.
//! - Docker forwards some traffic through `docker-proxy`, such as traffic from another Docker network on the same
//!   host. That proxy also carries UDP, so a member survives its restart only if all members are behind proxies, or
//!   if the cluster has two or three members.
//! - NAT that randomizes source ports counts as a proxy, unless it translates to the member's advertised IP
//!   address. Crashes behind such a NAT are detected after `frozen_host_limit`.
//! - Without a key, the node trusts traffic from a member's address. A proxy hides that address, so `doctor`
//!   reports `unverified`.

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

/// A bidirectional byte stream, such as a TCP connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

/// The future returned by [`Endpoint::dial`].
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn Connection>>> + Send>>;

/// The future returned by [`Network::bind`].
pub type Binding = Pin<Box<dyn Future<Output = io::Result<Arc<dyn Endpoint>>> + Send>>;

/// A network on which a node can bind an [`Endpoint`].
pub trait Network: Send + Sync + 'static {
    /// Binds `addr` for both datagrams and streams. Port 0 selects a port that is free for both.
    ///
    /// # Errors
    /// Fails if the address is in use, does not belong to this host, or may not be bound.
    fn bind(&self, addr: SocketAddr) -> Binding;

    /// Returns the host's IP addresses. A node uses them to choose its advertised address. It does so only if
    /// it is bound to a wildcard address and has no advertised address configured.
    ///
    /// Implementations must not block for long. The default implementation returns no addresses.
    fn host(&self) -> Host {
        Host::default()
    }

    /// Returns the source address of this host's route to `to`, or `None` if there is no route. A node that
    /// chooses its own advertised address prefers this address for its first peer to the default route.
    ///
    /// Implementations must not block or send traffic. A wrapper should forward the call to the inner
    /// network. The default implementation returns `None`, so the node chooses by [`Network::host`] alone.
    fn source_address(&self, _to: IpAddr) -> Option<IpAddr> {
        None
    }

    /// Returns the wall-clock time. The node uses this time to timestamp its startup and its writes to shared
    /// maps. It also uses the time to detect that its host was suspended. A simulated network overrides this
    /// method to return its own clock.
    #[doc(alias = "wall_clock")]
    fn time_of_day(&self) -> SystemTime {
        SystemTime::now()
    }

    /// Records that a node is starting with this [`rng_seed`](crate::ClusterBuilder::rng_seed). Returns the
    /// number of earlier starts with the same node name and random seed.
    ///
    /// The node uses the count to derive a different instance ID on each restart, even though the random seed
    /// is the same. A simulated network should count starts, and a wrapper should forward the call to the
    /// inner network. The default implementation always returns 0.
    fn note_start(&self, _name: &str, _rng_seed: u64) -> u64 {
        0
    }

    /// Returns the fault handle if this is a [`Faulty`](faulty::Faulty) network. A node then uses that handle
    /// instead of wrapping the network again.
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

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        (**self).source_address(to)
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
    /// The source addresses of the default routes, at most one per address family. A temporary IPv6 address
    /// is replaced by a permanent address in the same network.
    pub routed: Vec<IpAddr>,
    /// The addresses of all interfaces, in the operating system's order, except that temporary addresses come
    /// last.
    pub interfaces: Vec<Interface>,
}

/// An address of a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// The IP address that is assigned to the interface.
    pub ip: IpAddr,
    /// True if the operating system reports that the interface is up and the address is usable.
    pub up: bool,
}

/// Copies as much of a datagram as fits into `buf`. Returns the number of bytes copied.
#[cfg(any(target_os = "linux", feature = "testing"))]
fn copy_datagram(datagram: &[u8], buf: &mut [u8]) -> usize {
    let len = datagram.len().min(buf.len());
    buf[..len].copy_from_slice(&datagram[..len]);
    len
}

/// Returns true if an error on a shared socket concerns only one peer. After such an error, the next call on
/// the socket may succeed.
///
/// For example, Windows reports a receive error after a datagram was sent to a closed port. Similarly,
/// `accept` can fail because one peer closed its connection while that connection was still queued.
pub(crate) fn is_peer_specific_error(error: &io::Error) -> bool {
    /// `WSAENETRESET`: a datagram's TTL expired. This error has no `ErrorKind`.
    const WSAENETRESET: i32 = 10052;

    let is_reset_or_unreachable = matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
    );
    let has_ttl_expired = cfg!(windows) && error.raw_os_error() == Some(WSAENETRESET);
    is_reset_or_unreachable || has_ttl_expired
}

/// Splits a buffer into datagrams of `len` bytes, and sends them one at a time. Stops at the first failure.
/// Returns the number of datagrams sent, or the error if not even the first datagram was sent.
fn send_one_by_one(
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

/// A bound network address. An endpoint sends and receives datagrams. It also dials and accepts streams.
///
/// The endpoint closes when the last reference is dropped. The node calls it from one thread at a time. Its
/// methods must not block.
pub trait Endpoint: Send + Sync + 'static {
    /// Returns the bound address, with the actual port.
    fn local_addr(&self) -> SocketAddr;

    /// Polls for incoming datagrams. Returns `Ready` if a datagram may be available. Otherwise the task is
    /// woken when a datagram arrives.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Receives one datagram, and returns its length and source address. A datagram that does not fit into
    /// `buf` is truncated.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if no datagram is available.
    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Sends one datagram.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if the send buffer is full, or another error if the datagram
    /// cannot be sent.
    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Sends several datagrams from one buffer, where they are stored consecutively. Returns the number of
    /// datagrams sent, which is at least one.
    ///
    /// Each datagram is `len` bytes long, except that the last may be shorter. The default implementation
    /// calls [`Endpoint::try_send`] for each datagram.
    ///
    /// # Errors
    /// Fails only if the first datagram cannot be sent.
    fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        send_one_by_one(datagrams, len, |datagram| self.try_send(datagram, to))
    }

    /// Polls for send capacity. Returns `Ready` if a datagram can probably be sent. Otherwise the task is
    /// woken when capacity is available.
    ///
    /// The node calls this method after [`Endpoint::try_send`] has returned [`io::ErrorKind::WouldBlock`].
    /// The default is always ready.
    fn poll_writable(&self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Polls for the next incoming stream, and returns it with its source address.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>>;

    /// Opens a stream to `to`. Implementations do not need a timeout, because the node applies its own
    /// timeout to the returned future.
    ///
    /// Fail with [`io::ErrorKind::ConnectionRefused`] only if nothing listens at `to`, because the node takes
    /// that as evidence of a crash. For a firewall's rejection, use [`io::ErrorKind::HostUnreachable`].
    fn dial(&self, to: SocketAddr) -> Dialing;

    /// Opens a stream, and calls `connected` as soon as the remote host has accepted the connection.
    ///
    /// The node uses the callback to distinguish a stalled process from an unreachable host. By default,
    /// `connected` is called when the stream is open. A network with further setup, such as a TLS handshake,
    /// should call it before that setup.
    fn dial_and_report(&self, to: SocketAddr, connected: Box<dyn FnOnce() + Send>) -> Dialing {
        let dialing = self.dial(to);
        Box::pin(async move {
            let stream = dialing.await?;
            connected();
            Ok(stream)
        })
    }

    /// Opens a stream, and calls `source` with the local address of its socket.
    ///
    /// The node compares that address with the address that the peer sees, to recognize a proxy between them.
    /// The default implementation never calls `source`. A stream then counts as proxied if the peer does not
    /// see it coming from this node's advertised IP address.
    fn dial_and_report_source(&self, to: SocketAddr, source: Box<dyn FnOnce(SocketAddr) + Send>) -> Dialing {
        drop(source);
        self.dial(to)
    }

    /// Opens a stream without further setup, such as a TLS handshake, to test whether the port is reachable.
    fn dial_without_handshake(&self, to: SocketAddr) -> Dialing {
        self.dial(to)
    }

    /// Returns whether this endpoint's streams are as fast on any actix arbiter as on the node's thread. If
    /// so, the node runs a busy link on the application thread that uses the link.
    ///
    /// A wrapper should forward the call to the inner endpoint. The default implementation returns false. The system's
    /// sockets return true only on Unix.
    ///
    /// A connection moves if one arbiter sends or handles about nine out of ten of its messages. Only messages of up to
    /// 4 KiB count. A topic's messages count only while all of the topic's subscribers run on the arbiter that first
    /// subscribed, and keep up.
    fn has_movable_streams(&self) -> bool {
        false
    }
}
