//! Captures the traffic of an in-memory network, so that a test can replay it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use memberlist_protocol::internal::{SortedMap, lock};

use super::state::Route;
use super::stream::{Side, SocketId};

/// Maximum number of bytes that a tap stores. Further traffic is only counted.
const MAX_CAPTURED_BYTES: usize = 256 << 20;

/// A capture of a network's traffic. Clones share the same capture.
#[derive(Clone, Debug, Default)]
pub struct Tap(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    datagrams: Vec<TappedDatagram>,
    streams: SortedMap<u64, TappedStream>,
    captured_bytes: usize,
    /// The number of datagrams and stream chunks that did not fit.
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
        let mut bytes = Vec::new();
        for (is_from_dialler, chunk) in &self.said {
            if *is_from_dialler == dialled {
                bytes.extend_from_slice(chunk);
            }
        }
        bytes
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

    pub(super) fn record_datagram(&self, Route { from, to }: Route, datagram: &[u8]) {
        let mut recording = self.lock();
        if !recording.try_reserve(datagram.len()) {
            return;
        }
        let bytes = Bytes::copy_from_slice(datagram);
        recording.datagrams.push(TappedDatagram { from, to, bytes });
    }

    pub(super) fn record_stream(&self, stream_id: u64, Route { from, to }: Route) {
        self.lock().streams.insert(stream_id, TappedStream { from, to, said: Vec::new() });
    }

    pub(super) fn record_chunk(&self, writer: SocketId, chunk: &[u8]) {
        let mut recording = self.lock();
        if !recording.try_reserve(chunk.len()) {
            return;
        }
        // The stream is unknown if it was opened before the tap was installed.
        let Some(stream) = recording.streams.get_mut(&writer.stream_id) else { return };
        let is_from_dialler = writer.side == Side::Dialler;
        stream.said.push((is_from_dialler, Bytes::copy_from_slice(chunk)));
    }
}

impl Recording {
    /// Accounts for `len` more bytes. If they do not fit, counts a miss and returns false.
    fn try_reserve(&mut self, len: usize) -> bool {
        if self.captured_bytes + len > MAX_CAPTURED_BYTES {
            self.missed += 1;
            return false;
        }
        self.captured_bytes += len;
        true
    }
}
