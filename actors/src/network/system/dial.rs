//! Opens TCP connections on Linux, and distinguishes a firewall from a closed port.
//!
//! A firewall usually rejects a connection with the ICMP error "port unreachable". The kernel reports that as
//! `ECONNREFUSED`, exactly like the reset from a closed port. Since Linux 5.8, however, an ICMP error also
//! appears in the socket's error queue.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Connects to `to`. Fails with [`io::ErrorKind::HostUnreachable`] if the attempt gets an ICMP error.
pub(super) async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    set_error_queue(&socket, to, ErrorQueue::Enabled);
    if let Err(error) = socket.connect(&to.into())
        && error.raw_os_error() != Some(Errno::EINPROGRESS as i32)
    {
        return Err(error);
    }

    let stream = TcpStream::from_std(socket.into())?;
    stream.ready(Interest::WRITABLE | Interest::ERROR).await?;
    let socket_error = stream.take_error()?;
    let is_connected = socket_error.is_none() && stream.peer_addr().is_ok();
    if !is_connected {
        return Err(dial_error(&stream, socket_error));
    }

    // With the error queue enabled, an ICMP error would end the established connection, which normally survives one.
    set_error_queue(&stream, to, ErrorQueue::Disabled);
    Ok(stream)
}

/// Returns the error to report for a connection attempt that has failed.
fn dial_error(stream: &TcpStream, socket_error: Option<io::Error>) -> io::Error {
    match socket_error {
        // Without an ICMP error, the socket's error is accurate. A refusal then means a closed port.
        Some(error) if !take_icmp_error(stream) => error,
        // The kernel has already reported the ICMP error as the right kind.
        Some(error) if error.kind() == io::ErrorKind::HostUnreachable => error,
        // Any other error has an ICMP error as its cause. If the ICMP error arrives during the `connect` call, it is
        // only queued, and the socket has no error.
        Some(_) | None => io::Error::new(
            io::ErrorKind::HostUnreachable,
            "connection rejected by a firewall or router (ICMP)",
        ),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ErrorQueue {
    Enabled,
    Disabled,
}

/// Enables or disables the error queue. A sandbox may lack it, in which case ICMP errors look like refusals.
fn set_error_queue(socket: &impl AsFd, to: SocketAddr, queue: ErrorQueue) {
    let is_enabled = queue == ErrorQueue::Enabled;
    let _ = match to {
        SocketAddr::V4(_) => setsockopt(socket, sockopt::Ipv4RecvErr, &is_enabled),
        SocketAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvErr, &is_enabled),
    };
}

/// Tries to take an entry from the socket's error queue. Returns true if there was one.
fn take_icmp_error(stream: &TcpStream) -> bool {
    let flags = MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT;
    recv(stream.as_raw_fd(), &mut [0], flags).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[actix_rt::test]
    async fn closed_port_is_refused_and_open_port_connects() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let addr = socket.local_addr().unwrap().as_socket().unwrap();
        assert_eq!(connect(addr).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        socket.listen(1).unwrap();
        assert_eq!(connect(addr).await.unwrap().peer_addr().unwrap(), addr);
    }
}
