//! Linux UDP segmentation and receive offload (GSO and GRO), which transfer several datagrams per system
//! call.

use std::io;
use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};

use crate::network::copy;

/// Maximum total size of the datagrams that the kernel coalesces, in bytes.
const MAX_BATCH_BYTES: usize = 1 << 16;

/// Sends the consecutive datagrams in a buffer. Each is `len` bytes long, except that the last may be
/// shorter.
///
/// # Errors
/// Besides ordinary send errors, fails if the path or device cannot segment the buffer, for example because
/// `len` is too large.
pub(super) fn send(socket: &UdpSocket, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<()> {
    let len = u16::try_from(len).map_err(|_| io::ErrorKind::InvalidInput)?;
    let (bytes, cut) = ([IoSlice::new(datagrams)], [ControlMessage::UdpGsoSegments(&len)]);
    sendmsg(socket.as_raw_fd(), &bytes, &cut, MsgFlags::empty(), Some(&SockaddrStorage::from(to)))?;
    Ok(())
}

/// A batch of datagrams that the kernel has coalesced. They are returned one at a time.
pub(super) struct Received {
    control: Vec<u8>,
    /// The bytes of the received datagrams. The bytes from offset `next` onwards belong to datagrams that
    /// have not been read yet.
    bytes: Vec<u8>,
    next: usize,
    /// The length of each datagram. The last datagram may be shorter.
    len: usize,
    from: SocketAddr,
}

impl Received {
    /// Enables GRO on the socket, if the kernel supports it.
    pub(super) fn new(socket: &UdpSocket) -> Self {
        let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
        Self {
            control: nix::cmsg_space!(i32),
            bytes: Vec::new(),
            next: 0,
            len: 0,
            from: SocketAddr::from(([0; 4], 0)),
        }
    }

    /// Returns true if the batch contains datagrams that have not been returned yet.
    pub(super) fn has_remaining(&self) -> bool {
        self.next < self.bytes.len()
    }

    /// Copies the next datagram of the batch into `buf`, and returns the copied length and the source
    /// address. Returns `None` if the batch is exhausted.
    pub(super) fn next(&mut self, buf: &mut [u8]) -> Option<(usize, SocketAddr)> {
        let rest = self.bytes.get(self.next..).filter(|rest| !rest.is_empty())?;
        let datagram = &rest[..self.len.min(rest.len())];
        let len = copy(datagram, buf);
        self.next += datagram.len();
        if !self.has_remaining() {
            // Free the buffer, because it is needed only under load.
            (self.bytes, self.next) = (Vec::new(), 0);
        }
        Some((len, self.from))
    }

    /// Reads a new batch of datagrams from the socket. Copies the first datagram into `buf`, and keeps the
    /// remaining datagrams for later reads.
    pub(super) fn receive(&mut self, socket: &UdpSocket, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if buf.len() < MAX_BATCH_BYTES {
            let mut all = vec![0; MAX_BATCH_BYTES];
            let (read, from) = self.receive(socket, &mut all)?;
            return Ok((copy(&all[..read], buf), from));
        }
        let mut bytes = [IoSliceMut::new(buf)];
        let received = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut bytes,
            Some(&mut self.control),
            MsgFlags::empty(),
        )?;
        let (read, from) = (received.bytes, received.address.as_ref().and_then(socket_addr));
        let segment_len = received.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::UdpGroSegments(len) => usize::try_from(len).ok().filter(|len| *len > 0),
            _ => None,
        });
        let from = from.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let first = segment_len.unwrap_or(read).min(read);
        if first < read {
            self.bytes.extend_from_slice(&buf[first..read]);
            (self.len, self.from) = (first, from);
        }
        Ok((first, from))
    }
}

fn socket_addr(addr: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = addr.as_sockaddr_in().map(|addr| SocketAddr::V4((*addr).into()));
    v4.or_else(|| addr.as_sockaddr_in6().map(|addr| SocketAddr::V6((*addr).into())))
}
