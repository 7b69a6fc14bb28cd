//! A recording of the traffic of a network in memory, which a test can replay.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The most bytes that a tap keeps; later traffic is only counted.
const MAX_KEPT: usize = 256 << 20;

/// A recording of a network's traffic. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Tap(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    datagrams: Vec<TappedDatagram>,
    streams: BTreeMap<u64, TappedStream>,
    bytes: usize,
    left_out: u64,
}

/// A datagram that was sent, whether or not it has arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedDatagram {
    /// The sender's address.
    pub from: SocketAddr,
    /// The receiver's address.
    pub to: SocketAddr,
    /// Its content.
    pub bytes: Bytes,
}

/// A stream, from its first byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedStream {
    /// The address bound by the dialling side.
    pub from: SocketAddr,
    /// The address dialled.
    pub to: SocketAddr,
    /// The pieces written to it, in order, and whether the dialling side has written each.
    pub said: Vec<(bool, Bytes)>,
}

impl TappedStream {
    /// All bytes of one side: the dialling one, or the other.
    #[must_use]
    pub fn of(&self, dialled: bool) -> Vec<u8> {
        self.said.iter().filter(|(by, _)| *by == dialled).flat_map(|(_, bytes)| bytes.to_vec()).collect()
    }
}

impl Tap {
    fn lock(&self) -> MutexGuard<'_, Recording> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Each datagram so far, in the order in which they were sent.
    #[must_use]
    pub fn datagrams(&self) -> Vec<TappedDatagram> {
        self.lock().datagrams.clone()
    }

    /// Each stream so far, in the order in which they were dialled.
    #[must_use]
    pub fn streams(&self) -> Vec<TappedStream> {
        self.lock().streams.values().cloned().collect()
    }

    /// Datagrams and pieces of streams for which there was no room.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.lock().left_out
    }

    pub(super) fn datagram(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let mut kept = self.lock();
        if kept.takes(bytes) {
            let bytes = Bytes::copy_from_slice(bytes);
            kept.datagrams.push(TappedDatagram { from, to, bytes });
        }
    }

    pub(super) fn dialled(&self, stream: u64, from: SocketAddr, to: SocketAddr) {
        self.lock().streams.insert(stream, TappedStream { from, to, said: Vec::new() });
    }

    pub(super) fn said(&self, stream: u64, side: usize, bytes: &[u8]) {
        let mut kept = self.lock();
        if kept.takes(bytes)
            && let Some(stream) = kept.streams.get_mut(&stream)
        {
            stream.said.push((side == 0, Bytes::copy_from_slice(bytes)));
        }
    }
}

impl Recording {
    fn takes(&mut self, bytes: &[u8]) -> bool {
        let takes = self.bytes + bytes.len() <= MAX_KEPT;
        if takes {
            self.bytes += bytes.len();
        } else {
            self.left_out += 1;
        }
        takes
    }
}
