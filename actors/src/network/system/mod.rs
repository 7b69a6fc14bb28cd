//! The operating system's network: UDP and TCP on one port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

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
            if addr.ip() == Ipv6Addr::UNSPECIFIED && Socket::new(Domain::IPV6, Type::DGRAM, None).is_err() {
                addr.set_ip(Ipv4Addr::UNSPECIFIED.into());
            }
            let attempts = if addr.port() == 0 { PORT_ATTEMPTS } else { 1 };
            let mut last = io::Error::from(io::ErrorKind::AddrInUse);
            for _ in 0..attempts {
                match Sockets::bind(addr) {
                    Ok(sockets) => {
                        // Tokio's `try_send_to` returns `WouldBlock` until the reactor has polled the socket
                        // once.
                        #[cfg(not(unix))]
                        std::future::poll_fn(|cx| sockets.udp.poll_writable(cx)).await;
                        return Ok(Arc::new(sockets) as Arc<dyn Endpoint>);
                    }
                    Err(error) => last = error,
                }
            }
            Err(last)
        })
    }

    fn host(&self) -> Host {
        addresses::host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        addresses::source_address(to)
    }
}

/// The UDP and TCP sockets that are bound to one port.
struct Sockets {
    udp: Datagrams,
    tcp: TcpListener,
    local: SocketAddr,
}

impl Sockets {
    fn bind(addr: SocketAddr) -> io::Result<Self> {
        let tcp = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
        // Lets a restarted node bind its port while connections of the previous instance still linger.
        #[cfg(unix)]
        tcp.set_reuse_address(true)?;
        bind(&tcp, addr)?;
        tcp.listen(BACKLOG)?;
        let local = tcp.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;

        let udp = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        bind(&udp, local)?;
        enlarge_receive_buffer(&udp);

        Ok(Self { udp: Datagrams::new(udp.into())?, tcp: TcpListener::from_std(tcp.into())?, local })
    }
}

/// Enlarges the UDP socket's receive buffer. If the process has `CAP_NET_ADMIN`, the size may exceed the
/// system limit. Getting a smaller buffer than requested is not an error, but packets are then dropped
/// earlier during a flood.
fn enlarge_receive_buffer(udp: &Socket) {
    #[cfg(target_os = "linux")]
    if nix::sys::socket::setsockopt(udp, nix::sys::socket::sockopt::RcvBufForce, &RECEIVE_BUFFER).is_ok() {
        return;
    }
    let least = udp.recv_buffer_size().unwrap_or(0);
    set_largest_accepted(RECEIVE_BUFFER, least, |size| udp.set_recv_buffer_size(size));
}

/// Calls `set` with `size`, and retries with half the size after each failure. Gives up once the size is no
/// larger than `least`.
///
/// This is needed on macOS and the BSDs, which reject an oversized buffer. Linux and Windows clamp the size
/// instead.
fn set_largest_accepted(mut size: usize, least: usize, set: impl Fn(usize) -> io::Result<()>) {
    while size > least && set(size).is_err() {
        size /= 2;
    }
}

fn bind(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    if addr.is_ipv6() {
        // "::" also accepts IPv4, so that one node serves both families of a dual-stack host.
        socket.set_only_v6(addr.ip() != IpAddr::V6(Ipv6Addr::UNSPECIFIED))?;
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
        self.udp.try_send(datagram, for_socket(self.local, to))
    }

    #[cfg(target_os = "linux")]
    fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        self.udp.try_send_many(datagrams, len, for_socket(self.local, to))
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.udp.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.tcp.poll_accept(cx).map_ok(|(stream, from)| {
            let _ = stream.set_nodelay(true);
            (Box::new(MovableStream::new(stream)) as Box<dyn Connection>, from)
        })
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.dial_and_report_source(to, Box::new(drop))
    }

    fn dial_and_report_source(&self, to: SocketAddr, source: Box<dyn FnOnce(SocketAddr) + Send>) -> Dialing {
        Box::pin(async move {
            #[cfg(target_os = "linux")]
            let stream = dial::connect(to).await?;
            #[cfg(not(target_os = "linux"))]
            let stream = tokio::net::TcpStream::connect(to).await?;
            let _ = stream.set_nodelay(true);
            source(stream.local_addr()?);
            Ok(Box::new(MovableStream::new(stream)) as Box<dyn Connection>)
        })
    }
}

/// Converts the destination address `to` to the address family of the local socket. An IPv6 socket can reach
/// an IPv4 address only in its IPv4-mapped form.
fn for_socket(local: SocketAddr, to: SocketAddr) -> SocketAddr {
    match (local, to.ip()) {
        (SocketAddr::V6(_), IpAddr::V4(ip)) => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
        _ => to,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn receive_buffer_is_halved_until_the_system_accepts_it() {
        let asked_for = |limit: usize, least: usize| {
            let asked = RefCell::new(Vec::new());
            set_largest_accepted(32 << 20, least, |size| {
                asked.borrow_mut().push(size >> 20);
                if size > limit { Err(io::Error::other("no buffer space available")) } else { Ok(()) }
            });
            asked.into_inner()
        };
        assert_eq!(asked_for(usize::MAX, 1 << 20), [32]);
        assert_eq!(asked_for(6 << 20, 1 << 20), [32, 16, 8, 4]);
        assert_eq!(asked_for(0, 4 << 20), [32, 16, 8], "the buffer must not shrink");
    }
}
