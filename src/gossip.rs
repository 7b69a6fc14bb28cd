//! Gossip: the membership updates and application broadcasts that are piggybacked on packets.
//!
//! A share of each packet is reserved for application broadcasts. Most of that share goes to this node's own
//! broadcasts, and the rest to forwarded broadcasts.
//!
//! In the names of this module, *news* is a membership update, and a *user* broadcast is an application
//! broadcast. A *ticket* is a value that is queued with a broadcast. When the broadcast leaves the queue, the
//! ticket is passed to the caller's `on_outcome` callback.

mod announcements;
pub mod duplicates;
pub(crate) mod missing;
mod outbox;
mod packet_filling;
pub mod queue;
pub mod relay;
pub mod ring;
pub mod stream_fallback;

use std::hash::{Hash, Hasher};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::Rng;
use siphasher::sip::SipHasher13;

use announcements::Announcements;
use packet_filling::GossipQueues;

use crate::config::Config;
use crate::gossip::queue::{BroadcastBody, BroadcastOrigin, BroadcastOutcome, TooLarge};
use crate::membership::{Member, MemberState, NodeId, View};
use crate::wire::Wire;
use crate::wire::message::{Alive, Message};
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};
use crate::wire::relay::BroadcastId;

/// An update about a member.
#[derive(Clone, Debug)]
pub enum MembershipUpdate {
    /// An alive message, stored as a reference to the member table's record. The message is encoded only when
    /// sent, which saves memory while a cluster forms and every member has a queued update.
    Record(Arc<Member>),
    /// A membership message other than an alive message, stored in encoded form.
    Written(Box<[u8]>),
}

impl MembershipUpdate {
    /// Returns the size of the update in a packet, or `usize::MAX` if the update cannot be encoded.
    #[inline]
    fn encoded_len(&self, wire: Wire) -> usize {
        match self {
            Self::Written(bytes) => bytes.len(),
            Self::Record(member) => {
                let message = Message::Alive(Alive::of(member));
                let encoded = wire.encoded(&message, usize::MAX);
                encoded.map_or(usize::MAX, |bytes| bytes.len())
            }
        }
    }
}

impl BroadcastBody for MembershipUpdate {
    fn write(&self, packer: &mut Packer<'_>) -> bool {
        match self {
            Self::Record(member) => packer.push(&Message::Alive(Alive::of(member))),
            Self::Written(bytes) => packer.push_encoded(bytes),
        }
    }
}

/// Identifies a broadcast in the callback that reports its removal from the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ticket<T> {
    /// A membership update, with the time at which it was queued.
    News(Instant),
    /// An application broadcast, with the identifier that was supplied when the broadcast was queued. The
    /// identifier is `None` if this node only forwards the broadcast for a peer.
    User(Option<T>),
}

/// Resolution of the timestamp that records when a membership update was queued. At this resolution, a `u32`
/// covers two years.
const TICK: Duration = Duration::from_millis(16);

/// Threshold for a gossip backlog, in gossip rounds. The queue is backlogged if sending each queued update
/// once would take more rounds than this.
const BACKLOG_ROUNDS: usize = 4;

/// Framing of a packet body with a single message, in bytes: the message count and the message's length.
const SINGLE_MESSAGE_OVERHEAD: usize = 1 + PART_OVERHEAD;

/// Holds a node's broadcast queues and fills packets from them. `T` is a caller-supplied value that
/// identifies an application broadcast when its outcome is reported.
#[derive(Debug)]
pub struct Gossip<T> {
    queues: GossipQueues<T>,
    /// Secret key for hashing member IDs. Updates replace each other if their hashes collide, so the key
    /// prevents an attacker from choosing names that collide.
    key: u64,
    wire: Wire,
    /// The buffer in which each packet body is built. Its length is the maximum size of a body.
    buf: Vec<u8>,
    announcements: Announcements,
    /// Number of broadcasts that this node has sent along the relay tree and for which it is still awaiting
    /// acks.
    relayed: usize,
}

impl<T> Gossip<T> {
    /// Creates empty queues with the limits from `config`.
    ///
    /// `overhead` is the size of a packet excluding its body, in bytes. `key` is a hash key and must be kept
    /// secret.
    pub fn new(config: &Config, overhead: usize, key: u64, now: Instant) -> Self {
        let body_size = config.packet_size().saturating_sub(overhead).max(SINGLE_MESSAGE_OVERHEAD);
        let max_message_len = body_size - SINGLE_MESSAGE_OVERHEAD;
        Self {
            queues: GossipQueues::new(config, max_message_len, now),
            key,
            wire: config.wire,
            buf: vec![0; body_size],
            announcements: Announcements::default(),
            relayed: 0,
        }
    }

    /// Queues an update about a member, replacing any older update about the same instance of that member.
    /// Returns the number of other updates that were evicted to make space.
    ///
    /// # Errors
    /// Returns [`TooLarge`] if the update does not fit into a packet.
    pub fn news(
        &mut self,
        member: &NodeId,
        update: MembershipUpdate,
        now: Instant,
    ) -> Result<usize, TooLarge> {
        let name = self.update_name(member);
        let len = update.encoded_len(self.wire);

        // The update's ticket is the time at which it was queued. To fit into a `u32`, that time is counted
        // in ticks from the moment at which the queue last became non-empty.
        if self.queues.updates.is_empty() {
            self.queues.since = now;
        }
        let elapsed = now.saturating_duration_since(self.queues.since);
        let ticks = u32::try_from(elapsed.as_millis() / TICK.as_millis()).unwrap_or(u32::MAX);

        let mut evicted = 0;
        let count_eviction = |_, outcome| {
            if outcome == BroadcastOutcome::Pruned {
                evicted += 1;
            }
        };
        // Only application broadcasts are prioritized by origin, so every update is queued as `Own`.
        self.queues.updates.push_body(
            BroadcastOrigin::Own,
            Some(name),
            len,
            update,
            ticks,
            count_eviction,
        )?;
        Ok(evicted)
    }

    /// Returns the name under which updates about `member` are queued, which is a keyed hash of its ID.
    fn update_name(&self, member: &NodeId) -> NonZeroU32 {
        let mut hasher = SipHasher13::new_with_keys(self.key, 0);
        member.hash(&mut hasher);
        NonZeroU32::new(hasher.finish() as u32).unwrap_or(NonZeroU32::MIN)
    }

    /// Queues an application broadcast from this node. An already queued broadcast is dropped if its name
    /// equals `name` or is listed in `replaces`.
    ///
    /// # Errors
    /// Returns [`TooLarge`] if the broadcast does not fit into a packet.
    pub fn user(
        &mut self,
        name: Option<Arc<str>>,
        replaces: &[String],
        bytes: Bytes,
        ticket: Option<T>,
        mut on_outcome: impl FnMut(Option<T>, BroadcastOutcome),
    ) -> Result<(), TooLarge> {
        // A broadcast that `push` refuses as too large must not replace any other broadcast.
        let will_be_accepted = bytes.len() <= self.queues.users.max_len();
        if will_be_accepted {
            // `push` itself replaces the broadcast called `name`.
            self.invalidate(None, replaces, &mut on_outcome);
        }
        self.queues.users.push(BroadcastOrigin::Own, name, bytes, ticket, on_outcome)
    }

    /// Queues a peer's application broadcast for forwarding.
    ///
    /// # Errors
    /// Returns [`TooLarge`] if the broadcast does not fit into a packet.
    pub fn forward(
        &mut self,
        bytes: Bytes,
        on_outcome: impl FnMut(Option<T>, BroadcastOutcome),
    ) -> Result<(), TooLarge> {
        self.queues.users.push(BroadcastOrigin::Forwarded, None, bytes, None, on_outcome)
    }

    /// Drops the queued application broadcasts whose name is `name` or is listed in `replaces`.
    pub fn invalidate(
        &mut self,
        name: Option<&str>,
        replaces: &[String],
        mut on_outcome: impl FnMut(Option<T>, BroadcastOutcome),
    ) {
        let replaced_names = replaces.iter().map(String::as_str);
        for name in name.into_iter().chain(replaced_names) {
            self.queues.users.invalidate(name, &mut on_outcome);
        }
    }

    /// Queues an announcement that this node, `local_id`, has received the broadcast `id`. A peer that missed
    /// the broadcast can then request it. The announcement is piggybacked on packets that are sent for other
    /// reasons.
    pub fn announce(&mut self, local_id: &NodeId, id: BroadcastId) {
        self.announcements.add(local_id, id);
    }

    /// Returns `true` if nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.queues.updates.is_empty() && self.queues.users.is_empty()
    }

    /// Returns `true` if sending the queued membership updates would take several gossip rounds. With such a
    /// backlog, updates take many times longer than usual to reach all members.
    pub fn is_behind(&self, config: &Config) -> bool {
        let bytes_per_round = config.gossip_nodes * config.packet_size();
        let is_gossip_enabled = bytes_per_round > 0 && !config.gossip_interval.is_zero();
        let queued_bytes = self.queues.updates.room(BroadcastOrigin::Own);
        is_gossip_enabled && queued_bytes > BACKLOG_ROUNDS * bytes_per_round
    }

    /// Returns the number of queued membership updates and the number of pending application broadcasts. The
    /// broadcast count includes relayed broadcasts that are waiting for acks.
    pub fn len(&self) -> (usize, usize) {
        (self.queues.updates.len(), self.queues.users.len() + self.relayed)
    }

    /// Sets the number of this node's relayed broadcasts that are still waiting for acks.
    pub fn set_relayed(&mut self, relayed: usize) {
        self.relayed = relayed;
    }

    /// Builds a packet body from the queued membership updates and application broadcasts.
    ///
    /// A quarter of the packet is reserved for application broadcasts. If either kind of message does not
    /// fill its share, the other kind may use the remaining space. An entry leaves its queue after
    /// `max_transmissions` packets.
    pub fn packet(
        &mut self,
        max_transmissions: u32,
        mut on_outcome: impl FnMut(Ticket<T>, BroadcastOutcome),
    ) -> Option<&[u8]> {
        let mut packer = Packer::body(&mut self.buf).speaking(self.wire);
        self.announcements.keep_room(&mut packer);
        self.queues.fill(&mut packer, max_transmissions, &mut on_outcome);

        // Announcements are only piggybacked, so they never cause a packet of their own.
        if packer.count() > 0 {
            self.announcements.fill(&mut packer);
        }
        packer.written()
    }

    /// Builds a packet body that starts with the encoded `message`, followed by queued broadcasts. Returns
    /// `None` if `message` does not fit.
    pub fn packet_of(
        &mut self,
        message: &[u8],
        max_transmissions: u32,
        mut on_outcome: impl FnMut(Ticket<T>, BroadcastOutcome),
    ) -> Option<&[u8]> {
        let mut packer = Packer::body(&mut self.buf).speaking(self.wire);
        if !packer.push_encoded(message) {
            return None;
        }

        self.announcements.keep_room(&mut packer);
        self.queues.fill(&mut packer, max_transmissions, &mut on_outcome);
        self.announcements.fill(&mut packer);
        packer.written()
    }

    /// Empties the queues and reports every broadcast as sent. Call this when the node has no peers to send
    /// to.
    pub fn finish(&mut self, on_outcome: impl FnMut(Option<T>, BroadcastOutcome)) {
        // The caller is notified only of application broadcasts.
        self.queues.updates.finish(|_, _| {});
        self.queues.users.finish(on_outcome);
    }

    /// Returns the maximum size of one update or broadcast, in bytes.
    pub fn max_len(&self) -> usize {
        self.queues.users.max_len()
    }

    /// Builds a packet body that starts with `messages`. If `piggyback` is [`Piggyback::Yes`], queued
    /// broadcasts follow the messages.
    ///
    /// Returns `None` if the first message does not fit. Later messages that do not fit are omitted.
    pub fn packet_with(
        &mut self,
        messages: &[Message],
        piggyback: Piggyback,
        max_transmissions: u32,
        mut on_outcome: impl FnMut(Ticket<T>, BroadcastOutcome),
    ) -> Option<&[u8]> {
        let mut packer = Packer::body(&mut self.buf).speaking(self.wire);
        let (first, others) = messages.split_first()?;
        if !packer.push(first) {
            return None;
        }
        for message in others {
            packer.push(message);
        }

        if piggyback == Piggyback::Yes {
            self.announcements.keep_room(&mut packer);
            self.queues.fill(&mut packer, max_transmissions, &mut on_outcome);
            self.announcements.fill(&mut packer);
        }
        packer.written()
    }
}

/// Whether to piggyback membership updates on a packet.
///
/// Updates are sent only to members. Each update is transmitted a limited number of times, so an unknown
/// sender could otherwise use up those transmissions with pings. It would also learn the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piggyback {
    /// Add updates, because the receiver is a member.
    Yes,
    /// Do not add updates, because the receiver may not be a member.
    No,
}

/// Selects the members to send gossip to in one round. The candidates are alive and suspect members. Members
/// that were recently declared dead are candidates too, so that they get a chance to refute.
pub fn targets<R: Rng + ?Sized>(view: &View, config: &Config, now: Instant, rng: &mut R) -> Vec<Arc<Member>> {
    sample(view, config, config.gossip_nodes, now, rng)
}

/// Returns up to `count` random members that are eligible for gossip.
fn sample<R: Rng + ?Sized>(
    view: &View,
    config: &Config,
    count: usize,
    now: Instant,
    rng: &mut R,
) -> Vec<Arc<Member>> {
    let local = view.local().clone();
    view.members().sample(count, rng, |member| {
        let is_eligible = match member.state {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Dead => {
                now.saturating_duration_since(member.since) <= config.gossip_to_the_dead_time
            }
            MemberState::Left => false,
        };
        is_eligible && member.id != local.id
    })
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;
    use crate::keyring::{EncryptionMode, Key};
    use crate::membership::{Evidence, MemberMap};
    use crate::wire::message::{Ack, Dead};
    use crate::wire::packet::packing::PacketMessages;
    use crate::wire::packet::{Labels, PacketCodec};
    use crate::wire::{WireError, native as codec};

    /// Creates a `Gossip` with a packet size above the default.
    fn gossip() -> Gossip<u32> {
        Gossip::new(&Config { udp_buffer_size: 1401, ..Config::lan() }, 3, 7, Instant::now())
    }

    /// Queues an update about `member` that consists of `len` times the byte `n`.
    fn queue_update(gossip: &mut Gossip<u32>, member: impl ToString, len: usize) {
        let update = MembershipUpdate::Written(vec![b'n'; len].into());
        gossip.news(&NodeId::new(member.to_string(), 1), update, Instant::now()).unwrap();
    }

    /// Creates a `Gossip` with more updates than the tests can send.
    fn with_updates() -> Gossip<u32> {
        let mut gossip = gossip();
        for member in 0..1000 {
            queue_update(&mut gossip, member, 50);
        }
        gossip
    }

    /// Queues `count` local application broadcasts, each of which consists of 50 times the byte `u`.
    fn queue_broadcasts(gossip: &mut Gossip<u32>, count: usize) {
        for _ in 0..count {
            gossip.user(None, &[], vec![b'u'; 50].into(), None, |_, _| {}).unwrap();
        }
    }

    /// Counts the bytes in the next packet that equal `wanted`.
    fn share_of(gossip: &mut Gossip<u32>, wanted: u8) -> usize {
        let packet = gossip.packet(100, |_, _| {}).unwrap();
        packet.iter().filter(|byte| **byte == wanted).count()
    }

    /// Creates a codec and a `Gossip` for the smallest packet size, with the longest label and with
    /// encryption.
    fn with_smallest_packets() -> (PacketCodec, Gossip<u32>) {
        let config = Config { udp_buffer_size: 1024, ..Config::lan() };
        let label = Labels::new("l".repeat(255));
        let key = [Key::from_bytes(&[1; 32]).unwrap()];
        let packet_codec = PacketCodec::new(&config, label, Some(&key), EncryptionMode::Required).unwrap();
        let gossip = Gossip::new(&config, packet_codec.overhead(), 7, Instant::now());
        (packet_codec, gossip)
    }

    fn largest_ack() -> Message {
        Message::Ack(Ack { seq: u32::MAX, payload: vec![7; Ack::MAX_PAYLOAD].into(), digest: None })
    }

    #[test]
    fn largest_ack_fits_the_smallest_packet_before_any_updates() {
        let (_, mut gossip) = with_smallest_packets();
        let long_id = |letter: &str| NodeId::new(letter.repeat(255), 1);
        let dead = Dead::declared_by(long_id("b").shared_name(), &long_id("a"), u32::MAX, Evidence::Hearsay);
        let messages = [largest_ack(), Message::Dead(dead)];

        let packet = gossip.packet_with(&messages, Piggyback::Yes, 8, |_, _| {}).unwrap();
        let parts: Vec<_> =
            PacketMessages::of(packet).unwrap().map(|part| codec::decode(part.unwrap())).collect();
        assert_eq!(parts, [Ok(largest_ack())]);
    }

    #[test]
    fn full_packet_stays_within_the_size_limit_after_encryption() {
        let (mut packet_codec, mut gossip) = with_smallest_packets();
        for member in 0..100_u32 {
            queue_update(&mut gossip, member, 20);
        }

        let body = gossip.packet_with(&[largest_ack()], Piggyback::Yes, 8, |_, _| {}).unwrap();
        let mut sealed = Vec::new();
        packet_codec.wrap(1, Some(2), body, &mut sealed).unwrap();
        assert!((1000..=1024).contains(&sealed.len()), "{}", sealed.len());
    }

    #[test]
    fn full_queue_reports_the_updates_that_it_evicts_but_not_those_that_it_replaces() {
        let mut gossip =
            Gossip::<u32>::new(&Config { max_broadcasts: 2, ..Config::lan() }, 3, 7, Instant::now());
        let mut queue = |member: &str| {
            let update = MembershipUpdate::Written(vec![0; 10].into());
            gossip.news(&NodeId::new(member, 1), update, Instant::now()).unwrap()
        };
        assert_eq!(["a", "b", "b", "c"].map(&mut queue), [0, 0, 0, 1]);
    }

    #[test]
    fn ack_with_an_oversized_payload_is_rejected() {
        let larger =
            Message::Ack(Ack { seq: 1, payload: vec![7; Ack::MAX_PAYLOAD + 1].into(), digest: None });
        let bytes = codec::encoded(&larger, usize::MAX).unwrap();
        assert_eq!(codec::decode(&bytes), Err(WireError::Meta), "an oversized payload is rejected");
    }

    #[test]
    fn largest_update_fits_into_1200_bytes() {
        let long = |c: char| NodeId::new(c.to_string().repeat(255), u64::MAX);
        let (config, start) = (Config::lan(), Instant::now());
        let key = [Key::from_bytes(&[1; 32]).unwrap()];
        let mut guard =
            PacketCodec::new(&config, Labels::new("l".repeat(255)), Some(&key), EncryptionMode::Required)
                .unwrap();
        let mut gossip: Gossip<u32> = Gossip::new(&config, guard.overhead(), 7, start);
        let mut member = Member::new(long('a'), "[2001:db8::1]:65535".parse().unwrap(), u32::MAX, start);
        member.meta = Bytes::from_static(&[7; 512]).into();
        let dead = Message::Dead(Dead::declared_by(
            long('b').shared_name(),
            &long('a'),
            u32::MAX,
            Evidence::Hearsay,
        ));
        let dead = MembershipUpdate::Written(Vec::from(codec::encoded(&dead, usize::MAX).unwrap()).into());
        for news in [MembershipUpdate::Record(Arc::new(member)), dead] {
            gossip.news(&long('a'), news, start).unwrap();
            let (body, mut sealed) = (gossip.packet(1, |_, _| {}).unwrap(), Vec::new());
            guard.wrap(1, Some(2), body, &mut sealed).unwrap();
            assert!(sealed.len() <= 1200, "{}", sealed.len());
        }
    }

    #[test]
    fn record_is_encoded_when_sent_with_the_length_announced() {
        let (mut gossip, start) = (gossip(), Instant::now());
        let mut member = Member::new(NodeId::new("x", 7), "10.0.0.1:1".parse().unwrap(), 3, start);
        member.meta = Bytes::from_static(b"about x").into();
        let said = Message::Alive(Alive::of(&member));
        gossip.news(&member.id.clone(), MembershipUpdate::Record(Arc::new(member)), start).unwrap();
        let len = codec::encoded(&said, usize::MAX).unwrap().len();
        assert_eq!(gossip.queues.updates.first(BroadcastOrigin::Own), Some((0, len, 0)));
        let mut ended = Vec::new();
        let packet = gossip.packet(1, |ticket, end| ended.push((ticket, end))).unwrap();
        let parts: Vec<_> =
            PacketMessages::of(packet).unwrap().map(|part| codec::decode(part.unwrap())).collect();
        assert_eq!(parts, [Ok(said)]);
        assert_eq!(ended, [(Ticket::News(start), BroadcastOutcome::Sent)]);
    }

    #[test]
    fn user_broadcasts_keep_a_quarter_of_each_packet() {
        let mut gossip = with_updates();
        queue_broadcasts(&mut gossip, 1000);
        for _ in 0..20 {
            let packet = gossip.packet(8, |_, _| {}).unwrap();
            assert!(packet.len() <= 1400);
            let users = packet.iter().filter(|b| **b == b'u').count();
            assert!((300..450).contains(&users), "{users} bytes");
        }
    }

    #[test]
    fn updates_fill_the_packet_without_user_broadcasts() {
        assert!(with_updates().packet(8, |_, _| {}).unwrap().len() > 1340);
    }

    #[test]
    fn packet_without_piggyback_consumes_no_updates() {
        let mut gossip = gossip();
        queue_update(&mut gossip, 'x', 50);
        let ack = [Message::Ack(Ack::empty(1))];
        for _ in 0..100 {
            assert!(gossip.packet_with(&ack, Piggyback::No, 4, |_, _| {}).unwrap().len() < 20);
        }
        assert_eq!(gossip.len(), (1, 0));
        assert!(gossip.packet_with(&ack, Piggyback::Yes, 4, |_, _| {}).unwrap().len() > 50);
    }

    #[test]
    fn gossip_targets_present_and_recently_dead_members() {
        let (config, now, mut rng) = (Config::lan(), Instant::now(), Xoshiro256PlusPlus::seed_from_u64(1));
        let later = now + config.gossip_to_the_dead_time;
        let member = |name: &str, state, since| {
            let member = Member::new(NodeId::new(name, 0), "10.0.0.1:1".parse().unwrap(), 1, now);
            Arc::new(member.with_state(state, 1, since))
        };
        let mut roster = MemberMap::new(0);
        let local = member("self", MemberState::Alive, now);
        for m in [
            local.clone(),
            member("alive", MemberState::Alive, now),
            member("suspect", MemberState::Suspect, now),
            member("dead", MemberState::Dead, now + Duration::from_secs(1)),
            member("long dead", MemberState::Dead, now - Duration::from_secs(1)),
            member("left", MemberState::Left, later),
        ] {
            roster.put(m);
        }
        let view = View::new(1, local, roster);
        let picked = targets(&view, &Config { gossip_nodes: 10, ..config }, later, &mut rng);
        let mut names: Vec<_> = picked.iter().map(|m| m.name()).collect();
        names.sort_unstable();
        assert_eq!(names, ["alive", "dead", "suspect"]);
    }

    #[test]
    fn gossip_to_no_nodes_has_no_targets() {
        let mut roster = MemberMap::new(0);
        let now = Instant::now();
        for name in ["self", "x"] {
            roster.put(Arc::new(Member::new(NodeId::new(name, 0), "10.0.0.1:1".parse().unwrap(), 1, now)));
        }
        let view = View::new(1, roster.get("self").unwrap().clone(), roster);
        let config = Config { gossip_nodes: 0, ..Config::lan() };
        assert!(targets(&view, &config, now, &mut Xoshiro256PlusPlus::seed_from_u64(1)).is_empty());
    }

    #[test]
    fn user_broadcasts_keep_their_quarter_when_piggybacked() {
        let mut gossip = with_updates();
        queue_broadcasts(&mut gossip, 1000);
        let ack = [Message::Ack(Ack { payload: vec![b'a'; 500].into(), ..Ack::empty(1) })];
        for _ in 0..20 {
            let packet = gossip.packet_with(&ack, Piggyback::Yes, 100, |_, _| {}).unwrap();
            assert!(packet.len() <= 1400);
            let users = packet.iter().filter(|b| **b == b'u').count();
            assert!((150..=250).contains(&users), "{users} of the 890 bytes after the ack");
        }
    }

    #[test]
    fn broadcast_longer_than_its_share_goes_with_every_fourth_packet() {
        for source in [BroadcastOrigin::Own, BroadcastOrigin::Forwarded] {
            let mut gossip = with_updates();
            for _ in 0..5 {
                match source {
                    BroadcastOrigin::Own => gossip.user(None, &[], vec![b'u'; 1200].into(), None, |_, _| {}),
                    BroadcastOrigin::Forwarded => gossip.forward(vec![b'u'; 1200].into(), |_, _| {}),
                }
                .unwrap();
            }
            for i in 1..=20 {
                let expected = if i % 4 == 0 { 1200 } else { 0 };
                assert_eq!(share_of(&mut gossip, b'u'), expected, "{source:?}, packet {i}");
            }
        }
    }

    #[test]
    fn updates_use_space_left_by_user_broadcasts() {
        let mut gossip = with_updates();
        queue_broadcasts(&mut gossip, 1);
        let packet = gossip.packet(100, |_, _| {}).unwrap();
        assert!(packet.len() > 1340 && packet.contains(&b'u'), "{} bytes", packet.len());
    }

    #[test]
    fn user_broadcasts_use_space_left_by_updates() {
        let mut gossip = gossip();
        queue_update(&mut gossip, 'x', 50);
        queue_broadcasts(&mut gossip, 1000);
        let packet = gossip.packet(100, |_, _| {}).unwrap();
        assert!(packet.len() > 1340 && packet.contains(&b'n'), "{} bytes", packet.len());
    }

    #[test]
    fn own_broadcasts_go_first_and_forwarded_ones_keep_a_quarter() {
        let mut gossip = gossip();
        for _ in 0..100 {
            gossip.forward(vec![b'f'; 50].into(), |_, _| {}).unwrap();
        }
        assert!(
            share_of(&mut gossip, b'f') >= 1300,
            "forwarded broadcasts fill the packet if there are no local broadcasts"
        );
        for _ in 0..100 {
            gossip.user(None, &[], vec![b'o'; 50].into(), None, |_, _| {}).unwrap();
        }
        for _ in 0..20 {
            let packet = gossip.packet(100, |_, _| {}).unwrap();
            let count = |wanted| packet.iter().filter(|b| **b == wanted).count();
            let (own, forwarded) = (count(b'o'), count(b'f'));
            assert!((300..=350).contains(&forwarded) && own >= 1000, "{own} own, {forwarded} forwarded");
        }
    }

    #[test]
    fn own_long_broadcasts_leave_room_for_forwarded_ones() {
        let mut gossip = with_updates();
        for _ in 0..100 {
            gossip.user(None, &[], vec![b'o'; 1200].into(), None, |_, _| {}).unwrap();
            gossip.forward(vec![b'f'; 1200].into(), |_, _| {}).unwrap();
        }
        let (mut own, mut forwarded) = (0, 0);
        for _ in 0..80 {
            let packet = gossip.packet(100, |_, _| {}).unwrap();
            own += usize::from(packet.contains(&b'o'));
            forwarded += usize::from(packet.contains(&b'f'));
        }
        assert!(own >= 15 && forwarded >= 10, "{own} own, {forwarded} forwarded");
    }

    #[test]
    fn large_update_is_not_starved_by_user_broadcasts() {
        let mut gossip = gossip();
        queue_update(&mut gossip, 'x', 1200);
        queue_broadcasts(&mut gossip, 1000);
        for i in 1..=20 {
            assert_eq!(share_of(&mut gossip, b'n'), if i % 4 == 0 { 1200 } else { 0 }, "packet {i}");
        }
    }

    #[test]
    fn message_that_updates_are_piggybacked_on_comes_first() {
        let mut gossip = with_updates();
        let ack = Message::Ack(Ack::empty(1));
        let bytes = crate::wire::native::encoded(&ack, 100).unwrap();
        let with = gossip.packet_with(&[ack], Piggyback::Yes, 4, |_, _| {}).unwrap().to_vec();
        let of = gossip.packet_of(&bytes, 4, |_, _| {}).unwrap().to_vec();
        for packet in [with, of] {
            let parts: Vec<_> = PacketMessages::of(&packet).unwrap().map(Result::unwrap).collect();
            assert_eq!(parts[0], &*bytes);
            assert!(parts.len() > 20 && parts[1..].iter().all(|part| part[0] == b'n'));
        }
    }

    #[test]
    fn broadcast_replaces_only_the_named_broadcasts() {
        let mut gossip = gossip();
        let mut ended = Vec::new();
        let mut push = |name: &str, replaces: &[&str], ticket| {
            let replaces: Vec<_> = replaces.iter().map(|name| (*name).to_owned()).collect();
            let bytes = Bytes::from_static(b"bytes");
            gossip
                .user(Some(name.into()), &replaces, bytes, Some(ticket), |t, end| ended.push((t, end)))
                .unwrap();
        };
        push("a", &[], 1);
        push("b", &[], 2);
        push("c", &["a", "unknown"], 3);
        push("b", &[], 4);
        assert_eq!(ended, [(Some(1), BroadcastOutcome::Replaced), (Some(2), BroadcastOutcome::Replaced)]);
        assert_eq!(gossip.len(), (0, 2));
    }

    #[test]
    fn a_broadcast_that_is_too_long_replaces_nothing() {
        let mut gossip = gossip();
        gossip.user(Some("a".into()), &[], Bytes::from_static(b"a"), Some(1), |_, _| {}).unwrap();
        let too_long = vec![0; 1400].into();
        let replaces = ["a".to_owned()];
        gossip.user(Some("a".into()), &replaces, too_long, Some(2), |t, _| panic!("{t:?}")).unwrap_err();
        assert_eq!(gossip.len(), (0, 1));
    }

    #[test]
    fn only_a_broadcast_that_fits_replaces_others() {
        let mut gossip = gossip();
        let max_len = gossip.queues.users.max_len();
        gossip.user(Some("old".into()), &[], Bytes::new(), Some(1), |_, _| {}).unwrap();

        let mut replace_with = |len| {
            let mut outcomes = Vec::new();
            let on_outcome = |ticket, outcome| outcomes.push((ticket, outcome));
            let result = gossip.user(None, &["old".into()], vec![0; len].into(), None, on_outcome);
            (result.is_ok(), outcomes)
        };
        assert_eq!(replace_with(max_len + 1), (false, vec![]));
        assert_eq!(replace_with(max_len), (true, vec![(Some(1), BroadcastOutcome::Replaced)]));
    }

    #[test]
    fn node_is_behind_only_with_a_backlog_that_gossip_must_send() {
        let config = Config::lan();
        assert!(!gossip().is_behind(&config));
        assert!(with_updates().is_behind(&config));

        assert!(!with_updates().is_behind(&Config { gossip_nodes: 0, ..Config::lan() }));
        assert!(!with_updates().is_behind(&Config { gossip_interval: Duration::ZERO, ..Config::lan() }));
    }
}
