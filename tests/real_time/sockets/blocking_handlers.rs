//! Handlers that block their thread cause a warning and delay nothing else.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Arbiter, AtomicResponse, Context, Handler, Message, System, WrapFuture};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Broadcast, MemberEvent, PeerMessage, Replay, Until, handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{events, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;

/// Reports its first message, and then blocks its thread until the test drops the sender of `release`.
struct Blocker {
    report: Option<mpsc::UnboundedSender<()>>,
    release: std::sync::mpsc::Receiver<()>,
}

impl Blocker {
    fn on_its_own_thread(
        report: &mpsc::UnboundedSender<()>,
    ) -> (actix::Addr<Self>, std::sync::mpsc::Sender<()>) {
        let (guard, release) = std::sync::mpsc::channel();
        let blocker = Self { report: Some(report.clone()), release };
        (Self::start_in_arbiter(&Arbiter::new().handle(), |_| blocker), guard)
    }

    fn block(&mut self) {
        if let Some(report) = self.report.take() {
            report.send(()).expect("the receiver should be alive");
            let _ = self.release.recv();
        }
    }
}

impl Actor for Blocker {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Blocker {
    type Result = ();
    fn handle(&mut self, _: MemberEvent, _: &mut Context<Self>) {
        self.block();
    }
}

impl Handler<UserBytes> for Blocker {
    type Result = ();
    fn handle(&mut self, _: UserBytes, _: &mut Context<Self>) {
        self.block();
    }
}

#[test]
fn blocked_handler_delays_nothing_else() {
    real(async {
        let (here, there) = (started(local("here")).await, started(local("there")).await);
        let mut accused = [events(&here, Replay::None), events(&there, Replay::None)];
        let mut updates = events(&here, Replay::None);
        there.join(&[&here.view().local().addr.to_string()]).await.expect("the join should succeed");
        assert!(here.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());

        let (report, mut reports) = mpsc::unbounded_channel();
        let (subscriber, _keeps_subscriber_blocked) = Blocker::on_its_own_thread(&report);
        let (handler, _keeps_handler_blocked) = Blocker::on_its_own_thread(&report);
        here.subscribe(subscriber.recipient(), Replay::None).expect("the node should be running").detach();
        here.serve_bytes(handler.recipient()).expect("the node should be running").detach();
        let mut received = user_bytes(&here);
        let mut exchange = async |round: usize| {
            let text = Bytes::from(format!("round {round}"));
            there.set_meta(text.clone()).await.expect("the node should be running");
            there.broadcast_bytes(Broadcast::new(text.clone())).expect("the node should be running");
            while !matches!(updates.next().await, Some(MemberEvent::Updated { member, .. }) if member.meta == text)
            {
            }
            while received.recv().await.is_none_or(|message| message.bytes != text) {}
        };

        // The first round blocks both threads until the test ends.
        exchange(0).await;
        for _ in 0..2 {
            reports.recv().await.expect("the blockers should be running");
        }

        let probes = || there.metrics().probe_time.count();
        let probes_before = probes();
        for round in 1..=20 {
            exchange(round).await;
        }
        wait_until("two successful probes", || probes() >= probes_before + 2).await;

        assert_eq!((here.health(), there.health()), (0, 0));
        for events in &mut accused {
            while let Some(event) = events.next().now_or_never() {
                assert!(!matches!(event, Some(MemberEvent::Suspected { .. })), "{event:?}");
            }
        }
        here.shutdown().await;
        there.shutdown().await;
    });
}

/// Work that lasts the given number of seconds, and blocks its thread if `BLOCKS` is set.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Work<const BLOCKS: bool>(u64);

impl<const BLOCKS: bool> PeerMessage for Work<BLOCKS> {
    const KIND: &'static str = if BLOCKS { "blocks/1" } else { "takes long/1" };
}

struct Worker;

impl Actor for Worker {
    type Context = Context<Self>;
}

impl<const BLOCKS: bool> Handler<Work<BLOCKS>> for Worker {
    type Result = AtomicResponse<Self, ()>;
    fn handle(&mut self, Work(seconds): Work<BLOCKS>, _: &mut Context<Self>) -> Self::Result {
        if BLOCKS {
            std::thread::sleep(secs(seconds));
        }
        let remaining = if BLOCKS { 0 } else { seconds };
        AtomicResponse::new(Box::pin(sleep(secs(remaining)).into_actor(self)))
    }
}

#[test]
fn blocking_handler_logs_a_warning_but_a_slow_handler_does_not() {
    // The log lines come from other threads.
    let log = Log::default();
    // Other tests in this process measure their allocations, so their log lines must not be stored.
    let about_handlers = filter_fn(|line| line.target().starts_with("actix_memberlist::messaging::handlers"));
    tracing::subscriber::set_global_default(about_handlers.with_subscriber(log.clone()))
        .expect("no other test sets it");
    System::new().block_on(async {
        let node = started(local("blocked")).await;
        let apart = || Worker::start_in_arbiter(&Arbiter::new().handle(), |_| Worker);
        node.serve::<Work<true>>(apart().recipient()).expect("the node should be running").detach();
        node.serve::<Work<false>>(apart().recipient()).expect("the node should be running").detach();
        let peer = node.loopback();
        // The node learns a handler's thread from the first response that it has to wait for. An immediate
        // response can arrive before the node waits.
        for takes in [1, 10] {
            let (blocks, long) = (Work::<true>(takes), Work::<false>(takes));
            let asked = tokio::join!(peer.ask(&blocks, WAIT_LIMIT), peer.ask(&long, WAIT_LIMIT));
            assert_eq!(asked, (Ok(()), Ok(())));
        }
        let lines = log.with("has been blocked for 3s");
        let about = |kind| lines.iter().filter(|line| line.fields.contains(kind)).count();
        assert_eq!((about("blocks/1"), about("takes long/1")), (1, 0), "{lines:?}");
        node.shutdown().await;
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
struct Numbered(u8);

#[test]
fn slow_function_sends_its_responses_while_more_requests_wait() {
    real(async {
        let node = started(local("node")).await;
        let (answered, is_answered) = std::sync::mpsc::channel();
        let is_answered = Arc::new(Mutex::new(is_answered));
        let handler = async move |Numbered(number)| {
            std::thread::sleep(Duration::from_millis(2));
            number < 9 || is_answered.lock().unwrap().recv_timeout(WAIT_LIMIT).is_ok()
        };
        let (created, recipient) = tokio::sync::oneshot::channel();
        Arbiter::new().spawn_fn(move || drop(created.send(handler_fn(handler))));
        let _serving = node.serve(recipient.await.unwrap()).unwrap();
        let peer = node.loopback();
        // After the first requests, the node delivers on the handler's thread.
        for _ in 0..3 {
            peer.ask(&Numbered(0), WAIT_LIMIT).await.unwrap();
        }
        let results = join_all((0..10).map(async |number| {
            let result = peer.ask(&Numbered(number), WAIT_LIMIT).await;
            if number == 7 {
                answered.send(()).unwrap();
            }
            result
        }));
        assert_eq!(results.await, vec![Ok(true); 10], "the last call should see an earlier response");
    });
}
