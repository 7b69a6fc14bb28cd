//! Distributed tracing, as an in-memory OpenTelemetry exporter sees it.

/// The adapter that `docs/operations/tracing.md` shows.
mod adapter;
mod cost;
mod messages;
mod services;

use std::time::Duration;

use actix::Message;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Peer, PeerMessage, TraceContext, TraceHook};
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::layer::SubscriberExt;

use self::adapter::OpenTelemetryHook;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Enough virtual time for messages to arrive and for their spans to close.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// More than `Config::max_ordered_size`, so the message uses the bulk connection.
const LARGE: usize = 200_000;

/// Asks for the `traceparent` of the span in which the handler runs. The string is padding.
#[derive(Clone, Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<String>")]
struct Probe(String);

/// A message without a response. The string is padding.
#[derive(Clone, Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "trace_context.Note/1")]
struct Note(String);

fn current_traceparent() -> Option<String> {
    OpenTelemetryHook.inject().map(|context| context.to_string())
}

/// Records a span named `work` below the current span.
fn work() {
    drop(tracing::info_span!("work"));
}

/// Returns a span named `caller` that starts a new trace.
fn caller() -> Span {
    tracing::info_span!(parent: None, "caller")
}

/// Returns a span that continues the trace of a `traceparent` header, as HTTP middleware does.
fn continue_trace(name: &str, traceparent: &str) -> Span {
    use opentelemetry::propagation::TextMapPropagator;
    let headers = std::collections::HashMap::from([("traceparent".to_owned(), traceparent.to_owned())]);
    let span = tracing::info_span!(parent: None, "request", otel.name = name);
    span.set_parent(opentelemetry_sdk::propagation::TraceContextPropagator::new().extract(&headers)).unwrap();
    span
}

fn context_of(span: &Span) -> TraceContext {
    span.in_scope(|| OpenTelemetryHook.inject()).unwrap()
}

fn peer(from: &Cluster, to: &Cluster) -> Peer {
    from.peer(&to.view().local().id).unwrap()
}

/// The exported spans of one test.
struct Traces {
    exporter: InMemorySpanExporter,
    dispatch: Dispatch,
    _provider: SdkTracerProvider,
}

impl Traces {
    fn new() -> Self {
        let exporter = InMemorySpanExporter::default();
        let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        let dispatch = Dispatch::new(tracing_subscriber::registry().with(LevelFilter::INFO).with(layer));
        Self { exporter, dispatch, _provider: provider }
    }

    fn all(&self) -> Vec<SpanData> {
        self.exporter.get_finished_spans().unwrap()
    }

    fn named(&self, name: &str) -> Vec<SpanData> {
        self.all().into_iter().filter(|span| span.name == name).collect()
    }

    /// Returns the names from the root of the trace down to `span`, each with its node if it has one.
    fn path(&self, span: &SpanData) -> String {
        let name = match attribute(span, "node") {
            Some(node) => format!("{}@{node}", span.name),
            None => span.name.to_string(),
        };
        let is_parent = |other: &SpanData| {
            other.span_context.span_id() == span.parent_span_id
                && other.span_context.trace_id() == span.span_context.trace_id()
        };
        match self.all().into_iter().find(is_parent) {
            Some(parent) => format!("{} > {name}", self.path(&parent)),
            None => name,
        }
    }

    /// Returns the sorted paths of all `work` spans, and forgets all spans.
    fn take_work(&self) -> Vec<String> {
        let mut paths: Vec<_> = self.named("work").iter().map(|span| self.path(span)).collect();
        paths.sort();
        self.exporter.reset();
        paths
    }
}

fn attribute(span: &SpanData, key: &str) -> Option<String> {
    span.attributes.iter().find(|pair| pair.key.as_str() == key).map(|pair| pair.value.to_string())
}

/// Returns how [`Traces::path`] shows the span of a message on a node.
fn hop<M: PeerMessage>(node: &Cluster) -> String {
    format!("{}@{}", M::KIND, node.view().local().id.name())
}

/// Runs a test in virtual time. Its nodes have the adapter as their hook.
fn traced(test: impl AsyncFnOnce(TestCluster, &Traces)) {
    let traces = Traces::new();
    let _default = tracing::dispatcher::set_default(&traces.dispatch);
    TestCluster::run(1, async |cluster| {
        cluster.configure(|builder| builder.trace_hook(OpenTelemetryHook));
        test(cluster, &traces).await;
    });
}

/// Starts nodes without an application, and waits until they know each other.
async fn start_nodes<const N: usize>(cluster: &TestCluster) -> [Cluster; N] {
    let first = cluster.replicas().len();
    cluster.start(N, async |_| ()).await;
    cluster.run_for(SETTLE_TIME).await;
    std::array::from_fn(|i| cluster.node(first + i))
}
