//! The hook that connects a node to the application's distributed tracing.

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use tracing::Span;

/// Converts between `tracing` spans and the [`TraceContext`] that messages carry. Install it with
/// [`ClusterBuilder::trace_hook`](crate::ClusterBuilder::trace_hook). The manual's page `docs/operations/tracing.md` has
/// an implementation for OpenTelemetry.
///
/// Keyed actors and handlers created with [`handler_fn`](crate::handler_fn) run inside the span of the
/// message that they handle. An ordinary actor does so only if it is addressed through a
/// [`TracedAddr`](crate::TracedAddr).
///
/// A request to a keyed actor has one span for each attempt that reaches a host. Starting an actor and handing off its
/// state are not part of any request's trace. Retained messages that a topic replays to a new subscriber have no span.
///
/// Neither method may block. If a method panics, the node logs the panic and delivers the message without a
/// trace.
#[doc(alias = "propagator", alias = "opentelemetry")]
pub trait TraceHook: Send + Sync + 'static {
    /// Returns the context of the current span, or `None` outside of a trace. Called by the sender of each message.
    fn inject(&self) -> Option<TraceContext>;

    /// Creates the span in which a message is handled. Called for each message that carries a trace
    /// context, on the thread that has read the message. That is often the node's thread.
    ///
    /// Create the span with `parent: None`, so that it does not inherit a span that is current on that
    /// thread. The span includes the time that the message waits for its handler.
    fn extract(&self, trace: &IncomingTrace<'_>) -> Span;
}

/// Describes a received message that has a trace context.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct IncomingTrace<'a> {
    /// The context of the sender's span.
    pub context: TraceContext,
    /// How the new span relates to the sender's span.
    pub relation: SpanRelation,
    /// The [`KIND`](crate::PeerMessage::KIND) of the message.
    pub kind: &'static str,
    /// The name of the topic or registered actor to which the message was addressed, if any.
    pub name: Option<&'a str>,
    /// Whether the sender waits for a response.
    pub is_request: bool,
    /// The sending node, unless its address could not be verified.
    pub from: Option<&'a NodeId>,
    /// The receiving node.
    pub node: &'a NodeId,
}

/// The relation of a handler's span to the sender's span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanRelation {
    /// The span continues the sender's trace.
    Child,
    /// The handler's span starts a new trace, and has a link to the sender's span. The receiver's sampler decides
    /// whether to sample the new trace.
    ///
    /// Topic messages use this relation if the sender's trace is sampled. Otherwise they use `Child`, because
    /// starting a new trace would discard the sampling decision.
    Link,
}
