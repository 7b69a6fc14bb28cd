//! Tests that deliver messages directly to the handler table of a node, and the helpers that they share.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use actix::{
    Actor, ActorContext, Arbiter, AsyncContext, Context, Handler, Message, MessageResult, ResponseFuture,
    WrapFuture,
};
use bytes::Bytes;
use memberlist_protocol::config::Config;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::*;
use crate::context::actor_messages::{Backlog, ToDelegates};
use crate::context::{NodeLocal, NodeShared};
use crate::messaging::context::MessagingContext;
use crate::messaging::local::MessagingLocal;
use crate::messaging::responses::{HandlerResult, PeerResponder, ResponseSink};
use crate::network::{Network, SystemNetwork};
use crate::public_types::Sender;
use crate::public_types::peer_message::{FromPeer, PeerMessage};
use crate::runtime::timers::Timers;
use crate::runtime::{Core, after};
use crate::security::Credentials;
use crate::supervisor::{RestartPolicy, Supervisor};
use crate::test_hooks::fail_points::Hooks;

mod functions;
mod other_threads;

/// Runs a test in an actix system whose clock is paused.
pub(crate) fn simulate<F: Future>(test: F) -> F::Output {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    actix_rt::System::with_tokio_rt(runtime).block_on(test)
}

/// Returns a node that has a handler table but runs no actors.
pub(crate) async fn node() -> MessagingLocal {
    let config = Arc::new(Config { max_message_size: 1024, ..Config::local() });
    let rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let member = Member::new(NodeId::new("me", 1), ([127, 0, 0, 1], 1).into(), 1, Instant::now());
    let view = Members::new(config.clone(), member, 1).view();

    let labels = Labels::new("");
    let codec = PacketCodec::new(&config, labels.clone(), None, EncryptionMode::Off).unwrap();
    let credentials = Credentials::new(None, labels, EncryptionMode::Off, 0);

    let timers = Timers::new().unwrap();
    let wall_clock = Box::new(std::time::SystemTime::now);
    let core = Core::new(config, view, rng.clone(), Hooks::default(), timers, wall_clock);
    let shared = Arc::new(NodeShared::new(core, credentials, false));

    let endpoint = SystemNetwork.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let local = Rc::new(NodeLocal::new(shared.clone(), codec, endpoint, rng));
    local.supervisor.set(Supervisor::start(RestartPolicy::default(), |_| {})).unwrap();
    MessagingLocal::new(local, Arc::new(MessagingContext::new(shared)))
}

/// Records the responses of handlers.
#[derive(Default)]
struct RecordedResponses {
    /// Each response, with the number of its request.
    responses: Mutex<Vec<(u64, HandlerResult)>>,
}

impl ResponseSink for RecordedResponses {
    fn respond(&self, request_number: u64, response: HandlerResult, _: Option<Instant>) -> Option<u64> {
        self.responses.lock().unwrap().push((request_number, response));
        None
    }
}

impl RecordedResponses {
    /// Returns the responses that have been recorded since the last call.
    fn take(&self) -> Vec<(u64, HandlerResult)> {
        std::mem::take(&mut self.responses.lock().unwrap())
    }
}

fn responder(value: impl Serialize) -> HandlerResult {
    HandlerResult::Response(encoded(&value).into())
}

fn encoded(value: &impl Serialize) -> Bytes {
    let mut out = Vec::new();
    memberlist_protocol::wire::native::encode_payload(value, &mut out).unwrap();
    out.into()
}

fn peer() -> Sender {
    Sender::Member(NodeId::new("peer", 7))
}

fn deliver_from<M: PeerMessage>(
    node: &MessagingLocal,
    from: &Sender,
    msg: &M,
    responder: Option<PeerResponder>,
) -> Receipt {
    let bytes = encoded(msg);
    let incoming = IncomingMessage {
        responder,
        reliable: false,
        ..IncomingMessage::new(from, M::KIND, Payload::Owned(bytes))
    };
    node.deliver(incoming)
}

/// Delivers a one-way message as a datagram, which a full handler refuses.
fn tell<M: PeerMessage>(node: &MessagingLocal, msg: &M) -> Receipt {
    deliver_from(node, &peer(), msg, None)
}

/// Delivers a request, whose response is recorded in `responses` under `number`.
fn ask<M: PeerMessage>(
    node: &MessagingLocal,
    msg: &M,
    responses: &Arc<RecordedResponses>,
    number: u64,
) -> Receipt {
    deliver_from(node, &peer(), msg, Some(PeerResponder::new(responses.clone(), number)))
}

/// Delivers a `Number` request with an optional deadline, and asserts that it is accepted.
fn ask_until(
    node: &MessagingLocal,
    number: u32,
    responses: Arc<dyn ResponseSink>,
    deadline: Option<Instant>,
) {
    let from = peer();
    let bytes = Payload::Owned(encoded(&Number(number)));
    let responder = Some(PeerResponder::new(responses, number.into()));
    let incoming =
        IncomingMessage { responder, deadline, ..IncomingMessage::new(&from, Number::KIND, bytes) };
    assert_eq!(node.deliver(incoming), Receipt::Taken);
}

/// Returns the number of messages that the node has dropped for `reason`.
fn dropped(node: &MessagingLocal, reason: &str) -> u64 {
    node.core.counters.read().dropped[reason]
}

/// A test message containing a number, which the handler records.
#[derive(Message, Serialize, Deserialize, Debug, PartialEq)]
#[rtype(result = "u32")]
struct Number(u32);

impl PeerMessage for Number {
    const KIND: &'static str = "number/1";
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Blob(Bytes);

impl PeerMessage for Blob {
    const KIND: &'static str = "blob/1";
}

/// A test request that specifies how many seconds the handler waits before responding.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct After(u64);

impl PeerMessage for After {
    const KIND: &'static str = "after/1";
}

/// A test message that triggers a failure or panic. Its variant selects the processing step that goes wrong.
#[derive(Message, Debug, Clone, Copy, PartialEq)]
#[rtype(result = "Outcome")]
enum Trouble {
    Nowhere,
    Read,
    Handle,
    Write,
    Refuse,
    Lengthen,
    Drop,
}

impl PeerMessage for Trouble {
    const KIND: &'static str = "trouble/1";
}

impl Serialize for Trouble {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(*self as u8)
    }
}

impl<'de> Deserialize<'de> for Trouble {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        use Trouble::*;
        let all = [Nowhere, Read, Handle, Write, Refuse, Lengthen, Drop];
        let trouble = all[usize::from(u8::deserialize(deserializer)?)];
        assert_ne!(trouble, Read, "trouble in Deserialize");
        Ok(trouble)
    }
}

/// The result of a [`Trouble`].
struct Outcome(Trouble);

impl Serialize for Outcome {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Trouble::Write => panic!("trouble in Serialize"),
            Trouble::Refuse => Err(serde::ser::Error::custom("refused by Serialize")),
            Trouble::Lengthen => serializer.serialize_bytes(&[0; 1024]),
            trouble => trouble.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Outcome {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Trouble::deserialize(deserializer).map(Self)
    }
}

impl Drop for Outcome {
    fn drop(&mut self) {
        assert_ne!(self.0, Trouble::Drop, "trouble in Drop");
    }
}

/// The actor that handles all test messages.
#[derive(Default)]
struct TestActor {
    seen: Rc<RefCell<Vec<u32>>>,
    senders: Rc<RefCell<Vec<NodeId>>>,
    pause: Duration,
}

impl Actor for TestActor {
    type Context = Context<Self>;
}

impl actix::Supervised for TestActor {}

impl crate::supervisor::Child for TestActor {}

impl Handler<Number> for TestActor {
    type Result = u32;
    fn handle(&mut self, Number(number): Number, ctx: &mut Context<Self>) -> u32 {
        self.seen.borrow_mut().push(number);
        if !self.pause.is_zero() {
            ctx.wait(sleep(self.pause).into_actor(self));
        }
        number + 1
    }
}

impl Handler<FromPeer<Number>> for TestActor {
    type Result = u32;
    fn handle(&mut self, message: FromPeer<Number>, _: &mut Context<Self>) -> u32 {
        self.senders.borrow_mut().push(message.from);
        let Number(number) = message.msg;
        number
    }
}

impl Handler<Blob> for TestActor {
    type Result = ();
    fn handle(&mut self, Blob(bytes): Blob, ctx: &mut Context<Self>) {
        self.seen.borrow_mut().push(bytes.len() as u32);
        if !self.pause.is_zero() {
            ctx.wait(sleep(self.pause).into_actor(self));
        }
    }
}

impl Handler<After> for TestActor {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, After(seconds): After, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            sleep(Duration::from_secs(seconds)).await;
            seconds
        })
    }
}

impl Handler<Trouble> for TestActor {
    type Result = MessageResult<Trouble>;
    fn handle(&mut self, trouble: Trouble, _: &mut Context<Self>) -> Self::Result {
        assert_ne!(trouble, Trouble::Handle, "trouble in a handler");
        self.seen.borrow_mut().push(trouble as u32);
        MessageResult(Outcome(trouble))
    }
}

#[derive(Message)]
#[rtype(result = "()")]
struct Stop;

impl Handler<Stop> for TestActor {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}

/// Waits until all tasks are idle.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

/// Returns the numbers that an actor has recorded since the last call.
fn take_seen(seen: &Rc<RefCell<Vec<u32>>>) -> Vec<u32> {
    seen.take()
}

/// Adds a [`Number`] handler that pauses after each message. Returns the list of the numbers that it receives.
fn serve_numbers(node: &MessagingLocal, subscription_id: u64, pause: Duration) -> Rc<RefCell<Vec<u32>>> {
    let actor = TestActor { pause, ..TestActor::default() };
    let received = actor.seen.clone();
    let recipient = actor.start().recipient();
    node.register(HandlerRegistration::typed::<Number>(subscription_id, 0, None, recipient));
    received
}

#[test]
fn request_is_answered_with_the_result_and_a_message_is_not_answered() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        let received = serve_numbers(&node, 1, Duration::ZERO);
        assert_eq!(tell(&node, &Number(1)), Receipt::Taken);
        assert_eq!(ask(&node, &Number(2), &responses, 20), Receipt::Taken);
        assert_eq!(responses.take(), [], "no answer should precede the receipt");
        settle().await;
        assert_eq!((responses.take(), take_seen(&received)), (vec![(20, responder(3u32))], vec![1, 2]));
    });
}

#[test]
fn handler_receives_messages_before_delegates_processes_its_registration() {
    simulate(async {
        let node = self::node().await;
        let actor = TestActor::default();
        let seen = actor.seen.clone();
        let addr = actor.start();
        assert_eq!(tell(&node, &Number(1)), Receipt::NoHandler);
        let registered = HandlerRegistration::typed::<Number>(1, 0, None, addr.recipient());
        let delegates = &node.shared.mailboxes.delegates;
        assert!(delegates.command(ToDelegates::Serve(registered)).is_ok());
        assert!(delegates.command(ToDelegates::Unsubscribe { number: 2, backlog: Backlog::Deliver }).is_ok());
        assert_eq!(tell(&node, &Number(2)), Receipt::Taken);
        assert_eq!(delegates.len(), 1, "other messages should stay in the inbox");
        settle().await;
        assert_eq!(*seen.borrow(), [2]);
    });
}

#[test]
fn handler_holds_1024_one_way_messages_wherever_they_are() {
    simulate(async {
        let node = self::node().await;
        // The actor's mailbox has a capacity of only 16.
        let received = serve_numbers(&node, 1, Duration::from_secs(10));
        let other = TestActor::default();
        let blobs = other.seen.clone();
        node.register(HandlerRegistration::typed::<Blob>(2, 0, None, other.start().recipient()));
        let taken = |from: u32| {
            let receipts = (from..).map(|n| tell(&node, &Number(n)));
            receipts.take_while(|receipt| *receipt == Receipt::Taken).count()
        };
        assert_eq!(taken(0), 1024);
        settle().await;
        assert_eq!(taken(1024), 1, "1 message should be handled");
        settle().await;
        assert_eq!(taken(1025), 0);
        assert_eq!(tell(&node, &Number(0)), Receipt::Busy);
        assert_eq!(dropped(&node, "handler_busy"), 4, "three refusals from `taken`, and one from `tell`");
        assert_eq!(tell(&node, &Blob(Bytes::new())), Receipt::Taken, "other KINDs should not be blocked");
        settle().await;
        assert_eq!(take_seen(&blobs), [0]);
        sleep(Duration::from_secs(100)).await;
        assert_eq!(taken(1025), 10, "ten more messages should be handled");
        sleep(Duration::from_secs(20_000)).await;
        assert_eq!(take_seen(&received), (0..1035).collect::<Vec<_>>());
    });
}

#[test]
fn handler_holds_36_mib_wherever_they_are() {
    const MIB: usize = 1 << 20;

    simulate(async {
        let node = self::node().await;
        let actor = TestActor { pause: Duration::from_secs(10), ..TestActor::default() };
        let received = actor.seen.clone();
        node.register(HandlerRegistration::typed::<Blob>(1, 0, None, actor.start().recipient()));
        let taken = |len: usize| {
            let receipts = (0..50).map(|_| tell(&node, &Blob(vec![0; len].into())));
            receipts.take_while(|receipt| *receipt == Receipt::Taken).count()
        };

        let mut all = Vec::new();
        for _ in 0..3 {
            all.push(taken(MIB));
            settle().await;
        }
        assert_eq!(all, [36, 1, 0], "1 message should be handled");
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(take_seen(&received), [MIB as u32; 37]);
        let mut all = Vec::new();
        for _ in 0..3 {
            all.push(taken(40 * MIB));
            settle().await;
        }
        assert_eq!(all, [1, 1, 0]);
        assert_eq!(taken(1), 0);
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(take_seen(&received), [40 * MIB as u32; 2]);
    });
}

#[test]
fn slow_request_does_not_delay_other_requests() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        node.register(HandlerRegistration::typed::<After>(
            1,
            0,
            None,
            TestActor::default().start().recipient(),
        ));
        for seconds in [1000, 3, 2] {
            assert_eq!(ask(&node, &After(seconds), &responses, seconds), Receipt::Taken);
        }
        sleep(Duration::from_secs(5)).await;
        assert_eq!(responses.take(), [(2, responder(2u64)), (3, responder(3u64))]);
        for n in 0..200 {
            assert_eq!(ask(&node, &After(0), &responses, n), Receipt::Taken);
        }
        settle().await;
        assert_eq!(responses.take().len(), 200, "one slow request should delay no other request");
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(responses.take(), [(1000, responder(1000u64))]);
    });
}

#[test]
fn expired_request_is_not_handled() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        let received = serve_numbers(&node, 1, Duration::from_secs(10));

        // The next requests are in another group of places than the first ones, which have no deadline.
        for number in 0..65 {
            ask_until(&node, number, responses.clone(), None);
        }
        settle().await;
        ask_until(&node, 65, responses.clone(), Some(after(Duration::from_secs(5))));
        ask_until(&node, 66, responses.clone(), Some(after(Duration::from_secs(5000))));

        sleep(Duration::from_secs(2000)).await;
        assert_eq!(take_seen(&received), (0..65).chain([66]).collect::<Vec<_>>());
        assert_eq!(dropped(&node, "expired"), 1);
    });
}

#[test]
fn message_without_handler_or_unreadable_is_refused_and_counted() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        assert_eq!(ask(&node, &Number(1), &responses, 1), Receipt::NoHandler);
        let received = serve_numbers(&node, 1, Duration::ZERO);
        let give = |bytes: &'static [u8]| {
            let bytes = Bytes::from_static(bytes);
            let responder = Some(PeerResponder::new(responses.clone(), 2));
            let from = &peer();
            let arrived = IncomingMessage {
                responder,
                ..IncomingMessage::new(from, Number::KIND, Payload::Owned(bytes))
            };
            node.deliver(arrived)
        };
        assert_eq!([give(b""), give(b"\x01\x02"), give(b"\xfb")], [Receipt::Undecodable; 3]);
        let from = &peer();
        for kind in ["", "number/2", "numbe"] {
            let responder = Some(PeerResponder::new(responses.clone(), 3));
            let arrived = IncomingMessage {
                reliable: false,
                responder,
                ..IncomingMessage::new(from, kind, Payload::Borrowed(b"\x05"))
            };
            assert_eq!(node.deliver(arrived), Receipt::NoHandler, "{kind:?}");
        }
        assert_eq!((dropped(&node, "undecodable"), dropped(&node, "no_handler")), (3, 4));
        assert_eq!(give(b"\x05"), Receipt::Taken);
        settle().await;
        assert_eq!((take_seen(&received), responses.take()), (vec![5], vec![(2, responder(6u32))]));
    });
}

#[test]
fn panic_loses_only_the_message_that_caused_it() {
    use Trouble::*;

    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        let supervisor = node.local.supervisor.get().unwrap();
        let received = Rc::new(RefCell::new(Vec::new()));
        let kept = received.clone();
        let actor = supervisor
            .supervise("desk", 16, move || TestActor { seen: kept.clone(), ..TestActor::default() });
        node.register(HandlerRegistration::typed::<Trouble>(1, 0, None, actor.recipient()));

        for trouble in [Read, Handle, Write, Refuse, Lengthen, Drop] {
            let receipt = if trouble == Read { Receipt::Undecodable } else { Receipt::Taken };
            assert_eq!(ask(&node, &trouble, &responses, 1), receipt);
            assert_eq!(tell(&node, &trouble), receipt);
            assert_eq!(ask(&node, &Nowhere, &responses, 2), Receipt::Taken);
            settle().await;
            let mut all = responses.take();
            assert_eq!(all.pop(), Some((2, responder(Nowhere))), "{trouble:?}");
            let report = all.pop().map(|(_, report)| report);
            match trouble {
                Read => assert_eq!(report, None),
                Handle => assert_eq!(report, Some(HandlerResult::HandlerGone)),
                Refuse => assert_eq!(report, Some(HandlerResult::Unencodable("refused by Serialize".into()))),
                _ => {
                    assert!(matches!(report, Some(HandlerResult::Unencodable(_))), "{trouble:?}: {report:?}");
                }
            }
            assert_eq!(all, []);
        }
        assert_eq!(received.borrow().len(), 4 * 2 + 6);
        assert_eq!(dropped(&node, "handler_gone"), 2);
    });
}

#[test]
fn stopped_handler_fails_all_waiting_requests() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        let actor = TestActor { pause: Duration::from_secs(1), ..TestActor::default() }.start();
        node.register(HandlerRegistration::typed::<Number>(1, 0, None, actor.clone().recipient()));
        for n in 0..100 {
            if n == 65 {
                settle().await;
                actor.do_send(Stop);
            }
            assert_eq!(ask(&node, &Number(n), &responses, u64::from(n)), Receipt::Taken);
        }
        sleep(Duration::from_secs(200)).await;
        let all = responses.take();
        let answered = all.iter().filter(|(_, answered)| *answered != HandlerResult::HandlerGone).count();
        let mut requests: Vec<_> = all.iter().map(|(request, _)| *request).collect();
        requests.sort_unstable();
        assert_eq!(requests, (0..100).collect::<Vec<_>>());
        assert_eq!((answered, dropped(&node, "handler_gone")), (65, 35));
        assert_eq!(ask(&node, &Number(1), &responses, 1), Receipt::NoHandler);
        assert!(node.handlers.table.read().typed.is_empty(), "the stopped handler should be removed");
        assert_eq!(*node.local.pumps.borrow(), 0);
        assert_eq!(responses.take(), []);
    });
}

#[test]
fn handler_that_stopped_while_idle_refuses_the_next_message() {
    simulate(async {
        let node = self::node().await;
        let idle = TestActor::default().start();
        node.register(HandlerRegistration::typed::<Number>(2, 0, None, idle.clone().recipient()));
        settle().await;
        idle.send(Stop).await.unwrap();
        settle().await;
        assert_eq!(
            tell(&node, &Number(1)),
            Receipt::NoHandler,
            "the first message after the stop should be refused"
        );
    });
}

#[test]
fn replaced_handler_gets_only_its_queued_messages() {
    simulate(async {
        let node = self::node().await;
        let first = serve_numbers(&node, 1, Duration::from_millis(10));
        for n in 0..100 {
            tell(&node, &Number(n));
        }
        let actor = TestActor::default();
        let senders = actor.senders.clone();
        node.register(HandlerRegistration::from_peer::<Number>(2, 0, actor.start().recipient()));
        assert_eq!(tell(&node, &Number(100)), Receipt::Taken);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(take_seen(&first), (0..100).collect::<Vec<_>>());
        assert_eq!(*senders.borrow(), [NodeId::new("peer", 7)]);
        assert_eq!(*node.local.pumps.borrow(), 1, "the first handler's pump should have ended");
        let third = serve_numbers(&node, 3, Duration::ZERO);
        // Removing the replaced handlers must not affect the third handler.
        node.handlers.remove(1, &Backlog::Deliver);
        node.handlers.remove(2, &Backlog::Deliver);
        assert_eq!(tell(&node, &Number(101)), Receipt::Taken);
        settle().await;
        assert_eq!((take_seen(&third), senders.borrow().len()), (vec![101], 1));
        node.handlers.remove(3, &Backlog::Deliver);
        assert_eq!(tell(&node, &Number(102)), Receipt::NoHandler);
    });
}

#[test]
fn revoked_actor_or_function_skips_its_mailbox() {
    for is_function in [false, true] {
        simulate(async {
            let node = self::node().await;
            let responses = Arc::<RecordedResponses>::default();
            let actor = TestActor { pause: Duration::from_millis(10), ..TestActor::default() };
            let received = actor.seen.clone();
            let actor = actor.start();
            let handler = if is_function {
                crate::handler_fn(async move |number: Number| actor.send(number).await.unwrap())
            } else {
                actor.recipient()
            };
            node.register(HandlerRegistration::typed(1, 0, None, handler));
            for n in 0..1000 {
                ask(&node, &Number(n), &responses, u64::from(n));
            }
            settle().await;

            node.handlers.remove(1, &Backlog::Discard);
            sleep(Duration::from_secs(100)).await;
            // The function has already passed its second call to the actor.
            assert_eq!(take_seen(&received).len(), if is_function { 2 } else { 1 });

            let gone =
                responses.take().into_iter().filter(|(_, result)| *result == HandlerResult::HandlerGone);
            assert_eq!((gone.count(), dropped(&node, "handler_gone")), (999, 999));
            assert_eq!((*node.local.pumps.borrow(), node.core.intake.unfinished()), (0, 0));
        });
    }
}

#[test]
fn places_of_a_burst_are_freed_while_the_handler_stays_busy() {
    simulate(async {
        let node = self::node().await;
        let responses = Arc::<RecordedResponses>::default();
        let actor = TestActor::default().start();
        node.register(HandlerRegistration::typed::<After>(1, 0, None, actor.clone().recipient()));
        ask(&node, &After(1000), &responses, 0);
        for _ in 0..5000 {
            ask(&node, &After(1), &responses, 0);
        }
        sleep(Duration::from_secs(2)).await;
        assert_eq!(responses.take().len(), 5000);

        let route = node.handlers.table.open_route(HandlerName::of(After::KIND)).unwrap();
        assert_eq!(route.queue.as_ref().unwrap().place_count(), 128);
    });
}

#[test]
fn queued_messages_are_delivered_after_close() {
    simulate(async {
        let node = self::node().await;
        let received = serve_numbers(&node, 1, Duration::from_millis(10));
        for n in 0..100 {
            tell(&node, &Number(n));
        }
        node.handlers.close();
        assert_eq!(tell(&node, &Number(100)), Receipt::NoHandler);
        sleep(Duration::from_secs(10)).await;
        assert_eq!((take_seen(&received).len(), *node.local.pumps.borrow()), (100, 0));
    });
}

#[test]
fn from_peer_handler_refuses_senders_without_a_name() {
    simulate(async {
        let node = self::node().await;
        let actor = TestActor::default();
        let senders = actor.senders.clone();
        node.register(HandlerRegistration::from_peer::<Number>(1, 0, actor.start().recipient()));
        let nobody = Sender::Address(([127, 0, 0, 1], 9).into());
        let stranger = NodeId::new("stranger", 3);
        assert_eq!(deliver_from(&node, &nobody, &Number(1), None), Receipt::NoHandler);
        assert_eq!(
            deliver_from(&node, &Sender::Stranger(stranger.clone()), &Number(1), None),
            Receipt::Taken
        );
        settle().await;
        assert_eq!(*senders.borrow(), [stranger]);
        let received = serve_numbers(&node, 2, Duration::ZERO);
        assert_eq!(deliver_from(&node, &nobody, &Number(7), None), Receipt::Taken);
        settle().await;
        assert_eq!(take_seen(&received), [7]);
    });
}
