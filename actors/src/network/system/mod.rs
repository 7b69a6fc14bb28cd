//! The operating system's network: UDP and TCP on one port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

use self::datagrams::Datagrams;
use self::stream::MovableStream;
use super::{Binding, Connection, Dialing, Endpoint, Host, Network};

mod addresses;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(not(unix), path = "elsewhere.rs")]
mod datagrams;
#[cfg(target_os = "linux")]
mod dial;
#[cfg(target_os = "linux")]
mod offload;
mod stream;

/// The listen backlog. Tokio's default of 128 overflows when a few hundred nodes join one seed concurrently.
/// An overflow is costly, because a dropped connection attempt is retried only after a second.
const BACKLOG: i32 = 4096;

/// The requested size of the UDP receive buffer, in bytes. The kernel may grant less. Linux doubles the value
/// to 64 MiB to allow for its own overhead. Only a flood of packets can fill a buffer of that size.
const RECEIVE_BUFFER: usize = 32 << 20;

/// The number of attempts to find a port that is free for both UDP and TCP.
const PORT_ATTEMPTS: usize = 10;

/// The default network, which uses UDP and TCP sockets on the same port, over IPv4 or IPv6.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemNetwork;

impl Network for SystemNetwork {
    fn bind(&self, mut addr: SocketAddr) -> Binding {
        Box::pin(async move {
            // "::" means all addresses of the host, so fall back to IPv4 if the kernel lacks IPv6.
            if addr.ip() == Ipv6Addr::UNSPECIFIED && !kernel_supports_ipv6() {
                addr.set_ip(Ipv4Addr::UNSPECIFIED.into());
            }
            let sockets = Sockets::bind_with_retries(addr)?;

            // Tokio's `try_send_to` returns `WouldBlock` until the reactor has polled the socket once.
            #[cfg(not(unix))]
            std::future::poll_fn(|cx| sockets.udp.poll_writable(cx)).await;
            Ok(Arc::new(sockets) as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        addresses::host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        addresses::source_address(to)
    }
}

fn kernel_supports_ipv6() -> bool {
    Socket::new(Domain::IPV6, Type::DGRAM, None).is_ok()
}

/// The UDP and TCP sockets that are bound to one port.
struct Sockets {
    udp: Datagrams,
    tcp: TcpListener,
    local: SocketAddr,
}

impl Sockets {
    /// Binds both sockets. With port 0, this may take several attempts, because the kernel chooses a port that is
    /// free for TCP but may be in use for UDP.
    fn bind_with_retries(addr: SocketAddr) -> io::Result<Self> {
        let attempts = if addr.port() == 0 { PORT_ATTEMPTS } else { 1 };
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for _ in 0..attempts {
            match Self::bind(addr) {
                Ok(sockets) => return Ok(sockets),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn bind(addr: SocketAddr) -> io::Result<Self> {
        let tcp = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
        // Lets a restarted node bind its port while connections of the previous instance still linger.
        #[cfg(unix)]
        tcp.set_reuse_address(true)?;
        bind_socket(&tcp, addr)?;
        tcp.listen(BACKLOG)?;
        let local = tcp.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;

        let udp = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        bind_socket(&udp, local)?;
        enlarge_receive_buffer(&udp);

        let udp = Datagrams::new(udp.into())?;
        let tcp = TcpListener::from_std(tcp.into())?;
        Ok(Self { udp, tcp, local })
    }
}

/// Enlarges the UDP socket's receive buffer. If the process has `CAP_NET_ADMIN`, the size may exceed the
/// system limit. Getting a smaller buffer than requested is not an error, but packets are then dropped
/// earlier during a flood.
fn enlarge_receive_buffer(udp: &Socket) {
    #[cfg(target_os = "linux")]
    {
        use nix::sys::socket::{setsockopt, sockopt};

        let forced = setsockopt(udp, sockopt::RcvBufForce, &RECEIVE_BUFFER);
        if forced.is_ok() {
            return;
        }
    }

    let current_size = udp.recv_buffer_size().unwrap_or(0);
    set_largest_accepted(RECEIVE_BUFFER, current_size, |size| udp.set_recv_buffer_size(size));
}

/// Calls `set_size` with `size`, and retries with half the size after each failure. Gives up once the size is no
/// larger than `current_size`.
///
/// This is needed on macOS and the BSDs, which reject an oversized buffer. Linux and Windows clamp the size
/// instead.
fn set_largest_accepted(mut size: usize, current_size: usize, set_size: impl Fn(usize) -> io::Result<()>) {
    while size > current_size {
        if set_size(size).is_ok() {
            return;
        }
        size /= 2;
    }
}

fn bind_socket(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    if addr.is_ipv6() {
        // "::" also accepts IPv4, so that one node serves both families of a dual-stack host.
        let is_wildcard = addr.ip() == Ipv6Addr::UNSPECIFIED;
        socket.set_only_v6(!is_wildcard)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())
}

impl Endpoint for Sockets {
    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn has_movable_streams(&self) -> bool {
        cfg!(unix)
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.udp.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.udp.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.udp.try_send(datagram, in_local_family(self.local, to))
    }

    #[cfg(target_os = "linux")]
    fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        self.udp.try_send_many(datagrams, len, in_local_family(self.local, to))
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.udp.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        let (stream, from) = ready!(self.tcp.poll_accept(cx))?;
        let _ = stream.set_nodelay(true);
        let connection = Box::new(MovableStream::new(stream));
        Poll::Ready(Ok((connection, from)))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.dial_and_report_source(to, Box::new(|_source| {}))
    }

    fn dial_and_report_source(
        &self,
        to: SocketAddr,
        report_source: Box<dyn FnOnce(SocketAddr) + Send>,
    ) -> Dialing {
        Box::pin(async move {
            #[cfg(target_os = "linux")]
            let stream = dial::connect(to).await?;
            #[cfg(not(target_os = "linux"))]
            let stream = tokio::net::TcpStream::connect(to).await?;

            let _ = stream.set_nodelay(true);
            report_source(stream.local_addr()?);
            Ok(Box::new(MovableStream::new(stream)) as Box<dyn Connection>)
        })
    }
}

/// Converts the destination address `to` to the address family of the local socket. An IPv6 socket can reach
/// an IPv4 address only in its IPv4-mapped form.
fn in_local_family(local: SocketAddr, to: SocketAddr) -> SocketAddr {
    match (local, to.ip()) {
        (SocketAddr::V6(_), IpAddr::V4(ip)) => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
        _ => to,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Returns the sizes, in MiB, that are requested from a system that rejects sizes above `limit` bytes.
    fn requested_sizes(limit: usize, current_size: usize) -> Vec<usize> {
        let requests = RefCell::new(Vec::new());
        set_largest_accepted(32 << 20, current_size, |size| {
            requests.borrow_mut().push(size >> 20);
            if size > limit { Err(io::Error::other("no buffer space available")) } else { Ok(()) }
        });
        requests.into_inner()
    }

    #[test]
    fn receive_buffer_is_halved_until_the_system_accepts_it() {
        assert_eq!(requested_sizes(usize::MAX, 1 << 20), [32]);
        assert_eq!(requested_sizes(6 << 20, 1 << 20), [32, 16, 8, 4]);
        assert_eq!(requested_sizes(0, 4 << 20), [32, 16, 8], "the buffer must not shrink");
    }
}
