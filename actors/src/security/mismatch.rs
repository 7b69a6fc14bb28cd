//! Explains why packets and streams are dropped. Each explanation compares the sender's label, key or
//! protocol version with this node's, and suggests what to check.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::{NodeId, VersionRange, Versions};
use memberlist_protocol::util::text::{list, name};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::packet::header::{LABEL, PacketHeader, SEALED};

use crate::Refusal;
use crate::metrics::DropReason;
use crate::runtime::rewritten_sources::is_local_proxy;
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::security::keyring::Credentials;

/// The label and key id that a packet or stream declares in its unencrypted header. These values are not
/// authenticated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PacketClaims<'a> {
    pub(crate) label: Option<&'a [u8]>,
    pub(crate) key: Option<KeyId>,
}

impl<'a> PacketClaims<'a> {
    /// Reads the label and key id from a packet's header. A value that is absent or cannot be parsed is
    /// `None`.
    pub(crate) fn of(packet: &'a [u8]) -> Self {
        if let Ok(head) = PacketHeader::of(packet) {
            let id = packet.get(head.len..).and_then(|rest| rest.first_chunk());
            let key = id.filter(|_| head.flags & SEALED != 0).map(|id| KeyId::from_bytes(*id));
            return Self { label: Some(head.label), key };
        }
        // In HashiCorp's wire format, only the label precedes the encrypted part.
        let label = match packet {
            [LABEL, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        };
        Self { label, key: None }
    }
}

/// Describes how a dropped packet's key or label differs from this node's, and suggests what to check.
pub(crate) fn compared(credentials: &Credentials, error: WireError, claims: PacketClaims<'_>) -> String {
    let mut text = String::new();
    let own = credentials.read();
    let _ = match (error, claims.label) {
        (WireError::Sealed, _) => {
            let theirs = claims.key.map_or("a key".to_owned(), |id| format!("key {id}"));
            let has = keys(&own.keys);
            write!(
                text,
                "the sender encrypts with {theirs}, which this node does not have (installed keys: {has}); "
            )
        }
        (WireError::Unsealed, _) => {
            write!(text, "the sender does not encrypt (this node's keys: {}); ", keys(&own.keys))
        }
        (WireError::Label, Some(label)) => {
            let accepted = std::iter::once(&own.labels.own).chain(&own.labels.accepted);
            let accepted: Vec<_> = accepted.map(|label| labelled(label.as_bytes())).collect();
            write!(
                text,
                "the sender uses {}, but this node accepts {}; ",
                labelled(label),
                list(accepted.iter())
            )
        }
        _ => Ok(()),
    };
    text + hint(error)
}

/// Returns a one-line explanation of why a packet or stream was dropped.
pub(crate) fn explained(credentials: &Credentials, error: WireError, claims: PacketClaims<'_>) -> String {
    format!("{error}: {}", compared(credentials, error, claims))
}

/// The explanation for traffic that is dropped because it comes from outside the allowed networks.
pub(crate) const OTHER_NETWORK: &str = "the sender's address is not in cidrs_allowed";

/// Counts and records a stream that is refused because `from` is outside the allowed networks. `bound` is the
/// address on which this node listens.
pub(crate) fn refused_stream(core: &Core, from: IpAddr, bound: IpAddr) {
    core.counters.drop(DropReason::NotAllowedStream);
    core.refused.note(&Subject::Host(from), || OTHER_NETWORK.to_owned());
    let advertised = core.view.borrow().local().addr.ip();
    if is_local_proxy(from, bound, advertised) {
        core.rewritten.note_refused(from);
        log!(
            core,
            LogLine::ProxyRefused,
            warn[RewrittenSource],
            %from,
            "cidrs_allowed refused a stream from this node's own host; a proxy probably rewrites source \
                addresses, so exclude the cluster port from the service mesh or allow this address"
        );
    }
}

/// Counts and logs a peer that this node refuses. In a push/pull, the peer sends its `versions`, and `addr` is
/// its advertised address if known. For a link, `addr` is the source of the stream.
pub(crate) fn refused(
    core: &Core,
    refusal: &Refusal,
    peer: &NodeId,
    addr: SocketAddr,
    versions: Option<Versions>,
) {
    core.counters.drop(DropReason::refused(refusal));
    let port = if versions.is_some() { addr.port() } else { 0 };
    let listed = Subject::node(peer, SocketAddr::new(addr.ip(), port));
    let differ = versions.filter(|_| *refusal == Refusal::Version);
    let versions = differ.map(|theirs| self::versions(theirs, core.view.borrow().local().versions));
    let holder = core.view.borrow().get(peer.name()).map(|member| member.addr);
    let holder = holder.filter(|_| *refusal == Refusal::NameTaken);
    let (who, peer, why) = (Subject::node(peer, addr), logs::node(peer), logs::text(refusal));
    core.refused
        .note(&listed, || versions.as_ref().map_or(why.to_string(), |versions| format!("{why}: {versions}")));
    core.refused.set_name_taken(&listed, *refusal == Refusal::NameTaken);
    log!(
            core,
        LogLine::Refused.of(who),
        warn[RefusedPeer],
        %peer,
        %addr,
        %why,
        versions = versions.map(display),
        holder = holder.map(display),
        "refused a peer's join or push/pull"
    );
}

/// Returns a description of the protocol versions of this node and of an incompatible peer.
pub(crate) fn versions(theirs: Versions, own: Versions) -> String {
    let range = |range: VersionRange| match (range.min, range.max) {
        (min, max) if min == max => format!("{max}"),
        (min, max) => format!("{} (supports {min} to {max})", range.current),
    };
    let describe = |v: Versions| format!("protocol {}, delegate {}", range(v.protocol), range(v.delegate));
    format!("the peer uses {}; this node uses {}", describe(theirs), describe(own))
}

fn keys(keys: &[Key]) -> String {
    match keys {
        [] => "none".to_owned(),
        keys => list(keys.iter().map(Key::id)),
    }
}

/// Formats a cluster label so that it can be inserted into a diagnostic message.
pub(crate) fn labelled(label: &[u8]) -> String {
    match label {
        b"" => "no label".to_owned(),
        label => format!("the label \"{}\"", name(&String::from_utf8_lossy(label))),
    }
}

/// Returns troubleshooting advice for packets or streams that are dropped with this error.
pub(crate) fn hint(error: WireError) -> &'static str {
    match error {
        WireError::Label => "check that all nodes have the same label",
        WireError::ForeignMemberlist => {
            "the sender appears to be a HashiCorp memberlist node; if it belongs to this cluster, \
                see Config::wire"
        }
        WireError::Tls => "this node does not use TLS; configure TLS on all nodes or on none",
        WireError::Foreign => "the sender is not a node of this cluster",
        WireError::Sealed => "check that all nodes have the same keys",
        WireError::Unsealed => {
            "check that the sender has the cluster's key and encrypts (gossip_verify_outgoing); this \
                node accepts only encrypted traffic (gossip_verify_incoming)"
        }
        WireError::Seal => {
            "the data was forged, corrupted, addressed to another node, or replayed from before this \
                node started"
        }
        WireError::Replayed | WireError::Reflected | WireError::Unaddressed => {
            "the data was replayed, or the network duplicated or severely delayed it"
        }
        WireError::Flags | WireError::Checksum | WireError::Compressed | WireError::Kind => {
            "check that the nodes run compatible versions"
        }
        WireError::WireVersion => "the sender uses an unsupported wire version",
        _ => "the packet was corrupted or forged, or the sender is faulty",
    }
}
