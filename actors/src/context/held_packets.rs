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

/// An encoded packet that is waiting for a retry. `report` is the sequence number of the ping in the packet,
/// if any.
pub(crate) struct HeldPacket {
    pub(crate) to: SocketAddr,
    pub(crate) bytes: Bytes,
    pub(crate) report: Option<u32>,
}

/// The queue of packets that are waiting for a retry. It also records whether the socket is blocked.
#[derive(Default)]
pub(crate) struct HeldPackets {
    blocked: bool,
    held: VecDeque<HeldPacket>,
    /// Wakes Transport, which waits for the socket to become writable.
    waker: Option<Waker>,
}

impl HeldPackets {
    /// Returns whether the socket is believed to be writable. If not, the task is woken when the socket
    /// becomes writable.
    pub(crate) fn is_open(&mut self, endpoint: &dyn Endpoint, cx: &mut Context<'_>) -> bool {
        self.blocked = self.blocked && endpoint.poll_writable(cx).is_pending();
        keep_waker(&mut self.waker, cx.waker());
        !self.blocked
    }

    /// Returns whether the last send would have blocked.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Returns whether any packets are queued.
    pub(crate) fn holds(&self) -> bool {
        !self.held.is_empty()
    }

    /// Queues a packet. Returns false if the queue is full.
    pub(crate) fn hold(&mut self, held: HeldPacket) -> bool {
        let has_room = self.held.len() < MAX_HELD;
        if has_room {
            self.held.push_back(held);
        }
        has_room
    }

    /// Takes the next packet, unless the socket is blocked.
    pub(crate) fn next(&mut self) -> Option<HeldPacket> {
        if self.blocked { None } else { self.held.pop_front() }
    }

    /// Puts a packet back at the front of the queue after it could not be sent.
    pub(crate) fn put_back(&mut self, held: HeldPacket) {
        self.held.push_front(held);
    }

    /// Marks the socket as blocked, and wakes Transport to wait until it is writable.
    pub(crate) fn block(&mut self) {
        if !std::mem::replace(&mut self.blocked, true)
            && let Some(transport) = &self.waker
        {
            transport.wake_by_ref();
        }
    }
}
