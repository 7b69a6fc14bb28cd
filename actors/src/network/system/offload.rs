//! Linux UDP segmentation and receive offload (GSO and GRO), which transfer several datagrams per system
//! call.

use std::io;
use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};

use crate::network::copy_datagram;

/// Maximum total size of the datagrams that the kernel coalesces, in bytes.
const MAX_BATCH_BYTES: usize = 1 << 16;

/// Sends the consecutive datagrams in a buffer. Each is `len` bytes long, except that the last may be
/// shorter.
///
/// # Errors
/// Besides ordinary send errors, fails if the path or device cannot segment the buffer, for example because
/// `len` is too large.
pub(super) fn send(socket: &UdpSocket, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<()> {
    let segment_len = u16::try_from(len).map_err(|_| io::ErrorKind::InvalidInput)?;
    let buffers = [IoSlice::new(datagrams)];
    let control = [ControlMessage::UdpGsoSegments(&segment_len)];
    let destination = SockaddrStorage::from(to);
    sendmsg(socket.as_raw_fd(), &buffers, &control, MsgFlags::empty(), Some(&destination))?;
    Ok(())
}

/// A batch of datagrams that the kernel has coalesced. They are returned one at a time.
pub(super) struct ReceivedBatch {
    /// The buffer for the control message in which the kernel reports the length of the datagrams.
    control: Vec<u8>,
    /// The datagrams of the batch except the first, stored consecutively.
    bytes: Vec<u8>,
    /// The offset in `bytes` of the first datagram that has not been read yet.
    offset: usize,
    /// The length of each datagram. The last datagram may be shorter.
    datagram_len: usize,
    from: SocketAddr,
}

impl ReceivedBatch {
    /// Returns an empty batch, and enables GRO on the socket if the kernel supports it.
    pub(super) fn new(socket: &UdpSocket) -> Self {
        let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
        Self {
            control: nix::cmsg_space!(i32),
            bytes: Vec::new(),
            offset: 0,
            datagram_len: 0,
            from: SocketAddr::from(([0; 4], 0)),
        }
    }

    /// Returns true if the batch contains datagrams that have not been returned yet.
    pub(super) fn has_remaining(&self) -> bool {
        self.offset < self.bytes.len()
    }

    /// Copies the next datagram of the batch into `buf`, and returns the copied length and the source
    /// address. Returns `None` if the batch is exhausted.
    pub(super) fn next(&mut self, buf: &mut [u8]) -> Option<(usize, SocketAddr)> {
        if !self.has_remaining() {
            return None;
        }

        let unread = &self.bytes[self.offset..];
        let datagram_len = self.datagram_len.min(unread.len());
        let copied_len = copy_datagram(&unread[..datagram_len], buf);
        self.offset += datagram_len;

        if !self.has_remaining() {
            // Free the buffer, because it is needed only under load.
            self.bytes = Vec::new();
            self.offset = 0;
        }
        Some((copied_len, self.from))
    }

    /// Reads a new batch of datagrams from the socket. Copies the first datagram into `buf`, and keeps the
    /// remaining datagrams for later reads. The previous batch must be exhausted.
    pub(super) fn receive(&mut self, socket: &UdpSocket, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        // The kernel would discard the part of a batch that does not fit into the buffer.
        if buf.len() < MAX_BATCH_BYTES {
            let mut large_buf = vec![0; MAX_BATCH_BYTES];
            let (len, from) = self.receive(socket, &mut large_buf)?;
            let copied_len = copy_datagram(&large_buf[..len], buf);
            return Ok((copied_len, from));
        }

        let mut buffers = [IoSliceMut::new(buf)];
        let received = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut buffers,
            Some(&mut self.control),
            MsgFlags::empty(),
        )?;
        let batch_len = received.bytes;
        let datagram_len = received.cmsgs()?.find_map(reported_datagram_len);
        let from = received.address.as_ref().and_then(socket_addr).ok_or(io::ErrorKind::AddrNotAvailable)?;

        // If the kernel reports no length, the batch is a single datagram.
        let first_len = datagram_len.unwrap_or(batch_len).min(batch_len);
        if first_len < batch_len {
            self.bytes.extend_from_slice(&buf[first_len..batch_len]);
            self.datagram_len = first_len;
            self.from = from;
        }
        Ok((first_len, from))
    }
}

/// Returns the length of the coalesced datagrams, if this control message reports it.
fn reported_datagram_len(message: ControlMessageOwned) -> Option<usize> {
    let ControlMessageOwned::UdpGroSegments(len) = message else { return None };
    usize::try_from(len).ok().filter(|len| *len > 0)
}

fn socket_addr(addr: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(&v4) = addr.as_sockaddr_in() {
        return Some(SocketAddr::V4(v4.into()));
    }
    let &v6 = addr.as_sockaddr_in6()?;
    Some(SocketAddr::V6(v6.into()))
}
