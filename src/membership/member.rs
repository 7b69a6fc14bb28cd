//! Member records, node identities, and validation of names and addresses.

use std::fmt;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::num::NonZeroU64;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use rand::{Rng, RngExt};

use crate::membership::Name;
use crate::membership::phase::{PHASE_TAG_LEN, Phase};
use crate::membership::tags::START_TAG_LEN;

#[doc(no_inline)]
pub use crate::membership::{
    tags::{MAX_META, PackedTags, Sparse, Tags, meta_len},
    versions::{VersionRange, Versions},
};

/// Maximum length of a node name, in bytes.
pub const MAX_NAME: usize = 255;

/// The highest incarnation that is accepted from a previously unknown member. A well-behaved node never
/// reaches this limit. The limit guarantees that the member can still increase its incarnation to refute
/// suspicions.
pub(crate) const MAX_FIRST_INCARNATION: u32 = 1 << 30;

/// Identifies one instance of a node by its name and a random instance number (the "run").
///
/// A node picks a new instance number each time it starts, so a restarted node has the same name but a
/// different `NodeId`. Instance numbers do not indicate which instance is newer.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId {
    name: Name,
    run: u64,
}

impl NodeId {
    /// Creates the ID for instance `run` of the node `name`.
    pub fn new(name: impl Into<Name>, run: u64) -> Self {
        Self { name: name.into(), run }
    }

    /// The wildcard instance number, which matches any instance of a node. If a ping is addressed to a node's
    /// name and this number, the node responds regardless of its actual instance number. Randomly chosen
    /// instance numbers never have this value.
    pub const ANY_RUN: u64 = 0;

    /// Creates an ID with the given name and a random instance number.
    #[doc(alias = "random")]
    pub fn drawn(name: impl Into<Name>, rng: &mut impl Rng) -> Self {
        let run: NonZeroU64 = rng.random();
        Self::new(name, run.get())
    }

    /// Returns the wildcard ID, which matches every node. Use it to ping an address without knowing which
    /// node is there. The wildcard has an empty name, so it never identifies a real node.
    #[doc(alias = "wildcard")]
    pub fn anybody() -> Self {
        Self::new("", Self::ANY_RUN)
    }

    /// Returns `true` if this is the wildcard ID, [`NodeId::anybody`].
    pub fn is_anybody(&self) -> bool {
        self.name.is_empty()
    }

    /// Returns `true` if the node with this ID should respond to a ping addressed to `target`.
    ///
    /// The node responds in each of these cases:
    ///
    /// - `target` equals this ID.
    /// - `target` has the same name as this ID, and its instance number is [`NodeId::ANY_RUN`].
    /// - `target` is [`NodeId::anybody`].
    #[doc(alias = "matches")]
    pub fn answers_to(&self, target: &Self) -> bool {
        let matches_run = target.run == Self::ANY_RUN || self.run == target.run;
        (self.name == target.name && matches_run) || target.is_anybody()
    }

    /// Returns the node's name, which is unique within the cluster. A valid name has 1 to [`MAX_NAME`] bytes
    /// and no control characters.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node's name as a [`Name`], which is cheap to clone.
    pub fn shared_name(&self) -> &Name {
        &self.name
    }

    /// Returns the instance number, which changes whenever the node restarts or rejoins after leaving.
    #[doc(alias = "instance")]
    pub fn run(&self) -> u64 {
        self.run
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{:04x}", self.name, self.run & 0xffff)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The state of a member, as seen by the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemberState {
    /// The member is believed to be running.
    Alive,
    /// The member failed a probe but still has time to refute the suspicion. A suspect is still a member of
    /// the cluster.
    Suspect,
    /// The member failed a probe and did not refute the suspicion in time.
    Dead,
    /// The member left gracefully, or an operator marked it as left.
    Left,
}

impl MemberState {
    /// All states, in the order of the numeric codes that represent them in both wire formats.
    pub(crate) const ALL: [Self; 4] = [Self::Alive, Self::Suspect, Self::Dead, Self::Left];

    /// Returns `true` if the state is `Alive` or `Suspect`.
    pub fn is_present(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }

    /// Returns `true` if the state is `Dead` or `Left`.
    pub fn is_gone(self) -> bool {
        !self.is_present()
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
        })
    }
}

/// A snapshot of what the local node knows about one member.
///
/// Records are never modified in place. An update replaces the record with a new `Member`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Member {
    /// The member's name and instance number.
    pub id: NodeId,
    /// The address at which the member receives datagrams and stream connections.
    pub addr: SocketAddr,
    /// The member's state, as seen by the local node.
    pub state: MemberState,
    /// The version number of the member's record. The member increments it to publish a change or to refute a
    /// suspicion. An update with a higher incarnation overrides an update with a lower incarnation.
    pub incarnation: u32,
    /// The member's key-value tags.
    pub tags: Sparse<Tags>,
    /// The member's opaque metadata. Metadata and tags together are limited to [`MAX_META`] bytes.
    pub meta: Sparse<Bytes>,
    /// The protocol versions that the member supports.
    pub versions: Versions,
    /// The time at which the local node last saw the member's state change.
    pub since: Instant,
    pub(crate) wire_detail: WireDetail,
    /// The time at which the member started, in seconds since the Unix epoch, or 0 if unknown.
    pub(crate) started: u32,
}

/// The part of a record that only one of the wire protocols has. Sharing a byte keeps every record eight bytes smaller.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WireDetail {
    Phase(Phase),
    /// The IPv4 address was received in its 16-byte mapped form. HashiCorp's wire format treats the 4-byte and 16-byte
    /// forms as different addresses.
    Ipv4Mapped,
}

impl Member {
    /// Creates a record in the `Alive` state, without tags or metadata.
    pub fn new(id: NodeId, addr: SocketAddr, incarnation: u32, now: Instant) -> Self {
        Self {
            id,
            addr,
            state: MemberState::Alive,
            incarnation,
            tags: Sparse::default(),
            meta: Sparse::default(),
            versions: Versions::CURRENT,
            since: now,
            wire_detail: WireDetail::Phase(Phase::Serving),
            started: 0,
        }
    }

    /// Sets the time at which the member started, in seconds since the Unix epoch.
    #[must_use]
    pub fn with_start(self, seconds: u32) -> Self {
        Self { started: seconds, ..self }
    }

    /// Returns the time at which the member started, according to its own clock.
    ///
    /// Returns `None` in each of these cases:
    ///
    /// - The member uses HashiCorp's wire format.
    /// - The member's tags and metadata leave no space for the start time in its alive message.
    pub fn started(&self) -> Option<SystemTime> {
        let seconds = self.start();
        (seconds != 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()))
    }

    /// Returns the member's start time for use in its alive message, in seconds since the Unix epoch. Returns
    /// 0 if the time is unknown, or if the tags and metadata leave no space for it.
    pub(crate) fn start(&self) -> u32 {
        let has_space = meta_len(&self.meta, &self.tags) + START_TAG_LEN <= MAX_META;
        // The start time travels as a tag with an empty key, which the application may be using itself.
        if has_space && !self.tags.contains_key("") { self.started } else { 0 }
    }

    /// Returns whether the member's application is starting, serving or leaving. Each change is an `Updated` event.
    ///
    /// A member counts as serving if it runs 0.1.7 or HashiCorp's wire protocol, and may do so if its tags and metadata
    /// exceed 479 bytes.
    pub fn phase(&self) -> Phase {
        match self.wire_detail {
            WireDetail::Phase(phase) => phase,
            WireDetail::Ipv4Mapped => Phase::Serving,
        }
    }

    /// Sets the member's phase.
    #[must_use]
    pub fn with_phase(self, phase: Phase) -> Self {
        Self { wire_detail: WireDetail::Phase(phase), ..self }
    }

    /// Returns the member's address as it was received. An IPv4 address that arrived in IPv4-mapped IPv6 form
    /// is returned in that form.
    pub(crate) fn addr_as_received(&self) -> SocketAddr {
        match (self.addr.ip(), self.wire_detail) {
            (IpAddr::V4(ip), WireDetail::Ipv4Mapped) => (ip.to_ipv6_mapped(), self.addr.port()).into(),
            _ => self.addr,
        }
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        self.id.name()
    }

    /// Returns the member's tags.
    pub fn tags(&self) -> &Tags {
        &self.tags
    }

    /// Returns the member's metadata.
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// Returns a copy of this record with a new state and incarnation.
    pub(crate) fn with_state(&self, state: MemberState, incarnation: u32, now: Instant) -> Self {
        Self { state, incarnation, since: now, ..self.clone() }
    }
}

impl PackedTags {
    /// Packs a member's tags, start time and phase for broadcasting.
    pub(crate) fn of(member: &Member) -> Self {
        let has_space = || meta_len(&member.meta, &member.tags) + START_TAG_LEN + PHASE_TAG_LEN <= MAX_META;
        let packed = match member.phase() {
            phase @ (Phase::Starting | Phase::Leaving) if has_space() => {
                Self::pack(&phase.add_to(member.tags().clone()))
            }
            _ => Self::pack(&member.tags),
        };
        packed.with_start(member.start())
    }
}

/// An error caused by an invalid node name, address or metadata.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The name is empty.
    #[error("the name is empty; it must have 1 to {MAX_NAME} bytes")]
    NameEmpty,
    /// The name is longer than [`MAX_NAME`] bytes.
    #[error("the name is too long: {len} bytes (max {MAX_NAME})")]
    NameTooLong {
        /// Length of the name, in bytes.
        len: usize,
    },
    /// The name contains a control character, which would garble logs and terminals.
    #[error("the name {0:?} contains a control character")]
    NameUnprintable(String),
    /// The metadata and tags together exceed [`MAX_META`] bytes.
    #[error("metadata and tags are too large: {len} bytes (max {MAX_META})")]
    MetaTooLarge {
        /// Encoded size of the metadata and tags, in bytes.
        len: usize,
    },
    /// The address is not a usable unicast address with a port.
    #[error("invalid node address {0}: use a unicast address with a port")]
    Address(SocketAddr),
}

crate::debug_as_display!(MemberError);

/// Validates a node name.
///
/// # Errors
/// Returns an error if the name is empty, is longer than [`MAX_NAME`] bytes, or contains a control character.
pub fn check_name(name: &str) -> Result<(), MemberError> {
    match name.len() {
        0 => Err(MemberError::NameEmpty),
        len if len > MAX_NAME => Err(MemberError::NameTooLong { len }),
        _ if name.chars().any(char::is_control) => Err(MemberError::NameUnprintable(name.into())),
        _ => Ok(()),
    }
}

/// Validates that `addr` is a unicast address with a non-zero port.
///
/// A loopback address is valid only if the `local` address is a loopback address too. If a remote member
/// advertised a loopback address, each node that tried to reach it would contact its own host instead.
///
/// # Errors
/// Returns [`MemberError::Address`] if the address is invalid.
pub fn check_addr(addr: SocketAddr, local: SocketAddr) -> Result<(), MemberError> {
    let ip = addr.ip();
    let is_broadcast = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(_) => false,
    };
    let is_unicast = !is_broadcast && !ip.is_multicast() && !ip.is_unspecified();
    let is_reachable = !ip.is_loopback() || local.ip().is_loopback();

    if is_unicast && is_reachable && addr.port() != 0 { Ok(()) } else { Err(MemberError::Address(addr)) }
}

/// Normalizes an address for comparison. IPv4-mapped addresses become IPv4, and the IPv6 flow info and scope
/// ID are cleared.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), addr.port()),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, addr.port(), 0, 0).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_refused_when_it_is_empty_too_long_or_unprintable() {
        assert_eq!(check_name(""), Err(MemberError::NameEmpty));
        assert_eq!(check_name(&"x".repeat(300)), Err(MemberError::NameTooLong { len: 300 }));
        assert!(matches!(check_name("a\nb"), Err(MemberError::NameUnprintable(_))));
        assert_eq!(check_name(&"x".repeat(MAX_NAME)), Ok(()));
        assert_eq!(check_name("größe-1.example"), Ok(()));
    }

    #[test]
    fn a_record_without_metadata_and_tags_takes_120_bytes() {
        // Includes the two reference counts of the `Arc`. A node stores one record per member.
        assert!(size_of::<Member>() + 16 <= 120, "{} bytes", size_of::<Member>() + 16);
    }

    #[test]
    fn start_time_is_sent_as_a_hidden_tag() {
        let tags = Tags::from([("a".into(), "1".into())]);
        let member = Member::new(NodeId::new("n", 1), "10.0.0.1:1".parse().unwrap(), 1, Instant::now());
        let mut member = member.with_start(1_797_890_077);
        member.tags = tags.clone().into();
        let packed = PackedTags::of(&member);
        let on_wire = [&packed.start_on_wire().unwrap()[..], packed.as_bytes()].concat();
        // The start time is encoded like an ordinary tag.
        let plain = Tags::from([(String::new(), "@1797890077".into()), ("a".into(), "1".into())]);
        assert_eq!(on_wire, PackedTags::pack(&plain).as_bytes());
        let read = PackedTags::from_wire(&on_wire).unwrap();
        assert_eq!((read.start(), read.unpack()), (1_797_890_077, tags));
        assert_eq!(read, packed);
        assert!(
            PackedTags::from_wire(&[&packed.start_on_wire().unwrap()[..], &on_wire].concat()).is_none(),
            "twice"
        );
        for other in ["@179789007x", "@0000000000", "1797890077", "@9999999999"] {
            let odd = Tags::from([(String::new(), other.into())]);
            let read = PackedTags::from_wire(PackedTags::pack(&odd).as_bytes()).unwrap();
            assert_eq!((read.start(), read.unpack()), (0, odd), "an application's own tag is preserved");
        }
    }

    #[test]
    fn start_time_is_left_out_where_tags_and_metadata_need_the_room() {
        let member = Member::new(NodeId::new("n", 1), "10.0.0.1:1".parse().unwrap(), 1, Instant::now());
        let mut member = member.with_start(1_797_890_077);
        member.meta = Bytes::from(vec![0; MAX_META - START_TAG_LEN]).into();
        assert!(member.started().is_some());
        member.meta = Bytes::from(vec![0; MAX_META - START_TAG_LEN + 1]).into();
        assert_eq!((member.started(), PackedTags::of(&member).start()), (None, 0));
        member.meta = Sparse::default();
        member.tags = Tags::from([(String::new(), "mine".into())]).into();
        assert_eq!(PackedTags::of(&member), PackedTags::pack(&member.tags));
    }

    #[test]
    fn two_forms_of_one_ipv4_address_are_one_address() {
        let four: SocketAddr = "10.1.2.3:7946".parse().unwrap();
        let sixteen: SocketAddr = "[::ffff:10.1.2.3]:7946".parse().unwrap();
        assert_ne!(four, sixteen);
        assert_eq!(canonical(four), canonical(sixteen));
    }

    #[test]
    fn unspecified_and_multicast_addresses_are_refused() {
        let local = "10.0.0.1:7946".parse().unwrap();
        for bad in [
            "0.0.0.0:1",
            "255.255.255.255:1",
            "224.0.0.1:1",
            "[::]:1",
            "[ff02::1]:1",
            "10.0.0.2:0",
            "127.0.0.1:9",
        ] {
            let bad = bad.parse().unwrap();
            assert_eq!(check_addr(bad, local), Err(MemberError::Address(bad)));
        }
        let loopback: SocketAddr = "127.0.0.1:7946".parse().unwrap();
        assert_eq!(check_addr(loopback, loopback), Ok(()));
        assert_eq!(check_addr("10.0.0.2:1".parse().unwrap(), local), Ok(()));
    }
}
