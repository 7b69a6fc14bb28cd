//! Amplification attacks: a node never sends more bytes in response to an unknown peer than it received.

use std::net::SocketAddr;

use actix_memberlist::network::Network;
use actix_memberlist::{Config, Until};
use bytes::Bytes;
use memberlist_protocol::link::{Carrier, Hello};
use memberlist_protocol::membership::{Evidence, Member, NodeId};
use memberlist_protocol::wire::bundle::Bundle;
use memberlist_protocol::wire::message::{
    Ack, Alive, Dead, Direct, IndirectPing, Message, Nack, PayloadAddress, Ping, Wait,
};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::{MAX_PARTS, Packer};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::malformed::Cast;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::lying_peer::HAS_SCHEMA;
use super::lying_peer::hello;
use super::streams::{at, framed, head, joiner, silent, source, start};

/// Builds a packet from as many of the messages as fit.
fn packet(envelope: &Envelope, messages: &[Message]) -> Bytes {
    let mut buf = vec![0; 65_000];
    let mut packer = Packer::new(envelope, &mut buf);
    for message in messages.iter().take(MAX_PARTS) {
        packer.push(message);
    }
    packer.finish().expect("messages")
}

/// Returns messages of each kind that do not change the receiver's state. An accepted suspicion or join would
/// trigger gossip.
fn each_kind(from: &NodeId, here: &Member, peer: &Member) -> Vec<(&'static str, Message)> {
    let nobody = NodeId::new("nobody", 3);
    let of = |about: &NodeId| Cast { about: about.clone(), from: from.clone(), addr: peer.addr };
    let any = NodeId::new(here.id.shared_name().clone(), NodeId::ANY_RUN);
    let alive =
        |of: &Member, incarnation| Message::Alive(Alive { incarnation, meta: Bytes::new(), ..Alive::of(of) });
    let other_run = Alive { id: NodeId::new(peer.id.shared_name().clone(), 1), ..Alive::of(peer) };
    let dead = |id: &NodeId, incarnation| {
        Message::Dead(Dead {
            id: id.clone(),
            incarnation,
            from: from.shared_name().clone(),
            by: from.shared_name().clone(),
            confirmed_by: Vec::new(),
            evidence: Evidence::Hearsay,
        })
    };
    vec![
        ("ping", of(&here.id).ping(u32::MAX)),
        ("ping with a short number", of(&here.id).ping(1)),
        ("ping of any run", of(&any).ping(u32::MAX)),
        ("ping of another node", of(&nobody).ping(7)),
        ("indirect ping", of(&peer.id).indirect_ping(u32::MAX)),
        ("indirect ping with a short number", of(&peer.id).indirect_ping(1)),
        ("indirect ping of the node itself", Cast { addr: here.addr, ..of(&here.id) }.indirect_ping(1)),
        ("ack", Message::Ack(Ack { seq: 7, payload: Bytes::new(), digest: None })),
        ("nack", Message::Nack(Nack { seq: 7 })),
        ("old alive", alive(peer, 0)),
        ("old alive of the node itself", alive(here, 0)),
        ("alive of another run", Message::Alive(Alive { meta: Bytes::new(), ..other_run })),
        ("suspect of nobody", of(&nobody).suspect(1)),
        ("old suspect", of(&peer.id).suspect(0)),
        ("old suspect of the node itself", of(&here.id).suspect(0)),
        ("dead of nobody", dead(&nobody, 1)),
        ("dead of another run", dead(&NodeId::new(here.id.shared_name().clone(), 9), 1)),
        ("old dead", dead(&peer.id, 0)),
        ("user", Cast { from: nobody.clone(), ..of(&nobody) }.user(7, "")),
        ("wait", Message::Wait(Wait { from: nobody.clone(), to: here.id.clone(), millis: 255 })),
        ("direct", Message::Direct(Direct { from: nobody, to: None, parts: Bundle::of("", b"") })),
    ]
}

/// Returns labels from empty to the maximum length.
fn labels() -> [String; 4] {
    [0, 1, 20, 255].map(|len| "l".repeat(len))
}

#[test]
fn node_sends_an_unknown_peer_no_more_bytes_than_it_received() {
    for label in labels() {
        paused(async {
            let world = World::new(34, silent());
            let here = start(&world, "here", "10.0.0.1:7946", &label, silent()).await;
            // Long names and much metadata make answers long.
            let peer = start(&world, &"p".repeat(200), "10.0.0.2:7946", &label, silent()).await;
            peer.join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
            for node in [&here, &peer] {
                assert!(node.ready(Until::Members(2), secs(5)).await.unwrap().is_met());
                node.set_meta(vec![7; 400].into()).await.expect("the value should be within the size limit");
                node.set_ping_payload(vec![7; Ack::MAX_PAYLOAD].into())
                    .expect("the value should be within the size limit");
            }
            peer.join(&["10.0.0.1:7946"]).await.expect("the second join should succeed");
            sleep(secs(30)).await;
            let (own, other) =
                (here.view().local().clone(), here.view().get(peer.view().local().name()).cloned());
            let other = other.expect("a member");
            assert_eq!(other.meta.len(), 400);

            let envelope = Envelope::new(&label).expect("a valid length");
            let stranger = world.network.bind(at("10.9.9.9:1")).await.expect("the address should be free");
            let heard = || {
                let mut buf = vec![0; 65_536];
                std::iter::from_fn(|| stranger.try_recv(&mut buf).ok().map(|(len, _)| len)).sum::<usize>()
            };
            // Use a sender with the shortest name, and a sender that impersonates a member.
            let mut answered = std::collections::BTreeSet::new();
            for from in [NodeId::new("x", 1), other.id.clone()] {
                let kinds = each_kind(&from, &own, &other);
                let mut datagrams: Vec<(String, Vec<Message>)> = Vec::new();
                for (kind, message) in &kinds {
                    for count in [1, 2, 3, 50, MAX_PARTS] {
                        datagrams.push((format!("{count} x {kind}"), vec![message.clone(); count]));
                    }
                }
                let mix: Vec<_> = kinds.iter().map(|(_, message)| message.clone()).collect();
                datagrams.push(("all of them".into(), mix.clone()));
                datagrams.push((
                    "all of them again and again".into(),
                    mix.into_iter().cycle().take(MAX_PARTS).collect(),
                ));
                for (what, messages) in &datagrams {
                    let datagram = packet(&envelope, messages);
                    // A node occasionally sends a member its record of that member. These bytes count against
                    // all packets that triggered them.
                    let (times, before) = (20, here.metrics());
                    for _ in 0..times {
                        stranger.try_send(&datagram, own.addr).expect("the send should succeed");
                        sleep(ms(20)).await;
                        let answers = heard();
                        assert!(answers <= datagram.len(), "{what}: {answers} bytes for {}", datagram.len());
                        if answers > 0 {
                            answered.insert(what.clone());
                        }
                    }
                    let after = here.metrics();
                    let sent = after.bytes_sent - before.bytes_sent;
                    let asked = times * datagram.len() as u64;
                    assert!(sent <= asked, "{what}, label of {}: {sent} bytes for {asked}", label.len());
                    assert_eq!(after.packets_received - before.packets_received, times, "{what}");
                }
            }
            for kind in ["ping", "ping with a short number", "ping of any run", "indirect ping"] {
                assert!(answered.contains(&format!("1 x {kind}")), "{kind} is not answered: {answered:?}");
            }
            let metrics = here.metrics();
            // Batched requests are shorter than their responses only if there is a label.
            assert_eq!(metrics.dropped["too_much_asked"] > 0, label.len() >= 20);
            assert!(metrics.dropped["unknown_asker"] > 0);
            assert_eq!(
                peer.metrics().messages_received["ping"],
                0,
                "no ping should be relayed for an unknown sender"
            );
        });
    }
}

#[test]
fn member_gets_one_full_response_per_datagram_and_the_rest_is_size_limited() {
    for label in labels() {
        paused(async {
            let world = World::new(34, silent());
            let here = start(&world, "here", "10.0.0.1:7946", &label, silent()).await;
            let peer = start(&world, "peer", "10.0.0.2:7946", &label, silent()).await;
            peer.join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
            here.set_ping_payload(vec![7; Ack::MAX_PAYLOAD].into())
                .expect("the value should be within the size limit");
            let envelope = Envelope::new(&label).expect("a valid length");
            let member = world.network.bind(at("10.0.0.3:7946")).await.expect("the address should be free");
            let id = NodeId::new("m", 1);
            let joins = Message::Alive(Alive::of(&Member::new(
                id.clone(),
                at("10.0.0.3:7946"),
                1,
                std::time::Instant::now(),
            )));
            member
                .try_send(&packet(&envelope, &[joins]), at("10.0.0.1:7946"))
                .expect("the send should succeed");
            sleep(secs(1)).await;
            assert_eq!(here.view().alive_count(), 3);
            let (own, other) = (here.view().local().clone(), peer.view().local().clone());
            let ping = Message::Ping(Ping { seq: 9, target: own.id.clone(), from: id.clone() });
            let (target, addr) = (other.id.clone(), other.addr);
            let relay = Message::IndirectPing(IndirectPing { seq: 9, target, addr, from: id });
            let packet_size = silent().udp_buffer_size;
            // One indirect ping leads to three packets.
            for (what, message, extra) in
                [("ping", ping, packet_size), ("indirect ping", relay, 3 * packet_size)]
            {
                let datagram = packet(&envelope, &vec![message; MAX_PARTS]);
                let before = here.metrics().bytes_sent;
                member.try_send(&datagram, own.addr).expect("the send should succeed");
                sleep(secs(5)).await;
                let sent = (here.metrics().bytes_sent - before) as usize;
                assert!(sent <= datagram.len() + extra, "{what}: {sent} bytes for {}", datagram.len());
                assert!(sent > 0, "{what}");
            }
            let dropped = here.metrics().dropped;
            assert!(dropped["too_many_relays_of_source"] + dropped["too_much_asked"] > 0);
        });
    }
}

#[test]
fn answers_are_rate_limited_for_unknown_peers_and_not_for_members() {
    paused(async {
        let config = Config { max_stranger_answers: 50, ..silent() };
        let world = World::new(34, config.clone());
        let here = start(&world, "here", "10.0.0.1:7946", "", config).await;
        let envelope = Envelope::new("").expect("no label");
        let mut asking = Vec::new();
        for (i, name) in ["a member", "a stranger", "another one"].into_iter().enumerate() {
            let addr = SocketAddr::from(([10, 0, 0, 2 + i as u8], 7946));
            let endpoint = world.network.bind(addr).await.expect("the address should be free");
            asking.push((NodeId::new(name, 1), endpoint));
        }
        let (id, member) = &asking[0];
        let joins = Member::new(id.clone(), at("10.0.0.2:7946"), 1, std::time::Instant::now());
        let joins = packet(&envelope, &[Message::Alive(Alive::of(&joins))]);
        member.try_send(&joins, at("10.0.0.1:7946")).expect("the send should succeed");
        sleep(secs(1)).await;
        let target = here.view().local().id.clone();
        // Each sender pings every 10 ms for two seconds.
        let mut answers = [0; 3];
        for seq in 0..200 {
            for (answers, (from, endpoint)) in answers.iter_mut().zip(&asking) {
                let ping = Message::Ping(Ping { seq, target: target.clone(), from: from.clone() });
                endpoint
                    .try_send(&packet(&envelope, &[ping]), at("10.0.0.1:7946"))
                    .expect("the send should succeed");
                let mut buf = [0; 2048];
                *answers += std::iter::from_fn(|| endpoint.try_recv(&mut buf).ok()).count();
            }
            sleep(ms(10)).await;
        }
        // The rate limiter allows a burst of one second. The last response is still in flight.
        assert!((199..=200).contains(&answers[0]), "{answers:?}");
        let strangers = answers[1] + answers[2];
        assert!((140..=151).contains(&strangers), "{answers:?}");
        assert!(here.metrics().dropped["too_many_strangers"] >= 400 - 151);
    });
}

#[test]
fn stream_response_to_an_unknown_peer_is_no_longer_than_the_request() {
    paused(async {
        let mut world = World::new(42, Config::lan());
        world.start(1).await;
        let own = world.nodes[0].view().local().id.clone();
        let nobody = NodeId::new("x", 1);
        let ping = |target: &NodeId| {
            let ping = Message::Ping(Ping { seq: u32::MAX, target: target.clone(), from: nobody.clone() });
            let ping = memberlist_protocol::wire::native::encoded(&ping, 2048).expect("a valid length");
            [head(StreamKind::Ping), framed(&ping)].concat()
        };
        let link = |to: &NodeId| {
            let hello = hello(nobody.clone(), to.clone(), Carrier::Main, 1);
            let hello = Hello { longest_answer: 0, ..hello };
            [head(StreamKind::Link), framed(&memberlist_protocol::wire::native::encode_hello(&hello))]
                .concat()
        };
        let upload = |to: &NodeId| {
            let address = PayloadAddress::Direct { from: nobody.clone(), to: to.clone() };
            let address = memberlist_protocol::wire::native::encode_address(&address);
            [
                head(StreamKind::Upload),
                framed(&[&address[..], &[1 | HAS_SCHEMA, b'k']].concat()),
                framed(b"?"),
            ]
            .concat()
        };
        let later = |len| vec![0xB5; len];
        let exchange = [head(StreamKind::PushPull), framed(&joiner(1))].concat();
        let cases = [
            ("ping", ping(&own), true),
            ("ping of nobody", ping(&nobody), false),
            ("a link", link(&own), true),
            ("a link to another node", link(&nobody), true),
            ("an upload", upload(&own), true),
            ("an upload to another node", upload(&nobody), true),
            ("a later wire, one byte", later(1), false),
            ("a later wire, five bytes", later(5), false),
            ("a later wire, six bytes", later(6), true),
            ("another wire", vec![7; 3], false),
            ("half a state", exchange[..exchange.len() - 1].to_vec(), false),
            ("garbage for a state", [head(StreamKind::PushPull), framed(&[9; 60])].concat(), false),
        ];
        let stranger = source(&world, "10.9.9.9:0").await;
        for (what, said, is_answered) in cases {
            let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
            stream.write_all(&said).await.expect("the write should succeed");
            stream.shutdown().await.expect("an end");
            let mut answer = Vec::new();
            let _ = timeout(secs(60), stream.read_to_end(&mut answer))
                .await
                .expect("timed out waiting for the end");
            assert!(answer.len() <= said.len(), "{what}: {} bytes for {}", answer.len(), said.len());
            assert_eq!(!answer.is_empty(), is_answered, "{what}");
        }
    });
}
