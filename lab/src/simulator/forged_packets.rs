//! Generates well-formed packets that no member sent and that must be harmless. In an unencrypted cluster,
//! anyone who knows the label can send suspicions, but unsolicited responses are ignored.

use actix_memberlist::{Config, Key, Member, NodeId};
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::Evidence;
use memberlist_protocol::wire::message::{Ack, Alive, Dead, Message, Nack, Suspect};
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// An outsider that knows the members and forges packets.
pub(super) struct Forger {
    /// Uses the cluster's label and no encryption.
    plain: PacketCodec,
    /// Uses the cluster's label and the wrong key.
    sealed: PacketCodec,
    /// Uses the cluster's key and the wrong label.
    other: PacketCodec,
    keyed: bool,
}

impl Forger {
    pub(super) fn new(config: &Config, key: Option<&Key>) -> Self {
        let guard = |label: &str, key: Option<&Key>| {
            let ring = key.map(std::slice::from_ref);
            let sealing = if key.is_some() { EncryptionMode::Required } else { EncryptionMode::Off };
            PacketCodec::new(config, Labels::new(label), ring, sealing).expect("label should be valid")
        };
        let wrong = Key::from_bytes(&[8; 32]).expect("key length should be valid");
        Self {
            plain: guard("shop", None),
            sealed: guard("shop", Some(&wrong)),
            other: guard("mall", key),
            keyed: key.is_some(),
        }
    }

    /// Returns a random packet about `member` that appears to come from `by`.
    pub(super) fn packet(&mut self, rng: &mut Xoshiro256PlusPlus, member: &Member, by: &Member) -> Vec<u8> {
        let way = rng.random_range(0..3);
        let message = match way {
            // An unencrypted cluster accepts these packets, so they must not refer to an existing instance.
            0 if !self.keyed => match rng.random_range(0..4) {
                0 => Message::Ack(Ack { seq: rng.random(), payload: Default::default(), digest: None }),
                1 => Message::Nack(Nack { seq: rng.random() }),
                2 => accusation(NodeId::new(member.name(), rng.random()), member.incarnation + 1, by),
                _ => verdict(
                    NodeId::new(member.name(), rng.random()),
                    member.incarnation + 1,
                    by,
                    rng.random(),
                ),
            },
            _ => match rng.random_range(0..3) {
                0 => accusation(member.id.clone(), member.incarnation, by),
                1 => verdict(member.id.clone(), member.incarnation, by, rng.random()),
                _ => {
                    let mut alive = Alive::of(member);
                    alive.incarnation += rng.random_range(1..10);
                    alive.meta = b"forged"[..].into();
                    Message::Alive(alive)
                }
            },
        };
        let guard = [&mut self.plain, &mut self.sealed, &mut self.other]
            .into_iter()
            .nth(way)
            .expect("codec index should be in range");
        wrapped(guard, by, &message)
    }

    /// Returns a suspicion that an unencrypted cluster accepts.
    pub(super) fn accusation(&mut self, about: &Member, by: &Member) -> Vec<u8> {
        wrapped(&mut self.plain, by, &accusation(about.id.clone(), about.incarnation, by))
    }
}

fn wrapped(guard: &mut PacketCodec, by: &Member, message: &Message) -> Vec<u8> {
    let (mut room, mut packet) = ([0; 1200], Vec::new());
    let mut packer = Packer::body(&mut room);
    packer.push(message);
    let body = packer.finish().unwrap_or_default();
    guard.wrap(by.id.run(), None, &body, &mut packet).expect("packet should encode");
    packet
}

fn accusation(id: NodeId, incarnation: u32, by: &Member) -> Message {
    let from = by.id.shared_name().clone();
    Message::Suspect(Suspect { id, incarnation, from, evidence: Evidence::Hearsay })
}

/// Returns a death message from `by`, or a leave message from the member itself if `left` is set.
fn verdict(id: NodeId, incarnation: u32, by: &Member, left: bool) -> Message {
    let from = if left { id.shared_name().clone() } else { by.id.shared_name().clone() };
    let evidence = if left { Evidence::Announced } else { Evidence::Hearsay };
    Message::Dead(Dead { id, incarnation, by: from.clone(), from, confirmed_by: Vec::new(), evidence })
}
