//! Calls the application's [`TraceHook`](crate::TraceHook), and catches any panic in the hook.

use std::sync::Arc;

use memberlist_protocol::trace_context::TraceContext;

use super::{Core, LogLine, log, logs};
use crate::public_types::Sender;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::trace_hook::{IncomingTrace, SpanRelation};
use crate::supervisor::catch;

/// The attributes of the tracing spans that are created for one message handler.
pub(crate) struct SpanLabel {
    pub(crate) kind: &'static str,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) relation: SpanRelation,
}

impl SpanLabel {
    pub(crate) fn child(kind: &'static str, name: Option<Arc<str>>) -> Self {
        Self { kind, name, relation: SpanRelation::Child }
    }
}

impl Core {
    /// Returns the current trace context, as reported by the application's trace hook. Returns `None` if no
    /// hook is installed. Also returns `None` if the hook reports no context or panics.
    #[inline]
    pub(crate) fn inject_trace(&self) -> Option<TraceContext> {
        let hook = self.trace_hook.as_ref()?;
        self.catch_hook_panic(|| hook.inject()).flatten()
    }

    /// Creates the tracing span for an incoming message, using the trace context `context` that arrived with
    /// the message.
    pub(crate) fn extract_trace(
        &self,
        context: TraceContext,
        label: &SpanLabel,
        from: &Sender,
        is_request: bool,
    ) -> HandlerSpan {
        let Some(hook) = &self.trace_hook else { return HandlerSpan::NONE };

        let span = self.catch_hook_panic(|| {
            let local_id = self.view.borrow().local().id.clone();
            // A linked span starts a new trace, which would discard the sender's decision not to sample. An unsampled
            // message therefore always gets a child span.
            let relation = if context.is_sampled() { label.relation } else { SpanRelation::Child };
            hook.extract(&IncomingTrace {
                context,
                relation,
                kind: label.kind,
                name: label.name.as_deref(),
                is_request,
                from: from.id(),
                node: &local_id,
            })
        });
        span.map_or(HandlerSpan::NONE, HandlerSpan::new)
    }

    /// Returns the result of `call`, or logs its panic and returns `None`.
    #[inline]
    fn catch_hook_panic<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        match catch(call) {
            Ok(result) => Some(result),
            Err(panic) => {
                self.log_hook_panic(&panic);
                None
            }
        }
    }

    #[cold]
    fn log_hook_panic(&self, panic: &str) {
        // The panic may have come from the application's `tracing` subscriber.
        let _ = catch(|| {
            let panic = logs::text(panic);
            log!(self, LogLine::TraceHookPanicked, warn, %panic, "trace hook panicked; message is not traced");
        });
    }
}
