//! Handlers that block their thread for seconds cause a warning and delay nothing else. These tests run in
//! real time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Arbiter, AtomicResponse, Context, Handler, Message, System, WrapFuture};
use actix_memberlist::{Broadcast, MemberEvent, PeerMessage, Replay, Until, UserBytes, handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{local, real, started};
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{events, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;

/// Blocks its thread on the first message, and reports when it has finished.
struct Blocker {
    time: Duration,
    done: mpsc::UnboundedSender<&'static str>,
    blocked: bool,
}

impl Blocker {
    fn on_its_own_thread(time: Duration, done: &mpsc::UnboundedSender<&'static str>) -> actix::Addr<Self> {
        let done = done.clone();
        Self::start_in_arbiter(&Arbiter::new().handle(), move |_| Self { time, done, blocked: false })
    }

    fn block(&mut self, by: &'static str) {
        if !std::mem::replace(&mut self.blocked, true) {
            std::thread::sleep(self.time);
            self.done.send(by).expect("the receiver should be alive");
        }
    }
}

impl Actor for Blocker {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Blocker {
    type Result = ();
    fn handle(&mut self, _: MemberEvent, _: &mut Context<Self>) {
        self.block("event");
    }
}

impl Handler<UserBytes> for Blocker {
    type Result = ();
    fn handle(&mut self, _: UserBytes, _: &mut Context<Self>) {
        self.block("bytes");
    }
}

#[test]
fn handler_that_blocks_for_ten_seconds_delays_nothing_else() {
    const BLOCKED: Duration = secs(10);
    System::new().block_on(async {
        // In real time, over real sockets, each node on a thread of its own.
        let (here, there) = (started(local("here")).await, started(local("there")).await);
        let mut accused = [events(&here, Replay::None), events(&there, Replay::None)];
        let mut witness = events(&here, Replay::None);
        there.join(&[&here.view().local().addr.to_string()]).await.expect("the join should succeed");
        assert_eq!(here.ready(Until::Members(2), secs(5)).await, Ok(true));

        let (done, mut blocked) = mpsc::unbounded_channel();
        let blocker = || Blocker::on_its_own_thread(BLOCKED, &done);
        here.subscribe(blocker().recipient(), Replay::None).expect("the node should be running").detach();
        here.serve_bytes(blocker().recipient()).expect("the node should be running").detach();
        let mut heard = user_bytes(&here);

        let (begin, mut rounds, mut returned) = (std::time::Instant::now(), 0, Vec::new());
        while returned.len() < 2 {
            rounds += 1;
            let text = Bytes::from(format!("round {rounds}"));
            there.set_meta(text.clone()).await.expect("the node should be running");
            there.broadcast_bytes(Broadcast::new(text.clone())).expect("the node should be running");
            let seen = async {
                while !matches!(witness.next().await, Some(MemberEvent::Updated { member, .. }) if member.meta == text)
                {}
                while heard.recv().await.is_none_or(|message| message.bytes != text) {}
            };
            timeout(secs(1), seen).await.expect("peers should receive the update promptly");
            assert_eq!((here.health(), there.health()), (0, 0), "after {:?}", begin.elapsed());
            returned.extend(blocked.try_recv().ok());
        }
        assert!(begin.elapsed() >= BLOCKED && rounds > 20, "{rounds} rounds in {:?}", begin.elapsed());
        assert!(here.metrics().messages_sent["ack"] >= 8, "the node should answer probes throughout");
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
    fn handle(&mut self, Work(takes): Work<BLOCKS>, _: &mut Context<Self>) -> Self::Result {
        if BLOCKS {
            std::thread::sleep(secs(takes));
        }
        let rest = if BLOCKS { 0 } else { takes };
        AtomicResponse::new(Box::pin(sleep(secs(rest)).into_actor(self)))
    }
}

#[test]
fn blocking_handler_logs_a_warning_but_a_slow_handler_does_not() {
    // The log lines come from other threads.
    let log = Log::default();
    // Other tests in this process measure their allocations, so their log lines must not be stored.
    let about_handlers = filter_fn(|line| line.target().starts_with("actix_memberlist::handlers"));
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
            let asked = tokio::join!(peer.ask(&blocks, secs(20)), peer.ask(&long, secs(20)));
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
            number < 9 || is_answered.lock().unwrap().recv_timeout(secs(20)).is_ok()
        };
        let (created, recipient) = tokio::sync::oneshot::channel();
        Arbiter::new().spawn_fn(move || drop(created.send(handler_fn(handler))));
        let _serving = node.serve(recipient.await.unwrap()).unwrap();
        let peer = node.loopback();
        // After the first requests, the node delivers on the handler's thread.
        for _ in 0..3 {
            peer.ask(&Numbered(0), secs(60)).await.unwrap();
        }
        let results = join_all((0..10).map(async |number| {
            let result = peer.ask(&Numbered(number), secs(60)).await;
            if number == 7 {
                answered.send(()).unwrap();
            }
            result
        }));
        assert_eq!(results.await, vec![Ok(true); 10], "the last call should see an earlier response");
    });
}
