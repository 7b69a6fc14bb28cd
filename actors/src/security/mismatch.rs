//! The explanations for packets and streams that are dropped: the labels, keys and versions of both sides, and what to check.

use std::fmt::Write;
use std::net::SocketAddr;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::{NodeId, VersionRange, Versions};
use memberlist_protocol::util::text::{list, name};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::packet::header::{LABEL, PacketHeader, SEALED};

use crate::Refusal;
use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::security::keyring::Credentials;

/// The label and the key id that stand in front of the encrypted part of a packet or a stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PacketClaims<'a> {
    pub(crate) label: Option<&'a [u8]>,
    pub(crate) key: Option<KeyId>,
}

impl<'a> PacketClaims<'a> {
    /// The claims of a packet, as far as it can be read.
    pub(crate) fn of(packet: &'a [u8]) -> Self {
        if let Ok(head) = PacketHeader::of(packet) {
            let id = packet.get(head.len..).and_then(|rest| rest.first_chunk());
            let key = id.filter(|_| head.flags & SEALED != 0).map(|id| KeyId::from_bytes(*id));
            return Self { label: Some(head.label), key };
        }
        // On HashiCorp's wire the label is all that comes first.
        let label = match packet {
            [LABEL, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        };
        Self { label, key: None }
    }
}

/// The differences between a dropped packet and this node, with what to check.
pub(crate) fn compared(credentials: &Credentials, error: WireError, claims: PacketClaims<'_>) -> String {
    let mut text = String::new();
    let own = credentials.read();
    let _ = match (error, claims.label) {
        (WireError::Sealed, _) => {
            let its = claims.key.map_or("a key".to_owned(), |id| format!("key {id}"));
            let has = keys(&own.keys);
            write!(text, "it seals with {its}, which this node does not have (it has {has}): ")
        }
        (WireError::Unsealed, _) => write!(text, "it does not seal, and this node has {}: ", keys(&own.keys)),
        (WireError::Label, Some(label)) => {
            let heard = std::iter::once(&own.labels.own).chain(&own.labels.accepted);
            let heard: Vec<_> = heard.map(|label| labelled(label.as_bytes())).collect();
            write!(text, "it says {}, and this node hears {}: ", labelled(label), list(heard.iter()))
        }
        _ => Ok(()),
    };
    text + hint(error)
}

/// The reason why a packet or a stream was dropped, in one sentence.
pub(crate) fn explained(credentials: &Credentials, error: WireError, claims: PacketClaims<'_>) -> String {
    format!("{error}: {}", compared(credentials, error, claims))
}

/// The reason why packets and streams from hosts outside the allowed networks are dropped.
pub(crate) const OTHER_NETWORK: &str = "its network is not among those that are allowed: see cidrs_allowed";

/// Counts and logs a peer that this node refuses. `addr` is its advertised address, if that is known.
pub(crate) fn refused(
    core: &Core,
    refusal: &Refusal,
    peer: &NodeId,
    addr: SocketAddr,
    versions: Option<Versions>,
) {
    core.counters.drop(DropReason::refused(refusal));
    let differ = versions.filter(|_| *refusal == Refusal::Version);
    let versions = differ.map(|its| self::versions(its, core.view.borrow().local().versions));
    let holder = core.view.borrow().get(peer.name()).map(|member| member.addr);
    let holder = holder.filter(|_| *refusal == Refusal::NameTaken);
    let (who, peer, why) = (Subject::node(peer, addr), logs::node(peer), logs::text(refusal));
    core.refused
        .note(&who, || versions.as_ref().map_or(why.to_string(), |versions| format!("{why}: {versions}")));
    log!(
            core,
        LogLine::Refused.of(who),
        warn[RefusedPeer],
        %peer,
        %addr,
        %why,
        versions = versions.map(display),
        holder = holder.map(display),
        "refused a peer that wants to join or to exchange states"
    );
}

/// The versions of two nodes that do not understand each other.
pub(crate) fn versions(its: Versions, own: Versions) -> String {
    let range = |range: VersionRange| match (range.min, range.max) {
        (min, max) if min == max => format!("{max}"),
        (min, max) => format!("{} (understands {min} to {max})", range.current),
    };
    let speaks = |v: Versions| format!("protocol {}, delegate {}", range(v.protocol), range(v.delegate));
    format!("it speaks {}; this node {}", speaks(its), speaks(own))
}

fn keys(keys: &[Key]) -> String {
    match keys {
        [] => "none".to_owned(),
        keys => list(keys.iter().map(Key::id)),
    }
}

/// A label as part of a sentence.
pub(crate) fn labelled(label: &[u8]) -> String {
    match label {
        b"" => "no label".to_owned(),
        label => format!("the label \"{}\"", name(&String::from_utf8_lossy(label))),
    }
}

/// The things to check when packets or streams are dropped for this reason.
pub(crate) fn hint(error: WireError) -> &'static str {
    match error {
        WireError::Label => "check that each node of the cluster is given the same label",
        WireError::ForeignMemberlist => {
            "a node of HashiCorp's memberlist seems to talk to this port: if it is one of the cluster, see Config::wire"
        }
        WireError::Tls => "check that each node of the cluster is given TLS, or none is: this one is not",
        WireError::Foreign => "something else than a node of this cluster talks to this port",
        WireError::Sealed => "check that each node of the cluster is given the same keys",
        WireError::Unsealed => {
            "check that the sender is given the cluster's key, and seals (gossip_verify_outgoing); this node takes \
             in nothing else (gossip_verify_incoming)"
        }
        WireError::Seal => {
            "forged, damaged, or meant for another node, or recorded before this one was started, and sent again"
        }
        WireError::Replayed | WireError::Reflected | WireError::Unaddressed => {
            "somebody sends again what was recorded, or the network delivers it twice or very late"
        }
        WireError::Flags | WireError::Checksum | WireError::Compressed | WireError::Kind => {
            "check that the nodes run versions that understand each other"
        }
        WireError::WireVersion => "a node of another version of the wire talks to this one, in vain",
        _ => "a damaged or a forged packet, or a faulty node",
    }
}
