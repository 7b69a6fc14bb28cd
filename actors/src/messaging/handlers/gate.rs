//! Flow control for a handler that has no queue in this crate.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;

use memberlist_protocol::internal::lock;

/// While the gate of a handler is closed, each peer that sends it a message is asked to pause. Messages that are
/// already in flight still arrive.
#[derive(Debug, Default)]
pub struct FlowGate {
    /// Changes only while `waiting` is locked.
    is_closed: AtomicBool,
    /// The tasks of the connections whose peers have paused.
    waiting: Mutex<Vec<Waker>>,
}

impl FlowGate {
    /// Returns whether peers are asked to pause.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Closes or opens the gate.
    pub fn set_closed(&self, is_closed: bool) {
        let mut waiting = lock(&self.waiting);
        self.is_closed.store(is_closed, Relaxed);
        let wakers = if is_closed { Vec::new() } else { std::mem::take(&mut *waiting) };
        drop(waiting);

        for waker in wakers {
            waker.wake();
        }
    }

    /// Returns whether the gate is open. If not, `waker` is woken when the gate opens.
    pub(super) fn poll_open(&self, waker: &Waker) -> bool {
        let mut waiting = lock(&self.waiting);
        if !self.is_closed() {
            return true;
        }

        let is_registered = waiting.iter().any(|registered| registered.will_wake(waker));
        if !is_registered {
            waiting.push(waker.clone());
        }
        false
    }
}
