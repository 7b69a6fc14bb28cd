//! The trace context of `ask` and `send`, with each kind of handler.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use actix::prelude::*;
use actix_memberlist::internal::{LibraryHandlers, at_handler};
use actix_memberlist::{
    IncomingTrace, Request, Select, TracedAddr, Until, concurrent_handler_fn, handler_fn,
};
use futures_util::StreamExt;
use futures_util::future::join_all;
use opentelemetry::trace::SpanKind;
use tokio::time::sleep;
use tracing::Instrument;

use super::*;

const DELAY: Duration = Duration::from_millis(5);

fn serve_functions(node: &Cluster) {
    let probe = concurrent_handler_fn(64, async |_: Probe| {
        sleep(DELAY).await;
        work();
        current_traceparent()
    });
    node.serve(probe).unwrap().detach();
    node.serve(handler_fn(async |_: Note| work())).unwrap().detach();
}

#[test]
fn manual_shows_the_tested_adapter() {
    assert!(include_str!("../../../../docs/operations/tracing.md").contains(include_str!("adapter.rs")));
}

#[test]
fn ask_and_send_continue_the_trace_for_small_large_and_local_messages() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        serve_functions(&a);
        serve_functions(&b);
        for (to, node) in [(peer(&a, &b), &b), (a.loopback(), &a)] {
            for len in [0, LARGE] {
                to.ask(&Probe("x".repeat(len)), TIMEOUT).instrument(caller()).await.unwrap();
                cluster.run_for(SETTLE_TIME).await;
                assert_eq!(traces.named(Probe::KIND)[0].span_kind, SpanKind::Server);
                assert_eq!(traces.take_work(), [format!("caller > {} > work", hop::<Probe>(node))]);

                caller().in_scope(|| to.send(&Note("x".repeat(len)))).unwrap().await.unwrap();
                cluster.run_for(SETTLE_TIME).await;
                assert_eq!(traces.named(Note::KIND)[0].span_kind, SpanKind::Consumer);
                assert_eq!(traces.take_work(), [format!("caller > {} > work", hop::<Note>(node))]);

                // The connection must not reuse the context for the next message.
                assert_eq!(to.ask(&Probe("x".repeat(len)), TIMEOUT).await, Ok(None));
                assert_eq!(traces.take_work(), ["work"]);
            }
        }
    });
}

#[test]
fn ask_all_and_send_all_create_a_child_on_each_peer() {
    traced(async |cluster, traces| {
        let [a, b, c] = start_nodes(&cluster).await;
        serve_functions(&b);
        serve_functions(&c);
        let responses = caller().in_scope(|| {
            a.send_all(Select::Others, &Note::default());
            a.ask_all(Select::Others, &Probe::default(), TIMEOUT)
        });
        assert_eq!(responses.count().await, 2);
        cluster.run_for(SETTLE_TIME).await;
        let mut expected = [hop::<Note>(&b), hop::<Note>(&c), hop::<Probe>(&b), hop::<Probe>(&c)];
        expected.sort();
        assert_eq!(traces.take_work(), expected.map(|hop| format!("caller > {hop} > work")));
    });
}

#[test]
fn recipient_of_a_peer_keeps_the_span_of_its_caller() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        serve_functions(&b);
        let recipient = peer(&a, &b).recipient::<Note>().unwrap();
        caller().in_scope(|| recipient.do_send(Note::default()));
        recipient.do_send(Note::default());
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.take_work(), [format!("caller > {} > work", hop::<Note>(&b)), "work".into()]);
    });
}

#[test]
fn saved_context_replaces_the_current_span() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        serve_functions(&b);
        let saved = caller().in_scope(|| a.trace_context());
        tracing::info_span!("other").in_scope(|| {
            for context in [saved, None] {
                drop(peer(&a, &b).with_trace_context(context).send(&Note::default()).unwrap());
            }
        });
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.take_work(), [format!("caller > {} > work", hop::<Note>(&b)), "work".into()]);
    });
}

/// An actor with one handler for each type of response.
struct Worker;

impl Actor for Worker {
    type Context = Context<Self>;
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct InActorFuture;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct InAtomicResponse;

impl Handler<Note> for Worker {
    type Result = ();

    fn handle(&mut self, _: Note, _: &mut Context<Self>) {
        work();
    }
}

impl Handler<Probe> for Worker {
    type Result = ResponseFuture<Option<String>>;

    fn handle(&mut self, _: Probe, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async {
            sleep(DELAY).await;
            work();
            current_traceparent()
        })
    }
}

impl Handler<InActorFuture> for Worker {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: InActorFuture, _: &mut Context<Self>) -> Self::Result {
        Box::pin(sleep(DELAY).into_actor(self).map(|(), _, _| work()))
    }
}

impl Handler<InAtomicResponse> for Worker {
    type Result = AtomicResponse<Self, ()>;

    fn handle(&mut self, _: InAtomicResponse, _: &mut Context<Self>) -> Self::Result {
        let future = async {
            sleep(DELAY).await;
            work();
        };
        AtomicResponse::new(Box::pin(future.in_current_span().into_actor(self)))
    }
}

impl Handler<Request<Note>> for Worker {
    type Result = ();

    fn handle(&mut self, request: Request<Note>, _: &mut Context<Self>) {
        request.span().in_scope(work);
    }
}

#[test]
fn actor_handlers_and_their_futures_run_in_the_span() {
    async fn check<M>(cluster: &TestCluster, traces: &Traces, worker: &TracedAddr<Worker>, message: M)
    where
        M: PeerMessage,
        M::Result: Send,
        Worker: Handler<M>,
    {
        let (a, b) = (cluster.node(0), cluster.node(1));
        let _serving = b.serve(worker.recipient::<M>()).unwrap();
        let to = peer(&a, &b);
        join_all([0, 1].map(|_| to.ask(&message, TIMEOUT).instrument(caller()))).await;
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.take_work(), vec![format!("caller > {} > work", hop::<M>(&b)); 2]);
    }
    traced(async |cluster, traces| {
        start_nodes::<2>(&cluster).await;
        let worker = TracedAddr::start(Worker);
        check(&cluster, traces, &worker, Note::default()).await;
        check(&cluster, traces, &worker, Probe::default()).await;
        check(&cluster, traces, &worker, InActorFuture).await;
        check(&cluster, traces, &worker, InAtomicResponse).await;
    });
}

#[test]
fn requests_and_channels_expose_the_span() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        let (recipient, mut receiver) = actix_memberlist::channel::<Note>();
        let _channel = b.serve(recipient).unwrap();
        let _requests = LibraryHandlers(&b).serve_requests_at::<Note>(1, Worker.start().recipient()).unwrap();
        for number in [0, 1] {
            caller()
                .in_scope(|| at_handler(&peer(&a, &b), number).send(&Note::default()))
                .unwrap()
                .await
                .unwrap();
        }
        receiver.recv().await.unwrap().1.span().in_scope(work);
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.take_work(), vec![format!("caller > {} > work", hop::<Note>(&b)); 2]);
    });
}

/// Sends more requests than the mailbox and the handler's window hold. Each third request has no trace.
async fn check_concurrent_requests(to: &Peer) {
    let requests = (0..300).map(|i| async move {
        let span = if i % 3 == 0 { Span::none() } else { caller() };
        let expected = (!span.is_none()).then(|| context_of(&span).trace_id());
        let seen = to.ask(&Probe::default(), TIMEOUT).instrument(span).await.unwrap();
        assert_eq!(seen.map(|header| header.parse::<TraceContext>().unwrap().trace_id()), expected, "{i}");
    });
    join_all(requests).await;
}

#[test]
fn concurrent_requests_keep_their_own_traces_across_a_reconnect() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        let _serving = b.serve(TracedAddr::start(Worker).recipient::<Probe>()).unwrap();
        let to = peer(&a, &b);
        to.ask(&Probe::default(), TIMEOUT).await.unwrap();
        let reset = async {
            sleep(Duration::from_millis(1)).await;
            cluster.network().reset_streams(cluster.replica(0).addr(), cluster.replica(1).addr());
        };
        tokio::join!(check_concurrent_requests(&to), reset);
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.named(Probe::KIND).len(), 200);
    });
}

#[test]
fn requests_are_not_children_of_the_span_that_started_the_actor() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        let lifetime = tracing::info_span!("lifetime");
        let worker = lifetime.in_scope(|| {
            let worker = TracedAddr::start(Worker);
            b.serve(worker.recipient::<Probe>()).unwrap().detach();
            worker
        });
        let to = peer(&a, &b);
        // The node and the actor share this thread, so the span is current for both of them.
        let entered = lifetime.enter();
        to.ask(&Probe::default(), TIMEOUT).instrument(caller()).await.unwrap();
        drop(entered);
        to.ask(&Probe::default(), TIMEOUT).await.unwrap();
        worker.recipient().send(Probe::default()).await.unwrap();
        caller().in_scope(|| worker.recipient().do_send(Note::default()));
        drop(lifetime);
        cluster.run_for(SETTLE_TIME).await;
        let remote = format!("caller > {} > work", hop::<Probe>(&b));
        let mut expected = [&remote, "caller > work", "work", "work"];
        expected.sort();
        assert_eq!(traces.take_work(), expected);
    });
}

#[test]
fn traced_actor_stops_with_its_last_address() {
    struct Counted(#[expect(dead_code)] Arc<()>);

    impl Actor for Counted {
        type Context = Context<Self>;
    }

    traced(async |cluster, _| {
        let alive = Arc::new(());
        let addr = TracedAddr::start(Counted(alive.clone()));
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(Arc::strong_count(&alive), 2);
        drop(addr);
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(Arc::strong_count(&alive), 1);
    });
}

#[test]
fn sampling_decision_is_kept() {
    traced(async |cluster, traces| {
        let [a, b] = start_nodes(&cluster).await;
        serve_functions(&b);
        for (flags, exported) in [("00", 0), ("01", 3)] {
            let header = format!("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-{flags}");
            let span = continue_trace("caller", &header);
            let seen = peer(&a, &b).ask(&Probe::default(), TIMEOUT).instrument(span).await.unwrap().unwrap();
            assert!(seen.starts_with(&header[..36]) && seen.ends_with(flags), "{seen}");
            cluster.run_for(SETTLE_TIME).await;
            assert_eq!(traces.all().len(), exported);
        }
        let trace_ids: BTreeSet<_> =
            traces.all().iter().map(|span| span.span_context.trace_id().to_bytes()).collect();
        assert_eq!(trace_ids.len(), 1);
    });
}

#[test]
fn panicking_hook_loses_the_trace_but_not_the_message() {
    /// Panics in the first `inject` and in the first `extract`.
    #[derive(Default)]
    struct Panicking([AtomicUsize; 2]);

    impl TraceHook for Panicking {
        fn inject(&self) -> Option<TraceContext> {
            assert!(self.0[0].fetch_add(1, Relaxed) > 0, "inject panics");
            OpenTelemetryHook.inject()
        }

        fn extract(&self, trace: &IncomingTrace<'_>) -> Span {
            assert!(self.0[1].fetch_add(1, Relaxed) > 0, "extract panics");
            OpenTelemetryHook.extract(trace)
        }
    }

    traced(async |cluster, _| {
        cluster.configure(|builder| builder.trace_hook(Panicking::default()));
        let [a, b] = start_nodes(&cluster).await;
        serve_functions(&b);
        for is_traced in [false, false, true] {
            let seen = peer(&a, &b).ask(&Probe::default(), TIMEOUT).instrument(caller()).await.unwrap();
            assert_eq!(seen.is_some(), is_traced);
        }
    });
}

#[test]
fn receiver_without_a_hook_ignores_the_context() {
    traced(async |cluster, _| {
        let [a] = start_nodes(&cluster).await;
        cluster.configure(|builder| builder);
        let [b] = start_nodes(&cluster).await;
        serve_functions(&b);
        for len in [0, LARGE] {
            let message = Probe("x".repeat(len));
            assert_eq!(peer(&a, &b).ask(&message, TIMEOUT).instrument(caller()).await, Ok(None));
        }
    });
}

mod real_time {
    use super::*;

    #[test]
    fn span_reaches_an_actor_on_another_thread_than_the_node() {
        /// Stands in for a global subscriber, which would affect other tests.
        struct WithSubscriber(Dispatch);

        impl TraceHook for WithSubscriber {
            fn inject(&self) -> Option<TraceContext> {
                OpenTelemetryHook.inject()
            }

            fn extract(&self, trace: &IncomingTrace<'_>) -> Span {
                tracing::dispatcher::with_default(&self.0, || OpenTelemetryHook.extract(trace))
            }
        }

        let traces = Traces::new();
        let _default = tracing::dispatcher::set_default(&traces.dispatch);
        System::new().block_on(async {
            let builder = |name: &str| {
                let hook = WithSubscriber(traces.dispatch.clone());
                Cluster::builder(name).bind_addr("127.0.0.1:0").plaintext().trace_hook(hook)
            };
            let b = builder("b").serve(TracedAddr::start(Worker).recipient::<Probe>()).start().await.unwrap();
            let a = builder("a").seeds(b.view().local().addr).start().await.unwrap();
            assert!(a.ready(Until::Members(2), TIMEOUT).await.unwrap().is_met());
            check_concurrent_requests(&peer(&a, &b)).await;
            tokio::join!(a.shutdown(), b.shutdown());
        });
    }
}
