//! The retry queue for membership packets that could not be sent because the socket would block.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::{Context, Waker};

use bytes::Bytes;

use crate::network::Endpoint;
use crate::runtime::inbox::keep_waker;

/// Maximum number of packets in the retry queue. This is enough for a few rounds of gossip and probing, and
/// older packets would be out of date anyway.
const MAX_HELD: usize = 64;

/// An encoded packet that is waiting for a retry.
pub(super) struct HeldPacket {
    pub(super) to: SocketAddr,
    pub(super) bytes: Bytes,
    /// The sequence number of the ping in the packet, if any.
    pub(super) ping_seq: Option<u32>,
}

/// The queue of packets that are waiting for a retry. It also records whether the socket is blocked.
#[derive(Default)]
pub(crate) struct HeldPackets {
    is_blocked: bool,
    packets: VecDeque<HeldPacket>,
    /// Wakes Transport, which waits for the socket to become writable.
    waker: Option<Waker>,
}

impl HeldPackets {
    /// Returns whether the socket is believed to be writable. If not, the task is woken when the socket
    /// becomes writable. The task is also woken when the socket next blocks, so that it can start waiting for it.
    pub(crate) fn poll_writable(&mut self, endpoint: &dyn Endpoint, cx: &mut Context<'_>) -> bool {
        if self.is_blocked {
            self.is_blocked = endpoint.poll_writable(cx).is_pending();
        }
        keep_waker(&mut self.waker, cx.waker());
        !self.is_blocked
    }

    /// Returns whether the last send would have blocked.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns whether any packets are queued.
    pub(crate) fn has_packets(&self) -> bool {
        !self.packets.is_empty()
    }

    /// Queues a packet. Returns false if the queue is full.
    pub(super) fn push(&mut self, packet: HeldPacket) -> bool {
        let has_room = self.packets.len() < MAX_HELD;
        if has_room {
            self.packets.push_back(packet);
        }
        has_room
    }

    /// Takes the next packet, unless the socket is blocked.
    pub(super) fn next(&mut self) -> Option<HeldPacket> {
        if self.is_blocked { None } else { self.packets.pop_front() }
    }

    /// Puts a packet back at the front of the queue after it could not be sent.
    pub(super) fn put_back(&mut self, packet: HeldPacket) {
        self.packets.push_front(packet);
    }

    /// Marks the socket as blocked, and wakes Transport to wait until it is writable.
    pub(super) fn block(&mut self) {
        if self.is_blocked {
            return;
        }
        self.is_blocked = true;
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}
