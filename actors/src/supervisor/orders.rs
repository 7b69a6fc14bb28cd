//! Restart and stop orders from the supervisor to the `Shell` that runs a child actor.
//!
//! A shell checks for orders on every poll and almost never finds any, so orders are stored in one atomic
//! variable instead of a queue.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use memberlist_protocol::internal::lock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Replace the actor with a fresh instance.
    Restart,
    /// Stop the child.
    Stop,
}

// The values of `Orders::pending`. A higher value takes precedence over a lower one.
const NONE: u8 = 0;
const RESTART: u8 = 1;
const STOP: u8 = 2;

/// The pending restart or stop order for one child actor. Repeated restart orders are merged into one, and a
/// stop order cannot be overridden.
#[derive(Debug, Default)]
struct Orders {
    pending: AtomicU8,
    /// The waker of the task that runs the child actor.
    waker: Mutex<Option<Waker>>,
}

/// Receives the supervisor's restart and stop orders in the task that runs a child actor.
#[derive(Debug)]
pub(super) struct OrderReceiver {
    orders: Arc<Orders>,
    /// A copy of the waker that is stored in `Orders`. The copy lets `poll` check whether the waker has
    /// changed without taking the lock.
    registered_waker: Option<Waker>,
}

impl OrderReceiver {
    /// Returns the pending order. A restart order is consumed, but a stop order stays. If there is no order, `waker` is
    /// woken when one arrives.
    pub(super) fn poll(&mut self, waker: &Waker) -> Poll<Order> {
        let is_registered =
            self.registered_waker.as_ref().is_some_and(|registered| registered.will_wake(waker));
        if !is_registered {
            *lock(&self.orders.waker) = Some(waker.clone());
            self.registered_waker = Some(waker.clone());
        }

        let pending = &self.orders.pending;
        match pending.load(Ordering::Acquire) {
            NONE => Poll::Pending,
            STOP => Poll::Ready(Order::Stop),
            _restart => {
                // Clear the restart order, but do not overwrite a concurrent stop order.
                let _ = pending.compare_exchange(RESTART, NONE, Ordering::AcqRel, Ordering::Acquire);
                Poll::Ready(Order::Restart)
            }
        }
    }
}

/// Sends restart and stop orders from the supervisor to a child actor. Dropping the sender stops the child,
/// so that no child runs unsupervised.
#[derive(Debug)]
pub(super) struct OrderSender {
    orders: Arc<Orders>,
}

impl OrderSender {
    pub(super) fn new() -> (Self, OrderReceiver) {
        let orders = Arc::<Orders>::default();
        let sender = Self { orders: orders.clone() };
        let receiver = OrderReceiver { orders, registered_waker: None };
        (sender, receiver)
    }

    pub(super) fn send(&self, order: Order) {
        let value = match order {
            Order::Restart => RESTART,
            Order::Stop => STOP,
        };

        // Store the order before reading the waker, so that a shell that registers later still sees the
        // order.
        self.orders.pending.fetch_max(value, Ordering::AcqRel);
        let waker = lock(&self.orders.waker).clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for OrderSender {
    fn drop(&mut self) {
        self.send(Order::Stop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_order_is_final() {
        let (sender, mut orders) = OrderSender::new();
        assert_eq!(orders.poll(Waker::noop()), Poll::Pending);
        sender.send(Order::Restart);
        assert_eq!(orders.poll(Waker::noop()), Poll::Ready(Order::Restart));
        assert_eq!(orders.poll(Waker::noop()), Poll::Pending);
        sender.send(Order::Stop);
        sender.send(Order::Restart);
        for _ in 0..2 {
            assert_eq!(orders.poll(Waker::noop()), Poll::Ready(Order::Stop));
        }
    }

    #[test]
    fn order_wakes_the_shell_that_waits_for_it() {
        struct Woken(AtomicU8);
        impl std::task::Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let woken = Arc::new(Woken(AtomicU8::new(0)));
        let (sender, mut orders) = OrderSender::new();
        for n in 1..4 {
            assert_eq!(orders.poll(&woken.clone().into()), Poll::Pending);
            sender.send(Order::Restart);
            assert_eq!(woken.0.load(Ordering::Relaxed), n);
            assert_eq!(orders.poll(&woken.clone().into()), Poll::Ready(Order::Restart));
        }
    }

    #[test]
    fn child_without_a_supervisor_stops() {
        let (sender, mut orders) = OrderSender::new();
        drop(sender);
        assert_eq!(orders.poll(Waker::noop()), Poll::Ready(Order::Stop));
    }
}
