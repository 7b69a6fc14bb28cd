//! The handle with which a test sets the faults of a network, by peer and direction.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::membership::{Member, NodeId, canonical};

use super::state::{Budget, Direction, Ends, FaultTable, Rules};
use crate::network::link::Link;

/// Handles stay usable after a panic that is caught, as they are released.
pub(crate) type Find = dyn Fn(&str) -> Option<Arc<Member>> + Send + Sync + UnwindSafe + RefUnwindSafe;

/// The faults between a node and its peers. Clones are the same faults. See [`faulty`](super) for how it works.
///
/// A peer is named by its [`NodeId`], its name, its [`Peer`](crate::Peer) or [`Member`], its own
/// [`Cluster`](crate::Cluster) if that runs in the same program, or its address; [`Everyone`] are all that have no faults of
/// their own. Names are looked up in the node's view when a fault is set: the fault belongs to the address from then on, even
/// if another peer has that later.
///
/// | | datagrams | streams that are open | dials |
/// |---|---|---|---|
/// | [`cut`](Self::cut) | vanish | carry nothing, without an error: half-open | wait |
/// | [`pause`](Self::pause) | pass | the same | wait |
/// | [`stall`](Way::stall) | pass | carry nothing in that direction | pass |
/// | [`delay`](Way::delay) | late, and overtake each other | late, in order | late |
/// | [`loss`](Way::loss), [`duplicate`](Way::duplicate) | are lost or arrive twice, with a probability | as without it: TCP hides it | |
/// | [`throttle`](Way::throttle) | pass | carry so many bytes a second each | |
/// | [`reset`](Way::reset), [`truncate`](Way::truncate), [`half_close`](Way::half_close) | | end, at once or after so many bytes | |
///
/// A paused peer stays a member, since pings are datagrams. Messages to it wait in the bounded
/// queue of its link, and are sent when it is [resumed](Self::resume). Those that have waited for
/// longer than [`Config::link_window`](crate::Config::link_window) end as in any outage, with
/// [`Cause::LinkLost`](crate::Cause::LinkLost).
///
/// ```
/// # actix::System::new().block_on(async {
/// use actix_memberlist::{Cluster, Config, MemberState, Until};
/// use std::time::Duration;
///
/// let config = || Config { suspicion_mult: 1, suspicion_max_timeout_mult: 1, ..Config::local() };
/// let start = |name: &str| Cluster::builder(name).config(config()).bind("127.0.0.1:0".parse().unwrap()).start();
/// let (a, b) = (start("a").await?, start("b").await?);
/// b.join(&[&a.view().local().addr.to_string()]).await?;
/// a.ready(Until::Members(2), Duration::from_secs(5)).await?;
///
/// a.faults().cut("b")?; // or `&b`, its id, its address
/// while a.view().get("b").unwrap().state != MemberState::Dead {
///     tokio::time::sleep(Duration::from_millis(50)).await;
/// }
/// a.faults().mend("b")?;
/// assert!(a.ready(Until::Members(2), Duration::from_secs(60)).await?);
///
/// // A tenth of the datagrams from b is lost, and the rest is late.
/// a.faults().from(&b)?.loss(0.1).delay(Duration::from_millis(20)..Duration::from_millis(50));
/// # a.shutdown().await;
/// # b.shutdown().await;
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// # }).unwrap();
/// ```
#[derive(Clone)]
pub struct Faults {
    pub(super) shared: Arc<FaultTable>,
    /// Finds a member of the node by its name.
    find: Option<Arc<Find>>,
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

/// The error for a peer that the node's view does not have.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node knows no member {0}; use the member's address instead")]
pub struct NoSuchPeer(pub String);

memberlist_protocol::debug_as_display!(NoSuchPeer);

/// All peers that have no faults of their own, and accepted streams whose peer is not known yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Everyone;

/// The place of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Place {
    /// At an address.
    At(SocketAddr),
    /// The address of this instance in the node's view.
    Of(NodeId),
    /// The address of the member of this name in the node's view.
    Named(String),
    /// Everywhere.
    Anywhere,
}

/// A way to name the peer of a fault.
pub trait Whom {
    /// The place of the peer.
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
        Self { shared: Arc::new(FaultTable::new(seed)), find: None }
    }

    /// The same faults for peers by name, as a node's view has them.
    pub(crate) fn of(&self, find: Arc<Find>) -> Self {
        Self { shared: self.shared.clone(), find: Some(find) }
    }

    /// Cuts a peer off, both ways: datagrams vanish, streams stall without an error, dials wait.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn cut<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
        self.with(who)?.cut();
        Ok(())
    }

    /// Ends all faults with a peer, both ways; with [`Everyone`], all that there are. Traffic that
    /// was held back is sent on; datagrams that have vanished are lost.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn mend<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
        self.with(who)?.mend();
        Ok(())
    }

    /// Lets the streams with a peer stand still, both ways, and dials wait. Datagrams go on, so that it stays a member.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn pause<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
        self.with(who)?.change(|rules| rules.paused = true);
        Ok(())
    }

    /// Ends a pause, and nothing else.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn resume<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
        self.with(who)?.change(|rules| rules.paused = false);
        Ok(())
    }

    /// Both directions between the node and a peer.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn with<W: Whom + ?Sized>(&self, who: &W) -> Result<Way, NoSuchPeer> {
        self.way(who, &Direction::BOTH)
    }

    /// The direction from the node to a peer.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn to<W: Whom + ?Sized>(&self, who: &W) -> Result<Way, NoSuchPeer> {
        self.way(who, &[Direction::To])
    }

    /// The direction from a peer to the node.
    ///
    /// # Errors
    /// [`NoSuchPeer`].
    pub fn from<W: Whom + ?Sized>(&self, who: &W) -> Result<Way, NoSuchPeer> {
        self.way(who, &[Direction::From])
    }

    /// The counters of the faults so far.
    #[must_use]
    pub fn stats(&self) -> FaultStats {
        self.shared.with(|state| state.stats)
    }

    /// Notes the peer of a stream that was accepted from there, and waits until its bytes get through.
    pub(crate) async fn met(&self, seen: SocketAddr, peer: SocketAddr) {
        self.shared.met(seen, peer).await;
    }

    fn way<W: Whom + ?Sized>(&self, who: &W, ways: &'static [Direction]) -> Result<Way, NoSuchPeer> {
        let peer = match who.place() {
            Place::Anywhere => None,
            Place::At(addr) => Some(addr),
            Place::Of(id) => Some(self.run_of(&id).ok_or_else(|| NoSuchPeer(id.to_string()))?),
            Place::Named(name) => {
                Some(self.member(&name).ok_or_else(|| NoSuchPeer(format!("{name:?}")))?.addr)
            }
        };
        Ok(Way { shared: self.shared.clone(), peer: peer.map(canonical), ways })
    }

    fn member(&self, name: &str) -> Option<Arc<Member>> {
        self.find.as_ref()?(name)
    }

    /// The address of an instance, or the one that it had when a fault was last set for it: the view forgets members that are
    /// cut off for long.
    fn run_of(&self, id: &NodeId) -> Option<SocketAddr> {
        let member = self.member(id.name()).filter(|member| member.id == *id);
        self.shared.with(|state| match member {
            Some(member) => {
                state.named.insert(id.clone(), member.addr);
                Some(member.addr)
            }
            None => state.named.get(id).copied(),
        })
    }
}

/// One direction between a node and a peer, or both: [`Faults::to`], [`Faults::from`], [`Faults::with`]. Faults last
/// until they are set anew, or [mended](Self::mend).
#[derive(Clone, Debug)]
#[must_use = "nothing is wrong with it so far"]
pub struct Way {
    shared: Arc<FaultTable>,
    peer: Option<SocketAddr>,
    ways: &'static [Direction],
}

impl Way {
    fn change(&self, change: impl FnMut(&mut Rules)) -> &Self {
        self.shared.change(|state| state.set(self.peer, self.ways, change));
        self
    }

    /// Nothing gets through: datagrams vanish, and streams stand still without an error. Dials
    /// wait, whichever direction it is: they take a request and an answer.
    pub fn cut(&self) -> &Self {
        self.change(|rules| rules.link.cut = true)
    }

    /// Streams stand still, as with a process that hangs: written bytes wait until the buffers
    /// between the two are full. Datagrams and dials pass.
    pub fn stall(&self) -> &Self {
        self.change(|rules| rules.link.mute = true)
    }

    /// Delays each datagram, and each piece of a stream, by a time in this range, chosen evenly. If
    /// the end is not above the start, it is always the start. At most 4,096 datagrams are delayed
    /// at once; others are dropped and counted.
    pub fn delay(&self, range: Range<Duration>) -> &Self {
        self.change(|rules| rules.link.latency = range.clone())
    }

    /// The probability that a datagram is lost, 0 to 1.
    pub fn loss(&self, probability: f64) -> &Self {
        self.change(|rules| rules.link.loss = probability)
    }

    /// The probability that a datagram comes twice, 0 to 1.
    pub fn duplicate(&self, probability: f64) -> &Self {
        self.change(|rules| rules.link.duplicate = probability)
    }

    /// Sets all faults of a [`Link`] at once, such as bursts of losses, corrupt datagrams and refused dials. Segments of streams
    /// are not lost here, nor do streams break by chance: [`reset`](Self::reset) breaks them.
    pub fn set_link(&self, link: &Link) -> &Self {
        self.change(|rules| rules.link = link.clone())
    }

    /// Limits each stream to so many bytes a second.
    pub fn throttle(&self, bytes: NonZeroU64) -> &Self {
        self.change(|rules| rules.rate = Some(bytes))
    }

    /// Ends all faults of this way; of [`Everyone`] in both directions, all that there are.
    pub fn mend(&self) -> &Self {
        if self.peer.is_none() && self.ways.len() == 2 {
            self.shared.change(|state| state.clear());
            return self;
        }
        self.change(|rules| *rules = Rules::default())
    }

    /// Breaks the streams that are open, whatever the direction: reads and writes here fail with
    /// [`ConnectionReset`](std::io::ErrorKind::ConnectionReset). The other side sees an end or a
    /// reset, depending on how the system closes a socket. Returns how many there were.
    pub fn reset(&self) -> usize {
        self.shared.change(|state| state.streams_with(self.peer).map(|open| open.reset = true).count())
    }

    /// Ends the streams that are open as soon as they have carried so many more bytes in this
    /// direction: both sides see the end of the stream there. Returns how many there were.
    pub fn truncate(&self, bytes: u64) -> usize {
        self.limit(bytes, Ends::Stream)
    }

    /// Ends this direction of the streams that are open, and not the other. Returns how many there
    /// were.
    pub fn half_close(&self) -> usize {
        self.limit(0, Ends::Direction)
    }

    fn limit(&self, left: u64, ends: Ends) -> usize {
        self.shared.change(|state| {
            let limited = state.streams_with(self.peer).map(|open| {
                for way in self.ways {
                    open.budgets[*way as usize] = Some(Budget { left, ends });
                }
            });
            limited.count()
        })
    }
}

/// The counters of faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultStats {
    /// Datagrams that met a cut.
    pub cut: u64,
    /// Datagrams that were lost by chance.
    pub lost: u64,
    /// Datagrams that went, or came, twice.
    pub duplicated: u64,
    /// Datagrams that were held up.
    pub delayed: u64,
    /// Datagrams that were dropped since too many were held up, or since the network took none when they were due.
    pub overflowed: u64,
    /// Streams that were closed in a cut and whose end has reached the peer all the same, because there were more than 256.
    pub forgotten: u64,
}
