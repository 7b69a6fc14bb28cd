//! The retry queue for packets of the membership that the network did not take.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::{Context, Waker};

use bytes::Bytes;

use crate::network::Endpoint;
use crate::runtime::inbox::keep_waker;

/// The most packets that wait: those of a few rounds, since older ones say nothing new.
const MAX_HELD: usize = 64;

/// A complete packet that waits to be sent again. `report` is the sequence number of the ping in
/// it.
pub(crate) struct HeldPacket {
    pub(crate) to: SocketAddr,
    pub(crate) bytes: Bytes,
    pub(crate) report: Option<u32>,
}

/// The packets that wait, and whether the network takes any.
#[derive(Default)]
pub(crate) struct HeldPackets {
    blocked: bool,
    held: VecDeque<HeldPacket>,
    /// The waker of Transport, which watches for the network to take packets again.
    waker: Option<Waker>,
}

impl HeldPackets {
    /// Whether the network takes packets, as far as is known. If not, the waker is called once it does.
    pub(crate) fn is_open(&mut self, endpoint: &dyn Endpoint, cx: &mut Context<'_>) -> bool {
        self.blocked = self.blocked && endpoint.poll_writable(cx).is_pending();
        keep_waker(&mut self.waker, cx.waker());
        !self.blocked
    }

    /// Whether the network has refused the last packet.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether packets wait.
    pub(crate) fn holds(&self) -> bool {
        !self.held.is_empty()
    }

    /// Holds a packet. Returns false if there is no room for it.
    pub(crate) fn hold(&mut self, held: HeldPacket) -> bool {
        let has_room = self.held.len() < MAX_HELD;
        if has_room {
            self.held.push_back(held);
        }
        has_room
    }

    /// The next packet that may leave.
    pub(crate) fn next(&mut self) -> Option<HeldPacket> {
        if self.blocked { None } else { self.held.pop_front() }
    }

    /// Puts a packet back in front that the network did not take after all.
    pub(crate) fn put_back(&mut self, held: HeldPacket) {
        self.held.push_front(held);
    }

    /// Notes that the network takes no more, and wakes Transport to watch for it.
    pub(crate) fn block(&mut self) {
        if !std::mem::replace(&mut self.blocked, true)
            && let Some(transport) = &self.waker
        {
            transport.wake_by_ref();
        }
    }
}
