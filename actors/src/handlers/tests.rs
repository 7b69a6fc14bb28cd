use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use actix::{
    Actor, ActorContext, Arbiter, AsyncContext, Context, Handler, Message, MessageResult, ResponseFuture,
    WrapFuture,
};
use memberlist_protocol::config::Config;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::*;
use crate::actor_messages::ToDelegates;
use crate::network::{Network, SystemNetwork};
use crate::node_context::{NodeLocal, NodeShared};
use crate::public_types::peer_message::{FromPeer, PeerMessage};
use crate::runtime::Core;
use crate::runtime::timers::Timers;
use crate::security::Credentials;
use crate::send_queues::answers::{AnswerSink, HandlerResult};
use crate::supervisor::{RestartPolicy, Supervisor};
use crate::test_hooks::fail_points::Hooks;

mod other_threads;

/// Runs a test in an actix system whose clock is paused.
pub(crate) fn simulate<F: Future>(test: F) -> F::Output {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    actix_rt::System::with_tokio_rt(runtime).block_on(test)
}

/// A node without actors, with its handlers.
pub(crate) struct TestNode {
    node: Rc<NodeLocal>,
    handlers: Handlers,
}

impl Deref for TestNode {
    type Target = Rc<NodeLocal>;

    fn deref(&self) -> &Rc<NodeLocal> {
        &self.node
    }
}

pub(crate) async fn node() -> TestNode {
    let config = Arc::new(Config { max_message_size: 1024, ..Config::local() });
    let rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let local = Member::new(NodeId::new("me", 1), ([127, 0, 0, 1], 1).into(), 1, Instant::now());
    let view = Members::new(config.clone(), local, 1).view();
    let labels = Labels::new("");
    let codec = PacketCodec::new(&config, labels.clone(), None, EncryptionMode::Off).unwrap();
    let credentials = Credentials::new(None, labels, EncryptionMode::Off, 0);
    let (shared_rng, timers) = (rng.clone(), Timers::new().unwrap());
    let core =
        Core::new(config, view, shared_rng, Hooks::default(), timers, Box::new(std::time::SystemTime::now));
    let shared = NodeShared::new(core, credentials, false);
    let endpoint = SystemNetwork.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let node = Rc::new(NodeLocal::new(Arc::new(shared), codec, endpoint, rng));
    node.supervisor.set(Supervisor::start(RestartPolicy::default(), |_| {})).unwrap();
    TestNode { node, handlers: Handlers::default() }
}

/// Adds a handler, as Delegates does.
fn open(node: &TestNode, registration: HandlerRegistration) {
    registration.register(&node.handlers, node);
}

/// Records the answers of handlers.
#[derive(Default)]
struct Said(Mutex<Vec<(u64, HandlerResult)>>);

impl AnswerSink for Said {
    fn answer(&self, question: u64, answered: HandlerResult) {
        self.0.lock().unwrap().push((question, answered));
    }
}

impl Said {
    fn all(&self) -> Vec<(u64, HandlerResult)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

fn reply(value: impl Serialize) -> HandlerResult {
    HandlerResult::Reply(encoded(&value))
}

fn encoded(value: &impl Serialize) -> Bytes {
    let mut out = Vec::new();
    memberlist_protocol::wire::native::encode_payload(value, &mut out).unwrap();
    out.into()
}

fn peer() -> Sender {
    Sender::Member(NodeId::new("peer", 7))
}

fn deliver_from<M: PeerMessage>(node: &TestNode, from: &Sender, msg: &M, answer: Option<Answer>) -> Receipt {
    let bytes = encoded(msg);
    let arrived = IncomingMessage { answer, ..IncomingMessage::new(from, M::KIND, Payload::Own(bytes)) };
    node.handlers.deliver(node, arrived)
}

fn tell<M: PeerMessage>(node: &TestNode, msg: &M) -> Receipt {
    deliver_from(node, &peer(), msg, None)
}

fn ask<M: PeerMessage>(node: &TestNode, msg: &M, said: &Arc<Said>, number: u64) -> Receipt {
    deliver_from(node, &peer(), msg, Some(Answer::new(said.clone(), number)))
}

fn dropped(node: &TestNode, reason: &str) -> u64 {
    node.counters.read().dropped[reason]
}

/// A number, which the handler keeps.
#[derive(Message, Serialize, Deserialize, Debug, PartialEq)]
#[rtype(result = "u32")]
struct Number(u32);

impl PeerMessage for Number {
    const KIND: &'static str = "number/1";
}

/// Bytes.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Blob(Bytes);

impl PeerMessage for Blob {
    const KIND: &'static str = "blob/1";
}

/// An answer after so many seconds.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct After(u64);

impl PeerMessage for After {
    const KIND: &'static str = "after/1";
}

/// A message that fails or panics at the step that it names.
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
            Trouble::Refuse => Err(serde::ser::Error::custom("it will not do")),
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

/// The actor that handles all of these messages.
#[derive(Default)]
struct Desk {
    seen: Rc<RefCell<Vec<u32>>>,
    senders: Rc<RefCell<Vec<NodeId>>>,
    pause: Duration,
}

impl Actor for Desk {
    type Context = Context<Self>;
}

impl actix::Supervised for Desk {}

impl crate::supervisor::Child for Desk {}

impl Handler<Number> for Desk {
    type Result = u32;
    fn handle(&mut self, Number(n): Number, ctx: &mut Context<Self>) -> u32 {
        self.seen.borrow_mut().push(n);
        if !self.pause.is_zero() {
            ctx.wait(sleep(self.pause).into_actor(self));
        }
        n + 1
    }
}

impl Handler<FromPeer<Number>> for Desk {
    type Result = u32;
    fn handle(&mut self, m: FromPeer<Number>, _: &mut Context<Self>) -> u32 {
        self.senders.borrow_mut().push(m.from);
        m.msg.0
    }
}

impl Handler<Blob> for Desk {
    type Result = ();
    fn handle(&mut self, Blob(bytes): Blob, ctx: &mut Context<Self>) {
        self.seen.borrow_mut().push(bytes.len() as u32);
        if !self.pause.is_zero() {
            ctx.wait(sleep(self.pause).into_actor(self));
        }
    }
}

impl Handler<After> for Desk {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, After(seconds): After, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            sleep(Duration::from_secs(seconds)).await;
            seconds
        })
    }
}

impl Handler<Trouble> for Desk {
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

impl Handler<Stop> for Desk {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}

/// Waits until all that can happen now has happened.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

fn seen(desk: &Rc<RefCell<Vec<u32>>>) -> Vec<u32> {
    std::mem::take(&mut *desk.borrow_mut())
}

/// Adds a handler of numbers that pauses after each one.
fn slow(node: &TestNode, number: u64, pause: Duration) -> Rc<RefCell<Vec<u32>>> {
    let desk = Desk { pause, ..Desk::default() };
    let heard = desk.seen.clone();
    open(node, HandlerRegistration::typed::<Number>(number, 0, None, desk.start().recipient()));
    heard
}

#[test]
fn request_is_answered_with_the_result_and_a_message_is_not_answered() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        let heard = slow(&node, 1, Duration::ZERO);
        assert_eq!(tell(&node, &Number(1)), Receipt::Taken);
        assert_eq!(ask(&node, &Number(2), &said, 20), Receipt::Taken);
        assert_eq!(said.all(), [], "nothing is said before the receipt");
        settle().await;
        assert_eq!((said.all(), seen(&heard)), (vec![(20, reply(3u32))], vec![1, 2]));
    });
}

#[test]
fn handler_takes_messages_once_registered_before_delegates_has_a_turn() {
    simulate(async {
        let (node, desk) = (self::node().await, Desk::default());
        let (seen, addr) = (desk.seen.clone(), desk.start());
        assert_eq!(tell(&node, &Number(1)), Receipt::NoHandler);
        let registered = HandlerRegistration::typed::<Number>(1, 0, None, addr.recipient());
        let delegates = &node.mailboxes.delegates;
        assert!(delegates.command(ToDelegates::Serve(registered)).is_ok());
        assert!(delegates.command(ToDelegates::Unsubscribe { number: 2 }).is_ok());
        assert_eq!(tell(&node, &Number(2)), Receipt::Taken);
        assert_eq!(delegates.len(), 1, "the rest waits for its turn");
        settle().await;
        assert_eq!(*seen.borrow(), [2]);
    });
}

#[test]
fn handler_queue_holds_1024_messages_besides_64_in_the_mailbox() {
    simulate(async {
        let node = self::node().await;
        // Its mailbox has room for 16 alone.
        let heard = slow(&node, 1, Duration::from_secs(10));
        let other = Desk::default();
        let blobs = other.seen.clone();
        open(&node, HandlerRegistration::typed::<Blob>(2, 0, None, other.start().recipient()));
        let taken = |from: u32| {
            let receipts = (from..).map(|n| tell(&node, &Number(n)));
            receipts.take_while(|receipt| *receipt == Receipt::Taken).count()
        };
        assert_eq!(taken(0), 1024);
        settle().await;
        assert_eq!(taken(1024), 65, "one is done, and 64 are on their way");
        settle().await;
        assert_eq!(taken(1089), 0);
        assert_eq!(tell(&node, &Number(0)), Receipt::Busy);
        assert_eq!(dropped(&node, "handler_busy"), 4, "each of the three that were too many, and this one");
        assert_eq!(tell(&node, &Blob(Bytes::new())), Receipt::Taken, "another KIND flows");
        settle().await;
        assert_eq!(seen(&blobs), [0]);
        sleep(Duration::from_secs(100)).await;
        assert_eq!(taken(1089), 10, "ten more are done");
        sleep(Duration::from_secs(20_000)).await;
        assert_eq!(seen(&heard), (0..1099).collect::<Vec<_>>());
    });
}

#[test]
fn handler_queue_holds_4_mib_besides_4_mib_in_the_mailbox() {
    simulate(async {
        let node = self::node().await;
        let desk = Desk { pause: Duration::from_secs(10), ..Desk::default() };
        let heard = desk.seen.clone();
        open(&node, HandlerRegistration::typed::<Blob>(1, 0, None, desk.start().recipient()));
        let taken = |len: usize| {
            let receipts = (0..10).map(|_| tell(&node, &Blob(vec![0; len].into())));
            receipts.take_while(|receipt| *receipt == Receipt::Taken).count()
        };
        const MIB: usize = (1 << 20) - 8;
        let mut all = Vec::new();
        for _ in 0..4 {
            all.push(taken(MIB));
            settle().await;
        }
        assert_eq!(all, [4, 4, 1, 0], "one is done, four are on their way, four wait");
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(seen(&heard), [MIB as u32; 9]);
        let mut all = Vec::new();
        for _ in 0..4 {
            all.push(taken(8 * MIB));
            settle().await;
        }
        assert_eq!(all, [1, 1, 1, 0]);
        assert_eq!(taken(1), 0);
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(seen(&heard), [8 * MIB as u32; 3]);
    });
}

#[test]
fn slow_answer_delays_no_other() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        open(&node, HandlerRegistration::typed::<After>(1, 0, None, Desk::default().start().recipient()));
        for seconds in [1000, 3, 2] {
            assert_eq!(ask(&node, &After(seconds), &said, seconds), Receipt::Taken);
        }
        sleep(Duration::from_secs(5)).await;
        assert_eq!(said.all(), [(2, reply(2u64)), (3, reply(3u64))]);
        for n in 0..200 {
            assert_eq!(ask(&node, &After(0), &said, n), Receipt::Taken);
        }
        settle().await;
        assert_eq!(said.all().len(), 200, "one long one leaves room for 63");
        sleep(Duration::from_secs(1000)).await;
        assert_eq!(said.all(), [(1000, reply(1000u64))]);
    });
}

#[test]
fn expired_request_is_not_handled() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        let heard = slow(&node, 1, Duration::from_secs(10));
        let ask = |n: u32, within: Option<u64>| {
            let until = within.map(|within| crate::runtime::clock::now() + Duration::from_secs(within));
            let (bytes, answer) = (encoded(&Number(n)), Some(Answer::new(said.clone(), n.into())));
            let from = peer();
            let arrived = IncomingMessage {
                answer,
                until,
                ..IncomingMessage::new(&from, Number::KIND, Payload::Own(bytes))
            };
            assert_eq!(node.handlers.deliver(&node, arrived), Receipt::Taken);
        };
        // One is handled, and 64 are in the mailbox: the next ones wait in the queue.
        (0..65).for_each(|n| ask(n, None));
        settle().await;
        ask(65, Some(5));
        ask(66, Some(5000));
        sleep(Duration::from_secs(2000)).await;
        assert_eq!(seen(&heard), (0..65).chain([66]).collect::<Vec<_>>());
        assert_eq!(dropped(&node, "expired"), 1);
    });
}

#[test]
fn message_without_handler_or_unreadable_is_refused_and_counted() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        assert_eq!(ask(&node, &Number(1), &said, 1), Receipt::NoHandler);
        let heard = slow(&node, 1, Duration::ZERO);
        let give = |bytes: &'static [u8]| {
            let (bytes, answer) = (Bytes::from_static(bytes), Some(Answer::new(said.clone(), 2)));
            let from = &peer();
            let arrived =
                IncomingMessage { answer, ..IncomingMessage::new(from, Number::KIND, Payload::Own(bytes)) };
            node.handlers.deliver(&node, arrived)
        };
        assert_eq!([give(b""), give(b"\x01\x02"), give(b"\xfb")], [Receipt::Undecodable; 3]);
        let from = &peer();
        for kind in ["", "number/2", "numbe"] {
            let answer = Some(Answer::new(said.clone(), 3));
            let arrived = IncomingMessage {
                reliable: false,
                answer,
                ..IncomingMessage::new(from, kind, Payload::Read(b"\x05"))
            };
            assert_eq!(node.handlers.deliver(&node, arrived), Receipt::NoHandler, "{kind:?}");
        }
        assert_eq!((dropped(&node, "undecodable"), dropped(&node, "no_handler")), (3, 4));
        assert_eq!(give(b"\x05"), Receipt::Taken);
        settle().await;
        assert_eq!((seen(&heard), said.all()), (vec![5], vec![(2, reply(6u32))]));
    });
}

#[test]
fn panicking_message_is_the_only_one_that_is_lost() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        let supervisor = node.supervisor.get().unwrap();
        let heard = Rc::new(RefCell::new(Vec::new()));
        let kept = heard.clone();
        let desk = supervisor.supervise("desk", 16, move || Desk { seen: kept.clone(), ..Desk::default() });
        open(&node, HandlerRegistration::typed::<Trouble>(1, 0, None, desk.recipient()));
        use Trouble::*;
        for trouble in [Read, Handle, Write, Refuse, Lengthen, Drop] {
            let receipt = if trouble == Read { Receipt::Undecodable } else { Receipt::Taken };
            assert_eq!(ask(&node, &trouble, &said, 1), receipt);
            assert_eq!(tell(&node, &trouble), receipt);
            assert_eq!(ask(&node, &Nowhere, &said, 2), Receipt::Taken);
            settle().await;
            let mut all = said.all();
            assert_eq!(all.pop(), Some((2, reply(Nowhere))), "{trouble:?}");
            let report = all.pop().map(|(_, report)| report);
            match trouble {
                Read => assert_eq!(report, None),
                Handle => assert_eq!(report, Some(HandlerResult::HandlerGone)),
                Refuse => assert_eq!(report, Some(HandlerResult::Unfit("it will not do".into()))),
                _ => assert!(matches!(report, Some(HandlerResult::Unfit(_))), "{trouble:?}: {report:?}"),
            }
            assert_eq!(all, []);
        }
        assert_eq!(heard.borrow().len(), 4 * 2 + 6);
        assert_eq!(dropped(&node, "handler_gone"), 2);
    });
}

#[test]
fn stopped_handler_fails_all_waiting_requests() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        let desk = Desk { pause: Duration::from_secs(1), ..Desk::default() }.start();
        open(&node, HandlerRegistration::typed::<Number>(1, 0, None, desk.clone().recipient()));
        for n in 0..100 {
            assert_eq!(ask(&node, &Number(n), &said, u64::from(n)), Receipt::Taken);
        }
        settle().await;
        desk.do_send(Stop);
        sleep(Duration::from_secs(200)).await;
        let all = said.all();
        let answered = all.iter().filter(|(_, answered)| *answered != HandlerResult::HandlerGone).count();
        let mut questions: Vec<_> = all.iter().map(|(question, _)| *question).collect();
        questions.sort_unstable();
        assert_eq!(questions, (0..100).collect::<Vec<_>>());
        assert_eq!((answered, dropped(&node, "handler_gone")), (65, 35));
        assert_eq!(ask(&node, &Number(1), &said, 1), Receipt::NoHandler);
        assert!(node.handlers.table.borrow().typed.is_empty(), "its address is not kept");
        assert_eq!(*node.pumps.borrow(), 0);
        assert_eq!(said.all(), []);
        let idle = Desk::default().start();
        open(&node, HandlerRegistration::typed::<Number>(2, 0, None, idle.clone().recipient()));
        settle().await;
        idle.send(Stop).await.unwrap();
        settle().await;
        assert_eq!(tell(&node, &Number(1)), Receipt::NoHandler, "nothing has come since it stopped");
    });
}

#[test]
fn new_handler_of_a_kind_gets_new_messages_and_the_old_one_the_waiting() {
    simulate(async {
        let node = self::node().await;
        let first = slow(&node, 1, Duration::from_millis(10));
        for n in 0..100 {
            tell(&node, &Number(n));
        }
        let desk = Desk::default();
        let senders = desk.senders.clone();
        open(&node, HandlerRegistration::from_peer::<Number>(2, 0, desk.start().recipient()));
        assert_eq!(tell(&node, &Number(100)), Receipt::Taken);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(seen(&first), (0..100).collect::<Vec<_>>());
        assert_eq!(*senders.borrow(), [NodeId::new("peer", 7)]);
        assert_eq!(*node.pumps.borrow(), 1, "the pump of the first has ended");
        let third = slow(&node, 3, Duration::ZERO);
        // The first two have no say any more.
        node.handlers.remove(1);
        node.handlers.remove(2);
        assert_eq!(tell(&node, &Number(101)), Receipt::Taken);
        settle().await;
        assert_eq!((seen(&third), senders.borrow().len()), (vec![101], 1));
        node.handlers.remove(3);
        assert_eq!(tell(&node, &Number(102)), Receipt::NoHandler);
    });
}

#[test]
fn removed_handler_still_gets_the_messages_in_its_mailbox() {
    simulate(async {
        let (node, said) = (self::node().await, Arc::<Said>::default());
        let heard = slow(&node, 1, Duration::from_millis(10));
        for n in 0..100 {
            ask(&node, &Number(n), &said, u64::from(n));
        }
        settle().await;
        node.handlers.remove(1);
        let gone: Vec<_> = (65..100).map(|n| (n, HandlerResult::HandlerGone)).collect();
        assert_eq!(said.all().split_off(1), gone);
        sleep(Duration::from_secs(10)).await;
        assert_eq!((seen(&heard).len(), said.all().len(), *node.pumps.borrow()), (65, 64, 0));
    });
}

#[test]
fn closed_node_leaves_waiting_messages_to_their_handlers() {
    simulate(async {
        let node = self::node().await;
        let heard = slow(&node, 1, Duration::from_millis(10));
        for n in 0..100 {
            tell(&node, &Number(n));
        }
        node.handlers.close();
        assert_eq!(tell(&node, &Number(100)), Receipt::NoHandler);
        sleep(Duration::from_secs(10)).await;
        assert_eq!((seen(&heard).len(), *node.pumps.borrow()), (100, 0));
    });
}

#[test]
fn handler_with_senders_gets_no_message_from_an_unknown_one() {
    simulate(async {
        let node = self::node().await;
        let desk = Desk::default();
        let senders = desk.senders.clone();
        open(&node, HandlerRegistration::from_peer::<Number>(1, 0, desk.start().recipient()));
        let nobody = Sender::Address(([127, 0, 0, 1], 9).into());
        let stranger = NodeId::new("stranger", 3);
        assert_eq!(deliver_from(&node, &nobody, &Number(1), None), Receipt::NoHandler);
        assert_eq!(
            deliver_from(&node, &Sender::Stranger(stranger.clone()), &Number(1), None),
            Receipt::Taken
        );
        settle().await;
        assert_eq!(*senders.borrow(), [stranger]);
        let heard = slow(&node, 2, Duration::ZERO);
        assert_eq!(deliver_from(&node, &nobody, &Number(7), None), Receipt::Taken);
        settle().await;
        assert_eq!(seen(&heard), [7]);
    });
}

/// Counts messages, and notifies the test of the last one.
struct Counter {
    left: Arc<AtomicUsize>,
    done: Arc<Notify>,
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Blob> for Counter {
    type Result = ();
    fn handle(&mut self, _: Blob, _: &mut Context<Self>) {
        if self.left.fetch_sub(1, Relaxed) == 1 {
            self.done.notify_one();
        }
    }
}

/// Processor time of this thread.
fn cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0))
}

/// The cost of a message, to be measured when something here changes:
/// `cargo test --release -p actix-memberlist --lib -- --ignored --nocapture cost`.
#[test]
#[ignore = "a measurement: asked for by hand"]
fn cost_of_a_message_from_its_bytes_to_its_handler() {
    const ROUNDS: usize = 2000;
    let cases = [(16, 64), (16, 1000), (1024, 64), (1024, 1000)];
    for (capacity, batch, apart) in cases.iter().flat_map(|(c, b)| [(*c, *b, false), (*c, *b, true)]) {
        actix_rt::System::new().block_on(async {
            let node = self::node().await;
            for kind in ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"] {
                let desk = Desk::default().start().recipient();
                let queue = HandlerQueue::new(desk, node.handlers.excess(&node));
                let (of, name) = (MessageType::of::<Number>(), HandlerName::of(kind));
                let label = SpanLabel::child("number", None);
let deliver = route::to_queue::<Number, _, _>(queue.clone(), |_, _| Some(|msg, _: &HandlerSpan| msg), label);
                let route = Route { number: 1, name, of, queue: Some(queue), deliver };
                node.handlers.table.borrow_mut().insert(route);
            }
            let (left, done) = (Arc::<AtomicUsize>::default(), Arc::<Notify>::default());
            let parts = (left.clone(), done.clone());
            let counter = move |ctx: &mut Context<Counter>| {
                ctx.set_mailbox_capacity(capacity);
                let (left, done) = parts;
                Counter { left, done }
            };
            let other = Arbiter::new();
            let counter = match apart {
                true => Counter::start_in_arbiter(&other.handle(), counter),
                false => Counter::create(counter),
            };
            open(&node, HandlerRegistration::typed::<Blob>(1, 0, None, counter.recipient()));
            let (bytes, from) = (encoded(&Blob(Bytes::from(vec![7; 64]))), peer());
            let (mut delivering, start, busy) = (Duration::ZERO, Instant::now(), cpu());
            for _ in 0..ROUNDS {
                left.store(batch, Relaxed);
                let began = Instant::now();
                for _ in 0..batch {
                    let bytes = bytes.clone();
                    let arrived = IncomingMessage::new(&from, Blob::KIND, Payload::Own(bytes));
                    assert_eq!(node.handlers.deliver(&node, arrived), Receipt::Taken);
                }
                delivering += began.elapsed();
                done.notified().await;
            }
            let each = |time: Duration| time.as_nanos() / (ROUNDS * batch) as u128;
            println!(
                "mailbox {capacity}, {batch} at once, another thread: {apart}: deliver {} ns, node's thread {} ns, handled after {} ns",
                each(delivering),
                each(cpu() - busy),
                each(start.elapsed())
            );
            other.stop();
        });
    }
}
