//! The transfer of messages to a handler on another thread. Many are handed over at once: to wake
//! another thread, and to share memory with it, costs more than to handle a short message.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use super::queue::{BYTES, Handled, HandlerItem, HandlerQueue, PumpSource, drop_all};
use crate::runtime::inbox::keep_waker;

/// The most messages that are handed over and not taken yet.
const BATCH: usize = 256;

struct HandoverState<T> {
    items: VecDeque<HandlerItem<T>>,
    bytes: usize,
    /// Whether no more will come.
    closed: bool,
    /// Whether the pump has ended.
    gone: bool,
    pump: Option<Waker>,
    feeder: Option<Waker>,
}

/// The messages between the node's thread and the pump of a handler elsewhere.
pub(super) struct Handover<T>(Mutex<HandoverState<T>>);

impl<T: Handled> Handover<T> {
    pub(super) fn new() -> Arc<Self> {
        let (items, bytes, closed, gone, pump, feeder) = (VecDeque::new(), 0, false, false, None, None);
        Arc::new(Self(Mutex::new(HandoverState { items, bytes, closed, gone, pump, feeder })))
    }

    fn lock(&self) -> MutexGuard<'_, HandoverState<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        let pump = state.pump.take();
        drop(state);
        pump.into_iter().for_each(Waker::wake);
    }
}

impl<T: Handled> PumpSource<T> for Handover<T> {
    fn take(&self, taken: &mut VecDeque<HandlerItem<T>>, max: usize, mut bytes: usize) -> usize {
        let mut state = self.lock();
        let count = taken.len();
        while taken.len() < count + max
            && let Some(len) = state.items.front().map(|item| item.len)
            && (bytes == 0 || bytes + len <= BYTES)
            && let Some(item) = state.items.pop_front()
        {
            bytes += len;
            state.bytes -= len;
            taken.push_back(item);
        }
        let feeder = if state.items.len() <= BATCH / 2 { state.feeder.take() } else { None };
        drop(state);
        feeder.into_iter().for_each(Waker::wake);
        bytes
    }

    fn is_done(&self, bytes: usize, cx: &Context<'_>) -> bool {
        let mut state = self.lock();
        match state.items.front() {
            None => {
                keep_waker(&mut state.pump, cx.waker());
                return state.closed;
            }
            // It has arrived since the pump last checked.
            Some(item) if bytes == 0 || bytes + item.len <= BYTES => cx.waker().wake_by_ref(),
            Some(_) => {}
        }
        false
    }

    fn abandon(&self) -> usize {
        let mut state = self.lock();
        (state.gone, state.bytes) = (true, 0);
        let (items, feeder) = (std::mem::take(&mut state.items), state.feeder.take());
        drop(state);
        feeder.into_iter().for_each(Waker::wake);
        drop_all(items.into_iter())
    }
}

/// The sending end of a handover, on the node's thread, where the handler's queue is.
pub(super) struct Feeder<T: Handled> {
    pub(super) queue: Rc<HandlerQueue<T>>,
    pub(super) handover: Arc<Handover<T>>,
}

impl<T: Handled> Feeder<T> {
    /// Hands messages over. Ends with the pump.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.handover.lock();
        if state.gone {
            return Poll::Ready(());
        }
        let (before, free, bytes) = (state.items.len(), BATCH - state.items.len(), state.bytes);
        state.bytes = self.queue.take(&mut state.items, free, bytes);
        let pump = if state.items.len() > before { state.pump.take() } else { None };
        keep_waker(&mut state.feeder, cx.waker());
        drop(state);
        pump.into_iter().for_each(Waker::wake);
        if self.queue.is_done(0, cx) {
            self.handover.close();
        }
        Poll::Pending
    }
}

impl<T: Handled> Drop for Feeder<T> {
    fn drop(&mut self) {
        self.handover.close();
    }
}
