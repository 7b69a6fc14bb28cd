//! Captures the traffic of an in-memory network, so that a test can replay it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use memberlist_protocol::internal::{SortedMap, lock};

/// Maximum number of bytes that a tap stores. Further traffic is only counted.
const MAX_CAPTURED_BYTES: usize = 256 << 20;

/// A capture of a network's traffic. Clones share the same capture.
#[derive(Clone, Debug, Default)]
pub struct Tap(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    datagrams: Vec<TappedDatagram>,
    streams: SortedMap<u64, TappedStream>,
    bytes: usize,
    missed: u64,
}

/// A captured datagram. It was sent, but may not have arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedDatagram {
    /// The sender's address.
    pub from: SocketAddr,
    /// The receiver's address.
    pub to: SocketAddr,
    /// The payload.
    pub bytes: Bytes,
}

/// A stream, captured from its first byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedStream {
    /// The bound address of the dialler.
    pub from: SocketAddr,
    /// The address that was dialled.
    pub to: SocketAddr,
    /// The chunks written to the stream, in order. The `bool` is true if the chunk was written by the side
    /// that opened the stream.
    pub said: Vec<(bool, Bytes)>,
}

impl TappedStream {
    /// Returns all bytes written by the dialler if `dialled` is true, or by the acceptor otherwise.
    #[must_use]
    pub fn of(&self, dialled: bool) -> Vec<u8> {
        self.said.iter().filter(|(by, _)| *by == dialled).flat_map(|(_, bytes)| bytes.to_vec()).collect()
    }
}

impl Tap {
    fn lock(&self) -> MutexGuard<'_, Recording> {
        lock(&self.0)
    }

    /// Returns the captured datagrams, in the order in which they were sent.
    #[must_use]
    pub fn datagrams(&self) -> Vec<TappedDatagram> {
        self.lock().datagrams.clone()
    }

    /// Returns the captured streams, in the order in which they were dialled.
    #[must_use]
    pub fn streams(&self) -> Vec<TappedStream> {
        self.lock().streams.values().cloned().collect()
    }

    /// Returns the number of datagrams and stream chunks that were not captured because the tap was full.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.lock().missed
    }

    pub(super) fn datagram(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let mut recording = self.lock();
        if recording.reserve(bytes) {
            let bytes = Bytes::copy_from_slice(bytes);
            recording.datagrams.push(TappedDatagram { from, to, bytes });
        }
    }

    pub(super) fn dialled(&self, stream: u64, from: SocketAddr, to: SocketAddr) {
        self.lock().streams.insert(stream, TappedStream { from, to, said: Vec::new() });
    }

    pub(super) fn said(&self, stream: u64, side: usize, bytes: &[u8]) {
        let mut recording = self.lock();
        if recording.reserve(bytes)
            && let Some(stream) = recording.streams.get_mut(&stream)
        {
            stream.said.push((side == 0, Bytes::copy_from_slice(bytes)));
        }
    }
}

impl Recording {
    fn reserve(&mut self, bytes: &[u8]) -> bool {
        let reserve = self.bytes + bytes.len() <= MAX_CAPTURED_BYTES;
        if reserve {
            self.bytes += bytes.len();
        } else {
            self.missed += 1;
        }
        reserve
    }
}
