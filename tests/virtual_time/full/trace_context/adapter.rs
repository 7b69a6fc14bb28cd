use actix_memberlist::{IncomingTrace, SpanRelation, TraceContext, TraceHook};
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

pub struct OpenTelemetryHook;

impl TraceHook for OpenTelemetryHook {
    fn inject(&self) -> Option<TraceContext> {
        let context = Span::current().context();
        let span = context.span();
        let ids = span.span_context();
        TraceContext::new(ids.trace_id().to_bytes(), ids.span_id().to_bytes(), ids.trace_flags().to_u8())
    }

    fn extract(&self, trace: &IncomingTrace<'_>) -> Span {
        let span = tracing::info_span!(
            parent: None,
            "message",
            otel.name = trace.kind,
            otel.kind = if trace.is_request { "server" } else { "consumer" },
            messaging.destination.name = trace.name,
            node = trace.node.name(),
        );
        let sender = SpanContext::new(
            TraceId::from_bytes(trace.context.trace_id()),
            SpanId::from_bytes(trace.context.span_id()),
            TraceFlags::new(trace.context.flags()),
            true,
            TraceState::NONE,
        );
        match trace.relation {
            SpanRelation::Child => {
                // This fails only if the subscriber has no OpenTelemetry layer, or filters the span out.
                let _ = span.set_parent(opentelemetry::Context::new().with_remote_span_context(sender));
            }
            SpanRelation::Link => span.add_link(sender),
        }
        span
    }
}
