//! Transfers messages to a handler on another thread.
//!
//! Each transfer must wake the other thread and share memory with it, which costs more than handling a small
//! message. Messages are therefore transferred in batches.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use super::queue::{Handled, HandlerItem, HandlerQueue, PAUSE_BYTES, PumpSource, drop_all};
use crate::runtime::inbox::keep_waker;

/// Maximum number of messages in transit between the threads.
const MAX_BATCH: usize = 256;

struct PumpChannelState<T> {
    items: VecDeque<HandlerItem<T>>,
    bytes: usize,
    /// Whether the sending end, `Feeder`, has closed the channel.
    closed: bool,
    /// Whether the pump task, which is the receiving end of the channel, has ended.
    gone: bool,
    pump: Option<Waker>,
    feeder: Option<Waker>,
}

/// A channel that carries messages from the node's thread to a pump on another thread. The pump is the task
/// that feeds the messages to their handler.
pub(super) struct PumpChannel<T>(Mutex<PumpChannelState<T>>);

impl<T: Handled> PumpChannel<T> {
    pub(super) fn new() -> Arc<Self> {
        let (items, bytes, closed, gone, pump, feeder) = (VecDeque::new(), 0, false, false, None, None);
        Arc::new(Self(Mutex::new(PumpChannelState { items, bytes, closed, gone, pump, feeder })))
    }

    fn lock(&self) -> MutexGuard<'_, PumpChannelState<T>> {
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

impl<T: Handled> PumpSource<T> for PumpChannel<T> {
    fn take(&self, taken: &mut VecDeque<HandlerItem<T>>, max: usize, mut bytes: usize) -> usize {
        let mut state = self.lock();
        let count = taken.len();
        while taken.len() < count + max
            && let Some(len) = state.items.front().map(|item| item.len)
            && (bytes == 0 || bytes + len <= PAUSE_BYTES)
            && let Some(item) = state.items.pop_front()
        {
            bytes += len;
            state.bytes -= len;
            taken.push_back(item);
        }
        let feeder = if state.items.len() <= MAX_BATCH / 2 { state.feeder.take() } else { None };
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
            // The message arrived after the pump last checked.
            Some(item) if bytes == 0 || bytes + item.len <= PAUSE_BYTES => cx.waker().wake_by_ref(),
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

/// The sending end of a [`PumpChannel`]. It runs on the node's thread, which owns the handler's queue.
pub(super) struct Feeder<T: Handled> {
    pub(super) queue: Rc<HandlerQueue<T>>,
    pub(super) channel: Arc<PumpChannel<T>>,
}

impl<T: Handled> Feeder<T> {
    /// Moves messages from the queue into the channel. Returns `Ready` when the pump has ended.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.channel.lock();
        if state.gone {
            return Poll::Ready(());
        }
        let (before, free, bytes) = (state.items.len(), MAX_BATCH - state.items.len(), state.bytes);
        state.bytes = self.queue.take(&mut state.items, free, bytes);
        let pump = if state.items.len() > before { state.pump.take() } else { None };
        keep_waker(&mut state.feeder, cx.waker());
        drop(state);
        pump.into_iter().for_each(Waker::wake);
        if self.queue.is_done(0, cx) {
            self.channel.close();
        }
        Poll::Pending
    }
}

impl<T: Handled> Drop for Feeder<T> {
    fn drop(&mut self) {
        self.channel.close();
    }
}
