//! Hand-written streams for the tests of stream limits.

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
use memberlist_tests::malformed::header_of;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

/// Returns a configuration in which a node initiates no traffic.
pub(super) fn silent() -> Config {
    Config { udp_buffer_size: 1400, ..memberlist_tests::silent() }
}

pub(super) fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

/// Binds an endpoint from which a test opens raw streams.
pub(super) async fn source(world: &World, addr: &str) -> Arc<dyn Endpoint> {
    world.network.bind(at(addr)).await.expect("the address should be free")
}

pub(super) fn head(kind: StreamKind) -> Vec<u8> {
    Envelope::new("").expect("no label").open_stream(kind).to_vec()
}

pub(super) fn framed(body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).expect("a valid length");
    [&len.to_le_bytes()[..], body].concat()
}

/// Encodes the push/pull state of a tentative joiner with `members` members.
pub(super) fn joiner(members: usize) -> Bytes {
    state_of(members, true)
}

/// Encodes a push/pull state with `members` members. A `tentative` joiner may still refuse after the
/// response.
pub(super) fn state_of(members: usize, tentative: bool) -> Bytes {
    let header = StateHeader { tentative, ..header_of(NodeId::new("stranger", 1)) };
    let now = std::time::Instant::now();
    let members = (0..members).map(|index| made_up_member(index, now));
    State::encode(header, members, &[])
}

/// Returns the record of an alive member with 100 bytes of metadata. Member 0 is the sender of the state.
fn made_up_member(index: usize, now: std::time::Instant) -> Remembered {
    let name = if index == 0 { "stranger".to_owned() } else { format!("made-up-{index}") };
    let address = SocketAddr::from(([10, 5, (index / 250) as u8, (index % 250) as u8], 9));
    let mut member = Member::new(NodeId::new(name, 1), address, 1, now);

    // Random bytes are incompressible.
    let mut meta = [0; 100];
    Xoshiro256PlusPlus::seed_from_u64(index as u64).fill_bytes(&mut meta);
    member.meta = Bytes::copy_from_slice(&meta).into();

    Remembered { alive: Alive::of(&member), state: MemberState::Alive }
}

pub(super) async fn start(world: &World, name: &str, bind: &str, label: &str, config: Config) -> Cluster {
    let builder = world.renamed(0, name).config(config).bind_addr(at(bind)).label(label);
    let seed = name.bytes().map(u64::from).sum();
    builder.rng_seed(seed).start().await.expect("the node should start")
}
