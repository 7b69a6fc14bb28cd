//! Malformed and useless traffic against running nodes: the member table is unchanged, each drop is counted
//! by reason, and the nodes keep responding.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use actix_memberlist::member_info::Versions;
use actix_memberlist::metrics::InboxMetrics;
use actix_memberlist::{
    Broadcast, Cluster, Config, Member, MemberEvent, MemberState, NodeId, Phase, Replay, Until,
};
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use memberlist_protocol::membership::PackedTags;
use memberlist_protocol::membership::member::MAX_META;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::message::{Ack, Alive, Message, Nack, Ping, Remembered};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::MAX_PARTS;
use memberlist_protocol::wire::state::{Refusal, State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::stream::StreamRejection;
use memberlist_tests::campaign::seeds;
use memberlist_tests::loopback::{WAIT_LIMIT, patient, wait_until};
use memberlist_tests::malformed::{
    Cast, FUZZER_SEEDS, Fuzzer, LABEL, MAX_DATAGRAM, OTHER_LABEL, addr, extremes, header_of, nested, packet,
    packet_of, read, stream_of, written,
};
use memberlist_tests::{ms, secs};

/// Returns the events that a subscriber has received so far.
fn received_events(events: &mut (impl Stream<Item = MemberEvent> + Unpin)) -> Vec<MemberEvent> {
    std::iter::from_fn(|| events.next().now_or_never().flatten()).collect()
}

async fn start(name: &str, config: Config) -> Cluster {
    let loopback = "127.0.0.1:0";
    let node = Cluster::builder(name).config(config).label(LABEL).bind_addr(loopback);
    node.start().await.unwrap()
}

/// Starts two joined nodes and waits until they serve and their gossip queues are empty.
async fn pair() -> (Cluster, Cluster) {
    // One test waits until the node closes a silent stream.
    pair_with(Config { tcp_timeout: secs(10), ..patient() }).await
}

async fn pair_with(config: Config) -> (Cluster, Cluster) {
    let north = start("north-tower", config.clone()).await;
    let south = start("south-tower", config).await;
    south.join(&[&addr(&north).to_string()]).await.unwrap();
    for node in [&north, &south] {
        assert!(node.ready(Until::Members(2), WAIT_LIMIT).await.unwrap());
        wait_until("both serve", || node.view().alive().all(|member| member.phase() == Phase::Serving)).await;
    }
    let quiet = || north.metrics().broadcasts_queued + south.metrics().broadcasts_queued == 0;
    wait_until("all gossip is sent", quiet).await;
    (north, south)
}

fn id(node: &Cluster) -> NodeId {
    node.view().local().id.clone()
}

/// Returns a node's complete member table.
fn table(node: &Cluster) -> BTreeMap<String, String> {
    let row = |m: &Member| format!("{:?}", (m.id.run(), m.incarnation, m.state, m.addr, &m.tags, &m.meta));
    node.view().all().map(|m| (m.name().to_owned(), row(m))).collect()
}

fn assert_unharmed(node: &Cluster) {
    let metrics = node.metrics();
    assert!(metrics.restarts.values().all(|n| *n == 0), "{:?}", metrics.restarts);
    assert_eq!((metrics.dropped["panicked"], metrics.stalls), (0, 0));
}

/// A sender with a socket that is not a member.
struct UnknownSender {
    socket: UdpSocket,
    node: SocketAddr,
    id: NodeId,
    pings: u32,
}

impl UnknownSender {
    fn of(node: &Cluster) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(ms(100))).unwrap();
        Self { socket, node: addr(node), id: id(node), pings: 1 << 30 }
    }

    fn send(&self, datagram: &[u8]) {
        // A datagram that is lost in a full buffer does not matter here.
        let _ = self.socket.send_to(datagram, self.node);
    }

    fn receive(&self) -> Option<Vec<u8>> {
        let mut buf = vec![0; MAX_DATAGRAM];
        self.socket.recv(&mut buf).ok().map(|len| buf[..len].to_vec())
    }

    /// Collects the responses to all earlier datagrams. An indirect ping of `member` takes the slowest path,
    /// so its nack marks the end. The ping is sent twice, because one actor may need to query another.
    fn all_responses(&mut self, member: &Member) -> Vec<Vec<u8>> {
        let cast = Cast { about: member.id.clone(), from: NodeId::new("a stranger", 1), addr: member.addr };
        let envelope = Envelope::new(LABEL).unwrap();
        let mut answers = Vec::new();
        let mut rounds = 0;
        let deadline = Instant::now() + WAIT_LIMIT;
        while Instant::now() < deadline {
            self.pings += 1;
            let last = [Message::Nack(Nack { seq: self.pings })];
            self.send(&packet(LABEL, &[cast.indirect_ping(self.pings)]));
            // The node rate-limits responses to unknown senders.
            while let Some(answer) = self.receive() {
                if read(&envelope, &answer).0 != last {
                    answers.push(answer);
                    continue;
                }
                rounds += 1;
                if rounds == 2 {
                    return answers;
                }
                break;
            }
        }
        panic!("the node stopped responding to requests");
    }

    /// Pings until an ack arrives, which proves that the node has read all earlier datagrams.
    fn catch_up(&mut self) {
        let envelope = Envelope::new(LABEL).unwrap();
        let deadline = Instant::now() + WAIT_LIMIT;
        while Instant::now() < deadline {
            self.pings += 1;
            let seq = self.pings;
            let target = self.id.clone();
            let from = NodeId::new("a stranger", 1);
            self.send(&packet(LABEL, &[Message::Ping(Ping { seq, target, from })]));
            let mut buf = [0; 2048];
            while let Ok(len) = self.socket.recv(&mut buf) {
                let (messages, _) = read(&envelope, &buf[..len]);
                if messages.contains(&Message::Ack(Ack { seq, payload: Bytes::new(), digest: None })) {
                    return;
                }
            }
        }
        panic!("the node stopped responding to pings");
    }

    /// Sends datagrams no faster than the node reads them.
    fn send_all(&mut self, fuzzer: &mut Fuzzer, datagrams: impl IntoIterator<Item = Vec<u8>>) -> usize {
        let mut sent = 0;
        for datagram in datagrams {
            fuzzer.note(&datagram);
            self.send(&datagram);
            sent += 1;
            if sent % 32 == 0 || datagram.len() > 1400 {
                self.catch_up();
            }
        }
        self.catch_up();
        sent
    }

    /// Sends `bytes` on a new stream, half-closes it, and reads until EOF.
    fn stream(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = TcpStream::connect(self.node).unwrap();
        stream.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
        // The node may close the stream before the write completes.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(Shutdown::Write);
        let mut answer = Vec::new();
        match stream.read_to_end(&mut answer) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => panic!("a stream is left open"),
            _ => answer,
        }
    }
}

/// Returns one datagram for each drop reason.
fn one_for_each_reason() -> Vec<Vec<u8>> {
    let nack = packet(LABEL, &[Message::Nack(Nack { seq: 7 })]);
    let flags_at = 3 + LABEL.len();
    let with = |at: usize, byte: u8| {
        let mut bytes = nack.clone();
        bytes[at] = byte;
        bytes
    };
    let part = |bytes: &[u8]| packet_of(LABEL, &[bytes]);
    let mut too_much = Cast::of("somebody", "anybody").alive();
    too_much.meta = vec![0; MAX_META].into();
    vec![
        b"GET / HTTP/1.1".to_vec(),
        with(0, 7),
        with(0, 0xB2),
        packet("", &[Message::Nack(Nack { seq: 7 })]),
        with(flags_at, 8),
        with(flags_at, 1),
        with(flags_at, 2),
        with(flags_at, 4),
        nack[..nack.len() - 1].to_vec(),
        [&nack[..], b"x"].concat(),
        with(flags_at + 1, 0),
        part(&[99]),
        part(&[4, 1, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 0, 0, 0, 0]),
        part(&[2, 7, 0xfd, 0, 0, 0, 0, 0, 0, 0, 1]),
        part(&[4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 0, 0, 0, 0]),
        part(&written(&Message::Alive(too_much))),
        Vec::new(),
    ]
}

/// Returns messages that use the members' real names and instance IDs, but must change nothing.
fn useless(about: &Member, other: &Member) -> Vec<Message> {
    let real = Cast { about: about.id.clone(), from: other.id.clone(), addr: about.addr };
    let own = Alive::of(about);
    let elsewhere = |addr: &str| Alive { addr: addr.parse().unwrap(), ..Cast::of("nobody", "x").alive() };
    vec![
        // Stale or impossible incarnations.
        real.suspect(about.incarnation - 1),
        real.dead(about.incarnation - 1),
        real.suspect(u32::MAX),
        real.dead(u32::MAX),
        Message::Alive(own.clone()),
        Message::Alive(Alive { incarnation: about.incarnation - 1, meta: "old".into(), ..own.clone() }),
        Message::Alive(Alive { incarnation: u32::MAX, versions: no_versions(), ..own.clone() }),
        // Unknown members.
        Cast::of("nobody", "north-tower").suspect(1),
        Cast::of("nobody", "nobody").dead(1),
        Message::Alive(Alive { incarnation: 0, ..Cast::of("nobody", "x").alive() }),
        Message::Alive(elsewhere("224.0.0.1:9")),
        Message::Alive(elsewhere("0.0.0.0:9")),
        Message::Alive(elsewhere("127.0.0.1:0")),
        Message::Alive(elsewhere("255.255.255.255:9")),
        // A member's name at a different address. The member keeps its name.
        Message::Alive(Alive { addr: RIVAL.parse().unwrap(), id: NodeId::new(about.name(), 3), ..own }),
        // Requests and responses for other nodes.
        Cast::of("nobody", "south-tower").ping(1),
        Cast::of("nobody", "south-tower").indirect_ping(1),
        Message::Ack(Ack { seq: 12, payload: vec![1; MAX_META].into(), digest: None }),
        Message::Nack(Nack { seq: 12 }),
    ]
}

const RIVAL: &str = "127.0.0.1:9";

fn no_versions() -> Versions {
    let nobody = actix_memberlist::member_info::VersionRange { min: 0, max: 0, current: 0 };
    Versions { protocol: nobody, delegate: nobody }
}

/// Returns messages of each kind about `about` that have no effect, even if one or two bytes are corrupted:
///
/// - The instance ID differs from the real IDs in all eight bytes, so suspicions and pings refer to another
///   instance. (A dead message about the node itself only makes it repeat its alive message.)
/// - In an alive message, the six version bytes and the preceding metadata are zero. Valid versions require
///   three changes.
fn inert(about: &NodeId, runs: [u64; 2]) -> Vec<Message> {
    let bytes = runs.map(u64::to_le_bytes);
    let other = |i: usize| (0..=255).find(|b| bytes.iter().all(|run| run[i] != *b)).unwrap();
    let run = u64::from_le_bytes(std::array::from_fn(other));
    let cast = Cast { about: NodeId::new(about.name(), run), ..Cast::of("", "north-tower") };
    let mut messages = cast.each_kind();
    for message in &mut messages {
        if let Message::Alive(alive) = message {
            alive.tags = PackedTags::default();
            alive.meta = vec![0; 12].into();
            alive.versions = no_versions();
        }
    }
    messages
}

#[actix::test]
async fn malicious_bytes_change_no_state_and_are_counted_by_reason() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        let mut fuzzer = Fuzzer::new(rng_seed);
        let (north, south) = pair().await;
        let nodes = [&north, &south];
        let before = nodes.map(table);
        let mut events = nodes.map(|node| Box::pin(node.events(Replay::None)));
        let mut stranger = UnknownSender::of(&north);

        let datagrams = hostile_datagrams(&mut fuzzer, &mut stranger, &north, &south);
        assert!(datagrams > 5000, "{datagrams}");
        let streams = hostile_streams(&mut fuzzer, &stranger, &north, &south);
        assert!(streams > 300, "{streams}");

        assert_every_drop_reason_occurred(&north);

        // Wait for delayed effects.
        tokio::time::sleep(ms(1500)).await;
        assert_eq!(nodes.map(table), before);
        for (node, events) in nodes.iter().zip(&mut events) {
            assert_unharmed(node);
            assert_eq!((node.metrics().refutations, node.health()), (0, 0));
            let only_rivals = |e: &MemberEvent| {
                matches!(e, MemberEvent::Conflict { kept, other, .. }
                if before[0].contains_key(kept.name()) && *other == RIVAL.parse().unwrap())
            };
            let received = received_events(events);
            assert!(received.iter().all(only_rivals), "{received:?}");
        }

        // The cluster still accepts new members.
        let third = start("third-tower", patient()).await;
        third.join(&[&stranger.node.to_string()]).await.unwrap();
        for node in [&north, &south, &third] {
            assert!(node.ready(Until::Members(3), WAIT_LIMIT).await.unwrap());
            node.shutdown().await;
        }
    }
}

/// Sends malformed and useless datagrams of every kind, and returns their number.
fn hostile_datagrams(
    fuzzer: &mut Fuzzer,
    stranger: &mut UnknownSender,
    north: &Cluster,
    south: &Cluster,
) -> usize {
    let south_member = south.view().local().clone();
    let north_member = north.view().local().clone();
    let real = Cast { about: id(south), from: id(north), addr: addr(south) };

    let wrong_label = with_wrong_labels(fuzzer, &real);
    let mut sent = stranger.send_all(fuzzer, wrong_label);

    // All later datagrams are for the right label.
    let runs = [south_member.id.run(), north_member.id.run()];
    for member in [&south_member, &north_member] {
        for message in inert(&member.id, runs) {
            let damaged = damaged_copies(fuzzer, &message);
            sent += stranger.send_all(fuzzer, damaged);
        }
    }

    // Valid suspicions, nested in opaque payloads. One of the enclosing alive messages causes a name
    // conflict.
    let incarnation = south_member.incarnation;
    let accusation = packet(LABEL, &[real.suspect(incarnation), real.dead(incarnation)]);
    let hidden = Cast { about: NodeId::new("north-tower", 1), from: id(north), addr: RIVAL.parse().unwrap() };
    sent += stranger.send_all(fuzzer, nested(&hidden, LABEL, &accusation));
    sent += stranger.send_all(fuzzer, nested(&hidden, LABEL, &accusation[..40]));

    let noise = noise_datagrams(fuzzer);
    sent += stranger.send_all(fuzzer, noise);

    // Stale or irrelevant updates, separately and in one packet.
    for (about, other) in [(&south_member, &north_member), (&north_member, &south_member)] {
        let useless = useless(about, other);
        let together = packet(LABEL, &useless);
        let each = useless.iter().map(|message| packet(LABEL, std::slice::from_ref(message)));
        sent += stranger.send_all(fuzzer, each.chain([together]));
    }

    sent + stranger.send_all(fuzzer, one_for_each_reason())
}

/// Returns valid and corrupted messages of each kind, with another label and without a label. Corrupting a
/// few bytes cannot produce the right label.
fn with_wrong_labels(fuzzer: &mut Fuzzer, real: &Cast) -> Vec<Vec<u8>> {
    let newcomer = Cast { addr: "127.0.0.1:9".parse().unwrap(), ..Cast::of("mallory", "mallory") };
    let mut datagrams = Vec::new();
    for message in [real, &newcomer].iter().flat_map(|cast| cast.each_kind()) {
        for label in [OTHER_LABEL, ""] {
            let honest = packet(label, std::slice::from_ref(&message));
            datagrams.extend((0..30).map(|_| fuzzer.corrupted(&honest, 4)));
            datagrams.push(honest);
        }
    }
    datagrams
}

/// Returns packets of `message` that are corrupted, truncated or have extreme values.
fn damaged_copies(fuzzer: &mut Fuzzer, message: &Message) -> Vec<Vec<u8>> {
    let honest = packet(LABEL, std::slice::from_ref(message));
    let mut datagrams: Vec<_> = (0..100).map(|_| fuzzer.corrupted(&honest, 2)).collect();
    datagrams.extend((0..honest.len()).map(|len| honest[..len].to_vec()));
    datagrams.extend(extremes(&written(message)).map(|bytes| packet_of(LABEL, &[bytes])));
    datagrams
}

/// Returns datagrams of random bytes, each of which begins with a part of a valid packet.
fn noise_datagrams(fuzzer: &mut Fuzzer) -> Vec<Vec<u8>> {
    let honest = packet_of(LABEL, &[[0; 1]]);
    let mut datagrams = Vec::new();
    for index in 0..2000 {
        let len = if index % 100 == 0 { MAX_DATAGRAM } else { fuzzer.below(300) };
        let mut bytes = fuzzer.bytes(len);
        let prefix_len = fuzzer.below(honest.len()).min(len);
        bytes[..prefix_len].copy_from_slice(&honest[..prefix_len]);
        datagrams.push(bytes);
    }
    datagrams
}

fn assert_every_drop_reason_occurred(node: &Cluster) {
    let dropped = node.metrics().dropped;

    // A node without a key decrypts nothing. See encryption_attacks.rs and replay_attacks.rs.
    let needs_a_key = [WireError::Seal, WireError::Replayed, WireError::Reflected, WireError::Unaddressed];
    let is_missing = |error: &&WireError| !needs_a_key.contains(error) && dropped[error.name()] == 0;
    let missing: Vec<_> = WireError::ALL.iter().filter(is_missing).collect();
    assert!(missing.is_empty(), "drop reasons not covered: {missing:?} of {dropped:?}");

    for reason in ["stale", "unknown_member", "other_run", "incarnation_step", "address", "versions"] {
        assert!(dropped[reason] > 0, "drop reason not covered: {reason}");
    }
    for reason in ["not_for_me", "unknown_sequence", "unknown_target", "stream_timeout"] {
        assert!(dropped[reason] > 0, "drop reason not covered: {reason}");
    }
}

/// Opens malformed streams of every kind, and returns their number.
fn hostile_streams(fuzzer: &mut Fuzzer, stranger: &UnknownSender, north: &Cluster, south: &Cluster) -> usize {
    use StreamKind::{Ping, PushPull};
    let mallory = NodeId::new("mallory", 666);
    let runs = [id(north).run(), id(south).run()];
    // A well-formed state whose only member is invalid. See `inert`.
    let mut alive = Cast::of("mallory", "x").alive();
    alive.tags = PackedTags::default();
    alive.meta = vec![0; 12].into();
    alive.versions = no_versions();
    let inert_state = |id: &NodeId| {
        let member =
            Remembered { alive: Alive { id: id.clone(), ..alive.clone() }, state: MemberState::Alive };
        State::encode(header_of(id.clone()), [member].into_iter(), &[])
    };
    let good = inert_state(&mallory);
    let whole = |kind, body: &[u8]| stream_of(LABEL, kind, body.len(), body);
    // A state that accuses all members, from a sender that is not the first member of that state.
    let accused: Vec<_> =
        north.view().all().map(|m| Remembered { alive: Alive::of(m), state: MemberState::Dead }).collect();
    let slander = |header: StateHeader| State::encode(header, accused.clone().into_iter(), &[]);
    let too_new = Versions { protocol: no_versions().protocol, ..Versions::CURRENT };
    let max = patient().max_state_size;
    let ping_of = |name: &str| written(&Cast::of(name, "mallory").ping(7));

    // Refused without an answer.
    let mut silent = vec![
        Vec::new(),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![7; 40],
        vec![0x16, 3, 1, 0, 200],
        stream_of(OTHER_LABEL, PushPull, good.len(), &good),
        stream_of("", PushPull, good.len(), &good),
        stream_of("", Ping, 40, &[0; 40]),
        stream_of(LABEL, PushPull, max + 1, &good),
        stream_of(LABEL, PushPull, u32::MAX as usize, &good),
        stream_of(LABEL, Ping, 2049, &[0; 2049]),
        stream_of(LABEL, PushPull, max, &good),
        stream_of(LABEL, PushPull, good.len() + 1, &good),
        stream_of(LABEL, PushPull, good.len() - 1, &good),
        stream_of(LABEL, PushPull, 0, &[]),
        stream_of(LABEL, Ping, 0, &[]),
        whole(PushPull, b"garbage, and more of it"),
        whole(PushPull, &ping_of("north-tower")),
        whole(PushPull, &State::refuse(Refusal::NameTaken)),
        whole(PushPull, &slander(header_of(mallory.clone()))),
        whole(PushPull, &State::encode(header_of(mallory.clone()), [].into_iter(), &[])),
        whole(Ping, &good),
        whole(Ping, &written(&Message::Nack(Nack { seq: 7 }))),
        whole(Ping, &ping_of("somebody else")),
        // The right name with the wrong instance ID.
        whole(Ping, &ping_of("north-tower")),
    ];
    let honest = whole(PushPull, &good);
    silent.extend((0..honest.len()).map(|cut| honest[..cut].to_vec()));
    for kind in [0, 3, 4, 0x16, 255] {
        let mut bytes = honest.clone();
        bytes[4 + LABEL.len()] = kind;
        silent.push(bytes);
    }
    for flags in [1, 2, 4, 7, 8, 128, 255] {
        let mut bytes = honest.clone();
        bytes[3 + LABEL.len()] = flags;
        silent.push(bytes);
    }
    for bytes in &silent {
        fuzzer.note(bytes);
        let answer = stranger.stream(bytes);
        // The response is empty, or reports a label or key mismatch.
        let barrier =
            [StreamRejection::Label, StreamRejection::Key].iter().any(|barrier| answer == barrier.answer());
        assert!(answer.is_empty() || barrier && answer.len() <= bytes.len(), "{bytes:02x?}: {answer:02x?}");
    }

    // These streams may get a response, but have no effect.
    let mut others = vec![
        // A sender with unsupported protocol versions.
        whole(PushPull, &slander(StateHeader { versions: too_new, ..header_of(id(north)) })),
        honest.clone(),
        [&honest[..], &honest[..]].concat(),
        stream_of(LABEL, PushPull, good.len(), &[&good[..], &[0; 100_000]].concat()),
    ];
    let about = inert(&id(south), runs).remove(0);
    others.push(whole(Ping, &written(&about)));
    for _ in 0..150 {
        others.push(fuzzer.corrupted(&honest, 2));
        others.push(fuzzer.corrupted(&whole(Ping, &written(&about)), 4));
    }
    for _ in 0..100 {
        let len = fuzzer.below(200);
        let noise = fuzzer.bytes(len);
        others.push(whole(PushPull, &noise));
        others.push(noise);
    }
    for bytes in &others {
        fuzzer.note(bytes);
        stranger.stream(bytes);
    }
    // A stream on which nothing is sent at all is closed.
    let mut silence = TcpStream::connect(stranger.node).unwrap();
    silence.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    assert_eq!(silence.read(&mut [0; 16]).unwrap(), 0);
    silent.len() + others.len() + 1
}

#[actix::test]
async fn node_stays_bounded_and_responsive_under_a_flood() {
    const FLOOD: usize = 20_000;
    let (north, south) = pair().await;
    let nodes = [&north, &south];
    let before = nodes.map(table);
    let mut events = nodes.map(|node| Box::pin(node.events(Replay::None)));
    let mut stranger = UnknownSender::of(&north);

    let about = south.view().local().clone();
    let other = north.view().local().clone();
    let mut messages = [useless(&about, &other), useless(&other, &about)].concat();
    // Exclude name conflicts, which are reported to subscribers, and pings of the node, which get an ack.
    messages.retain(|m| !matches!(m, Message::Alive(alive) if alive.addr == RIVAL.parse().unwrap()));
    messages.push(Cast { about: id(&north), ..Cast::of("", "south-tower") }.ping(1));
    let mut datagrams: Vec<_> =
        messages.iter().map(|message| packet(LABEL, std::slice::from_ref(message))).collect();
    // Full datagrams fill an inbox faster than its actor drains it.
    datagrams.extend([packet(LABEL, &vec![messages[7].clone(); 200]), packet(LABEL, &messages)]);

    let socket = stranger.socket.try_clone().unwrap();
    let to = stranger.node;
    let flood = std::thread::spawn(move || {
        for n in 0..FLOOD {
            let _ = socket.send_to(&datagrams[n % datagrams.len()], to);
        }
    });
    let bound = (patient().handoff_queue_depth + patient().control_queue_depth + 1) as u64;
    let mut most = 0;
    let most_waiting = || north.metrics().inboxes.values().map(|inbox| inbox.waiting).max().unwrap();
    while !flood.is_finished() {
        most = most.max(most_waiting());
        tokio::time::sleep(ms(1)).await;
    }
    flood.join().unwrap();
    assert!(most <= bound, "{most} messages wait in one inbox");
    while stranger.receive().is_some() {}
    stranger.catch_up();

    // A probe that the flood has disturbed is over once a later probe has succeeded.
    let probes = || south.metrics().probe_time.count();
    let during_the_flood = probes();
    wait_until("two more probes", || probes() >= during_the_flood + 2).await;
    for (node, events) in nodes.iter().zip(&mut events) {
        assert_unharmed(node);
        let received = received_events(events);
        assert!(received.is_empty(), "{received:?}");
    }
    assert_eq!(nodes.map(table), before);
    let metrics = north.metrics();
    assert!(metrics.packets_received > 1000, "the flood did not arrive: {}", metrics.packets_received);
    assert!(metrics.dropped["inbox_news"] > 0, "no inbox was ever full");
    assert_eq!(metrics.dropped["inbox_control"], 0, "control messages were dropped");
    let idle = |inbox: &InboxMetrics| inbox.waiting <= 2;
    assert!(metrics.inboxes.values().all(idle), "{:?}", metrics.inboxes);
    assert_eq!(metrics.broadcasts_queued, 0);
    for node in nodes {
        node.shutdown().await;
    }
}

#[actix::test]
async fn response_to_an_unknown_peer_is_no_larger_than_its_datagram() {
    // With probes disabled, broadcasts stay queued for gossip and are piggybacked on responses to members.
    let (north, south) = pair_with(Config { probe_interval: Duration::ZERO, ..patient() }).await;
    let mut stranger = UnknownSender::of(&north);
    let sender_addr = stranger.socket.local_addr().unwrap();
    let local = north.view().local().clone();
    let peer = south.view().local().clone();
    for node in [&north, &south] {
        node.set_ping_payload(vec![7; Ack::MAX_PAYLOAD].into()).unwrap();
    }

    // Use a sender with the shortest name, and a sender that impersonates a member.
    let mut requests = Vec::new();
    for from in [NodeId::new("x", 1), peer.id.clone()] {
        for about in [&local, &peer] {
            requests.extend(requests_of_each_kind(about, &from, sender_addr));
        }
    }
    let cast = Cast { about: local.id.clone(), ..Cast::of("", "x") };
    let mut datagrams: Vec<_> =
        requests.iter().map(|request| packet(LABEL, std::slice::from_ref(request))).collect();
    datagrams.push(packet(LABEL, &vec![cast.ping(1); MAX_PARTS]));

    let envelope = Envelope::new(LABEL).unwrap();
    let mut answered_kinds = BTreeSet::new();
    let mut ask = |datagram: &[u8]| {
        // Keep gossip queued that could be piggybacked on a response.
        for _ in 0..50 {
            let _ = north.broadcast_bytes(Broadcast::new(vec![7; 700]));
        }
        stranger.send(datagram);
        let responses = stranger.all_responses(&peer);
        assert!(north.metrics().broadcasts_queued > 0, "no gossip was queued for piggybacking");

        let len: usize = responses.iter().map(Vec::len).sum();
        let (requests, _) = read(&envelope, datagram);
        assert!(len <= datagram.len(), "{len} bytes for {}: {requests:?}", datagram.len());
        for response in &responses {
            let (messages, error) = read(&envelope, response);
            assert_eq!(error, None);
            assert!(messages.iter().all(|message| matches!(message, Message::Ack(_) | Message::Nack(_))));
        }
        if len > 0 {
            answered_kinds.insert(requests[0].kind());
        }
        responses
    };
    for datagram in &datagrams {
        ask(datagram);
    }

    // An indirect ping of a stopped member gets no ack.
    south.shutdown().await;
    let cast = Cast { about: peer.id.clone(), from: NodeId::new("x", 1), addr: peer.addr };
    let nack = ask(&packet(LABEL, &[cast.indirect_ping(1)]));
    let messages: Vec<_> = nack.iter().map(|nack| read(&envelope, nack).0).collect();
    assert_eq!(messages, [[Message::Nack(Nack { seq: 1 })]]);
    assert_eq!(
        answered_kinds,
        BTreeSet::from([0, 1]),
        "pings and indirect pings are answered, nothing else is"
    );
    assert_unharmed(&north);
    north.shutdown().await;
}

/// Returns messages of each kind about a member that might provoke a response to `sender_addr`.
fn requests_of_each_kind(about: &Member, from: &NodeId, sender_addr: SocketAddr) -> Vec<Message> {
    let cast = Cast { about: about.id.clone(), from: from.clone(), addr: about.addr };
    let mut messages = cast.each_kind();
    messages.extend([1, u32::MAX].map(|seq| cast.ping(seq)));
    messages.extend([1, u32::MAX].map(|seq| cast.indirect_ping(seq)));

    // A ping for any instance gets no longer response than a ping for the right instance.
    let any_instance = Cast { about: NodeId::new(about.name(), NodeId::ANY_RUN), ..cast.clone() };
    messages.extend([1, u32::MAX].map(|seq| any_instance.ping(seq)));

    // Fresh updates get no response. Stale updates, name conflicts and other instances of the node do.
    messages.retain(|message| !matches!(message, Message::Alive(_) | Message::Suspect(_) | Message::Dead(_)));
    let alive = Alive::of(about);
    let other_instance = Cast { about: NodeId::new(about.name(), 2), ..cast.clone() };
    let stale = Alive { incarnation: 0, ..alive.clone() };
    let conflicting =
        Alive { addr: sender_addr, id: other_instance.about.clone(), meta: Bytes::new(), ..alive };
    messages.extend([
        Message::Alive(stale),
        Message::Alive(conflicting),
        cast.suspect(0),
        other_instance.suspect(1),
        other_instance.dead(1),
    ]);

    let kinds: BTreeSet<_> = messages.iter().map(Message::kind).collect();
    assert_eq!(kinds.len(), Message::KINDS);
    messages
}
