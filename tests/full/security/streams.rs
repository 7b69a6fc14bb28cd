//! Streams that a peer without a node begins by hand, for tests of limits.

use std::net::SocketAddr;
use std::sync::Arc;

use actix_memberlist::network::{Endpoint, Network};
use actix_memberlist::{Cluster, Config};
use bytes::Bytes;
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::state::{State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::World;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

use super::generator::header_of;

/// A node that sends nothing of its own accord.
pub(super) fn silent() -> Config {
    Config { udp_buffer_size: 1400, ..memberlist_tests::silent() }
}

pub(super) fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

/// An endpoint from which a test opens streams by hand.
pub(super) async fn source(world: &World, addr: &str) -> Arc<dyn Endpoint> {
    world.network.bind(at(addr)).await.expect("free")
}

pub(super) fn head(kind: StreamKind) -> Vec<u8> {
    Envelope::new("").expect("no label").open_stream(kind).to_vec()
}

pub(super) fn framed(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).expect("short").to_le_bytes()[..], body].concat()
}

/// The push/pull state of a joiner with this many members, which may still refuse after the answer.
pub(super) fn joiner(members: usize) -> Bytes {
    state_of(members, true)
}

/// The same; only a `tentative` joiner may still refuse after the answer.
pub(super) fn state_of(members: usize, tentative: bool) -> Bytes {
    let header = StateHeader { tentative, ..header_of(NodeId::new("stranger", 1)) };
    let now = std::time::Instant::now();
    let member = |i: usize| {
        let name = if i == 0 { "stranger".to_owned() } else { format!("made-up-{i}") };
        let at = SocketAddr::from(([10, 5, (i / 250) as u8, (i % 250) as u8], 9));
        let mut member = Member::new(NodeId::new(name, 1), at, 1, now);
        // Random bytes, which no compression shortens.
        let mut meta = [0; 100];
        Xoshiro256PlusPlus::seed_from_u64(i as u64).fill_bytes(&mut meta);
        member.meta = Bytes::copy_from_slice(&meta).into();
        member
    };
    let members =
        (0..members).map(|i| Remembered { alive: Alive::of(&member(i)), state: MemberState::Alive });
    State::encode(header, members, &[])
}

pub(super) async fn start(world: &World, name: &str, bind: &str, label: &str, config: Config) -> Cluster {
    let node = world.renamed(0, name).config(config).bind(at(bind)).label(label);
    node.rng_seed(name.bytes().map(u64::from).sum()).start().await.expect("a node starts")
}
