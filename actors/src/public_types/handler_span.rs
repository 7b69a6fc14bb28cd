//! Passes the span of a received message to the handler's mailbox.
//!
//! `Recipient::send` has no parameter for a span. However, that method packs the message into an envelope on
//! the calling thread, so this library's mailboxes can read the span from a thread-local variable. The sender
//! [*offers*](HandlerSpan::offer) the span in that variable for the duration of the call.

use std::cell::RefCell;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use tracing::Span;

thread_local! {
    static OFFERED: RefCell<HandlerSpan> = const { RefCell::new(HandlerSpan::NONE) };
}

/// An optional tracing span for a message. This wrapper occupies only one word in message queues. It is also
/// `UnwindSafe`, so public types that contain a span keep that property.
#[derive(Clone)]
pub(crate) struct HandlerSpan(Option<Arc<AssertUnwindSafe<Span>>>);

impl HandlerSpan {
    pub(crate) const NONE: Self = Self(None);

    pub(crate) fn new(span: Span) -> Self {
        if span.is_disabled() {
            return Self::NONE;
        }
        Self(Some(Arc::new(AssertUnwindSafe(span))))
    }

    /// Returns the tracing span of the message that this thread is currently sending to a mailbox. The span
    /// is read from a thread-local variable.
    pub(crate) fn offered() -> Self {
        OFFERED.try_with(|offered| offered.borrow().clone()).unwrap_or(Self::NONE)
    }

    pub(crate) fn get(&self) -> Option<&Span> {
        let AssertUnwindSafe(span) = self.0.as_deref()?;
        Some(span)
    }

    pub(crate) fn to_span(&self) -> Span {
        self.get().cloned().unwrap_or_else(Span::none)
    }

    /// Stores this span in a thread-local, so that [`offered`](Self::offered) returns it until the returned
    /// guard is dropped. Does nothing if there is no span.
    #[inline]
    pub(crate) fn offer(&self) -> Option<Offer> {
        if self.0.is_some() { Some(self.replace_offered()) } else { None }
    }

    #[inline(never)]
    fn replace_offered(&self) -> Offer {
        let previous = OFFERED.replace(self.clone());
        Offer { previous }
    }
}

/// The span of a message that is passed to its recipients later, or on another thread.
#[derive(Clone, Debug)]
pub struct SavedSpan(HandlerSpan);

impl SavedSpan {
    /// Returns the span of the message that this thread is handling in place, which means without a mailbox.
    pub fn current() -> Self {
        Self(HandlerSpan::offered())
    }

    /// Calls `send`, whose messages then carry this span.
    #[inline]
    pub fn in_scope(&self, send: impl FnOnce()) {
        let _offer = self.0.offer();
        send();
    }
}

/// A guard that restores the previous value of the thread-local span when it is dropped.
pub(crate) struct Offer {
    previous: HandlerSpan,
}

impl Drop for Offer {
    fn drop(&mut self) {
        let previous = std::mem::replace(&mut self.previous, HandlerSpan::NONE);
        OFFERED.replace(previous);
    }
}

impl fmt::Debug for HandlerSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// All spans compare equal, so that a span does not affect the equality of the request that contains it.
impl PartialEq for HandlerSpan {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for HandlerSpan {}
