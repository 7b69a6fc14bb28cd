//! Tests the protocol with a mock peer: acks, push/pull, refutations, and invalid names, addresses or
//! incarnations.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::member_info::Evidence;
use actix_memberlist::network::memory::Link;
use actix_memberlist::network::{Connection, Endpoint, Network};
use actix_memberlist::{Config, MemberState};
use memberlist_protocol::membership::{Member, NodeId, Versions};
use memberlist_protocol::wire::message::{Alive, Dead, Message, Ping, Remembered, Suspect};
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::state::{State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = secs(10);

/// A mock peer that sends raw protocol messages.
struct MockPeer {
    endpoint: Arc<dyn Endpoint>,
    id: NodeId,
    envelope: Envelope,
}

impl MockPeer {
    async fn at(world: &World, addr: SocketAddr) -> Self {
        let endpoint = world.network.bind(addr).await.expect("a free address");
        Self { endpoint, id: NodeId::new("stranger", 1), envelope: Envelope::new("").expect("no label") }
    }

    /// Returns a world with one real node, and a mock peer.
    async fn beside_a_node(seed: u64, config: Config) -> (World, Self) {
        let mut world = World::new(seed, config);
        world.start(1).await;
        let mock = Self::at(&world, addr(9)).await;
        (world, mock)
    }

    fn send(&self, to: SocketAddr, messages: &[Message]) {
        let mut buf = vec![0; 1400];
        let mut packer = Packer::new(&self.envelope, &mut buf);
        for message in messages {
            assert!(packer.push(message));
        }

        let packet = packer.finish().expect("messages");
        self.endpoint.try_send(&packet, to).expect("the send succeeds");
    }

    /// Returns the messages received since the last call.
    fn received(&self) -> Vec<Message> {
        let mut messages = Vec::new();
        let mut buf = vec![0; 65_536];
        while let Ok((len, _)) = self.endpoint.try_recv(&mut buf) {
            for part in self.envelope.parts(&buf[..len]).expect("a packet") {
                let part = part.expect("a part");
                messages.push(codec::decode(part).expect("a message"));
            }
        }
        messages
    }

    /// Returns an `Alive` message for a fake member.
    fn alive(name: &str, addr: SocketAddr) -> Alive {
        let member = Member::new(NodeId::new(name, 1), addr, 1, std::time::Instant::now());
        Alive::of(&member)
    }

    /// Starts a push/pull with `members`, which must list this peer first. Returns the response and the
    /// stream, or `None` without a response.
    async fn push_pull(&self, to: SocketAddr, members: &[Alive]) -> Option<(State, Box<dyn Connection>)> {
        let mut stream = self.endpoint.dial(to).await.expect("the node is listening");
        let request = self.encode_push_pull(members);
        stream.write_all(&request).await.expect("the write succeeds");

        let response_len = stream.read_u32_le().await.ok()?;
        let mut response = vec![0; response_len as usize];
        stream.read_exact(&mut response).await.expect("the peer answers");
        let state = State::decode(response.into(), "me").expect("a state").expect("no refusal");
        Some((state, stream))
    }

    /// Returns the bytes with which a joining node opens a push/pull stream.
    fn encode_push_pull(&self, members: &[Alive]) -> Vec<u8> {
        let header = StateHeader {
            from: self.id.clone(),
            versions: Versions::CURRENT,
            join: true,
            tentative: true,
            members: 0,
            user_len: 0,
        };
        let members =
            members.iter().map(|alive| Remembered { alive: alive.clone(), state: MemberState::Alive });
        let body = State::encode(header, members, &[]);

        let stream_header = self.envelope.open_stream(StreamKind::PushPull);
        let body_len = u32::try_from(body.len()).expect("the length fits in u32");
        [&stream_header[..], &body_len.to_le_bytes(), &body].concat()
    }

    /// Joins with `members`. Returns whether the node responded.
    async fn join(&self, to: SocketAddr, members: &[Alive]) -> bool {
        let Some((_, mut stream)) = self.push_pull(to, members).await else { return false };
        // The joining node confirms the push/pull with an empty message.
        stream.write_all(&[0; 4]).await.expect("the node is listening");
        true
    }
}

#[test]
fn three_pings_in_one_packet_get_three_acks() {
    paused(async {
        let (world, mock) = MockPeer::beside_a_node(1, Config::lan()).await;
        let target = world.nodes[0].view().local().id.clone();
        let ping = |seq| Message::Ping(Ping { seq, target: target.clone(), from: mock.id.clone() });
        mock.send(addr(0), &[ping(7), ping(8), ping(9)]);
        sleep(secs(1)).await;
        let seq = |m| if let Message::Ack(ack) = m { ack.seq } else { 0 };
        let mut acks: Vec<_> = mock.received().into_iter().map(seq).collect();
        acks.sort_unstable();
        assert_eq!(acks, [7, 8, 9]);
    });
}

#[test]
fn push_pull_answers_with_the_old_state_before_it_merges_the_new_one() {
    paused(async {
        let (world, mock) = MockPeer::beside_a_node(2, Config::lan()).await;
        let members = [MockPeer::alive("stranger", addr(9)), MockPeer::alive("friend", addr(8))];
        let (mut state, mut stream) = mock.push_pull(addr(0), &members).await.expect("the peer answers");
        assert!(
            world.nodes[0].view().get("stranger").is_none(),
            "nothing is merged before the joining node confirms"
        );
        stream.write_all(&[0; 4]).await.expect("the node is listening");
        assert_eq!(state.header.members, 1, "the response lists only the node itself");
        let first = state.next_member().expect("one member");
        assert_eq!(first.alive.id, world.nodes[0].view().local().id);
        let both = |world: &World| {
            ["stranger", "friend"].iter().all(|name| world.nodes[0].view().get(name).is_some())
        };
        assert!(world.wait_until(TIMEOUT, both).await.is_some(), "the sent members are merged");
    });
}

/// Returns two nodes that lose all datagrams between them, in both directions.
async fn without_datagrams(seed: u64, config: Config) -> World {
    let world = World::cluster(seed, config, 2).await;
    for (from, to) in [(0, 1), (1, 0)] {
        world.network.set_link(addr(from), addr(to), Link { loss: 1.0, ..Link::default() });
    }
    world
}

#[test]
fn member_without_datagrams_stays_alive_by_streams_until_these_fail() {
    paused(async {
        let world = without_datagrams(3, Config::lan()).await;
        for _ in 0..600 {
            sleep(ms(100)).await;
            assert!(world.all_hold([0], 1, MemberState::Alive), "pings over TCP keep the member alive");
        }
        assert_eq!(world.nodes[0].metrics().udp_fallback, 1, "the node has fallen back to a packet stream");

        world.network.cut(addr(0), addr(1));
        assert!(
            world.wait_until(TIMEOUT, |world| world.all_hold([0], 1, MemberState::Suspect)).await.is_some()
        );
        assert_eq!(world.nodes[0].view().alive_count(), 2, "a suspect counts as alive");
        let dead = |world: &World| world.all_hold([0], 1, MemberState::Dead);
        assert!(world.wait_until(secs(60), dead).await.is_some());
        assert_eq!(world.nodes[0].view().alive_count(), 1, "a dead member does not count as alive");
        assert_eq!(world.nodes[0].view().alive().count(), 1);
        assert_eq!(world.nodes[0].view().all().count(), 2);
    });
}

#[test]
fn member_without_datagrams_is_suspected_where_stream_pings_are_off() {
    paused(async {
        let world = without_datagrams(4, Config { disable_tcp_pings: true, ..Config::lan() }).await;
        assert!(
            world.wait_until(TIMEOUT, |world| world.all_hold([0], 1, MemberState::Suspect)).await.is_some()
        );
    });
}

#[test]
fn new_node_is_its_only_member_and_reports_its_versions() {
    paused(async {
        let mut world = World::new(5, Config::lan());
        world.start(1).await;
        let view = world.nodes[0].view();
        let all: Vec<_> = view.all().map(|member| member.name().to_owned()).collect();
        assert_eq!((all, view.local().state), (vec!["n000".to_owned()], MemberState::Alive));
        let versions = view.local().versions;
        assert_eq!(versions, Versions::CURRENT);
        let spoken = [versions.protocol, versions.delegate].map(|v| (v.min, v.max, v.current));
        assert_eq!(spoken, [(1, 6, 1), (0, 0, 0)]);
    });
}

#[test]
fn new_members_spread_by_gossip_alone() {
    // Only gossip spreads the updates, and three of four gossip targets do not exist.
    let quiet = Config {
        probe_interval: Duration::ZERO,
        push_pull_interval: Duration::ZERO,
        retransmit_mult: 16,
        ..Config::lan()
    };
    let dumb = Config { gossip_interval: Duration::ZERO, ..quiet.clone() };
    for (config, known) in [(quiet, 5), (dumb, 2)] {
        paused(async {
            let mut world = World::new(8, config);
            world.start(2).await;
            world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("the join succeeds");
            sleep(TIMEOUT).await;
            let mock = MockPeer::at(&world, addr(9)).await;
            let claims = [20, 21, 22].map(|i| Message::Alive(MockPeer::alive(&format!("n{i:03}"), addr(i))));
            mock.send(addr(0), &claims);
            sleep(TIMEOUT).await;
            assert_eq!([0, 1].map(|i| world.nodes[i].view().alive_count()), [5, known]);
        });
    }
}

#[test]
fn refuting_degrades_local_health() {
    paused(async {
        let (world, mock) = MockPeer::beside_a_node(9, Config::lan()).await;
        let local = world.nodes[0].view().local().clone();
        let (from, by) = (mock.id.shared_name().clone(), mock.id.shared_name().clone());
        let (id, incarnation, evidence) = (local.id.clone(), local.incarnation, Evidence::Hearsay);
        let suspect = Suspect { id: id.clone(), incarnation, from: from.clone(), evidence };
        let dead = Dead { id, incarnation: incarnation + 1, from, by, confirmed_by: Vec::new(), evidence };
        for (i, said) in [(1, Message::Suspect(suspect)), (2, Message::Dead(dead))] {
            mock.send(addr(0), &[said]);
            sleep(ms(100)).await;
            let local = world.nodes[0].view().local().clone();
            assert_eq!((local.state, local.incarnation), (MemberState::Alive, incarnation + u32::from(i)));
            assert_eq!(world.nodes[0].health(), i);
        }
    });
}

/// Invalid member addresses, for a node that is not on loopback.
const INVALID_ADDRESSES: [&str; 7] = [
    "0.0.0.0:1",
    "255.255.255.255:1",
    "224.0.0.1:1",
    "[ff02::1]:1",
    "[::]:1",
    "10.0.0.8:0",
    "[::ffff:127.0.0.1]:9",
];

#[test]
fn suspicion_with_an_invalid_incarnation_does_not_hide_a_valid_one() {
    // Only the pending suspicion with the highest incarnation is kept. An invalid suspicion must not displace
    // a valid one.
    for incarnations in [&[u32::MAX, 1][..], &[1, u32::MAX, 0]] {
        paused(async {
            let (world, mock) = MockPeer::beside_a_node(38, Config::lan()).await;
            let accusation = |incarnation: &u32| {
                Message::Suspect(Suspect {
                    id: world.nodes[0].view().local().id.clone(),
                    incarnation: *incarnation,
                    from: mock.id.shared_name().clone(),
                    evidence: Evidence::Hearsay,
                })
            };
            assert_eq!(world.nodes[0].view().local().incarnation, 1);
            mock.send(addr(0), &incarnations.iter().map(accusation).collect::<Vec<_>>());
            sleep(secs(1)).await;
            let metrics = world.nodes[0].metrics();
            assert_eq!((metrics.refutations, metrics.dropped["incarnation_step"]), (1, 1));
            assert_eq!(world.nodes[0].view().local().incarnation, 2);
        });
    }
}

#[test]
fn members_with_impossible_addresses_are_dropped() {
    paused(async {
        let (world, mock) = MockPeer::beside_a_node(44, Config::lan()).await;
        let nowhere: Vec<_> = INVALID_ADDRESSES
            .iter()
            .enumerate()
            .map(|(i, at)| MockPeer::alive(&format!("x{i}"), at.parse().expect("an address")))
            .collect();
        let mut said: Vec<_> = nowhere.iter().cloned().map(Message::Alive).collect();
        said.push(Message::Alive(MockPeer::alive("good", addr(8))));
        mock.send(addr(0), &said);
        sleep(secs(1)).await;
        let names = |world: &World| {
            world.nodes[0]
                .view()
                .all()
                .map(|m| m.name().to_owned())
                .collect::<std::collections::BTreeSet<_>>()
        };
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(names(&world), of(&["n000", "good"]));
        assert_eq!(world.nodes[0].metrics().dropped["address"], 7);

        let own = MockPeer::alive("stranger", addr(9));
        let members = [&[own][..], &nowhere, &[MockPeer::alive("better", addr(7))]].concat();
        assert!(mock.join(addr(0), &members).await);
        sleep(secs(1)).await;
        assert_eq!(names(&world), of(&["n000", "good", "stranger", "better"]));
        assert_eq!(world.nodes[0].metrics().dropped["address"], 14);
    });
}

#[test]
fn packets_and_states_with_impossible_names_are_dropped() {
    paused(async {
        let (world, mock) = MockPeer::beside_a_node(44, Config::lan()).await;
        let mut dropped = 0;
        for name in ["", "a\nb", "a\u{1b}[2J", &"x".repeat(256)] {
            let bad = MockPeer::alive(name, addr(8));
            mock.send(addr(0), &[Message::Alive(bad.clone())]);
            let members = [MockPeer::alive("stranger", addr(9)), bad];
            assert!(!mock.join(addr(0), &members).await, "{name:?} must be rejected");
            sleep(secs(1)).await;
            dropped += 2;
            assert_eq!(world.nodes[0].metrics().dropped["name"], dropped, "{name:?}");
        }
        assert_eq!(world.nodes[0].view().all().count(), 1);
    });
}

#[test]
fn state_of_too_many_members_fills_the_table_and_no_more() {
    paused(async {
        let config = Config { max_members: 20, ..Config::lan() };
        let mut world = World::cluster(45, config, 3).await;
        let mock = MockPeer::at(&world, addr(9)).await;
        let flood: Vec<_> = [MockPeer::alive("stranger", addr(9))]
            .into_iter()
            .chain((0..5000).map(|i| MockPeer::alive(&format!("x{i}"), addr(10 + i))))
            .collect();
        assert!(mock.join(addr(0), &flood).await);
        let counted = |w: &World| w.nodes[0].metrics().dropped["table_full"] >= 5001 - 17;
        assert!(world.wait_until(TIMEOUT, counted).await.is_some(), "excess members are counted");
        assert_eq!(world.nodes[0].view().all().count(), 20);
        assert!((0..3).all(|i| world.all_hold([0], i, MemberState::Alive)), "no existing member is evicted");
        world.start(1).await;
        assert!(world.nodes[3].join(&["10.0.0.1:7946"]).await.is_ok(), "the node still answers");
    });
}

#[test]
fn a_frame_that_is_longer_than_allowed_ends_its_stream_unread() {
    paused(async {
        let (world, mock) =
            MockPeer::beside_a_node(10, Config { max_ordered_size: 2000, ..Config::lan() }).await;
        // A hello is limited to 1 KiB. The first frame of an upload is limited to 1 KiB plus one ordered
        // message.
        for (kind, longest) in [(StreamKind::Link, 1024), (StreamKind::Upload, 1024 + 2000)] {
            for (len, ends) in [(longest, false), (longest + 1, true), (u32::MAX, true)] {
                let mut stream = mock.endpoint.dial(addr(0)).await.expect("the node is listening");
                let claim = [&mock.envelope.open_stream(kind)[..], &len.to_le_bytes()].concat();
                stream.write_all(&claim).await.expect("the write succeeds");
                // If the node waited for the rest of the frame, the stream would stay open for ten seconds.
                let end = timeout(secs(1), stream.read(&mut [0; 8])).await;
                assert_eq!(end.is_ok(), ends, "{kind:?} {len}: {end:?}");
            }
        }
        assert_eq!(world.nodes[0].metrics().dropped["too_long"], 4);
    });
}
