//! Explains why packets and streams are dropped. Each explanation compares the sender's label, key or
//! protocol version with this node's, and suggests what to check.

use std::net::{IpAddr, SocketAddr};

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::{NodeId, VersionRange, Versions};
use memberlist_protocol::util::text::{list, name};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::packet::Labels;
use memberlist_protocol::wire::packet::header::{LABEL, PacketHeader, SEALED};

use crate::metrics::DropReason;
use crate::public_types::errors::Refusal;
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
        if let Ok(header) = PacketHeader::of(packet) {
            // In an encrypted packet, the key id follows the header.
            let is_encrypted = header.flags & SEALED != 0;
            let key = if is_encrypted { key_id_at(packet, header.len) } else { None };
            return Self { label: Some(header.label), key };
        }

        // In HashiCorp's wire format, only the label precedes the encrypted part.
        let label = match packet {
            [LABEL, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        };
        Self { label, key: None }
    }
}

fn key_id_at(packet: &[u8], offset: usize) -> Option<KeyId> {
    let bytes = packet.get(offset..)?.first_chunk()?;
    Some(KeyId::from_bytes(*bytes))
}

/// Describes how a dropped packet's key or label differs from this node's, and suggests what to check.
pub(crate) fn describe_difference(
    credentials: &Credentials,
    error: WireError,
    claims: PacketClaims<'_>,
) -> String {
    let local = credentials.read();
    let difference = match (error, claims.label) {
        (WireError::Sealed, _) => {
            let sender_key = claims.key.map_or("a key".to_owned(), |id| format!("key {id}"));
            let local_keys = describe_keys(&local.keys);
            format!(
                "the sender encrypts with {sender_key}, which this node does not have (installed keys: {local_keys}); "
            )
        }
        (WireError::Unsealed, _) => {
            let local_keys = describe_keys(&local.keys);
            format!("the sender does not encrypt (this node's keys: {local_keys}); ")
        }
        (WireError::Label, Some(label)) => {
            let sender_label = describe_label(label);
            let local_labels = describe_labels(&local.labels);
            format!("the sender uses {sender_label}, but this node accepts {local_labels}; ")
        }
        _ => String::new(),
    };
    // A difference that is not empty ends with the separator.
    difference + hint(error)
}

/// Returns a one-line explanation of why a packet or stream was dropped.
pub(crate) fn describe_drop(credentials: &Credentials, error: WireError, claims: PacketClaims<'_>) -> String {
    format!("{error}: {}", describe_difference(credentials, error, claims))
}

/// The explanation for traffic that is dropped because it comes from outside the allowed networks.
pub(crate) const OTHER_NETWORK: &str = "the sender's address is not in cidrs_allowed";

/// Counts and records a stream that is refused because `from` is outside the allowed networks. `bound` is the
/// address on which this node listens.
pub(crate) fn refused_stream(core: &Core, from: IpAddr, bound: IpAddr) {
    core.counters.count_drop(DropReason::NotAllowedStream);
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

/// Counts, records and logs a peer that this node refuses.
///
/// In a push/pull, the peer sends its `peer_versions`, and `addr` is its advertised address if known. For a link,
/// `peer_versions` is `None`, and `addr` is the source of the stream.
pub(crate) fn refused(
    core: &Core,
    refusal: &Refusal,
    peer: &NodeId,
    addr: SocketAddr,
    peer_versions: Option<Versions>,
) {
    core.counters.count_drop(DropReason::refused(refusal));

    // Two refusals have details: the versions of both nodes, or the address of the member that holds the name.
    let version_difference = match (refusal, peer_versions) {
        (Refusal::Version, Some(peer_versions)) => {
            let local_versions = core.view.borrow().local().versions;
            Some(compare_versions(peer_versions, local_versions))
        }
        _ => None,
    };
    let is_name_taken = *refusal == Refusal::NameTaken;
    let name_holder =
        if is_name_taken { core.view.borrow().get(peer.name()).map(|member| member.addr) } else { None };
    let reason = logs::text(refusal);

    // Add the peer to the list of refused peers. The source port of a link is not the peer's own port, so it is listed
    // as 0, which means unknown.
    let is_link = peer_versions.is_none();
    let listed_port = if is_link { 0 } else { addr.port() };
    let listed_peer = Subject::node(peer, SocketAddr::new(addr.ip(), listed_port));
    core.refused.note(&listed_peer, || match &version_difference {
        Some(difference) => format!("{reason}: {difference}"),
        None => reason.to_string(),
    });
    core.refused.set_name_taken(&listed_peer, is_name_taken);

    let subject = Subject::node(peer, addr);
    log!(
        core,
        LogLine::Refused.of(subject),
        warn[RefusedPeer],
        peer = %logs::node(peer),
        %addr,
        why = %reason,
        versions = version_difference.map(display),
        holder = name_holder.map(display),
        "refused a peer's join or push/pull"
    );
}

/// Records and logs a node that a peer has admitted, but that is too old for this node.
pub(crate) fn refused_old_member(core: &Core, member: &NodeId, addr: SocketAddr) {
    let reason = Refusal::TooOld(member.shared_name().clone());
    let subject = Subject::node(member, addr);
    core.refused.note(&subject, || reason.to_string());
    log!(
        core,
        LogLine::Refused.of(subject),
        warn[RefusedPeer],
        peer = %logs::node(member),
        %addr,
        why = %logs::text(&reason),
        "ignored a member that a peer has admitted"
    );
}

/// Returns a description of the protocol versions of an incompatible peer and of this node.
fn compare_versions(peer: Versions, local: Versions) -> String {
    let both =
        format!("the peer uses {}; this node uses {}", describe_versions(peer), describe_versions(local));
    if peer.is_sound() && peer.can_talk_to(local) {
        return format!("{both}; the incompatible node is another live member");
    }
    both
}

fn describe_versions(versions: Versions) -> String {
    format!("protocol {}, delegate {}", describe_range(versions.protocol), describe_range(versions.delegate))
}

fn describe_range(range: VersionRange) -> String {
    let VersionRange { min, max, current } = range;
    if min == max { max.to_string() } else { format!("{current} (supports {min} to {max})") }
}

fn describe_keys(keys: &[Key]) -> String {
    if keys.is_empty() { "none".to_owned() } else { list(keys.iter().map(Key::id)) }
}

/// Lists every label that this node accepts, starting with its own.
fn describe_labels(labels: &Labels) -> String {
    let all_labels = std::iter::once(&labels.own).chain(&labels.accepted);
    let descriptions: Vec<_> = all_labels.map(|label| describe_label(label.as_bytes())).collect();
    list(descriptions.iter())
}

/// Formats a cluster label so that it can be inserted into a diagnostic message.
pub(crate) fn describe_label(label: &[u8]) -> String {
    if label.is_empty() {
        return "no label".to_owned();
    }
    let label = String::from_utf8_lossy(label);
    format!("the label \"{}\"", name(&label))
}

/// Returns troubleshooting advice for packets or streams that are dropped with this error.
fn hint(error: WireError) -> &'static str {
    match error {
        WireError::Label => "check that all nodes have the same label",
        WireError::ForeignMemberlist => {
            "the sender appears to be a HashiCorp memberlist node; if it belongs to this cluster, \
                see Config::wire"
        }
        WireError::Tls => "this node does not use TLS; configure TLS on all nodes or on none",
        WireError::Foreign => "the sender is not a node of this cluster",
        // `Sealed` means encrypted, here with an unknown key. `Seal` below means that the decryption has failed.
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
