//! Members: identity, address, state, and the limits of names.

use std::fmt;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::num::NonZeroU64;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use rand::{Rng, RngExt};

use crate::membership::Name;
use crate::membership::tags::START;

#[doc(no_inline)]
pub use crate::membership::{
    tags::{MAX_META, PackedTags, Rare, Tags, meta_len},
    versions::{VersionRange, Versions},
};

/// Longest name of a member, in bytes.
pub const MAX_NAME: usize = 255;

/// Highest incarnation that a newcomer may have. It is so high that an honest node does not reach
/// it, and leaves enough numbers to refute accusations.
pub const MAX_FIRST_INCARNATION: u32 = 1 << 30;

/// The identity of an instance of a node: its name, and a random number, the run, that each start
/// draws anew.
///
/// Two starts of one name are two instances. The run is compared for equality only.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId {
    name: Name,
    run: u64,
}

impl NodeId {
    /// The instance `run` of the node `name`.
    pub fn new(name: impl Into<Name>, run: u64) -> Self {
        Self { name: name.into(), run }
    }

    /// The run in a ping for any instance of a name, which the sender need not know. No node draws
    /// it for itself.
    pub const ANY_RUN: u64 = 0;

    /// A new instance of the node `name`, with a random run.
    pub fn drawn(name: impl Into<Name>, rng: &mut impl Rng) -> Self {
        let run: NonZeroU64 = rng.random();
        Self::new(name, run.get())
    }

    /// The target of a ping for any node at an address. It has no name, and is no node.
    pub fn anybody() -> Self {
        Self::new("", Self::ANY_RUN)
    }

    /// Whether this is [`NodeId::anybody`].
    pub fn is_anybody(&self) -> bool {
        self.name.is_empty()
    }

    /// Whether a ping to `target` is for this node: its name, and its run or [`NodeId::ANY_RUN`]; or
    /// [`NodeId::anybody`].
    pub fn answers_to(&self, target: &Self) -> bool {
        let is_meant = self.name == target.name && (target.run == Self::ANY_RUN || self.run == target.run);
        is_meant || target.is_anybody()
    }

    /// The name, unique in the cluster: 1 to [`MAX_NAME`] bytes without control characters.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name, shared.
    pub fn shared_name(&self) -> &Name {
        &self.name
    }

    /// The run: another number at each start, and at each return after a leave.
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

/// The state of a member, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemberState {
    /// It runs, as far as is known.
    Alive,
    /// It did not answer a probe, and still has time to refute. It counts as a member.
    Suspect,
    /// It did not answer, and did not refute in time.
    Dead,
    /// It left, by itself or by an operator's command.
    Left,
}

impl MemberState {
    /// All states, in the order of their numbers on both wires.
    pub(crate) const ALL: [Self; 4] = [Self::Alive, Self::Suspect, Self::Dead, Self::Left];

    /// Whether the member counts as present: alive or suspect.
    pub fn is_present(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }

    /// Whether the member is gone: dead or left.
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

/// The record of a member, as one node knows it. It never changes: an update makes a new one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Member {
    /// Name and run.
    pub id: NodeId,
    /// The address at which it receives datagrams and streams.
    pub addr: SocketAddr,
    /// Its state.
    pub state: MemberState,
    /// The version of what it says about itself, which it raises with each change and to refute.
    /// The highest one wins.
    pub incarnation: u32,
    /// Its tags.
    pub tags: Rare<Tags>,
    /// Its metadata, at most [`MAX_META`] bytes together with the tags.
    pub meta: Rare<Bytes>,
    /// Its protocol versions.
    pub versions: Versions,
    /// When this node saw the state change last.
    pub since: Instant,
    /// Whether its IPv4 address is written in sixteen bytes. On HashiCorp's wire that is another
    /// address than the same one in four bytes.
    pub(crate) in_sixteen: bool,
    /// When it was started, in seconds of Unix time; 0 if that is not known.
    pub(crate) started: u32,
}

impl Member {
    /// A member that is alive.
    pub fn new(id: NodeId, addr: SocketAddr, incarnation: u32, now: Instant) -> Self {
        Self {
            id,
            addr,
            state: MemberState::Alive,
            incarnation,
            tags: Rare::default(),
            meta: Rare::default(),
            versions: Versions::CURRENT,
            since: now,
            in_sixteen: false,
            started: 0,
        }
    }

    /// The same member with the time of its start, in seconds of Unix time.
    #[doc(hidden)]
    #[must_use]
    pub fn with_start(self, seconds: u32) -> Self {
        Self { started: seconds, ..self }
    }

    /// When it was started, by its own clock. It is unknown for nodes of older releases, for nodes
    /// on HashiCorp's wire, and for those whose tags and metadata leave no room for it.
    pub fn started(&self) -> Option<SystemTime> {
        let seconds = self.start();
        (seconds != 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()))
    }

    /// The start time in seconds of Unix time as it is broadcast; 0 for none.
    pub(crate) fn start(&self) -> u32 {
        let room = meta_len(&self.meta, &self.tags) + START <= MAX_META && !self.tags.contains_key("");
        if room { self.started } else { 0 }
    }

    /// The address in the form in which it was given.
    pub(crate) fn addr_as_told(&self) -> SocketAddr {
        match self.addr.ip() {
            IpAddr::V4(ip) if self.in_sixteen => (ip.to_ipv6_mapped(), self.addr.port()).into(),
            _ => self.addr,
        }
    }

    /// The name.
    pub fn name(&self) -> &str {
        self.id.name()
    }

    /// Its tags, as a map.
    pub fn tags(&self) -> &Tags {
        &self.tags
    }

    /// Its metadata.
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// The same member in another state.
    pub(crate) fn turned(&self, state: MemberState, incarnation: u32, now: Instant) -> Self {
        Self { state, incarnation, since: now, ..self.clone() }
    }
}

impl PackedTags {
    /// The tags of a member as it broadcasts them, with the time of its start.
    pub(crate) fn of(member: &Member) -> Self {
        Self::pack(&member.tags).with_start(member.start())
    }
}

/// An invalid name, address or metadata.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// No name at all.
    #[error("the name is empty; it must have 1 to {MAX_NAME} bytes")]
    NameEmpty,
    /// A name that does not fit.
    #[error("the name has {len} bytes; at most {MAX_NAME} are allowed")]
    NameTooLong {
        /// Bytes of the name.
        len: usize,
    },
    /// A name with a control character, which would garble logs and terminals.
    #[error("the name {0:?} has a control character")]
    NameUnprintable(String),
    /// Metadata and tags that do not fit.
    #[error("metadata and tags take {len} bytes; at most {MAX_META} are allowed")]
    MetaTooLarge {
        /// Bytes on the wire.
        len: usize,
    },
    /// An address that is not one host's.
    #[error("invalid node address {0}: use a unicast address with a port")]
    Address(SocketAddr),
}

crate::debug_as_display!(MemberError);

/// Checks a name.
///
/// # Errors
/// [`MemberError::NameEmpty`], [`MemberError::NameTooLong`] or [`MemberError::NameUnprintable`].
pub fn check_name(name: &str) -> Result<(), MemberError> {
    match name.len() {
        0 => Err(MemberError::NameEmpty),
        len if len > MAX_NAME => Err(MemberError::NameTooLong { len }),
        _ if name.chars().any(char::is_control) => Err(MemberError::NameUnprintable(name.into())),
        _ => Ok(()),
    }
}

/// Checks that an address can be that of one host. Loopback is valid only if this node is on
/// loopback itself: elsewhere it would lead each node to itself.
///
/// # Errors
/// [`MemberError::Address`].
pub fn check_addr(addr: SocketAddr, local: SocketAddr) -> Result<(), MemberError> {
    let one_host = match addr.ip() {
        IpAddr::V4(ip) => !ip.is_broadcast(),
        IpAddr::V6(_) => true,
    };
    let ip = addr.ip();
    let reachable = !ip.is_loopback() || local.ip().is_loopback();
    if one_host && reachable && !ip.is_unspecified() && !ip.is_multicast() && addr.port() != 0 {
        Ok(())
    } else {
        Err(MemberError::Address(addr))
    }
}

/// The one form of an address that is compared: IPv4 in four bytes, no flow, no scope.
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
        // With the two reference counts of a shared record. A node has one record for each member.
        assert!(size_of::<Member>() + 16 <= 120, "{} bytes", size_of::<Member>() + 16);
    }

    #[test]
    fn the_start_of_a_node_travels_as_a_tag_that_others_do_not_see() {
        let tags = Tags::from([("a".into(), "1".into())]);
        let member = Member::new(NodeId::new("n", 1), "10.0.0.1:1".parse().unwrap(), 1, Instant::now());
        let mut member = member.with_start(1_797_890_077);
        member.tags = tags.clone().into();
        let packed = PackedTags::of(&member);
        let on_wire = [&packed.start_on_wire().unwrap()[..], packed.as_bytes()].concat();
        // The form in which older releases read it.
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
            assert_eq!((read.start(), read.unpack()), (0, odd), "somebody's own tag");
        }
    }

    #[test]
    fn start_time_is_left_out_where_tags_and_metadata_need_the_room() {
        let member = Member::new(NodeId::new("n", 1), "10.0.0.1:1".parse().unwrap(), 1, Instant::now());
        let mut member = member.with_start(1_797_890_077);
        member.meta = Bytes::from(vec![0; MAX_META - START]).into();
        assert!(member.started().is_some());
        member.meta = Bytes::from(vec![0; MAX_META - START + 1]).into();
        assert_eq!((member.started(), PackedTags::of(&member).start()), (None, 0));
        member.meta = Rare::default();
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
