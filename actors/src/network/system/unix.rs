//! The UDP socket for Unix.
//!
//! Tokio's socket is always registered for writability, so every sent packet causes a needless wake-up. This
//! socket registers for writability only while the send buffer is full.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;
#[cfg(target_os = "linux")]
use std::sync::MutexGuard;
use std::task::{Context, Poll, ready};

use memberlist_protocol::internal::lock;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[cfg(target_os = "linux")]
use super::offload;
#[cfg(target_os = "linux")]
use super::offload::ReceivedBatch;
#[cfg(target_os = "linux")]
use crate::network::send_one_by_one;

/// The UDP socket of an endpoint.
pub(super) struct Datagrams {
    socket: AsyncFd<UdpSocket>,
    write_readiness: Mutex<WriteReadiness>,
    #[cfg(target_os = "linux")]
    batch: Mutex<ReceivedBatch>,
}

/// A duplicate of the socket's file descriptor, used to wait until the socket is writable. The duplicate is
/// created in advance, because the process might later run out of file descriptors.
///
/// The duplicate moves between the two fields. Both are `None` only if a registration has failed, and the socket
/// then always counts as writable.
struct WriteReadiness {
    /// The duplicate, while no task is waiting.
    unregistered: Option<UdpSocket>,
    /// The duplicate, while a task is waiting.
    registered: Option<AsyncFd<UdpSocket>>,
}

/// Registers a socket with tokio's reactor.
#[allow(
    deprecated,
    reason = "the replacement is unsafe because a descriptor could change, which a socket's cannot"
)]
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl Datagrams {
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let duplicate = socket.try_clone()?;
        let write_readiness = WriteReadiness { unregistered: Some(duplicate), registered: None };
        Ok(Self {
            #[cfg(target_os = "linux")]
            batch: Mutex::new(ReceivedBatch::new(&socket)),
            socket: register(socket, Interest::READABLE)?,
            write_readiness: Mutex::new(write_readiness),
        })
    }

    pub(super) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        #[cfg(target_os = "linux")]
        if self.batch().has_remaining() {
            return Poll::Ready(Ok(()));
        }
        self.socket.poll_read_ready(cx).map_ok(|_guard| ())
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.try_io(Interest::READABLE, |socket| socket.recv_from(buf))
    }

    #[cfg(target_os = "linux")]
    pub(super) fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut batch = self.batch();
        if let Some((len, from)) = batch.next(buf) {
            return Ok((len, from));
        }
        self.socket.try_io(Interest::READABLE, |socket| batch.receive(socket, buf))
    }

    #[cfg(target_os = "linux")]
    fn batch(&self) -> MutexGuard<'_, ReceivedBatch> {
        lock(&self.batch)
    }

    /// Sends the consecutive datagrams in a buffer with one system call. Falls back to individual sends if
    /// that fails.
    #[cfg(target_os = "linux")]
    pub(super) fn try_send_many(&self, datagrams: &[u8], len: usize, to: SocketAddr) -> io::Result<usize> {
        let has_several_datagrams = datagrams.len() > len;
        if has_several_datagrams {
            match offload::send(self.socket.get_ref(), datagrams, len, to) {
                Ok(()) => return Ok(datagrams.len().div_ceil(len)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
                // The path or the device may not support segmentation.
                Err(_) => {}
            }
        }
        send_one_by_one(datagrams, len, |datagram| self.try_send(datagram, to))
    }

    pub(super) fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.socket.get_ref().send_to(datagram, to)?;
        Ok(())
    }

    pub(super) fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut readiness = lock(&self.write_readiness);
        if let Some(socket) = readiness.unregistered.take() {
            readiness.registered = register(socket, Interest::WRITABLE).ok();
        }

        // An error is reported by the next attempt to send.
        if let Some(socket) = &readiness.registered {
            let _ = ready!(socket.poll_write_ready(cx));
        }

        // The wait is over, so further sends must not cause wake-ups.
        readiness.unregistered = readiness.registered.take().map(AsyncFd::into_inner);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    fn bind() -> (Datagrams, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("bind failed");
        socket.set_nonblocking(true).expect("set_nonblocking failed");
        let addr = socket.local_addr().expect("local_addr failed");
        (Datagrams::new(socket).expect("registering the socket failed"), addr)
    }

    #[cfg(target_os = "linux")]
    #[actix_rt::test]
    async fn batched_datagrams_are_received_individually() {
        let (sender, from) = bind();
        let (receiver, to) = bind();
        let sent: Vec<u8> = (0..=9).flat_map(|n| vec![n; if n == 9 { 7 } else { 1000 }]).collect();
        assert_eq!(sender.try_send_many(&sent, 1000, to).expect("send failed"), 10);
        assert_eq!(sender.try_send_many(b"alone", 5, to).expect("send failed"), 1);

        // Read alternately into a buffer that truncates the datagram and one that holds a whole batch.
        let mut large = vec![0; 1 << 16];
        let mut small = vec![0; 300];
        let mut received_datagrams = Vec::new();
        while received_datagrams.len() < 11 {
            poll_fn(|cx| receiver.poll_readable(cx)).await.expect("poll failed");
            let buf = if received_datagrams.len() % 2 == 0 { &mut small } else { &mut large };
            match receiver.try_recv(buf) {
                Ok((len, source)) => received_datagrams.push((buf[0], buf[len - 1], len, source)),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
        }

        let mut expected: Vec<_> =
            (0..9).map(|n| (n, n, if n % 2 == 0 { 300 } else { 1000 }, from)).collect();
        expected.extend([(9, 9, 7, from), (b'a', b'e', 5, from)]);
        assert_eq!(received_datagrams, expected);
        assert!(receiver.try_recv(&mut large).is_err() && !receiver.batch().has_remaining());
    }

    /// This test does not cover a full send buffer, because a loopback socket is always writable.
    #[actix_rt::test]
    async fn udp_socket_registers_for_writability_only_while_a_task_waits() {
        let (sender, from) = bind();
        let (receiver, to) = bind();
        poll_fn(|cx| sender.poll_writable(cx)).await;
        assert!(sender.write_readiness.lock().expect("lock poisoned").registered.is_none());

        sender.try_send(b"x", to).expect("send failed");
        let read = async {
            let mut buf = [0; 9];
            loop {
                poll_fn(|cx| receiver.poll_readable(cx)).await.expect("poll failed");
                match receiver.try_recv(&mut buf) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => return (read.expect("receive failed"), buf[0]),
                }
            }
        };
        assert_eq!(tokio::time::timeout(Duration::from_secs(5), read).await, Ok(((1, from), b'x')));
    }
}
