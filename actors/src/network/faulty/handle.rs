//! The handle through which tests inject network faults, per peer and direction.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::membership::{Member, NodeId, canonical};

use super::state::{ByteBudget, CloseScope, Direction, FaultTable, OpenStream, Rules};
use crate::network::link::Link;

/// A function that looks up a member by name. The trait bounds keep [`Faults`] unwind-safe, which is part of
/// its public API.
pub(crate) type FindMember = dyn Fn(&str) -> Option<Arc<Member>> + Send + Sync + UnwindSafe + RefUnwindSafe;

/// A handle for injecting faults between a node and its peers. Clones share the same faults. See the
/// [`faulty`](super) module for an overview.
///
/// Identify a peer by its [`NodeId`], name, [`Peer`](crate::Peer), [`Member`] or address. If the peer runs in
/// the same process, you can also pass its [`Cluster`](crate::Cluster). [`Everyone`] selects all peers that
/// have no specific faults.
///
/// Names are resolved in the node's view when a fault is set. The fault then applies to that address, even if
/// another peer later takes the address over.
///
/// | fault | datagrams | open streams | dials |
/// |---|---|---|---|
/// | [`cut`](Self::cut) | dropped | stall without an error (half-open) | wait |
/// | [`pause`](Self::pause) | pass | stall without an error | wait |
/// | [`stall`](Way::stall) | pass | stall in one direction | pass |
/// | [`delay`](Way::delay) | delayed, possibly reordered | delayed, in order | delayed |
/// | [`loss`](Way::loss), [`duplicate`](Way::duplicate) | randomly dropped or duplicated | unaffected, as with TCP | |
/// | [`throttle`](Way::throttle) | pass | rate-limited per stream | |
/// | [`reset`](Way::reset), [`truncate`](Way::truncate), [`half_close`](Way::half_close) | | closed immediately, or after a number of bytes | |
///
/// A paused peer remains a member, because pings are datagrams. Messages to the peer wait in the link's
/// bounded queue, and are sent when the peer is [resumed](Self::resume). As in any outage, messages that wait
/// longer than [`Config::link_window`](crate::Config::link_window) fail with
/// [`Cause::LinkLost`](crate::Cause::LinkLost).
///
/// ```
/// # actix::System::new().block_on(async {
/// use actix_memberlist::{Cluster, Config, MemberState, Until};
/// use std::time::Duration;
///
/// let config = || Config { suspicion_mult: 1, suspicion_max_timeout_mult: 1, ..Config::local() };
/// let start = |name: &str| Cluster::builder(name).config(config()).bind_addr("127.0.0.1:0").start();
/// let (a, b) = (start("a").await?, start("b").await?);
/// b.join(&[&a.view().local().addr.to_string()]).await?;
/// assert!(a.ready(Until::Members(2), Duration::from_secs(5)).await?.is_met());
///
/// a.faults().cut("b")?; // `&b`, its id or its address would also work
/// while a.view().get("b").unwrap().state != MemberState::Dead {
///     tokio::time::sleep(Duration::from_millis(50)).await;
/// }
/// a.faults().heal("b")?;
/// assert!(a.ready(Until::Members(2), Duration::from_secs(60)).await?.is_met());
///
/// // Drop 10 % of the datagrams from b, and delay the rest.
/// a.faults().from(&b)?.loss(0.1).delay(Duration::from_millis(20)..Duration::from_millis(50));
/// # a.shutdown().await;
/// # b.shutdown().await;
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// # }).unwrap();
/// ```
#[derive(Clone)]
pub struct Faults {
    pub(super) table: Arc<FaultTable>,
    /// Looks up a member by name in the node's view.
    find_member: Option<Arc<FindMember>>,
}

impl std::fmt::Debug for Faults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Faults").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Default for Faults {
    fn default() -> Self {
        Self::new(0)
    }
}

/// The error returned when a peer is not in the node's view.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown member {0}; use the member's address instead")]
pub struct NoSuchPeer(pub String);

memberlist_protocol::debug_as_display!(NoSuchPeer);

/// A fault target that selects every peer for which no peer-specific faults are set. It also selects inbound
/// streams whose peer has not been identified yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Everyone;

/// The peer or peers to which an injected fault applies.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Place {
    /// The peer at this address.
    At(SocketAddr),
    /// The peer with this ID. Its address is looked up in the node's membership view.
    Of(NodeId),
    /// The member with this name. Its address is looked up in the node's membership view.
    Named(String),
    /// All peers, as selected by [`Everyone`].
    Anywhere,
}

/// A value that identifies the peer or peers to which an injected fault applies.
#[doc(alias = "target")]
pub trait Whom {
    /// Returns the peer or peers that this value identifies, as a fault target.
    fn place(&self) -> Place;
}

impl Whom for SocketAddr {
    fn place(&self) -> Place {
        Place::At(*self)
    }
}

impl Whom for NodeId {
    fn place(&self) -> Place {
        Place::Of(self.clone())
    }
}

impl Whom for str {
    fn place(&self) -> Place {
        Place::Named(self.to_owned())
    }
}

impl Whom for String {
    fn place(&self) -> Place {
        Place::Named(self.clone())
    }
}

impl Whom for Member {
    fn place(&self) -> Place {
        Place::At(self.addr)
    }
}

impl Whom for Everyone {
    fn place(&self) -> Place {
        Place::Anywhere
    }
}

impl Faults {
    pub(super) fn new(seed: u64) -> Self {
        Self { table: Arc::new(FaultTable::new(seed)), find_member: None }
    }

    /// Returns a new handle that controls the same faults as this one. The new handle uses `find_member` to resolve
    /// peer names.
    pub(crate) fn of(&self, find_member: Arc<FindMember>) -> Self {
        Self { table: self.table.clone(), find_member: Some(find_member) }
    }

    /// Partitions the node from a peer in both directions. Datagrams are dropped, streams stall without an
    /// error, and dials wait.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    #[doc(alias = "partition")]
    pub fn cut<W: Whom + ?Sized>(&self, target: &W) -> Result<(), NoSuchPeer> {
        self.with(target)?.cut();
        Ok(())
    }

    /// Heals the connection to a peer by removing its faults in both directions. With [`Everyone`], removes
    /// all faults.
    ///
    /// Traffic that was held back is delivered. Dropped datagrams are not resent.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn heal<W: Whom + ?Sized>(&self, target: &W) -> Result<(), NoSuchPeer> {
        self.with(target)?.heal();
        Ok(())
    }

    /// Stalls streams and dials between the node and a peer, in both directions. Datagrams still pass, so the
    /// peer remains a member.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn pause<W: Whom + ?Sized>(&self, target: &W) -> Result<(), NoSuchPeer> {
        self.with(target)?.change_rules(|rules| rules.is_paused = true);
        Ok(())
    }

    /// Undoes [`pause`](Self::pause). Other faults remain in effect.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn resume<W: Whom + ?Sized>(&self, target: &W) -> Result<(), NoSuchPeer> {
        self.with(target)?.change_rules(|rules| rules.is_paused = false);
        Ok(())
    }

    /// Selects the traffic between the node and a peer, in both directions.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn with<W: Whom + ?Sized>(&self, target: &W) -> Result<Way, NoSuchPeer> {
        self.select(target, &Direction::BOTH)
    }

    /// Selects the traffic from the node to a peer.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn to<W: Whom + ?Sized>(&self, target: &W) -> Result<Way, NoSuchPeer> {
        self.select(target, &[Direction::Outbound])
    }

    /// Selects the traffic from a peer to the node.
    ///
    /// # Errors
    /// Returns [`NoSuchPeer`] if the peer is not in the node's view.
    pub fn from<W: Whom + ?Sized>(&self, target: &W) -> Result<Way, NoSuchPeer> {
        self.select(target, &[Direction::Inbound])
    }

    /// Returns counters of the faults injected so far.
    #[must_use]
    pub fn stats(&self) -> FaultStats {
        self.table.with_state(|state| state.stats)
    }

    /// Records that the stream accepted from the address `source` belongs to `peer`. Then waits until no fault
    /// blocks incoming streams from that peer.
    pub(crate) async fn register_peer(&self, source: SocketAddr, peer: SocketAddr) {
        self.table.register_peer(source, peer).await;
    }

    fn select<W: Whom + ?Sized>(
        &self,
        target: &W,
        directions: &'static [Direction],
    ) -> Result<Way, NoSuchPeer> {
        let peer = match target.place() {
            Place::Anywhere => None,
            Place::At(addr) => Some(addr),
            Place::Of(id) => {
                let addr = self.addr_of_instance(&id).ok_or_else(|| NoSuchPeer(id.to_string()))?;
                Some(addr)
            }
            Place::Named(name) => {
                let member = self.member(&name).ok_or_else(|| NoSuchPeer(format!("{name:?}")))?;
                Some(member.addr)
            }
        };
        Ok(Way { table: self.table.clone(), peer: peer.map(canonical), directions })
    }

    fn member(&self, name: &str) -> Option<Arc<Member>> {
        let find_member = self.find_member.as_ref()?;
        find_member(name)
    }

    /// Returns the address of the peer with this ID.
    ///
    /// During a long partition, the peer may be removed from the membership view. In that case, this method
    /// returns the address that the peer had when a fault was last set for it. Each successful lookup in the view
    /// stores the address for that purpose.
    fn addr_of_instance(&self, id: &NodeId) -> Option<SocketAddr> {
        let member = self.member(id.name()).filter(|member| member.id == *id);
        self.table.with_state(|state| match member {
            Some(member) => {
                state.last_known_addrs.insert(id.clone(), member.addr);
                Some(member.addr)
            }
            None => state.last_known_addrs.get(id).copied(),
        })
    }
}

/// One or both directions of the traffic between a node and a peer.
///
/// Returned by [`Faults::to`], [`Faults::from`] and [`Faults::with`]. A fault remains in effect until it is
/// overwritten or removed with [`heal`](Self::heal).
#[derive(Clone, Debug)]
#[must_use = "selecting a direction does not inject a fault"]
#[doc(alias = "direction")]
pub struct Way {
    table: Arc<FaultTable>,
    /// The peer's address, or `None` for [`Everyone`].
    peer: Option<SocketAddr>,
    directions: &'static [Direction],
}

impl Way {
    fn change_rules(&self, modify: impl FnMut(&mut Rules)) -> &Self {
        self.table.change(|state| state.change_rules(self.peer, self.directions, modify));
        self
    }

    /// Blocks all traffic, as in a partition. Datagrams are dropped, and streams stall without an error.
    /// Dials wait even if only one direction is cut, because a dial needs both a request and a response.
    pub fn cut(&self) -> &Self {
        self.change_rules(|rules| rules.link.cut = true)
    }

    /// Stalls streams, as if the receiving process were hung. Writes succeed until the buffers are full.
    /// Datagrams and dials still pass.
    pub fn stall(&self) -> &Self {
        self.change_rules(|rules| rules.link.mute = true)
    }

    /// Delays each datagram and each stream chunk by a duration drawn uniformly from `range`.
    ///
    /// If the range is empty, the delay is always `range.start`. At most 4,096 datagrams can be delayed at a
    /// time. Further datagrams are dropped and counted.
    pub fn delay(&self, range: Range<Duration>) -> &Self {
        self.change_rules(|rules| rules.link.latency = range.clone())
    }

    /// Sets the probability that a datagram is lost, from 0 to 1.
    pub fn loss(&self, probability: f64) -> &Self {
        self.change_rules(|rules| rules.link.loss = probability)
    }

    /// Sets the probability that a datagram is duplicated, from 0 to 1.
    pub fn duplicate(&self, probability: f64) -> &Self {
        self.change_rules(|rules| rules.link.duplicate = probability)
    }

    /// Applies all faults of a [`Link`], such as burst loss, corrupted datagrams and refused dials.
    ///
    /// [`Link::segment_loss`] and [`Link::reset`] are ignored. Use [`reset`](Self::reset) to break streams.
    pub fn set_link(&self, link: &Link) -> &Self {
        self.change_rules(|rules| rules.link = link.clone())
    }

    /// Limits each stream to `bytes` bytes per second.
    pub fn throttle(&self, bytes: NonZeroU64) -> &Self {
        self.change_rules(|rules| rules.rate = Some(bytes))
    }

    /// Removes the faults in the selected directions.
    ///
    /// If the target is [`Everyone`] and both directions are selected, this method removes all faults. That
    /// includes faults that were set for specific peers.
    pub fn heal(&self) -> &Self {
        let selects_all_traffic = self.peer.is_none() && self.directions == Direction::BOTH;
        if selects_all_traffic {
            self.table.change(|state| state.clear());
            return self;
        }
        self.change_rules(|rules| *rules = Rules::default())
    }

    /// Resets the open streams to and from the selected peer, regardless of the selected direction. Returns
    /// the number of streams that were reset.
    ///
    /// Local reads and writes fail with [`ConnectionReset`](std::io::ErrorKind::ConnectionReset). The peer
    /// sees either end-of-stream or a reset, depending on how the operating system closes the socket.
    pub fn reset(&self) -> usize {
        self.change_streams(|stream| stream.is_reset = true)
    }

    /// Closes each open stream after `bytes` more bytes have been transferred in the selected direction. Both
    /// sides then see end-of-stream. Returns the number of affected streams.
    pub fn truncate(&self, bytes: u64) -> usize {
        self.set_budget(ByteBudget { remaining: bytes, scope: CloseScope::Stream })
    }

    /// Closes the selected direction of the open streams, and leaves the opposite direction open. Returns the
    /// number of affected streams.
    pub fn half_close(&self) -> usize {
        self.set_budget(ByteBudget { remaining: 0, scope: CloseScope::Direction })
    }

    fn set_budget(&self, budget: ByteBudget) -> usize {
        self.change_streams(|stream| {
            for &direction in self.directions {
                stream.budgets[direction as usize] = Some(budget);
            }
        })
    }

    /// Calls `modify` on each open stream of the selected peer. Returns the number of those streams.
    fn change_streams(&self, modify: impl Fn(&mut OpenStream)) -> usize {
        self.table.change(|state| state.change_streams(self.peer, modify))
    }
}

/// Counters of injected faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultStats {
    /// Datagrams dropped because of a partition.
    pub cut: u64,
    /// Datagrams dropped by random loss.
    pub lost: u64,
    /// Datagrams that were duplicated.
    pub duplicated: u64,
    /// Datagrams that were delayed.
    pub delayed: u64,
    /// The number of delayed datagrams that were dropped, either because the delay queue was full or because
    /// sending them failed after the delay.
    pub overflowed: u64,
    /// The number of streams whose closure reached the peer while a fault should still have blocked it. This
    /// happens when more than 256 closed streams are waiting for a fault to be removed.
    pub forgotten: u64,
}
