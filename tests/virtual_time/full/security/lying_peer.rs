//! A malicious member with a hand-written link protocol, in a cluster with two honest nodes.
//!
//! The malicious member is named `liar`. It attacks node 0, which this file calls "the node". Node 1 is the honest
//! peer, whose messages show that the node still works.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant as StdInstant};

use actix::{Actor, Context, Handler, Message, MessageResult, ResponseFuture};
use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::discover::Refusal;
use actix_memberlist::network::{Connection, Endpoint, Network};
use actix_memberlist::peer_messages::{FromPeer, LinkEvent, Upload};
use actix_memberlist::{Cluster, Config, MemberState, NodeId, Peer, PeerMessage};
use allocation_counter::measure;
use bytes::Bytes;
use futures_util::StreamExt;
use memberlist_protocol::link::{Answer, Carrier, Hello, Lane, Limits, ReceivedRange, SentRange, Welcome};
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::encryption::{KeyShare, Opening, SEAL_HEAD, StreamEnd};
use memberlist_protocol::wire::link::{DeliveryMode, Frame, MessageFrame};
use memberlist_protocol::wire::message::{Alive, PayloadAddress, Receipt, Remembered};
use memberlist_protocol::wire::packet::{Labels, PacketCodec, StreamPreamble};
use memberlist_protocol::wire::state::State;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{link as frames, native as codec};
use memberlist_tests::malformed::header_of;
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::sealed_cluster::{key, with_key};
use super::streams::framed;

/// The instance ID of the malicious member.
pub(super) const RUN: u64 = 77;

pub(super) const WAIT_TIMEOUT: Duration = secs(10);

pub(super) const MIB: u64 = 1 << 20;

#[derive(Message, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[rtype(result = "()")]
pub(super) struct Note(pub(super) u64);

impl PeerMessage for Note {
    const KIND: &'static str = "note/1";
}

/// A recursive value that can also contain lists of zero-sized elements.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(super) enum Tree {
    Leaf(Vec<()>),
    Branch(Vec<Tree>),
    Next(Option<Box<Tree>>),
    Text(String, Vec<u64>),
}

#[derive(Message, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[rtype(result = "()")]
pub(super) struct Plant(pub(super) Tree);

impl PeerMessage for Plant {
    const KIND: &'static str = "plant/1";
}

/// A request for a response of the given size in bytes.
#[derive(Message, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[rtype(result = "Option<Bytes>")]
pub(super) struct Fetch(pub(super) usize);

impl PeerMessage for Fetch {
    const KIND: &'static str = "fetch/1";
}

/// An upload whose body is either read completely or not at all.
#[derive(Message, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[rtype(result = "u64")]
pub(super) struct Store {
    pub(super) read: bool,
}

impl PeerMessage for Store {
    const KIND: &'static str = "store/1";
}

/// The messages that handlers have received, each with the name of its sender.
pub(super) type ReceivedLog = Rc<RefCell<Vec<(String, String)>>>;

#[derive(Default)]
pub(super) struct TestHandler {
    pub(super) received_log: ReceivedLog,
    pub(super) refused: Rc<RefCell<Vec<(String, Refusal)>>>,
}

impl Actor for TestHandler {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(1024);
    }
}

impl TestHandler {
    fn record(&self, from: &NodeId, entry: String) {
        self.received_log.borrow_mut().push((from.name().to_owned(), entry));
    }
}

impl Handler<FromPeer<Note>> for TestHandler {
    type Result = ();
    fn handle(&mut self, note: FromPeer<Note>, _: &mut Context<Self>) {
        let Note(number) = note.msg;
        self.record(&note.from, format!("note {number}"));
    }
}

impl Handler<FromPeer<Plant>> for TestHandler {
    type Result = ();
    fn handle(&mut self, plant: FromPeer<Plant>, _: &mut Context<Self>) {
        self.record(&plant.from, "plant".into());
    }
}

impl Handler<FromPeer<Fetch>> for TestHandler {
    type Result = MessageResult<FromPeer<Fetch>>;
    fn handle(&mut self, request: FromPeer<Fetch>, _: &mut Context<Self>) -> Self::Result {
        let Fetch(size) = request.msg;
        let response = Bytes::from(vec![7; size]);
        MessageResult(Some(response))
    }
}

impl Handler<Upload<Store>> for TestHandler {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, mut upload: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        let received_log = self.received_log.clone();
        let from = upload.from.name().to_owned();
        Box::pin(async move {
            if !upload.head.read {
                // Delay reading the body.
                sleep(secs(300)).await;
            }

            let mut body_len = 0;
            while let Some(chunk) = upload.body.next().await {
                let Ok(chunk) = chunk else {
                    received_log.borrow_mut().push((from, "cut".into()));
                    return 0;
                };
                body_len += chunk.len() as u64;
            }
            body_len
        })
    }
}

impl Handler<LinkEvent> for TestHandler {
    type Result = ();
    fn handle(&mut self, event: LinkEvent, _: &mut Context<Self>) {
        match event {
            LinkEvent::Refused { peer, why, .. } => {
                self.refused.borrow_mut().push((peer.name().to_owned(), why));
            }
            LinkEvent::Removed { by } => self.record(&by, "removed".into()),
            _ => {}
        }
    }
}

/// A stream between the malicious member and the node, optionally encrypted.
pub(super) struct Line {
    pub(super) stream: Box<dyn Connection>,
    pub(super) seals: Option<memberlist_protocol::wire::encryption::StreamEncryption>,
    /// Plaintext that has been received, but not read yet.
    pub(super) opened: Vec<u8>,
}

impl Line {
    /// Returns the bytes in their wire form, encrypted if the stream is encrypted.
    pub(super) fn sealed(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let Some(seals) = &mut self.seals else { return bytes.to_vec() };
        let mut out = Vec::new();
        while !bytes.is_empty() {
            let len = seals.seal(bytes, &mut out).unwrap();
            bytes = &bytes[len..];
        }
        out
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let out = self.sealed(bytes);
        self.stream.write_all(&out).await
    }

    pub(super) async fn read(&mut self, len: usize) -> io::Result<Vec<u8>> {
        while self.opened.len() < len {
            self.receive_more().await?;
        }
        Ok(self.opened.drain(..len).collect())
    }

    /// Buffers the next record of an encrypted stream, or the available bytes of an unencrypted stream.
    async fn receive_more(&mut self) -> io::Result<()> {
        if let Some(seals) = &mut self.seals {
            let len = self.stream.read_u16_le().await?;
            let mut record = vec![0; usize::from(len)];
            self.stream.read_exact(&mut record).await?;
            seals.open(&mut record).map_err(|_| io::ErrorKind::InvalidData)?;
            self.opened.extend_from_slice(&record);
            return Ok(());
        }

        let mut buffer = [0; 4096];
        let len = self.stream.read(&mut buffer).await?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.opened.extend_from_slice(&buffer[..len]);
        Ok(())
    }

    /// Reads a frame, and returns it without its length prefix.
    pub(super) async fn frame(&mut self) -> io::Result<Vec<u8>> {
        let len = self.read(4).await?;
        let len = u32::from_le_bytes(*len.first_chunk().unwrap());
        self.read(len as usize).await
    }

    /// Reads until the node closes the stream, and returns how long that takes.
    pub(super) async fn end(&mut self) -> Duration {
        let start = Instant::now();
        let mut buffer = vec![0; 4096];
        let closed = async { while matches!(self.stream.read(&mut buffer).await, Ok(1..)) {} };
        assert!(timeout(secs(180), closed).await.is_ok(), "the node did not close the connection");
        start.elapsed()
    }
}

/// Encodes a frame and its payload.
pub(super) fn encode_frame(frame: &Frame<'_>, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frames::begin(frame, payload.len(), &mut out);
    out.extend_from_slice(payload);
    out
}

/// Encodes the welcome and the clock reading that start each connection.
pub(super) fn encode_welcome(lanes: Vec<ReceivedRange>) -> Vec<u8> {
    let welcome = Welcome { lanes, limits: Limits::of(&config()) };
    let mut bytes = framed(&codec::encode_welcome(&Ok(welcome)));
    frames::begin(&Frame::Clock(5000), 0, &mut bytes);
    bytes
}

/// Returns a lane's received range: all messages before `next`, or unknown.
pub(super) fn received(next: Option<u64>) -> ReceivedRange {
    ReceivedRange { next, refused: Vec::new() }
}

/// Encodes a welcome that acknowledges no new messages.
pub(super) fn welcome_to(hello: &Hello) -> Vec<u8> {
    encode_welcome(hello.lanes.iter().map(|sent| received(Some(sent.first))).collect())
}

/// Returns a valid hello that uses `number` for both the link and the connection.
pub(super) fn hello(from: NodeId, to: NodeId, carrier: Carrier, number: u64) -> Hello {
    Hello {
        from,
        to,
        carrier,
        link: number,
        connection: number,
        lanes: vec![SentRange { first: 0, next: 0 }; carrier.lanes().len()],
        answers: 0,
        welcomed: 0,
        longest_answer: 1 << 20,
    }
}

pub(super) fn payload(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    codec::encode_payload(value, &mut out).unwrap();
    out
}

/// Two honest nodes and a malicious peer that both accept as a member.
pub(super) struct AttackScenario {
    pub(super) world: World,
    pub(super) endpoint: Arc<dyn Endpoint>,
    pub(super) packet_codec: PacketCodec,
    pub(super) id: NodeId,
    pub(super) received_log: ReceivedLog,
    pub(super) refused: Rc<RefCell<Vec<(String, Refusal)>>>,
    /// The number of notes that the honest peer has sent.
    pub(super) notes: u64,
    /// The connection number in the latest hello.
    pub(super) connection: u64,
    pub(super) incarnation: u32,
}

/// Returns a configuration without probes and push/pull, so that only the test's messages are sent.
pub(super) fn config() -> Config {
    Config {
        probe_interval: Duration::ZERO,
        push_pull_interval: Duration::ZERO,
        peer_queue_bytes: 1 << 20,
        ..Config::lan()
    }
}

impl AttackScenario {
    pub(super) async fn new(is_encrypted: bool) -> Self {
        let mut world = World::new(5, config()).unrecorded();
        for i in 0..2 {
            let builder = if is_encrypted { with_key(&world, i, 3) } else { world.builder(i) };
            world.add(builder).await;
        }
        world.join_to(1, 0).await;

        let address = SocketAddr::from(([10, 9, 9, 9], 7946));
        let endpoint = world.network.bind(address).await.unwrap();
        let keys = [key(3)];
        let keys = is_encrypted.then_some(&keys[..]);
        let packet_codec =
            PacketCodec::new(&config(), Labels::new(""), keys, EncryptionMode::Required).unwrap();
        let id = NodeId::new("liar", RUN);

        let handler = TestHandler::default();
        let received_log = handler.received_log.clone();
        let refused = handler.refused.clone();
        let handler = handler.start();
        let node = &world.nodes[0];
        node.serve_from::<Note>(handler.clone().recipient()).unwrap().detach();
        node.serve_from::<Plant>(handler.clone().recipient()).unwrap().detach();
        node.serve_from::<Fetch>(handler.clone().recipient()).unwrap().detach();
        node.serve_upload::<Store>(handler.clone().recipient()).unwrap().detach();
        node.subscribe_links(handler.recipient()).unwrap().detach();

        let mut scenario = Self {
            world,
            endpoint,
            packet_codec,
            id,
            received_log,
            refused,
            notes: 0,
            connection: 0,
            incarnation: 1,
        };
        scenario.join().await;
        let has_joined = |world: &World| world.nodes.iter().all(|node| node.view().alive_count() == 3);
        scenario.world.wait_until(secs(20), has_joined).await.unwrap();
        scenario
    }

    /// Announces the malicious member to the node in a push/pull.
    pub(super) async fn join(&mut self) {
        let mut line = self.open(StreamKind::PushPull).await;

        let member =
            Member::new(self.id.clone(), self.endpoint.local_addr(), self.incarnation, StdInstant::now());
        let record = Remembered { alive: Alive::of(&member), state: MemberState::Alive };
        let header = header_of(self.id.clone());
        let state = State::encode(header, [record].into_iter(), &[]);

        line.write(&framed(&state)).await.unwrap();
        line.frame().await.unwrap();
    }

    pub(super) fn node(&self) -> &Cluster {
        &self.world.nodes[0]
    }

    pub(super) fn node_id(&self) -> NodeId {
        self.node().view().local().id.clone()
    }

    /// Opens a stream as an honest node does.
    pub(super) async fn open(&mut self, kind: StreamKind) -> Line {
        let stream = self.endpoint.dial(addr(0)).await.unwrap();
        let mut line = Line { stream, seals: None, opened: Vec::new() };
        match self.packet_codec.open_stream(RUN) {
            StreamPreamble::Plain(head) => line.write(&[&head[..], &[kind.byte()]].concat()).await.unwrap(),
            StreamPreamble::Sealed(head, opening) => {
                line.write(&head).await.unwrap();
                let response = line.frame().await.unwrap();
                let key_share = KeyShare::read(*response.first_chunk().unwrap());
                line.seals = self.packet_codec.seals().stream(b"", opening, key_share, StreamEnd::Dialled);
                line.write(&[kind.byte()]).await.unwrap();
            }
            StreamPreamble::HashiCorp => unreachable!("these nodes speak the native wire"),
        }
        line
    }

    /// Accepts the next stream that the node dials, and returns it with its kind. Skips streams that the node
    /// has abandoned.
    pub(super) async fn accept(&mut self) -> (Line, StreamKind) {
        loop {
            let accepted = poll_fn(|cx| self.endpoint.poll_accept(cx));
            let (stream, _) = timeout(secs(120), accepted).await.expect("the node should dial").unwrap();
            if let Ok(accepted) = self.handshake(stream).await {
                return accepted;
            }
        }
    }

    /// Reads the preamble of an accepted stream, and completes the key exchange if the stream is encrypted.
    async fn handshake(&mut self, stream: Box<dyn Connection>) -> io::Result<(Line, StreamKind)> {
        let mut line = Line { stream, seals: None, opened: Vec::new() };
        // The wire version and the flags.
        line.read(2).await?;

        if self.packet_codec.seals_out() {
            let opening = line.read(SEAL_HEAD).await?;
            let opening = Opening::read(*opening.first_chunk().unwrap());
            let key_share = self.packet_codec.seals().half(RUN);
            line.write(&framed(&key_share.to_bytes())).await?;
            line.seals = self.packet_codec.seals().stream(b"", opening, key_share, StreamEnd::Accepted);
            assert!(line.opened.is_empty(), "no data should precede the response");
        }

        let kind = line.read(1).await?[0];
        Ok((line, StreamKind::of(kind).unwrap()))
    }

    /// Accepts a link with a welcome that acknowledges no new messages.
    pub(super) async fn welcome(&mut self) -> (Line, Hello) {
        let (mut line, hello) = self.accept_hello().await;
        line.write(&welcome_to(&hello)).await.unwrap();
        (line, hello)
    }

    /// Accepts the next link that the node dials, and reads its hello without responding.
    pub(super) async fn accept_hello(&mut self) -> (Line, Hello) {
        loop {
            let (mut line, kind) = self.accept().await;
            assert_eq!(kind, StreamKind::Link);
            if let Ok(hello) = line.frame().await {
                return (line, codec::decode_hello(&hello).unwrap());
            }
        }
    }

    /// Returns a valid hello for a new link without previous state.
    pub(super) fn hello(&mut self, carrier: Carrier) -> Hello {
        self.connection += 1;
        hello(self.id.clone(), self.node_id(), carrier, self.connection)
    }

    /// Dials a link with `hello`, and returns the node's welcome or refusal.
    pub(super) async fn greet(&mut self, hello: &Hello) -> (Line, Answer) {
        let mut line = self.open(StreamKind::Link).await;
        line.write(&framed(&codec::encode_hello(hello))).await.unwrap();
        let answer = codec::decode_welcome(&line.frame().await.unwrap()).unwrap();
        if answer.is_ok() {
            let clock = line.frame().await.unwrap();
            assert!(matches!(frames::read(&clock), Ok(Frame::Clock(_))));
        }
        (line, answer)
    }

    /// Opens a connection that the node accepts.
    pub(super) async fn link(&mut self, carrier: Carrier) -> Line {
        let hello = self.hello(carrier);
        let (line, answer) = self.greet(&hello).await;
        assert!(answer.is_ok(), "{answer:?}");
        line
    }

    /// Sends malformed bytes, and asserts that the node closes the stream and counts a drop for `reason`.
    /// Returns the elapsed time.
    pub(super) async fn assert_closed(
        &self,
        mut line: Line,
        lie: &str,
        bytes: &[u8],
        reason: &str,
    ) -> Duration {
        let before = self.dropped(reason);
        // The node may have closed the stream before all is written.
        let _ = line.write(bytes).await;
        let elapsed = line.end().await;
        assert_eq!(self.dropped(reason), before + 1, "{lie}: {:?}", self.node().metrics().dropped);
        elapsed
    }

    pub(super) fn dropped(&self, reason: &str) -> u64 {
        self.node().metrics().dropped[reason]
    }

    /// Returns the node's handle to the malicious member.
    pub(super) fn peer(&self) -> Peer {
        self.node().peer(&self.id).expect("the peer should be a member")
    }

    /// Returns the malicious member's messages that reached a handler.
    pub(super) fn delivered(&self) -> Vec<String> {
        self.received_from("liar")
    }

    fn received_from(&self, sender: &str) -> Vec<String> {
        let entries = self.received_log.borrow();
        entries.iter().filter(|(from, _)| from == sender).map(|(_, entry)| entry.clone()).collect()
    }

    /// Asserts that the node still serves the messages and requests of an honest peer.
    pub(super) async fn serves(&mut self) {
        let peer = self.world.nodes[1].peer(&self.node_id()).expect("the peer should be known");
        for _ in 0..3 {
            self.notes += 1;
            let delivery = peer.send(&Note(self.notes)).expect("the queue should have capacity");
            assert_eq!(timeout(secs(1), delivery).await.expect("timed out"), Ok(()));
        }

        let response = peer.ask(&Fetch(100), secs(1)).await;
        assert_eq!(response.unwrap().unwrap().len(), 100);
    }

    /// Asserts that the honest peer is served, each of its notes arrived once, nothing panicked, and no
    /// streams leaked.
    pub(super) async fn assert_unharmed(&mut self) {
        self.serves().await;
        sleep(ms(100)).await;
        let expected: Vec<_> = (1..=self.notes).map(|number| format!("note {number}")).collect();
        assert_eq!(self.received_from("n001"), expected);

        self.world.nodes[1].ping("n000", addr(0)).await.unwrap();
        let metrics = self.node().metrics();
        assert_eq!((metrics.restarts.values().sum::<u64>(), metrics.dropped["panicked"]), (0, 0));
        assert_eq!(self.node().view().alive_count(), 3);
    }

    /// Asserts that only the honest peer's link remains open.
    pub(super) async fn quiet(&mut self) {
        self.assert_unharmed().await;
        let metrics = self.node().metrics();
        assert_eq!((metrics.links_open, metrics.streams_open), (1, 0), "the honest peer's link");
    }

    /// Rejoins the malicious member as a new instance.
    pub(super) async fn rejoin_as_new_instance(&mut self) {
        self.id = NodeId::new("liar", self.id.run() + 1);
        self.incarnation += 1;
        self.join().await;

        let is_known =
            |world: &World| world.nodes[0].view().get("liar").is_some_and(|member| member.id == self.id);
        self.world.wait_until(WAIT_TIMEOUT, is_known).await.expect("the name should be known");
    }
}

/// Runs a test with and without encryption.
pub(super) fn in_both<F: Future<Output = ()>>(test: impl Fn(AttackScenario) -> F) {
    for is_encrypted in [false, true] {
        paused(async { test(AttackScenario::new(is_encrypted).await).await });
    }
}

/// Runs a test with and without encryption, and checks that peak memory is at most `max_bytes` bytes.
pub(super) fn in_both_within<F: Future<Output = ()>>(max_bytes: u64, test: impl Fn(AttackScenario) -> F) {
    let memory = measure(|| in_both(test));
    assert!(memory.bytes_max <= max_bytes, "{memory:?}");
}

/// The flag in the length of an upload's KIND.
pub(super) const HAS_SCHEMA: u8 = 0x80;

/// Encodes the head and the schema of an upload from the malicious member to the node. The schema has no name and two
/// unknown shapes, so the node accepts any type.
pub(super) fn upload(scenario: &AttackScenario, kind: &str, head: &impl Serialize) -> Vec<u8> {
    let address =
        codec::encode_address(&PayloadAddress::Direct { from: scenario.id.clone(), to: scenario.node_id() });
    let head = [&address[..], &[kind.len() as u8 | HAS_SCHEMA], kind.as_bytes(), &payload(head)].concat();
    [framed(&head), framed(&[0; 3])].concat()
}

/// Begins an upload, and returns the node's receipt.
pub(super) async fn begin(scenario: &mut AttackScenario, read: bool) -> (Line, Receipt) {
    let mut line = scenario.open(StreamKind::Upload).await;
    let first = upload(scenario, Store::KIND, &Store { read });
    line.write(&first).await.unwrap();
    let receipt = line.frame().await.unwrap();
    (line, codec::decode_receipt(receipt[0]).unwrap())
}

/// Encodes `Note(value)` as the message with the sequence number `number` on the ordered lane.
pub(super) fn note(number: u64, value: u64) -> Vec<u8> {
    tell(Lane::Ordered, number, Note::KIND, &payload(&Note(value)))
}

/// Encodes a message that expects no response.
pub(super) fn tell(lane: Lane, number: u64, kind: &str, payload: &[u8]) -> Vec<u8> {
    message(lane, number, DeliveryMode::OneWay, kind, payload)
}

/// Encodes a message of any mode.
pub(super) fn message(lane: Lane, number: u64, mode: DeliveryMode, kind: &str, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    MessageFrame { lane, number, mode, name: kind.as_bytes(), payload }.begin(payload.len(), &mut out);
    out.extend_from_slice(payload);
    out
}
