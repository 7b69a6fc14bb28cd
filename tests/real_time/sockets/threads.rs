//! Using a node from web server workers, threads without a runtime and other executors, and while the actix
//! system stops.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context as Cx, Poll, Wake, Waker};
use std::thread;
use std::thread::Thread;
use std::time::Instant;

use actix::{Actor, Arbiter, Context, Handler, Message, ResponseFuture, System};
use actix_memberlist::member_info::UpdateError;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::shared_values::Shared;
use actix_memberlist::{
    AskError, Broadcast, Cause, Cluster, Key, MemberEvent, NotSent, Peer, PeerMessage, Replay, Select,
    SharedValue, Until,
};
use futures_util::{Stream, StreamExt};
use memberlist_tests::loopback::{WAIT_LIMIT, local, started};
use memberlist_tests::{events, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The number of workers that actix-web starts on a host with eight cores.
const WORKERS: u32 = 8;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Answered(u32);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Unanswered;

struct TestHandler;

impl Actor for TestHandler {
    type Context = Context<Self>;
}

impl Handler<Answered> for TestHandler {
    type Result = u32;
    fn handle(&mut self, Answered(n): Answered, _: &mut Self::Context) -> u32 {
        n + 1
    }
}

impl Handler<Unanswered> for TestHandler {
    type Result = ResponseFuture<()>;
    fn handle(&mut self, _: Unanswered, _: &mut Self::Context) -> Self::Result {
        Box::pin(std::future::pending())
    }
}

impl Handler<Upload<Answered>> for TestHandler {
    type Result = ResponseFuture<u32>;
    fn handle(&mut self, upload: Upload<Answered>, _: &mut Self::Context) -> Self::Result {
        let Upload { head: Answered(n), body, .. } = upload;
        Box::pin(async move { n + body.count().await as u32 })
    }
}

/// Serves all types of messages.
fn serve(node: &Cluster) {
    let handler = TestHandler.start();
    node.serve::<Answered>(handler.clone().recipient()).expect("the node should be running").detach();
    node.serve::<Unanswered>(handler.clone().recipient()).expect("the node should be running").detach();
    node.serve_upload::<Answered>(handler.recipient()).expect("the node should be running").detach();
}

/// Starts two nodes, the first optionally on `arbiter`. Also returns the first node's handle to the second.
async fn pair(arbiter: Option<Arbiter>) -> (Cluster, Cluster, Peer) {
    let one = match arbiter {
        Some(arbiter) => local("one").arbiter(arbiter.handle()),
        None => local("one"),
    };
    let one = started(one).await;
    let other = started(local("other")).await;
    let there = other.view().local().clone();
    one.join(&[&there.addr.to_string()]).await.expect("the join should succeed");
    serve(&other);
    let peer = one.peer(&there.id).expect("the peer should be known");
    (one, other, peer)
}

#[test]
fn cluster_handle_is_used_by_eight_workers_at_once() {
    System::new().block_on(async {
        let (one, other, peer) = pair(None).await;
        let workers: Vec<_> = (0..WORKERS).map(|_| Arbiter::new()).collect();
        let mut ended = Vec::new();
        for (n, worker) in (1..).zip(&workers) {
            let (done, end) = oneshot::channel();
            ended.push(end);
            let (cluster, peer) = (one.clone(), peer.clone());
            worker.spawn(async move {
                for i in 0..200 {
                    let question = Answered(n * 1000 + i);
                    assert_eq!(peer.ask(&question, WAIT_LIMIT).await, Ok(question.0 + 1));
                    let sent = peer.send_wait(&question).await.expect("the peer should respond");
                    assert_eq!(sent.await, Ok(()));
                    assert_eq!(cluster.view().alive_count(), 2);
                    assert_eq!(cluster.peers().len(), 1);
                }
                done.send(()).expect("the receiver should be alive");
            });
        }
        for end in ended {
            timeout(WAIT_LIMIT, end).await.expect("timed out").expect("each worker ends without a panic");
        }
        assert_eq!(other.metrics().lanes["ordered"].received, u64::from(WORKERS) * 400);
        for node in [one, other] {
            assert!(node.metrics().restarts.values().all(|n| *n == 0));
            node.shutdown().await;
        }
        for worker in &workers {
            assert!(worker.stop());
        }
    });
}

/// Sends requests that are never answered, stops the actix system, and returns the results of the
/// requests.
fn stopped_while_asking(own_arbiter: bool) -> Vec<Result<(), AskError>> {
    let (sender, receiver) = mpsc::channel();
    let asker = System::new().block_on(async move {
        let arbiter = own_arbiter.then(Arbiter::new);
        let (one, other, peer) = pair(arbiter).await;
        // This thread does not belong to actix, and outlives the system.
        let asker = std::thread::spawn(move || {
            let requests = (0..20).map(|_| peer.ask(&Unanswered, secs(600)));
            let results = block_on(futures_util::future::join_all(requests));
            sender.send(results).expect("the receiver should be alive");
        });
        // Wait until the requests have arrived.
        let deadline = Instant::now() + WAIT_LIMIT;
        while other.metrics().lanes["ordered"].received < 20 {
            assert!(Instant::now() < deadline, "the requests should arrive");
            sleep(ms(5)).await;
        }
        System::current().stop();
        drop(one);
        asker
    });
    let results = receiver.recv_timeout(WAIT_LIMIT * 2).expect("every request should complete");
    asker.join().expect("timed out waiting for the end");
    results
}

#[test]
fn requests_have_an_outcome_when_the_actix_system_stops() {
    for own_arbiter in [false, true] {
        let all = stopped_while_asking(own_arbiter);
        assert_eq!(all.len(), 20);
        for outcome in all {
            let fits = matches!(outcome, Err(AskError::NotSent(NotSent::Unknown(_)) | AskError::HandlerGone));
            assert!(fits, "{outcome:?}");
        }
    }
}

/// Runs a future on a thread that has no runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut Cx::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park_timeout(secs(10)),
        }
    }
}

/// Waits for an event that matches `wanted`.
async fn until(mut events: impl Stream<Item = MemberEvent> + Unpin, wanted: impl Fn(&MemberEvent) -> bool) {
    while !wanted(&events.next().await.expect("the node should be running")) {}
}

#[test]
fn cluster_handle_works_on_a_thread_without_a_runtime() {
    System::new().block_on(async {
        let (a, b) = (started(local("a")).await, started(local("b")).await);
        let (done, ended) = oneshot::channel();
        let (here, there) = (a.clone(), b.clone());
        thread::spawn(move || {
            assert!(tokio::runtime::Handle::try_current().is_err() && System::try_current().is_none());
            let mut told = events(&there, Replay::Snapshot);
            let joined = block_on(here.join(&[&there.view().local().addr.to_string()])).expect("the join should succeed");
            assert_eq!(joined.reached, [there.view().local().id.clone()]);
            assert!(block_on(there.ready(Until::Members(2), WAIT_LIMIT)).unwrap().is_met());
            block_on(here.set_meta("from a thread".into())).expect("the node should be running");
            let updated = |e: &MemberEvent| matches!(e, MemberEvent::Updated { member, .. } if member.meta == "from a thread");
            block_on(until(&mut told, updated));
            here.broadcast_bytes(Broadcast::new("from a thread")).map(block_on).expect("the node should be running").expect("the broadcast should be sent");
            assert!(block_on(here.leave(WAIT_LIMIT)).is_ok_and(|report| report.announced));
            block_on(until(&mut told, |e| matches!(e, MemberEvent::Left { .. })));
            block_on(here.shutdown());
            assert_eq!(block_on(here.set_meta("late".into())), Err(UpdateError::Stopped));
            done.send(()).expect("the receiver should be alive");
        });
        timeout(WAIT_LIMIT, ended).await.expect("no call hangs").expect("the thread has not panicked");
        b.shutdown().await;
        drop(a);
    });
}

#[derive(Default, Serialize, Deserialize)]
struct Highest(u32);

impl SharedValue for Highest {
    const KEY: &'static str = "highest/1";
    fn merge(&mut self, other: Self) {
        self.0 = self.0.max(other.0);
    }
}

/// Calls every async method of a cluster handle. The node `other` serves the messages.
async fn all_calls(other: Cluster) {
    let key = Key::from_bytes(&[7; 32]).expect("a valid key length");
    let highest = Shared::<Highest>::default();
    let node = started(local("caller").key(key).share_value(&highest)).await;
    let seed = other.view().local().addr;
    node.join(&[&seed.to_string()]).await.expect("the join should succeed");
    assert!(node.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
    assert!(node.ready(Until::Settled { quiet: ms(1) }, WAIT_LIMIT).await.unwrap().is_met());
    let mut events = node.events(Replay::Snapshot);
    assert!(events.next().await.is_some());
    node.set_meta("meta".into()).await.expect("the node should be running");
    node.set_tags(BTreeMap::new()).await.expect("the node should be running");
    node.ping("other", seed).await.expect("the peer should respond");
    assert_eq!(node.force_leave("nobody").await, Err(UpdateError::Unknown));
    highest.merge(Highest(3)).expect("the value should be within the limit");

    all_messaging_calls(&node).await;

    let new = Key::from_bytes(&[8; 32]).expect("a valid key length");
    node.keyring()
        .expect("the node should have a keyring")
        .rotate_cluster(&node, new, WAIT_LIMIT)
        .await
        .expect("all members should apply the change");
    node.seal_cluster(WAIT_LIMIT).await.expect("all members should apply the change");
    node.relabel_cluster("shop", WAIT_LIMIT).await.expect("all members should apply the change");
    assert!(node.leave(WAIT_LIMIT).await.is_ok_and(|report| report.announced));
    node.shutdown().await;
}

#[test]
fn async_calls_work_under_any_executor() {
    System::new().block_on(async {
        let key = Key::from_bytes(&[7; 32]).expect("a valid key length");
        // A thread without a runtime, and one whose runtime has no timers.
        for has_runtime in [false, true] {
            let other = started(local("other").key(key.clone())).await;
            serve(&other);
            let (calls, (done, ended)) = (all_calls(other.clone()), oneshot::channel());
            thread::spawn(move || {
                if has_runtime {
                    let runtime = tokio::runtime::Builder::new_current_thread().build();
                    runtime.expect("a runtime").block_on(calls);
                } else {
                    block_on(calls);
                }
                done.send(()).expect("the receiver should be alive");
            });
            assert!(ended.await.is_ok(), "the thread panicked (has_runtime: {has_runtime})");
            other.shutdown().await;
        }
    });
}

/// Calls every async method that sends a message to the node's only peer.
async fn all_messaging_calls(node: &Cluster) {
    let peer = node.peers().pop().expect("the peer should be known");
    peer.ping().await.expect("the peer should respond");
    assert_eq!(peer.ask(&Answered(1), WAIT_LIMIT).await, Ok(2));
    assert_eq!(peer.ask(&Unanswered, ms(20)).await, Err(AskError::Timeout));

    peer.send(&Unanswered)
        .expect("the queue should have capacity")
        .await
        .expect("the message should have a handler");
    peer.send_wait(&Unanswered)
        .await
        .expect("the queue should have capacity")
        .await
        .expect("the message should have a handler");
    peer.send_bytes("bytes".into())
        .expect("the queue should have capacity")
        .await
        .expect_err("no handler is registered");
    peer.recipient::<Unanswered>()
        .expect("the node should be running")
        .send(Unanswered)
        .await
        .expect("the message should be forwarded");

    let body = futures_util::stream::iter([Ok("a".into()), Ok("b".into())]);
    assert_eq!(peer.upload(&Answered(1), body).await, Ok(3));

    let answers: Vec<_> = node.ask_all(Select::Others, &Answered(2), WAIT_LIMIT).collect().await;
    assert_eq!(answers, [(peer.id().clone(), Ok(3))]);
    let late: Vec<_> = node.ask_all(Select::Others, &Unanswered, ms(20)).collect().await;
    assert_eq!(late, [(peer.id().clone(), Err(AskError::Timeout))]);
    node.broadcast(&Unanswered)
        .expect("the queue should have capacity")
        .await
        .expect("the broadcast should be sent");
}

/// A message whose deserialization blocks the node's thread until `RELEASE` releases it. Deserialization fails
/// after `WAIT_LIMIT`.
#[derive(Message, PeerMessage, Serialize)]
#[rtype(result = "()")]
struct Halt;

static RELEASE: Mutex<Option<mpsc::Receiver<()>>> = Mutex::new(None);

impl<'de> Deserialize<'de> for Halt {
    fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        // The sender deserializes it, too.
        if thread::current().name() != Some("memberlist") {
            return Ok(Self);
        }

        let release = RELEASE.lock().expect("no panic").take();
        if let Some(release) = release {
            release.recv_timeout(WAIT_LIMIT).map_err(serde::de::Error::custom)?;
        }
        Ok(Self)
    }
}

impl Handler<Halt> for TestHandler {
    type Result = ();
    fn handle(&mut self, _: Halt, _: &mut Self::Context) {}
}

#[test]
fn request_times_out_while_the_thread_of_the_node_is_blocked() {
    System::new().block_on(async {
        let (a, b) = (started(local("a")).await, started(local("b")).await);
        a.serve::<Halt>(TestHandler.start().recipient()).expect("the node should be running").detach();
        b.join(&[&a.view().local().addr.to_string()]).await.expect("the join should succeed");
        assert!(a.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        let (resume, halted) = mpsc::channel();
        *RELEASE.lock().expect("no panic") = Some(halted);
        let told = b.peers()[0].send(&Halt).expect("the queue should have capacity");
        while RELEASE.lock().expect("no panic").is_some() {
            sleep(ms(1)).await;
        }
        let unsent = AskError::NotSent(NotSent::Never(Cause::Expired));
        assert_eq!(a.peers()[0].ask(&Answered(1), ms(20)).await, Err(unsent));
        resume.send(()).expect("the receiver should be alive");
        assert_eq!(told.await, Ok(()));
        a.shutdown().await;
        b.shutdown().await;
    });
}
